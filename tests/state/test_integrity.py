"""The store can tell whether it is intact, and a damaged one is salvaged or refused before LMDB sees it."""

import errno
import os
import random
import re
import shutil
from contextlib import closing
from unittest.mock import Mock

import pytest

from aspen.cluster.offline import compact_store, stopped_node
from aspen.errors import StorageError, StoreDamaged
from aspen.raft.core.messages import Entry, HardState
from aspen.raft.core.roster import Member, Roster
from aspen.raft.shell.storage import RaftStorage
from aspen.state.store.chunks import Position, read_chunks, read_verified_chunks
from tests.support.state.disk_damage import (
    BLOCK,
    at_startup,
    damage_at,
    data_file,
    flip_bit,
    overwrite,
    restarts_after_failure,
    truncate,
    zero_block,
)
from tests.support.state.stores import opened, put, rows
from tests.support.tiers import scaled, seeded

PAIRS = {b"key-%04d" % number: b"value-%04d" % number for number in range(600)} | {b"large": b"x" * 9_000}
VOTE = HardState(3, 1, 0)


def create(data_dir, member_count=1):
    members = tuple(
        Member(number, bytes([number]) * 32, (), b"c" * 16) for number in range(1, member_count + 1)
    )
    with opened(data_dir) as store:
        log = RaftStorage(store)
        log.claim(1, members[0].endpoint_id)
        log.write(VOTE, [Entry(3, 1, data=b"acknowledged")])
        with store.write() as txn:
            log.put_roster(txn, Roster(members=members))
            txn.put(b"token", b"a secret", db=store.tables["settings"])
            for key, value in PAIRS.items():
                txn.put(key, value, db=store.tables["kv"])
    return data_dir


@pytest.fixture
def single(tmp_path):
    return create(tmp_path / "single")


@pytest.fixture
def member(tmp_path):
    return create(tmp_path / "member", member_count=3)


@pytest.fixture
def as_if_large(monkeypatch):
    monkeypatch.setattr("aspen.cluster.store_check.STORE_STARTUP_SCAN_BYTES", 0)


def assert_same_member(store):
    log = RaftStorage(store)
    assert (log.node.node_id, len(log.roster.members), log.hard_state) == (1, 3, VOTE)
    assert log.entries(1, 2, 0)[0].data == b"acknowledged"


def test_no_kind_of_write_causes_a_verdict(tmp_path):
    dice = random.Random(seeded(1))
    keys = [dice.randbytes(dice.choice((1, 8, 33, 511))) for _ in range(500)]
    with opened(tmp_path) as store:
        for _ in range(scaled(60, large=1_000)):
            table = store.tables[dice.choice(("kv", "packets"))]
            with closing(store.pin()) as earlier:
                with store.write() as txn:
                    for key in dice.sample(keys, dice.choice((1, 200))):
                        value = dice.randbytes(dice.choice((0, 5, 200, 9_000)))
                        txn.put(
                            key, value, db=table, overwrite=dice.random() < 0.8, append=dice.random() < 0.1
                        )
                        txn.delete(dice.choice(keys), db=table)
                    if dice.random() < 0.1:
                        txn.drop(table, delete=False)
                store.sync()
                assert earlier.read_all().verdict() is None


@pytest.mark.parametrize("is_deleted", [False, True])
def test_replacing_a_damaged_row_hides_nothing_until_it_is_accepted(single, as_if_large, is_deleted):
    damage_at(single, b"value-0300")
    with opened(single) as store:
        with store.write() as txn:
            if is_deleted:
                txn.delete(b"key-0300", db=store.tables["kv"])
            txn.put(b"key-0300", b"value-0300", db=store.tables["kv"])
        assert "data.mdb is damaged" in store.scan().reason
    with at_startup(single) as store:
        assert store.integrity.damage.is_readable
        store.accept()
        assert store.integrity.damage is None
    with opened(single) as store:
        assert store.scan() is None


def test_wrong_key_in_a_branch_page_is_found_and_costs_no_row(single):
    data = data_file(single).read_bytes()
    branch_page = next(at for at in range(0, len(data), BLOCK) if data[at + 10 : at + 12] == b"\1\0")
    in_branch = data.rindex(b"key-", branch_page, branch_page + BLOCK)
    separator = data[in_branch : in_branch + 8]
    overwrite(data_file(single), in_branch + 7, b"~")
    with opened(single) as store:
        assert rows(store)["kv"] == PAIRS
        with store.read() as txn:
            assert txn.get(separator, db=store.tables["kv"]) is None
        assert "lookups can't find" in store.scan().reason
    with at_startup(single) as store:
        assert store.scan() is None
        assert rows(store)["kv"] == PAIRS


