"""A fake packet source in place of the DHT, and the node components that wait for it."""

import asyncio

from aspen.base.eventual import resolve
from aspen.dns.answer.lookup import AnswerContext, DnsSettings
from aspen.dns.answer.respond import DnsTransport, answer
from aspen.dns.cache.responder import Responder
from aspen.nameserver import dht_fallback as source
from aspen.nameserver.connection_answers import MessageAnswers, Padding
from aspen.nameserver.dht_answers import DhtAnswers, with_dht_lookups
from aspen.nameserver.dht_fallback import answer_with_lookups, uses_external_data
from aspen.state.packets.overdue import Choice
from tests.support.dns.dns_zones import MemoryZones
from tests.support.dns.packets import MemoryRecords

CLIENT = ("192.0.2.9", 1)
WAIT = "wait"


class FakePacketSource:
    """A source that serves `answers`. Lookups block until `open` is set, and fail if `fails` is set."""

    def __init__(self, answers, ours=(), zones=()):
        self.answers = answers
        self.fails = False
        self.looked_up = []
        self.cached_keys = set()
        self.served_keys = []
        self.overdue_keys = set()
        self.open = asyncio.Event()
        self.open.set()
        self.ours = MemoryRecords(dict(ours))
        self.records = source.FallbackPacketSource(self.ours, self)
        self.context = AnswerContext.build(self.records, DnsSettings(), MemoryZones(zones))
        self.responder = Responder(self.context)

    def choose(self, public_key, *, is_stored):
        if is_stored:
            self.served_keys.append(public_key)
            return Choice.REFRESH if public_key in self.overdue_keys else Choice.REPLICA
        if public_key not in self.cached_keys:
            return Choice.LOOK_UP
        return Choice.DHT if public_key in self.answers else Choice.REPLICA

    def found_answers(self, public_key):
        return self.answers[public_key]

    def start_refresh(self, public_key):
        self.overdue_keys.discard(public_key)

    async def refresh(self, public_key):
        self.looked_up.append(public_key)
        await self.open.wait()

    async def look_up(self, public_key, client):
        self.looked_up.append(public_key)
        await self.open.wait()
        if not self.fails:
            self.cached_keys.add(public_key)

    async def read(self, *keys, wait_ms=30_000):
        """Read the keys as one response would. Return their answers and whether any came from the source."""

        async def once():
            return [self.records.packet_answers(key) for key in keys], uses_external_data()

        return await answer_with_lookups(once, CLIENT, wait_ms)

    def deferred(self):
        async def stream(message, client, send):
            await send(answer(message, self.context, DnsTransport.TCP).message)

        return with_dht_lookups(stream)

    async def ask(self, query, transport, client=CLIENT):
        if transport == "datagram":
            return await DhtAnswers(self.responder, DnsSettings(), lambda: None, None).datagram(query, client)
        answers = MessageAnswers(self.responder, Padding.IF_REQUESTED, defer=self.deferred())
        return await resolve(answers.answer_with_wait(query, b"", client))

    def read_without_waiting(self, key, due=None):
        """Return the key's answers without blocking, or WAIT.

        If `due` is given, read as a UDP worker does. `due` holds the keys that are due for a check.
        """
        try:
            records = (
                self.records if due is None else source.ForwardingPacketSource(self.ours, due.__contains__)
            )
            return records.packet_answers(key)
        except source.UnknownKey as unknown:
            details = unknown.public_key, unknown.source, uses_external_data()
        assert details == (key, self if due is None else None, False)
        return WAIT
