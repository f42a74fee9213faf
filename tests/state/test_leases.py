"""Leases in the state machine, the leader's expiry timers, and stored results for idempotency keys."""

import pytest

from aspen.api import TxnGet, TxnPut
from aspen.base.limits import KV_REQUEST_MS, LEASE_BATCH, LEASE_READ_BATCH
from aspen.kv.lease_expiry import LEASE_RECHECK_MS, LEASE_RETRY_MS
from aspen.state.kv import commands as kv
from aspen.state.kv.commands import KvIncrement, KvSet, LeaseExpire, LeaseGrant, LeaseKeepAlive, LeaseRevoke
from tests.support.state.state_member import Member

LEASE_TABLES = ("leases", "lease_keys", "leases_by_renewal")


class Log(Member):
    def set(self, keys: str, **options: int):
        """Set keys of one letter each."""
        return self.apply(KvSet(tuple((key.encode(), b"1") for key in keys), **options))

    def count_once(self, request: int, delta: int = 1):
        return self.apply(kv.KvOnce(b"%d" % request, KvIncrement(b"n", delta)))


@pytest.fixture
def log():
    return Log()


def test_ending_a_lease_deletes_its_keys_in_one_revision(log):
    lease = log.apply(LeaseGrant(5_000)).lease
    log.set("ab", lease=lease)
    attach = kv.KvTxn((), (TxnPut(b"d", b""), TxnPut(b"c", b"", lease)))
    log.apply(attach)
    assert (lease, log.get(b"a").lease, log.lease(lease).keys) == (1, 1, 3)
    assert log.keys_of(lease, 10) == [b"a", b"b", b"c"]
    ended = log.apply(LeaseRevoke(lease))
    assert (ended.changed, ended.revision) == (3, 3)
    for refused in (*map(log.apply, (LeaseRevoke(1), LeaseKeepAlive((1,)), attach)), log.set("a", lease=1)):
        assert (refused.code, refused.revision) == ("lease_not_found", 3)
    assert (log.keys(), log.get(b"d").version, log.sizes(*LEASE_TABLES)) == ([b"d"], 1, (0, 0, 0))


def test_key_detaches_on_set_delete_or_new_lease(log):
    one = log.apply(LeaseGrant(5_000)).lease
    two = log.apply(LeaseGrant(5_000)).lease
    log.set("abcd", lease=one)
    log.set("a")
    log.set("c", lease=two)
    log.apply(kv.KvDelete((b"b",)), KvIncrement(b"d", 1))
    assert (log.keys_of(one, 10), log.keys_of(two, 10)) == ([b"d"], [b"c"]), "an increment keeps the lease"
    log.apply(LeaseRevoke(one))
    assert log.keys() == [b"a", b"c"]


def test_ttl_lease_ends_with_its_last_key(log):
    assert log.set("ab", ttl_ms=5_000).lease == log.index == 1
    log.set("a")
    assert log.lease(1) is not None
    log.apply(kv.KvDelete((b"b",)))
    assert log.sizes(*LEASE_TABLES) == (0, 0, 0)
    log.set("a", ttl_ms=5_000)
    log.set("a", ttl_ms=5_000)
    assert log.sizes(*LEASE_TABLES) == (1, 1, 1), "setting the key again restarts its TTL"


def test_renewal_before_expiry_wins(log):
    lease = log.apply(LeaseGrant(5_000)).lease
    log.set("a", lease=lease)
    log.apply(LeaseKeepAlive((lease, 77)))
    assert (log.apply(LeaseExpire(((lease, lease),))).changed, log.keys()) == (0, [b"a"])
    assert (log.apply(LeaseExpire(((lease, 3), (77, 3)))).changed, log.sizes(*LEASE_TABLES)) == (1, (0, 0, 0))


def test_large_lease_is_deleted_in_batches_and_frozen(log, monkeypatch):
    monkeypatch.setattr("aspen.base.limits.format.KV_DELETE_RANGE_KEYS", 2)
    lease = log.apply(LeaseGrant(5_000)).lease
    log.set("abcde", lease=lease)
    assert log.apply(LeaseRevoke(lease)).changed == 2
    assert log.apply(LeaseKeepAlive((lease,))).code == log.set("x", lease=lease).code == "lease_not_found"
    due = (log.due(now_ms)[0] for now_ms in range(0, 1_000, 200))
    assert sum(log.apply(command).changed for command in due if command is not None) == 3
    assert (log.keys(), log.sizes(*LEASE_TABLES)) == ([], (0, 0, 0))


