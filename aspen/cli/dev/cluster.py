"""Prepares the data directory of `aspen dev` and runs its node processes.

::

    <data-dir>/dev.lock           locked while `aspen dev` is running
    <data-dir>/cookie             the cluster secret (mode 0600)
    <data-dir>/admin-token        the admin token (mode 0600), which is used only with --host
    <data-dir>/node-<i>/          the data directory of node i
        identity.key              created up front, because each node.toml lists the other endpoint IDs
        node.toml                 the configuration, rewritten at every start; contains no secrets
        node.pid                  the process ID, while the node is running

Each node is an ordinary `aspen node run --config <data-dir>/node-<i>/node.toml`. A node that exits is not
restarted, so you can kill one and watch how the others react. `aspen dev` prints the command to restart it.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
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
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Final

import tomli_w

from aspen.base.limits import SHUTDOWN_MS
from aspen.base.tasks import start_task
from aspen.cli.dev.quiet_log import quiet_line
from aspen.cli.failures import Exit
from aspen.cli.node.run import PARENT_VARIABLE, PID_FILE, remove_pid, write_pid
from aspen.cli.ports import bind_error
from aspen.client import NodeClient
from aspen.config.forwarding import forwarding_errors
from aspen.config.joined import Joined, write_joined
from aspen.config.sections import DnsServerConfig
from aspen.config.sources import read_secrets
from aspen.errors import AspenError, ConfigError
from aspen.identity import Identity, format_address

# `aspen dev` waits this long for the ports of a previous run to become free.
_DEV_PORTS_MS: Final = 5_000
# `aspen dev` waits this long for all nodes to become ready.
_DEV_READY_MS: Final = 30_000
# `aspen dev` truncates log lines of its nodes that are longer than this.
_DEV_LINE_BYTES: Final = 1_048_576

HOST: Final = "127.0.0.1"
MAKE_VARIABLE: Final = "ASPEN_DEV_MAKE"
"""The environment variable in which the Makefile passes the name of the target that runs `aspen dev`."""
_PORT_POLL_MS: Final = 100
_PORT_STEP: Final = 10
"""The step between candidate ports when searching for a free range."""
_PORT_SEARCH_STEPS: Final = 50
_MAX_PORT: Final = 65_535
_DEFAULT_HTTP_PORT: Final = 8080
# The file's name dates from when the cluster secret was called a cookie.
_SECRET_FILE: Final = "cookie"  # noqa: S105  a file name, not a secret
_ADMIN_FILE: Final = "admin-token"


@dataclass(frozen=True, slots=True)
class DevNode:
    """One node of the cluster, with its directory and ports."""

    node_id: int
    directory: Path
    dns_port: int
    http_port: int
    quic_port: int
    hosts: tuple[str, ...]
    """The addresses for DNS and HTTP. QUIC always stays on loopback."""

    @property
    def is_exposed(self) -> bool:
        return self.hosts != (HOST,)

    @property
    def token_file(self) -> Path | None:
        """The generated admin token, if the node needs one and doesn't inherit it from the environment."""
        is_inherited = os.environ.get("ASPEN_ADMIN_TOKEN") or os.environ.get("ASPEN_ADMIN_TOKEN_FILE")
        return self.directory.parent / _ADMIN_FILE if self.is_exposed and not is_inherited else None

    def bind_error(self, service: str, port: int, socket_type: socket.SocketKind) -> OSError | None:
        hosts = (HOST,) if service == "quic" else self.hosts
        return next(filter(None, (bind_error(host, port, socket_type) for host in hosts)), None)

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
        """The command that starts the node.

        The cluster secret is passed in the environment, because other users can see a process's arguments.
        `-P` keeps Python from importing anything from the working directory.
        """
        aspen = [sys.executable, "-P", "-m", "aspen.cli.main"]
        return [*aspen, "node", "run", "--config", str(self.config_file)]

    @property
    def listeners(self) -> Iterator[tuple[str, socket.SocketKind, int]]:
        """The service name, socket type and port of each listener."""
        yield "dns", socket.SOCK_DGRAM, self.dns_port
        yield "dns", socket.SOCK_STREAM, self.dns_port
        yield "http", socket.SOCK_STREAM, self.http_port
        yield "quic", socket.SOCK_DGRAM, self.quic_port


