"""Looks up the ALIAS targets that are outside the cluster, through a resolver or a forwarding rule.

`external` repeats the lookups on the leader. DNS queries from clients never cause a lookup.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from ipaddress import ip_address
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

import structlog

from aspen.base import limits
from aspen.dns.answer.explain import OutsideName
from aspen.dns.client import DnsClient, PlainDns
from aspen.dns.text.presentation import check_rdata
from aspen.dns.wire.message import AAAA, CNAME, FLAG_TC, FLAGS_OFFSET, SOA, A, Rcode
from aspen.dns.wire.name import name_to_text
from aspen.dns.wire.rrset import RRset
from aspen.dns.wire.splice import alias_targets, parse_response
from aspen.dns.zones.zone import negative_ttl
from aspen.errors import DnsWireError, NetworkError, ZoneRuleError
from aspen.zones.aliases.dns64 import DISCOVERY_NAME, Dns64Filter

log = structlog.get_logger("aspen.dns.aliases")

# An external target is looked up again when its TTL has passed, or after this time at the latest.
ALIAS_LOOKUP_MAX_MS: Final = 3_600_000


_UNSPECIFIED: Final = {ip_address(text).packed: text for text in ("0.0.0.0", "::", "::ffff:0.0.0.0")}  # noqa: S104
_DNS64_FILTERS: Final[WeakKeyDictionary[DnsClient, Dns64Filter]] = WeakKeyDictionary()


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


async def look_up(resolver: DnsClient, outside: OutsideName) -> Lookup:
    """Look up the A and AAAA records of a name. Failures are reported in the result."""
    name, rule_servers = outside
    client = PlainDns(rule_servers, tcp_only=True) if rule_servers else resolver
    ipv4, ipv6 = await asyncio.gather(_query(client, name, A), _query(client, name, AAAA))
    if reason := _describe_blocking(ipv4) or _describe_blocking(ipv6):
        # A filtering resolver may answer the other type with NODATA, which is just as untrue.
        ipv4 = ipv6 = reason
    if isinstance(ipv6, _Answer) and not rule_servers:  # The clients get whatever a rule's servers return.
        ipv6 = await _drop_synthesized(client, ipv6, ipv4)
    results = {A: ipv4, AAAA: ipv6}
    answers = {rrtype: result for rrtype, result in results.items() if isinstance(result, _Answer)}
    error = next((result for result in results.values() if isinstance(result, str)), "")
    ttl_s = 0 if error else min(answer.ttl_s for answer in answers.values())
    contradicted_type = 0
    if any(answer.addresses for answer in answers.values()):
        contradicted_type = next((rrtype for rrtype, answer in answers.items() if answer.is_nxdomain), 0)
    return Lookup(
        {rrtype: answer.addresses[: limits.ALIAS_EXTERNAL_ADDRESSES] for rrtype, answer in answers.items()},
        error,
        chain=max((answer.chain for answer in answers.values()), key=len, default=()),
        interval_ms=min(max(1_000 * ttl_s, limits.ALIAS_LOOKUP_MIN_MS), ALIAS_LOOKUP_MAX_MS),
        contradicted_type=contradicted_type,
    )


def _describe_blocking(result: _Answer | str) -> str:
    """Return a reason if an answer has an unspecified address, with which resolvers block a name."""
    if isinstance(result, _Answer):
        for address, text in _UNSPECIFIED.items():
            if address in result.addresses:
                return f"the resolver returned the unspecified address {text}, so it may be blocking the name"
    return ""


async def _drop_synthesized(client: DnsClient, ipv6: _Answer, ipv4: _Answer | str) -> _Answer | str:
    async def discover() -> tuple[bytes, ...] | str:
        result = await _query(client, DISCOVERY_NAME, AAAA)
        return result if isinstance(result, str) else result.addresses

    dns64 = _DNS64_FILTERS.setdefault(client, Dns64Filter())
    real = await dns64.keep_real(ipv6.addresses, None if isinstance(ipv4, str) else ipv4.addresses, discover)
    return real if isinstance(real, str) else ipv6._replace(addresses=real)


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
    for rdata in addresses:
        check_rdata(rrtype, rdata)
    ttls = [records.ttl for records in response.answer if records.rrtype in (rrtype, CNAME)]
    if not addresses:
        soas = [RRset(records.ttl, records.rdatas) for records in response.authority if records.rrtype == SOA]
        ttls.append(negative_ttl(soas[0]) if soas else 0)
    return _Answer(tuple(addresses), chain, min(ttls), response.rcode == Rcode.NXDOMAIN)
