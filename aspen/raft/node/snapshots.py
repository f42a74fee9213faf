"""Transfers snapshots: the leader offers one, and the member that is behind fetches it.

The leader's core sends a SNAP message with a position in the log. It contains the name of an *offer*: an open
read transaction, which keeps the state of exactly that position available. The member fetches it chunk by
chunk, over a stream beside the Raft messages, into a new environment. Its core receives the SNAP message only
when everything has arrived. After an interruption, the transfer continues behind the last chunk that was
written. If an offer ends without success, the core is informed and offers another one.

A transfer outlives a change of the leader as long as it makes progress, because the state is committed. If it
makes none, a newer offer replaces it.

Both sides have only one chunk in memory. Raft paper §7.
"""

from __future__ import annotations

import asyncio
import secrets
import shutil
import threading
import time
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass, field
from typing import Any, Final, Protocol

import msgspec
import structlog

from aspen import limits
from aspen.base.files import UNDECODABLE
from aspen.errors import AspenError, RaftWireError, StorageError, StorageFull
from aspen.raft.core.log import LogUnavailable
from aspen.raft.core.messages import Message, Snapshot, SnapshotMetadata
from aspen.raft.core.roster import Roster
from aspen.raft.node.storage import RaftStorage
from aspen.state.store.chunks import (
    Position,
    count_pairs,
    decode_chunk,
    encode_chunk,
    read_chunks,
    write_chunk,
)
from aspen.state.store.environment import Store, Txn, open_environment, open_tables, write_to

log = structlog.get_logger("aspen.raft.snapshots")
member_log = structlog.get_logger("aspen.raft")


class SnapshotStream(Protocol):
    """A stream of frames to or from one member, in order, with back-pressure."""

    async def send(self, frame: bytes) -> None:
        """Raises `ConnectionError` if the stream is interrupted."""
        ...

    async def receive(self) -> bytes | None:
        """The next frame; None at the end. Raises `ConnectionError` if the stream is interrupted."""
        ...

    def close(self) -> None: ...


OpenStream = Callable[[int], Awaitable[SnapshotStream]]
"""Opens a stream to a member by node id; raises `ConnectionError`."""


class Reference(msgspec.Struct, frozen=True, array_like=True):
    """The content of a SNAP message: it refers to an offer."""

    offer_id: bytes
    node_id: int
    roster: Roster


class Fetch(msgspec.Struct, frozen=True, array_like=True):
    """A request for the chunks from `position` on."""

    offer_id: bytes
    position: Position


class Manifest(msgspec.Struct, frozen=True, array_like=True):
    """The first frame of the answer. If `known` is false, the offer has ended and no chunks follow."""

    known: bool
    pairs: int = 0


_ENCODER: Final = msgspec.msgpack.Encoder()
_REFERENCE: Final = msgspec.msgpack.Decoder(Reference)
_FETCH: Final = msgspec.msgpack.Decoder(Fetch)
_MANIFEST: Final = msgspec.msgpack.Decoder(Manifest)
_END: Final = b""
"""The frame after the last chunk. A stream that ends without it was interrupted."""


def decode_reference(message: Message) -> Reference:
    """Raises `RaftWireError`."""
    try:
        return _REFERENCE.decode(message.snapshot.data if message.snapshot is not None else b"")
    except UNDECODABLE as error:
        raise RaftWireError(f"not a snapshot reference: {error}") from None


# --- the side that has it ----------------------------------------------------------------------


@dataclass(slots=True)
class _Offer:
    txn: Txn
    tables: dict[str, Any]
    snapshot: Snapshot
    used_at: float
    """When it was made, or last sent a chunk."""
    streams: int = 0
    node_id: int = 0
    """The member that it is for; 0 until the SNAP message is sent."""
    asked_for: bool = False
    complete: bool = False
    """Whether all of it was sent once."""

    @property
    def idle_limit_ms(self) -> int:
        if self.streams:
            return limits.SNAPSHOT_STREAM_IDLE_MS
        return limits.SNAPSHOT_OFFER_MS if self.asked_for else limits.SNAPSHOT_ASK_MS