def listen_hosts(host_untrusted: str) -> tuple[str, ...]:
    """Return the addresses to bind for --host, which always cover `HOST`. Raises `ConfigError`."""
    try:
        address = ip_address(host_untrusted)
    except ValueError:
        raise ConfigError(f"--host {host_untrusted[:100]!r} is not an IP address") from None
    host = str(address)
    if address.is_multicast or bind_error(host, 0, socket.SOCK_STREAM) is not None:
        raise ConfigError(f"--host {host} is not an address of this machine: see `ip address`")
    return (host,) if address.is_unspecified or host == HOST else (HOST, host)


def forwarding_settings(
    clients: list[str], resolvers: list[str], dns_addresses: Sequence[tuple[str, int]]
) -> dict[str, object]:
    """Return the settings for --forward-for and --resolver. Raises `ConfigError` if a node would."""
    config = DnsServerConfig(forward_for=clients, resolvers=resolvers)
    if errors := "; ".join(forwarding_errors(config, dns_addresses)):
        errors = errors.replace("dns_server.forward_for", "--forward-for")
        raise ConfigError(errors.replace("dns_server.resolvers", "--resolver"))
    settings = {"dns_server.forward_for": clients, "dns_server.resolvers": resolvers}
    return {name: value for name, value in settings.items() if value}


@contextlib.contextmanager
def lock_data_dir(data_dir: Path) -> Iterator[None]:
    """Lock the data directory. Raises `AspenError` if another process holds the lock."""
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
            shutil.rmtree(data_dir)  # No node was created, so leave nothing behind.
        os.close(descriptor)


def load_or_create_secret(data_dir: Path) -> str:
    """Return the cluster secret, generating it on first use."""
    file = data_dir / _SECRET_FILE
    _create_secret_once(file)
    return read_secrets("the secret of `aspen dev`", file)[0]


def _create_secret_once(file: Path) -> None:
    with contextlib.suppress(FileExistsError):
        descriptor = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        with os.fdopen(descriptor, "w", encoding="ascii") as stream:
            stream.write(secrets.token_urlsafe(24) + "\n")


def prepare(
    data_dir: Path,
    node_count: int,
    hosts: tuple[str, ...],
    ports: Sequence[int],
    settings: Mapping[str, object],
) -> list[DevNode]:
    """Create each node's directory, identity and configuration file.

    `ports` are the DNS, HTTP and QUIC ports of node 1. Raises `ConfigError` if the directory contains a
    cluster of a different size or the port ranges overlap, and `AspenError` if a port is in use.
    """
    existing = sum(1 for path in data_dir.glob("node-*") if (path / "identity.key").exists())
    if existing not in (0, node_count):
        noun = "nodes" if existing > 1 else "node"
        raise ConfigError(
            f"{data_dir} contains a cluster of {existing} {noun}, not {node_count}: "
            f"use --nodes {existing}, or another --data-dir"
        )
    dns_port, http_port, quic_port = ports
    dev_nodes = [
        DevNode(
            node_id=index + 1,
            directory=(data_dir / f"node-{index + 1}").absolute(),
            dns_port=dns_port + index,
            http_port=http_port + index,
            quic_port=quic_port + index,
            hosts=hosts,
        )
        for index in range(node_count)
    ]
    _check_overlaps(dev_nodes)
    _check_ports(dev_nodes)
    if token_file := dev_nodes[0].token_file:
        _create_secret_once(token_file)
    peers = {}
    for node in dev_nodes:
        node.directory.mkdir(mode=0o700, exist_ok=True)
        if node_count == 1 and not existing:
            # No cluster has this directory's secret yet, so the node needn't spend time looking for one.
            write_joined(node.directory, Joined(node_id=1, init=True))
        endpoint_id = Identity.load_or_create(node.directory / "identity.key").z32
        peers[node] = f"{node.node_id}@{endpoint_id}@{HOST}:{node.quic_port}"
    for node in dev_nodes:
        others = [peer for other, peer in peers.items() if other is not node]
        node.config_file.write_text(_render_node_toml(node, others, settings))
    return dev_nodes


