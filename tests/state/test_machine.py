"""The state machine is deterministic, regardless of batching, clocks or store.

Commands from future versions are never skipped or misinterpreted.
"""

from typing import get_args

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from aspen.base.limits import DNS_CHANGE_RING_SIZE
from aspen.errors import StorageError
from aspen.state.commands import Command, Rejected, encode_command
from aspen.state.kv.commands import KvDelete, KvSet, KvTxn, TxnPut
from aspen.state.level import CLUSTER_SETTING, LEVELS, check_level, cluster_level
from aspen.state.packets.commands import PacketOutcome, PacketPut, PacketResult
from aspen.state.settings import LmdbSettings, SettingPut
from aspen.state.state_hash import hash_state
from aspen.state.store.environment import TABLES
from tests.support.state.signed_packets import KEY
from tests.support.state.state_member import Member, packet
from tests.support.state.stores import opened, put, rows
from tests.support.state.stores import store as store

SET = KvSet(((b"k", b"v"),))


@pytest.mark.parametrize("batch", [1, 5])
def test_newest_packet_wins_and_larger_message_breaks_ties(store, batch):
    packets = [packet(20, "m"), packet(10, "z"), packet(20, "a"), packet(20, "z"), packet(20, "z")]
    outcomes = [PacketOutcome[name] for name in ("STORED", "OLDER", "OLDER", "STORED", "IDENTICAL")]
    results = Member(store).replay(list(enumerate(packets, 1)), batch)
    assert results == [PacketResult(each, 20) for each in outcomes]
    record = Member(store).packet(KEY)
    assert (record.timestamp_us, record.received_at_ms) == (20, 5)
    assert [key[1:9] for key in rows(store)["packets_by_age"]] == [(5).to_bytes(8, "big")]


def test_only_dns_visible_changes_advance_the_generation(store):
    member = Member(store)
    assert member.answers(KEY) is None
    commands = packet(5), packet(5), packet(4), SET, packet(6)
    for command, seen in zip(commands, (True, False, False, False, True), strict=True):
        member.apply(command)
        assert member.dns_changed == seen
        assert member.answers(KEY)


@pytest.mark.parametrize("count", [DNS_CHANGE_RING_SIZE, DNS_CHANGE_RING_SIZE + 1])
def test_changed_packets_are_listed_up_to_a_limit(count):
    member = Member()
    payload = packet(1).payload
    keys = {number.to_bytes(32, "big") for number in range(count)}
    member.apply(*(PacketPut(key, payload) for key in keys))
    assert member.machine.take_dns_changes() == (keys if count == DNS_CHANGE_RING_SIZE else None)
    assert member.machine.take_dns_changes() == set()


def test_time_never_goes_back(store):
    Member(store).replay([(1_000, packet(1)), (400, packet(2))], 1)
    assert Member(store).packet(KEY).received_at_ms == 1_000


def test_invalid_committed_command_changes_nothing(store):
    before = rows(store, TABLES)
    results = Member(store).replay([(0, b""), (0, b"\xc1"), (0, KvSet(())), (0, KvDelete((b"",)))])
    assert all(isinstance(result, Rejected) for result in results)
    assert rows(store, TABLES) == before


NEWER = {
    "a kind of its own": [79, b"x"],
    "one more field": [*msgspec.msgpack.decode(encode_command(SET)), 0, 0, 0, 0, 0],
    "a new operation inside": [21, [], [[99, b"k"]], []],
    "one more field inside": [21, [], [[2, b"k", b"v", 0, 0, 0, 0]], []],
}


@pytest.mark.parametrize("what", NEWER)
def test_command_from_a_newer_version_halts(what, store):
    before = rows(store)
    with pytest.raises(StorageError, match=r"log index 2 contains a command .* start the newer version"):
        Member(store).replay([(0, SET), (0, msgspec.msgpack.encode(NEWER[what]))])
    assert rows(store) == before  # the whole transaction was rolled back


def parts(kind):
    """Return every struct type that can appear in a command."""
    for argument in get_args(kind):
        yield from parts(argument)
    if isinstance(kind, type) and issubclass(kind, msgspec.Struct):
        yield kind
        for field in msgspec.structs.fields(kind):
            yield from parts(field.type)


def test_command_structs_reject_unknown_fields():
    found = set(parts(Command))
    assert {KvTxn, TxnPut, SettingPut} <= found
    assert [kind for kind in found if not kind.__struct_config__.forbid_unknown_fields] == []
    assert set(LEVELS) <= set(get_args(Command))


def test_old_version_rejects_newer_state(store):
    stored = LmdbSettings(store)
    check_level(stored)
    put(store, CLUSTER_SETTING.encode(), b"3", "settings")
    assert cluster_level(stored) == 3
    check_level(stored, own=3)
    with pytest.raises(StorageError, match=r"feature level 3, but .* supports only level 2"):
        check_level(stored, own=2)


KEYS = st.sampled_from([b"a", b"ab", b"b", b"b\x00", b"\xff", b"_system:no", b""])
COMMANDS = st.one_of(
    st.builds(packet, st.integers(1, 5), st.sampled_from("xy")),
    st.builds(KvSet, st.lists(st.tuples(KEYS, st.binary(max_size=3)), min_size=1, max_size=3).map(tuple)),
    st.builds(KvDelete, st.lists(KEYS, min_size=1, max_size=3).map(tuple)),
)
PREFIXES = st.sampled_from([b"", b"a", b"b", b"\xff"])
AFTERS = st.sampled_from([None, b"a", b"ab", b"\xff"])


@settings(max_examples=60)
@given(
    script=st.lists(st.tuples(st.integers(0, 50), COMMANDS), max_size=25),
    batches=st.tuples(st.integers(1, 6), st.integers(1, 25)),
    scans=st.lists(st.tuples(PREFIXES, AFTERS, st.integers(1, 4), st.integers(1, 8)), max_size=5),
)
def test_equal_logs_give_equal_state_in_any_store_and_batches(tmp_path_factory, script, batches, scans):
    def outcome(store, batch):
        results = Member(store).replay(script, batch)
        with store.read() as txn:
            digest = hash_state(txn, store.tables)
        return results, digest, rows(store), [Member(store).page(*scan) for scan in scans]

    with opened(tmp_path_factory.mktemp("state")) as disk:
        assert outcome(disk, batches[0]) == outcome(Member().store, batches[1])


def test_cursor_behaves_like_lmdbs():
    store = Member().store
    table = store.tables["kv"]
    with store.write() as txn:
        cursor = txn.cursor(db=table)
        assert not cursor.first()
        assert not cursor.last()
        assert cursor.item() == (b"", b"")
        for key in (b"b", b"a", b"c"):
            txn.put(key, key * 2, db=table)
        assert cursor.last()
        assert cursor.item() == (b"c", b"cc")
        assert cursor.set_range(b"aa")
        assert cursor.key() == b"b"
        assert [cursor.next() for _ in range(2)] == [True, False]
        assert [txn.delete(b"b", db=table) for _ in range(2)] == [True, False]
        assert txn.stat(table)["entries"] == 2
        assert [key for key, _ in txn.cursor(db=table)] == [b"a", b"c"]
