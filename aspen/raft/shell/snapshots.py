"""Snapshot transfer (Raft paper §7): the leader offers a snapshot, and the lagging member fetches it.

The leader's SNAP message doesn't contain the state. It carries a log position and the ID of an *offer*, an
open LMDB read transaction that pins the state at exactly that position. The member fetches the state chunk by
chunk, on a stream separate from the Raft messages, and writes it into a new LMDB environment. The member's
Raft core sees the SNAP message only after the transfer is complete. The chunks pass through a spool, so that
a slow member doesn't keep the transaction open.

An interrupted transfer resumes after the last chunk that was written. If an offer is withdrawn before the
transfer succeeds, the leader's Raft core is notified and makes a new offer.

A snapshot contains only committed state, so a transfer continues across a leader change as long as it makes
progress. If it stalls, a newer offer replaces it.
"""

from __future__ import annotations

import asyncio
import secrets
import shutil
import threading
import time
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final, Protocol

import msgspec
import structlog

from aspen.base.files import DECODE_ERRORS
from aspen.base.progress_timer import progress_timeout
from aspen.base.spool import Spool
from aspen.errors import AspenError, RaftWireError, StorageError, StorageFull
from aspen.raft.core.log import LogUnavailable
from aspen.raft.core.messages import Message, Snapshot, SnapshotMetadata
from aspen.raft.core.roster import Roster
from aspen.raft.shell.storage import RaftStorage
from aspen.state.store.chunks import (
    Position,
    count_pairs,
    decode_chunk,
    encode_chunk,
    read_verified_chunks,
    write_chunk,
)
from aspen.state.store.environment import Store, open_environment, open_tables, write_to
from aspen.state.store.integrity import Version

log = structlog.get_logger("aspen.raft.snapshots")

# An offer expires if the member takes no data from its open stream for this long.
_SNAPSHOT_STREAM_IDLE_MS: Final = 60_000
# The progress of a transfer is logged at this interval.
_SNAPSHOT_PROGRESS_MS: Final = 2_000

# The leader *offers* a snapshot, which a lagging member then fetches. Each offer holds a read transaction
# open, so at most this many exist at a time.
SNAPSHOT_OFFERS: Final = 2

# The sender keeps this much of what it has sent, so that an interrupted transfer can resume. It exceeds what
# the stream's and the kernels' buffers can lose.
SNAPSHOT_RESUME_BYTES: Final = 24 * 1_048_576

# An offer expires if the member hasn't requested the snapshot within this time.
SNAPSHOT_REQUEST_TIMEOUT_MS: Final = 4_000

# An offer stays valid this long after its stream has ended, so that the transfer can be resumed.
SNAPSHOT_OFFER_MS: Final = 20_000

# A newer offer replaces a transfer that has received nothing for this long.
SNAPSHOT_SUPERSEDE_MS: Final = 1_000

# A member without disk space for a snapshot reports a full disk for this long.
SNAPSHOT_DISK_FULL_MS: Final = 6_000

# An interrupted transfer is resumed after this delay.
SNAPSHOT_RETRY_MS: Final = 1_000

# A transfer is abandoned after this many consecutive interruptions without progress.
SNAPSHOT_TRIES: Final = 10


raft_log = structlog.get_logger("aspen.raft")


class SnapshotStream(Protocol):
    """An ordered stream of frames to and from one member, with backpressure."""

    async def send(self, frame: bytes) -> None:
        """Send a frame. Raises `ConnectionError` if the stream is interrupted."""
        ...

    async def receive(self) -> bytes | None:
        """Return the next frame, or None at the end. Raises `ConnectionError` if interrupted."""
        ...

    def moved_bytes(self) -> int:
        """Return how many bytes have been received or acknowledged, including parts of frames."""
        ...

    def close(self) -> None: ...


OpenStream = Callable[[int], Awaitable[SnapshotStream]]
"""A function that opens a stream to the member with a given node ID, or raises `ConnectionError`."""


class SnapshotReference(msgspec.Struct, frozen=True, array_like=True):
    """The snapshot data in a SNAP message, which identifies an offer."""

    offer_id: bytes
    node_id: int
    """The node that made the offer."""
    roster: Roster
    disputants: frozenset[int] = frozenset()
    """The members whose hashes differ (`aspen.cluster.dispute`)."""


class FetchRequest(msgspec.Struct, frozen=True, array_like=True):
    """A request for the chunks from `position` on."""

    offer_id: bytes
    position: Position


