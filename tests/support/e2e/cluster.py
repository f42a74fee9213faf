"""Starts, stops and queries real node processes for the end-to-end tests.

A `Cluster` is a few `NodeProcess` objects on loopback, each with its own data directory. Ports are chosen
below the kernel's ephemeral range, so that a killed node finds them free when it restarts. Each node runs in
its own session, so that all of its child processes can be found and killed afterwards.
"""

import json
import os
import secrets
import signal
import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from functools import partial
from http.client import HTTPException
from pathlib import Path
from typing import Any, Self

import dns.exception
import dns.message

from aspen.identity import Identity
from aspen.state.level import LEVEL, cluster_level
from aspen.state.settings import LmdbSettings
from aspen.state.store.environment import STATE_TABLES, Store
from aspen.state.store.logical import LogicalState
from tests.support.e2e.clients import HOST, Answer, Published, dns_query, http_request, texts
from tests.support.e2e.forked import ASPEN, ForkedAspen, can_fork, run_aspen
from tests.support.e2e.ports import free_port
from tests.support.e2e.processes import children, dns_workers, end_with_parent, resident_kib, session_members
from tests.support.releases import level_of_tree
from tests.support.settling import Report, Settling, Stored
from tests.support.waiting import wait_until

# Unique, because other test clusters are reachable by multicast.
COOKIE = f"e2e-{secrets.token_hex(8)}-only-for-these-tests"
ORIGINS = ("aspen.local", "example.test")
LOG_TAIL_BYTES = 12_000


def environment_without_aspen() -> dict[str, str]:
    """Return this process's environment without the `ASPEN_*` variables."""
    return {name: text for name, text in os.environ.items() if not name.startswith("ASPEN_")}


