"""Options, node access and output helpers shared by all commands.

A command that contacts a node has a `Nodes` parameter, which adds --json, --addr and --token. One that writes
has `WritingNodes`, which also adds --idempotency-key. Other commands have an `Output` parameter, which adds
only --json.

A command sends requests with `nodes.call`, or with `nodes.call_async` if it reads a stream. The parameter's
type decides how they are retried: `Nodes` tries each node once, and `KvNodes` and `ClusterNodes` wait out an
election. `client/failover.py` has the rules.

Results go to standard output, as text or as one JSON document. A command fails by raising an `AspenError`
(see `failures.py`).

Heavy modules such as aiohttp and rich are imported on first use, to keep `--help` fast.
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
from pathlib import Path
from typing import IO, Annotated, Any, ClassVar, Literal
lazy import asyncio

import typer

from aspen.base.decoding import NotText, decode_text
from aspen.base.text import split_list
from aspen.cli.command import Options, option
from aspen.cli.failures import report_errors
from aspen.cli.table import print_table as print_table
from aspen.cli.table import printable as printable
from aspen.errors import AspenError, ClientError, ClientOutcomeUnknown, InputError
lazy from aspen.base import limits
lazy from aspen.client import Client, NodeClient
lazy from aspen.client.calls import KvCalls, NodeCalls, parse_url
lazy from aspen.client.failover import Target, has_name, run_on_any
lazy from aspen.client.idempotency import KeySequence, current_keys, idempotent_writes
lazy from aspen.client.plain import BlockingClusterClient, BlockingNodeClient, find_targets, finish
lazy from aspen.operations.idempotency import ALREADY_APPLIED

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


class NodeOptions(Output):
    """The --addr and --token options. The subclasses send requests to those nodes."""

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
        first, *others = self.listed_addrs
        return bool(others) or has_name(parse_url(first))

    @cached_property
    def targets(self) -> list[Target]:
        """The nodes in the order in which to try them, starting with the first that responds."""
        self._looked_up_s = time.monotonic()
        return find_targets(self.listed_addrs)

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
        return self.explicit_token or NodeOptions.find_default_token(self.listed_addrs)

    def with_policy[N: NodeOptions](self, policy: type[N]) -> N:
        """Return the same nodes with another class's rules, and without this one's state about writes."""
        same = policy(as_json=self.as_json, addr=self.listed_addrs, token=self.token)
        same.targets = self.targets.copy()
        return same

    def _client(self, target: Target) -> BlockingNodeClient:
        return BlockingNodeClient(target.addr, token=self.token)._at(target.ip)

    def async_client(self, target: Target) -> NodeClient:
        return NodeClient(target.addr, token=self.token)._at(target.ip)

    def _cluster_client(self) -> Client:
        return Client(self.addrs, token=self.token)


class Nodes(NodeOptions):
    """Runs each action on one node, and tries each node once."""

    def call[T](self, action: Callable[[BlockingNodeClient], Awaitable[T]], *, repeatable: bool = False) -> T:
        """Run `action` with a blocking client for the first available node, as `run_on_any` describes.

        The client blocks instead of suspending, so `action` runs without an event loop.
        """
        return finish(self._run(lambda target: nullcontext(self._client(target)), action, repeatable))

    def call_async[T](self, action: Callable[[NodeClient], Awaitable[T]]) -> T:
        """Like `call`, for an action that needs streaming or an event loop. This is slower to start."""
        return asyncio.run(self._run(self.async_client, action))

    def only(self, addr: str) -> Nodes:
        """Return one of the URLs as a single node, even if its name has several addresses."""
        node = Nodes(self.as_json, [addr])
        node.token = self.token
        node.targets = [Target(addr)]
        return node

    async def _run[C: NodeCalls, T](
        self,
        open_client: Callable[[Target], AbstractAsyncContextManager[C]],
        action: Callable[[C], Awaitable[T]],
        repeatable: bool = False,
    ) -> T:
        has_names = any(target.ip for target in self.targets)
        if has_names and time.monotonic() - self._looked_up_s > limits.CLIENT_LOOKUP_MS / 1_000:
            self._looked_up_s = time.monotonic()
            self.targets = find_targets(self.listed_addrs, self.targets)
        return await run_on_any(self.targets, open_client, action, self._write_keys(), repeatable=repeatable)

    def _write_keys(self) -> KeySequence:
        """Return the idempotency keys of the command's writes. Here, no write takes one."""
        return KeySequence(None)


class KvNodes(NodeOptions):
    """Runs each action once, with a key-value client that retries each request until its deadline."""

    def call[T](self, action: Callable[[KvCalls], Awaitable[T]]) -> T:
        """Run `action` with a blocking client, without an event loop."""
        return finish(action(self._blocking_client))

    def call_async[T](self, action: Callable[[KvCalls], Awaitable[T]]) -> T:
        """Like `call`, for an action that needs streaming or an event loop. This is slower to start."""
        # With one fixed node, an address that is wrong is reported at once, and not after retries.
        client = self._cluster_client() if self.may_fail_over else self.async_client(self.targets[0])
        return asyncio.run(_run_with(client, action))

    @cached_property
    def _blocking_client(self) -> KvCalls:
        nodes = [self._client(target) for target in self.targets]
        return nodes[0] if len(nodes) == 1 else BlockingClusterClient(nodes)


class ClusterNodes(NodeOptions):
    """Like `KvNodes`, but retries even with one fixed node. A lock or a watch must outlast an election."""

    def call_async[T](self, action: Callable[[Client], Awaitable[T]]) -> T:
        return asyncio.run(_run_with(self._cluster_client(), action))


async def _run_with[C, T](client: AbstractAsyncContextManager[C], action: Callable[[C], Awaitable[T]]) -> T:
    async with client as opened:
        return await action(opened)


class _KeyedWrites(NodeOptions):
    """Gives each write an idempotency key, with which it is repeated on the next node."""

    idempotency_key: str | None = None
    accepts_key = False

    @contextmanager
    def scope(self) -> Iterator[None]:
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


class _KeyOption(_KeyedWrites):
    """Adds --idempotency-key."""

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


class FailoverNodes(_KeyedWrites, Nodes):
    """Like `Nodes`, but each write gets an idempotency key.

    This class is for commands whose writes depend on what they find, and that are safe to run again as a
    whole. A second run would make other requests, so it couldn't use the same keys.
    """

    def _write_keys(self) -> KeySequence:
        keys = current_keys()
        assert keys is not None  # The command runs inside `scope`.
        return keys


class WritingNodes(_KeyOption, FailoverNodes):
    """Like `FailoverNodes`, with --idempotency-key added."""


class FailoverKvNodes(_KeyedWrites, KvNodes):
    """Like `FailoverNodes`, for keys and services."""


class WritingKvNodes(_KeyOption, KvNodes):
    """Like `WritingNodes`, for keys and services."""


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