class Manifest(msgspec.Struct, frozen=True, array_like=True):
    """The first frame of the response. If the offer has expired, no chunks follow."""

    offer_exists: bool
    pair_count: int = 0
    """The number of key-value pairs in the snapshot."""


_ENCODER: Final = msgspec.msgpack.Encoder()
_REFERENCE_DECODER: Final = msgspec.msgpack.Decoder(SnapshotReference)
_FETCH_DECODER: Final = msgspec.msgpack.Decoder(FetchRequest)
_MANIFEST_DECODER: Final = msgspec.msgpack.Decoder(Manifest)
_END_FRAME: Final = b""
"""The frame after the last chunk. A stream that ends without it was interrupted."""


def decode_reference(message: Message) -> SnapshotReference:
    """Decode the reference in a SNAP message. Raises `RaftWireError`."""
    try:
        return _REFERENCE_DECODER.decode(message.snapshot.data if message.snapshot is not None else b"")
    except DECODE_ERRORS as error:
        raise RaftWireError(f"not a snapshot reference: {error}") from None


# --- the sender --------------------------------------------------------------------------------


class _Frames:
    """The encoded chunks of an offer. They are read once, however often the transfer resumes."""

    def __init__(self, store: Store, version: Version) -> None:
        self.pair_count = count_pairs(version.txn, version.tables)
        self._version = version
        self._spool = Spool(
            _encode_state(version),
            store.data_dir,
            release=version.close,
            on_no_space=lambda reason: log.warning("snapshot_not_spooled", reason=reason),
        )
        self._taking = asyncio.Lock()  # An interrupted stream may still be open when the next one starts.
        self._recent: deque[bytes] = deque()
        """The latest frames, which the member may not have received."""
        self._first_sequence = 0

    def can_resume_at(self, sequence: int) -> bool:
        return 0 <= sequence - self._first_sequence <= len(self._recent)

    async def get(self, sequence: int) -> bytes | None:
        """Return a recent frame or the next one, or None after the last."""
        async with self._taking:
            if not self.can_resume_at(sequence):
                raise ConnectionError("the transfer has resumed on another stream")
            if sequence - self._first_sequence < len(self._recent):
                return self._recent[sequence - self._first_sequence]
            frame = await self._spool.take()
            if frame is not None:
                self._recent.append(frame)
                while sum(map(len, self._recent)) > SNAPSHOT_RESUME_BYTES:
                    self._recent.popleft()
                    self._first_sequence += 1
            return frame

    def close(self) -> None:
        self._spool.close()
        self._version.close()


def _encode_state(version: Version) -> Iterator[bytes]:
    for chunk in read_verified_chunks(version):
        yield b"" if chunk is None else encode_chunk(chunk)


@dataclass(slots=True)
class _Offer:
    frames: _Frames
    snapshot: Snapshot
    last_used_s: float
    """The time at which the offer was created, or its last stream ended."""
    open_streams: int = 0
    node_id: int = 0
    """The member that the offer is for, or 0 until the SNAP message is sent."""
    is_requested: bool = False
    is_complete: bool = False
    """True once the whole snapshot has been sent."""

    @property
    def idle_limit_ms(self) -> int:
        return SNAPSHOT_OFFER_MS if self.is_requested else SNAPSHOT_REQUEST_TIMEOUT_MS


