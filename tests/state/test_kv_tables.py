"""The key-value tables: ranges, transactions, past revisions and history compaction.

`tests/node/api/test_kv_contract.py` covers single-key operations as clients see them.
"""

from itertools import product

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from aspen.api import Compare, CompareTarget, Comparison, KvChange, TxnDelete, TxnGet, TxnPut
from aspen.errors import KeyValueStoreError
from aspen.operations.kv_types import KvEntry
from aspen.state.kv.commands import KvDelete, KvDeleteRange, KvIncrement, KvResult, KvSet, KvTxn
from aspen.state.store.environment import KV_TABLES
from tests.support.state.state_member import Member
from tests.support.state.stores import opened, rows

DELETE_ALL = KvDeleteRange(b"", None)
EVENT_SIZE_BYTES = 65
"""The accounted size of an event for the key `a`. All versions must agree on it."""
NAMES = [b"a", b"b", b"ba", b"c"]
names = st.sampled_from(NAMES)
sets = st.lists(st.tuples(names, st.binary(max_size=3)), min_size=1, max_size=3).map(tuple).map(KvSet)
deletes = st.lists(names, min_size=1, max_size=2).map(tuple).map(KvDelete)
ends = st.sampled_from([b"b", b"bb", b"c", b"d"])
ranges = st.builds(KvDeleteRange, names, ends).filter(lambda each: each.start < each.end)
commands = st.lists(sets | deletes | ranges, max_size=30)


@pytest.fixture
def member(tmp_path):
    with opened(tmp_path) as store:
        yield Member(store)


def test_range_delete_respects_the_per_command_limit(member, monkeypatch):
    member.put(a="", ab="", abc="", ac="", b="", c="")
    assert member.apply(KvDeleteRange(b"ab", b"ac")) == KvResult(2, 2)
    assert member.keys() == [b"a", b"ac", b"b", b"c"]
    monkeypatch.setattr("aspen.base.limits.format.KV_DELETE_RANGE_KEYS", 2)
    results = [member.apply(DELETE_ALL) for _ in range(3)]
    assert results == [KvResult(3, 2, more=True), KvResult(4, 2), KvResult(4, 0)]
    monkeypatch.setattr("aspen.base.limits.format.KV_DELETE_RANGE_BYTES", 1)
    member.put(a="x", b="x")
    assert member.apply(DELETE_ALL) == KvResult(6, 1, more=True), "at least one key is always deleted"


def test_a_prefix_ends_before_the_first_key_without_it(member):
    keys = [b"a", b"a\0", b"a\0\xff", b"a\1", b"a\xff", b"a\xff\xff", b"b"]
    keys += [b"\xff", b"\xff\xff", b"\xff\xff\xff"]
    member.apply(KvSet(tuple((key, b"") for key in keys)))
    for prefix in (b"", *keys):
        assert member.keys(prefix) == [key for key in keys if key.startswith(prefix)]


def test_page_respects_byte_limit_but_is_never_empty(member):
    member.put(a="x" * 50, b="y" * 50)
    page = member.page(limit=10, max_bytes=10)
    assert ([entry.key for entry in page.entries], page.more) == ([b"a"], True)


@settings(max_examples=60)
@given(
    contents=st.dictionaries(st.binary(min_size=1, max_size=4), st.binary(max_size=8), max_size=20),
    prefix=st.binary(max_size=2),
    limit=st.integers(1, 5),
    descending=st.booleans(),
)
def test_pages_joined_are_the_sorted_prefix(contents, prefix, limit, descending):
    member = Member()
    seen = []
    more = True
    member.apply(KvSet(tuple(contents.items())))
    while more:
        page = member.page(prefix, seen[-1][0] if seen else None, limit, 1_000, descending)
        assert len(page.entries) <= limit
        seen = seen + [(entry.key, entry.value) for entry in page.entries]
        more = page.more
    assert seen == sorted((i for i in contents.items() if i[0].startswith(prefix)), reverse=descending)


def test_only_64_bit_integers_can_be_incremented(member):
    member.put(n=str(2**63 - 1), text="12 apples", empty="")
    for key in (b"n", b"text", b"empty"):
        refused = member.apply(KvIncrement(key, 1))
        assert (refused.code, refused.revision, member.history().revision) == ("not_a_number", 1, 1)


def test_comparisons(member):
    member.put(k="a")
    member.put(k="m")
    for compare, holds in (
        (Compare(b"k", CompareTarget.VALUE, Comparison.EQUAL, value=b"m"), True),
        (Compare(b"k", CompareTarget.VALUE, Comparison.LESS, value=b"n"), True),
        (Compare(b"k", CompareTarget.VALUE, Comparison.GREATER, value=b"m"), False),
        (Compare(b"k", CompareTarget.VALUE, Comparison.NOT_EQUAL, value=b"m"), False),
        (Compare(b"k", CompareTarget.VERSION, Comparison.EQUAL, 2), True),
        (Compare(b"k", CompareTarget.CREATE_REVISION, Comparison.LESS, 2), True),
        (Compare(b"k", CompareTarget.MOD_REVISION, Comparison.GREATER, 1), True),
        (Compare(b"k", CompareTarget.LEASE, Comparison.EQUAL, 0), True),
        (Compare(b"none", CompareTarget.VERSION, Comparison.EQUAL, 0), True),
        (Compare(b"none", CompareTarget.MOD_REVISION, Comparison.GREATER, 0), False),
        (Compare(b"none", CompareTarget.VALUE, Comparison.NOT_EQUAL, value=b"x"), False),
        (Compare(b"none", CompareTarget.VALUE, Comparison.EQUAL, value=b""), False),
    ):
        result = member.apply(KvTxn((compare,), (TxnPut(b"held", b"1"),), (TxnPut(b"held", b"0"),)))
        assert (result.succeeded, member.get(b"held").value) == (holds, b"%d" % holds), compare


