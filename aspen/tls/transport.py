"""An established TLS connection: the protocol of a TCP transport, and the transport of HTTP or DNS.

    TcpTransport ◄──► TlsTransport ◄──► application protocol

Nothing is buffered here. What arrives is decrypted and delivered at once, and what is written is encrypted
and passed on at once, so flow control is that of the TCP transport. OpenSSL's memory buffers never shrink,
so data passes through them one record at a time. That keeps an idle connection small.
"""

from __future__ import annotations

import asyncio
import ssl
from contextlib import suppress
from typing import Any, Final, cast

from aspen import limits

RECORD_BYTES: Final = 16_384
"""The most plaintext in one record (RFC 8446 §5.1)."""

_DETACHED: Final[asyncio.Protocol] = asyncio.Protocol()
"""Replaces the protocol of a closed transport. Without the reference cycle, both are freed at once."""

_Data = bytes | bytearray | memoryview


class TlsSession:
    """OpenSSL's state of one connection, and the buffers of ciphertext on either side of it."""

    def __init__(self, context: ssl.SSLContext) -> None:
        self.incoming = ssl.MemoryBIO()
        self.outgoing = ssl.MemoryBIO()
        self.ssl = context.wrap_bio(self.incoming, self.outgoing, server_side=True)


class TlsTransport:
    """An asyncio transport and protocol by its behaviour: a compiled class can't inherit from those."""

    def __init__(self, tcp: asyncio.Transport, session: TlsSession, protocol: asyncio.Protocol) -> None:
        """The session's handshake must be complete."""
        self._tcp = tcp
        self._session = session
        self._protocol = protocol
        self._is_closing = False
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Take over the TCP transport, and deliver what arrived with the end of the handshake."""
        self._tcp.set_protocol(cast(asyncio.Protocol, self))
        self._protocol.connection_made(cast(asyncio.Transport, self))
        self._deliver()

    # --- the protocol of the TCP transport ----------------------------------------------------

    def data_received(self, data: bytes) -> None:
        for piece in _pieces(data):
            if self._is_closing:
                return
            self._session.incoming.write(piece)
            self._deliver()

    def _deliver(self) -> None:
        """Decrypt all complete records, and pass their plaintext to the protocol."""
        session = self._session
        while session.incoming.pending and not self.is_closing():
            try:
                plaintext = session.ssl.read(RECORD_BYTES)
            except ssl.SSLWantReadError:
                break
            except ssl.SSLError:
                self._send_ciphertext()  # the alert
                self.abort()
                return
            if plaintext:
                self._protocol.data_received(plaintext)
            else:
                self.eof_received()  # the client's close_notify
        self._send_ciphertext()  # OpenSSL answers some records itself, such as a key update.

    def eof_received(self) -> bool:
        """As with asyncio's TLS transport, the connection can't stay half open."""
        if not self._is_closing:
            self._protocol.eof_received()
            self._send_close_notify()
        self._tcp.close()
        return False

    def pause_writing(self) -> None:
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        self._protocol.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        self._is_closing = True
        if self._timer is not None:
            self._timer.cancel()
        protocol = self._protocol
        self._protocol = _DETACHED
        protocol.connection_lost(exc)

    # --- the transport of the application protocol --------------------------------------------

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        if name == "ssl_object":
            return self._session.ssl
        if name == "sslcontext":
            return self._session.ssl.context
        return self._tcp.get_extra_info(name, default)

    def pause_reading(self) -> None:
        if not self._is_closing:
            self._tcp.pause_reading()

    def resume_reading(self) -> None:
        self._tcp.resume_reading()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._tcp.set_write_buffer_limits(high, low)

    def get_write_buffer_size(self) -> int:
        return self._tcp.get_write_buffer_size()

    def write(self, data: _Data) -> None:
        for piece in _pieces(data):
            if self.is_closing():
                return
            self._session.ssl.write(piece)
            self._send_ciphertext()

    def is_closing(self) -> bool:
        return self._is_closing or self._tcp.is_closing()

    def close(self) -> None:
        """Close our side, and discard what the client sends until it closes its own.

        Closing a socket with unread data resets the connection, and the client could lose our last bytes.
        """
        if self.is_closing():
            return
        self._send_close_notify()
        self._tcp.write_eof()
        self._tcp.resume_reading()
        self._timer = asyncio.get_running_loop().call_later(limits.TLS_CLOSE_MS / 1_000, self._tcp.close)

    def abort(self) -> None:
        self._is_closing = True
        self._tcp.abort()

    def _send_close_notify(self) -> None:
        if self._is_closing:
            return
        self._is_closing = True
        with suppress(ssl.SSLError):  # It would go on to wait for the client's close_notify.
            self._session.ssl.unwrap()
        self._send_ciphertext()

    def _send_ciphertext(self) -> None:
        outgoing = self._session.outgoing
        if outgoing.pending:
            self._tcp.write(outgoing.read())


def _pieces(data: _Data) -> list[_Data]:
    if len(data) <= RECORD_BYTES:
        return [data] if data else []
    view = memoryview(data)
    return [view[start : start + RECORD_BYTES] for start in range(0, len(view), RECORD_BYTES)]
