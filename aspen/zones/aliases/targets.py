"""Looks up the ALIAS targets that are outside the cluster, through a recursive resolver.

`external` repeats the lookups on the leader. DNS queries from clients never cause a lookup.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import NamedTuple

import structlog

from aspen import limits
from aspen.dns.client import DnsClient
from aspen.dns.text.presentation import check_rdata
from aspen.dns.wire.message import CNAME, FLAG_TC, FLAGS_OFFSET, SOA, Rcode
from aspen.dns.wire.name import name_to_text
from aspen.dns.wire.rrset import RRset
from aspen.dns.wire.splice import alias_targets, parse_response
from aspen.dns.zones.placeholder import ADDRESS_TYPES
from aspen.dns.zones.zone import negative_ttl
from aspen.errors import DnsWireError, NetworkError, ZoneRuleError

log = structlog.get_logger("aspen.dns.aliases")


class Lookup(NamedTuple):
    """What a resolver has said about one name."""

    addresses: Mapping[int, tuple[bytes, ...]]
    """The sorted addresses by record type. A type is missing if its query failed."""
    error: str = ""
    """Why a query failed, or empty if both succeeded."""
    chain: tuple[bytes, ...] = ()
    """The lower-cased targets of the CNAME records that lead from the name to the addresses."""
    interval_ms: int = 0
    """The time after which the lookup should be repeated."""
    contradicted_type: int = 0
    """The type for which the name was NXDOMAIN although it has addresses of the other type, or 0."""


class _Answer(NamedTuple):
    addresses: tuple[bytes, ...]
    chain: tuple[bytes, ...]
    ttl_s: int
    is_nxdomain: bool


async def look_up(client: DnsClient, name: bytes) -> Lookup:
    """Look up the A and AAAA records of a lower-cased name. Failures are reported in the result."""
    results = await asyncio.gather(*(_query(client, name, rrtype) for rrtype in ADDRESS_TYPES))
    answers = {
        rrtype: result
        for rrtype, result in zip(ADDRESS_TYPES, results, strict=True)
        if isinstance(result, _Answer)
    }
    error = next((result for result in results if isinstance(result, str)), "")
    ttl_s = 0 if error else min(answer.ttl_s for answer in answers.values())
    contradicted_type = 0
    if any(answer.addresses for answer in answers.values()):
        contradicted_type = next((rrtype for rrtype, answer in answers.items() if answer.is_nxdomain), 0)
    return Lookup(
        {rrtype: answer.addresses for rrtype, answer in answers.items()},
        error,
        chain=max((answer.chain for answer in answers.values()), key=len, default=()),
        interval_ms=min(max(1_000 * ttl_s, limits.ALIAS_LOOKUP_MIN_MS), limits.ALIAS_LOOKUP_MAX_MS),
        contradicted_type=contradicted_type,
    )


async def _query(client: DnsClient, name: bytes, rrtype: int) -> _Answer | str:
    """Return the resolver's answer, or the reason why there is none."""
    try:
        return _read_answer(await client.query(name, rrtype), name, rrtype)
    except (NetworkError, DnsWireError, ZoneRuleError) as error:
        return str(error)
    except Exception as error:  # Otherwise, the name would silently never be looked up again.
        log.exception("alias_lookup_crashed", target=name_to_text(name))
        return f"internal error: {type(error).__name__}"


def _read_answer(reply_untrusted: bytes, name: bytes, rrtype: int) -> _Answer:
    """Raises `DnsWireError` or `ZoneRuleError` if the reply is malformed or doesn't settle the question."""
    if reply_untrusted[FLAGS_OFFSET] & FLAG_TC:
        raise DnsWireError("the resolver's answer is truncated")
    response = parse_response(reply_untrusted)
    if response.rcode not in (Rcode.NOERROR, Rcode.NXDOMAIN):
        raise DnsWireError(f"the resolver returned RCODE {response.rcode}")
    if response.is_referral:
        raise DnsWireError("the resolver doesn't offer recursion")
    chain = tuple(alias_targets(response, name))
    names = (name, *chain)
    if len(set(names)) < len(names):
        raise DnsWireError("its CNAME records form a loop")
    rrsets = [
        records
        for records in response.answer
        if records.rrtype == rrtype and records.owner.lower() == names[-1]
    ]
    addresses = sorted({rdata for records in rrsets for rdata in records.rdatas})
    del addresses[limits.ALIAS_EXTERNAL_ADDRESSES :]
    for rdata in addresses:
        check_rdata(rrtype, rdata)
    ttls = [records.ttl for records in response.answer if records.rrtype in (rrtype, CNAME)]
    if not addresses:
        soas = [RRset(records.ttl, records.rdatas) for records in response.authority if records.rrtype == SOA]
        ttls.append(negative_ttl(soas[0]) if soas else 0)
    return _Answer(tuple(addresses), chain, min(ttls), response.rcode == Rcode.NXDOMAIN)
