"""Blocking clients for each DNS transport. They run on a lab host, and return the raw reply."""

import http.client
import socket
import ssl
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress

from aioquic.quic.configuration import QuicConfiguration
from aioquic.quic.connection import QuicConnection
from aioquic.quic.events import StreamDataReceived

from tests.support.dns.loopback import framed
from tests.support.lab.lab import Host

Exchange = Callable[[bytes], bytes]
TIMEOUT_S = 30


class DnsClients:
    """Opens connections from one host. `stack` closes them. Certificates are not verified."""

    def __init__(self, host: Host, stack: ExitStack) -> None:
        self._host = host
        self._stack = stack

    def _connect(self, address: tuple[str, int], kind: int = socket.SOCK_STREAM) -> socket.socket:
        sock = self._stack.enter_context(self._host.open_socket(kind))
        sock.settimeout(TIMEOUT_S)
        sock.connect(address)
        if kind == socket.SOCK_STREAM:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return sock

    def _connect_tls(self, address: tuple[str, int]) -> socket.socket:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        return self._stack.enter_context(context.wrap_socket(self._connect(address)))

    def udp(self, address: tuple[str, int]) -> Exchange:
        sock = self._connect(address, socket.SOCK_DGRAM)

        def exchange(query: bytes) -> bytes:
            sock.send(query)
            return sock.recv(65_535)

        return exchange

    def tcp(self, address: tuple[str, int]) -> Exchange:
        return self._over_stream(self._connect(address))

    def tls(self, address: tuple[str, int]) -> Exchange:
        return self._over_stream(self._connect_tls(address))

    def _over_stream(self, sock: socket.socket) -> Exchange:
        reader = self._stack.enter_context(sock.makefile("rb"))

        def exchange(query: bytes) -> bytes:
            sock.sendall(framed(query))
            return reader.read(int.from_bytes(reader.read(2)))

        return exchange

    def https(self, address: tuple[str, int], headers: dict[str, str] | None = None) -> Exchange:
        return self._over_http(self._connect_tls(address), headers)

    def http(self, address: tuple[str, int]) -> Exchange:
        return self._over_http(self._connect(address))

    def _over_http(self, sock: socket.socket, headers: dict[str, str] | None = None) -> Exchange:
        headers = {"Content-Type": "application/dns-message"} | (headers or {})
        connection = http.client.HTTPConnection(*sock.getpeername())
        connection.sock = sock

        def exchange(query: bytes) -> bytes:
            connection.request("POST", "/dns-query", query, headers)
            response = connection.getresponse()
            body = response.read()
            assert response.status == 200, body
            return body

        return exchange

    def quic(self, address: tuple[str, int]) -> Exchange:
        sock = self._connect(address, socket.SOCK_DGRAM)
        sock.settimeout(0.02)  # The connection's timers run at least this often.
        quic = QuicConnection(
            configuration=QuicConfiguration(alpn_protocols=["doq"], verify_mode=ssl.CERT_NONE)
        )
        quic.connect(address, time.monotonic())

        def exchange(query: bytes) -> bytes:
            quic.send_stream_data(quic.get_next_available_stream_id(), framed(query), end_stream=True)
            received = b""
            deadline = time.monotonic() + TIMEOUT_S
            while (now := time.monotonic()) < deadline:
                if now >= (quic.get_timer() or deadline):
                    quic.handle_timer(now)
                for datagram, _ in quic.datagrams_to_send(now):
                    sock.send(datagram)
                with suppress(TimeoutError):
                    quic.receive_datagram(sock.recv(65_535), address, time.monotonic())
                for event in iter(quic.next_event, None):
                    if isinstance(event, StreamDataReceived):
                        received += event.data
                        if event.end_stream:
                            return received[2:]
            raise TimeoutError("no reply over QUIC")

        return exchange
