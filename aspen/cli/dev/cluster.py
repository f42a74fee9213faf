"""Prepares the data directory of `aspen dev`, and runs its node processes.

::

    <data-dir>/dev.lock           held by the `aspen dev` that runs
    <data-dir>/cookie             the cluster secret, 0600
    <data-dir>/node-<i>/          node i's data directory
        identity.key              0600, created here: every configuration has the endpoint ids of all nodes
        node.toml                 its configuration, rewritten at every start; holds no secret
        node.pid                  its process id while it runs

Every node is an ordinary `aspen node run --config <data-dir>/node-<i>/node.toml`. A node that ends isn't
restarted, so that you can kill one and watch the others; the message that reports its end has the command
that starts it again.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import json
import os
import re
import secrets
import shlex
import shutil
import signal
import socket
import sys
import time
from asyncio.subprocess import Process
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from aspen.base.tasks import running
from aspen.cli.failures import Exit
from aspen.cli.node.run import PARENT_VARIABLE, PID_FILE, remove_pid, write_pid
from aspen.cli.ports import bind_error
from aspen.client import NodeClient
from aspen.config.sources import read_secrets
from aspen.errors import AspenError, ConfigError
from aspen.identity import Identity
from aspen.limits import DEV_LINE_BYTES, DEV_PORTS_MS, DEV_READY_MS, SHUTDOWN_MS

HOST: Final = "127.0.0.1"
MAKE_VARIABLE: Final = "ASPEN_DEV_MAKE"
"""Environment variable with the target of the Makefile that runs `aspen dev`."""
_PORT_POLL_MS: Final = 100
_PORT_STEP: Final = 10
"""Distance between the ports that are tried when one is in use."""


@dataclass(frozen=True, slots=True)
class DevNode:
    """One node of the cluster, with its directory and ports."""

    node_id: int
    directory: Path
    dns_port: int
    http_port: int
    quic_port: int

    @property
    def http_url(self) -> str:
        return f"http://{HOST}:{self.http_port}"

    @property
    def pid_file(self) -> Path:
        return self.directory / PID_FILE

    @property
    def config_file(self) -> Path:
        return self.directory / "node.toml"

    @property
    def command(self) -> list[str]:
        """Starts the node. The cluster secret is in the environment, because other users can see
        arguments."""
        return [sys.executable, "-m", "aspen.cli.main", "node", "run", "--config", str(self.config_file)]

    @property
    def listeners(self) -> Iterator[tuple[str, socket.SocketKind, int]]:
        """Option, kind and port."""
        yield "dns", socket.SOCK_DGRAM, self.dns_port
        yield "dns", socket.SOCK_STREAM, self.dns_port
        yield "http", socket.SOCK_STREAM, self.http_port
        yield "quic", socket.SOCK_DGRAM, self.quic_port


@contextlib.contextmanager
def claim(data_dir: Path) -> Iterator[None]:
    """Lock the directory. Raises `AspenError` that names the process that has locked it already."""
    is_new = not data_dir.exists()
    data_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
    descriptor = os.open(data_dir / "dev.lock", os.O_RDWR | os.O_CREAT, 0o644)
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            holder = os.read(descriptor, 32).decode("ascii", "replace").strip() or "unknown"
            raise AspenError(f"{data_dir} is in use by another `aspen dev` (process {holder})") from None
        os.ftruncate(descriptor, 0)
        os.pwrite(descriptor, f"{os.getpid()}\n".encode(), 0)
        yield
    finally:
        if is_new and [path.name for path in data_dir.iterdir()] == ["dev.lock"]:
            shutil.rmtree(data_dir)  # no node was created
        os.close(descriptor)


def cookie(data_dir: Path) -> str:
    """The cluster secret. It is created on first use."""
    file = data_dir / "cookie"
    with contextlib.suppress(FileExistsError):
        descriptor = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        with os.fdopen(descriptor, "w", encoding="ascii") as new:
            new.write(secrets.token_urlsafe(24) + "\n")
    return read_secrets("the secret of `aspen dev`", file)[0]


def prepare(data_dir: Path, nodes: int, ports: Sequence[int], settings: Mapping[str, str]) -> list[DevNode]:
    """Make every node's directory, identity and configuration. `ports` are node 1's: DNS, HTTP, QUIC.

    Raises `ConfigError` if the directory holds a cluster of another size or two listeners were to have one
    port, `AspenError` if a port is taken.
    """
    existing = sum(1 for path in data_dir.glob("node-*") if (path / "identity.key").exists())
    if existing not in (0, nodes):
        raise ConfigError(
            f"{data_dir} holds a cluster of {existing} node{'s' if existing > 1 else ''}, not {nodes}: "
            f"use --nodes {existing}, or another --data-dir"
        )
    laid_out = [
        DevNode(at + 1, (data_dir / f"node-{at + 1}").absolute(), *(port + at for port in ports))
        for at in range(nodes)
    ]
    _check_overlaps(laid_out)
    _check_ports(laid_out)
    peers = {}
    for node in laid_out:
        node.directory.mkdir(mode=0o700, exist_ok=True)
        endpoint_id = Identity.load_or_create(node.directory / "identity.key").z32
        peers[node] = f"{node.node_id}@{endpoint_id}@{HOST}:{node.quic_port}"
    for node in laid_out:
        others = [peer for other, peer in peers.items() if other is not node]
        node.config_file.write_text(_configuration(node, others, settings))
    return laid_out


def _configuration(node: DevNode, peers: list[str], settings: Mapping[str, str]) -> str:
    values: dict[str, object] = {
        "node_id": node.node_id,
        "node_name": f"dev-{node.node_id}",
        "data_dir": str(node.directory),
        "host": HOST,
        "dns_port": node.dns_port,
        "http_addr": f"{HOST}:{node.http_port}",
        "quic_port": node.quic_port,
        "peers": peers,
        "init": node.node_id == 1,
        **settings,
    }
    # JSON's spelling of strings, numbers, booleans and lists of strings is TOML's too.
    lines = "".join(f"{name} = {json.dumps(value)}\n" for name, value in values.items())
    return (
        "# Written by `aspen dev` at every start. The cluster secret comes from ASPEN_CLUSTER_SECRET.\n"
        f"{lines}\n[iroh]\n# `peers` has all nodes already.\nenable_mdns = false\n"
    )


def _check_overlaps(nodes: list[DevNode]) -> None:
    """Each node uses the port after that of the previous node. Raises `ConfigError` if the ranges overlap."""
    taken: dict[tuple[socket.SocketKind, int], tuple[int, str]] = {}
    for node in nodes:
        for use, kind, port in node.listeners:
            other, other_use = taken.setdefault((kind, port), (node.node_id, use))
            if (other, other_use) != (node.node_id, use):
                one, two = f"the {other_use} port of node {other}", f"the {use} port of node {node.node_id}"
                raise ConfigError(
                    f"port {port} would be both {one} and {two}: "
                    f"choose --{other_use}-port and --{use}-port at least {len(nodes)} apart"
                )


def _check_ports(nodes: list[DevNode]) -> None:
    """Raise `AspenError` if a port can't be bound. (A second UDP listener could share one without an error.)

    Nodes of a previous run may need a moment to end, so this waits a little.
    """
    deadline = time.monotonic() + DEV_PORTS_MS / 1_000
    while (problem := _taken_port(nodes)) is not None:
        if time.monotonic() > deadline:
            raise AspenError(problem)
        time.sleep(_PORT_POLL_MS / 1_000)


def _taken_port(nodes: list[DevNode]) -> str | None:
    """The error message for the first port that can't be bound."""
    for node in nodes:
        for use, kind, port in node.listeners:
            if (error := bind_error(HOST, port, kind)) is not None:
                name = "UDP" if kind == socket.SOCK_DGRAM else "TCP"
                taken = f"{name} port {port} of node {node.node_id} can't be bound ({error.strerror})"
                return f"{taken}: {_what_to_type(use, nodes)}"
    return None


