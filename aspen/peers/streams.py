"""Length-prefixed framing, and bidirectional frame streams on a QUIC connection.

A frame is a length (u32, big-endian) followed by that many bytes. The dialler opens a separate bidirectional
stream (RFC 9000 §2) for each long transfer, so that heartbeats are not stuck behind it. A stream starts with
one byte that identifies its type, followed by frames in both directions. Flow control works as follows:

- A sender waits while too much data is unacknowledged. To keep the event loop responsive, only a small amount
  of queued data is passed to QUIC per iteration.
- A stream's window advances as frames are read, so a slow reader slows the sender down. The connection's
  window advances as data arrives, so a slow stream never blocks Raft frames.

Either side may end or reset its sending direction. If one side closes the stream while the other is still
sending, it sends QUIC's STOP_SENDING frame.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import Final, Protocol

from aspen.base import limits
from aspen.errors import HandshakeError, invariant
from aspen.transport.quic.internals import ExtendedQuicConnection

# A sender waits while more than this is unacknowledged on its stream.
NET_STREAM_SEND_BYTES: Final = 1_048_576
# All streams of a connection together pass at most this much to QUIC in one event loop iteration.
_NET_STREAM_BATCH_BYTES: Final = 65_536
assert _NET_STREAM_BATCH_BYTES <= NET_STREAM_SEND_BYTES


LENGTH_BYTES: Final = 4
KIND_FRAMES: Final = b"\x01"
"""The type byte of a stream of frames."""
KIND_TCP: Final = b"\x02"
"""The type byte that requests the keys for a TCP connection that carries Raft frames (`aspen.peers.tcp`)."""
KIND_TCP_STREAM: Final = b"\x03"
"""The type byte that requests the keys for a TCP connection that carries one stream of frames."""
_KINDS: Final = (KIND_FRAMES, KIND_TCP, KIND_TCP_STREAM)
_RESET_CODE: Final = 1  # application error code of a reset


def encode_frames(frames: Iterable[bytes]) -> bytes:
    """Encode frames into one buffer, so that they are sent together."""
    parts: list[bytes] = []
    for frame in frames:
        parts.append(len(frame).to_bytes(LENGTH_BYTES, "big"))
        parts.append(frame)
    return b"".join(parts)


class FrameReader:
    """Splits a byte stream into frames, buffering at most one incomplete frame."""

    __slots__ = ("_buffer", "_max_bytes")

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._buffer = bytearray()

    def feed(self, data_untrusted: bytes) -> list[bytes]:
        """Consume received bytes, and return the frames that are now complete.

        Raises `HandshakeError` for a frame that exceeds the limit, without buffering it.
        """
        if self._buffer:
            self._buffer += data_untrusted
            source: bytes | bytearray = self._buffer
        else:
            source = data_untrusted
        frames: list[bytes] = []
        offset = 0
        while len(source) - offset >= LENGTH_BYTES:
            start = offset + LENGTH_BYTES
            length = int.from_bytes(source[offset:start], "big")
            if length > self._max_bytes:
                raise HandshakeError(
                    "malformed", f"a frame of {length} bytes exceeds the limit of {self._max_bytes}"
                )
            if len(source) - start < length:
                break
            frames.append(bytes(source[start : start + length]))
            offset = start + length
        # Keep the incomplete remainder for the next call.
        if source is self._buffer:
            del self._buffer[:offset]
        else:
            self._buffer += source[offset:]
        return frames


class FrameStream(Protocol):
    """A stream of frames over QUIC or TCP. It supports one reader and one writer, and must be closed."""

    kind: bytes

    async def send(self, frame: bytes) -> None:
        """Queue a frame, waiting while too much is in flight. Raises `ConnectionError` if closed or reset."""

    async def receive(self) -> bytes | None:
        """Return the next frame, or None at the end of the stream. Raises `ConnectionError` on a reset."""

    def moved_bytes(self) -> int:
        """Return how many bytes have been received or acknowledged, including parts of frames."""

    def close(self) -> None:
        """Stop reading, and end this direction once all queued data has been sent. Idempotent."""

    def abort(self) -> None:
        """Reset the stream. Idempotent."""


class QuicStream:
    """A `FrameStream` on a QUIC connection."""

    def __init__(
        self, quic: ExtendedQuicConnection, stream_id: int, request_flush: Callable[[], None]
    ) -> None:
        """Create a stream that calls `request_flush` whenever QUIC has something to send."""
        self.stream_id = stream_id
        self.kind = KIND_FRAMES
        self.is_closed = False
        """Whether the stream has been closed locally."""
        self._quic = quic
        self._request_flush = request_flush
        self._outgoing = bytearray()
        self._sent_bytes = 0
        self._fin_sent = False
        self._send_error = ""
        self._writable = asyncio.Event()
        self._unread = bytearray()
        self._read_bytes = 0
        self._fin_received = False
        self._receive_error = ""
        self._readable = asyncio.Event()

    # --- for the stream's user --------------------------------------------------------------------

    async def send(self, frame: bytes) -> None:
        invariant(len(frame) <= limits.SNAPSHOT_FRAME_BYTES, "a frame is larger than any peer accepts")
        while True:
            if self._send_error or self.is_closed:
                raise ConnectionError(self._send_error or "the stream is closed")
            if self._has_room:
                break
            self._writable.clear()
            await self._writable.wait()
        self._outgoing += encode_frames([frame])
        self._request_flush()

    async def receive(self) -> bytes | None:
        while True:
            if self._receive_error or self.is_closed:
                raise ConnectionError(self._receive_error or "the stream is closed")
            if (frame := self._pop_frame()) is not None:
                return frame
            if self._fin_received:
                if self._unread:
                    raise ConnectionError("the stream ended in the middle of a frame")
                return None
            self._readable.clear()
            await self._readable.wait()

    def moved_bytes(self) -> int:
        return self._read_bytes + len(self._unread) + self._sent_bytes - self._unacknowledged_bytes

    def close(self) -> None:
        if self.is_closed:
            return
        self.is_closed = True
        self._unread.clear()
        if not self._fin_received and not self._receive_error:
            self._quic.stop_receiving(self.stream_id)
        self._wake_reader_and_writer()
        self._request_flush()

    def abort(self) -> None:
        """Reset the stream, so that the peer does not mistake this for a normal end. Idempotent."""
        if not self._send_error and not self._quic.is_stream_finished(self.stream_id):
            self._quic.reset_stream(self.stream_id, _RESET_CODE)
        self.stop_sending("the stream was reset locally")
        self.close()

    # --- for the connection -----------------------------------------------------------------------

    def on_data(self, data_untrusted: bytes, ended: bool) -> None:
        """Buffer data from the peer. QUIC has already enforced ordering and the flow control window."""
        self._fin_received = self._fin_received or ended
        if not self.is_closed and not self._receive_error:
            self._unread += data_untrusted
            if self._fin_received or self._has_frame():
                self._readable.set()

    def stop_sending(self, reason: str) -> None:
        self._send_error = self._send_error or reason
        self._outgoing.clear()
        self._wake_reader_and_writer()

    def stop_receiving(self, reason: str) -> None:
        self._receive_error = self._receive_error or reason
        self._unread.clear()
        self._wake_reader_and_writer()

    def on_connection_lost(self, reason: str) -> None:
        """Handle the loss of the connection. If the peer had finished sending, its frames stay readable."""
        self.stop_sending(reason)
        if not self._fin_received:
            self.stop_receiving(reason)

    def skip(self, count: int) -> None:
        """Discard the first `count` bytes, which `Streams` has already read."""
        del self._unread[:count]
        self._read_bytes += count

    @property
    def has_pending_data(self) -> bool:
        """Whether `send_pending` has something for QUIC."""
        if self._fin_sent or self._send_error:
            return False
        if self._outgoing:
            return self._unacknowledged_bytes < NET_STREAM_SEND_BYTES
        return self.is_closed

    def send_pending(self, budget_bytes: int) -> None:
        """Pass up to `budget_bytes` queued bytes to QUIC. Call this only if `has_pending_data` is true."""
        count = min(budget_bytes, NET_STREAM_SEND_BYTES - self._unacknowledged_bytes, len(self._outgoing))
        data = bytes(self._outgoing[:count])
        del self._outgoing[:count]
        self._sent_bytes += count
        self._fin_sent = self.is_closed and not self._outgoing
        self._quic.send_stream_data(self.stream_id, data, end_stream=self._fin_sent)

    def wake_sender(self) -> None:
        """Wake a blocked sender if acknowledgements have freed enough space."""
        if not self._writable.is_set() and self._has_room:
            self._writable.set()

    @property
    def _unacknowledged_bytes(self) -> int:
        return self._quic.unacknowledged_bytes(self.stream_id)

    @property
    def _has_room(self) -> bool:
        return len(self._outgoing) + self._unacknowledged_bytes <= NET_STREAM_SEND_BYTES

    def _has_frame(self) -> bool:
        """Return True if `_pop_frame` can proceed: a frame is complete, or its length exceeds the limit."""
        if len(self._unread) < LENGTH_BYTES:
            return False
        length = int.from_bytes(self._unread[:LENGTH_BYTES], "big")
        return length > limits.SNAPSHOT_FRAME_BYTES or len(self._unread) >= LENGTH_BYTES + length

    def _pop_frame(self) -> bytes | None:
        if not self._has_frame():
            return None
        length = int.from_bytes(self._unread[:LENGTH_BYTES], "big")
        if length > limits.SNAPSHOT_FRAME_BYTES:
            self.abort()
            raise ConnectionError(
                f"a frame of {length} bytes exceeds the limit of {limits.SNAPSHOT_FRAME_BYTES}"
            )
        end = LENGTH_BYTES + length
        frame = bytes(self._unread[LENGTH_BYTES:end])
        del self._unread[:end]
        self._read_bytes += end
        if self._quic.advance_stream_window(self.stream_id, self._read_bytes):
            self._request_flush()
        return frame

    def _wake_reader_and_writer(self) -> None:
        self._writable.set()
        self._readable.set()


class Streams:
    """The streams of one connection."""

    def __init__(self, quic: ExtendedQuicConnection, request_flush: Callable[[], None]) -> None:
        self.accepted: list[QuicStream] = []
        """Streams that the peer has opened and the endpoint has not yet dispatched."""
        self._quic = quic
        self._request_flush = request_flush
        self._streams: dict[int, QuicStream] = {}

    def open(self, kind: bytes = KIND_FRAMES) -> QuicStream:
        """Open a stream on an authenticated outbound connection. Raises `ConnectionError`."""
        if self._open_count >= limits.NET_STREAMS:
            raise ConnectionError(f"{limits.NET_STREAMS} streams to the peer are already open")
        stream = self._create(self._quic.get_next_available_stream_id())
        self._quic.send_stream_data(stream.stream_id, kind)
        self._request_flush()
        return stream

    @property
    def _open_count(self) -> int:
        return sum(not stream.is_closed for stream in self._streams.values())

    def _create(self, stream_id: int) -> QuicStream:
        stream = self._streams[stream_id] = QuicStream(self._quic, stream_id, self._request_flush)
        return stream

    # --- events from QUIC -------------------------------------------------------------------------

    def on_data(self, stream_id: int, data_untrusted: bytes, ended: bool) -> None:
        if (stream := self._streams.get(stream_id)) is not None:
            stream.on_data(data_untrusted, ended)
            return
        is_full = self._open_count >= limits.NET_STREAMS
        stream = self._create(stream_id)
        stream.on_data(data_untrusted, ended)
        if is_full or not data_untrusted.startswith(_KINDS):
            stream.abort()
        else:
            stream.kind = data_untrusted[:1]
            stream.skip(len(stream.kind))
            self.accepted.append(stream)

    def get(self, stream_id: int) -> QuicStream:
        """Return the stream with this ID, in order to handle a reset or STOP_SENDING from the peer."""
        if stream_id not in self._streams:
            self._create(stream_id).close()  # It was reset before any data arrived.
        return self._streams[stream_id]

    def after_events(self) -> None:
        """Wake blocked senders and discard finished streams, after a batch of QUIC events."""
        for stream in list(self._streams.values()):
            stream.wake_sender()
            if stream.is_closed and self._quic.is_stream_finished(stream.stream_id):
                del self._streams[stream.stream_id]

    def on_connection_lost(self, reason: str) -> None:
        for stream in self._streams.values():
            stream.on_connection_lost(reason)
        self._streams.clear()

    # --- data for QUIC ----------------------------------------------------------------------------

    @property
    def is_empty(self) -> bool:
        """Whether all streams are closed and fully acknowledged."""
        return not self._streams

    @property
    def has_pending_data(self) -> bool:
        return any(stream.has_pending_data for stream in self._streams.values())

    def send_pending(self) -> None:
        """Pass one event loop iteration's budget of data to QUIC, divided equally among the streams."""
        pending = [stream for stream in self._streams.values() if stream.has_pending_data]
        for stream in pending:
            stream.send_pending(_NET_STREAM_BATCH_BYTES // len(pending))
