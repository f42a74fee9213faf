"""What ACME needs from DNS: the records of dns-01, and whether a CA would find the cluster under a name."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Sequence
from ipaddress import ip_address
from typing import Literal

from aspen.config import is_address
from aspen.dns.answer.lookup import AnswerContext, Upstream, resolve
from aspen.dns.wire.message import AAAA, NS, A
from aspen.dns.wire.name import ROOT, label_offsets, name_from_text, name_to_text
from aspen.dns.zones.variant_name import ZoneName
from aspen.errors import CertificateError, NetworkError, ZoneError
from aspen.nameserver.dht_fallback import UnknownKey
from aspen.operations.zone_data import RecordChange
from aspen.transport.tls.order_conditions import NameAddresses, delegation_records
from aspen.zones.dnssec.parent_checks import ServerChecker
from aspen.zones.edit.commit import ZoneCommitter
from aspen.zones.edit.editor import ZoneEditor


class NameInspector:
    """Compares the cluster's own answer for a name with what others would get."""

    def __init__(self, served: Callable[[], AnswerContext | None], server_checker: ServerChecker) -> None:
        """`served` returns the DNS server's data."""
        self._served = served
        self._server_checker = server_checker

    async def addresses(self, names: Sequence[str], acme_names: Collection[str]) -> tuple[NameAddresses, ...]:
        """Inspect the names that the cluster serves, and `acme_names` wherever they are served."""
        inspections = (self._inspect(name, name in acme_names) for name in names if not is_address(name))
        return tuple(filter(None, await asyncio.gather(*inspections)))

    async def _inspect(self, name: str, may_be_foreign: bool) -> NameAddresses | None:
        owner = name_from_text(f"{name}.")
        served = self._own_addresses(owner)
        if served is None:
            if not may_be_foreign:
                return None
            traced, resolved = await self._server_checker.trace(owner, owner)
            return None if resolved is None else NameAddresses(name, frozenset(), resolved, traced)
        apex, servers = self._zone_of(owner)
        if apex == ROOT:
            return NameAddresses(name, served, await self._server_checker.look_up(owner))
        traced, resolved = await self._server_checker.trace(apex, owner)
        glue = {name_to_text(server): sorted(self._own_addresses(server) or ()) for server in sorted(servers)}
        delegation = delegation_records(name_to_text(apex), glue)
        return NameAddresses(name, served, resolved, traced, tuple(delegation))

    def _zone_of(self, owner: bytes) -> tuple[bytes, list[bytes]]:
        """Return the apex of the zone or origin that has a name, and its name servers."""
        for offset in label_offsets(owner):
            if servers := self._own_rdatas(owner[offset:], NS):
                return owner[offset:], [server.lower() for server in servers]
        return ROOT, []

    def _own_addresses(self, owner: bytes) -> frozenset[str] | None:
        ipv4, ipv6 = self._own_rdatas(owner, A), self._own_rdatas(owner, AAAA)
        if ipv4 is None or ipv6 is None:
            return None
        return frozenset(str(ip_address(rdata)) for rdata in ipv4 + ipv6)

    def _own_rdatas(self, owner: bytes, rrtype: int) -> list[bytes] | None:
        """Return the cluster's answer, or None if other servers have it."""
        if (context := self._served()) is None:
            return None
        try:
            resolution = resolve(context, owner, rrtype, client=None, upstream=Upstream.STOP)
        except UnknownKey:
            return None
        if resolution.upstream_name or not resolution.authoritative:
            return None
        answer = resolution.answer
        if rrtype == NS:
            answer = answer[:1]  # The name servers of a CNAME's target belong to another zone.
        return [rdata for records in answer if records.rrtype == rrtype for rdata in records.rdatas]


class AcmeRecords:
    """Publishes DNS-01 challenges (RFC 8555 §8.4) in the cluster's zones. See `acme.ChallengeRecords`."""

    def __init__(self, changes: ZoneCommitter, server_checker: ServerChecker) -> None:
        self._editor = ZoneEditor(changes)
        self._zones = changes.zones
        self._server_checker = server_checker

    async def add(self, name: str, text: str) -> None:
        await self._change("add", name, text)

    async def remove(self, name: str, text: str) -> None:
        await self._change("delete", name, text)

    async def servers_without_record(self, name: str, text: str) -> list[str]:
        """Return the zone's nameservers that don't serve the challenge record yet.

        Servers that we can't query are not included, because the CA may still be able to reach them.
        """
        owner = name_from_text(f"_acme-challenge.{name}.")
        if (apex := self._find_apex(owner)) is None:
            return []
        try:
            txt_responses = await self._server_checker.query_txt(apex, owner)
        except NetworkError:
            return []
        expected_rdata = bytes((len(text),)) + text.encode()  # A TXT string is prefixed with its length.
        return [
            response.server
            for response in txt_responses
            if not response.failure and expected_rdata not in response.rdatas
        ]

    def obstacles(self, names: Sequence[str]) -> tuple[str, ...]:
        """Find the names whose challenge record would have no zone."""
        return tuple(
            f"{name} is not in any of the cluster's zones, so dns-01 can't validate it"
            for name in names
            if self._find_apex(name_from_text(f"_acme-challenge.{name.removeprefix('*.')}.")) is None
        )

    def _find_apex(self, owner: bytes) -> bytes | None:
        zone = self._zones.find(owner, views=())  # The CA is in no view.
        return None if zone is None else zone.apex

    async def _change(self, op: Literal["add", "delete"], name: str, text: str) -> None:
        owner = f"_acme-challenge.{name}."
        if (apex := self._find_apex(name_from_text(owner))) is None:
            raise CertificateError(
                f"{name} is not in any of the cluster's zones, so dns-01 can't validate it"
            )
        try:
            await self._editor.change(ZoneName(apex), [RecordChange(op, owner, "TXT", (text,), ttl=0)])
        except ZoneError as error:
            raise CertificateError(f"the record {owner} can't be changed: {error}") from None
