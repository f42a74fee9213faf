"""Repeatedly destroy a node's disk and restart the node with the same command line.

    python tests/faults/lost_disks.py --nodes 3 --seconds 1800

Whenever all voters are back, a random one is killed and its data is deleted. Once its replacement has joined,
the old member is removed, as an operator would do. Clients read and write throughout, and their history is
checked. `--aspen` selects the program to run, for example one from an installed wheel.
"""

import argparse
import asyncio
import itertools
import os
import random
import shutil
import subprocess
import sys
import time
from functools import partial
from pathlib import Path

from aspen.cli.failures import Exit
from tests.support.e2e.cluster import Cluster, started
from tests.support.faults import checker
from tests.support.faults.testbed import TOKEN, FaultyNode
from tests.support.faults.workload import Workload
from tests.support.waiting import wait_until

BACK_S = 120
PAUSE_S = 0.05
"""The pause between a client's requests, which leaves CPU time for starting nodes."""


class Machine(FaultyNode):
    """A node that is configured with the addresses of all machines, but with no node ID or peer list."""

    def __init__(self, number: int, folder: Path, aspen: str) -> None:
        super().__init__(number, folder / f"node-{number}", None, None)
        self.aspen = aspen

    def command(self) -> list[str]:
        places = ["--dns-port", str(self.dns_port), "--quic-port", str(self.quic_port), "--host", self.host]
        places += ["--http-addr", f"{self.host}:{self.http_port}", "--data-dir", str(self.data_dir)]
        return [self.aspen, "node", "run", *places]

    def environment(self) -> dict[str, str]:
        inherited = {name: text for name, text in os.environ.items() if not name.startswith("ASPEN_")}
        own = {"ASPEN_COOKIE": self.cookie, "ASPEN_ADMIN_TOKEN": TOKEN, "ASPEN_DNS_SERVER_WORKERS": "0"}
        return inherited | own | self.settings


def wait_all_vote(machines: list[Machine], without: int = 0) -> None:
    def all_vote(machine: Machine) -> bool:
        roles = machine.roles()
        return without not in roles and list(roles.values()) == ["voter"] * len(machines)

    for machine in machines:
        wait_until(partial(all_vote, machine), f"{machine.log_path} says that all vote", BACK_S)
        machine.node_id = machine.status_field("node_id")


def lose_disk(machines: list[Machine], unlucky: Machine, other: Machine) -> None:
    """Destroy a node's data, then act as the operator until all voters are back."""
    old = unlucky.node_id
    unlucky.kill()
    shutil.rmtree(unlucky.data_dir)
    unlucky.start()
    unlucky.wait_ready(BACK_S)  # the replacement is a learner and has the data
    while old in other.roles():
        remove = [other.aspen, "cluster", "remove", str(old), "--addr", other.addr]
        silent = {"stdin": subprocess.DEVNULL, "stdout": subprocess.DEVNULL}
        done = subprocess.run(remove, env=other.environment(), **silent)
        assert done.returncode in (0, Exit.OUTCOME_UNKNOWN)  # the message then says to check the status
    wait_all_vote(machines, old)


async def live(machines: list[Machine], seconds: float, rng: random.Random) -> bool:
    clients = Workload(machines, rng.random(), pause_s=PAUSE_S)
    clients.start(6, 0)
    began = time.monotonic()
    took_s = []
    while (since := time.monotonic()) < began + seconds:
        await asyncio.to_thread(lose_disk, machines, *rng.sample(machines, 2))
        took_s.append(time.monotonic() - since)
        print(f"{since - began:6.0f} s  a disk is lost, and replaced in {took_s[-1]:.1f} s", flush=True)
    await clients.stop()
    await clients.read_all()
    gap_s = max(after.ended_s - before.ended_s for before, after in itertools.pairwise(clients.told))
    print(f"{len(took_s)} disks lost, at most {max(took_s):.1f} s until all {len(machines)} voters were back")
    print(f"{dict(sorted(clients.outcomes.items()))}; longest time without an answer: {gap_s:.1f} s")
    verdicts = {"linearizable": checker.linearizable(clients.history.operations)}
    return checker.show(verdicts | {"revisions follow time": checker.revisions_in_order(clients.told)})


def run(options: argparse.Namespace, folder: Path) -> bool:
    cluster = Cluster(folder, options.nodes, found=False)
    machines = cluster.nodes = [Machine(node.node_id, folder, options.aspen) for node in cluster]
    for machine in machines:
        machine.settings = {
            "ASPEN_AUTO_CLUSTER": str(options.nodes),
            "ASPEN_IROH_BOOTSTRAP_NODES": ",".join(f"{each.host}:{each.quic_port}" for each in machines),
            "ASPEN_IROH_ENABLE_MDNS": "false",
        }
    with started(cluster):
        wait_all_vote(machines)
        return asyncio.run(live(machines, options.seconds, random.Random(options.seed)))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=1_800)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--aspen", default=str(Path(sys.executable).with_name("aspen")))
    return checker.exit_code(partial(run, parser.parse_args()))


if __name__ == "__main__":
    raise SystemExit(main())