def test_member_survives_damage_anywhere_in_the_description_of_a_table(member, tmp_path):
    data = data_file(member).read_bytes()
    node_end = b"\2\0\2\0kv"  # The flags and the key of the table's row in the list of tables.
    descriptions = [found.end() for found in re.finditer(node_end, data)]
    assert descriptions
    for offset in range(48):
        copy = shutil.copytree(member, tmp_path / "copy")
        for start in descriptions:  # Free pages have older copies.
            flip_bit(data_file(copy), start + offset, 0)
        with at_startup(copy) as store:
            assert_same_member(store)
            assert store.integrity.damage or rows(store)["kv"] == PAIRS
        shutil.rmtree(copy)


def test_member_survives_any_damage_and_knows_if_its_rows_are_wrong(member, tmp_path):
    dice = random.Random(seeded(2))
    for _ in range(scaled(30, large=1_000)):
        copy = shutil.copytree(member, tmp_path / "copy")
        path = data_file(copy)
        # Page headers and the first nodes, which are at the end of a page, are the most delicate parts.
        in_page = dice.choice((dice.randrange(24), dice.randrange(BLOCK), BLOCK - 1 - dice.randrange(200)))
        offset = dice.randrange(0, path.stat().st_size, BLOCK) + in_page
        if dice.random() < 0.8:
            flip_bit(path, offset, dice.randrange(8))
        else:
            dice.choice((zero_block, truncate))(path, offset)
        with at_startup(copy) as store:
            assert_same_member(store)
            verdict = store.integrity.damage
            with store.write() as txn:
                found = {key: txn.get(key, db=store.tables["kv"]) for key in PAIRS}
                assert verdict or found == rows(store)["kv"] == PAIRS
                for table in store.tables.values():
                    txn.put(b"new", b"row", db=table)
            assert store.scan() == verdict
        shutil.rmtree(copy)


def test_single_node_starts_on_the_readable_rows_and_deletes_nothing(single):
    damage_at(single, b"value-0300", zero_block)
    original = data_file(single).read_bytes()
    for _ in range(2):
        with at_startup(single) as store:
            assert store.integrity.damage.has_lost_rows
            assert 400 < len(rows(store)["kv"]) < 600
    assert (single / "damaged-store" / "data.mdb").read_bytes() == original


def test_nothing_is_served_without_the_settings(single, member):
    for data_dir in (single, member):
        damage_at(data_dir, b"a secret", zero_block)
    with pytest.raises(StoreDamaged, match=r"data\.mdb is damaged.*aspen cluster restore"):
        at_startup(single)
    with at_startup(member) as store:
        assert store.integrity.damage.is_empty
        assert not any(rows(store).values())


def test_length_of_a_large_store_is_checked(single, as_if_large):
    truncate(data_file(single), 3 * BLOCK)
    with pytest.raises(StoreDamaged, match="truncated"):
        at_startup(single)


def test_large_store_is_scanned_at_startup_only_after_a_crash(single, as_if_large):
    damage_at(single, b"value-0300")
    with at_startup(single) as store:
        assert store.integrity.damage is None
    (single / "crash").write_text("Fatal Python error: Aborted")
    with at_startup(single) as store:
        assert store.integrity.damage is not None


def test_failures_lead_to_a_bounded_number_of_restarts(single, member):
    assert not restarts_after_failure(member)
    for data_dir in (single, member):
        damage_at(data_dir, b"value-0300")
    assert restarts_after_failure(member)
    for data_dir in (single, member):
        with pytest.raises(StoreDamaged, match="aspen cluster restore"):
            restarts_after_failure(data_dir)


def test_unrelated_or_late_failure_costs_no_rows(single, member, as_if_large):
    for data_dir in (single, member):
        damage_at(data_dir, b"value-0300")
        assert not restarts_after_failure(data_dir, StorageError("the data directory belongs to node 2"))
        assert not restarts_after_failure(data_dir, MemoryError())
        assert restarts_after_failure(data_dir, uptime_s=3_600.0)
        with at_startup(data_dir) as store:
            assert store.integrity.damage is not None
            assert rows(store)["kv"].keys() == PAIRS.keys()


def test_emptied_member_can_get_its_latest_rows_back(member):
    damage_at(member, b"value-0300", zero_block)
    with at_startup(member) as store:
        put(store, b"written after", b"the first salvage")
    assert restarts_after_failure(member)
    with at_startup(member) as store:
        assert store.integrity.damage.is_empty

    for name in ("data.mdb", "root"):
        shutil.copy(member / "damaged-store" / name, data_file(member).parent)
    compact_store(member, accept_damage=True)
    with at_startup(member) as store:
        assert_same_member(store)
        assert rows(store)["kv"][b"written after"] == b"the first salvage"


@pytest.mark.source
def test_original_is_kept_before_its_replacement_becomes_active(member, monkeypatch):
    damage_at(member, b"a secret", zero_block)
    monkeypatch.setattr("aspen.state.store.salvage.make_current", Mock(side_effect=SystemExit))
    with pytest.raises(SystemExit):
        at_startup(member)
    assert (member / "damaged-store" / "data.mdb").read_bytes() == data_file(member).read_bytes()


