"""A cluster member that counts its reads from the store."""

from aspen.dns.answer.lookup import AnswerContext, DnsSettings
from aspen.dns.answer.respond import DnsTransport, answer
from aspen.dns.cache.responder import Responder
from aspen.nameserver.udp_answers import UdpAnswers, WorkerMetric
from aspen.state.store.memory import MemoryCursor, MemoryStore, MemoryTxn
from aspen.state.zones.commands import ZoneCreate
from aspen.state.zones.reader import LmdbZones, SharedSnapshotZones
from aspen.state.zones.view_reader import ViewReader
from tests.support.dns.cached_replies import decoded
from tests.support.dns.dns_servers import query_for
from tests.support.dns.dns_zones import creation, wire
from tests.support.dns.packets import MemoryRecords
from tests.support.state.one_member import OneMember

CLIENT = bytes((192, 0, 2, 1))


class CountingCursor(MemoryCursor):
    def set_range(self, key):
        CountingTxn.reads += 1
        return super().set_range(key)


class CountingTxn(MemoryTxn):
    reads = 0

    def __init__(self, commits):
        self._commits = commits

    def id(self):
        return self._commits

    def cursor(self, db):
        return CountingCursor(db)

    def get(self, key, default=None, db=None):
        CountingTxn.reads += 1
        return super().get(key, default, db)


class CountingStore(MemoryStore):
    """Counts the reads that happen outside of commands."""

    commits = 0

    def write(self):
        self.commits += 1
        return super().write()

    def read(self):
        return CountingTxn(self.commits)

    begin = read


class Member(OneMember):
    """A store that commands are applied to, and a UDP worker's answer path on top of it."""

    def __init__(self, zones=0):
        super().__init__(CountingStore())
        self.moment = SharedSnapshotZones(self.store)
        self.views = ViewReader(self.moment, is_shared=True)
        self.context = AnswerContext.build(
            MemoryRecords(), DnsSettings(), self.moment, view_source=self.views
        )
        self.answers = UdpAnswers(Responder(self.context, is_notified=True))
        model = creation("z.", "www A 192.0.2.1")
        for apex in (wire(f"z{number}.example.") for number in range(zones)):
            records = tuple(record._replace(owner=record.owner[:-3] + apex) for record in model.records)
            self.apply(ZoneCreate(apex, model.settings, records))
        self.change()

    def change(self, *commands):
        """Apply the commands and take a new snapshot, as a worker does when it is notified."""
        self.apply(*commands)
        self.moment.release()
        self.views.release()
        self.answers.responder.changes.expire()
        self.context.reload_origins()

    def ask(self, query):
        """Send the query twice, and check both replies against a fresh view without caches."""
        context = AnswerContext.build(MemoryRecords(), DnsSettings(), LmdbZones(self.store))
        expected = answer(query, context, DnsTransport.UDP, CLIENT).message
        for _ in range(2):
            assert decoded(self.answers.reply_to(query, CLIENT)) == decoded(expected), query
        return expected

    def reads(self, name):
        """Return the number of store reads needed to answer a query for `name`."""
        before = CountingTxn.reads
        assert self.answers.reply_to(query_for(name), CLIENT) is not None
        assert not self.answers.event_counts[WorkerMetric.FAILURES]
        return CountingTxn.reads - before
