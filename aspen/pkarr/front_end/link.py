"""The node's end of the channel to one worker. It feeds PUTs and connections to the listeners."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Mapping
from typing import NamedTuple

import msgspec

from aspen.http.server.exchange import Exchange, Request
from aspen.http.server.heads import read_head
from aspen.http.server.listeners import Listener
from aspen.http.server.reply import Reply
from aspen.http.server.service import HttpService
from aspen.pkarr.front_end import messages
from aspen.pkarr.front_end.channel import Channel
from aspen.pkarr.front_end.tunnel import Tunnel, Tunnels
from aspen.transport.tcp.acceptor import Acceptor
from aspen.transport.tls.listener import TlsListener


class Port(NamedTuple):
    """One of the node's listeners, whose sockets the workers share."""

    acceptor: Acceptor
    http: Listener | None
    tls: TlsListener | None
    alpn: tuple[str, ...]


class Link:
    def __init__(
        self,
        sock: socket.socket,
        ports: Mapping[str, Port],
        on_started: Callable[[Link], None],
        on_report: Callable[[Link, messages.Report], None],
    ) -> None:
        self.channel = Channel(sock, msgspec.msgpack.Decoder(list[messages.ToNode]), self._on_message)
        self._ports = ports
        self._on_started = on_started
        self._on_report = on_report
        self._tunnels = Tunnels(self.channel)
        self.puts: dict[int, _WorkerExchange] = {}
        self._services = {name: port.http.create_service() for name, port in ports.items() if port.http}
        """A worker has its own limit on the requests in progress at each port."""
        self.has_started = False
        self.report: messages.Report | None = None
        """The latest report. The first one shows that the worker is accepting connections."""
        self.silent_polls = 0
        self.drained = asyncio.Event()

    def close(self) -> None:
        """Disconnect the worker's clients."""
        self.channel.close()
        self._tunnels.abort()
        for client in self.puts.values():
            client.mark_closed(may_be_reading=False)
        self.drained.set()

    def _on_message(self, message: messages.ToNode, sock: socket.socket | None) -> None:
        match message:
            case messages.Put():
                self._start_put(message)
            case messages.TunnelMessage():
                self._tunnels.receive(message)
            case messages.OpenTunnel():
                self._open_tunnel(message, sock)
            case messages.Handover() if sock is not None:
                self._ports[message.port].acceptor.adopt(sock, message.peer, message.proxy, message.received)
            case messages.ClientClosed() if message.put_id in self.puts:
                self.puts[message.put_id].mark_closed(may_be_reading=message.may_be_reading)
            case messages.Started():
                self.has_started = True
                self._on_started(self)
            case messages.Report():
                self.report = message
                self.silent_polls = 0
                self._on_report(self, message)
            case messages.Drained():
                self.drained.set()

    def _start_put(self, message: messages.Put) -> None:
        service = self._services[message.port]
        exchange = self.puts[message.put_id] = _WorkerExchange(service, self, message.put_id)
        exchange.host = message.host
        head = read_head(message.head)
        assert head is not None  # The worker has read it too.
        request = Request(head.method, head.target, head.headers, message.payload, exchange)
        request.received_s = message.received_s
        request.client = exchange
        request.verified_key = message.public_key
        request.expects_more = message.expects_more
        start = service.find_handling(request)
        assert start is not None  # A PUT has no streamed response.
        start()

    def _open_tunnel(self, message: messages.OpenTunnel, sock: socket.socket | None) -> None:
        listener = self._ports[message.port].tls
        assert listener is not None
        is_stopping = not listener.acceptor.listening_sockets
        if sock is None or is_stopping:
            self.channel.send(messages.Close(message.tunnel_id, is_abort=True))
            if sock is not None:
                sock.close()
            return
        # The node never reads or writes this socket. It asks the kernel about it: who owns the other end, and
        # whether the client is still there.
        extra = {
            "socket": sock,
            "sockname": sock.getsockname(),
            "peername": message.peer,
            "proxy": message.proxy,
            "sslcontext": listener.context(),
        }
        Tunnel(self._tunnels, message.tunnel_id, listener.make_protocol(message.alpn), extra).start()


class _WorkerExchange(Exchange):
    """The exchange and the `RequestClient` of a PUT whose connection is in the worker."""

    def __init__(self, service: HttpService, link: Link, put_id: int) -> None:
        super().__init__(service)
        self._link = link
        self._put_id = put_id
        self._has_closed = False
        self._may_be_reading = True

    def send_reply(self, reply: Reply) -> None:
        response = reply.serialize(self.response_headers)
        del self._link.puts[self._put_id]
        self._link.channel.send(messages.Answer(self._put_id, response))

    def is_closing(self) -> bool:
        return self._has_closed

    def mark_closed(self, *, may_be_reading: bool) -> None:
        self._has_closed = True
        self._may_be_reading = may_be_reading

    def is_gone(self) -> bool:
        return self._has_closed

    async def check(self) -> None:
        if not self._may_be_reading:
            raise ConnectionResetError("the client has disconnected: the write was not started")
