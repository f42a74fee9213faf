"""Transfers a zone from another server, over TCP and signed if a key is named (RFC 5936, RFC 1995, RFC 8945).

Every failure is a `ZoneError.TransferFailed` that says what the operator can do. The first records of an
answer decide which form it has, whatever was asked: only the SOA, the whole zone, or differences.

A whole zone is put aside in a file until all of it has arrived. So nothing of a transfer that fails reaches
the cluster, and no import waits for a primary.
"""

from __future__ import annotations

import asyncio
import errno
import os
import secrets
import struct
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, NamedTuple, Self

from aspen import limits
from aspen.base.tasks import Pace
from aspen.dns.answer.transfer import Form, may_be_newer
from aspen.dns.wire.message import AXFR, CLASS_IN, FLAG_TC, IXFR, SOA, Rcode, is_reply, rdata_of, read_records
from aspen.dns.wire.name import name_from_text, name_to_text
from aspen.dns.wire.notification import NotifyTarget, parse_target
from aspen.dns.wire.tsig import AnswerVerifier, KnownTsigKeys, TsigError, TsigSigner, read_tsig
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone import soa_serial
from aspen.errors import ConfigError, DnsWireError, ZoneError

_HEADER: Final = struct.Struct(">HHHHHH")
_RECORD: Final = struct.Struct(">HHIH")
_OBJECTS_BYTES: Final = 250  # memory that a record needs beside its data
_TSIG_REASONS: Final = {
    TsigError.BADKEY: "{server} doesn't know the key {key}, or uses it with another algorithm (BADKEY)",
    TsigError.BADSIG: "{server} has another secret for the key {key} (BADSIG)",
    TsigError.BADTIME: "the clocks of {server} and of this node differ by over "
    f"{limits.TSIG_FUDGE_S} s (BADTIME)",
}


def parse_primary(text: str) -> NotifyTarget:
    """`ADDRESS[:PORT][#KEY]`. Raises `ZoneError.RuleBroken`."""
    try:
        return parse_target(text, "primary")
    except ConfigError as error:
        raise ZoneError.RuleBroken(str(error), rule="primary") from None


@dataclass
class TransferClient:
    keys: KnownTsigKeys
    now_s: Callable[[], float]
    local_host: Callable[[], str | None] = lambda: None
    """Returns the source address, by which primaries recognize their secondaries."""
    folder: str | None = None
    """For large zones while they arrive."""
    turn: asyncio.Lock = field(default_factory=asyncio.Lock)
    pace: Pace = field(default_factory=Pace)
    """One message is read at a time, so that all transfers together leave half of the time to others."""
    open: set[IncomingTransfer] = field(default_factory=set)

    def arriving(self, apex: bytes) -> list[int]:
        """The transfers of a zone, with the number of records so far."""
        return [transfer.reader.records for transfer in self.open if transfer.apex == apex]

    def transfer(self, apex: bytes, primary: NotifyTarget, soa: ZoneRecord | None = None) -> IncomingTransfer:
        """An AXFR; with the `soa` that this node has, an IXFR. Raises `ZoneError.TransferFailed`."""
        return IncomingTransfer(self, apex, primary, soa)


