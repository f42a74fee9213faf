"""Handles the DNS messages that a UDP worker can't answer alone: transfers, updates, NOTIFY, and TSIG.

This code runs in the node process. Datagrams are forwarded by the UDP workers, and other messages arrive on
TCP, TLS and QUIC connections. A message with a TSIG record is verified first, and its response is signed.
AXFR and IXFR are answered from the replica, while an UPDATE is proposed to the Raft log. Both use the view
that lists their key or their sender as a secondary, if any. The zone's settings still decide who has access.

Responses are passed to a `send` callback one message at a time. The callback blocks while the client isn't
reading, which provides backpressure for transfers. A transfer's outcome is logged when the connection reports
it, through the `Receipt` that the handler returns.

A slow transfer is spooled to the data directory. Without space there, the store grows with every write until
the transfer ends.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from functools import partial
from typing import Any, Final

import structlog

from aspen.base import limits
from aspen.base.ratelimit import client_key
from aspen.base.spool import Spool
from aspen.dns.answer import transfer
from aspen.dns.answer.respond import AnswerContext, DnsTransport, Reply, answer, error_reply, size_limit
from aspen.dns.answer.settings import Staleness
from aspen.dns.answer.transfer import TransferKind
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
    expire_option,
    parse_query,
    wants_expire,
)
from aspen.dns.wire.name import HEADER_BYTES, name_to_text
from aspen.dns.wire.notification import parse_target
from aspen.dns.wire.tsig import KnownTsigKeys, TsigRejection
from aspen.dns.zones.variant_name import ZoneName
from aspen.dns.zones.zone import seconds_until_expiry
from aspen.errors import DnsWireError, ProposalError
from aspen.nameserver.forward import Receipt, Send
from aspen.state.ports import Consistency
from aspen.state.zones.reader import LmdbZone
from aspen.state.zones.secondary_access import SecondaryAccess
from aspen.state.zones.tables import ZoneInfo
from aspen.state.zones.view_reader import ViewReader
from aspen.zones.edit.commit import ZoneCommitter
from aspen.zones.primary.notify import NotifyRecorder
from aspen.zones.primary.request import (
    FLAGS_OFFSET,
    NOT_AUTHORITATIVE,
    DnsRequest,
    Outcome,
    RefusalLog,
    read_rcode,
)
from aspen.zones.primary.transfer_slots import TransferSlots
from aspen.zones.primary.update import Updates, parse_update_zone

log = structlog.get_logger("aspen.dns.primary")

OPCODE_QUERY: Final = 0
OPCODE_NOTIFY: Final = 4
OPCODE_UPDATE: Final = 5

_ID_BYTES: Final = 2
_SIGNED_ONLINE: Final = Outcome(
    Rcode.REFUSED, EDE_PROHIBITED, "the zone uses online signing, so there are no signatures to transfer"
)
_NO_DATA: Final = Outcome(Rcode.SERVFAIL, EDE_NOT_READY)
_BUSY: Final = Outcome(Rcode.SERVFAIL, EDE_NOT_READY, "too many transfers are in progress")


class PrimaryHandler:
    """Verifies TSIG signatures and dispatches each message by its opcode. `now_s` returns Unix time."""

    def __init__(
        self,
        keys: KnownTsigKeys,
        changes: ZoneCommitter,
        context: Callable[[], AnswerContext],
        now_s: Callable[[], float],
    ) -> None:
        self._zones = changes.zones
        self._keys = keys
        self._proposer = changes.proposer
        self._context = context
        self._now_s = now_s
        self._transfer_slots = TransferSlots()
        self._refusals = RefusalLog(now_s)
        self._views = ViewReader(changes.zones)
        self._updates = Updates(changes, self._views, now_s, self._refusals)
        self._notify_recorder = NotifyRecorder(changes.proposer, changes.zones)
        self.transfers: Counter[TransferKind] = Counter()
        """The number of completed transfers of each kind."""
        self.aborted_transfers = 0

    async def datagram(self, message_untrusted: bytes, client: Any) -> bytes | None:
        """Return the reply to a datagram that a UDP worker has forwarded, or None if there is no reply."""
        reply: bytes | None = None

        async def send(message: bytes) -> None:
            nonlocal reply
            reply = message

        await self._verify_and_dispatch(message_untrusted, client, DnsTransport.UDP, send)
        return reply

    async def stream(self, message_untrusted: bytes, client: Any, send: Send) -> Receipt | None:
        """Answer a message from a connection. If this raises, the connection must be closed."""
        return await self._verify_and_dispatch(message_untrusted, client, DnsTransport.TCP, send)

    # --- TSIG ---------------------------------------------------------------------------------

    async def _verify_and_dispatch(
        self, message: bytes, client: Any, transport: DnsTransport, send: Send
    ) -> Receipt | None:
        if len(message) < HEADER_BYTES or message[FLAGS_OFFSET] & FLAG_QR:
            return None
        if self._context().status.staleness is Staleness.NO_DATA:
            # The replica has no data yet, and so no TSIG keys either. The reply can't be signed.
            await send(_failure_reply(DnsRequest(message, client, transport, signer=None), _NO_DATA))
            return None
        signer = None
        try:
            record = tsig.read_tsig(message)
            if record is not None:
                verdict = tsig.verify_request(message, record, self._keys, int(self._now_s()))
                # Strip the TSIG record, but keep the message ID as it was received.
                message = message[:_ID_BYTES] + tsig.strip_tsig(message, record)[_ID_BYTES:]
                if isinstance(verdict, TsigRejection):
                    await send(
                        self._reject_tsig(DnsRequest(message, client, transport, signer=None), verdict)
                    )
                    return None
                signer = verdict
        except DnsWireError as error:
            await send(error_reply(message, error.rcode))
            return None
        request = DnsRequest(message, client, transport, signer)
        return await self._dispatch(request, lambda reply: send(self._sign_reply(request, reply)))

    def _sign_reply(self, request: DnsRequest, reply: bytes) -> bytes:
        if request.signer is None:
            return reply
        reply = self._truncate_to_fit(request, reply, tsig_bytes=request.signer.overhead_bytes)
        return request.signer.sign(reply, int(self._now_s()))

    def _reject_tsig(self, request: DnsRequest, refusal: TsigRejection) -> bytes:
        details = {"key": name_to_text(refusal.tsig.name), "client": request.client_text}
        failure = Outcome(refusal.rcode)
        if refusal.key_algorithm is not None:
            used = tsig.algorithm_name(refusal.tsig.algorithm)
            expected = refusal.key_algorithm.text
            details |= {"algorithm": used, "key_algorithm": expected}
            failure = Outcome(refusal.rcode, EDE_OTHER, f"signed with {used}, but the key is for {expected}")
        self._refusals.record(f"tsig_{refusal.error.name.lower()}", **details)
        return refusal.reply(_failure_reply(request, failure), int(self._now_s()))

    def _truncate_to_fit(self, request: DnsRequest, reply: bytes, tsig_bytes: int) -> bytes:
        """Truncate a UDP reply that leaves no room for its signature, so that the client retries over TCP."""
        if request.transport is DnsTransport.TCP:
            return reply
        try:
            query = parse_query(request.message)
        except DnsWireError:
            return reply
        if len(reply) + tsig_bytes <= size_limit(query.edns, DnsTransport.UDP):
            return reply
        flags = (reply[FLAGS_OFFSET] & FLAG_AA) | FLAG_TC
        return bare_reply(request.message, query.question_end, query.edns, read_rcode(reply), flags=flags)

    # --- dispatch -----------------------------------------------------------------------------

    async def _dispatch(self, request: DnsRequest, send: Send) -> Receipt | None:
        try:
            if request.opcode == OPCODE_UPDATE:
                await send(await self._updates.answer(request))
            elif request.opcode == OPCODE_NOTIFY:
                await self._handle_notify(request, send)
            elif request.opcode == OPCODE_QUERY:
                return await self._handle_query(request, send)
            else:
                await send(error_reply(request.message, Rcode.NOTIMP))
        except DnsWireError as error:
            await send(error_reply(request.message, error.rcode))
        return None

    async def _handle_query(self, request: DnsRequest, send: Send) -> Receipt | None:
        query = parse_query(request.message)
        # `answer` below responds with BADVERS to any EDNS version other than 0.
        is_edns_supported = query.edns is None or query.edns.version == 0
        if query.qtype in (AXFR, IXFR) and is_edns_supported:
            return await self._handle_transfer(request, query, send)
        reply = await self.answer_query(
            request.message, request.transport, request.address, key=request.key_name
        )
        await send(reply.message)
        return None

    async def answer_query(
        self,
        query_untrusted: bytes,
        transport: DnsTransport,
        client: bytes,
        *,
        has_upstream: bool = False,
        key: bytes = b"",
    ) -> Reply:
        """Run the pipeline, with a read barrier if a zone requires one. The message must be a request."""

        def run_pipeline() -> Reply:
            context = self._context()
            reply = answer(query_untrusted, context, transport, client, has_upstream=has_upstream, key=key)
            assert reply is not None  # The pipeline ignores only responses and incomplete headers.
            return reply

        reply = run_pipeline()
        if reply.consistency == Consistency.STALE.value:
            return reply
        # The zone doesn't allow stale reads. Let the replica catch up, then compute the answer again.
        failure = await self._barrier(reply.consistency)
        if failure is None:
            return run_pipeline()
        query = parse_query(query_untrusted)
        return Reply(failure.reply(query_untrusted, query.question_end, query.edns))

    async def _barrier(self, consistency: str) -> Outcome | None:
        """Wait until the replica is as fresh as a zone requires. Return None, or the failure to report."""
        try:
            await self._proposer.barrier(Consistency(consistency))
        except ProposalError as error:
            return Outcome(Rcode.SERVFAIL, EDE_NO_REACHABLE_AUTHORITY, error.code)
        return None

    async def _handle_notify(self, request: DnsRequest, send: Send) -> None:
        """Record a NOTIFY for the leader, which then queries the zone's primaries (RFC 1996 §3, §4.7)."""
        query = parse_query(request.message)
        if query.qtype != SOA:
            raise DnsWireError("a NOTIFY must have the type SOA")
        zone = self._enabled_zone(query)
        outcome = Outcome(Rcode.NOERROR)
        if zone is None or not (self._exists_for(request, zone) or _is_from_primary(request, zone.primaries)):
            outcome = NOT_AUTHORITATIVE
        elif not zone.primaries:
            outcome = Outcome(Rcode.REFUSED, EDE_PROHIBITED, "this server is the primary")
        elif not _is_from_primary(request, zone.primaries):
            self._refusals.record("notify_refused", zone=name_to_text(query.name), client=request.client_text)
            outcome = Outcome(Rcode.REFUSED, EDE_PROHIBITED, "not one of the zone's primaries")
        elif zone.expired or self._may_have_newer_serial(
            query.name, transfer.find_soa_serial(request.message, query, in_answer=True)
        ):
            try:
                await self._notify_recorder.record(query.name)
            except ProposalError:
                return  # Without a response, the primary sends the NOTIFY again.
        flags = FLAG_AA if outcome.rcode == Rcode.NOERROR else 0
        await send(outcome.reply(request.message, query.question_end, query.edns, flags))

    def _enabled_zone(self, query: Query) -> ZoneInfo | None:
        zone = self._zones.info(query.name) if query.qclass == CLASS_IN else None
        return zone if zone is not None and zone.settings.enabled else None

    def _exists_for(self, request: DnsRequest, zone: ZoneInfo) -> bool:
        return zone.settings.exists_in((self._views.transfer_view(request.address, request.key_name),))

    def _may_have_newer_serial(self, apex: bytes, serial: int | None) -> bool:
        zone = self._zones.get(apex)
        return serial is None or zone is None or transfer.may_be_newer(serial, zone.serial)

    # --- transfers ----------------------------------------------------------------------------

    async def _handle_transfer(self, request: DnsRequest, query: Query, send: Send) -> Receipt | None:
        if query.qtype == AXFR and request.transport is DnsTransport.UDP:
            raise DnsWireError("AXFR is not allowed over UDP (RFC 5936 §4.2)")
        serial = transfer.ixfr_serial(request.message, query) if query.qtype == IXFR else None
        # A refusal takes no slot. Otherwise anyone could hold one, by reading slowly.
        result = self._transfer_refusal(request, query) or await self._transfer(request, query, serial, send)
        if isinstance(result, Outcome):
            await send(result.reply(request.message, query.question_end, query.edns))
            return None
        return result

    async def _transfer(
        self, request: DnsRequest, query: Query, serial: int | None, send: Send
    ) -> Outcome | Receipt | None:
        """Wait for a slot and send the zone, or else return the failure to report."""
        client = client_key(request.client)
        try:
            async with asyncio.timeout(limits.DNS_TRANSFER_WAIT_MS / 1_000):
                await self._transfer_slots.acquire(client)
        except TimeoutError:
            return _BUSY
        try:
            # The zone's settings may change during either wait.
            failure = await self._transfer_barrier(query) or self._transfer_refusal(request, query)
            if failure is not None:
                return failure
            with ExitStack() as reading:
                zone = reading.enter_context(
                    self._views.transferring(query.name, request.address, request.key_name)
                )
                if zone is None:
                    return NOT_AUTHORITATIVE
                copy = SecondaryAccess(self._zones).copy_for(zone, request.address, request.key_name)
                return await self._send_zone(request, query, copy, serial, send, reading)
        finally:
            self._transfer_slots.release(client)

    async def _send_zone(
        self,
        request: DnsRequest,
        query: Query,
        zone: LmdbZone,
        serial: int | None,
        send: Send,
        reading: ExitStack,
    ) -> Receipt | None:
        """`reading` holds the zone's read transaction, which may end before the transfer does."""
        form, records = transfer.plan_transfer(zone, serial, request.transport)
        tsig_bytes = 0 if request.signer is None else request.signer.overhead_bytes
        options = b""
        if wants_expire(query):
            options = expire_option(seconds_until_expiry(zone, int(self._now_s())))
        messages = transfer.transfer_messages(request.message, query, records, tsig_bytes, options)
        if form is TransferKind.SOA:
            await self._send_messages(zone, messages, send, reading)
            self.transfers[form] += 1
            return None
        name = ZoneName(zone.apex, zone.view)
        receipt = partial(self._record_transfer, name, zone.serial, form, request.client_text)
        try:
            async with asyncio.timeout(limits.DNS_TRANSFER_MS / 1_000):
                await self._send_messages(zone, messages, send, reading)
        except TimeoutError:
            receipt(f"the transfer took longer than {limits.DNS_TRANSFER_MS // 1_000} seconds")
            raise
        except BaseException as error:
            receipt(str(error) or repr(error))
            raise
        return receipt

    def _record_transfer(
        self, zone: ZoneName, serial: int, form: TransferKind, client: str, failure: str
    ) -> None:
        if failure:
            self.aborted_transfers += 1
            log.warning(
                "zone_transfer_aborted",
                zone=str(zone),
                serial=serial,
                form=form.value,
                client=client,
                reason=failure,
            )
        else:
            self.transfers[form] += 1
            log.info("zone_transferred", zone=str(zone), serial=serial, form=form.value, client=client)

    def _transfer_refusal(self, request: DnsRequest, query: Query) -> Outcome | None:
        """Return the reason to refuse a transfer (RFC 5936 §2.2.1), or None to allow it."""
        apex = query.name
        zone = self._enabled_zone(query)
        if zone is None or not self._exists_for(request, zone):
            return NOT_AUTHORITATIVE
        if apex in self._context().online.zones and not zone.signatures_id:
            return _SIGNED_ONLINE
        if zone.expired:
            return Outcome(Rcode.SERVFAIL, EDE_INVALID_DATA)
        if not SecondaryAccess(self._zones).may_transfer(zone.settings, request.address, request.key_name):
            self._refusals.record("transfer_refused", zone=name_to_text(apex), client=request.client_text)
            return Outcome(Rcode.REFUSED, EDE_PROHIBITED)
        return None

    async def _transfer_barrier(self, query: Query) -> Outcome | None:
        zone = self._enabled_zone(query)
        if zone is None or zone.settings.consistency == Consistency.STALE.value:
            return None
        return await self._barrier(zone.settings.consistency)

    async def _send_messages(
        self, zone: LmdbZone, messages: Iterator[bytes], send: Send, reading: ExitStack
    ) -> None:
        """Don't yield after the last message, or a client that then disconnects would seem to abort."""
        spool = Spool(
            messages,
            zone.data_dir,
            release=reading.close,
            on_no_space=lambda reason: log.warning("zone_transfer_not_spooled", reason=reason),
        )
        with closing(spool):
            while (message := await spool.take()) is not None:
                if self._context().status.staleness is Staleness.NO_DATA:
                    raise ConnectionAbortedError("this node's data is damaged")
                await send(message)


def _failure_reply(request: DnsRequest, failure: Outcome) -> bytes:
    """Build an error reply for any opcode. It echoes the question or zone section if that is valid."""
    try:
        if request.opcode == OPCODE_UPDATE:
            zone = parse_update_zone(request.message)
            return failure.reply(request.message, zone.end, zone.edns)
        query = parse_query(request.message)
        return failure.reply(request.message, query.question_end, query.edns)
    except DnsWireError:
        return error_reply(request.message, failure.rcode)


def _is_from_primary(request: DnsRequest, primaries: tuple[str, ...]) -> bool:
    """Return True if a NOTIFY comes from a primary's address or is signed with a primary's key."""
    servers = [parse_target(primary) for primary in primaries]
    hosts = tuple(server.host for server in servers)
    return request.is_allowed(hosts, tuple(server.key for server in servers if server.key is not None))
