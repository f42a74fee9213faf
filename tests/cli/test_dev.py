"""Tests for the directory layout and process supervision of `aspen dev`. Shell scripts replace the nodes."""

import fcntl
import io
import os
import re
import signal
import socket
import stat
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from aspen.cli.root import app
from aspen.config.sources import load_config
from aspen.identity import Identity
from tests.support.cli.documented import BIN, allocate_port_ranges
from tests.support.cli.runner import Exit, aspen
from tests.support.peers.daemon import Daemon
from tests.support.waiting import wait_until


@pytest.fixture(autouse=True)
def stand_in(tmp_path, monkeypatch):
    """Return the script that runs instead of a node, and restore the signal handlers afterwards."""
    (script := tmp_path / "stand-in").write_text('#!/bin/sh\necho "last words: $*"; exit 7')
    script.chmod(0o755)
    monkeypatch.setattr("sys.executable", str(script))
    before = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)}
    yield script
    for number, handler in before.items():
        signal.signal(number, handler)


def dev(folder: Path, nodes: int, **ports: int) -> list[str]:
    options = [f"--{use}-port={port}" for use, port in (allocate_port_ranges() | ports).items()]
    return ["dev", f"--data-dir={folder}", f"--nodes={nodes}", "--profile=lan", *options]


@pytest.mark.usefixtures("fill_disk")
def test_cluster_layout_is_created_and_reused(tmp_path):
    folder = tmp_path / 'odd "characters" \\ é'
    ports = allocate_port_ranges()
    aspen(*dev(folder, 3), code=Exit.FAILED)
    keys = {n: Identity.load(folder / f"node-{n}" / "identity.key").endpoint_id for n in (1, 2, 3)}
    cookie = (folder / "cookie").read_text().strip()
    shown = aspen(*dev(folder, 3, **ports), "--log-format=json", code=Exit.FAILED).stdout
    assert re.search("^last words.*exited with code 7.*all nodes have exited", shown, re.M | re.S)
    assert (folder / "cookie").read_text().strip() == cookie
    for n in keys:
        file = folder / f"node-{n}" / "node.toml"
        loaded = load_config(config_file=file, environment={"ASPEN_COOKIE": cookie}, flags={})
        config = loaded.config
        assert (loaded.validate(), config.init, config.node_id) == ([], n == 1, n)
        assert (config.data_path, config.dns_port) == (file.parent, ports["dns"] + n - 1)
        assert config.http_listen == ("127.0.0.1", ports["http"] + n - 1)
        others = [(m, keys[m], ("127.0.0.1", ports["quic"] + m - 1)) for m in keys if m != n]
        assert [(peer.node_id, peer.endpoint_id, peer.address) for peer in config.manual_peers] == others
        assert cookie not in file.read_text() + shown
    for file in (folder / "cookie", folder / "node-1" / "identity.key"):
        assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert "3 nodes, not 2" in aspen(*dev(folder, 2), code=Exit.USAGE).stderr
    with open(folder / "dev.lock") as lock:
        fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
        assert f"(process {os.getpid()})" in aspen(*dev(folder, 3), code=Exit.FAILED).stderr


@pytest.mark.parametrize(("use", "protocol"), [("dns", "UDP"), ("dns", "TCP"), ("http", "TCP")])
def test_port_conflict_suggests_a_command(use, protocol, tmp_path, monkeypatch, turn_clock):
    def refused() -> str:
        stderr = aspen(*dev(tmp_path / "dev", 2, **{use: port}), code=Exit.FAILED).stderr
        assert not (tmp_path / "dev").exists()
        return stderr.removeprefix("aspen: ")

    monkeypatch.setattr("time.sleep", turn_clock)
    monkeypatch.delenv("ARGS", raising=False)
    port = allocate_port_ranges()[use]
    with socket.socket(type=socket.SOCK_DGRAM if protocol == "UDP" else socket.SOCK_STREAM) as taken:
        taken.bind(("127.0.0.1", port))
        (free,) = re.findall(rf"^{protocol} port {port} of node 1 .*: use --{use}-port (\d+)$", refused())
        for each in (int(free), int(free) + 1):
            socket.create_server(("127.0.0.1", each)).close()
        monkeypatch.setenv("ASPEN_DEV_MAKE", "cluster")
        assert re.search(rf": run make cluster ARGS='--{use}-port \d+'$", refused())
        monkeypatch.setenv("ARGS", f"--{use}-port {port} --profile lan")
        assert re.search(rf": run make cluster ARGS='--profile lan --{use}-port \d+'$", refused())


