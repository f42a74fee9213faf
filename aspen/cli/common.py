"""What every command shares: options, how nodes are asked, and how results are printed.

A command that asks a node has `Nodes` as its first parameter, any other one `Output`: they stand for the
options --json, --addr and --token. Results go to standard output, as a table or text for people, or with
--json as one JSON document. A command that fails raises an `AspenError` (`failures.py`).
Heavy modules (aiohttp, rich) are imported where they are used, so that `--help` is quick.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, contextmanager, nullcontext
from functools import cached_property
from pathlib import Path
from typing import IO, TYPE_CHECKING, Annotated, Any, Literal, TypeVar

import typer

from aspen.base.files import decode_text
from aspen.cli.command import Options, option
from aspen.cli.failures import reported
from aspen.cli.table import print_table as print_table
from aspen.cli.table import printable as printable
from aspen.errors import AspenError, ClientUnavailable, InputError

if TYPE_CHECKING:
    from aspen.client import NodeClient
    from aspen.client.calls import KvCalls, NodeCalls
    from aspen.client.zones import NodeZones

T = TypeVar("T")
C = TypeVar("C", bound="NodeCalls")

DEFAULT_ADDR = "http://127.0.0.1:8080"

Json = Annotated[bool, option("--json", "Print one JSON document, for programs.")]
Addrs = Annotated[
    list[str] | None,
    option(
        "--addr URL",
        "HTTP address of a node. If you name several (with commas or by repeating "
        "--addr), the next one is asked when one can't answer.",
        envvar="ASPEN_ADDR",
        show_envvar=True,
        show_default=DEFAULT_ADDR,
    ),
]
Token = Annotated[
    str | None,
    option("--token", "Bearer token of the admin routes.", envvar="ASPEN_ADMIN_TOKEN", show_envvar=True),
]
DataDir = Annotated[Path, option("DIR", "The node's data directory.")]
Consistency = Annotated[
    Literal["consistent", "leader", "stale"],
    option(
        help="How fresh the answer is: consistent (linearizable), leader (only the leader answers), "
        "stale (the node's own copy)."
    ),
]


# --- shared options --------------------------------------------------------------------------------


class Output(Options):
    def __init__(self, as_json: Json = False) -> None:
        self.as_json = as_json

    def confirm(self, facts: str, question: str, flag: str) -> None:
        """Ask before a loss; end the command unless the user agrees. Without a terminal the message names the
        `flag` that allows it."""
        if self.as_json or sys.stdin is None or not (sys.stdin.isatty() and sys.stderr.isatty()):
            raise AspenError(f"{facts} Nothing was changed; add {flag} if you want this.")
        print(facts, file=sys.stderr)
        if not typer.confirm(question, err=True):
            raise AspenError("nothing was changed")

    def show(self, document: Any, text: object) -> None:
        """Print the document with --json, else the text; `text` may be a function that prints it."""
        if self.as_json:
            print_json(document)
        elif callable(text):
            text()
        else:
            print(text)

    def show_table(self, document: Any, columns: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
        self.show(document, lambda: print_table(None, columns, rows))

    def note(self, text: str) -> None:
        """Tell people what happens, on standard error; not with --json."""
        if not self.as_json:
            print(text, file=sys.stderr, flush=True)


class Nodes(Output):
    """Asks the nodes that --addr names."""

    def __init__(self, as_json: Json = False, addr: Addrs = None, token: Token = None) -> None:
        super().__init__(as_json)
        self.token = token
        named = [part.strip() for text in addr or () for part in text.split(",")]
        self.given = [part for part in named if part]
        """Without the default."""
        self.addrs = self.given or [DEFAULT_ADDR]

    def ask(self, action: Callable[[NodeCalls], Awaitable[T]]) -> T:
        """Run `action` with a client of the first node. The next node gets it only if it can't have been
        begun."""
        from aspen.client.plain import PlainNode, finish

        return finish(self._ask(lambda addr: nullcontext(PlainNode(addr, token=self.token)), action))

    def ask_zones(self, action: Callable[[NodeZones], Awaitable[T]]) -> T:
        return self.ask(lambda client: action(self._zones(client)))

    def _zones(self, client: NodeCalls) -> NodeZones:
        from aspen.client.zones import NodeZones

        return NodeZones(client)

    @cached_property
    def kv(self) -> KvCalls:
        """A client of all nodes. A request that one node didn't carry out goes to the next; a write of
        unknown outcome does so only under an idempotency key."""
        from aspen.client.plain import PlainCluster, PlainNode

        nodes = [PlainNode(addr, token=self.token) for addr in self.addrs]
        return nodes[0] if len(nodes) == 1 else PlainCluster(nodes)

    def talk(self, action: Callable[[NodeClient], Awaitable[T]]) -> T:
        """`ask` for an action that needs streams or an event loop, which take longer to start."""
        import asyncio

        from aspen.client import NodeClient

        return asyncio.run(self._ask(lambda addr: NodeClient(addr, token=self.token), action))

    def talk_zones(self, action: Callable[[NodeZones], Awaitable[T]]) -> T:
        return self.talk(lambda client: action(self._zones(client)))

    def talk_kv(self, action: Callable[[KvCalls], Awaitable[T]]) -> T:
        """Run such an action with a client like `kv`."""
        import asyncio

        from aspen.client import Client, NodeClient

        async def run() -> T:
            first, *others = self.addrs
            client = Client(self.addrs, token=self.token) if others else NodeClient(first, token=self.token)
            async with client:
                return await action(client)

        return asyncio.run(run())

    async def _ask(
        self, opened: Callable[[str], AbstractAsyncContextManager[C]], action: Callable[[C], Awaitable[T]]
    ) -> T:
        failures: list[ClientUnavailable] = []
        for addr in self.addrs:
            async with opened(addr) as client:
                try:
                    return await action(client)
                except ClientUnavailable as error:
                    if client.has_written:
                        raise
                    failures.append(error)
        if len(failures) == 1:
            raise failures[0]
        reasons = "; ".join(str(failure) for failure in failures)
        raise ClientUnavailable(failures[-1].status, failures[-1].code, reasons)


# --- input and output ----------------------------------------------------------------------------


def input_text(limit: int) -> str:
    """The text on standard input. Raises `InputError` if it isn't UTF-8 or has more than `limit` bytes."""
    data = sys.stdin.buffer.read(limit + 1)
    if len(data) > limit:
        raise InputError(f"standard input is longer than {limit} bytes")
    try:
        return decode_text(data)
    except UnicodeDecodeError:
        raise InputError("standard input is not UTF-8 text") from None