def _what_to_type(use: str, nodes: list[DevNode]) -> str:
    """The user's command with free ports. `MAKE_VARIABLE` tells whether that was `make`."""
    first = _free_ports(use, nodes)
    if first is None:
        return f"choose another --{use}-port"
    option = f"--{use}-port {first}"
    if target := os.environ.get(MAKE_VARIABLE):
        others = re.sub(rf"--{use}-port[ =]+\S+", "", os.environ.get("ARGS", ""))
        arguments = " ".join([*others.split(), option])
        return f"type make {target} ARGS={shlex.quote(arguments)}"
    return f"add {option}"


def _free_ports(use: str, nodes: list[DevNode]) -> int | None:
    """The first of as many consecutive free ports as there are nodes, above the requested ones."""
    listeners = [listener for node in nodes for listener in node.listeners]
    asked = min(port for other, _kind, port in listeners if other == use)
    others = {port for other, _kind, port in listeners if other != use}
    kinds = {kind for other, kind, _port in listeners if other == use}
    for first in range(asked + _PORT_STEP, min(asked + 50 * _PORT_STEP, 65_536 - len(nodes)), _PORT_STEP):
        ports = range(first, first + len(nodes))
        taken = (bind_error(HOST, port, kind) for port in ports for kind in kinds)
        if others.isdisjoint(ports) and not any(taken):
            return first
    return None