class SnapshotOffers:
    """The snapshots that members can fetch from this node.

    Each offer holds a read transaction or space in the spool, so offers are limited in number and lifetime.
    """

    def __init__(self, log_storage: RaftStorage, node_id: int, on_withdrawn: Callable[[int], None]) -> None:
        """When an offer ends, `on_withdrawn` is called with its member's ID, so that Raft can offer again."""
        self._on_withdrawn = on_withdrawn
        self._store = log_storage.store
        self._log_storage = log_storage
        self._node_id = node_id
        self._clock = asyncio.get_running_loop().time
        self._offers: dict[bytes, _Offer] = {}
        self.is_damaged: Callable[[], bool] = lambda: self._store.integrity.damage is not None
        """The node replaces this with a test that also covers a verdict of the majority."""
        self.disputants: frozenset[int] = frozenset()

    def offer(self) -> Snapshot:
        """Offer the current state. Raises `LogUnavailable` if there are too many offers or no good state."""
        self.expire()
        if len(self._offers) >= SNAPSHOT_OFFERS or self.is_damaged():
            raise LogUnavailable(index=0)
        version = self._store.pin()
        index, term, roster = self._log_storage.read_applied(version.txn)
        if index == 0:
            version.close()
            raise LogUnavailable(index=0)
        offer_id = secrets.token_bytes(16)
        reference = _ENCODER.encode(SnapshotReference(offer_id, self._node_id, roster, self.disputants))
        snapshot = Snapshot(reference, SnapshotMetadata(roster.conf_state, index, term))
        self._offers[offer_id] = _Offer(_Frames(self._store, version), snapshot, self._clock())
        return snapshot

    def expire(self) -> None:
        """Withdraw the offers that were never requested or whose transfer wasn't resumed.

        An offer is never requested if its SNAP message was lost or ignored. It must expire, because the core
        sends nothing more to that member until the offer ends.
        """
        now = self._clock()
        for offer_id, offer in list(self._offers.items()):
            if not offer.open_streams and now - offer.last_used_s > offer.idle_limit_ms / 1000:
                self._withdraw(offer_id, "not fetched in time")

    def on_acknowledged(self, node_id: int, index: int) -> None:
        """Withdraw a member's offer if its log, acknowledged up to `index`, now covers the snapshot.

        This frees the slot for another member.
        """
        for offer_id, offer in list(self._offers.items()):
            if offer.node_id == node_id and offer.snapshot.metadata.index <= index:
                self._withdraw(offer_id, "the member has caught up")

    def restarted(self, node_id: int) -> None:
        """Withdraw the offer of a member that has restarted. It has lost the offer's ID and its progress."""
        for offer_id, offer in list(self._offers.items()):
            if offer.node_id == node_id:
                self._withdraw(offer_id, "the member restarted")

    def on_unreachable(self, node_id: int) -> None:
        """Withdraw an unreachable member's offer, unless the member has already requested it.

        If there was no request, the SNAP message may have been lost.
        """
        for offer_id, offer in list(self._offers.items()):
            if offer.node_id == node_id and not offer.is_requested:
                self._withdraw(offer_id, "the member can't be reached")

    def on_disk_fault(self, node_id: int) -> None:
        """Withdraw the offer of a member that reports a disk fault, unless its transfer is running.

        The member has abandoned or ignored the offer, and will get a new one when it has recovered.
        """
        for offer_id, offer in list(self._offers.items()):
            if offer.node_id == node_id and not offer.open_streams:
                self._withdraw(offer_id, "the member can't write to its disk")

    def release(self, reference: bytes) -> None:
        """Free the slot of an offer that was made for a refill, and that no acknowledgement ends."""
        offer_id = _REFERENCE_DECODER.decode(reference).offer_id
        if offer_id in self._offers:
            self._withdraw(offer_id, "the refill has ended")

    def withdraw_all(self, reason: str) -> None:
        for offer_id in list(self._offers):
            self._withdraw(offer_id, reason)

    def _withdraw(self, offer_id: bytes, reason: str) -> None:
        """Withdraw an offer, interrupting its streams."""
        offer = self._offers.pop(offer_id)
        offer.frames.close()
        if offer.node_id:
            if not offer.is_complete:
                log.info("snapshot_offer_withdrawn", to=offer.node_id, reason=reason)
            self._on_withdrawn(offer.node_id)

    def assign(self, message: Message) -> None:
        """Assign the offer in a SNAP message to the message's recipient."""
        offer = self._offers.get(decode_reference(message).offer_id)
        if offer is not None:
            offer.node_id = message.to

    def close(self) -> None:
        """Withdraw all offers, interrupting their streams."""
        for offer in self._offers.values():
            offer.frames.close()
        self._offers.clear()

    async def serve(self, node_id: int, stream: SnapshotStream) -> None:
        """Serve a member's request for chunks."""
        try:
            request = await stream.receive()
            fetch = _FETCH_DECODER.decode(request or b"")
            offer = self._offers.get(fetch.offer_id)
            if offer is not None and not offer.frames.can_resume_at(fetch.position.sequence):
                self._withdraw(fetch.offer_id, "too much was lost to resume the transfer")
                offer = None
            if offer is None:
                await stream.send(_ENCODER.encode(Manifest(offer_exists=False)))
                return
            offer.open_streams += 1
            offer.is_requested = True
            log.info("snapshot_sending", to=node_id, chunk=fetch.position.sequence)
            try:
                async with progress_timeout(stream.moved_bytes, _SNAPSHOT_STREAM_IDLE_MS):
                    await self._send(fetch.offer_id, offer, fetch.position, stream)
            except TimeoutError:  # The member has stopped reading, for example because its disk has stalled.
                is_resumed_elsewhere = offer.open_streams > 1
                if fetch.offer_id in self._offers and not is_resumed_elsewhere:
                    self._withdraw(fetch.offer_id, "not fetched in time")
            except StorageError as error:
                if fetch.offer_id in self._offers:
                    self._withdraw(fetch.offer_id, str(error))
            finally:
                offer.open_streams -= 1
                offer.last_used_s = self._clock()
        except DECODE_ERRORS:
            log.warning("snapshot_request_malformed", to=node_id)
        except ConnectionError as error:
            log.info("snapshot_transfer_interrupted", to=node_id, reason=str(error))
        finally:
            stream.close()

    async def _send(self, offer_id: bytes, offer: _Offer, position: Position, stream: SnapshotStream) -> None:
        await stream.send(_ENCODER.encode(Manifest(offer_exists=True, pair_count=offer.frames.pair_count)))
        sequence = position.sequence
        while offer_id in self._offers and (frame := await offer.frames.get(sequence)) is not None:
            await stream.send(frame)
            sequence += 1
        if offer_id not in self._offers:  # The offer was withdrawn meanwhile.
            return
        await stream.send(_END_FRAME)
        offer.is_complete = True
        # Megabytes may still be buffered. The offer must last until the member has them and ends the stream.
        with suppress(ConnectionError):
            await stream.receive()


