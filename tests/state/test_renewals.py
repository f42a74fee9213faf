"""The renewal journal defers writes, which must be invisible everywhere but on disk.

The oracle is an in-memory store, which has no journal and whose states are pinned by the golden digests.
"""

import random
import threading
import tracemalloc
from contextlib import suppress

import pytest

from aspen.base import limits
from aspen.errors import StorageFull
from aspen.pkarr.core.records import build_message
from aspen.state.commands import ClockRewind, encode_command
from aspen.state.level import CLUSTER_SETTING, RENEWAL_JOURNAL_LEVEL
from aspen.state.packets.commands import (
    PacketDelete,
    PacketPut,
    PacketReplace,
    PacketsEvict,
    PacketsExpire,
    PacketsFrom,
    PacketsPut,
)
from aspen.state.settings import SettingPut
from aspen.state.state_hash import hash_state
from aspen.state.store.chunks import Position, count_pairs, read_chunks
from aspen.state.store.renewals import merge, writer
from aspen.state.store.renewals.rows import JOURNAL_TABLE, read_extent
from aspen.state.store.schema import SCHEMA, SCHEMA_WITH_LOG, SCHEMA_WITH_RENEWALS, read_schema
from tests.support.driver.stopped_node import compact
from tests.support.real_node import set_limit
from tests.support.state.packet_state import State
from tests.support.state.signed_packets import KEY, A, put
from tests.support.state.stores import opened, rows
from tests.support.tiers import seeds

KEYS = [bytes([number]) * 32 for number in range(24)]
MESSAGES = [build_message(KEY, records) for records in ([A], ["@ A 192.0.2.2"], [])]


@pytest.fixture
def store(tmp_path):
    with opened(tmp_path) as store:
        yield store


@pytest.fixture
def small_journal(monkeypatch):
    """A merge begins after a few renewals, and takes many transactions."""
    small = {
        "MERGE_MIN_ROWS": 16,
        "MERGE_MAX_ROWS": 16,
        "JOURNAL_ROWS": 48,
        "MERGE_STEPS": 3,
        "MERGE_MIN_STEPS": 2,
        "BATCH_ROWS": 5,
        "INDEX_SEGMENT_ROWS": 7,
    }
    for name, value in small.items():
        set_limit(monkeypatch, f"RENEWAL_{name}", value)
    monkeypatch.setattr("aspen.state.store.durable_root.STORE_SYNC_MS", 1e9)
    monkeypatch.setattr("aspen.state.state_hash.HASH_BATCH_SLEEP_MS", 0)


def member(store=None, level=RENEWAL_JOURNAL_LEVEL):
    state = State(store)
    state.do(SettingPut(CLUSTER_SETTING, b"%d" % level))
    return state


def extent(store):
    with store.read() as txn:
        return read_extent(txn, store.tables)


def payload(timestamp_us, message=MESSAGES[0]):
    """Return a payload whose signature depends on the timestamp."""
    timestamp = timestamp_us.to_bytes(8, "big")
    return timestamp * 8 + timestamp + message


def renew_all(state, time_ms, keys=KEYS):
    for start in range(0, len(keys), limits.PKARR_PUT_BATCH):
        some = keys[start : start + limits.PKARR_PUT_BATCH]
        state.do(PacketsPut(tuple((key, payload(time_ms)) for key in some)), time_ms)


def exported(txn, tables):
    """Return the state as it is exported to other members and to backups."""
    chunks = list(filter(None, read_chunks(txn, tables, Position())))
    return chunks, count_pairs(txn, tables), hash_state(txn, tables)


def logical(store):
    with store.read() as txn:
        return exported(txn, store.tables)


def renewed_once(store, level=RENEWAL_JOURNAL_LEVEL):
    """Alice publishes at second 1, and renews at second 100."""
    state = member(store, level)
    state.do(put(1, A), 1_000)
    state.do(put(2, A), 100_000)
    return state


# --- the same state ------------------------------------------------------------------------------


