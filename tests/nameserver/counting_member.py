"""A cluster member that counts its reads from the store."""

from aspen.dns.answer.lookup import AnswerContext, DnsSettings
from aspen.dns.answer.respond import DnsTransport, answer
from aspen.nameserver.udp_answers import UdpAnswers, WorkerMetric
from aspen.state.store.memory import MemoryStore, MemoryTxn
from aspen.state.zones.commands import ZoneCreate
from aspen.state.zones.reader import LmdbZones, SharedSnapshotZones
from tests.support.dns.dns_servers import query_for
from tests.support.dns.dns_zones import creation, wire
from tests.support.dns.packets import MemoryRecords
from tests.support.state.one_member import OneMember

CLIENT = bytes((192, 0, 2, 1))


class CountingTxn(MemoryTxn):
    reads = 0

    def get(self, key, default=None, db=None):
        CountingTxn.reads += 1
        return super().get(key, default, db)


class CountingStore(MemoryStore):
    """Counts the reads that happen outside of commands."""

    def read(self):
        return CountingTxn()

    begin = read


class Member(OneMember):
    """A store that commands are applied to, and a UDP worker's answer path on top of it."""

    def __init__(self, zones=0):
        super().__init__(CountingStore())
        self.moment = SharedSnapshotZones(self.store)
        self.context = AnswerContext.build(MemoryRecords(), DnsSettings(), self.moment)
        self.answers = UdpAnswers(self.context)
        model = creation("z.", "www A 192.0.2.1")
        for apex in (wire(f"z{number}.example.") for number in range(zones)):
            records = tuple(record._replace(owner=record.owner[:-3] + apex) for record in model.records)
            self.apply(ZoneCreate(apex, model.settings, records))
        self.change()

    def change(self, *commands):
        """Apply the commands and invalidate the caches, as a worker does when it is notified."""
        self.apply(*commands)
        self.moment.release()
        self.answers.invalidate_zones(origins_changed=self.context.reload_origins())

    def ask(self, query):
        """Send the query twice, and check both replies against a fresh view without caches."""
        context = AnswerContext.build(MemoryRecords(), DnsSettings(), LmdbZones(self.store))
        expected = answer(query, context, DnsTransport.UDP, CLIENT).message[2:]
        assert [self.answers.reply_to(query, CLIENT) for _ in range(2)] == [expected] * 2, query
        return expected

    def reads(self, name):
        """Return the number of store reads needed to answer a query for `name`."""
        before = CountingTxn.reads
        assert self.answers.reply_to(query_for(name), CLIENT) is not None
        assert not self.answers.event_counts[WorkerMetric.FAILURES]
        return CountingTxn.reads - before