class IncomingTransfer:
    """One transfer over a connection of its own, which `async with` opens and closes.

    Inside, `reader.form` tells what the answer has. Call `finish`, then take `reader.differences` of an IXFR,
    and the `batches` of an AXFR. All of this raises `ZoneError.TransferFailed`.
    """

    def __init__(
        self, client: TransferClient, apex: bytes, primary: NotifyTarget, soa: ZoneRecord | None
    ) -> None:
        self._key = None if primary.key is None else client.keys.get(name_from_text(primary.key.lower()))
        if primary.key is not None and self._key is None:
            raise ZoneError.TransferFailed(
                f"there is no TSIG key {primary.key} here: add it with `aspen zone key add {primary.key}`"
            )
        self._serial = None if soa is None else soa_serial(soa.rdata)
        self.reader = TransferReader(apex, self._serial)
        self.apex = apex
        self._client = client
        self._bytes = 0
        self._ends_s = time.monotonic() + limits.DNS_TRANSFER_MS / 1_000
        self._patience_s = limits.DNS_TRANSFER_SILENCE_MS / 1_000
        """How long to wait for the next message. Each message adds what its length is worth."""
        self._primary = primary
        self._local = primary.source(client.local_host())
        self._query = _query(apex, soa)
        self._verifier: AnswerVerifier | None = None
        self._kept = tempfile.SpooledTemporaryFile(  # noqa: SIM115  `__aexit__` closes it
            limits.DNS_TRANSFER_KEPT_BYTES, dir=client.folder
        )
        """The messages of a whole zone, each behind its length."""
        self.is_connected = False
        """Whether there is a server at the primary's address."""

    async def __aenter__(self) -> Self:
        query = self._query
        if self._key is not None:
            signer = TsigSigner(self._key)
            query = signer.sign(query, int(self._client.now_s()))
            self._verifier = AnswerVerifier(self._key, signer.mac)
        try:
            self._stream, self._writer = await self._connect()
            self.is_connected = True
            self._writer.write(len(query).to_bytes(2, "big") + query)
            self._client.open.add(self)
            while self.reader.form is None:
                await self._next()
        except BaseException:
            await self.__aexit__()
            raise
        return self

    async def _connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        primary = self._primary
        try:
            async with asyncio.timeout(limits.DNS_TRANSFER_CONNECT_MS / 1_000):
                return await asyncio.open_connection(
                    primary.host, primary.port, limit=limits.DNS_TRANSFER_AHEAD_BYTES, local_addr=self._local
                )
        except TimeoutError:
            raise ZoneError.TransferFailed(f"no server answers at {primary}: it took too long") from None
        except OSError as error:
            why = os.strerror(error.errno) if error.errno else str(error)
            raise ZoneError.TransferFailed(f"no server answers at {primary}: {why}") from None

    async def __aexit__(self, *_: object) -> None:
        self._client.open.discard(self)
        with suppress(OSError):  # a full disk
            self._kept.close()
        if self.is_connected:
            self._writer.close()

    async def finish(self) -> None:
        """Receive the rest."""
        while not self.reader.is_complete:
            await self._next()
        if self._verifier is not None and not self._verifier.is_complete:
            raise ZoneError.TransferFailed(f"the last message from {self._primary} isn't signed")

    async def batches(self) -> AsyncIterator[Sequence[ZoneRecord]]:
        """The records of the whole zone, message by message, once all have arrived."""
        await self.finish()
        self._kept.seek(0)
        again = TransferReader(self.apex, self._serial)
        while length := int.from_bytes(self._kept.read(2), "big"):
            yield again.feed(self._kept.read(length))

    # --- messages -----------------------------------------------------------------------------

    async def _next(self) -> None:
        message = await self._receive()
        async with self._client.turn:
            try:
                with self._client.pace:
                    self._check(message)
                    self.reader.feed(message)
                    if self.reader.form is not Form.IXFR:
                        self._keep(message)
            except DnsWireError as error:
                raise ZoneError.TransferFailed(
                    f"the transfer from {self._primary} can't be read: {error}"
                ) from None
            except OSError as error:
                raise ZoneError.TransferFailed(f"there is no room for the zone: {error.strerror}") from None
            await self._client.pace.rest()

    def _keep(self, message: bytes) -> None:
        self._kept.write(len(message).to_bytes(2, "big") + message)
        if self._bytes > limits.DNS_TRANSFER_KEPT_BYTES:
            disk = os.fstatvfs(self._kept.fileno())
            if disk.f_bavail * disk.f_frsize < self._bytes:  # the cluster's own data needs room, too
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    async def _receive(self) -> bytes:
        so_far = f"after {self.reader.records} records" if self.reader.records else "before its first record"
        silence_s, began_s = limits.DNS_TRANSFER_SILENCE_MS / 1_000, time.monotonic()
        try:
            async with asyncio.timeout(self._patience_s):
                length = int.from_bytes(await self._stream.readexactly(2), "big")
                message = await self._stream.readexactly(length)
        except TimeoutError:
            reason = f"{self._primary} has sent nothing or too little for {silence_s:.0f} s, {so_far}"
            raise ZoneError.TransferFailed(reason) from None
        except (asyncio.IncompleteReadError, OSError):
            raise ZoneError.TransferFailed(f"{self._primary} ended the transfer {so_far}") from None
        left_s = self._patience_s - (time.monotonic() - began_s)
        self._patience_s = min(silence_s, left_s + length / limits.DNS_TRANSFER_BYTES_PER_S)
        self._bytes += length
        if self._bytes > limits.ZONE_IMPORT_BYTES or time.monotonic() > self._ends_s:
            most = f"{limits.ZONE_IMPORT_BYTES >> 20} MiB and {limits.DNS_TRANSFER_MS // 60_000} minutes"
            raise ZoneError.TransferFailed(
                f"the transfer from {self._primary} has no end: it may take {most}"
            )
        return message

    def _check(self, message: bytes) -> None:
        """Check everything but the records. Raises `DnsWireError`, too."""
        if not is_reply(message, self._query):
            raise DnsWireError("not an answer to the query")
        if message[3] & 0x0F:
            raise ZoneError.TransferFailed(self._refusal(message))
        if message[2] & FLAG_TC:
            raise DnsWireError("a truncated message")
        if self._verifier is None:
            return
        error = self._verifier.verify(message, int(self._client.now_s()), in_stream=True)
        if error is TsigError.BADTIME:
            raise ZoneError.TransferFailed(_TSIG_REASONS[error].format(server=self._primary))
        if error is not TsigError.NONE:
            reason = f"the answer of {self._primary} isn't signed with the key {self._primary.key}"
            raise ZoneError.TransferFailed(reason)

    # --- reasons ------------------------------------------------------------------------------

    def _refusal(self, message: bytes) -> str:
        server, zone, rcode = self._primary, name_to_text(self.apex), message[3] & 0x0F
        tsig = read_tsig(message)
        if tsig is not None and tsig.error in _TSIG_REASONS:
            return _TSIG_REASONS[TsigError(tsig.error)].format(server=server, key=server.key or "")
        match rcode:
            case Rcode.REFUSED if self._key is None:
                return (
                    f"{server} refuses to transfer {zone}: allow this node's address there, or a TSIG key, "
                    "and name that after a #"
                )
            case Rcode.REFUSED:
                return f"{server} refuses to transfer {zone}: allow the key {server.key} there"
            case Rcode.NOTAUTH:
                return (
                    f"{server} is not authoritative for {zone}, or doesn't allow this node's address or key "
                    "(NOTAUTH)"
                )
            case Rcode.SERVFAIL:
                return f"{server} can't serve {zone} now (SERVFAIL)"
        name = Rcode(rcode).name if rcode in set(Rcode) else str(rcode)
        return f"{server} answers {name} to the transfer of {zone}"


