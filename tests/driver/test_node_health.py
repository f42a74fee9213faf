"""Each check of a node's health, with what it looks at made up."""

from types import SimpleNamespace
from typing import Any

import pytest

from aspen.dns.server.worker_heartbeats import WorkerHeartbeats
from aspen.errors import StorageError, StorageFull
from aspen.http.admin.health import Check, HealthState
from aspen.limits import (
    CLOCK_DIFFERENCE_MS,
    DNS_WORKER_RESTART_SHOWN_MS,
    DNS_WORKER_SILENT_MS,
    LEADERLESS_MS,
    RAFT_READY_LAG_ENTRIES,
    WRITER_STUCK_MS,
)
from aspen.node import health as node_health
from aspen.services.cluster_view import Reach
from aspen.state.store.environment import Store
from aspen.state.zones.tables import Presigned

HEALTHY, DEGRADED, UNHEALTHY = HealthState
DAY_S = 86_400
NO_ZONES = SimpleNamespace(presigned=lambda followed: {})


def driver(**given: Any) -> Any:
    writer = SimpleNamespace(alive=given.pop("alive", True), busy_ms=given.pop("busy_ms", 0))
    raw = SimpleNamespace(commit_index=given.pop("commit", 10))
    full = SimpleNamespace(error=given.pop("no_room", None))
    leaders = SimpleNamespace(without_ms=given.pop("leaderless_ms", 0))
    parts = {"writer": writer, "raw": raw, "disk_full": full, "leaders": leaders}
    return SimpleNamespace(**parts | {"failure": None, "applied_index": 10, "leader_id": 1} | given)


def consensus(**given: Any) -> Any:
    removed, members = given.pop("removed", False), given.pop("members", [1])
    return SimpleNamespace(removed=removed, roster=SimpleNamespace(members=members), driver=driver(**given))


@pytest.mark.parametrize(
    ("given", "status", "says"),
    [
        ({}, HEALTHY, ""),
        ({"busy_ms": WRITER_STUCK_MS - 1}, HEALTHY, ""),
        ({"busy_ms": WRITER_STUCK_MS + 1}, UNHEALTHY, "the disk doesn't respond"),
        ({"alive": False}, UNHEALTHY, "has ended"),
        ({"failure": StorageError("fsync failed")}, UNHEALTHY, "fsync failed"),
    ],
)
def test_the_writer(given, status, says):
    check = node_health.check_writer(driver(**given))
    assert check.status is status
    assert says in check.reason


def test_workers_that_stand_still_are_named():
    pulses = WorkerHeartbeats()
    for second in range(12):
        pulses.look([second, 7], 0, second * 1000)
    check = node_health.check_workers(pulses, True, 11_000)
    assert check.status is DEGRADED
    assert check.reason.endswith("1 of 2")
    assert node_health.check_workers(pulses, True, 11_001 + DNS_WORKER_SILENT_MS).status is UNHEALTHY
    pulses.look([12, 8], 0, 12_000)
    assert node_health.check_workers(pulses, True, 12_000) == Check("workers")


def test_a_worker_started_again_is_shown_for_a_while():
    pulses = WorkerHeartbeats()
    pulses.look([1], 0, 0)
    pulses.look([2], 1, 1_000)
    assert "1 s ago" in node_health.check_workers(pulses, True, 2_000).reason
    pulses.look([3], 1, DNS_WORKER_RESTART_SHOWN_MS + 1_000)
    assert node_health.check_workers(pulses, True, DNS_WORKER_RESTART_SHOWN_MS + 1_000) == Check("workers")


def test_workers_that_have_not_come_up_yet():
    assert node_health.check_workers(WorkerHeartbeats(), False, 0).reason == "the UDP workers are starting"


def test_no_workers_are_no_complaint():
    assert node_health.check_workers(WorkerHeartbeats(), True, 1_000_000) == Check("workers")


def test_membership_and_leader():
    assert node_health.check_membership(consensus()).status is HEALTHY
    assert node_health.check_membership(consensus(members=[])).status is DEGRADED
    assert node_health.check_membership(consensus(removed=True)).status is UNHEALTHY
    missed = node_health.check_leader(consensus(leader_id=0, leaderless_ms=LEADERLESS_MS))
    assert missed == Check("leader", DEGRADED, "no leader is known")
    lost = node_health.check_leader(consensus(leader_id=0, leaderless_ms=LEADERLESS_MS + 1))
    assert lost.status is UNHEALTHY
    assert node_health.check_leader(consensus(leader_id=0, members=[])).status is HEALTHY  # said already