class NodeProcess:
    """An `aspen node run` process with its ports, data directory and log. Usable as a context manager."""

    def __init__(self, node_id, data_dir, *, cookie=COOKIE, workers=1, identity=None, host=HOST):
        self.node_id = node_id
        self.host = host
        self.data_dir = data_dir
        self.cookie = cookie
        self.workers = workers
        self.own_session = True
        """If True, the node runs in a new session, by which its children can be found. This has a cost on a
        busy machine, because the kernel schedules each session as one group (sched(7), "autogroup").
        """
        self.dns_port = free_port()
        self.http_port = free_port()
        self.quic_port = free_port()
        self.admin_port: int | None = None
        """The port of `admin_addr`, if the test's settings have moved the admin routes there."""
        self.peers: list[str] = []
        self.init = False
        self.settings: dict[str, str] = {}
        """Additional settings, as environment variables."""
        self.tree: Path | None = None
        """The source tree of another version to run, or None for the current one."""
        self.enter: Callable[[], None] | None = None
        """A function that the forked process calls before it runs the command."""
        self.log_path = data_dir.with_name(data_dir.name + ".log")
        self.process: subprocess.Popen[bytes] | ForkedAspen | None = None
        self._incarnation = self._previous_incarnation = ""
        data_dir.mkdir(parents=True, exist_ok=True)
        if identity is not None:
            identity.save(data_dir / "identity.key")
        self.identity = identity or Identity.load_or_create(data_dir / "identity.key")

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.kill_all_processes()

    def __repr__(self) -> str:
        return f"node {self.node_id}"

    @property
    def as_peer(self) -> str:
        return f"{self.node_id}@{self.identity.z32}@{self.host}:{self.quic_port}"

    @property
    def ports(self) -> dict[str, int]:
        return {"dns": self.dns_port, "http": self.http_port, "quic": self.quic_port}

    @property
    def addr(self) -> str:
        return f"http://{self.host}:{self.http_port}"

    # --- the process --------------------------------------------------------------------------

    def command(self) -> list[str]:
        arguments = ["node", "run", "--node-id", str(self.node_id), "--data-dir", str(self.data_dir)]
        arguments += ["--dns-port", str(self.dns_port), "--quic-port", str(self.quic_port)]
        arguments += ["--host", self.host, "--http-addr", f"{self.host}:{self.http_port}"]
        return [*ASPEN, *arguments, "--log-format", "json", *(["--init"] if self.init else [])]

    def environment(self) -> dict[str, str]:
        return environment_without_aspen() | {
            **({} if self.cookie is None else {"ASPEN_COOKIE": self.cookie}),
            "ASPEN_PEERS": ",".join(self.peers),
            "ASPEN_DNS_SERVER_ORIGINS": ",".join(ORIGINS),
            "ASPEN_DNS_SERVER_WORKERS": str(self.workers),
            # Disable the rate limits: test clients are fast, and not all of them are on loopback.
            "ASPEN_PKARR_PUTS_PER_ADDRESS": "0",
            "ASPEN_PKARR_GETS_PER_ADDRESS": "0",
            "ASPEN_PKARR_PUTS_PER_KEY": "0",
            "ASPEN_PKARR_PUTS_IN_ALL": "0",
            "PYTHONUNBUFFERED": "1",
            "PYTHONFAULTHANDLER": "1",
            **self.settings,
        }

    def start(self) -> None:
        assert not self.alive, f"{self} runs already"
        self._previous_incarnation = self._incarnation
        command = self.command()
        environment = self.environment()
        options = {"start_new_session": self.own_session}
        if self.tree is None and can_fork(command, environment):
            options |= {"stdout": self.log_path, "stderr": self.log_path, "enter": self.enter}
            self.process = ForkedAspen(command[len(ASPEN) :], environment, **options)
            return
        if self.tree is not None:
            environment["PYTHONPATH"] = str(self.tree)
        with open(self.log_path, "ab") as log:
            options |= {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log, "cwd": self.tree}
            self.process = subprocess.Popen(command, env=environment, preexec_fn=end_with_parent, **options)

    @property
    def pid(self) -> int:
        return self.process.pid

    @property
    def alive(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def kill(self) -> None:
        """Send SIGKILL to the main process only. Its workers must notice and exit by themselves."""
        self.process.kill()
        self.process.wait()

    def stop(self, timeout_s: float = 30.0) -> int:
        """Send SIGTERM and return the exit code."""
        self.process.terminate()
        return self.process.wait(timeout_s)

    @contextmanager
    def paused(self, pid: int = 0) -> Iterator[None]:
        """Suspend the main process, or the worker with this PID, for the duration of the block."""
        os.kill(pid or self.pid, signal.SIGSTOP)
        try:
            yield
        finally:
            os.kill(pid or self.pid, signal.SIGCONT)

    def kill_all_processes(self) -> None:
        if self.process is None:
            return
        if self.alive:
            self.kill()
        for pid in session_members(self.process.pid):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def workers_alive(self) -> set[int]:
        return dns_workers(self.pid)

    def memory_kib(self) -> int:
        return sum(resident_kib(pid) for pid in {self.pid, *children(self.pid)})

    def log(self) -> str:
        return self.log_path.read_text(errors="replace") if self.log_path.exists() else ""

    def tables(self) -> dict[str, dict[bytes, bytes]]:
        """Read the replicated state directly from the node's LMDB. The node may be running."""
        with closing(Store.open(self.data_dir, read_only=True)) as store, store.read() as txn:
            state = LogicalState(txn, store.tables)
            return {name: dict(filter(None, state.pairs(name))) for name in sorted(STATE_TABLES)}

    # --- queries --------------------------------------------------------------------------------

    def request(self, method: str, path: str, body=None, headers=None, timeout_s=10.0) -> Answer:
        """Send an HTTP request. A `dict` body is encoded as JSON."""
        body = json.dumps(body).encode() if isinstance(body, dict) else body
        return http_request(self.http_port, method, path, body, headers, timeout_s, self.host)

    def put(self, packet: Published, timeout_s: float = 10.0) -> Answer:
        return self.request("PUT", packet.path, packet.payload, timeout_s=timeout_s)

    def stored(self, packet: Published) -> bool:
        """Return True if this node's replica contains exactly this packet."""
        answer = self.request("GET", packet.path)
        return answer.status == 200 and answer.body == packet.payload

    def dig(self, name: str, rtype: str = "TXT", *, tcp: bool = False) -> dns.message.Message:
        return dns_query(self.dns_port, name, rtype, tcp=tcp, host=self.host)

    def resolves(self, packet: Published) -> bool:
        """Return True if this node serves the packet's TXT records, and False if it doesn't or times out."""
        try:
            return texts(self.dig(packet.name())) == list(packet.texts)
        except dns.exception.Timeout:
            return False

    def read(self, key: str, consistency: str = "consistent") -> tuple[int, bytes]:
        """Read a key, and return the HTTP status and the value."""
        octets = {"Accept": "application/octet-stream"}
        answer = self.request("GET", f"/v1/kv/{key}?consistency={consistency}", headers=octets)
        return answer.status, answer.body

    def cli_json(self, *arguments: str, code: int = 0) -> Any:
        """Run a CLI command against this node, check its exit code and return its JSON output."""
        result = run_aspen(*arguments, "--addr", self.addr, "--json")
        assert result.returncode == code, result
        return json.loads(result.stdout or result.stderr)

    def probe(self, path: str) -> Answer:
        """Send a GET request. The status is 0 if the node doesn't respond."""
        try:
            return self.request("GET", path, timeout_s=2.0)
        except OSError, HTTPException:
            return Answer(0, {}, b"")

    def status(self) -> dict[str, Any] | None:
        """Return this node's view of the cluster, or None if it doesn't respond."""
        token = self.settings.get("ASPEN_ADMIN_TOKEN")
        headers = {"Authorization": f"Bearer {token}"} if token else None
        send = partial(http_request, self.admin_port) if self.admin_port else self.request
        try:
            answer = send("GET", "/v1/cluster/status", headers=headers, timeout_s=2.0)
        except OSError, HTTPException:
            return None
        return answer.json if answer.status == 200 else None

    def status_field(self, field: str, default: Any = None) -> Any:
        """Return one field of the cluster status, or `default` if it is unavailable."""
        return (self.status() or {}).get(field, default)

    def roles(self) -> dict[int, str]:
        return {member["node_id"]: member["role"] for member in self.status_field("members", ())}

    def ready(self) -> bool:
        return self.probe("/readyz").status == 200

    def wait_responding(self, timeout_s: float = 60.0) -> None:
        """Wait until the node serves its HTTP routes, whether or not it is ready."""

        def has_started() -> bool:
            answer = self.probe("/healthz")
            return answer.status != 0 and b"waiting to join" not in answer.body

        wait_until(has_started, f"{self} answers", timeout_s)

    def wait_ready(self, timeout_s: float = 60.0) -> None:
        """Wait for readiness alone. A test that doesn't examine startup uses `wait_settled`."""
        wait_until(lambda: not self.alive or self.ready(), f"{self} is ready", timeout_s)
        self._assert_alive()

    def _assert_alive(self) -> None:
        assert self.alive, f"{self} ended with {self.process and self.process.poll()}:\n{self.log()[-2_000:]}"

    def report(self) -> Report | None:
        """Return what `Settling` needs to know, or None if the node isn't ready. Fail if it has ended."""
        self._assert_alive()
        if not self.ready() or (status := self.status()) is None:
            return None
        level = level_of_tree(self.tree)
        with closing(Store.open(self.data_dir, read_only=True)) as store:
            if level < LEVEL:
                stored = Stored(cluster_level(LmdbSettings(store)))
            else:
                stored = Stored.read(store, status["node_id"])
        self._incarnation = stored.incarnation
        has_published = stored.incarnation not in ("", self._previous_incarnation)
        return Report(status, stored, has_published, level)

    def wait_removed(self, timeout_s: float = 60.0) -> None:
        wait_until(
            lambda: self.status_field("role") == "removed", f"{self} knows that it was removed", timeout_s
        )


def wait_settled(*nodes: NodeProcess, timeout_s: float = 90.0) -> None:
    """Wait until the cluster of these nodes has settled, as `settling.py` defines it."""
    wait_until(Settling(nodes, NodeProcess.report), timeout_s=timeout_s)


def https_settings(node: NodeProcess, **more: str) -> dict[str, str]:
    """Enable every encrypted listener on a free port, and return the `https_config` settings."""
    https, dot, doq = (free_port() for _ in range(3))
    section = {"port": str(https), "dot_port": str(dot), "doq_port": str(doq), "host": "::", **more}
    prefix = "ASPEN_DNS_SERVER_HTTPS_CONFIG_"
    node.settings |= {prefix + name.upper(): value for name, value in section.items()}
    node.settings["ASPEN_DNS_SERVER_HOST"] = "::"
    return section


class Cluster:
    """Nodes that are configured as each other's peers. The first one bootstraps the cluster."""

    def __init__(self, base, size, *, own_sessions=True, found=True, settings=None, enter=None, **options):
        """Create the nodes without starting them. `options` are passed to each `NodeProcess`."""
        self.nodes = [NodeProcess(i, base / f"node-{i}", **options) for i in range(1, size + 1)]
        for node in self.nodes:
            node.own_session = own_sessions
            node.settings = dict(settings or {})
            node.enter = enter
            node.peers = [other.as_peer for other in self.nodes if other is not node]
        self.nodes[0].init = found

    def __iter__(self) -> Iterator[NodeProcess]:
        return iter(self.nodes)

    def start(self) -> None:
        for node in self.nodes:
            node.start()
        if self.nodes[0].init:
            wait_settled(*self.nodes)
        else:
            for node in self.nodes:
                wait_until(node.status, f"{node} runs", 60.0)

    def wait_ready(self, timeout_s: float = 60.0) -> None:
        """Wait until every node is ready and all agree on a running leader."""
        for node in self.nodes:
            node.wait_ready(timeout_s)
        self.leader(timeout_s)

    def restore(self) -> None:
        """Start any stopped nodes and wait until the cluster has settled."""
        for node in self.nodes:
            if not node.alive:
                node.start()
        wait_settled(*self.nodes)

    @property
    def running_nodes(self) -> list[NodeProcess]:
        return [node for node in self.nodes if node.alive]

    def node(self, node_id: int) -> NodeProcess:
        return next(node for node in self.nodes if node.node_id == node_id)

    def leader(self, timeout_s: float = 30.0) -> NodeProcess:
        """Wait until all running nodes agree on a running leader, and return it."""

        def agreed() -> NodeProcess | None:
            seen = {node.status_field("leader_id") for node in self.running_nodes}
            return next((node for node in self.running_nodes if seen == {node.node_id}), None)

        return wait_until(agreed, "the running nodes agree on a leader", timeout_s)

    def followers(self) -> list[NodeProcess]:
        leader = self.leader()
        return [node for node in self.running_nodes if node is not leader]

    def wait_each(self, condition: Callable[[NodeProcess], object], what: str, timeout_s=30.0) -> None:
        for node in self.running_nodes:
            wait_until(partial(condition, node), f"{node} {what}", timeout_s)

    def wait_caught_up(self, timeout_s: float = 30.0) -> int:
        """Wait until every running node has applied the current commit index, and return that index."""
        target = max(node.status_field("commit_index", 0) for node in self.running_nodes)
        self.wait_each(
            lambda node: node.status_field("applied_index", -1) >= target, f"applies {target}", timeout_s
        )
        return target

    def wait_stored(self, packets: Sequence[Published], timeout_s: float = 30.0) -> None:
        """Wait until every running node has stored every packet."""
        for node in self.running_nodes:
            for packet in packets:
                wait_until(partial(node.stored, packet), f"{node} holds {packet.z32}", timeout_s)

    def wait_same_state(self) -> None:
        """Wait until all nodes have identical tables. This polls, because members also write on their own."""

        def are_same() -> bool:
            first, *others = [node.tables() for node in self.nodes]
            return all(tables == first for tables in others)

        self.wait_caught_up()
        wait_until(are_same, "all nodes have the same tables")

    def end(self) -> None:
        for node in self.running_nodes:
            node.process.terminate()
        for node in self.nodes:
            if node.process is not None:
                with suppress(subprocess.TimeoutExpired):
                    node.process.wait(5)
            node.kill_all_processes()


RUNNING: list[Cluster] = []
"""The running clusters, whose logs are attached to the report of a failed test."""


@contextmanager
def running(base: Path, size: int, **options: Any) -> Iterator[Cluster]:
    """Create and run a `Cluster`. With `found=False`, the nodes start but no cluster is bootstrapped."""
    cluster = Cluster(base, size, **options)
    with started(cluster):
        yield cluster


@contextmanager
def started(cluster: Cluster) -> Iterator[None]:
    """Run the cluster's nodes for the duration of the block."""
    RUNNING.append(cluster)
    try:
        try:
            cluster.start()
        except AssertionError as error:
            for node in cluster:
                error.add_note(f"--- log of {node}\n{node.log()[-LOG_TAIL_BYTES:]}")
            raise
        yield
    finally:
        cluster.end()
        RUNNING.remove(cluster)
