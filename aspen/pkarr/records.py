"""Compatibility aliases for version 0.1.0. New code should import from `aspen.pkarr.core.records`."""

from aspen.pkarr.core.records import PkarrRecord as Record
from aspen.pkarr.core.records import build_message, format_message, parse_record

__all__ = ["Record", "build_message", "format_message", "parse_record"]