def _render_node_toml(node: DevNode, peers: list[str], settings: Mapping[str, object]) -> str:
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
        "iroh.enable_mdns": False,  # `peers` already lists all nodes.
        **settings,
    }
    if node.is_exposed:
        values["dns_server.host"] = node.hosts
        values["http_addr"] = [format_address((host, node.http_port)) for host in node.hosts]
    if node.token_file:
        values["admin_token_file"] = str(node.token_file)
    document: dict[str, Any] = {}
    for path, value in values.items():
        section, _, name = path.rpartition(".")
        table = document.setdefault(section, {}) if section else document
        table[name] = value
    header = "# Written by `aspen dev` at every start. The cluster secret comes from ASPEN_CLUSTER_SECRET.\n"
    return header + tomli_w.dumps(document)


def _check_overlaps(nodes: list[DevNode]) -> None:
    """Raise `ConfigError` if the port ranges of two services overlap."""
    users: dict[tuple[socket.SocketKind, int], tuple[int, str]] = {}  # port → node ID and service
    for node in nodes:
        for service, socket_type, port in node.listeners:
            other_id, other_service = users.setdefault((socket_type, port), (node.node_id, service))
            if (other_id, other_service) != (node.node_id, service):
                first = f"the {other_service} port of node {other_id}"
                second = f"the {service} port of node {node.node_id}"
                raise ConfigError(
                    f"port {port} would be both {first} and {second}: "
                    f"choose --{other_service}-port and --{service}-port at least {len(nodes)} apart"
                )


def _check_ports(nodes: list[DevNode]) -> None:
    """Raise `AspenError` if a port is in use, after waiting briefly for nodes of a previous run to exit.

    A node might not notice the conflict itself, because two UDP sockets can share a port without an error.
    """
    deadline = time.monotonic() + _DEV_PORTS_MS / 1_000
    while (problem := _first_port_error(nodes)) is not None:
        if time.monotonic() > deadline:
            raise AspenError(problem)
        time.sleep(_PORT_POLL_MS / 1_000)


def _first_port_error(nodes: list[DevNode]) -> str | None:
    """Return an error message for the first port that cannot be bound, or None if all are free."""
    for node in nodes:
        for service, socket_type, port in node.listeners:
            if (error := node.bind_error(service, port, socket_type)) is not None:
                name = "UDP" if socket_type == socket.SOCK_DGRAM else "TCP"
                problem = f"{name} port {port} of node {node.node_id} can't be bound ({error.strerror})"
                return f"{problem}: {_suggest_free_port(service, nodes)}"
    return None


def _suggest_free_port(service: str, nodes: list[DevNode]) -> str:
    """Suggest how to rerun the command with free ports, using `make` if that is how it was started."""
    first = _find_free_range(service, nodes)
    if first is None:
        return f"choose another --{service}-port"
    option = f"--{service}-port {first}"
    if target := os.environ.get(MAKE_VARIABLE):
        other_args = re.sub(rf"--{service}-port[ =]+\S+", "", os.environ.get("ARGS", ""))
        arguments = " ".join([*other_args.split(), option])
        return f"run make {target} ARGS={shlex.quote(arguments)}"
    return f"use {option}"


def _find_free_range(service: str, nodes: list[DevNode]) -> int | None:
    """Find a free range with one port per node, above the requested range, and return its first port."""
    listeners = [listener for node in nodes for listener in node.listeners]
    requested = min(port for name, _type, port in listeners if name == service)
    other_services_ports = {port for name, _type, port in listeners if name != service}
    socket_types = {socket_type for name, socket_type, _port in listeners if name == service}
    search_end = min(requested + _PORT_SEARCH_STEPS * _PORT_STEP, _MAX_PORT + 1 - len(nodes))
    for first in range(requested + _PORT_STEP, search_end, _PORT_STEP):
        ports = range(first, first + len(nodes))
        bind_errors = (
            nodes[0].bind_error(service, port, socket_type) for port in ports for socket_type in socket_types
        )
        if other_services_ports.isdisjoint(ports) and not any(bind_errors):
            return first
    return None


