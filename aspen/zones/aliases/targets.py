"""Looks up the ALIAS targets that are outside the cluster, through a recursive resolver.

`look_up` does so once. `ExternalTargets` repeats it on the leader whenever a target's TTL has passed, and
keeps the results in memory. DNS queries from clients never cause a lookup.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Collection, Mapping
from typing import NamedTuple

import structlog

from aspen import limits
from aspen.base.tasks import Tasks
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


class ExternalTargets:
    """Keeps the leader's lookups up to date in the background. All times are those passed to `track`."""

    def __init__(self, client: DnsClient, is_leader: Callable[[], bool]) -> None:
        self._client = client
        self._is_leader = is_leader
        self.results: dict[bytes, Lookup] = {}
        """The latest result for each name that has been looked up."""
        self._due_ms: dict[bytes, int | None] = {}
        """The time of each name's next lookup. It is None while the lookup is queued or running."""
        self._queue: deque[bytes] = deque()
        self._now_ms = 0
        self._workers = Tasks()
        self._worker_count = 0

    def track(self, names: Collection[bytes], urgent: Collection[bytes], now_ms: int) -> None:
        """Set the names to keep up to date, and start the lookups that are due. This never waits.

        A new name that is `urgent` goes before all others. The first lookups of the other new names are
        spread out, because a new leader gets all names at once.
        """
        self._now_ms = now_ms
        for name in self._due_ms.keys() - names:
            del self._due_ms[name]
            self.results.pop(name, None)
        self._queue = deque(name for name in self._queue if name in names)
        new_names = [name for name in names if name not in self._due_ms]
        for position, name in enumerate(new_names):
            if name in urgent:
                self._due_ms[name] = None
                self._queue.appendleft(name)
            else:
                self._due_ms[name] = now_ms + limits.ALIAS_LOOKUP_MIN_MS * position // len(new_names)
        for name, due_ms in self._due_ms.items():
            if due_ms is not None and due_ms <= now_ms:
                self._due_ms[name] = None
                self._queue.append(name)
        for _ in range(min(len(self._queue), limits.ALIAS_LOOKUPS - self._worker_count)):
            self._worker_count += 1
            self._workers.start(self._work(), "ALIAS lookups")

    async def wait(self) -> None:
        """Wait until the lookups that are due have finished."""
        await self._workers.wait()

    async def reset(self) -> None:
        """Cancel all lookups, and forget all names."""
        await self._workers.stop()
        self._worker_count = 0
        self._queue.clear()
        self._due_ms.clear()
        self.results.clear()

    async def _work(self) -> None:
        try:
            while self._queue and self._is_leader():
                name = self._queue.popleft()
                lookup = await look_up(self._client, name)
                if name in self._due_ms:
                    self._due_ms[name] = self._now_ms + lookup.interval_ms
                    self.results[name] = _without_first_contradiction(lookup, self.results.get(name))
        finally:
            self._worker_count -= 1


def _without_first_contradiction(lookup: Lookup, previous: Lookup | None) -> Lookup:
    """Ignore an NXDOMAIN for only one address type, unless the previous lookup had it too.

    When a name is deleted, its two types expire from the resolver's cache at different times. That must not
    be mistaken for the loss of one type, whose addresses would be removed at once. If the contradiction
    persists, it comes from a server that answers NXDOMAIN instead of NODATA (RFC 4074 §4.2).
    """
    rrtype = lookup.contradicted_type
    if not rrtype or (previous is not None and previous.contradicted_type == rrtype):
        return lookup
    others = {other: addresses for other, addresses in lookup.addresses.items() if other != rrtype}
    return lookup._replace(addresses=others)
