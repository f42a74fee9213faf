"""A deterministic, single-threaded Raft cluster whose network can be cut and whose nodes can crash."""

import random
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from aspen.raft.core import messages
from aspen.raft.core.messages import ConfState, Entry, EntryKind, HardState, Message, MessageType, Snapshot
from aspen.raft.core.progress import NO_LIMIT
from aspen.raft.core.rawnode import RaftConfig, RawNode, Ready, Role
from tests.support.raft.raft_memory import MemoryStorage

ELECTION_TICKS = 10
THREADS = (messages.LOCAL_APPEND_THREAD, messages.LOCAL_APPLY_THREAD)
BOUNDS = "message_bytes", "committed_bytes_per_ready", "uncommitted_bytes", "inflight_bytes"
UNBOUNDED = {f"max_{name}": NO_LIMIT for name in BOUNDS}


def entries(*terms: int, start: int = 1) -> list[Entry]:
    """Build log entries with the given terms."""
    return [Entry(term, index) for index, term in enumerate(terms, start)]


def snapshot(index: int, term: int = 1, voters: tuple[int, ...] = (1, 2, 3)) -> Snapshot:
    return Snapshot(b"state", messages.SnapshotMetadata(ConfState(voters), index, term))


def storage_of(voters, *, learners=(), log=(), term=0, vote=0, commit=0, compacted=0) -> MemoryStorage:
    members = ConfState(voters=tuple(voters), learners=tuple(learners))
    storage = MemoryStorage(members)
    storage.append(log)
    storage.hard_state = HardState(max([term, *(entry.term for entry in log)]), vote, max(commit, compacted))
    if compacted:
        storage.create_snapshot(compacted, members, b"state")
        storage.compact(compacted)
    return storage


def raw_node(node_id: int, storage: MemoryStorage, **settings: Any) -> RawNode:
    usual = {"election_ticks": ELECTION_TICKS, "heartbeat_ticks": 1, "rng": random.Random(node_id)}
    return RawNode(RaftConfig(node_id=node_id, storage=storage, **usual | UNBOUNDED | settings))


def lone_node(node_id: int = 1, voters: Iterable[int] = (1, 2, 3), **settings: Any) -> RawNode:
    """Create a node whose peers are played by the test. `storage_of` returns its disk."""
    stored = {name: settings.pop(name) for name in storage_of.__kwdefaults__ if name in settings}
    return raw_node(node_id, storage_of(voters, **stored), **settings)


def storage(raw: RawNode) -> MemoryStorage:
    return raw.raft.config.storage


def process_ready(raw: RawNode) -> Ready:
    """Immediately do all the work in a Ready (synchronous mode)."""
    ready = raw.ready()
    storage(raw).write(ready.hard_state, ready.entries, ready.snapshot)
    for entry in ready.committed_entries:
        if entry.kind is not EntryKind.NORMAL:
            raw.apply_conf_change(messages.decode_conf_change(entry))
    raw.advance()
    return ready


def take(raw: RawNode) -> list[Message]:
    """Process any Ready, and return the outgoing messages."""
    sent: list[Message] = []
    while raw.has_ready():
        ready = process_ready(raw)
        sent += [*ready.messages, *ready.messages_after_persist]
    return sent


def report(raw: RawNode, work: Message) -> None:
    """Report to the node that some storage work is complete."""
    for response in work.responses:
        if response.to == raw.node_id:
            raw.step(response)


def make_leader(raw: RawNode) -> None:
    """Elect the node with the votes of all its peers."""
    raw.campaign()
    for request in take(raw):
        if request.type is MessageType.PRE_VOTE:
            answer(raw, request, MessageType.PRE_VOTE_RESP, term=request.term)
    for request in take(raw):
        if request.type is MessageType.VOTE:
            answer(raw, request, MessageType.VOTE_RESP)
    if raw.role is not Role.LEADER:  # without PreVote the votes were asked for in the first round
        for voter in raw.raft.configuration.all_voters - {raw.node_id}:
            hear(raw, MessageType.VOTE_RESP, voter)
    take(raw)
    assert raw.role is Role.LEADER


def lone_leader(**settings: Any) -> RawNode:
    """Return node 1 as a leader that has sent its first entry and received no responses."""
    raw = lone_node(**settings)
    make_leader(raw)
    return raw