def test_a_copy_that_lags_or_is_stale():
    lags = consensus(commit=10 + RAFT_READY_LAG_ENTRIES + 1)
    assert "1001 entries behind" in node_health.check_replica(lags, 0, 60_000).reason
    assert "for 61 s" in node_health.check_replica(consensus(), 61_000, 60_000).reason
    assert node_health.check_replica(consensus(), 61_000, 0).status is HEALTHY  # 0: never said


@pytest.mark.parametrize(
    ("used", "status"), [(79.9, HEALTHY), (80, DEGRADED), (94.9, DEGRADED), (95, UNHEALTHY)]
)
def test_a_disk_that_fills(used, status, tmp_path, monkeypatch):
    """As df(1) counts: what is reserved for root is no room."""
    blocks = SimpleNamespace(f_blocks=1_100, f_bfree=1_100 - used * 10, f_bavail=1_000 - used * 10)
    monkeypatch.setattr(node_health.os, "statvfs", lambda _: blocks)
    assert node_health.check_disk(tmp_path, driver()).status is status


def test_no_room_at_all_is_said_in_the_store_s_words(tmp_path):
    check = node_health.check_disk(tmp_path, driver(no_room=StorageFull("quota")))
    assert (check.status, check.reason) == (UNHEALTHY, "no free space: quota")


def test_the_map_of_a_real_store(tmp_path):
    store = Store.open(tmp_path, map_bytes=2 * 1_048_576)
    assert node_health.check_map(store).status is HEALTHY
    with store.write() as txn:
        txn.put(b"big", bytes(1_800_000), db=store.tables["settings"])
    assert node_health.check_map(store).status is DEGRADED
    store.close()


@pytest.mark.parametrize(
    ("life_days", "left_days", "status"),
    [(397, 15, HEALTHY), (397, 13, DEGRADED), (397, -1, UNHEALTHY), (6, 2, HEALTHY), (6, 1, DEGRADED)],
)
def test_certificates(life_days, left_days, status):
    now_s = 1_800_000_000.0
    end_s = now_s + left_days * DAY_S
    bundle = SimpleNamespace(not_after_s=end_s, not_before_s=end_s - life_days * DAY_S)
    certificates = SimpleNamespace(bundle=bundle)
    assert node_health.check_certificate(certificates, now_s).status is status
    assert node_health.check_certificate(None, now_s).status is HEALTHY


@pytest.mark.parametrize(
    ("left_days", "status"), [(None, HEALTHY), (4, HEALTHY), (2, DEGRADED), (-1, UNHEALTHY)]
)
def test_signatures_of_presigned_zones(left_days, status):
    now_s = 1_800_000_000
    expires = [] if left_days is None else [now_s + 9 * 86_400, now_s + left_days * 86_400]
    presigned = {bytes((1, 97 + at, 0)): Presigned(expires_s) for at, expires_s in enumerate(expires)}
    zones = SimpleNamespace(presigned=lambda followed: presigned)
    check = node_health.check_signatures(zones, now_s)
    assert check.status is status
    assert ("b." in check.reason) is (status is not HEALTHY)


def test_an_origin_whose_keys_can_t_be_opened():
    check = node_health.check_signatures(NO_ZONES, 0, [b"\x04keys\x04test\x00"])
    assert check.status is DEGRADED
    assert "keys.test." in check.reason


def test_signatures_that_the_leader_can_t_renew():
    check = node_health.check_signatures(NO_ZONES, 0, not_renewed=2)
    assert check.status is DEGRADED
    assert check.reason == "signatures of 2 zones can't be renewed: this node's log says why"


def test_a_clock_that_differs_from_the_others():
    assert node_health.check_clock(CLOCK_DIFFERENCE_MS - 1) == Check("clock")
    assert "5.0 s ahead of" in node_health.check_clock(CLOCK_DIFFERENCE_MS).reason
    assert node_health.check_clock(-3_600_000).reason == "this clock is 3600.0 s behind the other nodes'"


@pytest.mark.parametrize(
    ("used", "status"), [(79, HEALTHY), (80, DEGRADED), (94, DEGRADED), (95, UNHEALTHY), (100, UNHEALTHY)]
)
def test_file_descriptors_that_run_out(used, status):
    check = node_health.check_files(used, 100)
    assert check.status is status
    assert check.reason == ("" if status is HEALTHY else f"{used} of 100 file descriptors are in use")
    assert node_health.check_files(used, 0).status is HEALTHY  # without a limit


def test_silent_members_are_named():
    assert node_health.check_members(Reach((), 3, 3, 1)) == Check("members")
    told = node_health.check_members(Reach((3,), 3, 2, 0))
    assert told.status is DEGRADED
    assert told.reason == "node 3 is silent: 2 of 3 voters are heard, the next loss stops all writes"
