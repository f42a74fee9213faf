"""Compatibility aliases for version 0.1.0. New code should import from `aspen.pkarr.client`."""

from aspen.pkarr.client import Publisher
from aspen.pkarr.client import PublishProgress as Progress

__all__ = ["Progress", "Publisher"]