def test_damaged_checksum_of_a_running_node_costs_no_rows(single):
    with opened(single) as store:
        with store.read() as txn:
            seal = txn.get(b"seal", db=store.tables["meta"])
        damage_at(single, seal)
        put(store, b"later", b"write")
    with at_startup(single) as store:
        assert rows(store)["kv"] == PAIRS | {b"later": b"write"}
        assert store.integrity.damage is not None
        store.accept()
        assert store.integrity.damage is None


@pytest.mark.source
@pytest.mark.parametrize(
    ("name", "bug"),
    [
        ("scan.row_checksum", lambda *_: 1),
        ("scan.row_checksum", lambda *_: 1 // 0),
        ("checksum.sum_meta_rows", lambda *_: 1),
        ("pages._is_ordered", lambda *_: False),
    ],
)
def test_member_restarts_with_all_its_rows_if_the_check_is_broken(member, monkeypatch, name, bug):
    monkeypatch.setattr(f"aspen.state.store.{name}", bug)
    with at_startup(member) as store:
        put(store, b"later", b"write")
    with at_startup(member) as store:
        assert rows(store)["kv"] == PAIRS | {b"later": b"write"}


def test_error_prompts_one_scan(single):
    errors = []
    with opened(single) as store:
        store.integrity.scan_after_errors(errors.__len__)
        assert not store.integrity.is_scan_requested
        errors.append("MDB_CORRUPTED")
        assert store.integrity.is_scan_requested
        assert store.scan() is None
        errors.append("a bug that every request hits")
        assert not store.integrity.is_scan_requested


def test_errors_from_before_a_repair_do_not_use_up_the_next_scan(single):
    errors = []
    with opened(single) as store:
        store.integrity.scan_after_errors(errors.__len__)
        errors.append("MDB_CORRUPTED in the replaced store")
        store.integrity.reset(store.path)
        assert not store.integrity.is_scan_requested
        errors.append("MDB_CORRUPTED in the new store")
        assert store.integrity.is_scan_requested


@pytest.mark.parametrize(
    "error", [MemoryError(), OSError(errno.ENOMEM, "no memory"), OSError(errno.EIO, "bad")]
)
def test_unreadable_sector_is_a_verdict_but_lack_of_memory_is_not(single, monkeypatch, error):
    with opened(single) as store, closing(store.pin()) as version, monkeypatch.context() as patch:
        patch.setattr(os, "pread", Mock(side_effect=error))
        with pytest.raises(StorageError):
            list(version.verify())
        assert (store.integrity.damage is not None) == (errno.EIO in error.args)


def test_chunks_flow_during_the_scan_but_damaged_ones_never_end(single, monkeypatch):
    monkeypatch.setattr("aspen.state.store.scan.STORE_SCAN_STEP_BYTES", BLOCK)
    monkeypatch.setattr("aspen.state.store.chunks._SCANNED_BYTES_PER_CHUNK", 4 * BLOCK)
    with opened(single) as store:
        with closing(store.pin()) as version:
            expected = list(read_chunks(version.txn, version.tables, Position()))
            assert list(filter(None, read_verified_chunks(version))) == expected
        damage_at(single, b"value-0300")
        chunks = filter(None, read_verified_chunks(store.pin()))
        assert next(chunks) == expected[0]
        with pytest.raises(StoreDamaged):
            list(chunks)


@pytest.mark.parametrize("damage", [flip_bit, zero_block])
def test_offline_commands_refuse_damage_until_it_is_accepted(single, damage):
    damage_at(single, b"value-0300", damage)
    with pytest.raises(StoreDamaged, match="--accept-damage"):
        compact_store(single)
    with pytest.raises(StoreDamaged), stopped_node(single):
        pass
    compact_store(single, accept_damage=True)
    with at_startup(single) as store:
        assert store.scan() is None
        assert rows(store)["kv"][b"key-0000"] == b"value-0000"


@pytest.mark.parametrize("current", [None, "state-3\n"])
def test_store_survives_a_missing_or_wrong_pointer(single, current):
    compact_store(single)
    (single / "current").unlink()
    if current:
        (single / "current").write_text(current)
    with pytest.raises(StorageError, match="echo state-2 > "):
        at_startup(single)
    (single / "current").write_text("state-2\n")
    with at_startup(single) as store:
        assert rows(store)["kv"] == PAIRS


def test_root_that_was_copied_after_the_data_file_is_ignored(single):
    earlier = data_file(single).read_bytes()
    with opened(single) as store:
        put(store, b"later", b"write")
    data_file(single).write_bytes(earlier)
    with at_startup(single) as store:
        assert store.was_rolled_back
        assert store.scan() is None
        assert rows(store)["kv"] == PAIRS
