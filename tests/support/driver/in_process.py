"""Cluster members on one event loop, with real stores and an in-memory network.

Each message is treated as a new connection, so both ends must admit each other first.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace

from aspen.base.tasks import start_task
from aspen.cluster.duties import LeaderTaskRunner
from aspen.cluster.hash_check import HashCheckRunner, LocalHashes
from aspen.cluster.level import PROCESSES, MemberSettingsUpdater, Process, member_process
from aspen.cluster.proposer import ClusterProposer
from aspen.cluster.replacement import VoterReplacement
from aspen.config import ClusterBootstrapConfig
from aspen.identity import Identity
from aspen.node.bootstrap import should_rejoin
from aspen.raft.core.messages import Message, MessageType
from aspen.raft.core.ports import Clock
from aspen.raft.shell.consensus import Consensus, Timing
from aspen.raft.shell.shell import Listeners
from aspen.raft.shell.writer import Retention
from aspen.state.kv.commands import KvResult, KvSet
from aspen.state.kv.reader import LmdbKv
from aspen.state.level import BASE_LEVEL, DASHBOARDS
from aspen.state.machine import Machine
from aspen.state.packets.table import LmdbPackets
from aspen.state.settings import LmdbSettings
from aspen.state.store.environment import STATE_TABLES, Store

TIMING = Timing(heartbeat_ms=30, election_min_ms=3_000, election_max_ms=4_500)
"""Long timeouts keep node 1 the leader on a busy machine. To force an election, call `Member.time_out`."""
QUICK = Timing(heartbeat_ms=30, election_min_ms=120, election_max_ms=240)
"""Short timeouts, for tests that wait out an election timeout in real time."""
CLOCK = Clock(lambda: time.monotonic_ns() // 1_000_000, lambda: time.time_ns() // 1_000_000)


class Pipe:
    """One end of an in-memory frame stream."""

    def __init__(self) -> None:
        self.other: Pipe = self
        self.frames: asyncio.Queue[bytes | None] = asyncio.Queue()
        self.breaks_after: int | None = None
        self.read_bytes = 0

    async def send(self, frame: bytes) -> None:
        if self.breaks_after is not None:
            self.breaks_after -= 1
            if self.breaks_after < 0:
                self.close()
                raise ConnectionError("the cable was pulled")
        await self.other.frames.put(frame)

    async def receive(self) -> bytes | None:
        frame = await self.frames.get()
        self.read_bytes += len(frame or b"")
        return frame

    def moved_bytes(self) -> int:
        return self.read_bytes + self.other.read_bytes

    def close(self) -> None:
        self.other.frames.put_nowait(None)


class Network:
    """Delivers messages on the next loop iteration, to members that are attached and not isolated."""

    def __init__(self) -> None:
        self.members: dict[int, Member] = {}
        self.cut: set[int] = set()
        self.stream_breaks_after: list[int] = []
        self.streams: list[asyncio.Task[None]] = []

    def opener(self, from_node: int) -> Callable[[int], Awaitable[Pipe]]:
        async def open_stream(node_id: int) -> Pipe:
            if node_id in self.cut or node_id not in self.members:
                raise ConnectionError("no way there")
            near = Pipe()
            far = Pipe()
            near.other, far.other = far, near
            if self.stream_breaks_after:
                far.breaks_after = self.stream_breaks_after.pop(0)
            served = self.members[node_id].consensus.shell.offers.serve(from_node, far)
            self.streams.append(asyncio.ensure_future(served))
            return near

        return open_stream

    def send(self, messages: Sequence[Message]) -> None:
        loop = asyncio.get_running_loop()
        for message in messages:
            sender = self.members.get(message.sender)
            receiver = self.members.get(message.to)
            if message.type is MessageType.TRANSFER_LEADER:  # the sender field names the transfer target
                sender = receiver
            if sender is None or receiver is None or {message.sender, message.to} & self.cut:
                continue
            if sender is receiver or (self._admits(receiver, sender) and self._admits(sender, receiver)):
                loop.call_soon(self._deliver, message)

    def _deliver(self, message: Message) -> None:
        member = self.members.get(message.to)
        if member is not None:
            member.consensus.shell.receive(message)

    @staticmethod
    def _admits(member: Member, peer: Member) -> bool:
        own = member.consensus
        other = peer.consensus
        reason = own.check_admission(peer.node_id, other.endpoint_id, other.cluster_id)
        if reason is not None:
            other.on_refused(own.endpoint_id, reason)
        return reason is None


class Member:
    """A node's consensus layer, without real networking. It runs periodic tasks only on request."""

    log_keep_entries = 20_000

    def __init__(
        self,
        node_id: int,
        data_dir: Path,
        network: Network,
        *,
        identity: Identity | None = None,
        knows: Sequence[int] = (1, 2, 3),
        timing: Timing = TIMING,
    ) -> None:
        self.node_id = node_id
        self.identity = identity or identity_of(node_id)
        self.network = network
        self.failures: list[Exception] = []
        self.progress = asyncio.Event()
        self.replaced = 0
        self.store = store = Store.open(data_dir, map_bytes=64 * 1024**2)
        self.kv = LmdbKv(store)
        self.packets = LmdbPackets(store)
        self.settings = LmdbSettings(store)
        hashes = LocalHashes(store)
        self.consensus = Consensus(
            node_id=node_id,
            endpoint_id=self.identity.endpoint_id,
            store=store,
            machine=Machine(store, hashes.checks),
            timing=timing,
            clock=CLOCK,
            known_peers={other: identity_of(other).endpoint_id for other in knows},
            retention=Retention(self.log_keep_entries, 256 * 1024**2),
        )
        listeners = Listeners(lambda: None, self.progress.set, self._failed, self._replaced)
        self.consensus.start(network, listeners, open_stream=network.opener(node_id))
        self.control, self.driver = self.consensus.control, self.consensus.driver
        self.proposer = ClusterProposer(self.consensus)
        self.proposer.level_gate._level = BASE_LEVEL  # No task raises the level of these members.
        check = HashCheckRunner(hashes, self.proposer, self._reaches)
        self.compare_states = check.check
        self._stop_reports = start_task(check.keep_reporting(), "reports")
        network.members[node_id] = self

    def _failed(self, error: Exception) -> None:
        self.failures.append(error)
        self.progress.set()

    def _replaced(self) -> None:
        self.replaced += 1

    def _reaches(self, endpoint_id: bytes) -> bool:
        return all(identity_of(node_id).endpoint_id != endpoint_id for node_id in self.network.cut)

    async def until(self, condition: Callable[[], bool]) -> None:
        async with asyncio.timeout(20):
            while not condition():
                self.progress.clear()
                await self.progress.wait()

    def time_out(self) -> None:
        """Give the core two election timeouts' worth of ticks immediately."""
        raw = self.driver.raw
        for _ in range(2 * raw.raft.config.election_ticks):
            raw.tick()
        self.consensus.shell.wake()

    async def announce(self, level: int, dashboard: bytes = b"", incarnations=None, **process: str) -> None:
        """Announce this member once with the given feature level. A leader also acts on the announcements.

        `incarnations` maps the IDs of members that have restarted to their new incarnations, or to None
        for those that are unreachable.
        """

        def reachable_nodes():
            members = self.consensus.roster.members
            running = {each.endpoint_id: (incarnations or {}).get(each.node_id, "") for each in members}
            return {(key, incarnation) for key, incarnation in running.items() if incarnation is not None}

        announced = {DASHBOARDS: dashboard.decode(), PROCESSES: Process(**process)}
        await MemberSettingsUpdater(self.proposer, level, process and announced, reachable_nodes).update()

    def knows_of(self, node_id: int) -> tuple[str, str]:
        """Return the name and version that this member has recorded for another."""
        process = member_process(self.settings, node_id)
        return process.name, process.version

    @asynccontextmanager
    async def with_leader_task(self, run: Callable[[int, int], Awaitable[bool]], now_ms=CLOCK.monotonic_ms):
        """Add a periodic leader task that is due every millisecond."""
        keeper = LeaderTaskRunner(self.consensus.leading_term, Clock(now_ms, CLOCK.wall_ms))
        keeper.start([SimpleNamespace(name="sweep", interval_ms=1, run=run)])
        try:
            yield
        finally:
            await keeper.stop()

    def replacing_voters(self, after_ms: int) -> Callable[[int, int], Awaitable[bool]]:
        """Set up the voter replacement task, with every learner eligible for promotion."""
        waiting = lambda: self.consensus.roster.conf_state.learners  # noqa: E731
        return VoterReplacement(self.proposer, waiting, after_ms).run

    def should_rejoin(self, config: ClusterBootstrapConfig) -> bool:
        return should_rejoin(config, self.consensus)

    async def stop(self) -> None:
        del self.network.members[self.node_id]
        await self._stop_reports()
        await self.consensus.stop()
        self.store.close()


