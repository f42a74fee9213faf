"""Answers the messages that need more than the replica: transfers, updates, NOTIFY, and all signed messages.

This runs in the node process. Messages with a TSIG record are verified first, and their answers are signed.
AXFR and IXFR are answered from the replica, UPDATE is proposed to the Raft log. Datagrams come from the UDP
workers (`forward`), other messages from TCP, TLS and QUIC connections.

An answer is passed to `send`, message by message. `send` waits while the client doesn't read.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any, Final

import structlog

from aspen import limits
from aspen.base.tasks import Pace
from aspen.dns.answer import transfer
from aspen.dns.answer.respond import DnsTransport, View, answer, error_reply, size_limit
from aspen.dns.answer.settings import Staleness
from aspen.dns.answer.transfer import Form, TransferZone
from aspen.dns.wire import tsig
from aspen.dns.wire.message import (
    AXFR,
    CLASS_IN,
    EDE_INVALID_DATA,
    EDE_NO_REACHABLE_AUTHORITY,
    EDE_NOT_READY,
    EDE_OTHER,
    EDE_PROHIBITED,
    FLAG_AA,
    FLAG_QR,
    FLAG_TC,
    IXFR,
    SOA,
    Query,
    Rcode,
    bare_reply,
    parse_query,
)
from aspen.dns.wire.name import HEADER_BYTES, name_to_text
from aspen.dns.wire.networks import packed_address
from aspen.dns.wire.notification import parse_target
from aspen.dns.wire.tsig import KnownTsigKeys, TsigRefusal
from aspen.errors import DnsWireError, ProposalError
from aspen.state.ports import Consistency
from aspen.state.zones.tables import ZoneInfo
from aspen.zones.edit.changes import ZoneChanges
from aspen.zones.primary.notify import Notices
from aspen.zones.primary.request import NOT_OURS, DnsRequest, Failure, Refusals
from aspen.zones.primary.update import Updates, parse_update_zone

log = structlog.get_logger("aspen.dns.primary")

OPCODE_QUERY: Final = 0
OPCODE_NOTIFY: Final = 4
OPCODE_UPDATE: Final = 5
Send = Callable[[bytes], Awaitable[None]]

_SIGNED_ONLINE: Final = Failure(
    Rcode.REFUSED, EDE_PROHIBITED, "signed while answering, so there are no signatures to transfer"
)
_NO_DATA: Final = Failure(Rcode.SERVFAIL, EDE_NOT_READY)
_BUSY: Final = Failure(Rcode.SERVFAIL, EDE_NOT_READY, "too many transfers are under way")


class Primary:
    """`now_s` returns seconds since 1970."""

    def __init__(
        self, keys: KnownTsigKeys, changes: ZoneChanges, view: Callable[[], View], now_s: Callable[[], float]
    ) -> None:
        self._zones = changes.zones
        self._keys = keys
        self._proposer = changes.proposer
        self._view = view
        self._now_s = now_s
        self._slots = asyncio.Semaphore(limits.DNS_TRANSFERS)
        self._refusals = Refusals(now_s)
        self._updates = Updates(changes, now_s, self._refusals)
        self._notices = Notices(changes.proposer, changes.zones)
        self.transfers: Counter[Form] = Counter()
        """Completed transfers by kind."""

    async def datagram(self, message_untrusted: bytes, client: Any) -> bytes | None:
        """The reply to a datagram (`forward.Answer`)."""
        reply: bytes | None = None

        async def send(message: bytes) -> None:
            nonlocal reply
            reply = message

        await self._serve(message_untrusted, client, DnsTransport.UDP, send)
        return reply

    async def stream(self, message_untrusted: bytes, client: Any, send: Send) -> None:
        """Answer a message from a connection. If this raises, the connection must be closed."""
        await self._serve(message_untrusted, client, DnsTransport.TCP, send)

    # --- signatures ---------------------------------------------------------------------------

    async def _serve(self, message: bytes, client: Any, transport: DnsTransport, send: Send) -> None:
        if len(message) < HEADER_BYTES or message[2] & FLAG_QR:
            return
        if self._view().status.staleness is Staleness.NO_DATA:
            # The reply is unsigned, because the TSIG keys are part of the missing data.
            await send(_failure_reply(DnsRequest(message, client, transport, None), _NO_DATA))
            return
        signer = None
        try:
            if (record := tsig.read_tsig(message)) is not None:
                verdict = tsig.verify_request(message, record, self._keys, int(self._now_s()))
                message = message[:2] + tsig.unsigned_form(message, record)[2:]
                if isinstance(verdict, TsigRefusal):
                    await send(self._refusal(DnsRequest(message, client, transport, None), verdict))
                    return
                signer = verdict
        except DnsWireError as error:
            await send(error_reply(message, error.rcode))
            return
        asked = DnsRequest(message, client, transport, signer)
        await self._answer(asked, lambda reply: send(self._signed(asked, reply)))

    def _signed(self, asked: DnsRequest, reply: bytes) -> bytes:
        if asked.signer is None:
            return reply
        return asked.signer.sign(self._fitted(asked, reply, asked.signer.room), int(self._now_s()))

    def _refusal(self, asked: DnsRequest, refusal: TsigRefusal) -> bytes:
        details = {"key": name_to_text(refusal.tsig.name), "client": asked.client_text}
        failure = Failure(refusal.rcode)
        if refusal.key_algorithm is not None:
            used, own = tsig.algorithm_name(refusal.tsig.algorithm), refusal.key_algorithm.text
            details |= {"algorithm": used, "key_algorithm": own}
            failure = Failure(refusal.rcode, EDE_OTHER, f"signed by {used}, and the key is for {own}")
        self._refusals.note(f"tsig_{refusal.error.name.lower()}", **details)
        return refusal.reply(_failure_reply(asked, failure), int(self._now_s()))

    def _fitted(self, asked: DnsRequest, reply: bytes, room: int) -> bytes:
        """The reply, or if it doesn't fit with its signature, one with TC, so that the client retries over
        TCP."""
        if asked.transport is DnsTransport.TCP:
            return reply
        try:
            query = parse_query(asked.message)
        except DnsWireError:
            return reply
        if len(reply) + room <= size_limit(query.edns, DnsTransport.UDP):
            return reply
        flags = reply[2] & FLAG_AA | FLAG_TC
        return bare_reply(asked.message, query.question_end, query.edns, reply[3] & 0x0F, flags=flags)

    # --- by opcode ----------------------------------------------------------------------------

    async def _answer(self, asked: DnsRequest, send: Send) -> None:
        try:
            if asked.opcode == OPCODE_UPDATE:
                await send(await self._updates.answer(asked))
            elif asked.opcode == OPCODE_NOTIFY:
                await self._notify(asked, send)
            elif asked.opcode == OPCODE_QUERY:
                await self._query(asked, send)
            else:
                await send(error_reply(asked.message, Rcode.NOTIMP))
        except DnsWireError as error:
            await send(error_reply(asked.message, error.rcode))

    async def _query(self, asked: DnsRequest, send: Send) -> None:
        query = parse_query(asked.message)
        if query.qtype in (AXFR, IXFR) and not (query.edns is not None and query.edns.version):
            await self._transfer(asked, query, send)
            return
        client = packed_address(asked.client)
        reply = answer(asked.message, self._view(), asked.transport, client)
        if reply is not None and reply.consistency != "stale":
            if (failure := await self._barrier(reply.consistency)) is not None:
                await send(failure.reply(asked.message, query.question_end, query.edns))
                return
            reply = answer(asked.message, self._view(), asked.transport, client)
        if reply is not None:
            await send(reply.message)

    async def _barrier(self, consistency: str) -> Failure | None:
        """Wait for the read barrier that a zone requires."""
        try:
            await self._proposer.barrier(Consistency(consistency))
        except ProposalError as error:
            return Failure(Rcode.SERVFAIL, EDE_NO_REACHABLE_AUTHORITY, error.code)
        return None

    async def _notify(self, asked: DnsRequest, send: Send) -> None:
        """Pass a NOTIFY on to the leader, which then asks the primaries (RFC 1996 §3, §4.7)."""
        query = parse_query(asked.message)
        if query.qtype != SOA:
            raise DnsWireError("a NOTIFY of another type than SOA")
        zone, failure = self._enabled(query), Failure(Rcode.NOERROR)
        if zone is None:
            failure = NOT_OURS
        elif not zone.primaries:
            failure = Failure(Rcode.REFUSED, EDE_PROHIBITED, "this server is the primary")
        elif not _is_from_primary(asked, zone.primaries):
            self._refusals.note("notify_refused", zone=name_to_text(query.name), client=asked.client_text)
            failure = Failure(Rcode.REFUSED, EDE_PROHIBITED, "not one of the zone's primaries")
        elif self._is_news(query.name, transfer.serial_in(asked.message, query, in_answer=True)):
            try:
                await self._notices.notified(query.name)
            except ProposalError:
                return  # the primary sends it again
        flags = FLAG_AA if failure.rcode == Rcode.NOERROR else 0
        await send(failure.reply(asked.message, query.question_end, query.edns, flags))

    def _enabled(self, query: Query) -> ZoneInfo | None:
        zone = self._zones.info(query.name) if query.qclass == CLASS_IN else None
        return zone if zone is not None and zone.settings.enabled else None

    def _is_news(self, apex: bytes, serial: int | None) -> bool:
        zone = self._zones.get(apex)
        return serial is None or zone is None or transfer.may_be_newer(serial, zone.serial)

    # --- transfers ----------------------------------------------------------------------------

    async def _transfer(self, asked: DnsRequest, query: Query, send: Send) -> None:
        if query.qtype == AXFR and asked.transport is DnsTransport.UDP:
            raise DnsWireError("an AXFR by datagram (RFC 5936 §4.2)")
        try:
            async with asyncio.timeout(limits.DNS_TRANSFER_WAIT_MS / 1_000):
                await self._slots.acquire()
        except TimeoutError:
            await send(_BUSY.reply(asked.message, query.question_end, query.edns))
            return
        try:
            serial = transfer.ixfr_serial(asked.message, query) if query.qtype == IXFR else None
            failure = await self._transfer_failure(asked, query)
            with self._zones.reading(query.name) as zone:
                if zone is None or failure is not None:
                    await send((failure or NOT_OURS).reply(asked.message, query.question_end, query.edns))
                else:
                    await self._send_zone(asked, query, zone, serial, send)
        finally:
            self._slots.release()

    async def _send_zone(
        self, asked: DnsRequest, query: Query, zone: TransferZone, serial: int | None, send: Send
    ) -> None:
        form, records = transfer.plan_transfer(zone, serial, asked.transport)
        room = 0 if asked.signer is None else asked.signer.room
        steps, pace = transfer.transfer_steps(asked.message, query, records, room), Pace()
        while True:
            with pace:
                message = next(steps, None)
            if message is None:
                break
            if message:
                await send(message)  # cut off by the connection if the client takes nothing
            await pace.rest()
        self.transfers[form] += 1
        if form is not Form.SOA:
            name, client = name_to_text(zone.apex), asked.client_text
            log.info("zone_transferred", zone=name, serial=zone.serial, form=form.value, client=client)

    async def _transfer_failure(self, asked: DnsRequest, query: Query) -> Failure | None:
        """RFC 5936 §2.2.1. Also waits for the read barrier that the zone requires."""
        apex, zone = query.name, self._enabled(query)
        if zone is None:
            return NOT_OURS
        if apex in self._view().online.zones:
            return _SIGNED_ONLINE
        if zone.expired:
            return Failure(Rcode.SERVFAIL, EDE_INVALID_DATA)
        settings = self._zones.transfer_settings(apex)
        if not asked.allowed(settings.transfer_acl, settings.transfer_keys):
            self._refusals.note("transfer_refused", zone=name_to_text(apex), client=asked.client_text)
            return Failure(Rcode.REFUSED, EDE_PROHIBITED)
        consistency = zone.settings.consistency
        return None if consistency == "stale" else await self._barrier(consistency)


def _failure_reply(asked: DnsRequest, failure: Failure) -> bytes:
    """The reply to a message of any opcode. It repeats the question or zone section, if that is valid."""
    try:
        if asked.opcode == OPCODE_UPDATE:
            zone = parse_update_zone(asked.message)
            return failure.reply(asked.message, zone.end, zone.edns)
        query = parse_query(asked.message)
        return failure.reply(asked.message, query.question_end, query.edns)
    except DnsWireError:
        return error_reply(asked.message, failure.rcode)


def _is_from_primary(asked: DnsRequest, primaries: tuple[str, ...]) -> bool:
    """Whether a NOTIFY has the address of a primary, or is signed with a primary's key."""
    servers = [parse_target(primary) for primary in primaries]
    hosts = tuple(server.host for server in servers)
    return asked.allowed(hosts, tuple(server.key for server in servers if server.key is not None))
