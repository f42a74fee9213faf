"""A cluster under a script's control, in which nothing happens except by command.

A command's input lines are further commands that run after it, except that the input of `propose-conf-change`
is the change. Aspen adds these commands to etcd-raft's:

    read-index <id> <context>            request a read index
    report-snapshot <id> <to> failed=B   report the outcome of a snapshot transfer
    restart <id>                         crash, losing unwritten state but not sent messages
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

import msgspec

from aspen.raft.core import messages
from aspen.raft.core.log import LogCompacted, LogUnavailable
from aspen.raft.core.messages import ConfChangeTransition, ConfChangeV2, HardState, Message, MessageType
from aspen.raft.core.progress import NO_LIMIT
from aspen.raft.core.rawnode import ProposalDropped, RawNode, Role
from tests.support.raft.raft_cluster import THREADS, tick
from tests.support.raft.scripts import describe
from tests.support.raft.scripts.datadriven import Arguments, Case, CommandError, ScriptError, parse_command
from tests.support.raft.scripts.nodes import ScriptNode, new_nodes

_TYPES = {name: kind for kind, name in describe.MESSAGE_NAMES.items()}
_LEVELS = ("DEBUG", "INFO", "WARN", "ERROR", "FATAL", "NONE")
_TRANSITIONS = {
    "auto": ConfChangeTransition.AUTO,
    "implicit": ConfChangeTransition.JOINT_IMPLICIT,
    "explicit": ConfChangeTransition.JOINT_EXPLICIT,
}
_PROPOSAL_DROPPED = "raft proposal dropped"
_REPORTED = {
    ProposalDropped: _PROPOSAL_DROPPED,
    LogCompacted: "requested index is unavailable due to compaction",
    LogUnavailable: "requested entry at index is unavailable",
}
"""Errors that are a node's expected response, and don't abort the script."""


class Interaction:
    """The environment of one script. `handle` returns a command's output without log lines."""

    def __init__(self) -> None:
        self.nodes: list[ScriptNode] = []
        self.messages: list[Message] = []
        self._output: list[str] = []
        self._quiet = False
        append = partial(self._thread, "append")
        apply = partial(self._thread, "apply")
        self._commands: dict[str, Callable[[Arguments], None]] = {
            "_breakpoint": lambda _: None,
            "add-nodes": self._add_nodes,
            "campaign": lambda args: self._raw(args).campaign(),
            "compact": self._compact,
            "deliver-msgs": self._deliver_messages,
            "forget-leader": lambda args: self._raw(args).forget_leader(),
            "log-level": lambda args: self._set_level(args.words[0]),
            "process-append-thread": self._per_node("processing append thread", append),
            "process-apply-thread": self._per_node("processing apply thread", apply),
            "process-ready": self._per_node("handling Ready", self._process_ready),
            "propose": lambda args: self._raw(args).propose(args.words[1].encode()),
            "raft-log": lambda args: self._write_log(self._node(args.numbers()[0])),
            "raft-state": self._raft_state,
            "read-index": lambda args: self._raw(args).read_index(args.words[1].encode()),
            "report-snapshot": self._report_snapshot,
            "report-unreachable": self._report_unreachable,
            "restart": self._restart,
            "send-snapshot": self._send_snapshot,
            "set-randomized-election-timeout": self._set_randomized_timeout,
            "stabilize": self._stabilize,
            "status": self._status,
            "tick-election": lambda args: self._tick(args, election=True),
            "tick-heartbeat": lambda args: self._tick(args, election=False),
            "transfer-leadership": self._transfer_leadership,
        }

    def handle(self, case: Case) -> str:
        self._output = []
        if case.command == "propose-conf-change":
            failure = self._attempt(lambda: self._propose_conf_change(case.arguments, " ".join(case.input)))
        else:
            failure = self._run(case.command, case.arguments)
            for line in case.input:
                # If a command after the first fails, its error is printed and the next command still runs.
                if failure:
                    break
                if inner := self._run(*parse_command(line)):
                    if self._quiet:
                        failure = inner
                    self._write(inner)
        # With logging off, only failures are printed.
        if failure and self._quiet:
            return failure
        self._write(failure)
        return "".join(self._output) or "ok"

    def _run(self, command: str, arguments: Arguments) -> str:
        """Run one command, and return its error, if any."""
        if command not in self._commands:
            return "unknown command"
        return self._attempt(lambda: self._commands[command](arguments))

    @staticmethod
    def _attempt(action: Callable[[], None]) -> str:
        try:
            action()
        except CommandError as error:
            return str(error)
        except tuple(_REPORTED) as error:
            return _REPORTED[type(error)]
        return ""

    # --- output -------------------------------------------------------------------------------

    def _write(self, text: str) -> None:
        if not self._quiet:
            self._output.append(text)

    def _print(self, *lines: str) -> None:
        self._write("".join(line + "\n" for line in lines))

    @contextmanager
    def _under(self, heading: str) -> Iterator[None]:
        self._print(heading)
        outer = self._output
        self._output = []
        try:
            yield
        finally:
            inner = self._output
            self._output = outer
            self._print(*("  " + line for line in "".join(inner).splitlines()))

    def _set_level(self, name: str) -> None:
        if name.upper() not in _LEVELS:
            raise CommandError(f"log levels must be either of [{' '.join(_LEVELS)}]")
        self._quiet = name.upper() == "NONE"

    # --- nodes --------------------------------------------------------------------------------

    def _node(self, node_id: int) -> ScriptNode:
        if not 0 < node_id <= len(self.nodes):
            raise ScriptError(f"there is no node {node_id}")
        return self.nodes[node_id - 1]

    def _raw(self, arguments: Arguments) -> RawNode:
        return self._node(int(arguments.words[0])).raw

    def _per_node(self, title: str, action: Callable[[int], None]) -> Callable[[Arguments], None]:
        def run(arguments: Arguments) -> None:
            node_ids = arguments.numbers()
            for node_id in node_ids:
                if len(node_ids) == 1:
                    action(node_id)
                else:
                    with self._under(f"> {node_id} {title}"):
                        action(node_id)

        return run

    def _add_nodes(self, arguments: Arguments) -> None:
        self.nodes += new_nodes(arguments, len(self.nodes) + 1)

    def _restart(self, arguments: Arguments) -> None:
        (node_id,) = arguments.numbers()
        node = self._node(node_id)
        self.messages = [m for m in self.messages if m.to != node_id or not _stays_local(m)]
        node.restart()
        raft = node.raw.raft
        log = f"Applied:{raft.log.applied} Log:{raft.log.last_term}/{raft.log.last_index}"
        self._print(f"{describe.hard_state(raft.hard_state)} {log}")

    def _set_randomized_timeout(self, arguments: Arguments) -> None:
        self._raw(arguments).raft.randomized_timeout = int(arguments.value("timeout"))

    def _tick(self, arguments: Arguments, *, election: bool) -> None:
        node = self._node(arguments.numbers()[0])
        tick(node.raw, node.config.election_ticks if election else node.config.heartbeat_ticks)

    # --- requests -----------------------------------------------------------------------------

    def _propose_conf_change(self, arguments: Arguments, text: str) -> None:
        for key, values in arguments.items:
            if values and key not in ("v1", "transition"):
                raise CommandError(f"unknown command {key}")
        if (name := arguments.value("transition", "auto")) not in _TRANSITIONS:
            raise CommandError(f"unknown transition {name}")
        transition = _TRANSITIONS[name]
        singles = describe.parse_changes(text)
        change: messages.ConfChange | ConfChangeV2 = ConfChangeV2(singles, transition)
        if arguments.flag("v1"):
            if len(singles) != 1 or transition is not ConfChangeTransition.AUTO:
                raise CommandError("v1 conf change can only have one operation and no transition")
            change = messages.ConfChange(singles[0].type, singles[0].node_id)
        self._raw(arguments).propose_conf_change(change)

    def _transfer_leadership(self, arguments: Arguments) -> None:
        self._node(int(arguments.value("from"))).raw.transfer_leader(int(arguments.value("to")))

    def _report_unreachable(self, arguments: Arguments) -> None:
        if len(arguments.numbers()) != 2:
            raise CommandError(
                "must specify exactly two node indexes: node on which to report, and reported node"
            )
        self._raw(arguments).report_unreachable(arguments.numbers()[1])

    def _report_snapshot(self, arguments: Arguments) -> None:
        self._raw(arguments).report_snapshot(arguments.numbers()[1], arguments.flag("failed"))

    def _send_snapshot(self, arguments: Arguments) -> None:
        sender, to = arguments.numbers()
        node = self._node(sender)
        snapshot = node.storage.snapshot()
        message = Message(MessageType.SNAP, to=to, sender=sender, term=node.raw.term, snapshot=snapshot)
        self.messages.append(message)
        self._write(describe.message(message))

    def _compact(self, arguments: Arguments) -> None:
        node_id, index = arguments.numbers()
        self._node(node_id).storage.compact(index)
        self._write_log(self._node(node_id))

    # --- node processing ----------------------------------------------------------------------

    def _process_ready(self, node_id: int) -> None:
        node = self._node(node_id)
        ready = node.raw.ready()
        if lines := describe.ready(ready):
            self._print(*lines)
        else:
            self._write("<empty Ready>")
        if node.config.async_storage_writes:
            for message in ready.messages:
                if message.to == messages.LOCAL_APPEND_THREAD:
                    node.append_work.append(message)
                elif message.to == messages.LOCAL_APPLY_THREAD:
                    node.apply_work.append(message)
                else:
                    self.messages.append(message)
            return
        node.append(ready.hard_state, ready.entries, ready.snapshot)
        node.apply(ready.committed_entries)
        self.messages += [*ready.messages, *ready.messages_after_persist]
        node.raw.advance()

    def _thread(self, thread: str, node_id: int) -> None:
        """Have the `append` or `apply` thread do its next piece of work."""
        node = self._node(node_id)
        if not (waiting := getattr(node, f"{thread}_work")):
            self._write(f"no {thread} work to perform")
            return
        work = waiting.pop(0)
        self._print("Processing:", describe.message(msgspec.structs.replace(work, responses=())))
        if thread == "append":
            hard_state = HardState(work.term, work.vote, work.commit)
            node.append(hard_state if hard_state != HardState() else None, work.entries, work.snapshot)
        else:
            node.apply(work.entries)
        self._print("Responses:", *map(describe.message, work.responses))
        self.messages += work.responses

    # --- delivery -----------------------------------------------------------------------------

    def _deliver_messages(self, arguments: Arguments) -> None:
        name = arguments.value("type")
        if name and name not in _TYPES:
            raise ScriptError(f"unknown message type {name}")
        kind = _TYPES.get(name)
        recipients: list[tuple[int, bool]] = []
        for key, values in arguments.items:
            if key == "drop":
                recipients += [(int(value), True) for value in values]
            elif key != "type":
                recipients.append((int(key), False))
        count = sum(self._deliver(node_id, kind, drop=drop) for node_id, drop in recipients)
        if not count:
            self._print("no messages")

    def _addressed(self, node_id: int, kind: MessageType | None, *, drop: bool) -> list[Message]:
        addressed = [each for each in self.messages if each.to == node_id and kind in (None, each.type)]
        return [each for each in addressed if not (drop and _stays_local(each))]

    def _deliver(self, node_id: int, kind: MessageType | None = None, *, drop: bool = False) -> int:
        taken = self._addressed(node_id, kind, drop=drop)
        chosen = {id(message) for message in taken}
        self.messages = [message for message in self.messages if id(message) not in chosen]
        for message in taken:
            self._print(("dropped: " if drop else "") + describe.message(message))
            if not drop and (refusal := _step(self._node(node_id).raw, message)):
                self._print(refusal)
        return len(taken)

    def _stabilize(self, arguments: Arguments) -> None:
        was_quiet = self._quiet
        if arguments.value("log-level"):
            self._set_level(arguments.value("log-level"))
        try:
            node_ids = arguments.numbers() or list(range(1, len(self.nodes) + 1))
            while self._stabilize_once(node_ids):
                pass
        finally:
            self._quiet = was_quiet

    def _stabilize_once(self, node_ids: list[int]) -> bool:
        busy = False
        for node_id in node_ids:
            if self._node(node_id).raw.has_ready():
                with self._under(f"> {node_id} handling Ready"):
                    self._process_ready(node_id)
                busy = True
        for node_id in node_ids:
            if self._addressed(node_id, None, drop=False):
                with self._under(f"> {node_id} receiving messages"):
                    self._deliver(node_id)
                busy = True
        for thread in ("append", "apply"):
            for node_id in node_ids:
                if work := getattr(self._node(node_id), f"{thread}_work"):
                    with self._under(f"> {node_id} processing {thread} thread"):
                        while work:
                            self._thread(thread, node_id)
                    busy = True
        return busy

    # --- inspection ---------------------------------------------------------------------------

    def _write_log(self, node: ScriptNode) -> None:
        first = node.storage.first_index()
        last = node.storage.last_index()
        if last < first:
            self._write(f"log is empty: first index={first}, last index={last}")
        else:
            self._print(*map(describe.entry, node.storage.entries(first, last + 1, NO_LIMIT)))

    def _raft_state(self, _arguments: Arguments) -> None:
        for node in self.nodes:
            raft = node.raw.raft
            votes = "Voter" if raft.node_id in raft.configuration.all_voters else "Non-Voter"
            role = describe.ROLE_NAMES[raft.role]
            self._print(f"{raft.node_id}: {role} ({votes}) Term:{raft.term} Lead:{raft.leader_id}")

    def _status(self, arguments: Arguments) -> None:
        raft = self._raw(arguments).raft
        for node_id, progress in raft.progress.items() if raft.role is Role.LEADER else ():
            self._print(f"{node_id}: {describe.progress(progress)}")


def _step(raw: RawNode, message: Message) -> str:
    """Deliver a message to its recipient, and return the error if it is rejected."""
    if not raw.knows(message):
        if message.type in messages.LOCAL_TYPES:
            return "raft: cannot step raft local message"
        return "raft: cannot step as peer not found" if message.type in messages.RESPONSE_TYPES else ""
    try:
        raw.step(message)
    except ProposalDropped:
        return _PROPOSAL_DROPPED
    return ""


def _stays_local(message: Message) -> bool:
    """Return True for a node's messages to itself or its threads, which are never lost."""
    return message.sender == message.to or message.sender in THREADS or message.to in THREADS
