"""Real nodes on a machine that can be made to fail: what the faults and the workload work with."""

import mmap
import shutil
import signal
import subprocess
from enum import IntEnum
from pathlib import Path

from clients import HOST, Answer
from cluster import Cluster, NodeProcess

from fault_runner.namespaces import Network, SmallDisk, new_network, own_network
from fault_runner.switch import Switch

TOKEN = "only-for-the-fault-runner-71f0c2"
RUNNER_WIRE = 254
LOG_KEEP_ENTRIES = "100"  # so few that who was away for a second needs a snapshot

NEEDS_NETWORK = ("partition", "delay", "loss")
NEEDS_SHIM = ("fsync", "clock")
FAULTS = ("kill", "stop", "transfer", "disk", *NEEDS_SHIM, *NEEDS_NETWORK)


class FailingSyncs(IntEnum):
    NONE = 0
    ALL = 1
    STATE = 2
    """Only those of LMDB's file, which no write waits for."""


class FaultyNode(NodeProcess):
    """A node in a network of its own, on a disk of its own, with `shim.c` below it, as far as granted."""

    def __init__(self, node_id: int, data_dir: Path, network: Network | None, disk: SmallDisk | None) -> None:
        super().__init__(node_id, data_dir, host=network.address if network else HOST)
        self.network, self.disk, self.stopped = network, disk, False
        self.may_end = False
        """Whether it was killed, or something was done to it that must halt it."""
        page = data_dir.with_suffix(".page")
        page.write_bytes(bytes(16))
        with open(page, "r+b") as file:  # word by word: the shim must never see half of one
            self._words = memoryview(mmap.mmap(file.fileno(), 16)).cast("q")
        self.settings = {"ASPEN_ADMIN_TOKEN": TOKEN, "FAULT_SHIM_PAGE": str(page)}

    def start(self) -> None:
        self.may_end = self.stopped = False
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
        """Set the wall clock to be so far from the machine's."""
        self._words[0] = int(offset_s * 1e9)

    def fail_syncs(self, failing: FailingSyncs) -> None:
        self.may_end |= failing is not FailingSyncs.NONE
        self._words[1] = failing


class Testbed(Cluster):
    """A cluster of such nodes, and what this machine does not grant."""

    def __init__(self, base: Path, size: int, seed: int, no_namespaces: str | None, **settings: str) -> None:
        self.missing = dict.fromkeys(("disk", *NEEDS_NETWORK), no_namespaces) if no_namespaces else {}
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

    def _networks(self, ids: range, seed: int) -> dict[int, Network]:
        try:
            networks = {i: new_network(f"10.77.0.{i}") for i in ids}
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
            self.missing["disk"] = f"no mounts: {error}"
            return {}

    def _shim(self, library: Path) -> dict[str, str]:
        compiler = shutil.which("cc") or shutil.which("gcc")
        if compiler is None:
            self.missing |= dict.fromkeys(NEEDS_SHIM, "there is no C compiler")
            return {}
        source = Path(__file__).with_name("shim.c")
        flags = ["-O1", "-shared", "-fPIC", "-Wall", "-Werror"]
        subprocess.check_call([compiler, *flags, "-o", library, source])
        return {"LD_PRELOAD": str(library)}

    def leading(self) -> FaultyNode | None:
        """The node that says it leads, of several the one in the latest term."""
        said = [(node.status(), node) for node in self.living if not node.stopped]
        leaders = {status["term"]: node for status, node in said if status and status["role"] == "leader"}
        return leaders[max(leaders)] if leaders else None

    def heal(self) -> None:
        """Undo every fault, and start what is dead."""
        if self.switch:
            self.switch.set({})
        for node in self:
            node.pause(False)
            node.fail_syncs(FailingSyncs.NONE)
            node.step_clock(0)
            if node.disk:
                node.disk.make_room()
            if not node.alive:
                node.start()

    def end(self) -> None:
        for node in self:
            node.pause(False)
        super().end()
        for node in self:
            if node.disk:
                node.disk.give_up()
        if self.switch:
            print(f"packets between nodes: {self.switch.end()}")
