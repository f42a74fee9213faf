"""Each node health check, on both sides of its threshold."""

import os
import resource
from fnmatch import fnmatchcase
from types import SimpleNamespace

import aiohttp
import pytest

from aspen.base import limits
from aspen.errors import StorageError, StorageFull
from aspen.nameserver.udp import DNS_WORKER_STUCK_MS
from aspen.node.dns import DNS_WORKER_DEGRADED_MS
from tests.node.fake_health import verdict
from tests.support.real_node import real_node, url_of
from tests.support.state.stores import opened, put

WELL = "healthy: "
SECOND_STANDS = [([second, 7], 0, second * 1000) for second in range(12)]
"""Heartbeats of the workers, the number of their restarts, and when both were seen."""
RESTARTED = [([1], 0, 0), ([2], 1, 1_000)]
SHOWN_MS = 1_000 + DNS_WORKER_DEGRADED_MS
SILENT = "this node * queries*: UDP workers not responding: "
NO_LEADER = "the cluster has no leader and can't accept changes"
CASES = {
    "disk_writer": [
        ({}, WELL),
        ({"busy_ms": limits.WRITER_STUCK_MS}, WELL),
        ({"busy_ms": limits.WRITER_STUCK_MS + 1}, "unhealthy: * 60 s: the disk is not responding"),
        ({"alive": False}, "unhealthy: * has exited"),
        ({"failure": StorageError("fsync failed")}, "unhealthy: * fsync failed"),
    ],
    "udp_workers": [
        ({"at_ms": 1_000_000}, WELL),
        ({"started": False}, "degraded: this node may miss DNS queries: the UDP workers are starting"),
        ({"pulses": SECOND_STANDS, "at_ms": 11_000}, f"degraded: {SILENT}1 (of 2)"),
        ({"pulses": SECOND_STANDS, "at_ms": 11_001 + DNS_WORKER_STUCK_MS}, f"unhealthy: {SILENT}*"),
        ({"pulses": [*SECOND_STANDS, ([12, 8], 0, 12_000)], "at_ms": 12_000}, WELL),
        ({"pulses": RESTARTED, "at_ms": 2_000}, "degraded: * restarted 1 s ago"),
        ({"pulses": [*RESTARTED, ([3], 1, SHOWN_MS)], "at_ms": SHOWN_MS}, WELL),
    ],
    "membership": [({}, WELL), ({"members": []}, "degraded: *"), ({"removed": True}, "unhealthy: *")],
    "leader": [
        ({"leader": 0, "for_ms": limits.LEADERLESS_MS}, f"degraded: {NO_LEADER}"),
        ({"leader": 0, "for_ms": limits.LEADERLESS_MS + 1}, f"unhealthy: {NO_LEADER}"),
        ({"leader": 0, "members": []}, WELL),  # reported by another check
    ],
    "members": [  # while voters change, the old and the new ones each need a majority
        ({"heard": {1, 2, 3, 4, 5}}, WELL),
        (
            {"heard": {1, 2, 3, 4}},
            "degraded: node 5 is unreachable: 4 of 5 voters are reachable, one more failure stops *",
        ),
        (
            {"heard": {1, 2, 3}},
            "degraded: * 3 of 5 voters are reachable, no quorum until 1 more voter recovers",
        ),
        (
            {"heard": {1, 2, 3, 4, 5}, "stalled": {5: "behind"}},
            "degraded: node 5 is out of sync: it has not caught up *: "
            "4 of 5 voters are current, one more failure stops *",
        ),
        (
            {"heard": {1, 2, 3}, "stalled": dict.fromkeys((1, 2, 3), "no_contact")},
            "degraded: * lost its quorum *; node 4 is unreachable: *; node 5 is unreachable: *, "
            "no quorum until 1 more voter recovers",
        ),
        ({"heard": {1, 2, 3, 4, 5}, "disks": {4: "full"}, "stalled": {5: "behind"}}, "degraded: *"),
        ({"heard": {1, 2, 3, 4, 5}, "disks": {4: "full", 5: "full"}}, "unhealthy: *"),
        ({"heard": {1, 2, 3, 4, 5}, "auto_cluster": 5}, WELL),
        (
            {"heard": {1, 2, 3, 4, 5}, "auto_cluster": 7},
            "degraded: the cluster has too few voters: it has 5 of 7 *",
        ),
    ],
    "replication": [
        ({"for_ms": 60_000}, WELL),
        ({"currency": "behind"}, "degraded: this node is out of sync: it has not caught up with the cluster"),
        ({"currency": "no_contact"}, "degraded: this node is out of sync: it has no contact with a leader"),
        ({"currency": "disk_fault"}, "degraded: this node is out of sync: it can't write to its disk"),
        ({"for_ms": 61_000}, "degraded: * for 61 s: *"),
        ({"for_ms": 61_000, "max_stale_ms": 0}, WELL),
    ],
    "disk": [
        ({"no_room": StorageFull("quota")}, "unhealthy: this node * disk space left: no free space: quota")
    ],
    "certificate": [
        ({"life_days": 397, "left_days": 15}, WELL),
        ({"life_days": 397, "left_days": 13}, "degraded: *"),
        ({"life_days": 397, "left_days": -1}, "unhealthy: *"),
        ({"life_days": 6, "left_days": 2}, WELL),
        ({"life_days": 6, "left_days": 1}, "degraded: *"),
    ],
    "signatures": [
        ({}, WELL),
        ({"presigned_days": {b"\1a\0": 9, b"\1b\0": 4}}, WELL),
        (
            {"presigned_days": {b"\1a\0": 9, b"\1b\0": 2}},
            "degraded: the zone b has * that expire soon: * 2.0 days *",
        ),
        ({"presigned_days": {b"\1a\0": 9, b"\1b\0": -1}}, "unhealthy: the zone b has expired *"),
        ({"locked": [b"\4keys\4test\0"]}, "degraded: DNSSEC keys can't be decrypted * keys.test *"),
        ({"failed": 1, "presigned_days": {b"\1b\0": -1}}, "unhealthy: *; and at least 1 more *"),
        ({"failed": 2}, "degraded: DNSSEC signatures can't be renewed: this affects 2 zones *"),
    ],
    "clock": [
        ({"ahead_ms": 0}, WELL),
        ({"ahead_ms": limits.CLOCK_TOLERANCE_MS}, "degraded: * 5.0 s ahead of *"),
        (
            {"ahead_ms": -3_600_000},
            "degraded: the clock of this node is wrong: it is 3600.0 s behind the other nodes *",
        ),
    ],
}


