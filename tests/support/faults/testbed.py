"""A cluster of real nodes whose networks, disks and clocks can be made to fail."""

import mmap
import shutil
import signal
import subprocess
import threading
import time
from contextlib import suppress
from enum import IntEnum
from http.client import HTTPException
from itertools import combinations, count, cycle, permutations
from pathlib import Path

from tests.support.e2e.clients import HOST, Answer
from tests.support.e2e.cluster import Cluster, NodeProcess
from tests.support.faults.namespaces import Network, SmallDisk, new_network, own_network
from tests.support.faults.switch import Switch
from tests.support.waiting import wait_until

TOKEN = "only-for-the-fault-runner-71f0c2"
RUNNER_WIRE = 254
JOINER_WIRE = 253
HUNG_MS = 2**62
REMOVE_S = 60.0
LOG_KEEP_ENTRIES = "100"  # so few that a node needs a snapshot after one second offline

NEEDS_NETWORK = ("partition", "delay", "loss")
NEEDS_MOUNTS = ("disk", "full")
NEEDS_SHIM = ("fsync", "clock", "slow", "hung")
FAULTS = ("kill", "stop", "transfer", "join", *NEEDS_MOUNTS, *NEEDS_SHIM, *NEEDS_NETWORK)
_CLOCK_OFFSET, _FAILING_SYNCS, _SYNC_LATENCY = range(3)
"""The indexes of the words in the page that `shim.c` reads."""
_PAGE_BYTES = 3 * 8


class FailingSyncs(IntEnum):
    NONE = 0
    ALL = 1
    STATE = 2
    """Only syncs of LMDB's file fail. No write waits for those."""


class FaultyNode(NodeProcess):
    """A node with its own network namespace, its own disk and `shim.c` preloaded, where permitted."""

    def __init__(self, node_id: int, data_dir: Path, network: Network | None, disk: SmallDisk | None) -> None:
        super().__init__(node_id, data_dir, host=network.address if network else HOST)
        self.network = network
        self.disk = disk
        self.stopped = False
        self.may_end = False
        """Whether it was killed, or something was done to it that must halt it."""
        self.wire = node_id
        """Its port of the switch."""
        self.starts = 0
        """How often it was started, which tells its processes apart."""
        page = data_dir.with_suffix(".page")
        page.write_bytes(bytes(_PAGE_BYTES))
        with open(page, "r+b") as file:  # write whole words, so that the shim never reads a torn value
            self._words = memoryview(mmap.mmap(file.fileno(), _PAGE_BYTES)).cast("q")
        self.settings = {"ASPEN_ADMIN_TOKEN": TOKEN, "FAULT_SHIM_PAGE": str(page)}

    def start(self) -> None:
        self.may_end = self.stopped = False
        self.starts += 1
        super().start()

    def command(self) -> list[str]:
        return (self.network.enter() if self.network else []) + super().command()

    def request(self, method, path, body=None, headers=None, timeout_s=10.0) -> Answer:
        authorized = {"Authorization": f"Bearer {TOKEN}"} | (headers or {})
        return super().request(method, path, body, authorized, timeout_s)

    def pause(self, paused: bool) -> None:
        self.stopped = paused
        if self.alive:
            self.process.send_signal(signal.SIGSTOP if paused else signal.SIGCONT)

    def step_clock(self, offset_s: float) -> None:
        """Set the offset of the node's wall clock from the machine's."""
        self._words[_CLOCK_OFFSET] = int(offset_s * 1e9)

    def fail_syncs(self, failing: FailingSyncs) -> None:
        self.may_end |= failing is not FailingSyncs.NONE
        self._words[_FAILING_SYNCS] = failing

    def delay_syncs(self, latency_ms: int) -> None:
        """Make each sync take this long. With `HUNG_MS`, none returns until the latency is lowered."""
        self._words[_SYNC_LATENCY] = latency_ms

    @property
    def is_impaired(self) -> bool:
        """Return True if the node is down or stopped, or has a clock or disk fault."""
        is_full = self.disk is not None and self.disk.is_full
        return not self.alive or self.stopped or is_full or any(self._words)


class JoiningNode(FaultyNode):
    """A new machine that joins by a ticket, with an empty data directory."""

    def __init__(self, node_id: int, data_dir: Path, network: Network | None, *, votes: bool) -> None:
        super().__init__(node_id, data_dir, network, None)
        self.wire = JOINER_WIRE
        self.votes = votes
        self.created_s = time.monotonic()

    def command(self) -> list[str]:
        return super().command() + ([] if self.votes else ["--learner"])

    def has_joined(self) -> bool:
        return self.ready() and self.roles().get(self.node_id) == ("voter" if self.votes else "learner")


