"""Scripted fault scenarios. They check each step more strictly than a random run can."""

import json
import time
from contextlib import suppress
from http.client import HTTPException

from tests.support.e2e.clients import Answer, sign
from tests.support.faults.switch import Conditions
from tests.support.faults.testbed import FailingSyncs, FaultyNode, Testbed
from tests.support.waiting import wait_until

FILLER = b"x" * 50_000
TTL_S = 2.0
LATE_S = 5.0
STEP_S = 3_600.0


def _write(node: FaultyNode, key: str, value: bytes) -> tuple[int, str]:
    """Write a key, and return the HTTP status and error code."""
    answer = node.request("PUT", f"/v1/kv/{key}", value)
    return answer.status, "" if answer.status == 200 else answer.json["error"]


def full_disk(bed: Testbed) -> None:
    """A leader with a full disk hands over, reports why, serves reads, and recovers when space is freed."""
    full = bed.leader()
    others = bed.followers()
    known = sign("known=before")
    assert full.put(known).status == 204
    assert _write(full, "before", b"v") == (200, "")
    full.disk.fill()

    def refused() -> bool:
        status, error = _write(full, "filler", FILLER)
        assert status in (200, 503), status
        assert error in ("", "no_room", "outcome_unknown"), error
        return error == "no_room"

    wait_until(refused, "the leader says that it has no room")
    wait_until(lambda: others[0].status_field("leader_id", 0) not in (0, full.node_id), "another leads")
    wait_until(lambda: full.status_field("role") == "follower", "it has stepped down")
    assert all(_write(node, f"by-{node.node_id}", b"w") == (200, "") for node in others)
    assert not full.ready()
    assert full.alive
    assert full.read("before", "stale") == (200, b"v")
    assert full.resolves(known)
    assert full.stored(known)
    assert _write(full, "during", b"v") == (503, "no_room")
    assert full.put(sign("during=it")).status == 503

    full.kill()
    full.start()  # it still serves its data from a full disk
    wait_until(full.status, "it has started")
    assert full.read("before", "stale") == (200, b"v")
    wait_until(lambda: full.probe("/readyz?for=dns").status == 200, "its UDP worker has started")
    assert full.resolves(known)

    full.disk.make_room()
    wait_until(full.ready, "it serves again")
    wait_until(lambda: full.read(f"by-{others[1].node_id}", "stale") == (200, b"w"), "it has caught up")
    wait_until(lambda: _write(full, "after", b"v") == (200, ""), "it takes writes")
    assert others[0].read("during")[0] == 404
    bed.wait_ready()
    bed.wait_same_state()


def _halts(bed: Testbed, failing: FailingSyncs) -> None:
    victim = bed.leader()
    other = bed.followers()[0]
    key = f"sync-{failing.name.lower()}"
    assert _write(victim, key, b"before") == (200, "")
    victim.fail_syncs(failing)

    def has_halted() -> bool:
        with suppress(OSError, HTTPException, ValueError):  # the node exited before responding
            status, _ = _write(victim, key, b"during")
            assert status != 200 or failing is FailingSyncs.STATE  # the log has it
        return not victim.alive

    wait_until(has_halted, "it halts")
    assert victim.process.returncode not in (0, -9, -11), victim.process.returncode
    wait_until(lambda: _write(other, key, b"after") == (200, ""), "the others take writes")
    victim.fail_syncs(FailingSyncs.NONE)
    bed.restore()
    assert victim.read(key) == (200, b"after")
    bed.wait_same_state()


def failing_fsync(bed: Testbed) -> None:
    """A leader whose fsync fails halts. It acknowledges nothing that its log doesn't have."""
    for failing in (FailingSyncs.ALL, FailingSyncs.STATE):
        _halts(bed, failing)


