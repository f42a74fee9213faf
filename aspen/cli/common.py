"""Options, node access and output helpers shared by all commands.

A command that contacts a node has a `Nodes` parameter, which adds --json, --addr and --token. One that writes
has `WritingNodes`, which also adds --idempotency-key. Other commands have an `Output` parameter, which adds
only --json.

Results go to standard output, as text or as one JSON document. A command fails by raising an `AspenError`
(see `failures.py`).

Heavy modules such as aiohttp and rich are imported where they are used, to keep `--help` fast.
"""

from __future__ import annotations

import json
import logging
import os
import sys
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, contextmanager, nullcontext, suppress
from functools import cached_property, partial
from itertools import chain
from pathlib import Path
from typing import IO, TYPE_CHECKING, Annotated, Any, ClassVar, Literal, NamedTuple

import typer

from aspen.base.decoding import NotText, decode_text
from aspen.base.text import split_list
from aspen.cli.command import Options, option
from aspen.cli.failures import report_errors
from aspen.cli.table import print_table as print_table
from aspen.cli.table import printable as printable
from aspen.errors import AspenError, ClientError, ClientOutcomeUnknown, ClientUnavailable, InputError

if TYPE_CHECKING:
    from aspen.client import NodeClient
    from aspen.client.calls import KvCalls, NodeCalls
    from aspen.client.idempotency import KeySequence
    from aspen.client.zones import NodeZones


DEFAULT_ADDR = "http://127.0.0.1:8080"

Json = Annotated[bool, option("--json", "Print the result as one JSON document.")]
Addrs = Annotated[
    list[str] | None,
    option(
        "--addr URL",
        "URL of a node, or of a name with several nodes' addresses. Repeat it or use commas to list more.",
        envvar="ASPEN_ADDR",
        show_envvar=True,
        show_default=DEFAULT_ADDR,
    ),
]
Token = Annotated[
    str | None,
    option(
        "--token",
        "Bearer token for the admin API.  [env var: ASPEN_TOKEN]",
        envvar=["ASPEN_TOKEN", "ASPEN_ADMIN_TOKEN"],  # The first one that is set wins.
        show_envvar=False,
    ),
]
IdempotencyKey = Annotated[
    str | None,
    option("ID", "Apply the write only once, even if it is retried with this ID within ten minutes."),
]
WithComments = Annotated[
    bool, option("--comments", "In a pipe, print the lines that start with ; to standard output too.")
]
DataDir = Annotated[Path, option("DIR", "The node's data directory.")]
Consistency = Annotated[
    Literal["consistent", "leader", "stale"],
    option(
        help="Read consistency: consistent (linearizable), leader (served only by the leader) or "
        "stale (served from the node's local replica)."
    ),
]


# --- shared options --------------------------------------------------------------------------------