class Testbed(Cluster):
    """A cluster of `FaultyNode`s, and a record of the features that this machine doesn't permit."""

    def __init__(self, base: Path, size: int, seed: int, no_namespaces: str | None, **settings: str) -> None:
        self.missing = dict.fromkeys((*NEEDS_MOUNTS, *NEEDS_NETWORK), no_namespaces) if no_namespaces else {}
        """Fault → why it can't be had here."""
        self.switch: Switch | None = None
        ids = range(1, size + 1)
        networks, disks = ({}, {}) if no_namespaces else (self._networks(ids, seed), self._disks(ids, base))
        self.nodes = [FaultyNode(i, base / f"node-{i}", networks.get(i), disks.get(i)) for i in ids]
        settings |= {"ASPEN_LOG_KEEP_ENTRIES": LOG_KEEP_ENTRIES} | self._shim(base / "shim.so")
        for node in self.nodes:
            node.settings |= settings
            node.peers = [other.as_peer for other in self.nodes if other is not node]
        self.nodes[0].init = True
        self.joiner: JoiningNode | None = None
        """A node that is joining, or has joined and is not removed yet. It is not one of `nodes`."""
        self._base = base
        self._settings = settings
        self._joiner_network = networks.get(JOINER_WIRE)
        self._joiner_ids = count(size + 1)
        self._removing = threading.Lock()
        self._ticket = ""

    def start(self) -> None:
        super().start()
        self._ticket = self.nodes[0].request("GET", "/cluster-ticket").json["ticket"]

    def _networks(self, ids: range, seed: int) -> dict[int, Network]:
        try:
            networks = {i: new_network(f"10.77.0.{i}") for i in (*ids, JOINER_WIRE)}
            networks[RUNNER_WIRE] = own_network(f"10.77.0.{RUNNER_WIRE}")
        except OSError as error:
            self.missing |= dict.fromkeys(NEEDS_NETWORK, f"no TUN devices: {error}")
            return {}
        self.switch = Switch({number: network.tun for number, network in networks.items()}, seed)
        return networks

    def _disks(self, ids: range, base: Path) -> dict[int, SmallDisk]:
        try:
            return {i: SmallDisk(base / f"node-{i}") for i in ids}
        except PermissionError as error:
            self.missing |= dict.fromkeys(NEEDS_MOUNTS, f"no mounts: {error}")
            return {}

    def _shim(self, library: Path) -> dict[str, str]:
        compiler = shutil.which("cc") or shutil.which("gcc")
        if compiler is None:
            self.missing |= dict.fromkeys(NEEDS_SHIM, "there is no C compiler")
            return {}
        source = Path(__file__).with_name("shim.c")
        flags = ["-std=c23", "-O1", "-shared", "-fPIC", "-Wall", "-Werror"]
        subprocess.check_call([compiler, *flags, "-o", library, source])
        return {"LD_PRELOAD": str(library)}

    def leading(self) -> FaultyNode | None:
        """Return the node that claims to be the leader in the highest term."""
        statuses = [(node.status(), node) for node in self.running_nodes if not node.stopped]
        leaders = {status["term"]: node for status, node in statuses if status and status["role"] == "leader"}
        return leaders[max(leaders)] if leaders else None

    def start_joiner(self, *, votes: bool) -> JoiningNode:
        node_id = next(self._joiner_ids)
        joiner = JoiningNode(node_id, self._base / f"node-{node_id}", self._joiner_network, votes=votes)
        joiner.settings |= self._settings | {"ASPEN_TICKET": self._ticket}
        joiner.tree = self.nodes[0].tree
        joiner.start()
        self.joiner = joiner
        return joiner

    def remove_joiner(self) -> None:
        """End the joiner, if there is one, and remove it from the membership. Raises `AssertionError`."""

        def is_removed() -> bool:
            member = next(members)
            with suppress(OSError, HTTPException):
                member.request("POST", "/v1/cluster/remove", {"node_id": joiner.node_id, "timeout_ms": 3_000})
                is_current = member.read("any-key")[0] == 404  # a linearizable read
                return is_current and member.roles().keys() == {node.node_id for node in self}
            return False

        with self._removing:  # the thread of a cancelled fault may still be removing it
            if (joiner := self.joiner) is None:
                return
            members = cycle(self.nodes)
            joiner.kill_all_processes()
            wait_until(is_removed, f"{joiner} is removed", REMOVE_S)
            self.joiner = None
            shutil.rmtree(joiner.data_dir)

    def has_healthy_majority(self, running: set[FaultyNode]) -> bool:
        """Return True if a majority of the voters is `running`, fault-free and well connected."""
        joiner = self.joiner
        voters = [*self.nodes, joiner] if joiner and joiner.votes else self.nodes
        healthy = [node.wire for node in voters if node in running and not node.is_impaired]
        impaired = self.switch.impaired if self.switch else frozenset()
        majorities = combinations(healthy, len(voters) // 2 + 1)
        return any(impaired.isdisjoint(permutations(majority, 2)) for majority in majorities)

    def heal(self) -> None:
        """Undo every fault, and restart any dead nodes."""
        if self.switch:
            self.switch.set({})
        for node in self:
            node.pause(False)
            if node.may_end:
                node.kill()  # It may be halting or just killed, and would then exit after the check below.
            node.fail_syncs(FailingSyncs.NONE)
            node.delay_syncs(0)
            node.step_clock(0)
            if node.disk:
                node.disk.make_room()
            if not node.alive:
                node.start()

    def end(self) -> None:
        for node in self:
            node.pause(False)
            node.delay_syncs(0)
        if self.joiner:
            self.joiner.kill_all_processes()
        super().end()
        for node in self:
            if node.disk:
                node.disk.give_up()
        if self.switch:
            print(f"packets between nodes: {self.switch.end()}")