# --- the receiver ------------------------------------------------------------------------------


@dataclass(slots=True)
class IncomingSnapshot:
    """A snapshot that is being received, or that has been received and awaits installation."""

    message: Message
    reference: SnapshotReference
    folder: str
    environment: Any
    tables: dict[str, Any]
    position: Position = field(default_factory=Position)
    pairs: int = 0
    """The number of key-value pairs received so far."""
    pairs_total: int = 0
    stream: SnapshotStream | None = None
    """The latest stream."""
    write_lock: threading.Lock = field(default_factory=threading.Lock)
    """Held while a thread writes a chunk, because cancelling the task doesn't stop the thread."""
    is_installing: bool = False
    """True once the writer thread owns the environment, and may make it the node's state at any moment."""

    def progress(self) -> tuple[Position, int]:
        """Return a value that changes while data arrives. On a slow link, one chunk takes many seconds."""
        return self.position, 0 if self.stream is None else self.stream.moved_bytes()


class SnapshotReceiver:
    """Fetches offered snapshots, one at a time, and calls `on_complete` for each complete one."""

    def __init__(
        self, store: Store, open_stream: OpenStream, on_complete: Callable[[IncomingSnapshot], None]
    ) -> None:
        self._store = store
        self._open_stream = open_stream
        self._on_complete = on_complete
        self._task: asyncio.Task[None] | None = None
        self._next_offer: Message | None = None
        """The latest SNAP message that arrived during the current transfer."""
        self.incoming: IncomingSnapshot | None = None
        self._out_of_space_until_s = 0.0

    @property
    def is_out_of_space(self) -> bool:
        """True if a snapshot recently didn't fit on the disk. Log writes may still succeed."""
        return time.monotonic() < self._out_of_space_until_s

    def _record_if_disk_full(self, error: AspenError) -> None:
        if isinstance(error, StorageFull):
            self._out_of_space_until_s = time.monotonic() + SNAPSHOT_DISK_FULL_MS / 1000

    def begin(self, message: Message) -> None:
        """Start fetching the snapshot that a SNAP message offers.

        If a transfer is already running, the new one starts only when the running one fails or stalls, for
        example because its offer was withdrawn or came from a leader that has failed.
        """
        if self.incoming is not None:
            self._next_offer = message
            return
        self._next_offer = None
        try:
            reference = decode_reference(message)
            folder = self._store.next_folder()
            path = self._store.data_dir / folder
            shutil.rmtree(path, ignore_errors=True)
            environment = open_environment(path, read_only=False, map_bytes=self._store.map_bytes)
            self.incoming = IncomingSnapshot(
                message, reference, folder, environment, open_tables(environment, create=True)
            )
            self._task = asyncio.ensure_future(self._transfer(self.incoming))
        except AspenError as error:
            raft_log.warning("snapshot_fetch_failed", sender=message.sender, reason=str(error))
            self._record_if_disk_full(error)

    def discard(self) -> None:
        """Discard the received snapshot and its files, unless it is being installed.

        If that installation fails, the store deletes the files when it is next opened.
        """
        incoming = self.incoming
        self.incoming = None
        if incoming is not None and not incoming.is_installing:
            with incoming.write_lock:
                incoming.environment.close()
            shutil.rmtree(self._store.data_dir / incoming.folder, ignore_errors=True)

    async def close(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)
        self.discard()

    async def _transfer(self, incoming: IncomingSnapshot) -> None:
        metadata = incoming.message.snapshot.metadata if incoming.message.snapshot else SnapshotMetadata()
        log.info("snapshot_fetch_started", source=incoming.reference.node_id, index=metadata.index)
        started = time.monotonic()
        if await self._fetch_unless_superseded(incoming):
            seconds = round(time.monotonic() - started, 2)
            log.info("snapshot_received", index=metadata.index, pairs=incoming.pairs, seconds=seconds)
            self._on_complete(incoming)
            return
        self.discard()
        if self._next_offer is not None:
            self.begin(self._next_offer)

    async def _fetch_unless_superseded(self, incoming: IncomingSnapshot) -> bool:
        """Like `_fetch`, but give up if the transfer stalls while a newer offer is waiting."""
        fetching = asyncio.ensure_future(self._fetch(incoming))
        try:
            while True:
                previous_progress = incoming.progress()
                await asyncio.wait([fetching], timeout=SNAPSHOT_SUPERSEDE_MS / 1000)
                if fetching.done():
                    return fetching.result()
                if self._next_offer is not None and incoming.progress() == previous_progress:
                    log.info(
                        "snapshot_superseded", source=incoming.reference.node_id, by=self._next_offer.sender
                    )
                    return False
        finally:
            fetching.cancel()
            await asyncio.gather(fetching, return_exceptions=True)

    async def _fetch(self, incoming: IncomingSnapshot) -> bool:
        """Fetch all chunks, resuming after interruptions. Return True if the snapshot is complete."""
        tries_without_progress = 0
        while tries_without_progress < SNAPSHOT_TRIES:
            previous_position = incoming.position
            try:
                return await self._fetch_remaining(incoming)
            except ConnectionError as error:
                log.info("snapshot_transfer_interrupted", reason=str(error), pairs=incoming.pairs)
            except AspenError as error:
                log.warning("snapshot_transfer_failed", reason=str(error))
                self._record_if_disk_full(error)
                return False
            tries_without_progress = (
                0 if incoming.position != previous_position else tries_without_progress + 1
            )
            await asyncio.sleep(SNAPSHOT_RETRY_MS / 1000)
        return False

    async def _fetch_remaining(self, incoming: IncomingSnapshot) -> bool:
        """Fetch the remaining chunks over one stream. Return False if the offer has expired.

        Raises `ConnectionError` if the stream is interrupted, and `StorageError` if a chunk is invalid or
        can't be written.
        """
        stream = incoming.stream = await self._open_stream(incoming.reference.node_id)
        try:
            await stream.send(_ENCODER.encode(FetchRequest(incoming.reference.offer_id, incoming.position)))
            first_frame = await stream.receive()
            if first_frame is None:
                raise ConnectionError("the stream ended before the manifest arrived")
            try:
                manifest = _MANIFEST_DECODER.decode(first_frame)
            except DECODE_ERRORS as error:
                raise StorageError(f"not a snapshot manifest: {error}") from None
            if not manifest.offer_exists:
                log.info("snapshot_offer_expired", source=incoming.reference.node_id)
                return False
            incoming.pairs_total = manifest.pair_count
            await self._receive_chunks(incoming, stream)
        finally:
            stream.close()
        return True

    async def _receive_chunks(self, incoming: IncomingSnapshot, stream: SnapshotStream) -> None:
        logged_at = time.monotonic()
        while (frame := await stream.receive()) != _END_FRAME:
            if frame is None:
                raise ConnectionError("the stream ended before the snapshot was complete")
            await _run_to_completion(asyncio.to_thread(_store_chunk, incoming, frame))
            if time.monotonic() - logged_at >= _SNAPSHOT_PROGRESS_MS / 1000:
                logged_at = time.monotonic()
                percent = 100 * incoming.pairs // max(1, incoming.pairs_total)
                log.info("snapshot_progress", percent=percent, pairs=incoming.pairs, of=incoming.pairs_total)


async def _run_to_completion(work: Coroutine[Any, Any, None]) -> None:
    """Wait for `work` to finish even if cancelled, so that its environment isn't closed during a write."""
    task = asyncio.ensure_future(work)
    try:
        await asyncio.shield(task)
    except asyncio.CancelledError:
        await asyncio.gather(task, return_exceptions=True)
        raise


def _store_chunk(incoming: IncomingSnapshot, frame_untrusted: bytes) -> None:
    chunk = decode_chunk(frame_untrusted)
    with incoming.write_lock, write_to(incoming.environment) as txn:
        incoming.position = write_chunk(txn, incoming.tables, chunk, incoming.position)
    incoming.pairs += len(chunk.pairs)