class SnapshotOffers:
    """The snapshots that members can fetch from this node, each an open read transaction. Their number and
    time are limited, because LMDB can't reuse the pages that they see."""

    def __init__(self, log_storage: RaftStorage, node_id: int, on_withdrawn: Callable[[int], None]) -> None:
        """`on_withdrawn` is called with the node id of a member whose offer has ended, and that may need
        another one."""
        self._on_withdrawn = on_withdrawn
        self._store = log_storage.store
        self._log_storage = log_storage
        self._node_id = node_id
        self._clock = asyncio.get_running_loop().time
        self._offers: dict[bytes, _Offer] = {}

    def offer(self) -> Snapshot:
        """Offer the current state. Raises `LogUnavailable` if there are too many offers, or there is no
        state."""
        self.expire()
        if len(self._offers) >= limits.SNAPSHOT_OFFERS:
            raise LogUnavailable(0)
        txn = self._store.environment.begin()
        index, term, roster = self._log_storage.read_applied(txn)
        if index == 0:
            txn.abort()
            raise LogUnavailable(0)
        offer_id = secrets.token_bytes(16)
        reference = _ENCODER.encode(Reference(offer_id, self._node_id, roster))
        snapshot = Snapshot(reference, SnapshotMetadata(roster.conf_state, index, term))
        self._offers[offer_id] = _Offer(txn, self._store.tables, snapshot, self._clock())
        return snapshot

    def expire(self) -> None:
        """End offers that nobody has asked for, or whose transfer has stopped.

        The SNAP message may have been lost or ignored, and the core sends nothing to that member until the
        offer ends. A member with a stalled disk keeps its stream open, but takes no more chunks.
        """
        now = self._clock()
        for offer_id, offer in list(self._offers.items()):
            if now - offer.used_at > offer.idle_limit_ms / 1000:
                self._withdraw(offer_id, "not fetched in time")

    def acknowledged(self, node_id: int, index: int) -> None:
        """A member has the log up to `index`. End its offer if that includes the snapshot, so that another
        member needn't wait for the place."""
        for offer_id, offer in list(self._offers.items()):
            if offer.node_id == node_id and offer.snapshot.metadata.index <= index:
                self._withdraw(offer_id, "the member has caught up")

    def restarted(self, node_id: int) -> None:
        """A member has restarted. It has lost what it had fetched, and doesn't know the offer's name."""
        for offer_id, offer in list(self._offers.items()):
            if offer.node_id == node_id:
                self._withdraw(offer_id, "the member restarted")

    def unreachable(self, node_id: int) -> None:
        """A member could not be reached, so it may not know of its offer."""
        for offer_id, offer in list(self._offers.items()):
            if offer.node_id == node_id and not offer.asked_for:
                self._withdraw(offer_id, "the member can't be reached")

    def cannot_persist(self, node_id: int) -> None:
        """A member reports a disk fault. If it isn't fetching its snapshot, it has given up or ignored the
        offer, and gets a new one when it has recovered."""
        for offer_id, offer in list(self._offers.items()):
            if offer.node_id == node_id and not offer.streams:
                self._withdraw(offer_id, "the member can't write to its disk")

    def _withdraw(self, offer_id: bytes, reason: str) -> None:
        """End the offer. Its streams are interrupted."""
        offer = self._offers.pop(offer_id)
        offer.txn.abort()
        if offer.node_id:
            if not offer.complete:
                log.info("snapshot offer withdrawn", to=offer.node_id, reason=reason)
            self._on_withdrawn(offer.node_id)

    def assign(self, message: Message) -> None:
        """Assign the offer in a SNAP message to the member that the message is for."""
        offer = self._offers.get(decode_reference(message).offer_id)
        if offer is not None:
            offer.node_id = message.to

    def close(self) -> None:
        """End all offers. Their streams are interrupted."""
        for offer in self._offers.values():
            offer.txn.abort()
        self._offers.clear()

    async def serve(self, node_id: int, stream: SnapshotStream) -> None:
        """Answer a member's request for chunks."""
        try:
            request = await stream.receive()
            fetch = _FETCH.decode(request or b"")
            offer = self._offers.get(fetch.offer_id)
            if offer is None:
                await stream.send(_ENCODER.encode(Manifest(False)))
                return
            offer.streams += 1
            offer.asked_for = True
            offer.used_at = self._clock()
            log.info("snapshot transfer", to=node_id, chunk=fetch.position.sequence)
            try:
                await self._send(fetch.offer_id, offer, fetch.position, stream)
            finally:
                offer.streams -= 1
                offer.used_at = self._clock()
        except UNDECODABLE:
            log.warning("a snapshot request made no sense", to=node_id)
        except ConnectionError as error:
            log.info("snapshot transfer cut", to=node_id, reason=str(error))
        finally:
            stream.close()

    async def _send(self, offer_id: bytes, offer: _Offer, position: Position, stream: SnapshotStream) -> None:
        await stream.send(_ENCODER.encode(Manifest(True, count_pairs(offer.txn, offer.tables))))
        if offer_id not in self._offers:
            return
        for chunk in read_chunks(offer.txn, offer.tables, position):
            if chunk is None:
                await asyncio.sleep(0)
            else:
                await stream.send(encode_chunk(chunk))
            if offer_id not in self._offers:  # Its transaction has ended.
                return
            offer.used_at = self._clock()
        await stream.send(_END)
        offer.complete = True