_ANSI_COLOURS: Final = ("36", "33", "35", "32", "34", "31")
_READY_POLL_MS: Final = 100
_LOG_TAIL_MS: Final = 1_000  # How long to wait for the last log lines of a node that has exited.
_STOP_GRACE_MS: Final = 2_000  # Added to a node's own shutdown timeout before it is killed.


class DevCluster:
    """Runs the nodes as child processes and merges their logs into standard output."""

    def __init__(
        self, nodes: Sequence[DevNode], data_dir: Path, cluster_secret: str, *, label_lines: bool, quiet: bool
    ) -> None:
        self._nodes = nodes
        self._data_dir = data_dir
        self._environment = {
            **os.environ,
            "ASPEN_CLUSTER_SECRET": cluster_secret,
            PARENT_VARIABLE: str(os.getpid()),
        }
        # If the user's environment has the secret's old variable, it would conflict with the one set above.
        self._environment.pop("ASPEN_COOKIE", None)
        self._label_lines = label_lines
        self._quiet = quiet
        self._processes: list[Process] = []
        self._stopping = asyncio.Event()

    async def run(self) -> int:
        """Run until a signal arrives or all nodes have exited. Return the exit code."""
        _print_line("starting …")
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            asyncio.get_running_loop().add_signal_handler(number, self._stopping.set)
        watchers = [asyncio.create_task(self._watch(node, await self._start(node))) for node in self._nodes]
        stop_banner_task = start_task(self._print_banner_when_ready(), "announce")
        all_exited = asyncio.gather(*watchers)
        all_exited.add_done_callback(lambda _: self._stopping.set())
        await self._stopping.wait()
        was_interrupted = not all_exited.done()
        await stop_banner_task()
        if was_interrupted:
            _print_line("stopping …")
        await self._stop()
        await all_exited
        if not was_interrupted:
            _print_line("all nodes have exited")
        return Exit.OK if was_interrupted else Exit.FAILED

    async def _start(self, node: DevNode) -> Process:
        process = await asyncio.create_subprocess_exec(
            *node.command,
            # A node stops when this pipe closes, so it exits even if `aspen dev` is killed.
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
            env=self._environment,
            limit=_DEV_LINE_BYTES,
            start_new_session=True,  # Ctrl-C reaches only this process, which then stops the nodes.
        )
        self._processes.append(process)
        write_pid(node.pid_file, process.pid)
        return process

    async def _watch(self, node: DevNode, process: Process) -> None:
        """Print the node's log, and report when the node exits."""
        copying = asyncio.create_task(self._copy_log(node, process))
        code = await process.wait()
        # A worker process may briefly outlive its node and keep the pipe open.
        await asyncio.wait({copying}, timeout=_LOG_TAIL_MS / 1_000)
        copying.cancel()
        await asyncio.gather(copying, return_exceptions=True)
        remove_pid(node.pid_file, process.pid)
        if not self._stopping.is_set():
            outcome = f"was killed by signal {-code}" if code < 0 else f"exited with code {code}"
            _print_line(f"node {node.node_id} (process {process.pid}) {outcome}; to start it again:")
            secret_file = shlex.quote(str((self._data_dir / _SECRET_FILE).resolve()))
            _print_line(f'  ASPEN_CLUSTER_SECRET="$(cat {secret_file})" {shlex.join(node.command)}')

    async def _copy_log(self, node: DevNode, process: Process) -> None:
        colour = _ANSI_COLOURS[(node.node_id - 1) % len(_ANSI_COLOURS)]
        name = f"node-{node.node_id}"
        tag = ""
        if self._label_lines:
            tag = f"\x1b[{colour}m{name} │\x1b[0m " if sys.stdout.isatty() else f"{name} | "
        assert process.stdout is not None
        while line := await _next_line(process.stdout):
            text = line.decode("utf-8", "replace").rstrip("\n")
            shown = quiet_line(text) if self._quiet else text
            if shown is not None:
                _print_line(tag + shown)

    async def _print_banner_when_ready(self) -> None:
        """Print example commands once every node is ready."""

        async def wait_ready(node: DevNode) -> None:
            async with NodeClient(node.http_url, timeout_ms=1_000) as client:
                while not await client.ready():  # noqa: ASYNC110  another process can only be polled
                    await asyncio.sleep(_READY_POLL_MS / 1_000)

        waits = [asyncio.create_task(wait_ready(node)) for node in self._nodes]
        _done, pending = await asyncio.wait(waits, timeout=_DEV_READY_MS / 1_000)
        for task in pending:
            task.cancel()
        await asyncio.gather(*pending, return_exceptions=True)
        if pending:
            seconds = _DEV_READY_MS // 1_000
            _print_line(
                f"{len(pending)} of {len(waits)} nodes are not ready after {seconds} s; see the log above"
            )
        else:
            _print_line("\n".join(_ready_banner(self._nodes, self._data_dir)))

    async def _stop(self) -> None:
        """Send SIGTERM to all nodes, and kill those that do not exit in time."""
        for process in self._processes:
            with contextlib.suppress(ProcessLookupError):  # It has already exited.
                process.terminate()
        waits = [asyncio.create_task(process.wait()) for process in self._processes]
        _done, late = await asyncio.wait(waits, timeout=(SHUTDOWN_MS + _STOP_GRACE_MS) / 1_000)
        for process in self._processes:
            if process.returncode is None:
                _print_line(f"process {process.pid} did not exit; killing it")
                with contextlib.suppress(ProcessLookupError):
                    process.kill()
        await asyncio.gather(*late)


