"""Runs `aspen kv lock -n` on three machines, while processes are killed and machines are partitioned.

The kernel counts the running commands. There are as many slot files as the limit allows, and each command
locks one with flock(2) until its last process ends. A command that finds no free slot is one too many.
"""

import base64
import random
import re
import signal
from functools import partial
from pathlib import Path

import pytest

from tests.support.e2e.cluster import environment_without_aspen, wait_settled
from tests.support.e2e.forked import ForkedAspen
from tests.support.lab.lab import HostNode, Network
from tests.support.programs import needs
from tests.support.raft_timings import QUICK_ELECTIONS
from tests.support.tiers import scaled, seeded
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.nightly, needs("flock")]

LIMIT = 2
WAITERS = 3
SETTINGS = QUICK_ELECTIONS | {"ASPEN_DNS_SERVER_WORKERS": "0", "ASPEN_IROH_ENABLE_MDNS": "false"}
JOB = f"""
    cd "$0"
    for slot in $(seq {LIMIT}); do
        exec 9> slot-$slot
        if flock --nonblock 9; then
            echo admitted
            setsid --wait timeout 600 sh -c 'trap "" TERM; until [ -e finish ]; do sleep 0.2; done'
            exit
        fi
    done
    echo over the limit
"""


class Contender(ForkedAspen):
    """An `aspen kv lock` that uses the node on its own machine."""

    def __init__(self, node: HostNode, output: Path) -> None:
        self.node = node
        self.output = output
        self.errors = output.with_suffix(".err")
        output.touch()
        arguments = ["kv", "lock", "-n", str(LIMIT), "jobs", "--ttl", "3s", "--addr", node.addr]
        arguments += ["--", "sh", "-c", JOB, str(output.parent)]
        streams = {"stdout": output, "stderr": self.errors}
        super().__init__(arguments, environment_without_aspen(), enter=node.enter, **streams)

    def has_run(self) -> bool:
        return bool(self.output.read_text())


class Scenario:
    """The contenders and the faults. Each fault makes the given holder lose its place."""

    def __init__(self, lan: Network, nodes: list[HostNode], folder: Path) -> None:
        self.lan = lan
        self.nodes = nodes
        self.folder = folder
        self.contenders: list[Contender] = []

    def holders(self) -> list[Contender]:
        return [each for each in self.contenders if each.poll() is None and each.has_run()]

    def is_queued(self, contender: Contender) -> bool:
        """Ask another machine's node, because the contender's own may be cut off."""
        witness = next(node for node in self.nodes if node is not contender.node)
        entries = witness.request("GET", "/v1/kv?prefix=jobs/&consistency=stale").json["entries"]
        return any(
            re.search(rb"\b%d\b" % contender.pid, base64.b64decode(entry["value"])) for entry in entries
        )

    def fill_queue(self) -> None:
        wait_settled(*self.nodes)
        while sum(each.poll() is None for each in self.contenders) < LIMIT + WAITERS:
            number = len(self.contenders)
            contender = Contender(self.nodes[number % len(self.nodes)], self.folder / f"job-{number}.out")
            self.contenders.append(contender)
            wait_until(partial(self.is_queued, contender), "the contender has queued", 60)
        wait_until(lambda: len(self.holders()) >= LIMIT, "the semaphore is full", 60)

    def wait_expired(self, holder: Contender) -> None:
        wait_until(lambda: not self.is_queued(holder), "the holder's lease expires", 60)

    def kill_holder(self, holder: Contender) -> None:
        holder.kill()

    def suspend_holder(self, holder: Contender) -> None:
        holder.send_signal(signal.SIGSTOP)
        self.wait_expired(holder)
        holder.send_signal(signal.SIGCONT)

    def partition_machine(self, holder: Contender) -> None:
        holder.node.on.unplug(self.lan)
        self.wait_expired(holder)
        holder.wait(60)
        holder.node.on.replug(self.lan)

    def kill_majority(self, holder: Contender) -> None:
        others = [node for node in self.nodes if node is not holder.node]
        for node in others:
            node.kill()
        holder.wait(60)
        for node in others:
            node.start()


@pytest.fixture
def scenario(lab, tmp_path):
    lan = lab.network("lan")
    hosts = [lab.host(f"host-{number}").plug(lan, f"10.9.0.{number}/24") for number in (1, 2, 3)]
    nodes = [host.node(number, init=number == 1, **SETTINGS) for number, host in enumerate(hosts, start=1)]
    for node in nodes:
        node.peers = [other.as_peer for other in nodes if other is not node]
        node.start()
    scenario = Scenario(lan, nodes, tmp_path)
    yield scenario
    (tmp_path / "finish").touch()
    for contender in scenario.contenders:
        contender.kill()
        contender.wait(60)


def test_semaphore_keeps_its_limit_and_every_waiter_runs(scenario):
    choices = random.Random(seeded(1))
    faults = [
        scenario.kill_holder,
        scenario.suspend_holder,
        scenario.partition_machine,
        scenario.kill_majority,
    ]
    faults *= scaled(1, large=6)
    choices.shuffle(faults)
    for fault in faults:
        scenario.fill_queue()
        holder = choices.choice(wait_until(scenario.holders, "a command runs", 60))
        fault(holder)
        holder.wait(60)
    (scenario.folder / "finish").touch()
    for contender in scenario.contenders:
        contender.wait(120)
        assert contender.output.read_text() == "admitted\n", contender.errors.read_text()
    requeued = sum("queueing again" in each.errors.read_text() for each in scenario.contenders)
    print(f"{len(faults)} faults, {len(scenario.contenders)} commands, {requeued} of them queued again")
    assert requeued
