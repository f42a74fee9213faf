"""The framing layer of an HTTP/2 server (RFC 9113 §3 to §6): frames, stream states and flow control.

`Framer` does no I/O. It turns received bytes into events, and collects the frames to send in `output`.
`http2_messages.py` interprets the events as HTTP messages.

Wherever the RFC allows, an error is a *stream error*, so that other streams are unaffected. The header block
of a refused stream is still decoded, which keeps the HPACK table in sync, and its DATA is still credited back
to the connection's window. Only broken framing is a *connection error*.

Open streams survive a GOAWAY in either direction. The `h2` library supports neither this nor the error
handling above, which is why this module exists. Only header decoding is left to a library, `hpack`.

An idle connection keeps little more than the client's HPACK table. Responses don't use a dynamic table, and
closed streams leave no state behind.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator
from enum import IntEnum
from typing import Final

import hpack

from aspen.base import limits
from aspen.http.server.hpack_cache import Field, HeaderDecoder

_PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
_FRAME_HEADER: Final = struct.Struct(">IBI")
"""Length (24 bits) and type (8 bits) in one word, then the flags and the stream ID."""
_SETTING: Final = struct.Struct(">HI")
_GOAWAY_PAYLOAD: Final = struct.Struct(">II")
_WORD_BYTES: Final = 4
_PRIORITY_BYTES: Final = 5
_PING_BYTES: Final = 8
_FIELD_OVERHEAD_BYTES: Final = 32  # Added per field when computing the size of a header list (§6.5.2).
_MAX_31_BITS: Final = 2**31 - 1  # The highest stream ID, and the largest window.
_MAX_24_BITS: Final = 2**24 - 1
_CONNECTION: Final = 0  # The stream ID of frames that apply to the whole connection.
_NO_FLAGS: Final = 0

# Initial values for both sides. The server never advertises different ones (§6.5.2).
_FRAME_BYTES: Final = 16_384
_WINDOW_BYTES: Final = 65_535
_TABLE_BYTES: Final = 4_096

# Frame types (§6).
_DATA: Final = 0
_HEADERS: Final = 1
_PRIORITY: Final = 2
_RST_STREAM: Final = 3
_SETTINGS: Final = 4
_PUSH_PROMISE: Final = 5
_PING: Final = 6
_GOAWAY: Final = 7
_WINDOW_UPDATE: Final = 8
_CONTINUATION: Final = 9

# Flags.
_ACK: Final = 0x1
_END_STREAM: Final = 0x1
_END_HEADERS: Final = 0x4
_PADDED: Final = 0x8
_HAS_PRIORITY: Final = 0x20

# Settings (§6.5.2).
_HEADER_TABLE_SIZE: Final = 1
_ENABLE_PUSH: Final = 2
_MAX_CONCURRENT_STREAMS: Final = 3
_INITIAL_WINDOW_SIZE: Final = 4
_MAX_FRAME_SIZE: Final = 5
_MAX_HEADER_LIST_SIZE: Final = 6

# HPACK (RFC 7541 §6, appendix A).
_LITERAL_FIELD: Final = b"\x00"
_LITERAL_STATUS: Final = b"\x08"
_NO_DYNAMIC_TABLE: Final = b"\x20"
_SHORT_LENGTHS: Final = [bytes([length]) for length in range(0x7F)]
_ENCODED_NAMES: Final[dict[str, bytes]] = {}
"""This needs no limit, because no client can choose the name of a response header."""
_INDEXED_STATUS: Final = {200: b"\x88", 204: b"\x89", 304: b"\x8b", 400: b"\x8c", 404: b"\x8d", 500: b"\x8e"}


class ErrorCode(IntEnum):
    """The reason in an RST_STREAM or GOAWAY frame (§7)."""

    NO_ERROR = 0
    PROTOCOL_ERROR = 1
    INTERNAL_ERROR = 2
    FLOW_CONTROL_ERROR = 3
    STREAM_CLOSED = 5
    FRAME_SIZE_ERROR = 6
    REFUSED_STREAM = 7
    CANCEL = 8
    COMPRESSION_ERROR = 9
    ENHANCE_YOUR_CALM = 11


class FramingError(Exception):
    """A connection error (§5.4.1). The caller must send GOAWAY with the code, and close the connection."""

    def __init__(self, code: ErrorCode) -> None:
        super().__init__(code.name)
        self.code = code


class _StreamError(Exception):
    """A stream error (§5.4.2) in the frame that is being processed."""

    def __init__(self, code: ErrorCode) -> None:
        super().__init__(code.name)
        self.code = code


# These are plain classes, because compiled code creates them much faster than named tuples or dataclasses.


class Headers:
    """The headers of a new stream, or the trailers of an open one."""

    def __init__(self, stream_id: int, fields: list[Field], end_stream: bool) -> None:
        self.stream_id = stream_id
        self.fields = fields
        self.end_stream = end_stream


class Data:
    def __init__(self, stream_id: int, data: bytes, end_stream: bool) -> None:
        self.stream_id = stream_id
        self.data = data
        self.end_stream = end_stream


class Reset:
    """The client has cancelled an open stream, or caused a stream error on it."""

    def __init__(self, stream_id: int) -> None:
        self.stream_id = stream_id


Event = Headers | Data | Reset


class _Stream:
    """A stream that is open or half-closed (§5.1)."""

    def __init__(self, send_window: int, client_ended: bool) -> None:
        self.send_window = send_window
        self.receive_window = _WINDOW_BYTES
        self.client_ended = client_ended
        self.server_ended = False


class _HeaderBlock:
    """A HEADERS frame and the CONTINUATION frames that have followed it so far."""

    def __init__(self, stream_id: int, end_stream: bool, depends_on_itself: bool) -> None:
        self.stream_id = stream_id
        self.end_stream = end_stream
        self.depends_on_itself = depends_on_itself
        self.fragments: list[bytes] = []
        self.size_bytes = 0


class Framer:
    def __init__(self) -> None:
        self.output = bytearray()
        """Frames to send. The caller removes them."""
        self.going_away = False
        """Whether GOAWAY has been sent. New streams are refused from then on."""
        self._input = b""
        self._has_preface = False
        self._has_settings = False
        self._decoder = HeaderDecoder()
        self._block: _HeaderBlock | None = None
        self._table_size_update = b""
        """A prefix for the next header block, required after the client has reduced its table size."""
        self._streams: dict[int, _Stream] = {}
        self._highest_id = 0
        self._highest_accepted_id = 0
        self._highest_interrupted_id = 0
        """The highest ID of a stream that was reset while the client might still be sending on it."""
        self._send_window = _WINDOW_BYTES
        self._initial_send_window = _WINDOW_BYTES
        self._receive_window = _WINDOW_BYTES
        self._unproductive_frames = 0
        """The number of control and empty frames since the last request or response data (§10.5)."""

    @property
    def awaits_head(self) -> bool:
        """Whether the connection preface or a header block is incomplete."""
        return not self._has_settings or self._block is not None

    # --- receiving ----------------------------------------------------------------------------

    def receive(self, data_untrusted: bytes) -> Iterator[Event]:
        """Process complete frames and yield their events. Raises `FramingError`.

        Frames are processed lazily, so the caller may reset a stream between two events. The caller must
        exhaust the iterator.
        """
        data = self._input + data_untrusted
        position = 0 if self._has_preface else self._read_preface(data)
        while self._has_preface and len(data) - position >= _FRAME_HEADER.size:
            length_and_type, flags, stream_id = _FRAME_HEADER.unpack_from(data, position)
            length, frame_type = divmod(length_and_type, 256)
            _require(length <= _FRAME_BYTES, ErrorCode.FRAME_SIZE_ERROR)
            start = position + _FRAME_HEADER.size
            if start + length > len(data):
                break
            position = start + length
            event = self._process(frame_type, flags, stream_id & _MAX_31_BITS, data[start:position])
            if event is not None:
                yield event
        self._input = data[position:]

    def _read_preface(self, data: bytes) -> int:
        """Check the client's preface, and return the number of bytes consumed.

        The server's SETTINGS frame is delayed until now, so that it shares a TLS record with the
        acknowledgement of the client's SETTINGS.
        """
        _require(_PREFACE.startswith(data[: len(_PREFACE)]))
        if len(data) < len(_PREFACE):
            return 0
        self._has_preface = True
        self._send_settings()
        return len(_PREFACE)

    def _process(self, frame_type: int, flags: int, stream_id: int, payload: bytes) -> Event | None:
        _require(self._has_settings or frame_type == _SETTINGS)
        # An incomplete header block must be followed by CONTINUATION, which is not allowed anywhere else.
        _require((frame_type == _CONTINUATION) == (self._block is not None))
        _require(frame_type != _PUSH_PROMISE)
        if frame_type not in (_DATA, _HEADERS) or not payload:
            self._unproductive_frames += 1
            _require(self._unproductive_frames <= limits.HTTP2_IDLE_FRAMES, ErrorCode.ENHANCE_YOUR_CALM)
        handler = _HANDLERS.get(frame_type)
        if handler is None:  # §5.5: unknown frames are ignored
            return None
        try:
            return handler(self, flags, stream_id, payload)
        except _StreamError as error:
            was_open = stream_id in self._streams
            self.reset(stream_id, error.code)
            return Reset(stream_id) if was_open else None

    def _find_stream(self, stream_id: int) -> _Stream | None:
        """Return a stream, or None if it is closed. A stream that was never opened is an error (§5.1)."""
        _require(stream_id % 2 == 1 and stream_id <= self._highest_id)  # Clients use odd IDs (§5.1.1).
        return self._streams.get(stream_id)

    def _on_data(self, flags: int, stream_id: int, payload: bytes) -> Event | None:
        stream = self._find_stream(stream_id)
        data = _without_padding(flags, payload)
        # Stream windows already limit buffering, so the connection window is replenished immediately.
        self._receive_window = self._refill(_CONNECTION, self._receive_window - len(payload))
        if stream is None and stream_id <= self._highest_interrupted_id:
            return None  # The frame was in flight when we reset the stream.
        if stream is None or stream.client_ended:
            raise _StreamError(ErrorCode.STREAM_CLOSED)
        stream.receive_window -= len(payload)
        if stream.receive_window < 0:
            raise _StreamError(ErrorCode.FLOW_CONTROL_ERROR)
        stream.client_ended = bool(flags & _END_STREAM)
        self._forget_if_closed(stream_id)
        if data:
            self._unproductive_frames = 0
        return Data(stream_id, data, stream.client_ended)

    def _on_headers(self, flags: int, stream_id: int, payload: bytes) -> Event | None:
        _require(stream_id % 2 == 1)
        fragment = _without_padding(flags, payload)
        depends_on_itself = False
        if flags & _HAS_PRIORITY:
            _require(len(fragment) >= _PRIORITY_BYTES, ErrorCode.FRAME_SIZE_ERROR)
            depends_on_itself = _read_31_bits(fragment) == stream_id
            fragment = fragment[_PRIORITY_BYTES:]
        self._block = _HeaderBlock(stream_id, bool(flags & _END_STREAM), depends_on_itself)
        return self._on_continuation(flags, stream_id, fragment)

    def _on_continuation(self, flags: int, stream_id: int, payload: bytes) -> Event | None:
        block = self._block
        assert block is not None
        _require(stream_id == block.stream_id)
        block.fragments.append(payload)
        block.size_bytes += len(payload)
        _require(block.size_bytes <= limits.HTTP2_HEADER_BLOCK_BYTES, ErrorCode.ENHANCE_YOUR_CALM)
        if not flags & _END_HEADERS:
            return None
        self._block = None
        try:
            fields = self._decoder.decode(b"".join(block.fragments))
        except hpack.OversizedHeaderListError:
            raise FramingError(ErrorCode.ENHANCE_YOUR_CALM) from None
        except hpack.HPACKError, IndexError:
            raise FramingError(ErrorCode.COMPRESSION_ERROR) from None
        if stream_id > self._highest_id:
            self._open_stream(block)
        elif (stream := self._streams.get(stream_id)) is None:
            # Either these trailers were in flight during a reset, or the client is reusing an ID (§5.1.1).
            _require(stream_id <= self._highest_interrupted_id)
            return None
        elif stream.client_ended:
            raise _StreamError(ErrorCode.STREAM_CLOSED)
        else:
            stream.client_ended = block.end_stream
            self._forget_if_closed(stream_id)
        return Headers(stream_id, fields, block.end_stream)

    def _open_stream(self, block: _HeaderBlock) -> None:
        self._highest_id = block.stream_id
        if self.going_away:
            raise _StreamError(ErrorCode.REFUSED_STREAM)
        self._unproductive_frames = 0
        if len(self._streams) >= limits.HTTP2_STREAMS:  # §5.1.2
            raise _StreamError(ErrorCode.REFUSED_STREAM)
        if block.depends_on_itself:
            raise _StreamError(ErrorCode.PROTOCOL_ERROR)
        self._highest_accepted_id = block.stream_id
        self._streams[block.stream_id] = _Stream(self._initial_send_window, block.end_stream)

    def _on_priority(self, _flags: int, stream_id: int, payload: bytes) -> None:
        """Priorities are deprecated (§5.3.2), so the frame is only checked."""
        _require(stream_id != _CONNECTION)
        if len(payload) != _PRIORITY_BYTES:
            code = ErrorCode.FRAME_SIZE_ERROR
        elif _read_31_bits(payload) == stream_id:
            code = ErrorCode.PROTOCOL_ERROR
        else:
            return
        # A stream that was never opened can't be reset, so then this is a connection error.
        _require(stream_id % 2 == 1 and stream_id <= self._highest_id, code)
        raise _StreamError(code)

    def _on_rst_stream(self, _flags: int, stream_id: int, payload: bytes) -> Event | None:
        _require(len(payload) == _WORD_BYTES, ErrorCode.FRAME_SIZE_ERROR)
        if self._find_stream(stream_id) is None:
            return None
        del self._streams[stream_id]
        return Reset(stream_id)

    def _on_settings(self, flags: int, stream_id: int, payload: bytes) -> None:
        _require(stream_id == _CONNECTION)
        if flags & _ACK:
            _require(not payload, ErrorCode.FRAME_SIZE_ERROR)
            return
        _require(len(payload) % _SETTING.size == 0, ErrorCode.FRAME_SIZE_ERROR)
        initial_window = self._initial_send_window
        for setting, value in _SETTING.iter_unpack(payload):
            if setting == _HEADER_TABLE_SIZE and value < _TABLE_BYTES:
                self._table_size_update = _NO_DYNAMIC_TABLE  # RFC 7541 §4.2
            elif setting == _ENABLE_PUSH:
                _require(value <= 1)
            elif setting == _INITIAL_WINDOW_SIZE:
                _require(value <= _MAX_31_BITS, ErrorCode.FLOW_CONTROL_ERROR)
                initial_window = value
            elif setting == _MAX_FRAME_SIZE:
                _require(_FRAME_BYTES <= value <= _MAX_24_BITS)
        for stream in self._streams.values():  # §6.9.2: a window may become negative
            stream.send_window += initial_window - self._initial_send_window
            _require(stream.send_window <= _MAX_31_BITS, ErrorCode.FLOW_CONTROL_ERROR)
        self._initial_send_window = initial_window
        self._has_settings = True
        self._send_frame(_SETTINGS, _ACK, _CONNECTION, b"")

    def _on_ping(self, flags: int, stream_id: int, payload: bytes) -> None:
        _require(stream_id == _CONNECTION)
        _require(len(payload) == _PING_BYTES, ErrorCode.FRAME_SIZE_ERROR)
        if not flags & _ACK:
            self._send_frame(_PING, _ACK, _CONNECTION, payload)

    def _on_goaway(self, _flags: int, stream_id: int, payload: bytes) -> None:
        _require(stream_id == _CONNECTION)
        _require(len(payload) >= _GOAWAY_PAYLOAD.size, ErrorCode.FRAME_SIZE_ERROR)
        self.go_away(ErrorCode.NO_ERROR)

    def _on_window_update(self, _flags: int, stream_id: int, payload: bytes) -> None:
        _require(len(payload) == _WORD_BYTES, ErrorCode.FRAME_SIZE_ERROR)
        increment = _read_31_bits(payload)
        if stream_id == _CONNECTION:
            _require(increment > 0)
            self._send_window += increment
            _require(self._send_window <= _MAX_31_BITS, ErrorCode.FLOW_CONTROL_ERROR)
        elif (stream := self._find_stream(stream_id)) is not None:
            if increment == 0:
                raise _StreamError(ErrorCode.PROTOCOL_ERROR)
            stream.send_window += increment
            if stream.send_window > _MAX_31_BITS:
                raise _StreamError(ErrorCode.FLOW_CONTROL_ERROR)

    # --- sending ------------------------------------------------------------------------------

    def send_headers(self, stream_id: int, status: int, texts: list[str], *, end_stream: bool) -> None:
        """Send a status and headers. `texts` has the name and the value of each header in turn."""
        block = self._table_size_update + _encode_headers(status, texts)
        self._table_size_update = b""
        frame_type = _HEADERS
        flags = _END_STREAM if end_stream else 0
        while len(block) > _FRAME_BYTES:
            self._send_frame(frame_type, flags, stream_id, block[:_FRAME_BYTES])
            block = block[_FRAME_BYTES:]
            frame_type = _CONTINUATION
            flags = 0
        self._send_frame(frame_type, flags | _END_HEADERS, stream_id, block)
        if end_stream:
            self._end_sending(stream_id)

    def sendable_bytes(self, stream_id: int) -> int:
        """Return how many bytes flow control allows in the stream's next DATA frame (§5.2)."""
        return max(0, min(_FRAME_BYTES, self._send_window, self._streams[stream_id].send_window))

    def send_data(self, stream_id: int, data: bytes, *, end_stream: bool) -> None:
        """Send a DATA frame. `data` must not be longer than `sendable_bytes` allows."""
        self._send_window -= len(data)
        self._streams[stream_id].send_window -= len(data)
        self._unproductive_frames = 0  # Sending data entitles the client to reply with WINDOW_UPDATE frames.
        self._send_frame(_DATA, _END_STREAM if end_stream else 0, stream_id, data)
        if end_stream:
            self._end_sending(stream_id)

    def _end_sending(self, stream_id: int) -> None:
        self._streams[stream_id].server_ended = True
        self._forget_if_closed(stream_id)

    def _forget_if_closed(self, stream_id: int) -> None:
        stream = self._streams[stream_id]
        if stream.client_ended and stream.server_ended:
            del self._streams[stream_id]

    def reset(self, stream_id: int, code: ErrorCode) -> None:
        stream = self._streams.pop(stream_id, None)
        if stream is None or not stream.client_ended or code is ErrorCode.STREAM_CLOSED:
            self._highest_interrupted_id = max(self._highest_interrupted_id, stream_id)
        self._send_frame(_RST_STREAM, _NO_FLAGS, stream_id, code.to_bytes(_WORD_BYTES))

    def open_window(self, stream_id: int) -> None:
        """Let the client send more of its request body."""
        stream = self._streams[stream_id]
        if not stream.client_ended:
            stream.receive_window = self._refill(stream_id, stream.receive_window)

    def _refill(self, stream_id: int, window: int) -> int:
        """Send WINDOW_UPDATE if half of a receive window is used up, and return the new window size."""
        if window > _WINDOW_BYTES // 2:
            return window
        self._send_frame(_WINDOW_UPDATE, _NO_FLAGS, stream_id, (_WINDOW_BYTES - window).to_bytes(_WORD_BYTES))
        return _WINDOW_BYTES

    def go_away(self, code: ErrorCode) -> None:
        """Tell the client which streams have been accepted, so that it can retry all others (§6.8)."""
        if self.going_away and code is ErrorCode.NO_ERROR:
            return
        if not self._has_preface:
            self._send_settings()  # §3.4: SETTINGS must be the first frame
        self.going_away = True
        self._send_frame(
            _GOAWAY, _NO_FLAGS, _CONNECTION, _GOAWAY_PAYLOAD.pack(self._highest_accepted_id, code)
        )

    def _send_settings(self) -> None:
        list_bytes = limits.HTTP_HEAD_BYTES + limits.HTTP_HEADERS * _FIELD_OVERHEAD_BYTES
        payload = _SETTING.pack(_MAX_CONCURRENT_STREAMS, limits.HTTP2_STREAMS)
        payload += _SETTING.pack(_MAX_HEADER_LIST_SIZE, list_bytes)
        self._send_frame(_SETTINGS, _NO_FLAGS, _CONNECTION, payload)

    def _send_frame(self, frame_type: int, flags: int, stream_id: int, payload: bytes) -> None:
        self.output += _FRAME_HEADER.pack(len(payload) << 8 | frame_type, flags, stream_id)
        self.output += payload