def hear(raw: RawNode, kind: MessageType, sender: int, **fields: Any) -> None:
    """Deliver a message, by default in the node's current term."""
    raw.step(Message(kind, to=raw.node_id, sender=sender, **{"term": raw.term, **fields}))


def tell(raw: RawNode, kind: MessageType, sender: int, **fields: Any) -> list[Message]:
    """Deliver a message; return what the node sends."""
    hear(raw, kind, sender, **fields)
    return take(raw)


def tick(raw: RawNode, count: int) -> None:
    for _ in range(count):
        raw.tick()


def answer(raw: RawNode, request: Message, kind: MessageType, **fields: Any) -> None:
    """Deliver the recipient's response to `request`."""
    hear(raw, kind, request.to, **fields)


def of_type(sent: Iterable[Message], kind: MessageType) -> list[Message]:
    return [message for message in sent if message.type is kind]


def add(node_id: int) -> messages.ConfChange:
    return messages.ConfChange(messages.ConfChangeType.ADD_NODE, node_id)


def remove(node_id: int) -> messages.ConfChange:
    return messages.ConfChange(messages.ConfChangeType.REMOVE_NODE, node_id)


def add_learner(node_id: int) -> messages.ConfChange:
    return messages.ConfChange(messages.ConfChangeType.ADD_LEARNER_NODE, node_id)


def joint(*changes: messages.ConfChange, transition=messages.ConfChangeTransition.AUTO):
    singles = tuple(messages.ConfChangeSingle(change.type, change.node_id) for change in changes)
    return messages.ConfChangeV2(singles, transition)


