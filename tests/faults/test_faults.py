"""Short runs of the fault runner and its scenarios, and tests that its checkers detect violations.

The runner is a separate program because it moves into its own namespaces. It skips the faults that this
machine doesn't permit, and prints the reason for each. The test then counts as skipped, which CI rejects.
"""

import asyncio
import re
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from aspen.state.store.durable_root import ROOT_FILE
from tests.support.faults import service_checks, testbed
from tests.support.faults.availability import Outages
from tests.support.faults.checker import linearizable, no_ack_without_sync, revisions_in_order
from tests.support.faults.leases import LONG_KEY
from tests.support.faults.nemesis import NoSync
from tests.support.faults.workload import Acknowledged
from tests.support.sim.history import History, Kind, Operation, Outcome
from tests.support.tiers import matrix, scaled, seeded
from tests.support.waiting import wait_until

RUN = Path(__file__).with_name("run.py")
RUNS = {
    # Some scenarios assert that there is no election, so a busy machine must not cause one.
    "stories": "--seconds 0 --election-ms 700 --stories full_disk,failing_fsync,stepping_clocks,one_way_link",
    "all faults": f"--seconds {scaled(60, large=180)} --seed {seeded(1)}",
    "every command on few keys": (
        f"--seconds {scaled(20, large=60)} --seed {seeded(1)} --workload keys --faults kill,stop,partition"
    ),
    "stale reads": "--seconds 12 --faults stop --reads stale",
}


@pytest.mark.slow
@pytest.mark.parametrize("name", matrix(RUNS, in_ci=["all faults"]))
@pytest.mark.root
def test_client_histories_are_correct_under_faults(tmp_path, name):
    """Reads that may be stale must be caught by the checker, or a pass would prove nothing."""
    command = [sys.executable, RUN, "--keep", tmp_path, *RUNS[name].split()]
    done = subprocess.run(command, stdout=subprocess.PIPE, text=True)
    lied = "FAILED linearizable" in done.stdout or "FAILED revisions follow time" in done.stdout
    expected = (1, True, False) if name == "stale reads" else (0, False, True)
    assert (done.returncode, lied, "verdict: ok\n" in done.stdout) == expected, done.stdout
    if omitted := re.findall(r"^skipped: (.*)", done.stdout, re.MULTILINE):
        pytest.skip(f"passed without some faults: {'; '.join(omitted)}")


@pytest.fixture
def bed(tmp_path):
    """One node on loopback."""
    bed = testbed.Testbed(tmp_path, 1, 1, "not needed", **service_checks.SETTINGS)
    try:
        bed.start()
        yield bed
    finally:
        bed.end()


@pytest.mark.slow
def test_store_is_synced_after_the_clock_is_set_back(bed):
    (node,) = bed
    root = next(node.data_dir.rglob(ROOT_FILE))

    def write_and_await_sync(offset_meanwhile_s):
        saved = root.read_bytes()
        assert node.request("PUT", "/v1/kv/key", b"value").status == 200
        node.request("GET", "/v1/kv/key")  # This gives the syncing thread time to begin its wait.
        node.step_clock(offset_meanwhile_s)
        wait_until(lambda: root.read_bytes() != saved, "the store is synced")

    for offset_s in (7_200, 3_600, 0, -3_600):
        write_and_await_sync(offset_s)


@pytest.mark.slow
def test_heal_restarts_a_node_that_is_still_exiting(bed):
    """A run can end between a SIGKILL and the exit of the process."""
    (node,) = bed
    node.may_end = True
    node.process.kill()
    bed.heal()
    node.wait_ready()
    assert node.starts == 2


@pytest.mark.slow
async def test_checker_detects_lost_data(bed):
    (node,) = bed
    checks = service_checks.ServiceChecks(bed, seed=1)
    await checks.start()
    key, packet, record = checks.names.acknowledged[:3]
    for method, path, body in (
        ("DELETE", key.path, None),
        ("DELETE", packet.path.replace("/pkarr/", "/v1/packets/"), None),
        ("POST", record.path, {"changes": [{"op": "delete", "name": record.domain}]}),
        ("DELETE", f"/v1/kv/{LONG_KEY}", None),
    ):
        assert node.request(method, path, body).status in (200, 204)
    await asyncio.to_thread(wait_until, lambda: checks.names.wrong_denials, "a deleted name is looked up")
    await checks.stop()
    failed = {name for name, problem in (await checks.verdicts({})).items() if problem}
    assert failed >= {
        "no acknowledged key lost",
        "no acknowledged packet lost",
        "no acknowledged record of the signed zone lost",
        "no lease ended early",
        "no wrong NXDOMAIN",
    }


def test_outage_of_one_write_type_is_detected():
    clock = SimpleNamespace(now_s=0.0)
    outages = Outages(clock, ["keys", "records"])
    for _ in range(2):
        clock.now_s += 6.0
        outages.end("keys")
    assert outages.problem(0.0) is None
    outages.end("records")
    assert outages.problem(0.0).startswith("12.0 s (records")


@pytest.mark.parametrize(("outcome", "well"), [(Outcome.OK, False), (Outcome.UNKNOWN, True)])
def test_only_a_write_of_unknown_outcome_may_appear_late(outcome, well):
    history = History()
    reads = (Kind.READ, Outcome.OK, 0), (Kind.READ, Outcome.OK, 5)
    for kind, ended, found in ((Kind.WRITE, outcome, 0), *reads):
        history.call(operation := Operation(1, kind, 7, value=5))
        history.end(operation, ended, found)
    assert (linearizable(history.operations) is None) == well


def acknowledged(called_s, ended_s, revision, *, kind=Kind.WRITE, node_id=1):
    return Acknowledged(Operation(1, kind, 1, value=1), node_id, called_s, ended_s, revision, 1)


def test_revisions_must_follow_real_time_over_all_keys():
    assert revisions_in_order([acknowledged(0, 1, 5), acknowledged(2, 3, 6), acknowledged(2, 4, 7)]) is None
    assert (
        revisions_in_order([acknowledged(0, 3, 6), acknowledged(1, 2, 5)]) is None
    )  # concurrent, so either order is valid
    assert revisions_in_order([acknowledged(0, 1, 5), acknowledged(2, 3, 5, kind=Kind.READ)]) is None
    assert revisions_in_order([acknowledged(0, 1, 5), acknowledged(2, 3, 5)])
    assert revisions_in_order([acknowledged(0, 1, 5), acknowledged(2, 3, 4, kind=Kind.READ)])


def test_acknowledgement_without_sync_is_detected():
    periods = [NoSync(node_id=1, began_s=1.0, ended_s=5.0)]
    assert (
        no_ack_without_sync(
            [acknowledged(0.9, 1.1, 5), acknowledged(2, 3, 6, node_id=2), acknowledged(6, 7, 7)], periods
        )
        is None
    )
    assert no_ack_without_sync([acknowledged(2, 3, 6)], periods)
