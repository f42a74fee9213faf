"""Answers DNS-01 challenges for the cluster's own certificate (RFC 8555 §8.4) with records in its zones."""

from __future__ import annotations

from typing import Literal

from aspen.dns.primary.authoring import ZoneAuthor
from aspen.dns.primary.other_servers import ServersByDns
from aspen.dns.wire.name import name_from_text
from aspen.dns.zones.authored_text import RecordChange
from aspen.errors import CertificateError, NetworkError, ZoneError
from aspen.state.zones.reader import LmdbZones

_TTL_S = 0


class AcmeRecords:
    """See `aspen.tls.acme.ChallengeRecords`."""

    def __init__(self, author: ZoneAuthor, zones: LmdbZones, servers: ServersByDns) -> None:
        self._author = author
        self._zones = zones
        self._servers = servers

    async def add(self, name: str, text: str) -> None:
        await self._change("add", name, text)

    async def remove(self, name: str, text: str) -> None:
        await self._change("delete", name, text)

    async def lacking(self, name: str, text: str) -> list[str]:
        """Servers that can't be asked from here aren't waited for: the authority may reach them."""
        owner = name_from_text(f"_acme-challenge.{name}.")
        if (apex := self._apex(owner)) is None:
            return []
        try:
            answers = await self._servers.texts(apex, owner)
        except NetworkError:
            return []
        wanted = bytes((len(text),)) + text.encode()
        return [each.server for each in answers if not each.failure and wanted not in each.rdatas]

    def _apex(self, owner: bytes) -> bytes | None:
        zone = self._zones.find(owner)
        return None if zone is None else zone.apex

    async def _change(self, op: Literal["add", "delete"], name: str, text: str) -> None:
        owner = f"_acme-challenge.{name}."
        if (apex := self._apex(name_from_text(owner))) is None:
            raise CertificateError(f"{name} is in none of the cluster's zones, so dns-01 can't prove it")
        try:
            await self._author.change(apex, [RecordChange(op, owner, "TXT", (text,), _TTL_S)])
        except ZoneError as error:
            raise CertificateError(f"the record {owner} can't be changed: {error}") from None