def one_way_link(bed: Testbed) -> None:
    """A follower that can send to every node but can't hear the leader doesn't depose it."""
    leader = bed.leader()
    deaf = bed.followers()[0]
    term = leader.status_field("term")
    until = time.monotonic() + 3.0
    bed.switch.set({(leader.node_id, deaf.node_id): Conditions(cut=True)})
    while time.monotonic() < until:
        value = b"%d" % time.monotonic_ns()
        assert _write(leader, "one-way", value) == (200, "")
        time.sleep(0.01)
    assert leader.status_field("term") == term, "there was an election"
    bed.switch.set({})
    wait_until(deaf.ready, "it hears the leader again")
    wait_until(lambda: deaf.read("one-way") == (200, value), "it has caught up")


class Leased:
    """A key attached to its own lease."""

    def __init__(self, node: FaultyNode, key: str) -> None:
        self._node = node
        self._key = key
        self._lease = self._ask("/v1/leases", json.dumps({"ttl_ms": int(TTL_S * 1_000)}).encode())["lease"]
        assert _write(node, f"{key}?lease={self._lease}", b"held") == (200, "")

    def _ask(self, path: str, body: bytes) -> dict[str, int]:
        def answered() -> Answer | None:
            self._asked = time.monotonic()
            answer = self._node.request("POST", path, body)
            return None if answer.status == 503 else answer  # for example during a leadership transfer

        answer = wait_until(answered, "a leader takes the request")
        self._answered = time.monotonic()
        assert answer.status in (200, 201), answer.body
        return answer.json

    def renew(self) -> None:
        self._ask(f"/v1/leases/{self._lease}", b"")

    def is_gone(self) -> bool:
        """Check whether the key has expired, which must happen neither early nor late."""
        late_s = time.monotonic() - self._answered
        status, _ = self._node.read(self._key, "stale")
        if status == 200:
            assert late_s <= TTL_S + LATE_S, f"{self._key} was there {late_s:.3f} s after its last renewal"
            return False
        lived_s = time.monotonic() - self._asked
        assert status == 404, status
        assert lived_s >= TTL_S, f"{self._key} ended {lived_s:.3f} s after its last renewal"
        return True


def _skew_s(node: FaultyNode) -> float:
    """Return how far ahead of the majority the node reports its clock to be."""
    lines = node.request("GET", "/metrics").body.decode().splitlines()
    return next(float(line.split()[-1]) for line in lines if line.startswith("aspen_clock_skew_seconds"))


def _step_under_leases(bed: Testbed, victim: FaultyNode, offset_s: float) -> None:
    key = f"clock-{victim.node_id}-{offset_s:g}"
    left = Leased(bed.leader(), f"{key}-left")
    kept = Leased(bed.leader(), f"{key}-kept")
    victim.step_clock(offset_s)
    time.sleep(TTL_S / 10)
    kept.renew()
    wait_until(lambda: sum(leased.is_gone() for leased in (left, kept)) == 2, "the leases end")
    wait_until(lambda: round(_skew_s(victim) / offset_s) == 1, f"{victim} notices the step")
    wait_until(lambda: bed.leader() is not victim, "a node with the right time leads")
    victim.step_clock(0)
    wait_until(lambda: _skew_s(victim) == 0, f"{victim} notices the correction")


def stepping_clocks(bed: Testbed) -> None:
    """A one-hour clock step neither shortens nor extends a lease. A leader whose clock steps hands over."""
    term = bed.leader().status_field("term")
    _step_under_leases(bed, bed.followers()[0], STEP_S)
    assert bed.leader().status_field("term") == term, "there was an election"
    for offset_s in (STEP_S, -STEP_S):
        _step_under_leases(bed, bed.leader(), offset_s)
    bed.wait_caught_up()
    for node in bed:
        assert not node.request("GET", "/v1/kv?prefix=clock-&consistency=stale").json["entries"]


STORIES = {
    "full_disk": (full_disk, "disk"),
    "failing_fsync": (failing_fsync, "fsync"),
    "stepping_clocks": (stepping_clocks, "clock"),
    "one_way_link": (one_way_link, "partition"),
}
"""Maps each name to its scenario and the fault that the scenario needs."""