_COLOURS: Final = ("36", "33", "35", "32", "34", "31")
_READY_POLL_MS: Final = 100
_LOG_TAIL_MS: Final = 1_000  # for the last lines of a node that has ended
_STOP_GRACE_MS: Final = 2_000  # beyond a node's own limit for its shutdown


class DevCluster:
    def __init__(self, nodes: Sequence[DevNode], data_dir: Path, cookie: str, *, prefix: bool) -> None:
        self._nodes = nodes
        self._data_dir = data_dir
        self._environment = {**os.environ, "ASPEN_CLUSTER_SECRET": cookie, PARENT_VARIABLE: str(os.getpid())}
        self._environment.pop("ASPEN_COOKIE", None)  # the old name would conflict with the new one
        self._prefix = prefix
        self._processes: list[Process] = []
        self._stopping = asyncio.Event()

    async def run(self) -> int:
        """Run until a signal arrives or every node has ended. Returns the exit code."""
        _say(f"The dashboard: {self._nodes[0].http_url}/ui/")
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            asyncio.get_running_loop().add_signal_handler(number, self._stopping.set)
        watchers = [asyncio.create_task(self._watch(node, await self._start(node))) for node in self._nodes]
        stop_announcing = running(self._announce(), "announce")
        everyone = asyncio.gather(*watchers)
        everyone.add_done_callback(lambda _: self._stopping.set())
        await self._stopping.wait()
        asked = not everyone.done()
        await stop_announcing()
        if asked:
            _say("stopping …")
        await self._stop()
        await everyone
        if not asked:
            _say("every node has ended")
        return Exit.OK if asked else Exit.FAILED

    async def _start(self, node: DevNode) -> Process:
        process = await asyncio.create_subprocess_exec(
            *node.command,
            stdin=asyncio.subprocess.PIPE,  # kept open: nodes end when this process ends, for whatever reason
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
            env=self._environment,
            limit=DEV_LINE_BYTES,
            start_new_session=True,  # Ctrl-C reaches this process, which stops the nodes in order
        )
        self._processes.append(process)
        write_pid(node.pid_file, process.pid)
        return process

    async def _watch(self, node: DevNode, process: Process) -> None:
        """Print the node's log, and report when the node ends."""
        copying = asyncio.create_task(self._copy_log(node, process))
        code = await process.wait()
        # A worker process may run a moment longer than its node, and keeps the pipe open.
        await asyncio.wait({copying}, timeout=_LOG_TAIL_MS / 1_000)
        copying.cancel()
        await asyncio.gather(copying, return_exceptions=True)
        remove_pid(node.pid_file, process.pid)
        if not self._stopping.is_set():
            how = f"was killed by signal {-code}" if code < 0 else f"ended with exit code {code}"
            _say(f"node {node.node_id} (process {process.pid}) {how}; to start it again:")
            cookie_file = shlex.quote(str((self._data_dir / "cookie").resolve()))
            _say(f'  ASPEN_CLUSTER_SECRET="$(cat {cookie_file})" {shlex.join(node.command)}')

    async def _copy_log(self, node: DevNode, process: Process) -> None:
        colour = _COLOURS[(node.node_id - 1) % len(_COLOURS)]
        name = f"node-{node.node_id}"
        tag = ""
        if self._prefix:
            tag = f"\x1b[{colour}m{name} │\x1b[0m " if sys.stdout.isatty() else f"{name} | "
        assert process.stdout is not None
        while line := await _next_line(process.stdout):
            _say(tag + line.decode("utf-8", "replace").rstrip("\n"))

    async def _announce(self) -> None:
        """Print example commands once every node is ready."""

        async def wait_ready(node: DevNode) -> None:
            async with NodeClient(node.http_url, timeout_ms=1_000) as client:
                while not await client.ready():  # noqa: ASYNC110 (the event is in another process)
                    await asyncio.sleep(_READY_POLL_MS / 1_000)

        waits = [asyncio.create_task(wait_ready(node)) for node in self._nodes]
        _done, pending = await asyncio.wait(waits, timeout=DEV_READY_MS / 1_000)
        for task in pending:
            task.cancel()
        await asyncio.gather(*pending, return_exceptions=True)
        if pending:
            seconds = DEV_READY_MS // 1_000
            _say(f"{len(pending)} of {len(waits)} nodes are not ready after {seconds} s; see the log above")
        else:
            _say("\n".join(_what_to_try(self._nodes, self._data_dir)))

    async def _stop(self) -> None:
        """Ask every node to end. Kill those that don't end in time."""
        for process in self._processes:
            with contextlib.suppress(ProcessLookupError):  # it has ended
                process.terminate()
        waits = [asyncio.create_task(process.wait()) for process in self._processes]
        _done, late = await asyncio.wait(waits, timeout=(SHUTDOWN_MS + _STOP_GRACE_MS) / 1_000)
        for process in self._processes:
            if process.returncode is None:
                _say(f"process {process.pid} does not end; killing it")
                with contextlib.suppress(ProcessLookupError):
                    process.kill()
        await asyncio.gather(*late)


