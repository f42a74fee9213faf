"""EDNS Client Subnet (RFC 7871), with which a resolver says which network its client is in.

The subnet selects the views in place of the resolver's own address. Anybody can write any subnet, so the
option counts only from the resolvers in `subnet_from`. It affects nothing else: ACLs, cookies and rate limits
apply to the resolver::

    family (2) | source prefix length (1) | scope prefix length (1) | the bytes of the prefix

Like a cookie, the option isn't part of a cached reply, and is added afterwards. The reply's scope tells the
resolver for which of its other clients it may reuse the answer.
"""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

from aspen.dns.answer.settings import Policy
from aspen.dns.answer.views import Subnet
from aspen.dns.wire.cookies import without_records
from aspen.dns.wire.message import (
    FLAG_QR,
    FLAGS_OFFSET,
    OPCODE_MASK,
    OPT_FIXED_BYTES,
    OPT_VERSION_OFFSET,
    add_option,
    find_opt,
    find_option,
    option,
    read_options,
)
from aspen.errors import DnsWireError

SUBNET_OPTION: Final = 8
SUBNET_PATTERN: Final = SUBNET_OPTION.to_bytes(2, "big")
"""These bytes occur in every query that has the option."""
_FIXED: Final = struct.Struct(">HBB")
_ADDRESS_BYTES: Final = {0: 0, 1: 4, 2: 16}
"""The size of an address in each family. Some clients use the family 0 to give no address at all."""


class ClientSubnet(NamedTuple):
    """A query's option, after its validation."""

    subnet: Subnet
    family: int
    prefix: bytes
    """The address as the option has it, without trailing bytes."""

    def encode(self, scope_bits: int = 0) -> bytes:
        return option(
            SUBNET_OPTION, _FIXED.pack(self.family, self.subnet.prefix_bits, scope_bits) + self.prefix
        )


def is_subnet_trusted(policy: Policy, client: bytes) -> bool:
    """Return True if the option counts in the queries from a packed address."""
    return policy.subnet_clients is not None and client in policy.subnet_clients


def read_subnet(policy: Policy, query_untrusted: bytes, client: bytes) -> ClientSubnet | None:
    """Validate the option of a query from `client`, a packed address.

    Return None if there is none, if the client isn't trusted, or if the query must be left to the usual
    checks: it is malformed, has another opcode or EDNS version, or still has its TSIG record.

    Raises `DnsWireError` if the option is malformed (RFC 7871 §7.2.1).
    """
    query = query_untrusted
    if SUBNET_PATTERN not in query or not is_subnet_trusted(policy, client):
        return None
    opt_start, opt_end, is_signed = find_opt(query)
    if not opt_start or is_signed:
        return None
    if query[FLAGS_OFFSET] & (FLAG_QR | OPCODE_MASK) or query[opt_start + OPT_VERSION_OFFSET]:
        return None
    rdata_start = opt_start + OPT_FIXED_BYTES
    rdata = query[rdata_start:opt_end]
    options = list(read_options(rdata))
    found = [data for code, data in options if code == SUBNET_OPTION]
    is_well_framed = b"".join(option(code, data) for code, data in options) == rdata
    if not found or not is_well_framed:
        return None
    if len(found) > 1:
        raise DnsWireError("a query can have only one client subnet")
    return parse_subnet(found[0])


def parse_subnet(data_untrusted: bytes) -> ClientSubnet:
    """Parse an option's data. Raises `DnsWireError` (RFC 7871 §6)."""
    if len(data_untrusted) < _FIXED.size:
        raise DnsWireError("the client subnet is too short")
    family, prefix_bits, scope_bits = _FIXED.unpack_from(data_untrusted)
    prefix = data_untrusted[_FIXED.size :]
    address_bytes = _ADDRESS_BYTES.get(family)
    if address_bytes is None or prefix_bits > 8 * address_bytes:
        raise DnsWireError("the client subnet has an unknown family, or a prefix that is too long for it")
    if scope_bits:
        raise DnsWireError("the scope of a query's client subnet must be 0")
    padding_bits = 8 * len(prefix) - prefix_bits
    if not 0 <= padding_bits < 8:
        raise DnsWireError("the client subnet must have exactly as many bytes as its prefix needs")
    if padding_bits and prefix[-1] & ((1 << padding_bits) - 1):
        raise DnsWireError("the client subnet has bits set beyond its prefix")
    return ClientSubnet(Subnet(prefix.ljust(address_bytes, b"\0"), prefix_bits), family, prefix)


def add_subnet(reply: bytes, encoded: bytes, limit: int) -> bytes:
    """Echo the option in a reply. If the result would exceed `limit`, it has no records, and TC is set."""
    if len(reply) + len(encoded) > limit:
        reply = without_records(reply)
    return add_option(reply, encoded)


def echoed_subnet(reply: bytes) -> Subnet | None:
    """Return the subnet that has selected the views for one of our replies, if any."""
    if SUBNET_PATTERN not in reply:
        return None
    opt_start, opt_end, _ = find_opt(reply)
    if not opt_start:
        return None
    data = find_option(reply[opt_start + OPT_FIXED_BYTES : opt_end], SUBNET_OPTION)
    if data is None or len(data) < _FIXED.size:
        return None
    family, prefix_bits, _scope_bits = _FIXED.unpack_from(data)
    try:
        return parse_subnet(_FIXED.pack(family, prefix_bits, 0) + data[_FIXED.size :]).subnet
    except DnsWireError:  # A worker can mistake a stray response, which it has ignored, for its own reply.
        return None
