"""A DNS over QUIC server on loopback, and a client that can violate the protocol."""

from collections import Counter, defaultdict

import dns.message
from aioquic.asyncio.client import connect
from aioquic.asyncio.protocol import QuicConnectionProtocol
from aioquic.quic.configuration import QuicConfiguration
from aioquic.quic.events import ConnectionTerminated, StreamDataReceived, StreamReset

from aspen.dns.cache.responder import Responder
from aspen.identity import Identity
from aspen.nameserver.connection_answers import MessageAnswers, Padding
from aspen.nameserver.doq import DoqServer
from aspen.transport.sockets import bind_udp
from tests.support.dns.dns_servers import query_for
from tests.support.dns.encrypted import ca_file, self_signed
from tests.support.dns.loopback import framed
from tests.support.waiting import eventually

QUERY = framed(query_for(id=0))


class Client(QuicConnectionProtocol):
    """Sends arbitrary data on any stream and records what it receives."""

    streams_allowed = property(lambda self: self.quic._remote_max_streams_bidi)
    octets_allowed = property(lambda self: self.quic._remote_max_data)
    got_retry = property(lambda self: self.quic._retry_count > 0)

    def __init__(self, quic, **options):
        super().__init__(quic, **options)
        self.quic = quic
        self.streams = defaultdict(bytes)
        self.ended = set()
        self.resets = {}
        self.closed_with = None

    def quic_event_received(self, event):
        if isinstance(event, StreamDataReceived):
            self.streams[event.stream_id] += event.data
            if event.end_stream:
                self.ended.add(event.stream_id)
        elif isinstance(event, StreamReset):
            self.resets[event.stream_id] = event.error_code
        elif isinstance(event, ConnectionTerminated):
            self.closed_with = event.error_code

    async def wait_closed(self):
        """Return immediately instead of waiting for the draining period."""

    def send(self, stream_id, data, *, end=True):
        self.quic.send_stream_data(stream_id, data, end)
        self.transmit()

    async def reply(self, stream_id):
        await eventually(lambda: stream_id in self.ended or self.closed_with is not None)
        data = self.streams[stream_id]
        assert data == framed(data[2:])
        return dns.message.from_wire(data[2:])

    async def ask(self, stream_id, query=QUERY):
        self.send(stream_id, query)
        return await self.reply(stream_id)

    async def closing_code(self):
        await eventually(lambda: self.closed_with is not None)
        return self.closed_with


class Doq:
    connections = property(lambda self: len(self.server.tracked))
    answered = property(lambda self: sum(len(client.ended) for client in self.clients))
    refused = property(lambda self: self.server.tracked.refused)
    closing_codes = property(lambda self: Counter(each.quic.closing_event.error_code for each in self.closed))

    def __init__(self, served, folder, host="127.0.0.1", defer=None):
        self.folder = folder
        answers = MessageAnswers(Responder(served.context), Padding.ALWAYS, defer=defer)
        self.server = DoqServer(answers, self_signed(folder), Identity.generate())
        self.port = self.server.listen(bind_udp(host, 0, 1)[0])[1]
        self.close = self.server.stop
        self.clients = []
        self.closed = []
        self.server._on_closed = self.closed.append

    def _new_client(self, quic, **options):
        self.clients.append(Client(quic, **options))
        return self.clients[-1]

    def client(self, alpn="doq", token=b"", **options):
        """Connect with a long idle timeout, so that only the server closes the connection."""
        trust = {"server_name": "localhost", "cafile": ca_file(self.folder)}
        options["configuration"] = QuicConfiguration(
            alpn_protocols=[alpn], idle_timeout=36_000, token=token, **trust
        )
        return connect("127.0.0.1", self.port, create_protocol=self._new_client, **options)
