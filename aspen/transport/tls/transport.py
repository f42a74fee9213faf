"""The TLS layer of an established connection, between the TCP transport and the HTTP or DNS protocol.

    TcpTransport ◄──► TlsTransport ◄──► application protocol

This layer does no buffering. Incoming data is decrypted and delivered immediately, and outgoing data is
encrypted and written immediately, so flow control is left to the TCP transport.

OpenSSL's memory buffers grow but never shrink. Data is therefore passed through them one record at a time,
which keeps them small while a connection is idle.
"""

from __future__ import annotations

import asyncio
import ssl
from contextlib import suppress
from typing import Any, Final, cast

from aspen.base import limits
from aspen.transport.tcp.transport import TcpTransport
from aspen.transport.tls.contexts import create_buffer

RECORD_BYTES: Final = 16_384
"""The maximum size of the plaintext in one record (RFC 8446 §5.1)."""

_DETACHED: Final[asyncio.Protocol] = asyncio.Protocol()
"""Replaces a closed transport's protocol. This breaks the reference cycle between the transport and the
protocol, so both are freed promptly."""

_Data = bytes | bytearray | memoryview


class TlsSession:
    """The TLS library's state for one connection, with its buffers of incoming and outgoing ciphertext."""

    def __init__(self, context: ssl.SSLContext) -> None:
        self.incoming = create_buffer(context)
        self.outgoing = create_buffer(context)
        self.ssl = context.wrap_bio(self.incoming, self.outgoing, server_side=True)


class TlsTransport:
    """Acts as a transport for the application protocol, and as a protocol for the TCP transport.

    This module is compiled with mypyc, so the class implements asyncio's interfaces without inheriting them.
    """

    def __init__(self, tcp: TcpTransport, session: TlsSession, protocol: asyncio.Protocol) -> None:
        """Wrap a session whose handshake is complete."""
        self._tcp = tcp
        self._session = session
        self._protocol = protocol
        self._is_closing = False
        self._eof_received = False
        self._close_timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Take over the TCP transport, and deliver any data that arrived with the end of the handshake."""
        self._tcp.set_protocol(cast(asyncio.Protocol, self))
        self._protocol.connection_made(cast(asyncio.Transport, self))
        has_request = self._session.incoming.pending > 0
        self._deliver()
        # In TLS 1.3, only a session ticket is left to send. It can share a segment with the response.
        if not has_request or self._session.ssl.version() != "TLSv1.3":
            self._send_ciphertext()

    def set_protocol(self, protocol: asyncio.Protocol) -> None:
        self._protocol = protocol

    # --- protocol interface, called by the TCP transport --------------------------------------

    def data_received(self, data: bytes) -> None:
        for chunk in _split_into_records(data):
            if self._is_closing or self._eof_received:
                return
            self._session.incoming.write(bytes(chunk))  # utls accepts no other type.
            self._deliver()
            self._send_ciphertext()  # OpenSSL answers some records itself, such as a key update.

    def _deliver(self) -> None:
        """Decrypt all complete records, and pass their plaintext to the protocol.

        It gets them in one call, so that it can answer many small requests with a single record.
        """
        session = self._session
        pieces: list[bytes] = []
        has_close_notify = False
        while session.incoming.pending and not (has_close_notify or self.is_closing()):
            try:
                pieces.append(session.ssl.read(RECORD_BYTES))
                has_close_notify = not pieces[-1]
            except ssl.SSLWantReadError:
                break
            except ssl.SSLError:
                self._send_ciphertext()  # Send the alert.
                self.abort()
                return
        if plaintext := b"".join(pieces):
            self._protocol.data_received(plaintext)
        if has_close_notify:
            self.eof_received()

    def eof_received(self) -> bool:
        """Handle close_notify or the end of the TCP stream. Close, unless the protocol will do so later."""
        if self._is_closing:
            self._tcp.close()
        elif not self._eof_received:
            self._eof_received = True
            if not self._protocol.eof_received():
                self.close()
        return True

    def pause_writing(self) -> None:
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        self._protocol.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        self._is_closing = True
        if self._close_timer is not None:
            self._close_timer.cancel()
        protocol = self._protocol
        self._protocol = _DETACHED
        protocol.connection_lost(exc)

    # --- transport interface, called by the application protocol ------------------------------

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
        for chunk in _split_into_records(data):
            if self.is_closing():
                return
            self._session.ssl.write(chunk)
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
        if self._eof_received:
            self._tcp.close()
            return
        self._tcp.write_eof()
        self._tcp.resume_reading()
        self._close_timer = asyncio.get_running_loop().call_later(
            limits.TLS_CLOSE_MS / 1_000, self._tcp.close
        )

    def abort(self) -> None:
        self._is_closing = True
        self._tcp.abort()

    def _send_close_notify(self) -> None:
        if self._is_closing:
            return
        self._is_closing = True
        with suppress(ssl.SSLError):  # `unwrap` raises because the client's close_notify hasn't arrived yet.
            self._session.ssl.unwrap()
        self._send_ciphertext()

    def _send_ciphertext(self) -> None:
        outgoing = self._session.outgoing
        if outgoing.pending:
            self._tcp.write(outgoing.read())


def _split_into_records(data: _Data) -> list[_Data]:
    """Split data into chunks that each fit in one TLS record."""
    if len(data) <= RECORD_BYTES:
        return [data] if data else []
    view = memoryview(data)
    return [view[start : start + RECORD_BYTES] for start in range(0, len(view), RECORD_BYTES)]