def _query(apex: bytes, soa: ZoneRecord | None) -> bytes:
    """An AXFR query (RFC 5936 §2.1); with an SOA, an IXFR query (RFC 1995 §3)."""
    head = _HEADER.pack(secrets.randbits(16), 0, 1, 0, 0 if soa is None else 1, 0)
    if soa is None:
        return head + apex + struct.pack(">HH", AXFR, CLASS_IN)
    authority = apex + _RECORD.pack(SOA, CLASS_IN, soa.ttl, len(soa.rdata)) + soa.rdata
    return head + apex + struct.pack(">HH", IXFR, CLASS_IN) + authority


class Difference(NamedTuple):
    """The records between two serials. Both lists begin with the SOA."""

    removed: list[ZoneRecord]
    added: list[ZoneRecord]


class TransferReader:
    """Call `feed` with each message until `is_complete`. It raises `DnsWireError`."""

    def __init__(self, apex: bytes, serial: int | None) -> None:
        """`serial` is that of an IXFR query."""
        self._apex = apex
        self._serial = serial
        self.form: Form | None = None
        """None until it is known."""
        self.soa: ZoneRecord | None = None
        """The zone's SOA after the transfer."""
        self.differences: list[Difference] = []
        """Of an IXFR, the oldest first."""
        self.is_complete = False
        self.records = 0
        """The number of records so far."""
        self._adding = False
        self._bytes = 0

    def feed(self, message_untrusted: bytes) -> list[ZoneRecord]:
        """The records of the whole zone in this message, without the second SOA. Ignore them if `form` turns
        out to be another one."""
        found, before = list[ZoneRecord](), self.records
        for record in _answer_records(message_untrusted):
            if self.form is Form.SOA:
                break  # some servers send the whole zone, whatever serial is asked for
            if self.is_complete:
                raise DnsWireError("there are records behind the end of the transfer")
            self.records += 1
            if self._take(record):
                found.append(record)
        if self.records == before:
            raise DnsWireError("a message without records")
        return found

    def _take(self, record: ZoneRecord) -> bool:
        """Whether it is a record of the whole zone."""
        is_soa = record.rrtype == SOA and record.owner == self._apex
        if self.soa is None:
            if not is_soa:
                raise DnsWireError("a transfer begins with the zone's SOA")
            self.soa = record
            if self._serial is None:
                self.form = Form.AXFR
            elif not may_be_newer(soa_serial(record.rdata), self._serial):
                self.form, self.is_complete = Form.SOA, True
            # The answer to an IXFR query is a whole zone unless an SOA follows.
            return self.form is not Form.SOA
        if self.form is None:
            self.form = Form.IXFR if is_soa else Form.AXFR
        if self.form is Form.IXFR:
            self._take_difference(record, is_soa)
            return False
        if is_soa:
            if record.rdata != self.soa.rdata:
                raise DnsWireError("a transfer ends with another SOA than it began with")
            self.is_complete = True
        return not is_soa

    def _take_difference(self, record: ZoneRecord, is_soa: bool) -> None:
        self._bytes += len(record.owner) + len(record.rdata) + _OBJECTS_BYTES
        if self._bytes > limits.DNS_IXFR_BYTES:
            raise DnsWireError("there are too many differences")
        if is_soa and not self._adding and self.differences:
            self._adding = True
            if not may_be_newer(soa_serial(record.rdata), soa_serial(self.differences[-1].removed[0].rdata)):
                raise DnsWireError("a difference doesn't lead to a newer serial")
        elif is_soa:
            before = self._serial if not self.differences else soa_serial(self.differences[-1].added[0].rdata)
            if self.differences and self.soa is not None and before == soa_serial(self.soa.rdata):
                self.is_complete = True
                return
            if soa_serial(record.rdata) != before:
                raise DnsWireError("a difference begins with another serial than the last one ended with")
            self.differences.append(Difference([], []))
            self._adding = False
        removed, added = self.differences[-1]
        (added if self._adding else removed).append(record)


def _answer_records(message_untrusted: bytes) -> Iterator[ZoneRecord]:
    for record in read_records(message_untrusted):
        if record.rrclass != CLASS_IN:
            raise DnsWireError("a record of another class than IN")
        ttl = record.ttl if record.ttl <= limits.TTL_MAX_S else 0  # RFC 2181 §8
        yield ZoneRecord(record.owner.lower(), record.rrtype, ttl, rdata_of(message_untrusted, record))
