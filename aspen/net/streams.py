"""Frames on QUIC streams, and bidirectional streams of frames beside a connection's main one.

A frame is a length (u32, big-endian) and that many bytes. The dialler opens bidirectional streams (RFC 9000
§2) for long transfers, so that no heartbeat waits behind them. Each begins with a byte that names its
content, followed by frames both ways:

- A frame waits while too much is unacknowledged. In each turn of the event loop, QUIC gets a little of every
  stream.
- The peer's window on a stream moves on as frames are read, so a slow reader slows down the sender. The
  connection's window moves on as data arrives, so Raft frames never wait for the reader of a stream.

Either side may end or reset its direction. A side that closes before the other has ended asks it to stop.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import Final, Protocol

from aspen import limits
from aspen.errors import HandshakeError, invariant
from aspen.net.quic_internals import QuicPipe

LENGTH_BYTES: Final = 4
KIND_FRAMES: Final = b"\x01"
"""The first byte of a stream of frames."""
KIND_TCP: Final = b"\x02"
"""… of a stream that asks for the offer of a TCP connection (`aspen.net.tcp`). Version 0.1.0 cuts it."""
KIND_TCP_STREAM: Final = b"\x03"
"""… for the offer of one that takes the place of a stream of frames."""
_KINDS: Final = (KIND_FRAMES, KIND_TCP, KIND_TCP_STREAM)
_CUT_CODE: Final = 1  # application error code of a reset


def encode_frames(frames: Iterable[bytes]) -> bytes:
    """All frames as one run of bytes, so that they leave together."""
    parts: list[bytes] = []
    for frame in frames:
        parts.append(len(frame).to_bytes(LENGTH_BYTES, "big"))
        parts.append(frame)
    return b"".join(parts)


class FrameReader:
    """Cuts a byte stream into frames. Holds at most one unfinished frame."""

    __slots__ = ("_buffer", "_max_bytes")

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._buffer = bytearray()

    def feed(self, data_untrusted: bytes) -> list[bytes]:
        """The frames that `data_untrusted` completes.

        Raises `HandshakeError("malformed", …)` on a frame over the limit, before it is buffered.
        """
        if self._buffer:
            self._buffer += data_untrusted
            source: bytes | bytearray = self._buffer
        else:
            source = data_untrusted
        frames: list[bytes] = []
        at = 0
        while len(source) - at >= LENGTH_BYTES:
            start = at + LENGTH_BYTES
            length = int.from_bytes(source[at:start], "big")
            if length > self._max_bytes:
                raise HandshakeError("malformed", f"a frame of {length} bytes, over {self._max_bytes}")
            if len(source) - start < length:
                break
            frames.append(bytes(source[start : start + length]))
            at = start + length
        if source is self._buffer:
            del self._buffer[:at]
        else:
            self._buffer += source[at:]
        return frames


class FrameStream(Protocol):
    """A stream with one reader and one writer at this end, by QUIC or TCP. Close it when done."""

    kind: bytes

    async def send(self, frame: bytes) -> None:
        """Queue a frame, and wait while too much is under way. Raises `ConnectionError` if the stream is
        over."""

    async def receive(self) -> bytes | None:
        """The next frame, or None at the end of the stream. Raises `ConnectionError` if it was cut."""

    def close(self) -> None:
        """End this direction after everything that was sent, and read no more. Idempotent."""

    def abort(self) -> None:
        """Cut the stream. Idempotent."""


class QuicStream:
    """A `FrameStream` of a QUIC connection."""

    def __init__(self, quic: QuicPipe, stream_id: int, wake: Callable[[], None]) -> None:
        """`wake` is called when QUIC has something to send."""
        self.stream_id = stream_id
        self.kind = KIND_FRAMES
        self.is_closed = False
        """Whether this end has closed it."""
        self._quic = quic
        self._wake = wake
        self._outgoing = bytearray()
        self._fin_sent = False
        self._send_cut = ""
        self._writable = asyncio.Event()
        self._unread = bytearray()
        self._read_bytes = 0
        self._peer_done = False
        self._receive_cut = ""
        self._readable = asyncio.Event()

    # --- for the stream's user --------------------------------------------------------------------

    async def send(self, frame: bytes) -> None:
        invariant(len(frame) <= limits.SNAPSHOT_FRAME_BYTES, "a frame is larger than any peer accepts")
        while True:
            if self._send_cut or self.is_closed:
                raise ConnectionError(self._send_cut or "the stream is closed")
            if self._has_room:
                break
            self._writable.clear()
            await self._writable.wait()
        self._outgoing += encode_frames([frame])
        self._wake()

    async def receive(self) -> bytes | None:
        while True:
            if self._receive_cut or self.is_closed:
                raise ConnectionError(self._receive_cut or "the stream is closed")
            if (frame := self._take()) is not None:
                return frame
            if self._peer_done:
                if self._unread:
                    raise ConnectionError("the stream ended inside a frame")
                return None
            self._readable.clear()
            await self._readable.wait()

    def close(self) -> None:
        if self.is_closed:
            return
        self.is_closed = True
        self._unread.clear()
        if not self._peer_done and not self._receive_cut:
            self._quic.stop_receiving(self.stream_id)
        self._notify()
        self._wake()

    def abort(self) -> None:
        """Reset the stream, so that the peer doesn't take this for its end. Idempotent."""
        if not self._send_cut and not self._quic.is_stream_finished(self.stream_id):
            self._quic.reset_stream(self.stream_id, _CUT_CODE)
        self.stop_sending("the stream was cut here")
        self.close()

    # --- for the connection -----------------------------------------------------------------------

    def arrived(self, data_untrusted: bytes, ended: bool) -> None:
        """Data has arrived from the peer, in order and within its window."""
        self._peer_done = self._peer_done or ended
        if not self.is_closed and not self._receive_cut:
            self._unread += data_untrusted
            if self._peer_done or self._has_frame():
                self._readable.set()

    def stop_sending(self, reason: str) -> None:
        self._send_cut = self._send_cut or reason
        self._outgoing.clear()
        self._notify()

    def stop_receiving(self, reason: str) -> None:
        self._receive_cut = self._receive_cut or reason
        self._unread.clear()
        self._notify()

    def cut(self, reason: str) -> None:
        """The connection is over. Frames that arrived completely can still be read."""
        self.stop_sending(reason)
        if not self._peer_done:
            self.stop_receiving(reason)

    def skip(self, count: int) -> None:
        """Drop the first `count` bytes: `Streams` has read them."""
        del self._unread[:count]
        self._read_bytes += count

    @property
    def has_more(self) -> bool:
        """Whether `feed` has something for QUIC."""
        if self._fin_sent or self._send_cut:
            return False
        if self._outgoing:
            return self._unacknowledged_bytes < limits.NET_STREAM_SEND_BYTES
        return self.is_closed

    def feed(self, budget: int) -> None:
        """Hand up to `budget` waiting bytes to QUIC. Call it if the stream `has_more`."""
        count = min(budget, limits.NET_STREAM_SEND_BYTES - self._unacknowledged_bytes, len(self._outgoing))
        data = bytes(self._outgoing[:count])
        del self._outgoing[:count]
        self._fin_sent = self.is_closed and not self._outgoing
        self._quic.send_stream_data(self.stream_id, data, end_stream=self._fin_sent)

    def progress(self) -> None:
        """Acknowledgements may have arrived."""
        if not self._writable.is_set() and self._has_room:
            self._writable.set()

    @property
    def _unacknowledged_bytes(self) -> int:
        return self._quic.unacknowledged_bytes(self.stream_id)

    @property
    def _has_room(self) -> bool:
        return len(self._outgoing) + self._unacknowledged_bytes <= limits.NET_STREAM_SEND_BYTES

    def _has_frame(self) -> bool:
        """Whether there is a complete frame, or one that is too long."""
        if len(self._unread) < LENGTH_BYTES:
            return False
        length = int.from_bytes(self._unread[:LENGTH_BYTES], "big")
        return length > limits.SNAPSHOT_FRAME_BYTES or len(self._unread) >= LENGTH_BYTES + length

    def _take(self) -> bytes | None:
        if not self._has_frame():
            return None
        length = int.from_bytes(self._unread[:LENGTH_BYTES], "big")
        if length > limits.SNAPSHOT_FRAME_BYTES:
            self.abort()
            raise ConnectionError(f"a frame of {length} bytes, over {limits.SNAPSHOT_FRAME_BYTES}")
        end = LENGTH_BYTES + length
        frame = bytes(self._unread[LENGTH_BYTES:end])
        del self._unread[:end]
        self._read_bytes += end
        if self._quic.stream_read(self.stream_id, self._read_bytes):
            self._wake()
        return frame

    def _notify(self) -> None:
        self._writable.set()
        self._readable.set()