def random_command(dice, step, time_ms):
    def packet():
        message = dice.choices(MESSAGES, weights=(30, 2, 1))[0]
        return dice.choice(KEYS), payload(100 + step - dice.choice((0, 0, 0, 1, 50)), message)

    commands = {
        PacketPut(*packet()): 10,
        PacketPut(*packet(), unless_after_us=90 + step): 2,
        PacketsPut(tuple(packet() for _ in range(dice.randint(2, 6)))): 10,
        PacketsFrom(PacketPut(*packet())): 4,
        PacketReplace(*packet(), payload(100 + step - dice.randrange(10))[:64]): 2,
        PacketDelete(dice.choice(KEYS)): 0.5,
        PacketsEvict(tuple(dice.sample(KEYS, 3))): 0.5,
        PacketsExpire(time_ms - dice.randrange(20), time_ms - dice.randrange(20), dice.randint(1, 4)): 2,
        ClockRewind(): 1,
    }
    return dice.choices(list(commands), list(commands.values()))[0]


def transaction(state, entries, *, aborts=False):
    """The results of (index, time, command) entries."""
    results = None
    with suppress(StorageFull), state.store.write() as txn:
        state.machine.begin(txn)
        results = [state.machine.apply(txn, at, ms, encode_command(command)) for at, ms, command in entries]
        state.machine.end(txn)
        if aborts:
            raise StorageFull("the disk is full")
    return results


def check_readers(state, oracle, now_ms):
    """Check that the pkarr relay, the DHT republisher and a DNS worker see the oracle's packets."""
    assert state.packets.payloads(b"", 99) == oracle.packets.payloads(b"", 99)
    state.now_ms = now_ms
    worker = state.moment(retention_ms=8)
    for key in KEYS:
        record = oracle.packets.get(key)
        is_served = record is not None and not record.tombstone and record.received_at_ms >= now_ms - 8
        assert state.packets.get(key) == record
        assert worker.packet_answers(key) == (record.answers if is_served else None)
    worker.release()


@pytest.mark.parametrize("seed", seeds(1, large=3))
def test_random_commands_give_the_oracles_state(tmp_path, small_journal, seed):
    """Transactions are aborted, the node restarts, and the clock stands still or goes back."""
    dice = random.Random(seed)
    oracle = member()
    with opened(tmp_path) as store:
        member(store)
    time_ms = 2_000_000
    step = 1
    for _restart in range(5):
        with opened(tmp_path) as store:
            state = State(store)
            for _ in range(60):
                entries = []
                for _ in range(dice.randint(1, 3)):
                    step += 1
                    time_ms += dice.choices((0, 1, 2, -6), weights=(10, 10, 5, 1))[0]
                    entries.append((step, time_ms, random_command(dice, step, time_ms)))
                if dice.random() < 0.03:
                    transaction(state, entries, aborts=True)
                assert transaction(state, entries) == transaction(oracle, entries)
                assert logical(store) == logical(oracle.store)
                if dice.random() < 0.3:
                    check_readers(state, oracle, time_ms)
            merged_rows = extent(store).first
    assert merged_rows > 100


@pytest.mark.parametrize("failing", ["commit", "step"])
@pytest.mark.parametrize("at", [0, 3, 6, 9])
@pytest.mark.parametrize("capacity", [16, 48], ids=["journal full", "journal has room"])
def test_aborted_merge_loses_nothing(store, small_journal, monkeypatch, failing, at, capacity):
    def fail(*_):
        raise StorageFull("the disk is full")

    monkeypatch.setattr(writer, "RENEWAL_JOURNAL_ROWS", capacity)
    state = member(store)
    oracle = member()
    for each in (state, oracle):
        renew_all(each, 2_000_000, KEYS[:16])
        renew_all(each, 2_000_001, KEYS[:15])
    for step in range(60):
        entries = [(100 + step, 2_000_002 + step, PacketPut(KEYS[15], payload(3_000_000 + step)))]
        if step == at:
            with monkeypatch.context() as patch:
                if failing == "step":
                    patch.setattr(merge, "read_rows", fail)
                    patch.setattr(merge.Merge, "_write_value", fail)
                    patch.setattr(merge, "delete_stale_age", fail)
                transaction(state, entries, aborts=True)
        transaction(state, entries)
        transaction(oracle, entries)
    assert extent(store).first >= 16
    assert logical(store) == logical(oracle.store)


