"""Finds what still sends clients to the addresses of removed members: records, health checks and glue."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from ipaddress import ip_address
from typing import Final

from aspen.base import limits
from aspen.cluster.level import member_process
from aspen.config import is_address
from aspen.dns.answer.cluster_records import generates_nameserver
from aspen.dns.answer.origin import DEFAULT_NAMESERVER, child_name
from aspen.dns.wire.message import NS
from aspen.dns.wire.name import name_from_text, name_to_text
from aspen.dns.zones.variant_name import split_view
from aspen.http.server.routing import Caller
from aspen.node.base import NodeBase
from aspen.operations.cluster_types import MemberReference
from aspen.services.checks.store import CheckStore
from aspen.zones.routes.search import ZoneSearch

# The search for a removed member's addresses is shorter, so that the client still gets the response.
_REMOVAL_SEARCH_MS: Final = 5_000


class MemberReferences:
    def __init__(self, node: NodeBase) -> None:
        self._node = node

    def addresses(self) -> set[str]:
        """Return the addresses of all listeners of the current members."""
        hosts: list[str] = []
        for member in self._node.consensus.roster.members:
            process = member_process(self._node.settings, member.node_id)
            hosts += (*(host for host, _port in member.addresses), *process.dns_hosts, *process.web_hosts)
        return set(map(_canonical, hosts))

    async def find(self, caller: Caller, former: set[str]) -> tuple[MemberReference, ...]:
        """Return the references to those of the `former` addresses that no member has any more."""
        lost = sorted(former - self.addresses())
        if not lost:
            return ()
        records = await self._in_zones(caller, lost)
        return (*records, *self._in_checks(lost), *self._generated_glue(lost))

    async def _in_zones(self, caller: Caller, lost: Collection[str]) -> list[MemberReference]:
        pattern = re.compile("|".join(map(_address_pattern, lost)))
        results = await ZoneSearch(self._node.zones).find(
            caller,
            pattern,
            limits.SEARCH_HITS,
            max_bytes=limits.HTTP_CONTROL_BYTES,
            zones=False,
            records=True,
            timeout_ms=_REMOVAL_SEARCH_MS,
        )
        references = []
        for zone, record in results.hits:
            # The search also finds disabled records, and matches the owner's name.
            if record is None or not record.data or not (match := pattern.search(record.data[0].lower())):
                continue
            address = match[0]
            text = f"the {record.type} record of {record.name} in {zone} still has {address}"
            references.append(MemberReference("record", record.name, address, text))
            if record.type in ("A", "AAAA") and self._is_nameserver(zone, record.name):
                references.append(_glue(zone, record.name, address))
        if results.is_full or results.timed_out:
            text = f"there may be more records: run `aspen search` for {' and '.join(lost)}"
            references.append(MemberReference("incomplete", "", "", text))
        return references

    def _is_nameserver(self, zone_name: str, host: str) -> bool:
        """Return True if a zone's NS records list `host`. The parent doesn't know a variant's addresses."""
        name, view = split_view(zone_name)
        apex = name_from_text(name)
        with self._node.zones.reading(apex) as zone:
            servers = None if zone is None or view else (zone.node(apex) or {}).get(NS)
        return servers is not None and name_from_text(host).lower() in map(bytes.lower, servers.rdatas)

    def _in_checks(self, lost: Collection[str]) -> Iterator[MemberReference]:
        for service, check in CheckStore(self._node.settings, self._node.kv).checks().items():
            config = check.config
            for address in dict.fromkeys((*config.addresses, *config.backups, *config.via.values())):
                if address in lost:
                    text = f"the health check of the service {service} still has {address}"
                    yield MemberReference("check", service, address, text)

    def _generated_glue(self, lost: Collection[str]) -> Iterator[MemberReference]:
        for origin in self._node.config.dns_server.all_origins:
            if "." not in origin.strip("."):  # Nobody delegates the root, or an origin such as `consul`.
                continue
            apex = name_from_text(origin)
            nameserver = child_name(DEFAULT_NAMESERVER, apex)
            with self._node.zones.reading(apex) as zone:
                is_generated = zone is None or generates_nameserver(zone)
            for address in filter(is_address, lost) if is_generated else ():
                yield _glue(name_to_text(apex), name_to_text(nameserver), address)


def _glue(zone: str, nameserver: str, address: str) -> MemberReference:
    text = f"if the parent of {zone} has the glue {nameserver} {address}, remove it there"
    return MemberReference("glue", nameserver, address, text)


def _canonical(host: str) -> str:
    return str(ip_address(host)) if is_address(host) else host.lower().removesuffix(".")


def _address_pattern(address: str) -> str:
    """Match a whole address or host name, also within data such as `ip4:192.0.2.1` and `ip6:2001:db8::1`."""
    if ":" in address:
        return rf"(?:(?<![\w:])|(?<=ip6:)){re.escape(address)}(?![\w:])"
    return rf"(?<![\w.-]){re.escape(address)}(?!\.?[\w-])"
