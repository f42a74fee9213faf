"""Compatibility aliases for version 0.1.0. New code should import from `aspen.pkarr.core.records`."""

from aspen.pkarr.core.records import EndpointInfo, parse_address, texts_at

__all__ = ["EndpointInfo", "parse_address", "texts_at"]