def test_readers_do_not_see_aborted_renewals(store):
    state = member(store)
    renew_all(state, 2_000_000)
    renewals = PacketsPut(tuple((key, payload(2_000_001)) for key in KEYS))
    transaction(state, [(9, 2_000_001, renewals)], aborts=True)
    renew_all(state, 2_000_002, KEYS[1:2])
    assert [state.packets.get(key).timestamp_us for key in KEYS[:2]] == [2_000_000, 2_000_002]


def test_long_read_keeps_its_version(store, small_journal):
    state = member(store)
    renew_all(state, 2_000_000)
    renew_all(state, 2_000_001, KEYS[:10])
    expected = logical(store)
    with store.read() as txn:
        for later_ms in range(2, 12):
            renew_all(state, 2_000_000 + later_ms)
        assert exported(txn, store.tables) == expected


def test_snapshot_resumes_after_any_chunk(store, monkeypatch):
    monkeypatch.setattr("aspen.state.store.chunks.SNAPSHOT_CHUNK_BYTES", 300)
    state = member(store)
    renew_all(state, 2_000_000)
    renew_all(state, 2_000_001, KEYS[::2])
    with store.read() as txn:
        chunks = list(filter(None, read_chunks(txn, store.tables, Position())))
        for chunk in chunks:
            rest = filter(None, read_chunks(txn, store.tables, chunk.end))
            assert list(rest) == chunks[chunk.sequence + 1 :]


def test_concurrent_reader_never_goes_back(store, small_journal):
    state = member(store)
    renew_all(state, 2_000_000)
    committed_ms = 2_000_000

    def write():
        nonlocal committed_ms
        for time_ms in range(2_000_001, 2_000_300):
            renew_all(state, time_ms, KEYS[:3])
            committed_ms = time_ms

    writer = threading.Thread(target=write)
    writer.start()
    try:
        while writer.is_alive():
            at_least_ms = committed_ms
            record = state.packets.get(KEYS[0])
            assert record.received_at_ms >= at_least_ms
            assert record.payload == payload(record.received_at_ms)
    finally:
        writer.join()
    assert committed_ms == 2_000_299


# --- readers -------------------------------------------------------------------------------------


def test_renewal_leaves_the_packets_table_alone(store):
    state = member(store)
    state.do(put(1, A), 2_000_000)
    before = rows(store, ["packets"])
    state.do(put(2, A), 2_000_001)
    assert rows(store, ["packets"]) == before
    assert state.packets.get(KEY).timestamp_us == 2


def test_renewal_shortly_before_expiry_is_written_in_place(store):
    state = member(store)
    state.do(put(1, A), 1_000)
    state.do(put(2, A), 1_001 + writer.RENEWAL_DEFER_AGE_MS)
    assert extent(store).end == 0


def test_changed_records_are_written_in_place(store):
    state = renewed_once(store)
    changed = put(3, "@ A 192.0.2.2")
    state.do(changed)
    assert rows(store, ["packets"])["packets"][KEY].endswith(changed.payload)
    assert state.packets.get(KEY).payload == changed.payload


@pytest.mark.parametrize(("now_ms", "is_served"), [(150_000, True), (150_001, False)])
def test_dns_counts_retention_from_the_renewal(store, now_ms, is_served):
    state = renewed_once(store)
    state.now_ms = now_ms
    assert (state.answers(retention_ms=50_000) is not None) is is_served
    assert (state.moment(retention_ms=50_000).packet_answers(KEY) is not None) is is_served


@pytest.mark.parametrize(("now_ms", "is_served"), [(101_000, True), (999_000, False)])
def test_strict_ttl_counts_from_the_renewal(store, now_ms, is_served):
    state = renewed_once(store)
    state.now_ms = now_ms
    assert (state.answers(strict_ttl=True) is not None) is is_served


def test_renewal_during_a_clock_rewind_shortens_the_life(store):
    """The rewind has not reached the last key yet, whose stored time is still in the future."""
    keys = [number.to_bytes(32, "big") for number in range(limits.CLOCK_REWIND_BATCH + 1)]
    state = member(store)
    renew_all(state, 9_000_000, keys)
    state.do(ClockRewind(), 1_000)
    state.do(PacketPut(keys[-1], payload(9_000_001)), 1_000)
    state.now_ms = 60_000
    assert state.moment(retention_ms=50_000).packet_answers(keys[-1]) is None


