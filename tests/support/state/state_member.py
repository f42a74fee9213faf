"""One member's keys, leases and packets. Tests read the underlying tables only through this module."""

from unittest.mock import Mock

from aspen.cluster.numbering import ROLLBACK_GAP
from aspen.kv.lease_expiry import LeaseClock
from aspen.state.commands import encode_command
from aspen.state.kv import reader, revisions
from aspen.state.kv.commands import KvSet
from aspen.state.kv.leases import LmdbLeases
from aspen.state.packets.events import LmdbPacketEvents
from aspen.state.packets.table import LmdbPackets, LmdbRecords, PacketClock
from tests.support.state.one_member import OneMember
from tests.support.state.signed_packets import put


def packet(timestamp_us, text="x"):
    return put(timestamp_us, f"@ TXT {text}")


class Member(OneMember):
    def __init__(self, store=None):
        super().__init__(store)
        kv = reader.LmdbKv(self.store)
        leases = LmdbLeases(self.store)
        self._kv = kv
        self.get = kv.get
        self.history = kv.state
        self.lease = leases.get
        self.keys_of = leases.keys
        self.timers = LeaseClock(leases)
        self.due = self.timers.collect_expired
        """What a leader of so many milliseconds proposes for leases, and whether it has more."""
        self.packet, self.packet_events = LmdbPackets(self.store).get, LmdbPacketEvents(self.store).page
        clock = PacketClock(lambda: self.time_ms, cutoff_ms=lambda: 0)
        self.answers = LmdbRecords(self.store, clock, strict_ttl=False).packet_answers

    def put(self, **pairs):
        return self.apply(KvSet(tuple((key.encode(), value.encode()) for key, value in pairs.items())))

    def replay(self, log, batch=100):
        """Apply (time, command or encoded command) pairs in batches, and return their results."""
        results = []
        for start in range(0, len(log), batch):
            with self.store.write() as txn:
                self.machine.begin(txn)
                for index, (time_ms, command) in enumerate(log[start : start + batch], start + 1):
                    data = command if isinstance(command, bytes) else encode_command(command)
                    results.append(self.machine.apply(txn, index, time_ms, data))
                self.machine.end(txn)
        return results

    def page(self, prefix=b"", after=None, limit=10_000, max_bytes=10**6, descending=False):
        return self._kv.scan(
            reader.prefix_range(prefix, after=after, descending=descending), limit, max_bytes
        )

    def pairs(self, start=b"", end=None, descending=False, revision=None):
        page = self._kv.scan(reader.KvRange(start, end, descending), 10_000, 10**6, revision=revision)
        return [(entry.key, entry.value) for entry in page.entries]

    def keys(self, prefix=b""):
        return [entry.key for entry in self.page(prefix).entries]

    def changes(self, after, limit=1_000, but=None):
        return self._kv.events(after, lambda key: key != but, limit, 10**6)

    def sizes(self, *tables):
        with self.store.read() as txn:
            return tuple(txn.stat(self.store.tables[name])["entries"] for name in tables)

    def steps_back(self, key, revision):
        """Return a key's value at an earlier revision, and the number of reads needed to find it."""
        with self.store.read() as txn:
            counted = Mock(wraps=txn)
            newest = txn.get(key, db=self.store.tables["kv"])
            return reader.stored_at(self.store, counted, key, revision, newest), counted.get.call_count

    def set_back(self):
        """Roll the state back as a restore would, and return the recorded gaps."""
        with self.store.write() as txn:
            start = self.index + ROLLBACK_GAP
            revisions.skip_lost_revisions(txn, self.store.tables, self.index, start)
            self.index = start
            return revisions.gaps(self.store, txn)