def test_transaction_is_one_revision_and_reads_its_own_writes(member, monkeypatch):
    member.put(a="1", b="2")
    steps = (TxnGet(b"a"), TxnPut(b"a", b"9"), TxnGet(b"a"), TxnDelete(b"b"), TxnGet(b"b"), TxnDelete(b"c"))
    result = member.apply(KvTxn((), steps))
    got = [outcome.entry for outcome in result.outcomes[::2]]
    assert (result.revision, got) == (2, [KvEntry(b"a", b"1", 1, 1, 1), KvEntry(b"a", b"9", 1, 2, 2), None])
    assert [outcome.changed for outcome in result.outcomes] == [0, 1, 0, 1, 0, 0]
    assert member.apply(KvTxn((), (TxnGet(b"a"),))).revision == 2, (
        "a read-only transaction doesn't advance the revision"
    )
    monkeypatch.setattr("aspen.base.limits.format.KV_SCAN_BYTES", 100)
    member.put(a="x" * 80)
    too_much = KvTxn((), (TxnDelete(b"b"), TxnPut(b"c", b"x" * 80), TxnGet(b"a"), TxnGet(b"c")))
    assert (member.apply(too_much).code, member.pairs()) == ("result_too_large", [(b"a", b"x" * 80)])


@settings(max_examples=80)
@given(commands=commands, kept=st.integers(1, 12), descending=st.booleans())
def test_retained_revisions_and_events_match_a_model(commands, kept, descending):
    """Compare the tables with plain dictionaries while the history is compacted continuously."""
    member = Member()
    model = {0: {}}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("aspen.base.limits.format.KV_HISTORY_EVENTS", kept)
        for command in commands:
            revision = member.apply(command).revision
            model[revision] = dict(member.pairs())
    state = member.history()
    assert state.events == member.sizes("kv_events")[0] <= kept + len(NAMES)
    for revision, contents in model.items():
        if revision < state.compacted:
            with pytest.raises(KeyValueStoreError.Compacted):
                member.pairs(revision=revision)
            continue
        assert member.pairs(b"", None, descending, revision) == sorted(contents.items(), reverse=descending)
        assert {name: entry.value for name in NAMES if (entry := member.get(name, revision))} == contents
        if revision < state.revision:
            (following, changes), *_ = member.changes(revision).batches
            for change, entry in changes:
                assert entry.mod_revision == following == revision + 1
                contents = {**contents, entry.key: entry.value}
                if change is KvChange.DELETE:
                    del contents[entry.key]
            assert contents == model[following]
    with pytest.raises(KeyValueStoreError.FutureRevision):
        member.get(b"a", state.revision + 1)
    member.put(z="1")
    with pytest.MonkeyPatch.context() as patch:  # compaction leaves nothing behind
        patch.setattr("aspen.base.limits.format.KV_HISTORY_EVENTS", 1)
        member.put(z="2")
    assert (member.history().events, member.history().compacted) == (1, state.revision + 1)
    assert member.sizes("kv_history", "kv_tombstones") == (1, 0)
    with pytest.raises(KeyValueStoreError.Compacted):
        member.changes(state.revision)


def test_history_size_is_limited_and_reported_exactly(member, monkeypatch):
    monkeypatch.setattr("aspen.base.limits.format.KV_HISTORY_BYTES", 1_000)
    for n in range(20):
        member.put(a="x" * 100 + str(n))
    state = member.history()
    stored = sum(map(len, rows(member.store)["kv_history"].values()))
    assert state.event_bytes == stored + state.events * EVENT_SIZE_BYTES <= 1_000
    member.put(a="y" * 2_000)
    member.put(a="z")
    state = member.history()
    assert (state.events, state.compacted) == (1, state.revision - 1), (
        "the newest event is delivered regardless of size"
    )


def test_old_revision_is_found_in_few_reads(member):
    member.put(cold="1", hot="1")
    member.apply(*(KvSet(((b"hot", b"%d." % number),)) for number in range(600)))
    member.put(cold="2")
    found, steps = zip(*(member.steps_back(key, 1) for key in (b"hot", b"cold")), strict=True)
    assert [stored[-1:] for stored in found] == [b"1", b"1"]
    assert sum(steps) < 10


def test_event_pages_never_split_a_revision(member):
    for n in range(5):
        member.apply(KvSet(tuple((b"%d" % key, b"%d" % n) for key in range(10))))
    after = 0
    seen = []
    while (events := member.changes(after, 15, but=b"3")).complete_through != after:
        seen += [(revision, len(changes)) for revision, changes in events.batches]
        after = events.complete_through
    assert seen == [(revision, 9) for revision in range(1, 6)]


@settings(max_examples=8)
@given(commands=commands)
def test_memory_and_disk_stores_agree(tmp_path_factory, commands):
    with opened(tmp_path_factory.mktemp("kv")) as store, pytest.MonkeyPatch.context() as patch:
        disk = Member(store)
        memory = Member()
        patch.setattr("aspen.base.limits.format.KV_HISTORY_EVENTS", 5)
        assert [*map(disk.apply, commands)] == [*map(memory.apply, commands)]
        assert rows(store, KV_TABLES) == rows(memory.store, KV_TABLES)
        for how in product((False, True), (None, disk.history().compacted)):
            assert disk.pairs(b"a", b"c", *how) == memory.pairs(b"a", b"c", *how)