def test_lease_and_idempotency_key_limits(log, monkeypatch):
    monkeypatch.setattr("aspen.base.limits.format.LEASES", 1)
    monkeypatch.setattr("aspen.base.limits.format.KV_REQUESTS", 1)
    assert log.apply(LeaseGrant(5_000)).lease == 1
    assert log.apply(LeaseGrant(5_000)).code == log.set("a", ttl_ms=5_000).code == "too_many"
    assert log.keys() == []
    first = log.count_once(1)
    assert (log.count_once(2).code, log.count_once(1)) == ("too_many", kv.KvReplayed(first))


def test_timer_starts_at_renewal_and_expiry_is_retried(log):
    lease = log.apply(LeaseGrant(1_000)).lease
    assert log.due(0) == log.due(999) == (None, False)
    log.apply(LeaseKeepAlive((lease,)))
    assert log.due(1_200) == log.due(2_199) == (None, False), "renewed just in time"
    expiry = LeaseExpire(((lease, 2),))
    assert [log.due(2_200 + ms)[0] for ms in (0, 200, LEASE_RETRY_MS)] == [expiry, None, expiry]
    log.apply(expiry)
    assert log.due(2_200 + 2 * LEASE_RETRY_MS)[0] is None


def test_timer_of_an_ended_lease_is_dropped_before_its_ttl(log):
    for now_ms in range(5):
        log.set("a", ttl_ms=100 * LEASE_RECHECK_MS)  # Each write ends the lease of the previous one.
        log.due(now_ms)
    log.due(2 * LEASE_RECHECK_MS)
    assert len(log.timers) == 1


def test_long_lease_expires_on_time(log):
    ttl_ms = 2 * LEASE_RECHECK_MS + 500
    log.apply(LeaseGrant(ttl_ms))
    times_ms = (0, LEASE_RECHECK_MS, 2 * LEASE_RECHECK_MS, ttl_ms - 1, ttl_ms)
    assert [now_ms for now_ms in times_ms if log.due(now_ms)[0] is not None] == [ttl_ms]


def test_checkpoint_shortens_the_timer(log):
    lease = log.apply(LeaseGrant(1_000)).lease
    log.apply(kv.LeaseCheckpoint(((lease, lease, 600),)), kv.LeaseCheckpoint(((lease, lease, 100),)))
    assert [now_ms for now_ms in (0, 399, 400) if log.due(now_ms)[0] is not None] == [400]


def test_renewal_voids_earlier_and_delayed_checkpoints(log):
    lease = log.apply(LeaseGrant(1_000)).lease
    checkpoint = kv.LeaseCheckpoint(((lease, lease, 600),))
    log.apply(checkpoint, LeaseKeepAlive((lease,)), checkpoint)
    assert log.lease(lease).spent_ms == 0


def test_renewals_are_processed_in_batches(log):
    log.apply(*(count := LEASE_READ_BATCH + LEASE_BATCH + 1) * [LeaseGrant(1_000)])
    assert [log.due(now_ms) for now_ms in (0, 1)] == [(None, True), (None, False)]
    ended = []
    more = True
    while more:
        command, more = log.due(1_001)
        assert len(command.leases) == (LEASE_BATCH if more else 1)
        ended += [lease for lease, _ in command.leases]
    assert sorted(ended) == list(range(1, count + 1))


def test_retried_request_gets_the_original_result(log):
    requests = KvIncrement(b"n", 1), KvSet(((b"a", b""),), lease=4), kv.KvTxn((), (TxnGet(b"a"),))
    once = [kv.KvOnce(b"%d" % number, request) for number, request in enumerate(requests)]
    first = [log.apply(request) for request in once]
    assert first[0] == kv.KvIncrementResult(1, 1)
    assert (first[1].code, first[2].succeeded) == ("lease_not_found", True)
    log.apply(LeaseGrant(1_000), KvIncrement(b"n", 10), KvSet(((b"a", b""),)))
    assert [log.apply(request) for request in once] == [kv.KvReplayed(answer) for answer in first]
    reused = kv.KvRefused("request_reused", "the idempotency key was already used for a different request", 3)
    assert (log.count_once(0, delta=2), log.get(b"n").value) == (reused, b"11")


def test_stored_results_expire_after_ten_minutes(log):
    answers = [log.count_once(n) for n in range(50)]
    log.time_ms += KV_REQUEST_MS - 1
    assert log.count_once(7) == kv.KvReplayed(answers[7])
    log.time_ms += 1
    assert [log.count_once(n).value for n in (7, *range(100, 110))] == list(range(51, 62))
    assert log.sizes("requests", "requests_by_time") == (11, 11)


def test_result_too_large_to_store_is_reported(log):
    log.apply(KvSet(((b"a", bytes(10_000)),)))
    once = kv.KvOnce(b"id", kv.KvTxn((), (TxnGet(b"a"), TxnPut(b"b", b""))))
    assert log.apply(once).succeeded
    assert (log.apply(once).result.code, log.history().revision) == ("result_too_large", 2)
