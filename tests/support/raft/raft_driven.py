"""A real `Driver` in a shell that records its actions. The test plays the clock, the disk and the peers."""

import random
from collections.abc import Sequence
from concurrent.futures import Future
from functools import partialmethod
from typing import Any

from aspen.raft.core.driver import Driver, member_config
from aspen.raft.core.messages import ConfState, Entry, EntryKind, Message, MessageType
from aspen.raft.core.ports import HEAD_BYTES, AppendJob, WriteJob, open_envelope
from aspen.raft.core.rawnode import RawNode
from aspen.raft.core.roster import Member, Roster
from tests.support.raft.raft_memory import MemoryStorage

TICK_S = 0.125
ELECTION_TICKS = 8
CLUSTER = b"c" * 16
WALL_MS = 1_700_000_000_000
WAITS = "waits"


def member(node_id: int, key: bytes = b"", cluster_id: bytes = CLUSTER) -> Member:
    return Member(node_id, key or b"key %d" % node_id, (), cluster_id)


def roster(voters: tuple[int, ...] = (1, 2, 3), learners: tuple[int, ...] = ()) -> Roster:
    return Roster(CLUSTER, ConfState(voters, learners), tuple(map(member, voters + learners)))


def outcome(waiter: Future[Any]) -> Any:
    """Return a future's result, the class of its error, or `WAITS`."""
    if not waiter.done():
        return WAITS
    return type(waiter.exception()) if waiter.exception() else waiter.result()


class Log(dict[str, list[dict[str, Any]]]):
    """Records the fields of each log call, grouped by event."""

    def info(self, event: str, **values: Any) -> None:
        self.setdefault(event, []).append(values)

    debug = warning = error = info


class Node:
    """Node 1. Its state machine echoes each command, and rejects commands that aren't ASCII."""

    def __init__(self, members: Roster | None = None, disk: MemoryStorage | None = None) -> None:
        members = members or roster()
        self.disk = disk or MemoryStorage(members.conf_state)
        self.disk_is_slow = False
        """Then `jobs` stay until `write` is called."""
        self.jobs: list[WriteJob] = []
        self.outbox: list[Message] = []
        self.fetching: list[Message] = []
        self.log = Log()
        self.time_s = 100.0
        timing = {"election_ticks": ELECTION_TICKS, "heartbeat_ticks": 1, "rng": random.Random(1)}
        self.raw = RawNode(member_config(node_id=1, storage=self.disk, **timing))
        self.driver = Driver(
            self.raw, self, endpoint_id=b"key 1", roster=members, tick_s=TICK_S, incarnation=b"12345678"
        )

    # --- the driver's shell -------------------------------------------------------------------

    def now_s(self) -> float:
        return self.time_s

    boot_s = now_s

    def wall_ms(self) -> int:
        return WALL_MS

    def wake(self) -> None: ...

    progressed = wake

    def send(self, messages: Sequence[Message]) -> None:
        assert messages, "the network was called with no messages"
        self.outbox += messages

    def store(self, job: WriteJob) -> None:
        self.jobs.append(job)

    def fetch(self, message: Message) -> None:
        self.fetching.append(message)

    def refuses(self, command: bytes) -> str | None:
        return None if command.isascii() else "not ASCII"

    # --- test actions -------------------------------------------------------------------------

    def run(self) -> None:
        self.driver.run()
        while self.jobs and not self.disk_is_slow:
            self.write()

    def write(self) -> None:
        """Complete the disk jobs that are currently queued."""
        jobs = self.jobs
        self.jobs = []
        for job in jobs:
            if isinstance(job, AppendJob):
                self.disk.write(job.hard_state, job.entries, job.snapshot)
            else:
                normal = [open_envelope(e.data) for e in job.committed if e.data and not e.kind]
                job.results = [(each.request_id, each.command) for each in normal]
        self.driver.stored(jobs)
        self.driver.run()

    def tick(self, count: int = 1) -> None:
        for _ in range(count):
            self.time_s += TICK_S
            self.driver.tick(self.time_s)
            self.run()

    def hears(self, kind: MessageType, *senders: int, term: int = 1, **fields: Any) -> None:
        for sender in senders:
            self.driver.receive(Message(kind, to=1, sender=sender, term=term, **fields))
        self.run()

    heartbeat = partialmethod(hears, MessageType.HEARTBEAT)

    def is_forwarded(self, *entries: Entry, sender: int = 2) -> None:
        self.hears(MessageType.PROP, sender, term=0, log_term=self.raw.term, entries=entries)

    def is_sent(self, *entries: Entry, commit: int = 0) -> None:
        """Deliver an append of these entries from node 2, the leader of term 1."""
        last = self.raw.last_index
        entries = tuple(Entry(1, last + n, e.kind, e.data) for n, e in enumerate(entries, 1))
        self.hears(MessageType.APP, 2, index=last, log_term=min(last, 1), entries=entries, commit=commit)

    def acknowledged(self, *senders: int) -> None:
        self.hears(MessageType.APP_RESP, *senders, index=self.raw.last_index)

    def propose(self, command: bytes = b"command", **more: Any) -> Future[Any]:
        self.driver.propose(command, waiter := Future[Any](), **more)
        self.run()
        return waiter

    def read(self) -> Future[Any]:
        self.driver.read(waiter := Future[Any]())
        self.run()
        return waiter

    def sent(self, kind: MessageType) -> list[Message]:
        """Return the messages of this type sent since the last call, and discard the others."""
        messages = self.outbox
        self.outbox = []
        return [message for message in messages if message.type is kind]

    def sent_to(self, kind: MessageType) -> list[int]:
        return [message.to for message in self.sent(kind)]

    def commands(self) -> list[bytes | EntryKind]:
        """Return each stored entry after the first, as its command or, for a change, as its kind."""
        entries = self.disk.entries(2, self.disk.last_index() + 1, 2**20)
        return [entry.kind or entry.data[HEAD_BYTES:] for entry in entries]


def follower(members: Roster | None = None) -> Node:
    """Return a follower of node 2 in term 1, with an empty log."""
    node = Node(members)
    node.heartbeat(2)
    node.outbox.clear()
    return node


def leader(members: Roster | None = None) -> Node:
    """Return a leader in term 1 whose first entry has reached all members."""
    node = Node(members)
    others = [each.node_id for each in node.driver.roster.members[1:]]
    node.driver.campaign_once_applied(0)
    node.run()
    node.hears(MessageType.PRE_VOTE_RESP, *others)
    node.hears(MessageType.VOTE_RESP, *others)
    node.acknowledged(*others)
    node.outbox.clear()
    assert (node.driver.leader_id, node.driver.applied_index) == (1, 1)
    return node
