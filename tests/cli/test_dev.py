"""`aspen dev`: what it lays out, and how it minds its processes (here, stand-ins for nodes)."""

import asyncio
import os
import re
import signal
import socket
import stat
import sys
from pathlib import Path

import pytest
from documented import own_ports

from aspen.cli.dev import cluster as dev
from aspen.config.sources import load_config
from aspen.errors import AspenError, ConfigError
from aspen.identity import Identity


def prepare(data_dir: Path, nodes: int, **ports: int) -> list[dev.DevNode]:
    options = {f"{use}_port": port for use, port in (own_ports() | ports).items()}
    settings = {"profile": "lan", "log_format": "console", "log_level": "info"}
    return dev.prepare(data_dir, nodes=nodes, settings=settings, **options)


@pytest.mark.usefixtures("fill_disk")
def test_the_layout_is_a_cluster_and_a_second_start_finds_it(tmp_path):
    (folder := tmp_path / 'odd "characters" \\ é').mkdir()
    prepare(folder, 3)
    keys = {n: Identity.load(folder / f"node-{n}" / "identity.key").endpoint_id for n in (1, 2, 3)}
    cookie, nodes = dev.cookie(folder), prepare(folder, 3)
    assert dev.cookie(folder) == cookie
    for n, node in zip(keys, nodes, strict=True):
        assert (node.node_id, node.dns_port) == (n, nodes[0].dns_port + n - 1)
        loaded = load_config(config_file=node.config_file, environment={"ASPEN_COOKIE": cookie}, flags={})
        config = loaded.config
        assert (loaded.validate(), config.init) == ([], n == 1)
        assert config.data_path == node.directory == folder / f"node-{n}"
        assert config.http_listen == ("127.0.0.1", node.http_port)
        others = [(m, keys[m], ("127.0.0.1", nodes[0].quic_port + m - 1)) for m in keys if m != n]
        assert [(peer.node_id, peer.endpoint_id, peer.address) for peer in config.manual_peers] == others
        assert cookie not in node.config_file.read_text() + " ".join(node.command)
    for file in (folder / "cookie", folder / "node-1" / "identity.key"):
        assert stat.S_IMODE(file.stat().st_mode) == 0o600
    with pytest.raises(ConfigError, match="3 nodes, not 2"):
        prepare(folder, 2)


def test_the_directory_is_claimed(tmp_path):
    for _ in range(2):
        with dev.claim(tmp_path), pytest.raises(AspenError, match=f"process {os.getpid()}"):
            dev.claim(tmp_path).__enter__()


@pytest.mark.parametrize(("use", "protocol"), [("dns", "UDP"), ("dns", "TCP"), ("http", "TCP")])
def test_a_taken_port_is_answered_with_what_to_type(use, protocol, tmp_path, monkeypatch):
    def refused() -> str:
        with pytest.raises(AspenError) as error, dev.claim(tmp_path / "dev"):
            prepare(tmp_path / "dev", 2, **{use: port})
        assert not (tmp_path / "dev").exists()
        return str(error.value)

    monkeypatch.setattr(dev, "DEV_PORTS_MS", 0)
    monkeypatch.delenv("ARGS", raising=False)
    port = own_ports()[use]
    with socket.socket(type=socket.SOCK_DGRAM if protocol == "UDP" else socket.SOCK_STREAM) as taken:
        taken.bind(("127.0.0.1", port))
        (free,) = re.findall(rf"^{protocol} port {port} of node 1 .*: add --{use}-port (\d+)$", refused())
        for each in (int(free), int(free) + 1):
            socket.create_server(("127.0.0.1", each)).close()
        monkeypatch.setenv(dev.MAKE_VARIABLE, "cluster")
        assert re.search(rf": type make cluster ARGS='--{use}-port \d+'$", refused())
        monkeypatch.setenv("ARGS", f"--{use}-port {port} --profile lan")
        assert re.search(rf": type make cluster ARGS='--profile lan --{use}-port \d+'$", refused())


def test_ports_that_meet_are_named(tmp_path):
    for nodes, ports, says in (
        (
            3,
            {"dns": 8081, "http": 8080},
            "8081 would be both the dns port of node 1 and the http port of node 2",
        ),
        (1, {"dns": 7300, "quic": 7300}, "the dns port of node 1 and the quic port of node 1"),
        (2, {"dns": 5300, "quic": 5301}, "the quic port of node 1 and the dns port of node 2"),
    ):
        with pytest.raises(ConfigError, match=says):
            prepare(tmp_path, nodes, **ports)
        assert not (tmp_path / "node-1").exists()


# --- processes ---------------------------------------------------------------------------------


class Obedient(dev.DevNode):
    """Ends as a node does: by a signal, or with its parent."""

    script = "signal.signal(signal.SIGTERM, lambda *_: sys.exit(0)); print('a line of log'); sys.stdin.read()"
    command = property(lambda self: [sys.executable, "-uc", f"import signal, sys; {self.script}"])


class ShortLived(Obedient):
    script = "print('last words'); sys.exit(7)"


def two(kind: type[Obedient], folder: Path) -> list[Obedient]:
    return [
        kind(node.node_id, node.directory, node.dns_port, node.http_port, 0) for node in prepare(folder, 2)
    ]


async def shown_until(capsys: pytest.CaptureFixture[str], *texts: str) -> str:
    shown = ""
    async with asyncio.timeout(60):
        while not all(text in shown for text in texts):
            await asyncio.sleep(0.01)
            shown += capsys.readouterr().out
    return shown


@pytest.fixture(autouse=True)
def _restored_signals():
    before = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)}
    yield
    for number, handler in before.items():
        signal.signal(number, handler)


@pytest.mark.parametrize(("number", "one_dies"), [(signal.SIGINT, False), (signal.SIGTERM, True)])
async def test_a_dead_node_is_reported_and_a_signal_ends_the_others(number, one_dies, tmp_path, capsys):
    nodes = two(Obedient, tmp_path)
    running = asyncio.create_task(dev.DevCluster(nodes, tmp_path, "a cookie", prefix=True).run())
    await shown_until(capsys, "node-1 | a line of log", "node-2 | a line of log")
    pids = [int(node.pid_file.read_text()) for node in nodes]
    if one_dies:
        os.kill(pids[1], signal.SIGKILL)
        assert "a cookie" not in await shown_until(capsys, "node 2", "killed by signal 9", "start it again")
        assert [node.pid_file.exists() for node in nodes] == [True, False]
    os.kill(os.getpid(), number)
    assert await asyncio.wait_for(running, 60) == 0
    assert not any(os.path.exists(f"/proc/{pid}") for pid in pids)  # noqa: ASYNC240
    assert not any(node.pid_file.exists() for node in nodes)


async def test_when_every_node_has_ended_so_does_dev(tmp_path, capsys):
    running = dev.DevCluster(two(ShortLived, tmp_path), tmp_path, "cookie", prefix=False).run()
    assert await asyncio.wait_for(running, 60) == 1
    await shown_until(capsys, "last words", "exit code 7", "every node has ended")