class Cluster:
    """Nodes 1..size, and the network between them. `settle` runs until there is nothing left to do."""

    def __init__(self, size=3, *, leader=0, learners=(), logs=None, joining=(), **settings: Any) -> None:
        """`joining` lists nodes that exist but aren't in any configuration yet.

        If there are any, the initial configuration is written to the first log entries, from which they learn
        it.
        """
        self.settings = settings
        voters = [i for i in range(1, size + 1) if i not in learners]
        self.storages = {node_id: MemoryStorage() for node_id in (*range(1, size + 1), *joining)}
        if not joining:
            for node_id in self.storages:
                log = (logs or {}).get(node_id, ())
                self.storages[node_id] = storage_of(voters, learners=learners, log=log)
        self.applied: dict[int, list[Entry]] = {node_id: [] for node_id in self.storages}
        self.raws: dict[int, RawNode] = {}
        self.network: deque[Message] = deque()
        self.history: list[Message] = []
        self.cut: set[tuple[int, int]] = set()
        self.drops: Callable[[Message], bool] = lambda message: False
        self.down: set[int] = set()
        for node_id in self.storages:
            self.start(node_id)
        if joining:
            for node_id in voters:
                self.raws[node_id].bootstrap([(voter, b"") for voter in voters])
            self.settle()
        if leader:
            self.elect(leader)

    # --- nodes --------------------------------------------------------------------------------

    def __getitem__(self, node_id: int) -> RawNode:
        return self.raws[node_id]

    def start(self, node_id: int) -> None:
        applied = self.applied[node_id][-1].index if self.applied[node_id] else 0
        store = self.storages[node_id]
        applied = max(applied, store.first_index() - 1)
        self.raws[node_id] = raw_node(node_id, store, applied=applied, **self.settings)
        self.down.discard(node_id)

    def crash(self, node_id: int) -> None:
        """Crash a node, losing its unwritten state and the messages in flight to and from it."""
        self.down.add(node_id)
        self.network = deque(m for m in self.network if node_id not in (m.to, m.sender))

    def restart(self, node_id: int) -> None:
        # The state machine is durable here, and the member's configuration is restored with it.
        conf_state = self.raws[node_id].raft.configuration.conf_state()
        self.crash(node_id)
        self.storages[node_id].set_conf_state(conf_state)
        self.start(node_id)

    # --- network ------------------------------------------------------------------------------

    def isolate(self, *node_ids: int) -> None:
        """Cut a group of nodes off from the others."""
        for inside in node_ids:
            for outside in self.storages.keys() - set(node_ids):
                self.cut |= {(inside, outside), (outside, inside)}

    def heal(self) -> None:
        self.cut.clear()
        self.drops = lambda message: False

    def _lost(self, message: Message) -> bool:
        if message.sender == message.to or message.sender in THREADS:
            return False
        unreachable = (message.sender, message.to) in self.cut or self.down & {message.sender, message.to}
        return bool(unreachable) or self.drops(message)

    # --- running ------------------------------------------------------------------------------

    def settle(self) -> None:
        for _ in range(10_000):
            for node_id in sorted(self.storages.keys() - self.down):
                self._drain(node_id)
            if not self.network:
                return
            for _ in range(len(self.network)):
                self._deliver(self.network.popleft())
        raise AssertionError("the cluster does not come to rest")

    def _deliver(self, message: Message) -> None:
        if message.to in self.raws and not self._lost(message):
            self.history.append(message)
            self.raws[message.to].step(message)

    def _drain(self, node_id: int) -> None:
        raw = self.raws[node_id]
        while raw.has_ready():
            ready = raw.ready()
            if raw.raft.config.async_storage_writes:
                for message in ready.messages:
                    self._route(node_id, message)
                continue
            self._store(node_id, ready.hard_state, ready.entries, ready.snapshot)
            self._apply(node_id, ready.committed_entries)
            self.network += ready.messages
            self.network += ready.messages_after_persist
            raw.advance()

    def _route(self, node_id: int, message: Message) -> None:
        if message.to == messages.LOCAL_APPEND_THREAD:
            state = HardState(message.term, message.vote, message.commit)
            self._store(node_id, state if state.term else None, message.entries, message.snapshot)
        elif message.to == messages.LOCAL_APPLY_THREAD:
            self._apply(node_id, message.entries)
        else:
            self.network.append(message)
        self.network += message.responses

    def _store(self, node_id: int, state: HardState | None, log: Sequence[Entry], taken: Snapshot | None):
        self.storages[node_id].write(state, log, taken)
        if taken is not None:
            self.applied[node_id].append(Entry(taken.metadata.term, taken.metadata.index))

    def _apply(self, node_id: int, committed: Sequence[Entry]) -> None:
        for entry in committed:
            self.applied[node_id].append(entry)
            if entry.kind is not EntryKind.NORMAL:
                self.raws[node_id].apply_conf_change(messages.decode_conf_change(entry))

    def tick_all(self, count: int = 1) -> None:
        """Tick every node, delivering messages between ticks."""
        for _ in range(count):
            for node_id in sorted(self.storages.keys() - self.down):
                self.raws[node_id].tick()
            self.settle()

    # --- shortcuts ----------------------------------------------------------------------------

    def campaign(self, node_id: int) -> None:
        self.raws[node_id].campaign()
        self.settle()

    def elect(self, node_id: int) -> None:
        self.campaign(node_id)
        assert self.raws[node_id].role is Role.LEADER

    def propose(self, node_id: int, *datas: bytes) -> None:
        self.raws[node_id].propose_many(datas)
        self.settle()

    def change(self, node_id: int, change: messages.ConfChange | messages.ConfChangeV2) -> None:
        self.raws[node_id].propose_conf_change(change)
        self.settle()

    def compact(self, node_id: int) -> None:
        """Snapshot the applied state, and drop the log before it."""
        store = self.storages[node_id]
        raw = self.raws[node_id]
        index = raw.raft.log.applied
        data = b"".join(entry.data for entry in self.applied[node_id] if entry.kind is EntryKind.NORMAL)
        store.create_snapshot(index, raw.raft.configuration.conf_state(), data)
        store.compact(index)

    def leaders(self) -> list[int]:
        return [i for i, raw in self.raws.items() if raw.role is Role.LEADER and i not in self.down]

    def log_of(self, node_id: int) -> list[tuple[int, int]]:
        """Return the (term, index) of each entry on a node's disk."""
        store = self.storages[node_id]
        found = store.entries(store.first_index(), store.last_index() + 1, NO_LIMIT)
        return [(entry.term, entry.index) for entry in found]

    def data_of(self, node_id: int) -> list[bytes]:
        """Return the commands that a node has applied."""
        return [e.data for e in self.applied[node_id] if e.kind is EntryKind.NORMAL and e.data]
