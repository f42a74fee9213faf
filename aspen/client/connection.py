"""A blocking connection that carries one HTTP request, built on `http.client`."""

from __future__ import annotations

import select
import socket
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from functools import lru_cache
from threading import Event, Thread

from aspen.base.deferred import deferring
from aspen.base.happy_eyeballs import connect
from aspen.base.limits import CLIENT_RESPONSE_BYTES
from aspen.base.progress_deadline import ProgressDeadline
from aspen.client.calls import NodeCalls, NodeUrl, connect_error, tls_error
from aspen.errors import ClientError

with deferring("ssl", "calendar", "random"):
    import ssl
    from http.client import HTTPConnection, HTTPResponse, HTTPSConnection
    from http.client import HTTPException as HTTPException
    from http.client import IncompleteRead as IncompleteRead
    from http.client import RemoteDisconnected as RemoteDisconnected

_READ_BYTES = 262_144


@lru_cache(maxsize=1)
def _tls_context(_trust_store: object) -> ssl.SSLContext:
    """Load the trusted certificates only once, because that takes longer than a request."""
    return ssl.create_default_context()


class Connection:
    """Once it is open, its methods raise `OSError` or `HTTPException` if it breaks."""

    response: HTTPResponse

    def __init__(self, node: NodeCalls, base: NodeUrl, method: str) -> None:
        self._node = node
        self._base = base
        self._method = method
        self._tls = _tls_context(ssl.get_default_verify_paths()) if base.scheme == "https" else None
        netloc = base.authority
        self._http = HTTPSConnection(netloc, context=self._tls) if self._tls else HTTPConnection(netloc)
        self._resources = ExitStack()
        self._has_body = False
        self._extensible_deadline: ProgressDeadline | None = None

    def open(self, path: str, connect_timeout_s: float, idle_timeout_s: float | None) -> None:
        """Raises `ClientUnavailable`."""
        try:
            sock = connect([self._node.ip or self._http.host], self._http.port, connect_timeout_s)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, True)
            if self._tls is not None:
                sock = self._tls.wrap_socket(sock, server_hostname=self._http.host)
        except ssl.SSLError as error:
            raise tls_error(self._node, error) from None
        except TimeoutError:
            message = f"Connection timeout to host {self._base._replace(path=path)}"
            raise connect_error(self._node, OSError(message)) from None
        except OSError as error:
            raise connect_error(self._node, error) from None
        sock.settimeout(idle_timeout_s)
        self._http.sock = self._resources.enter_context(sock)
        self.response = self._resources.enter_context(HTTPResponse(sock, method=self._method))

    def close(self) -> None:
        self._resources.close()

    def abort(self) -> None:
        """Wake up the thread that is sending or receiving."""
        if self._http.sock is not None:
            with suppress(OSError):  # The socket is already closed.
                # The method of `SSLSocket` would turn off encryption while the thread may still be sending.
                socket.socket.shutdown(self._http.sock, socket.SHUT_RDWR)

    @contextmanager
    def enforcing(self, deadline: ProgressDeadline, *, may_extend: bool) -> Iterator[None]:
        """Raise `TimeoutError` at the deadline. A socket timeout would restart with every read."""
        self._extensible_deadline = deadline if may_extend else None
        finished = Event()
        Thread(target=self._abort_at, args=(deadline, finished)).start()
        try:
            yield
        except OSError, HTTPException:
            if time.monotonic() < deadline.at_s:
                raise
        finally:
            finished.set()
        if time.monotonic() >= deadline.at_s:  # Even without an error, the body may have been cut short.
            raise TimeoutError

    def _abort_at(self, deadline: ProgressDeadline, finished: Event) -> None:
        while (remaining_s := deadline.at_s - time.monotonic()) > 0:
            if finished.wait(remaining_s):
                return
        self.abort()

    def send(self, target: str, headers: Mapping[str, bytes], body: bytes | None) -> None:
        self._http.request(self._method, target, body, headers)

    def send_chunk(self, chunk: bytes) -> bool:
        """Send one chunk of a body, or an empty one to end it. Return False if the server wants no more.

        A node may reject an upload at any point, so this watches for a response (RFC 9112 §9.5).
        """
        sock = self._http.sock
        unsent = memoryview(b"%x\r\n%b\r\n" % (len(chunk), chunk))
        poller = select.poll()
        poller.register(sock, select.POLLIN | select.POLLOUT)
        timeout_s = sock.gettimeout()
        sock.setblocking(False)
        try:
            while unsent:
                [(_, events)] = poller.poll()
                with suppress(BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError):
                    if events & select.POLLIN:
                        self.response.fp.peek(1)  # This raises if only a TLS session ticket has arrived.
                        return False
                    unsent = unsent[sock.send(unsent) :]
        except OSError:
            return False  # The server may have responded before it closed the connection.
        finally:
            sock.settimeout(timeout_s)
        return True

    def read_head(self) -> None:
        self.response.begin()

    def read_part(self) -> bytes:
        """Return the next part of the response body, or nothing at its end."""
        response = self.response
        part = response.read1(_READ_BYTES)
        if self._extensible_deadline is not None:
            self._extensible_deadline.extend(len(part), time.monotonic())
        if part:
            self._has_body = True
        elif response.length:  # This is what remains of the announced length.
            raise IncompleteRead(part, response.length)
        elif response.length is None and not response.chunked and not self._has_body:
            # If the connection closes in the middle of the headers, `http.client` reports an empty body.
            raise IncompleteRead(part)
        return part

    def read_body(self) -> bytes:
        """Read the whole response body. Raises `ClientError` if it exceeds the size limit."""
        body = bytearray()
        while len(body) + (self.response.length or 0) <= CLIENT_RESPONSE_BYTES:
            part = self.read_part()
            if not part:
                return bytes(body)
            body += part
        raise ClientError(self.response.status, "answer_too_large", "the node's response is too large")