# --- the side that needs it --------------------------------------------------------------------


@dataclass(slots=True)
class Incoming:
    """A snapshot that is being received, or is complete."""

    message: Message
    reference: Reference
    folder: str
    environment: Any
    tables: dict[str, Any]
    position: Position = field(default_factory=Position)
    pairs: int = 0
    pairs_total: int = 0
    writing: threading.Lock = field(default_factory=threading.Lock)
    """Held while a thread writes a chunk. Cancelling a task doesn't end its thread."""


class SnapshotIntake:
    """Fetches the snapshots that SNAP messages refer to, one at a time, and reports those that are
    complete."""

    def __init__(
        self, store: Store, open_stream: OpenStream, on_complete: Callable[[Incoming], None]
    ) -> None:
        self._store = store
        self._open_stream = open_stream
        self._on_complete = on_complete
        self._task: asyncio.Task[None] | None = None
        self._next: Message | None = None
        """The last SNAP message that arrived during the transfer."""
        self.incoming: Incoming | None = None
        self._no_room_until_s = 0.0

    @property
    def lacks_room(self) -> bool:
        """Whether a snapshot has recently failed to fit on the disk. The log may still take writes."""
        return time.monotonic() < self._no_room_until_s

    def _note_failure(self, error: AspenError) -> None:
        if isinstance(error, StorageFull):
            self._no_room_until_s = time.monotonic() + limits.SNAPSHOT_NO_ROOM_MS / 1000

    def begin(self, message: Message) -> None:
        """Start a transfer. If one is running, this one starts when that has failed or makes no progress:
        the earlier offer may be withdrawn, or come from a leader that is gone."""
        if self.incoming is not None:
            self._next = message
            return
        self._next = None
        try:
            reference = decode_reference(message)
            folder = self._store.next_folder()
            path = self._store.data_dir / folder
            shutil.rmtree(path, ignore_errors=True)
            environment = open_environment(path, read_only=False, map_bytes=self._store.map_bytes)
            self.incoming = Incoming(
                message, reference, folder, environment, open_tables(environment, create=True)
            )
            self._task = asyncio.ensure_future(self._transfer(self.incoming))
        except AspenError as error:
            member_log.warning("a snapshot can't be fetched", sender=message.sender, reason=str(error))
            self._note_failure(error)

    def discard(self) -> None:
        """Discard the received snapshot and its files."""
        incoming, self.incoming = self.incoming, None
        if incoming is not None:
            with incoming.writing:
                incoming.environment.close()
            shutil.rmtree(self._store.data_dir / incoming.folder, ignore_errors=True)

    async def close(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)
        self.discard()

    async def _transfer(self, incoming: Incoming) -> None:
        metadata = incoming.message.snapshot.metadata if incoming.message.snapshot else SnapshotMetadata()
        log.info("snapshot transfer begins", source=incoming.reference.node_id, index=metadata.index)
        started = time.monotonic()
        if await self._fetch_unless_superseded(incoming):
            seconds = round(time.monotonic() - started, 2)
            log.info("snapshot received", index=metadata.index, pairs=incoming.pairs, seconds=seconds)
            self._on_complete(incoming)
            return
        self.discard()
        if self._next is not None:
            self.begin(self._next)

    async def _fetch_unless_superseded(self, incoming: Incoming) -> bool:
        """As `_fetch`, but give up if no chunk arrives while a newer offer waits."""
        fetching = asyncio.ensure_future(self._fetch(incoming))
        try:
            while True:
                before = incoming.position
                await asyncio.wait([fetching], timeout=limits.SNAPSHOT_SUPERSEDE_MS / 1000)
                if fetching.done():
                    return fetching.result()
                if self._next is not None and incoming.position == before:
                    log.info("snapshot_superseded", source=incoming.reference.node_id, by=self._next.sender)
                    return False
        finally:
            fetching.cancel()
            await asyncio.gather(fetching, return_exceptions=True)

    async def _fetch(self, incoming: Incoming) -> bool:
        """Fetch all chunks, and resume after interruptions. Returns whether the snapshot is complete."""
        tries = 0
        while tries < limits.SNAPSHOT_TRIES:
            before = incoming.position
            try:
                return await self._fetch_some(incoming)
            except ConnectionError as error:
                log.info("snapshot transfer cut", reason=str(error), pairs=incoming.pairs)
            except AspenError as error:
                log.warning("snapshot transfer failed", reason=str(error))
                self._note_failure(error)
                return False
            tries = 0 if incoming.position != before else tries + 1
            await asyncio.sleep(limits.SNAPSHOT_RETRY_MS / 1000)
        return False

    async def _fetch_some(self, incoming: Incoming) -> bool:
        """Fetch the remaining chunks. Returns False if the offer has ended.

        Raises `ConnectionError` if the stream is interrupted, `StorageError` if a chunk is invalid or can't
        be written.
        """
        stream = await self._open_stream(incoming.reference.node_id)
        try:
            await stream.send(_ENCODER.encode(Fetch(incoming.reference.offer_id, incoming.position)))
            answer = await stream.receive()
            if answer is None:
                raise ConnectionError("the stream ended before it began")
            try:
                manifest = _MANIFEST.decode(answer)
            except UNDECODABLE as error:
                raise StorageError(f"not a snapshot manifest: {error}") from None
            if not manifest.known:
                log.info("the snapshot on offer is gone", source=incoming.reference.node_id)
                return False
            incoming.pairs_total = manifest.pairs
            await self._receive_chunks(incoming, stream)
        finally:
            stream.close()
        return True

    async def _receive_chunks(self, incoming: Incoming, stream: SnapshotStream) -> None:
        shown = time.monotonic()
        while (frame := await stream.receive()) != _END:
            if frame is None:
                raise ConnectionError("the stream ended before the snapshot did")
            await _finished(asyncio.to_thread(_store_chunk, incoming, frame))
            if time.monotonic() - shown >= limits.SNAPSHOT_PROGRESS_MS / 1000:
                shown = time.monotonic()
                percent = 100 * incoming.pairs // max(1, incoming.pairs_total)
                log.info("snapshot progress", percent=percent, pairs=incoming.pairs, of=incoming.pairs_total)


async def _finished(work: Coroutine[Any, Any, None]) -> None:
    """Wait for the end of `work`, even if cancelled: an environment can't be closed while a thread writes to
    it."""
    task = asyncio.ensure_future(work)
    try:
        await asyncio.shield(task)
    except asyncio.CancelledError:
        await asyncio.gather(task, return_exceptions=True)
        raise


def _store_chunk(incoming: Incoming, frame_untrusted: bytes) -> None:
    chunk = decode_chunk(frame_untrusted)
    with incoming.writing, write_to(incoming.environment) as txn:
        incoming.position = write_chunk(txn, incoming.tables, chunk, incoming.position)
    incoming.pairs += len(chunk.pairs)