async def _next_line(stream: asyncio.StreamReader) -> bytes:
    """Return the next line, or `b""` at EOF. A line longer than the stream's limit is returned in chunks."""
    try:
        return await stream.readuntil(b"\n")
    except asyncio.IncompleteReadError as error:
        return error.partial
    except asyncio.LimitOverrunError as error:
        return await stream.readexactly(max(error.consumed, 1))


def _ready_banner(nodes: Sequence[DevNode], data_dir: Path) -> list[str]:
    first = nodes[0]
    last = nodes[-1]
    aspen = _aspen_command()
    addr_option = f" --addr {last.http_url}" if len(nodes) > 1 else ""
    lines = ["", f"Aspen is ready: {len(nodes)} node{'s' if len(nodes) > 1 else ''}, data in {data_dir}"]
    for node in nodes:
        dns = f"DNS {format_address((node.hosts[-1], node.dns_port))} (UDP, TCP)"
        http = f"HTTP http://{format_address((node.hosts[-1], node.http_port))}"
        quic = f"QUIC {HOST}:{node.quic_port}"
        lines.append(f"  node {node.node_id}:  {dns}   {http}   {quic}")
    lines += ["", "Try, in another terminal:"]
    if first.token_file:
        lines.append(f'  export ASPEN_TOKEN="$(cat {shlex.quote(str(first.token_file))})"')
    if first.http_port != _DEFAULT_HTTP_PORT:
        lines.append(f"  export ASPEN_ADDR={first.http_url}")
    lines += [
        f"  {aspen} cluster status",
        f"  {aspen} zone create example.org --ns ns1 --record 'ns1 300 A 192.0.2.53'",
        f"  {aspen} record set www.example.org A 192.0.2.1",
        f"  dig @127.0.0.1 -p {last.dns_port} +short www.example.org A",
        f"  {aspen} kv put greeting hello",
        f"  {aspen} kv get greeting{addr_option}",
        f"  {aspen} pkarr publish --key alice.key '_iroh TXT \"relay=https://relay.example./\"'",
    ]
    if len(nodes) > 1:
        lines.append(f"  kill -9 $(cat {last.pid_file})    # then check the status again")
    lines += ["", f"Dashboard: {first.http_url}/ui/"]
    if first.is_exposed:
        lines.append("Sign in with the admin token. HTTP isn't encrypted, so use a network that you trust.")
    return [*lines, "Ctrl-C stops all nodes. The data is kept for the next run.", ""]


def _aspen_command() -> str:
    """Return how the user can invoke `aspen`: by name if it is on the PATH, otherwise by its path."""
    script = Path(sys.executable).parent / "aspen"
    if shutil.which("aspen") or not script.exists():
        return "aspen"
    with contextlib.suppress(ValueError):
        return str(script.relative_to(Path.cwd()))
    return str(script)


def _print_line(line: str) -> None:
    try:
        print(line, flush=True)
    except BrokenPipeError:
        # The reader has closed the pipe. Keep the cluster running and discard further output.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
