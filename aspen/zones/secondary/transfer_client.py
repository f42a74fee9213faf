"""A client for AXFR (RFC 5936) and IXFR (RFC 1995) over TCP, with optional TSIG (RFC 8945).

The query asks for the EXPIRE option (RFC 7314). If the primary rejects EDNS, it is repeated without.

Whatever the query type, the first records of the response determine its form: a single SOA, a full zone, or a
sequence of diffs. Every failure is raised as a `ZoneError.TransferFailed` that tells the operator what to do.

A full zone is spooled to a temporary file, and is only uploaded to the cluster once it has arrived
completely. That way, no data from a failed transfer reaches the cluster, and a slow primary can't leave a
half-uploaded zone there.
"""

from __future__ import annotations

import asyncio
import errno
import os
import secrets
import struct
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, Self

from aspen.base import limits
from aspen.base.tasks import Pace
from aspen.dns.answer.transfer import TransferKind
from aspen.dns.exchange import TcpSession, sign_request
from aspen.dns.wire.message import (
    AXFR,
    CLASS_IN,
    EXPIRE_OPTION,
    FLAG_TC,
    IXFR,
    SOA,
    Edns,
    Rcode,
    is_reply,
    opt_record,
    option,
    read_expire,
)
from aspen.dns.wire.name import name_from_text, name_to_text
from aspen.dns.wire.notification import NotifyTarget, parse_target
from aspen.dns.wire.tsig import AnswerVerifier, KnownTsigKeys, TsigError, read_tsig
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone import soa_serial, soa_timers
from aspen.errors import ConfigError, DnsWireError, ZoneError, with_advice
from aspen.transport.sockets import request_source
from aspen.zones.primary.request import FLAGS_OFFSET, read_rcode
from aspen.zones.secondary.transfer_reader import TransferReader

# The size of the receive buffer for data that hasn't been parsed yet.
_DNS_TRANSFER_BUFFER_BYTES: Final = 1_048_576
# The timeout for connecting to a primary.
_DNS_TRANSFER_CONNECT_MS: Final = 5_000

# A full transfer is buffered in memory up to this size, and in a temporary file beyond it.
DNS_TRANSFER_SPOOL_BYTES: Final = 1_048_576


_HEADER: Final = struct.Struct(">HHHHHH")
_RECORD: Final = struct.Struct(">HHIH")
_OPT_WITH_EXPIRE: Final = opt_record(
    Edns(limits.DNS_UDP_EDNS_BYTES, version=0, dnssec_ok=False), options=option(EXPIRE_OPTION, b"")
)
_EDNS_REJECTIONS: Final = frozenset({Rcode.FORMERR, Rcode.NOTIMP})  # RFC 6891 §7
_TSIG_REASONS: Final = {
    TsigError.BADKEY: "{server} doesn't know the key {key}, or uses it with another algorithm (BADKEY)",
    TsigError.BADSIG: "{server} has another secret for the key {key} (BADSIG)",
    TsigError.BADTIME: "the clocks of {server} and of this node differ by over "
    f"{limits.TSIG_FUDGE_S} s (BADTIME)",
}


def parse_primary(text: str) -> NotifyTarget:
    """Parse a primary in the form `ADDRESS[:PORT][#KEY]`. Raises `ZoneError.RuleBroken`."""
    try:
        return parse_target(text, "primary")
    except ConfigError as error:
        raise ZoneError.RuleBroken(str(error), rule="primary") from None


