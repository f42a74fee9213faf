"""Presents clients and response codes, and shortens client addresses."""

from __future__ import annotations

from ipaddress import ip_address
from typing import Final, NamedTuple

from aspen.dns.wire.message import Rcode

_RCODE_NAMES: Final = {code.value: code.name for code in Rcode}
_IPV4_BYTES: Final = 4


class ClientPrefixes(NamedTuple):
    """How many leading bits of a client's packed address are kept."""

    ipv4_bits: int = 32
    ipv6_bits: int = 128

    def kept_bits(self, address: bytes) -> int:
        return self.ipv4_bits if len(address) == _IPV4_BYTES else self.ipv6_bits

    def shorten(self, address: bytes) -> bytes:
        dropped_bits = 8 * len(address) - self.kept_bits(address)
        if dropped_bits <= 0:
            return address
        return (int.from_bytes(address) >> dropped_bits << dropped_bits).to_bytes(len(address))

    def to_text(self, address: bytes) -> str:
        """Return an address, the network that it is shortened to, or an empty string if it is unknown."""
        if not address:
            return ""
        text = str(ip_address(self.shorten(address)))
        bits = self.kept_bits(address)
        return text if bits == 8 * len(address) else f"{text}/{bits}"


def rcode_name(rcode: int) -> str:
    return _RCODE_NAMES.get(rcode) or str(rcode)