_HANDLERS: Final[dict[int, Callable[[Framer, int, int, bytes], Event | None]]] = {
    _DATA: Framer._on_data,
    _HEADERS: Framer._on_headers,
    _PRIORITY: Framer._on_priority,
    _RST_STREAM: Framer._on_rst_stream,
    _SETTINGS: Framer._on_settings,
    _PING: Framer._on_ping,
    _GOAWAY: Framer._on_goaway,
    _WINDOW_UPDATE: Framer._on_window_update,
    _CONTINUATION: Framer._on_continuation,
}


def _require(condition: bool, error_code: ErrorCode = ErrorCode.PROTOCOL_ERROR) -> None:
    """Raise a connection error unless `condition` holds."""
    if not condition:
        raise FramingError(error_code)


def _read_31_bits(payload: bytes) -> int:
    return int.from_bytes(payload[:_WORD_BYTES]) & _MAX_31_BITS


def _without_padding(flags: int, payload: bytes) -> bytes:
    """Strip the padding from a frame. The first byte of a padded frame gives the padding length (§6.1)."""
    if not flags & _PADDED:
        return payload
    _require(len(payload) > 0, ErrorCode.FRAME_SIZE_ERROR)
    _require(payload[0] < len(payload))
    return payload[1 : len(payload) - payload[0]]


