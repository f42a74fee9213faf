"""Reads from other name servers, with zone transfers and queries, and looks up their addresses."""

from __future__ import annotations

import asyncio
import secrets
import socket
import time
from collections.abc import AsyncGenerator, Collection, Iterable, Mapping, Sequence
from contextlib import aclosing, suppress
from ipaddress import ip_address
from typing import Final, NamedTuple

from aspen.base.limits import MIGRATE_QUERY_MS
from aspen.dns.client import parse_server
from aspen.dns.exchange import TcpSession, sign_request
from aspen.dns.wire.message import (
    AAAA,
    CLASS_IN,
    FLAG_AA,
    FLAGS_OFFSET,
    RCODE_MASK,
    RCODE_OFFSET,
    SOA,
    A,
    Rcode,
    build_query,
    matches_query,
    read_records,
    uncompressed_rdata,
)
from aspen.dns.wire.name import name_to_text
from aspen.dns.wire.notification import NotifyTarget
from aspen.dns.wire.tsig import TsigError, TsigKey
from aspen.dns.zones.rules import ZoneRecord
from aspen.errors import ConfigError, DnsWireError, InputError, NetworkError, ZoneError
from aspen.tools.migrate.core import content
from aspen.tools.migrate.core.description import KeyDescription, RRsetKey, ZoneDescription, find_serial
from aspen.zones.secondary.transfer_client import TransferClient

_TIMEOUT_S: Final = MIGRATE_QUERY_MS / 1_000
_ALL_SECTIONS: Final = 3
_UNREACHABLE: Final = "dns_unreachable"
_REFUSED: Final = "dns_refused"

Credentials = Sequence[str | None]
"""The names of the TSIG keys to try, in order. None stands for an unsigned request."""


def parse_address(text: str) -> tuple[str, int]:
    """Parse the address of another server. Raises `ConfigError`."""
    if "#" in text:
        raise ConfigError("write the server as ADDRESS[:PORT], and give a TSIG key with --key-file")
    return parse_server(text)


class Reply(NamedTuple):
    is_authoritative: bool
    records: list[ZoneRecord]
    """The records of the queried RRset. In a referral, they come from the other sections."""