class Output(Options):
    """The --json option, and methods that print results according to it."""

    def __init__(self, as_json: Json = False) -> None:
        self.as_json = as_json

    def confirm(
        self, explanation: str, question: str, flag: str, *, outcome: str = "nothing was changed"
    ) -> None:
        """Ask the user to confirm a destructive action, and raise `AspenError` if they decline.

        The error states the `outcome`. If the command is not interactive, it also names the `flag` that skips
        the prompt.
        """
        is_interactive = sys.stdin is not None and sys.stdin.isatty() and sys.stderr.isatty()
        if self.as_json or not is_interactive:
            sentence = outcome[0].upper() + outcome[1:]
            raise AspenError(f"{explanation} {sentence}; add {flag} to proceed.")
        print(explanation, file=sys.stderr)
        if not typer.confirm(question, err=True):
            raise AspenError(outcome)

    def show(self, document: Any, text: object) -> None:
        """Print `document` with --json, and `text` otherwise. `text` may be a function that prints."""
        if self.as_json:
            print_json(document)
        elif callable(text):
            text()
        else:
            print(text)

    def show_table(self, document: Any, columns: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
        self.show(document, lambda: print_table(None, columns, rows))

    def note(self, text: str) -> None:
        """Print a summary or a progress message to standard error, unless --json is set."""
        if not self.as_json:
            sys.stdout.flush()  # Keep the order if both streams go to one file.
            print(text, file=sys.stderr, flush=True)


class Target(NamedTuple):
    """A node: a URL, and which address of its host name to connect to."""

    addr: str
    ip: str | None = None


class Nodes(Output):
    """The --addr and --token options, and methods that send requests to those nodes."""

    find_default_token: ClassVar[Callable[[Sequence[str]], str | None]] = lambda _addrs: None
    """Finds the token for these addresses. `root.py` sets it, because the lookup imports this module."""

    def __init__(self, as_json: Json = False, addr: Addrs = None, token: Token = None) -> None:
        super().__init__(as_json)
        logging.getLogger("aspen.client").disabled = as_json  # Its messages are notes for people.
        self.explicit_token = token
        """The token from --token or ASPEN_TOKEN."""
        self.explicit_addrs = split_list(addr or ())
        """The addresses from --addr or ASPEN_ADDR. Empty if the default is used."""
        self.listed_addrs = self.explicit_addrs or [DEFAULT_ADDR]
        self._looked_up_s = time.monotonic()

    @property
    def addrs(self) -> list[str]:
        """The URLs in the order in which to try them, for a client that looks up names itself."""
        if len(self.listed_addrs) == 1:
            return self.listed_addrs
        return list(dict.fromkeys(target.addr for target in self.targets))

    @property
    def may_fail_over(self) -> bool:
        """Whether there are several URLs, or a name that may stand for several nodes, now or later."""
        from aspen.client.calls import parse_url
        from aspen.client.failover import has_name

        first, *others = self.listed_addrs
        return bool(others) or has_name(parse_url(first))

    @cached_property
    def targets(self) -> list[Target]:
        """The nodes in the order in which to try them, starting with the first that responds."""
        return self._find_targets([])

    def _find_targets(self, known: list[Target]) -> list[Target]:
        """Look up the names. One that can't be resolved keeps its `known` nodes.

        A request's own timeout is a poor way to notice a node that hangs. It can be many minutes, and it
        leaves the outcome of a write unknown. A node that is only slow stays in the list as the last resort.
        """
        self._looked_up_s = time.monotonic()
        groups = [_look_up(addr, known) for addr in self.listed_addrs]
        targets = [target for group in groups for target in group]
        if len(targets) == 1:
            return targets
        # A command stays with its node for as long as it can, because it may have begun something there.
        candidates = chain(set(known[:1]) & set(targets), chain.from_iterable(map(_reachable_first, groups)))
        first = targets.index(next(filter(_responds, candidates), targets[0]))
        return targets[first:] + targets[:first]

    def require_one_machine(self) -> None:
        """Refuse a name of several machines, for a command that changes the node that it happens to reach."""
        for target in self.targets:
            ips = [str(ip) for addr, ip in self.targets if addr == target.addr and ip]
            if len(ips) > 1:
                raise InputError(
                    f"this command changes one node, but {target.addr} stands for {', '.join(sorted(ips))}: "
                    "pass that node's own address in --addr, or run the command on its machine without --addr"
                )

    @cached_property
    def token(self) -> str | None:
        """The token to send. It defaults to the admin token of the installed node, if that is the target."""
        return self.explicit_token or Nodes.find_default_token(self.listed_addrs)

    def call[T](self, action: Callable[[NodeCalls], Awaitable[T]], *, repeatable: bool = False) -> T:
        """Run `action` with a blocking client for the first available node.

        The client blocks instead of suspending, so `action` runs without an event loop. A `repeatable` action
        can safely run twice without an idempotency key, so it moves on after any outage.
        """
        from aspen.client.plain import BlockingNodeClient, finish

        def open_client(addr: str, ip: str | None) -> AbstractAsyncContextManager[NodeCalls]:
            return nullcontext(BlockingNodeClient(addr, token=self.token)._at(ip))

        return finish(self._with_failover(open_client, action, repeatable=repeatable))

    def call_zones[T](self, action: Callable[[NodeZones], Awaitable[T]]) -> T:
        """Like `call`, but pass the zone API to `action`."""
        return self.call(lambda client: action(self._zones(client)))

    def _zones(self, client: NodeCalls) -> NodeZones:
        from aspen.client.zones import NodeZones

        return NodeZones(client)

    @cached_property
    def kv(self) -> KvCalls:
        """A blocking key-value client that fails over between the nodes.

        A write whose outcome is unknown is retried on another node only if it has an idempotency key.
        """
        from aspen.client.plain import BlockingClusterClient, BlockingNodeClient

        nodes = [BlockingNodeClient(addr, token=self.token)._at(ip) for addr, ip in self.targets]
        return nodes[0] if len(nodes) == 1 else BlockingClusterClient(nodes)

    def call_async[T](self, action: Callable[[NodeClient], Awaitable[T]]) -> T:
        """Like `call`, for an action that needs streaming or an event loop. This is slower to start."""
        import asyncio

        from aspen.client import NodeClient

        return asyncio.run(
            self._with_failover(lambda addr, ip: NodeClient(addr, token=self.token)._at(ip), action)
        )

    def call_zones_async[T](self, action: Callable[[NodeZones], Awaitable[T]]) -> T:
        """Like `call_zones`, for an action that needs an event loop."""
        import asyncio

        from aspen.client.plain import ThreadedNodeClient

        return asyncio.run(
            self._with_failover(
                lambda addr, ip: nullcontext(ThreadedNodeClient(addr, token=self.token)._at(ip)),
                lambda client: action(self._zones(client)),
            )
        )

    def call_kv_async[T](self, action: Callable[[KvCalls], Awaitable[T]]) -> T:
        """Run `action` in an event loop, with an asynchronous client that fails over like `kv`."""
        import asyncio

        from aspen.client import Client, NodeClient

        async def run() -> T:
            addrs, token = self.addrs, self.token
            # With one fixed node, an address that is wrong is reported at once, and not after retries.
            client = Client(addrs, token=token) if self.may_fail_over else NodeClient(addrs[0], token=token)
            async with client:
                return await action(client)

        return asyncio.run(run())

    async def _with_failover[C: NodeCalls, T](
        self,
        open_client: Callable[[str, str | None], AbstractAsyncContextManager[C]],
        action: Callable[[C], Awaitable[T]],
        *,
        repeatable: bool = False,
    ) -> T:
        """Rerun the action on the next node if it has sent no write, or one with a key and no known outcome.

        The rerun must send the same request. So give each write an action of its own, and make the reads that
        it depends on in an earlier one.
        """
        from aspen.base.limits import CLIENT_LOOKUP_MS

        is_outdated = time.monotonic() - self._looked_up_s > CLIENT_LOOKUP_MS / 1_000
        if is_outdated and any(target.ip for target in self.targets):
            self.targets = self._find_targets(self.targets)
        keys = self._write_keys()
        answered = keys.answered
        failures: list[ClientError] = []
        for target in self.targets:
            async with open_client(*target) as client:
                try:
                    return await action(client)
                except ClientError as error:
                    if repeatable:
                        moves_on = isinstance(error, ClientUnavailable | ClientOutcomeUnknown)
                    else:
                        moves_on = keys.answered == answered and _may_rerun(error, client, keys)
                    if not moves_on:
                        raise
                    keys.rewind(error)
                    failures.append(error)
            self.targets = [*self.targets[1:], target]  # Later requests shouldn't wait for this node again.
        raise keys.unresolved or _all_unavailable(failures)

    def _write_keys(self) -> KeySequence:
        """Return the idempotency keys of the command's writes. Here, no write takes one."""
        from aspen.client.idempotency import KeySequence

        return KeySequence(None)


class FailoverNodes(Nodes):
    """Like `Nodes`, but each write gets an idempotency key, with which it is repeated on the next node.

    This class is for commands whose writes depend on what they find, and that are safe to run again as a
    whole. A second run would make other requests, so it couldn't use the same keys.
    """

    idempotency_key: str | None = None
    accepts_key = False

    @contextmanager
    def scope(self) -> Iterator[None]:
        from aspen.client.idempotency import idempotent_writes
        from aspen.operations.idempotency import ALREADY_APPLIED

        try:
            with idempotent_writes(self.idempotency_key):
                yield
        except ClientOutcomeUnknown as error:
            if not self.accepts_key:
                error.idempotency_key = None
            raise
        except ClientError as error:
            if error.code != ALREADY_APPLIED or not self.accepts_key:
                raise
            self.show({ALREADY_APPLIED: True}, error)

    def _write_keys(self) -> KeySequence:
        from aspen.client.idempotency import current_keys

        keys = current_keys()
        assert keys is not None  # The command runs inside `scope`.
        return keys


class WritingNodes(FailoverNodes):
    """Like `FailoverNodes`, with --idempotency-key added."""

    accepts_key = True

    def __init__(
        self,
        idempotency_key: IdempotencyKey = None,
        as_json: Json = False,
        addr: Addrs = None,
        token: Token = None,
    ) -> None:
        super().__init__(as_json, addr, token)
        self.idempotency_key = idempotency_key


async def probe(client: NodeCalls) -> None:
    """Raise `ClientUnavailable` unless the server answers promptly, with any status."""
    from aspen.base.limits import CLIENT_PROBE_MS
    from aspen.client.calls import parse_url
    from aspen.operations.admin import HEALTHZ

    path = parse_url(str(client.base)).path + HEALTHZ.path
    await client.exchange("GET", path, query=None, body=None, headers=None, timeout_ms=CLIENT_PROBE_MS)


def _look_up(addr: str, known: list[Target]) -> list[Target]:
    """Return the nodes that a URL stands for."""
    from aspen.client.calls import parse_url
    from aspen.client.failover import has_name
    from aspen.client.plain import look_up

    url = parse_url(addr)
    ips = look_up(url) if has_name(url) else []
    if not ips:
        return [target for target in known if target.addr == addr] or [Target(addr)]
    if sorted(":" in ip for ip in ips) == [False, True]:
        return [Target(addr)]  # One machine has both addresses, and each connection takes whichever works.
    return [Target(addr, ip) for ip in ips]


def _reachable_first(group: list[Target]) -> list[Target]:
    from aspen.client.calls import parse_url
    from aspen.client.plain import reachable_first

    if len(group) == 1:
        return group
    addr = group[0].addr
    ips = reachable_first([ip for _, ip in group if ip], parse_url(addr).tcp_port)
    return [Target(addr, ip) for ip in ips]


def _responds(target: Target) -> bool:
    from aspen.client.plain import BlockingNodeClient, finish

    try:
        finish(probe(BlockingNodeClient(target.addr)._at(target.ip)))
    except ClientUnavailable:
        return False
    return True


def _may_rerun(error: ClientError, client: NodeCalls, keys: KeySequence) -> bool:
    """Return True if the action that raised `error` can't apply a write twice by running again."""
    has_key = isinstance(error, ClientOutcomeUnknown) and error.idempotency_key is not None
    is_unsent = isinstance(error, ClientUnavailable) and not client.has_written
    return has_key or is_unsent or keys.unresolved is not None


def _all_unavailable(failures: Sequence[ClientError]) -> ClientError:
    if len(failures) == 1:
        return failures[0]
    reasons = "; ".join(str(failure) for failure in failures)
    return ClientUnavailable(failures[-1].status, failures[-1].code, reasons)


# --- input and output ----------------------------------------------------------------------------


def warn(text: str) -> None:
    """Print a warning to standard error."""
    print(f"aspen: warning: {text}", file=sys.stderr, flush=True)


def read_stdin(limit: int) -> str:
    """Read standard input as text. Raises `InputError` if it is not text or exceeds `limit` bytes."""
    data = sys.stdin.buffer.read(limit + 1)
    if len(data) > limit:
        raise InputError(f"standard input is longer than {limit} bytes")
    try:
        return decode_text(data)
    except NotText as error:
        raise InputError(f"standard input, {error}") from None


@contextmanager
def open_output(file: str) -> Iterator[IO[bytes]]:
    """Open an output file that only its owner may read. `-` means standard output."""
    opener = partial(os.open, mode=0o600)
    with nullcontext(sys.stdout.buffer) if file == "-" else open(file, "wb", opener=opener) as out:
        if file != "-" and os.path.isfile(file):
            with suppress(PermissionError):  # The mode of another user's file is theirs to decide.
                os.fchmod(out.fileno(), 0o600)  # An existing file would otherwise keep its mode.
        yield out
        out.flush()


def listing_limit(limit: int | None, on_terminal: int) -> int:
    """Return the number of items to list. Without --limit, a program that reads the output gets them all."""
    return limit or (on_terminal if sys.stdout.isatty() else sys.maxsize)


def json_text(value: Any) -> str:
    """Return `value` as one line of JSON, escaping non-ASCII characters unless standard output is UTF-8."""
    is_utf8 = (sys.stdout.encoding or "").lower() == "utf-8"
    return json.dumps(value, ensure_ascii=not is_utf8)


def print_json(value: Any) -> None:
    # If standard output can't be written, report that as plain text even with --json. Because output is
    # buffered, the same failure may instead surface in `run_command`, which always uses plain text.
    with report_errors(as_json=False):
        print(json_text(value))


class JsonList:
    """Streams a JSON object whose first field is a long list."""

    def __init__(self, name: str) -> None:
        self._opening = f"{{{json.dumps(name)}: ["
        self._has_items = False

    def add(self, items: Iterable[Any]) -> None:
        for item in items:
            prefix = ", " if self._has_items else self._opening
            sys.stdout.write(prefix + json_text(item))
            self._has_items = True

    def end(self, **extra_fields: Any) -> None:
        """Close the list and the object. `extra_fields` become additional fields."""
        extra = "".join(f", {json.dumps(name)}: {json.dumps(value)}" for name, value in extra_fields.items())
        opening = "" if self._has_items else self._opening  # `add` prints the opening with the first item.
        print(f"{opening}]{extra}}}")


Advance = Callable[[int, int], None]
"""Advances a progress bar. The arguments are the increment and the number of items done so far."""


@contextmanager
def progress(label: str, total: int | None, *, start: int = 0, transient: bool = False) -> Iterator[Advance]:
    """Show a progress bar if standard error is a terminal. If `total` is None, show only the count.

    A `transient` bar is erased at the end.
    """
    if not sys.stderr.isatty():
        yield lambda _increment, _done: None
        return
    from rich.console import Console
    from rich.progress import BarColumn, Progress, TextColumn, TimeRemainingColumn

    columns = (BarColumn(), TextColumn("{task.description}"), TimeRemainingColumn())
    bar = Progress(*columns, console=Console(stderr=True), transient=transient)
    task = bar.add_task(f"{label} {start}", total=total, completed=start)
    with bar:
        yield lambda increment, done: bar.update(task, advance=increment, description=f"{label} {done}")