@contextmanager
def writing(file: str) -> Iterator[IO[bytes]]:
    """The file to write results to; `-` is standard output."""
    with nullcontext(sys.stdout.buffer) if file == "-" else open(file, "wb") as out:
        yield out
        out.flush()


def json_text(value: Any) -> str:
    """JSON on one line. Characters that standard output can't encode are escaped."""
    is_utf8 = (sys.stdout.encoding or "").lower() == "utf-8"
    return json.dumps(value, ensure_ascii=not is_utf8)


def print_json(value: Any) -> None:
    with reported(as_json=False):  # in words, as when the results fail only in the last flush
        print(json_text(value))


class JsonList:
    """Prints one JSON document with a long list, part by part."""

    def __init__(self, name: str) -> None:
        self._before = f"{{{json.dumps(name)}: ["

    def add(self, items: Iterable[Any]) -> None:
        for item in items:
            sys.stdout.write(self._before + json_text(item))
            self._before = ", "

    def end(self, **others: Any) -> None:
        """End the list and the document; `others` are its further members."""
        rest = "".join(f", {json.dumps(name)}: {json.dumps(value)}" for name, value in others.items())
        print(f"{self._before.removeprefix(', ')}]{rest}}}")


Advance = Callable[[int, int], None]
"""Called with the new progress, and with the number of things that are done in total."""


@contextmanager
def progress(what: str, total: int | None) -> Iterator[Advance]:
    """The bar is shown if standard error is a terminal. Without a total, only the count is shown."""
    if not sys.stderr.isatty():
        yield lambda _more, _done: None
        return
    from rich.console import Console
    from rich.progress import BarColumn, Progress, TextColumn, TimeRemainingColumn

    columns = (BarColumn(), TextColumn("{task.description}"), TimeRemainingColumn())
    with Progress(*columns, console=Console(stderr=True)) as bar:
        task = bar.add_task(f"{what} 0", total=total)
        yield lambda more, done: bar.update(task, advance=more, description=f"{what} {done}")
