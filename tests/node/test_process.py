"""Tests the node process: persistence, data directory locking, worker supervision and clean shutdown."""

import os
import signal
import subprocess
from contextlib import closing

import pytest

from tests.support.cli.documented import allocate_port_ranges
from tests.support.e2e.clients import http_request, sign
from tests.support.e2e.cluster import COOKIE, environment_without_aspen, running, wait_settled
from tests.support.e2e.forked import ASPEN
from tests.support.e2e.processes import session_members
from tests.support.e2e.shell import interactive_shell
from tests.support.e2e.status_page import status_page_of
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

TOKEN = "e2e-token-0b1946ac92492d23"


def test_node_locks_its_data_stops_cleanly_and_restarts(single, single_node):
    packet = sign("kept=yes")
    session = single_node.pid
    with closing(status_page_of(single_node.pid)) as page:
        assert page.worker_count == len(single_node.workers_alive()) == 1
        generation = page.generation
        assert single_node.put(packet).status == 204
        wait_until(lambda: page.generation > generation, "the status page reflects the change")
    assert single_node.request("PUT", "/v1/kv/kept", b"yes").status in (200, 201, 204)
    second = subprocess.run(
        single_node.command(), env=single_node.environment(), capture_output=True, timeout=60
    )
    output = (second.stderr + second.stdout).decode()
    assert second.returncode != 0
    assert str(single_node.pid) in output, "a second process names the owner of the lock"
    assert "Traceback" not in output
    assert single_node.ready()
    assert single_node.stop() == 0
    wait_until(lambda: not session_members(session), "all of the node's processes have ended", timeout_s=30)
    single.restore()
    assert single_node.stored(packet)
    assert single_node.resolves(packet)
    assert single_node.read("kept") == (200, b"yes")


def test_stopping_leader_transfers_leadership(tmp_path):
    """Without the transfer, the others would start a pre-vote (Raft §9.6) after an election timeout."""
    with running(tmp_path, 3) as cluster:
        leader = cluster.leader()
        others = [node for node in cluster.nodes if node is not leader]
        pre_vote_counts = [node.log().count("pre_candidate") for node in others]
        assert leader.stop() == 0
        assert cluster.leader() in others
        assert [node.log().count("pre_candidate") for node in others] == pre_vote_counts


def test_a_killed_worker_is_replaced(single_node):
    packet = sign("answered=still")
    assert single_node.put(packet).status == 204
    (worker,) = single_node.workers_alive()
    os.kill(worker, signal.SIGKILL)
    wait_until(lambda: single_node.workers_alive() - {worker}, "another worker has started", timeout_s=30)
    # The socket's queue outlives the worker, so a pending query is answered within the timeout.
    wait_until(lambda: single_node.resolves(packet), "the new worker answers", timeout_s=30)
    assert single_node.alive
    assert len(single_node.workers_alive()) == 1


def test_ctrl_c_stops_the_dev_cluster(tmp_path):
    ports = allocate_port_ranges()
    log_path = tmp_path / "dev.log"
    data_dir = tmp_path / "dev"
    command = [*ASPEN, "dev", "--nodes", "3", "--data-dir", data_dir]
    command += [f"--{use}-port={port}" for use, port in ports.items()]
    environment = environment_without_aspen() | {"ASPEN_IROH_ENABLE_MDNS": "false"}
    with open(log_path, "wb") as log:
        streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
        process = subprocess.Popen(command, env=environment, cwd=tmp_path, start_new_session=True, **streams)
    nodes: list[int] = []

    def all_processes() -> set[int]:
        return set().union(*(session_members(leader) for leader in (process.pid, *nodes)))

    try:
        for i in range(3):
            wait_until(lambda i=i: _is_ready(ports["http"] + i), f"node {i + 1} is ready", 60)
            nodes.append(int((data_dir / f"node-{i + 1}" / "node.pid").read_text()))
        packet = sign("dev=yes")
        assert http_request(ports["http"], "PUT", packet.path, packet.payload).status == 204
        # Like a terminal, signal the whole foreground process group.
        os.killpg(process.pid, signal.SIGINT)
        assert process.wait(60) == 0, log_path.read_text()
        wait_until(lambda: not all_processes(), "no orphan is left", timeout_s=30)
        assert "Traceback" not in log_path.read_text()
    except AssertionError as error:
        error.add_note(log_path.read_text()[-8_000:])
        raise
    finally:
        for pid in all_processes():
            os.kill(pid, signal.SIGKILL)
        process.wait(5)


def test_dev_is_quiet_on_a_terminal_unless_a_log_level_is_given(tmp_path):
    ports = " ".join(f"--{use}-port={port}" for use, port in allocate_port_ranges().items())
    command = f"aspen dev --profile lan --data-dir {tmp_path / 'dev'} {ports}"
    with interactive_shell("") as shell:
        quiet, verbose = (
            shell.type(f"{command} {option}\n", "Aspen is ready") + shell.type("\x03", "prompt>")
            for option in ("", "--log-level info")
        )
    assert "is now the leader" in quiet
    assert "[info" not in quiet
    assert "[info" in verbose
    assert "leader_transfer_failed" not in verbose


def _is_ready(port: int) -> bool:
    try:
        return http_request(port, "GET", "/readyz", timeout_s=2).status == 200
    except OSError:
        return False


def test_no_secret_is_in_any_log(cluster, monkeypatch):
    """Check all logs of the shared cluster so far, plus one more run at debug level."""
    node = cluster.nodes[2]
    node.kill()
    debug = {"ASPEN_LOG_LEVEL": "debug", "ASPEN_ADMIN_TOKEN": TOKEN}
    monkeypatch.setattr(node, "settings", {**node.settings, **debug})
    node.start()
    wait_settled(node)
    node.request("GET", "/v1/kv/x", headers={"Authorization": f"Bearer {TOKEN}"})
    node.request("GET", "/v1/kv/x", headers={"Authorization": f"Bearer wrong-{TOKEN}"})
    assert node.put(sign("debug=on")).status in (204, 503)
    assert node.stop() == 0
    for each in cluster:
        text = each.log()
        secret_key = (each.data_dir / "identity.key").read_text().strip()
        assert text
        for secret in (COOKIE, TOKEN, each.identity.seed.hex(), secret_key):
            assert secret not in text