def test_expiry_spares_a_renewed_packet(store):
    state = renewed_once(store)
    assert state.do(PacketsExpire(100_000, 0, 10)).removed == 0
    assert not state.packets.has_expired(100_000, 0)
    assert state.do(PacketsExpire(100_001, 0, 10)).removed == 1


# --- bounds --------------------------------------------------------------------------------------


def test_journal_stays_short(store, small_journal, monkeypatch):
    monkeypatch.setattr(writer, "RENEWAL_MERGE_STEPS", 8)
    state = member(store)
    for step in range(300):
        renew_all(state, 2_000_000 + step, [KEYS[step % len(KEYS)]])
        assert len(rows(store, [JOURNAL_TABLE])[JOURNAL_TABLE]) <= 1.5 * writer.RENEWAL_MERGE_MAX_ROWS
        assert extent(store).stale_age_count <= extent(store).row_count


def test_journal_is_bounded_if_no_merge_ever_ends(tmp_path, small_journal):
    for step in range(writer.RENEWAL_JOURNAL_ROWS + 5):
        with opened(tmp_path) as store:
            renew_all(member(store), 2_000_000 + step, KEYS[:1])
            journal_rows = extent(store).row_count
    assert journal_rows == writer.RENEWAL_JOURNAL_ROWS + 1  # The last row cancels the pending renewal.


def test_index_forgets_merged_rows(store, small_journal, monkeypatch):
    monkeypatch.setattr(writer, "RENEWAL_MERGE_STEPS", 8)
    state = member(store)
    tracemalloc.start()
    try:
        for step in range(300):
            renew_all(state, 2_000_000 + step, KEYS[:4])
        snapshot = tracemalloc.take_snapshot().filter_traces([tracemalloc.Filter(True, "*/store/renewals/*")])
    finally:
        tracemalloc.stop()
    assert sum(trace.size for trace in snapshot.traces) < 30_000


def test_each_transaction_merges_a_bounded_part(store):
    keys = [number.to_bytes(32, "big") for number in range(writer.RENEWAL_MERGE_MIN_ROWS)]
    state = member(store)
    renew_all(state, 2_000_000, keys)
    renew_all(state, 2_000_001, keys[1:])
    transactions = 0
    while extent(store).first < len(keys):
        transactions += 1
        renew_all(state, 2_000_001 + transactions, keys[:1])
    steps = limits.RENEWAL_MERGE_MIN_STEPS + writer.RENEWAL_MERGE_STEPS
    assert transactions >= 2 * len(keys) / steps


def test_export_yields_while_it_indexes_and_skips(store, monkeypatch):
    monkeypatch.setattr(limits, "RENEWAL_BATCH_ROWS", len(KEYS))
    state = member(store)
    for step in range(11):
        renew_all(state, 2_000_000 + step)
    with store.read() as txn:
        assert list(read_chunks(txn, store.tables, Position())).count(None) >= 9 + 10


# --- other versions ------------------------------------------------------------------------------


def schema(store):
    with store.read() as txn:
        return read_schema(txn, store.tables["meta"])


def test_nothing_is_deferred_while_older_versions_may_return(store):
    renewed_once(store, RENEWAL_JOURNAL_LEVEL - 1)
    assert extent(store).end == 0
    assert schema(store) == SCHEMA


def test_journal_raises_the_schema(store):
    renewed_once(store)
    assert schema(store) == SCHEMA_WITH_RENEWALS


@pytest.mark.parametrize("read_only", [True, False])
def test_store_without_the_table_opens(tmp_path, read_only):
    with opened(tmp_path) as store:
        renewed_once(store, RENEWAL_JOURNAL_LEVEL - 1)
        with store.write() as txn:
            txn.drop(store.tables[JOURNAL_TABLE], delete=True)
    with opened(tmp_path, read_only=read_only) as store:
        assert State(store).packets.get(KEY).timestamp_us == 2


def test_compaction_merges_the_journal(tmp_path):
    with opened(tmp_path) as store:
        renewed_once(store)
        expected = logical(store)
    compact(tmp_path)
    with opened(tmp_path) as store:
        assert logical(store) == expected
        assert extent(store).end == 0
        assert schema(store) == SCHEMA_WITH_LOG
