"""Compatibility aliases for version 0.1.0. New code should import from `aspen.pkarr.client`."""

from aspen.pkarr.client import PkarrRelayClient as RelayClient
from aspen.pkarr.client import parse_relay_url

__all__ = ["RelayClient", "parse_relay_url"]