@pytest.mark.parametrize(("name", "facts", "says"), [(name, *case) for name in CASES for case in CASES[name]])
def test_health_check_result(name, facts, says):
    assert fnmatchcase(verdict(name, **facts), says)


def test_map_usage_of_a_real_store(tmp_path):
    with opened(tmp_path, 2 * 1_048_576) as store:
        assert verdict("store_size", store=store) == WELL
        put(store, b"big", bytes(1_800_000), "settings")
        assert verdict("store_size", store=store).startswith("degraded")


async def test_low_disk_space_and_descriptors(tmp_path, monkeypatch):
    """As in df(1), blocks reserved for root don't count as free space."""

    async def checks(free_blocks: int, files: int, most_files: int = 100) -> dict[str, dict]:
        disk = SimpleNamespace(f_blocks=1_100, f_bfree=100 + free_blocks, f_bavail=free_blocks)
        with monkeypatch.context() as system:
            system.setattr(os, "statvfs", lambda _: disk)
            system.setattr(os, "listdir", lambda _: range(files + 1))  # one is for listing them
            system.setattr(resource, "getrlimit", lambda _: (most_files, most_files))
            async with aiohttp.request("GET", f"{url_of(node)}/health") as answer:
                return {check["name"]: check for check in (await answer.json())["checks"]}

    cases = [(201, 79, "healthy"), (200, 80, "degraded"), (51, 94, "degraded"), (50, 95, "unhealthy")]
    async with real_node(tmp_path) as node:
        for free_blocks, files, status in [*cases, (0, 100, "unhealthy")]:
            found = await checks(free_blocks, files)
            assert (found["disk"]["status"], found["open_files"]["status"]) == (status, status)
            assert found["open_files"]["reason"].partition(": ")[2] == (
                f"{files} of 100 file descriptors are in use" * (files >= 80)
            )
        found = await checks(1_000, 100, most_files=resource.RLIM_INFINITY)
        assert (found["open_files"]["status"], found["certificate"]["status"]) == ("healthy", "healthy")