@dataclass
class TransferClient:
    """Creates incoming transfers, and holds the configuration and rate limit that they share."""

    keys: KnownTsigKeys
    now_s: Callable[[], float]
    local_hosts: Callable[[], Sequence[str]] = lambda: ()
    """Returns the source addresses for transfers. Primaries use them to recognize their secondaries."""
    folder: str | None = None
    """The directory in which large zones are spooled."""
    parse_lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Ensures that only one transfer parses a message at a time."""
    pace: Pace = field(default_factory=Pace)
    """Makes the transfers sleep as long as their parsing took, which limits them to half of the CPU time."""
    active_transfers: set[IncomingTransfer] = field(default_factory=set)

    def progress(self, apex: bytes) -> list[int]:
        """Return the number of records received so far by each open transfer of a zone."""
        return [transfer.reader.records for transfer in self.active_transfers if transfer.apex == apex]

    def transfer(self, apex: bytes, primary: NotifyTarget, soa: ZoneRecord | None = None) -> IncomingTransfer:
        """Prepare an IXFR from the version in `soa`, or an AXFR if `soa` is None.

        Raises `ZoneError.TransferFailed` if the primary's TSIG key doesn't exist.
        """
        return IncomingTransfer(self, apex, primary, soa)


class IncomingTransfer:
    """One transfer over a dedicated connection, which `async with` opens and closes.

    Inside the block, `reader.form` gives the form of the response. Call `finish`, then use
    `reader.differences` for an IXFR or `batches` for an AXFR. Any step can raise `ZoneError.TransferFailed`.
    """

    def __init__(
        self, client: TransferClient, apex: bytes, primary: NotifyTarget, soa: ZoneRecord | None
    ) -> None:
        self._key = None if primary.key is None else client.keys.get(name_from_text(primary.key.lower()))
        if primary.key is not None and self._key is None:
            raise ZoneError.TransferFailed(
                with_advice(
                    f"there is no TSIG key {primary.key} here",
                    f": add it with `aspen zone key add {primary.key}`",
                )
            )
        self._serial = None if soa is None else soa_serial(soa.rdata)
        self.reader = TransferReader(apex, self._serial)
        self.apex = apex
        self._client = client
        self._received_bytes = 0
        self._deadline_s = time.monotonic() + limits.DNS_TRANSFER_MS / 1_000
        self._wait_budget_s = limits.DNS_TRANSFER_IDLE_MS / 1_000
        """How long to wait for the next message. Time spent waiting is deducted from this budget, and each
        received byte adds to it. A primary that sends only a trickle therefore eventually times out."""
        self._primary = primary
        self._source_address = request_source(client.local_hosts(), (primary.host, primary.port))
        self._soa = soa
        self._query = b""
        self._expire_option_s: int | None = None
        self._verifier: AnswerVerifier | None = None
        self._spool = tempfile.SpooledTemporaryFile(  # noqa: SIM115  `__aexit__` closes it.
            DNS_TRANSFER_SPOOL_BYTES, dir=client.folder
        )
        """The messages of a full transfer, each prefixed with its length."""
        self.is_connected = False
        """True once a connection to the primary has been established."""

    async def __aenter__(self) -> Self:
        try:
            message = await self._send_query(_OPT_WITH_EXPIRE)
            if is_reply(message, self._query) and read_rcode(message) in _EDNS_REJECTIONS:
                self._session.close()
                message = await self._send_query(opt=b"")
            await self._process_message(message)
            self._expire_option_s = read_expire(message)
            while self.reader.form is None:
                await self._process_next_message()
        except BaseException:
            await self.__aexit__()
            raise
        return self

    async def _send_query(self, opt: bytes) -> bytes:
        """Connect to the primary, send the query, and return the first message of the response."""
        self._query = build_transfer_query(self.apex, self._soa, opt)
        query, self._verifier = sign_request(self._query, self._key, self._client.now_s())
        self._session = await self._connect()
        self.is_connected = True
        self._session.send(query)
        self._client.active_transfers.add(self)
        return await self._receive()

    @property
    def expire_s(self) -> int | None:
        """The time until the primary's own copy expires, or None unless it is below the SOA's EXPIRE."""
        if self._expire_option_s is None or self.reader.soa is None:
            return None
        _, _, soa_expire_s = soa_timers(self.reader.soa.rdata)
        return self._expire_option_s if self._expire_option_s < soa_expire_s else None

    async def _connect(self) -> TcpSession:
        primary = self._primary
        try:
            async with asyncio.timeout(_DNS_TRANSFER_CONNECT_MS / 1_000):
                server = (primary.host, primary.port)
                return await TcpSession.open(server, self._source_address, _DNS_TRANSFER_BUFFER_BYTES)
        except TimeoutError:
            raise ZoneError.TransferFailed(
                f"no server answers at {primary}: the connection timed out"
            ) from None
        except OSError as error:
            reason = os.strerror(error.errno) if error.errno else str(error)
            raise ZoneError.TransferFailed(f"no server answers at {primary}: {reason}") from None

    async def __aexit__(self, *_: object) -> None:
        self._client.active_transfers.discard(self)
        with suppress(OSError):  # The disk may be full.
            self._spool.close()
        if self.is_connected:
            self._session.close()

    async def finish(self) -> None:
        """Receive the rest of the transfer."""
        while not self.reader.is_complete:
            await self._process_next_message()
        if self._verifier is not None and not self._verifier.is_complete:
            raise ZoneError.TransferFailed(f"the last message from {self._primary} isn't signed")

    async def batches(self) -> AsyncIterator[Sequence[ZoneRecord]]:
        """Wait for a full transfer to complete, then yield its records, one message at a time."""
        await self.finish()
        self._spool.seek(0)
        reader = TransferReader(self.apex, self._serial)
        while length := int.from_bytes(self._spool.read(2), "big"):
            yield reader.feed(self._spool.read(length))

    # --- messages -----------------------------------------------------------------------------

    async def _process_next_message(self) -> None:
        await self._process_message(await self._receive())

    async def _process_message(self, message: bytes) -> None:
        async with self._client.parse_lock:
            try:
                with self._client.pace:
                    self._check_message(message)
                    self.reader.feed(message)
                    if self.reader.form is TransferKind.IXFR:
                        self._check_diff_memory()
                    else:
                        self._write_to_spool(message)
            except DnsWireError as error:
                raise ZoneError.TransferFailed(
                    f"the transfer from {self._primary} can't be read: {error}"
                ) from None
            except OSError as error:
                raise ZoneError.TransferFailed(f"can't store the zone on disk: {error.strerror}") from None
            await self._client.pace.throttle()

    def _check_diff_memory(self) -> None:
        total_bytes = sum(transfer.reader.diff_bytes for transfer in self._client.active_transfers)
        if total_bytes > limits.DNS_IXFR_TOTAL_BYTES:
            raise DnsWireError("the diffs of all transfers in progress are too large")

    def _write_to_spool(self, message: bytes) -> None:
        self._spool.write(len(message).to_bytes(2, "big") + message)
        if self._received_bytes > DNS_TRANSFER_SPOOL_BYTES:
            disk = os.fstatvfs(self._spool.fileno())
            free_bytes = disk.f_bavail * disk.f_frsize
            if free_bytes < self._received_bytes:  # Leave room to store the zone in the replica too.
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    async def _receive(self) -> bytes:
        progress = (
            f"after {self.reader.records} records" if self.reader.records else "before its first record"
        )
        idle_timeout_s = limits.DNS_TRANSFER_IDLE_MS / 1_000
        started_s = time.monotonic()
        try:
            async with asyncio.timeout(self._wait_budget_s):
                message = await self._session.receive()
        except TimeoutError:
            reason = f"{self._primary} has sent nothing or too little for {idle_timeout_s:.0f} s, {progress}"
            raise ZoneError.TransferFailed(reason) from None
        except OSError:
            raise ZoneError.TransferFailed(f"{self._primary} ended the transfer {progress}") from None
        length = len(message)
        remaining_s = self._wait_budget_s - (time.monotonic() - started_s)
        self._wait_budget_s = min(idle_timeout_s, remaining_s + length / limits.DNS_TRANSFER_BYTES_PER_S)
        self._received_bytes += length
        if self._received_bytes > limits.ZONE_IMPORT_BYTES or time.monotonic() > self._deadline_s:
            limit_text = (
                f"{limits.ZONE_IMPORT_BYTES >> 20} MiB and {limits.DNS_TRANSFER_MS // 60_000} minutes"
            )
            raise ZoneError.TransferFailed(
                f"the transfer from {self._primary} exceeds the limits of {limit_text}"
            )
        return message

    def _check_message(self, message: bytes) -> None:
        """Validate a message's header and signature. Raises `DnsWireError` or `ZoneError.TransferFailed`."""
        if not is_reply(message, self._query):
            raise DnsWireError("not an answer to the query")
        if read_rcode(message):
            raise ZoneError.TransferFailed(self._describe_error(message))
        if message[FLAGS_OFFSET] & FLAG_TC:
            raise DnsWireError("a truncated message")
        if self._verifier is None:
            return
        error = self._verifier.verify(message, int(self._client.now_s()), in_stream=True)
        if error is TsigError.BADTIME:
            raise ZoneError.TransferFailed(_TSIG_REASONS[error].format(server=self._primary))
        if error is not TsigError.NONE:
            reason = f"the answer of {self._primary} isn't signed with the key {self._primary.key}"
            raise ZoneError.TransferFailed(reason)

    # --- error messages -----------------------------------------------------------------------

    def _describe_error(self, message: bytes) -> str:
        server = self._primary
        zone = name_to_text(self.apex)
        rcode = read_rcode(message)
        tsig = read_tsig(message)
        if tsig is not None and tsig.error in _TSIG_REASONS:
            return _TSIG_REASONS[TsigError(tsig.error)].format(server=server, key=server.key or "")
        match rcode:
            case Rcode.REFUSED if self._key is None:
                return (
                    f"{server} refuses to transfer {zone}: allow this node's address there, or allow a TSIG "
                    "key and specify the primary as ADDRESS#KEY"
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


def build_transfer_query(apex: bytes, soa: ZoneRecord | None, opt: bytes) -> bytes:
    """Build an AXFR query (RFC 5936 §2.1) or, if `soa` is given, an IXFR query (RFC 1995 §3)."""
    flags = 0
    authority_count = 0 if soa is None else 1
    section_counts = (1, 0, authority_count, 1 if opt else 0)  # Question, answer, authority, additional.
    header = _HEADER.pack(secrets.randbits(16), flags, *section_counts)
    if soa is None:
        return header + apex + struct.pack(">HH", AXFR, CLASS_IN) + opt
    authority = apex + _RECORD.pack(SOA, CLASS_IN, soa.ttl, len(soa.rdata)) + soa.rdata
    return header + apex + struct.pack(">HH", IXFR, CLASS_IN) + authority + opt