def identity_of(node_id: int) -> Identity:
    return Identity.from_seed(bytes([node_id]) * 32)


def founders(*node_ids: int) -> list[tuple[int, bytes, tuple[tuple[str, int], ...]]]:
    return [(n, identity_of(n).endpoint_id, (("127.0.0.1", 7300 + n),)) for n in node_ids]


@asynccontextmanager
async def cluster(tmp_path: Path, size: int = 3, timing: Timing = TIMING) -> AsyncIterator[dict[int, Member]]:
    network = Network()
    members = {n: Member(n, tmp_path / str(n), network, timing=timing) for n in range(1, size + 1)}
    if not members[1].consensus.initialised:
        members[1].consensus.initialise(founders(*members))
    for member in members.values():
        await member.until(lambda member=member: member.driver.leader_id != 0)
        await member.consensus.read_barrier()
    try:
        yield members
    finally:
        for member in list(network.members.values()):
            await member.stop()


async def put(member: Member, key: bytes, value: bytes) -> KvResult:
    result = await member.proposer.propose(KvSet(((key, value),)))
    assert isinstance(result, KvResult)
    return result


def state_of(member: Member) -> dict[str, list[tuple[bytes, bytes]]]:
    with member.store.read() as txn:
        return {name: list(txn.cursor(db=member.store.tables[name])) for name in STATE_TABLES}
