"""Compatibility aliases for version 0.1.0. New code should import from `aspen.pkarr.client`."""

from aspen.pkarr.client import DhtSource, Resolver
from aspen.pkarr.client import ResolvedKey as Resolution

__all__ = ["DhtSource", "Resolution", "Resolver"]