def _encode_headers(status: int, texts: list[str]) -> bytes:
    """Encode fields as literals without indexing or Huffman coding (RFC 7541 §6.2.2).

    This is stateless, and the result is about as large as in HTTP/1.1.
    """
    # A status that is not in HPACK's static table is sent as a literal of three digits.
    parts = [_INDEXED_STATUS.get(status) or _LITERAL_STATUS + b"\x03%d" % status]
    for position in range(0, len(texts), 2):
        value = texts[position + 1].encode()
        parts.append(_encode_name(texts[position]))
        parts.append(_encode_length(len(value)))
        parts.append(value)
    return b"".join(parts)


def _encode_name(name: str) -> bytes:
    encoded = _ENCODED_NAMES.get(name)
    if encoded is None:
        encoded = _ENCODED_NAMES[name] = _LITERAL_FIELD + _encode_length(len(name)) + name.lower().encode()
    return encoded


def _encode_length(length: int) -> bytes:
    """Encode an integer with a 7-bit prefix (RFC 7541 §5.1)."""
    if length < 0x7F:
        return _SHORT_LENGTHS[length]
    encoded = bytearray([0x7F])
    length -= 0x7F
    while length > 0x7F:
        encoded.append(0x80 | length & 0x7F)
        length >>= 7
    encoded.append(length)
    return bytes(encoded)
