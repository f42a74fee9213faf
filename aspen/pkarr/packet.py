"""Compatibility aliases for version 0.1.0. New code should import from `aspen.pkarr.core.packet`."""

from aspen.pkarr.core.packet import SignedPacket, order, parse_key, signable

__all__ = ["SignedPacket", "order", "parse_key", "signable"]