class Streams:
    """The streams of one connection."""

    def __init__(self, quic: QuicPipe, wake: Callable[[], None]) -> None:
        self.accepted: list[QuicStream] = []
        """Streams that the peer has opened. The endpoint takes them from here."""
        self._quic = quic
        self._wake = wake
        self._streams: dict[int, QuicStream] = {}

    def open(self, kind: bytes = KIND_FRAMES) -> QuicStream:
        """Open a stream on a proven connection this node dialled. Raises `ConnectionError`."""
        if self._in_use >= limits.NET_STREAMS:
            raise ConnectionError(f"{limits.NET_STREAMS} streams to the peer are open already")
        stream = self._new(self._quic.get_next_available_stream_id())
        self._quic.send_stream_data(stream.stream_id, kind)
        self._wake()
        return stream

    @property
    def _in_use(self) -> int:
        return sum(not stream.is_closed for stream in self._streams.values())

    def _new(self, stream_id: int) -> QuicStream:
        stream = self._streams[stream_id] = QuicStream(self._quic, stream_id, self._wake)
        return stream

    # --- events from QUIC -------------------------------------------------------------------------

    def arrived(self, stream_id: int, data_untrusted: bytes, ended: bool) -> None:
        if (stream := self._streams.get(stream_id)) is not None:
            stream.arrived(data_untrusted, ended)
            return
        is_full = self._in_use >= limits.NET_STREAMS
        stream = self._new(stream_id)
        stream.arrived(data_untrusted, ended)
        if is_full or not data_untrusted.startswith(_KINDS):
            stream.abort()
        else:
            stream.kind = data_untrusted[:1]
            stream.skip(1)
            self.accepted.append(stream)

    def get(self, stream_id: int) -> QuicStream:
        """The stream that the peer has cut."""
        if stream_id not in self._streams:
            self._new(stream_id).close()  # ended before any data arrived
        return self._streams[stream_id]

    def settle(self) -> None:
        """Data may have been acknowledged, or streams have ended."""
        for stream in list(self._streams.values()):
            stream.progress()
            if stream.is_closed and self._quic.is_stream_finished(stream.stream_id):
                del self._streams[stream.stream_id]

    def cut(self, reason: str) -> None:
        for stream in self._streams.values():
            stream.cut(reason)
        self._streams.clear()

    # --- data for QUIC ----------------------------------------------------------------------------

    @property
    def is_empty(self) -> bool:
        """Whether there are no streams, and nothing of a closed one is unacknowledged."""
        return not self._streams

    @property
    def has_more(self) -> bool:
        return any(stream.has_more for stream in self._streams.values())

    def feed(self) -> None:
        """Hand QUIC data for one turn of the loop, in equal shares."""
        waiting = [stream for stream in self._streams.values() if stream.has_more]
        for stream in waiting:
            stream.feed(limits.NET_STREAM_TURN_BYTES // len(waiting))