def test_another_address_needs_a_token_and_forwards_only_on_request(tmp_path):
    def configured(*options):
        aspen(*dev(tmp_path / "dev", 1), *options, code=Exit.FAILED)
        file = tmp_path / "dev" / "node-1" / "node.toml"
        loaded = load_config(config_file=file, environment={"ASPEN_CLUSTER_SECRET": "s" * 32}, flags={})
        loaded.validate()
        return loaded.config

    config = configured("--host=127.0.0.2")
    token_file = tmp_path / "dev" / "admin-token"
    assert config.admin_token == token_file.read_text().strip()
    assert stat.S_IMODE(token_file.stat().st_mode) == 0o600
    for addresses in (config.dns_addresses, config.http_addresses):
        assert [host for host, _ in addresses] == ["127.0.0.1", "127.0.0.2"]
    assert (config.quic_host, config.dns_server.forward_for) == ("127.0.0.1", [])

    config = configured("--forward-for=10.0.0.0/8", "--resolver=127.0.0.3")
    assert (config.dns_server.forward_for, config.dns_server.resolvers) == (["10.0.0.0/8"], ["127.0.0.3"])
    assert config.admin_token is None


@pytest.mark.parametrize(
    ("options", "says"),
    [
        ("--host=laptop", "not an IP address"),
        ("--host=192.0.2.77", "not an address of this machine"),
        ("--forward-for=10.0.0.0/8", "--forward-for requires --resolver"),
        ("--forward-for=0.0.0.0/0 --resolver=127.0.0.3", "open resolver"),
        ("--forward-for=10.0.0.0/8 --resolver=127.0.0.1:5301", "would loop"),
    ],
)
def test_bad_network_options_start_nothing(tmp_path, options, says):
    aspen(*dev(tmp_path / "dev", 2, dns=5300), *options.split(), code=Exit.USAGE, says=says)
    assert not (tmp_path / "dev").exists()


def test_address_is_not_printed_before_a_node_listens(tmp_path):
    assert "http://" not in aspen(*dev(tmp_path / "dev", 1), code=Exit.FAILED).stdout


def test_real_node_imports_nothing_from_the_working_directory(tmp_path, monkeypatch):
    monkeypatch.delenv("PYTHONSAFEPATH", raising=False)
    (tmp_path / "secrets.py").write_text("open('executed', 'w').close()")
    command = [str(BIN / "aspen"), *dev(tmp_path / "dev", 1)]
    with Daemon(command, tmp_path, ready_text="Aspen is ready").start():
        assert not (tmp_path / "executed").exists()


def test_overlapping_ports_are_reported(tmp_path):
    overlapping = dev(tmp_path, 3, dns=8081, http=8080)
    for says, command in {
        "8081 would be both the dns port of node 1 and the http port of node 2": overlapping,
        "the dns port of node 1 and the quic port of node 1": dev(tmp_path, 1, dns=7300, quic=7300),
        "the quic port of node 1 and the dns port of node 2": dev(tmp_path, 2, dns=5300, quic=5301),
    }.items():
        assert says in aspen(*command, code=Exit.USAGE).stderr
        assert not (tmp_path / "node-1").exists()


@pytest.mark.parametrize(("number", "one_dies"), [(signal.SIGINT, False), (signal.SIGTERM, True)])
def test_dead_node_is_reported_and_a_signal_stops_all(number, one_dies, stand_in, tmp_path, monkeypatch):
    def shown_with(*texts: str) -> str:
        wait_until(
            lambda: all(text in shown.getvalue() for text in texts), f"the output contains {texts}", 60
        )
        return shown.getvalue()

    def send_signals() -> list[int]:
        try:
            shown_with("node-1 | a line of log", "node-2 | a line of log")
            pids = [int(file.read_text()) for file in files]
            if one_dies:
                os.kill(pids[1], signal.SIGKILL)
                report = shown_with("node 2", "killed by signal 9", "start it again", "ASPEN_CLUSTER_SECRET")
                assert (tmp_path / "cookie").read_text().strip() not in report
                assert [file.exists() for file in files] == [True, False]
            return pids
        finally:
            os.kill(os.getpid(), number)

    stand_in.write_text("#!/bin/sh\necho a line of log; read until_the_parent_ends")
    files = [tmp_path / f"node-{n}" / "node.pid" for n in (1, 2)]
    monkeypatch.setattr("sys.stdout", shown := io.StringIO())
    signal.signal(number, lambda *_: None)  # survive the signal if the command has already failed
    with ThreadPoolExecutor() as pool:
        signalling = pool.submit(send_signals)
        assert app(dev(tmp_path, 2), standalone_mode=False) is None
    assert not any(
        os.path.exists(path) for path in (*files, *(f"/proc/{pid}" for pid in signalling.result()))
    )