async def _next_line(stream: asyncio.StreamReader) -> bytes:
    """The next line, or `b""` at the end. A line over the limit is returned in parts."""
    try:
        return await stream.readuntil(b"\n")
    except asyncio.IncompleteReadError as rest:
        return rest.partial
    except asyncio.LimitOverrunError as over:
        return await stream.readexactly(max(over.consumed, 1))


def _what_to_try(nodes: Sequence[DevNode], data_dir: Path) -> list[str]:
    first, last, aspen = nodes[0], nodes[-1], _aspen_command()
    lines = ["", f"Aspen is ready: {len(nodes)} node{'s' if len(nodes) > 1 else ''}, data in {data_dir}"]
    for node in nodes:
        dns, quic = f"DNS {HOST}:{node.dns_port} (UDP, TCP)", f"QUIC {HOST}:{node.quic_port}"
        lines.append(f"  node {node.node_id}:  {dns}   HTTP {node.http_url}   {quic}")
    lines += ["", "Try, in another terminal:"]
    if first.http_port != 8080:
        lines.append(f"  export ASPEN_ADDR={first.http_url}")
    lines += [
        f"  {aspen} cluster status",
        f"  {aspen} zone create example.org --ns ns1 --record 'ns1 300 A 192.0.2.53'",
        f"  {aspen} record set www.example.org A 192.0.2.1",
        f"  dig @127.0.0.1 -p {last.dns_port} +short www.example.org A",
        f"  {aspen} kv put greeting hello",
        f"  {aspen} kv get greeting{f' --addr {last.http_url}' if len(nodes) > 1 else ''}",
        f"  {aspen} pkarr publish --key alice.key '_iroh TXT \"relay=https://relay.example./\"'",
    ]
    if len(nodes) > 1:
        lines.append(f"  kill -9 $(cat {last.pid_file})    # then look at the status again")
    lines += ["", f"The dashboard: {first.http_url}/ui/"]
    return [*lines, "Ctrl-C stops all nodes. The data is kept for the next run.", ""]


def _aspen_command() -> str:
    """The command `aspen` for the user's shell: its name, or its path in this environment."""
    beside = Path(sys.executable).parent / "aspen"
    if shutil.which("aspen") or not beside.exists():
        return "aspen"
    with contextlib.suppress(ValueError):
        return str(beside.relative_to(Path.cwd()))
    return str(beside)


def _say(line: str) -> None:
    try:
        print(line, flush=True)
    except BrokenPipeError:
        # The reader of this output has ended. The cluster continues.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