class RemoteServer:
    """Another name server. Its methods raise `NetworkError`.

    After one failed connection attempt, it counts as unreachable, so that its zones don't each time out.
    """

    def __init__(self, address: tuple[str, int], keys: Mapping[str, KeyDescription] | None = None) -> None:
        self._target = NotifyTarget(*address, key=None)
        self._keys = keys or {}
        self._unreachable: NetworkError | None = None

    def __str__(self) -> str:
        return str(self._target)

    def _usable_keys(self, credentials: Credentials) -> list[TsigKey | None]:
        keys: list[TsigKey | None] = []
        for name in credentials:
            if name is None:
                keys.append(None)
            elif key := self._keys.get(name):
                with suppress(InputError):  # The migration reports invalid keys.
                    keys.append(key.to_key())
        return keys

    async def transfer(self, apex: bytes, credentials: Credentials) -> list[ZoneRecord]:
        """Return all records of a zone. Raises `ZoneError.TransferFailed` if the server doesn't send them."""
        await self._probe()
        error = ZoneError.TransferFailed(f"{self} doesn't transfer {name_to_text(apex)} to this machine")
        for key in self._usable_keys(credentials):
            client = TransferClient({} if key is None else {key.name: key}, time.time)
            target = self._target._replace(key=None if key is None else name_to_text(key.name))
            try:
                async with client.transfer(apex, target) as transfer:
                    return [record async for batch in transfer.batches() for record in batch]
            except ZoneError.TransferFailed as failure:
                error = failure
        raise error

    async def serial(self, apex: bytes, credentials: Credentials = (None,)) -> int | None:
        """Return the serial with which the server serves a zone, or None if it doesn't tell us."""
        with suppress(NetworkError):
            _, serial = await self._find_key(apex, credentials)
            return serial
        return None

    async def query_all(
        self, apex: bytes, rrsets: Iterable[RRsetKey], credentials: Credentials
    ) -> list[Reply]:
        """Query each RRset of a zone."""
        key, _ = await self._find_key(apex, credentials)
        async with aclosing(self._query(rrsets, key)) as replies:
            return [reply async for reply in replies]

    async def addresses(self, host: bytes) -> list[str]:
        """Return the addresses that the server has for a host in its own zones."""
        with suppress(NetworkError):
            replies = [reply async for reply in self._query([(host, A), (host, AAAA)], key=None)]
            records = [record for reply in replies if reply.is_authoritative for record in reply.records]
            with suppress(ValueError):
                return sorted(str(ip_address(record.rdata)) for record in records)
        return []

    async def _find_key(self, apex: bytes, credentials: Credentials) -> tuple[TsigKey | None, int]:
        """Return the first key with which the server answers for a zone, and the zone's serial."""
        error = NetworkError(_REFUSED, f"{self} doesn't serve {name_to_text(apex)} to this machine")
        for key in self._usable_keys(credentials):
            try:
                (reply,) = [reply async for reply in self._query([(apex, SOA)], key)]
            except NetworkError as failure:
                error = failure
                continue
            serial = find_serial(apex, reply.records)
            if reply.is_authoritative and serial is not None:
                return key, serial
        raise error

    async def _probe(self) -> None:
        session = await self._connect()
        session.close()

    async def _connect(self) -> TcpSession:
        if self._unreachable is None:
            try:
                async with asyncio.timeout(_TIMEOUT_S):
                    return await TcpSession.open((self._target.host, self._target.port))
            except OSError, UnicodeError:
                self._unreachable = NetworkError(_UNREACHABLE, f"no server accepts TCP connections at {self}")
        raise self._unreachable

    async def _query(self, rrsets: Iterable[RRsetKey], key: TsigKey | None) -> AsyncGenerator[Reply]:
        """Send the queries over TCP, where they are neither truncated nor rate-limited."""
        session = await self._connect()
        try:
            for rrset in rrsets:
                try:
                    reply = await self._exchange(session, rrset, key)
                except ConnectionError:
                    session.close()  # Servers may limit the number of queries on a connection.
                    session = await self._connect()
                    reply = await self._exchange(session, rrset, key)
                yield reply
        except OSError:
            raise NetworkError(_UNREACHABLE, f"{self} doesn't answer") from None
        except DnsWireError as error:
            raise NetworkError(_REFUSED, f"{self} sent an invalid reply: {error}") from None
        finally:
            session.close()

    async def _exchange(self, session: TcpSession, rrset: RRsetKey, key: TsigKey | None) -> Reply:
        query = build_query(secrets.randbits(16), *rrset, 0)
        message, verifier = sign_request(query, key, time.time())
        session.send(message)
        async with asyncio.timeout(_TIMEOUT_S):
            reply = await session.receive()
        if not matches_query(reply, query):
            raise DnsWireError("it doesn't match the query")
        rcode = reply[RCODE_OFFSET] & RCODE_MASK
        if rcode in (Rcode.REFUSED, Rcode.NOTAUTH):
            raise NetworkError(_REFUSED, f"{self} refuses queries for {name_to_text(rrset[0])}")
        if verifier is not None and verifier.verify(reply, int(time.time())) is not TsigError.NONE:
            raise DnsWireError("its signature is wrong")
        records = [
            ZoneRecord(*rrset, record.ttl, uncompressed_rdata(reply, record))
            for record in read_records(reply, _ALL_SECTIONS)
            if (record.owner.lower(), record.rrtype) == rrset and record.rrclass == CLASS_IN
        ]
        return Reply(bool(reply[FLAGS_OFFSET] & FLAG_AA), records)


async def _lookup_addresses(host: str) -> list[str]:
    """Look up a host with the system resolver. The result is empty if that fails."""
    try:
        async with asyncio.timeout(_TIMEOUT_S):
            infos = await asyncio.get_running_loop().getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except OSError, UnicodeError:
        return []
    return sorted({str(address[0]) for _, _, _, _, address in infos})


async def find_addresses(
    hosts: Collection[bytes], zones: Collection[ZoneDescription], old_server: RemoteServer
) -> dict[bytes, list[str]]:
    """Return the addresses of name servers. As in the old server, its own zones take precedence."""
    addresses = content.known_addresses(zones, hosts)
    for host in sorted(set(hosts) - addresses.keys()):
        addresses[host] = await old_server.addresses(host) or await _lookup_addresses(name_to_text(host))
    return addresses
