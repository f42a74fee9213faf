"""Machines lose their disks, one after the other, and start again by the same command.

    python tests/faults/lost_disks.py --nodes 3 --seconds 1800

As soon as all voters are back, one at random is killed and its data are deleted. When its successor has
joined, the old member is removed, as a person would. Clients write and read all the while, and what they were
told is judged. `--aspen` names the program to run, such as that of an installed wheel.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import json
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import urllib.request
from functools import partial
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parent))

from fault_runner.judge import linearizable, revisions_in_order
from fault_runner.testbed import TOKEN
from fault_runner.workload import Workload
from ports import free_port

HOST = "127.0.0.1"
BACK_S = 120
OUTCOME_UNKNOWN = 5
PAUSE_S = 0.05
"""Between two requests of a client: starting nodes need the processors, too."""


class Machine:
    def __init__(self, number: int, folder: Path, aspen: str) -> None:
        self.node_id, self.host, self.aspen = number, HOST, aspen
        self.dns_port, self.http_port, self.quic_port = free_port(), free_port(), free_port()
        self.data, self.log = folder / str(number), folder / f"{number}.log"
        self.environment: dict[str, str] = {}

    def start(self) -> None:
        places = ["--dns-port", str(self.dns_port), "--quic-port", str(self.quic_port)]
        places += ["--host", HOST, "--http-addr", f"{HOST}:{self.http_port}", "--data-dir", str(self.data)]
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                [self.aspen, "node", "run", *places], env=self.environment, stdout=log, stderr=log
            )

    def lose_disk(self) -> None:
        self.process.kill()
        self.process.wait()
        shutil.rmtree(self.data)

    def ask(self, path: str, method: str = "GET") -> Any:
        """None without an answer."""
        request = urllib.request.Request(f"http://{HOST}:{self.http_port}{path}", method=method)
        request.add_header("Authorization", f"Bearer {TOKEN}")
        try:
            with urllib.request.urlopen(request, timeout=5) as answer:
                return json.load(answer)
        except OSError:
            return None

    def members(self) -> dict[int, str]:
        """Node id → role, as this node knows."""
        status = self.ask("/v1/cluster/status") or {"members": []}
        return {each["node_id"]: each["role"] for each in status["members"]}


class Clients(Workload):
    """They ask no particular node: node ids change."""

    leader_id = property(lambda self: 0, lambda self, node_id: None)  # type: ignore[assignment]

    async def _operate(self, operation: Any, node: Any, connection: Any) -> bool:
        await asyncio.sleep(PAUSE_S)
        return await super()._operate(operation, node, connection)


async def until(condition: Any, what: str) -> None:
    deadline = time.monotonic() + BACK_S
    while not await asyncio.to_thread(condition):
        if time.monotonic() > deadline:
            raise TimeoutError(f"not within {BACK_S} s: {what}")
        await asyncio.sleep(0.2)


def all_vote(machine: Machine, size: int, without: int = 0) -> bool:
    members = machine.members()
    return without not in members and list(members.values()) == ["voter"] * size


async def replace(machines: list[Machine], old: int, new: Machine, other: Machine) -> None:
    """What a person does about a lost disk, until all voters are back."""
    await until(lambda: new.ask("/readyz") is not None, "the successor is a learner and has the data")
    remove = [other.aspen, "cluster", "remove", str(old), "--addr", f"http://{HOST}:{other.http_port}"]
    while old in await asyncio.to_thread(other.members):
        done = await asyncio.to_thread(subprocess.run, remove, env=other.environment, capture_output=True)
        if done.returncode == OUTCOME_UNKNOWN:  # it says to look at the status
            print(done.stderr.decode().strip(), flush=True)
        elif done.returncode:
            raise RuntimeError(done.stderr.decode())
    for machine in machines:
        await until(partial(all_vote, machine, len(machines), old), f"{machine.log} says that all vote again")


async def live(machines: list[Machine], seconds: float, rng: random.Random) -> bool:
    for machine in machines:
        machine.start()

    for machine in machines:
        await until(partial(all_vote, machine, len(machines)), "the cluster is founded")
    clients = Clients(machines, random.Random(rng.random()), 6, 0)  # type: ignore[arg-type]
    clients.start()
    began, lost, longest_s = time.monotonic(), 0, 0.0
    try:
        while time.monotonic() < began + seconds:
            unlucky = rng.choice(machines)
            old = (await asyncio.to_thread(unlucky.ask, "/v1/cluster/status"))["node_id"]
            since, lost = time.monotonic(), lost + 1
            unlucky.lose_disk()
            unlucky.start()
            await replace(
                machines, old, unlucky, rng.choice([each for each in machines if each is not unlucky])
            )
            took_s = time.monotonic() - since
            longest_s = max(longest_s, took_s)
            print(
                f"{time.monotonic() - began:6.0f} s  node {old}'s disk, replaced in {took_s:.1f} s",
                flush=True,
            )
    finally:
        await clients.stop()
    await clients.read_all()
    writes = sorted(each.ended_s for each in clients.told)
    gap_s = max(after - before for before, after in itertools.pairwise(writes))
    print(f"{lost} disks lost, at most {longest_s:.1f} s until all {len(machines)} voters were back")
    print(f"{dict(sorted(clients.outcomes.items()))}; longest time without an answer: {gap_s:.1f} s")
    found = [linearizable(clients.history.operations), revisions_in_order(clients.told)]
    print("verdict:", "; ".join(filter(None, found)) or "ok")
    return not any(found)


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=1_800)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--aspen", default=str(Path(sys.executable).with_name("aspen")))
    options = parser.parse_args()
    folder = Path(tempfile.mkdtemp(prefix="aspen-disks-"))
    machines = [Machine(number + 1, folder, options.aspen) for number in range(options.nodes)]
    environment = {name: text for name, text in os.environ.items() if not name.startswith("ASPEN_")} | {
        "ASPEN_AUTO_CLUSTER": str(options.nodes),
        "ASPEN_IROH_BOOTSTRAP_NODES": ",".join(f"{HOST}:{each.quic_port}" for each in machines),
        "ASPEN_IROH_ENABLE_MDNS": "false",
        "ASPEN_COOKIE": os.urandom(20).hex(),
        "ASPEN_ADMIN_TOKEN": TOKEN,
        "ASPEN_DNS_SERVER_WORKERS": "0",
    }
    for machine in machines:
        machine.environment = environment
    try:
        well = asyncio.run(live(machines, options.seconds, random.Random(options.seed)))
    except BaseException:
        print(f"data and logs are in {folder}")
        raise
    finally:
        for machine in machines:
            machine.process.send_signal(signal.SIGTERM)
            machine.process.wait()
    shutil.rmtree(folder)
    return 0 if well else 1


if __name__ == "__main__":
    raise SystemExit(main())
