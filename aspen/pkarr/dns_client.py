"""Compatibility aliases for version 0.1.0. New code should import from `aspen.pkarr.client`."""

from aspen.pkarr.client import DnsSource

__all__ = ["DnsSource"]
