"""`aspen doctor`: each check, and the fault that makes it speak."""

import dataclasses
import errno
import fcntl
import json
import os
import re
import socket
import time
from contextlib import asynccontextmanager
from email.utils import formatdate
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from ports import free_port

from aspen.cli import ports
from aspen.cli.doctor import machine
from aspen.cli.doctor.commands import node_findings
from aspen.cli.doctor.outside import clock_difference_ms, outside_findings
from aspen.config import ClusterBootstrapConfig, DnsServerConfig, IrohConfig
from aspen.identity import ClusterSecrets, Identity
from aspen.relay.core import COOKIE_CONTEXT, RelayAccess, RelayLimits
from aspen.relay.server import StandaloneRelay

COOKIE = "correct horse battery"
OWN = f'node_id = 1\ncookie = "{COOKIE}"\ndata_dir = "node"\n'


def worded(findings) -> str:
    """A line for each: `level topic: says → do`. Whatever is wrong comes with a remedy."""
    findings = [f if isinstance(f, dict) else dataclasses.asdict(f) for f in findings]
    assert all(f["do"] for f in findings if f["level"] in ("problem", "warning"))
    return "".join("{level} {topic}: {says} → {do}\n".format(**f) for f in findings)


def wrong(found: str) -> list[str]:
    return [line for line in found.splitlines() if line.startswith(("problem", "warning"))]


def assert_only(found: str, pattern: str) -> None:
    """One thing is wrong, and it begins like this."""
    (line,) = wrong(found)
    assert re.match(pattern, line), line


@pytest.fixture
def doctor(aspen, tmp_path, monkeypatch, fill_disk):
    """What the command finds with these settings, on a good machine where no node runs."""

    def run(toml: str | None = OWN, *options: str) -> str:
        Path("aspen.toml").write_text(toml or "")
        done = aspen("doctor", *["aspen.toml"] * bool(toml), "--json", *options)
        found = worded(json.loads(done.stdout)["findings"])
        assert done.exit_code == any(line.startswith("problem") for line in wrong(found))
        return found

    monkeypatch.chdir(tmp_path)
    settings = {"HOST": "127.0.0.1", "DNS_PORT": "0", "QUIC_PORT": "0", "IROH_ENABLE_MDNS": "false"}
    for name, value in {**settings, "HTTP_ADDR": f"127.0.0.1:{free_port()}"}.items():
        monkeypatch.setenv(f"ASPEN_{name}", value)
    return run


# --- this machine -----------------------------------------------------------------------------


def test_a_new_node_on_a_good_machine(doctor):
    found = doctor()
    assert wrong(found) == []
    assert {"data directory", "identity", "disk", "ports"} <= set(re.findall("^ok (.+?):", found, re.M))
    assert "skipped multicast: iroh.enable_mdns is off → None\n" in found
    without_dns = ClusterBootstrapConfig(dns_server=DnsServerConfig(enable=False))
    assert [one.what for one in ports.wanted_ports(without_dns)] == ["QUIC", "HTTP"]


def test_a_wrong_configuration(doctor, aspen, closed):
    assert doctor('cookie = "secret"\nheartbeat_interval_ms = 0').count(" configuration: ") == 2
    assert_only(doctor("nod_id = 1", "--addr", closed).partition("\n")[2], "problem node: ")
    shown = aspen("doctor", "aspen.toml", "--addr", closed)
    assert shown.exit_code == 1
    assert re.search(r"✗ configuration.*did you mean node_id\?.*2 problems", shown.stdout, re.S)


def test_what_a_node_learnt_by_joining_counts(doctor, aspen, tmp_path):
    (tmp_path / "node").mkdir()
    (joined := tmp_path / "node" / "joined.toml").write_text('node_id = 4\ncookie = "told by the ticket"\n')
    assert "problem configuration" not in doctor(f'data_dir = "{joined.parent}"')
    shown = json.loads(aspen("config", "show", "aspen.toml", "--json").stdout)
    assert shown["node_id"] == {"value": 4, "source": str(joined)}
    assert shown["cookie"] == {"value": "(secret)", "source": str(joined)}
    assert json.loads(aspen("config", "check", "aspen.toml", "--json").stdout)["still_needed"] == []


@pytest.mark.parametrize("kind", [socket.SOCK_STREAM, socket.SOCK_DGRAM])
def test_a_port_that_is_taken_names_who_has_it(kind, doctor):
    with socket.socket(type=kind) as taken:
        taken.bind(("127.0.0.1", port := free_port()))
        if kind == socket.SOCK_STREAM:
            taken.listen()
        found = doctor(f"{OWN}dns_port = {port}")
    assert_only(found, rf"problem ports: .*taken by process {os.getpid()} \(.* → .*dns_port")


@pytest.mark.parametrize(
    ("code", "do"), [(errno.EACCES, "CAP_NET_BIND_SERVICE"), (errno.EADDRNOTAVAIL, "ip address")]
)
def test_a_port_that_needs_privileges_or_is_of_another_machine(code, do, monkeypatch):
    monkeypatch.setattr(socket.socket, "bind", Mock(side_effect=OSError(code, os.strerror(code))))
    found = ports.port(ports.WantedPort("DNS", "dns_port", "127.0.0.1", 53, socket.SOCK_DGRAM))
    assert_only(worded([found]), f"problem ports: .* → .*{do}")


def test_a_data_directory_that_can_not_be_used(doctor, monkeypatch):
    monkeypatch.setattr(os, "access", lambda *_: False)
    assert re.search("problem data directory: .* → create", doctor())
    Path("node").mkdir()
    assert re.search("problem data directory: .* → .*chown", doctor())


def test_a_data_directory_that_another_process_has(doctor):
    Path("node").mkdir()
    Path("node/lock").write_text("4711\n")
    with open("node/lock") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert_only(doctor(), "problem data directory: .*process 4711")
        assert machine.data_directory(Path("node"), running=True).level == "ok"
    assert "ok data directory" in doctor()


def test_an_identity_that_others_may_read_or_that_is_none(doctor):
    file = Path("node/identity.key")
    identity = Identity.load_or_create(file)
    assert f"ok identity: endpoint id {identity.z32} → None" in doctor()
    file.chmod(0o644)
    assert re.search(f"problem identity: .* → .*chmod 600 .*{file}", doctor())
    file.write_text("not a key")
    assert re.search("problem identity: .*hexadecimal", doctor())


def test_a_disk_that_fills(doctor, fill_disk):
    for percent, level in ((79, "ok"), (80, "warning"), (94, "warning"), (95, "problem")):
        fill_disk(percent)
        assert f"{level} disk: " in doctor()


def test_a_machine_with_and_without_multicast(doctor, monkeypatch):
    monkeypatch.setattr(socket.socket, "sendto", Mock(side_effect=[0, OSError(errno.ENODEV, "No device")]))
    assert "ok multicast: " in doctor(f"{OWN}iroh.enable_mdns = true")
    assert_only(doctor(f"{OWN}iroh.enable_mdns = true"), "warning multicast: .* → .*5353")


# --- services outside -------------------------------------------------------------------------


async def outside(**iroh: object) -> str:
    config = ClusterBootstrapConfig(node_id=1, cookie=COOKIE, iroh=IrohConfig(**iroh))
    return worded(finding for finding in await outside_findings(config) if finding.level != "skipped")


@asynccontextmanager
async def web_service(status: int = 404, ahead_s: float = 0.0, put: int = 400):
    async def answer(request: web.BaseRequest) -> web.Response:
        date = formatdate(time.time() + ahead_s, usegmt=True)
        return web.Response(status=put if request.method == "PUT" else status, headers={"Date": date})

    async with RawTestServer(answer) as server:
        yield f"http://127.0.0.1:{server.port}"


async def test_services_that_answer(host_name):
    async with web_service() as url:
        found = await outside(enable_pkarr=True, pkarr_relay_url=f"{url}/pkarr", bootstrap_nodes=[host_name])
    assert re.fullmatch("ok pkarr relay: .*\nok names: .*\n", found)


async def test_services_that_do_not(closed, monkeypatch):
    monkeypatch.setattr("aspen.limits.DNS_ASK_MS", 200)
    assert_only(await outside(enable_pkarr=True, pkarr_relay_url=f"http://{closed}"), "problem pkarr relay:")
    assert_only(await outside(relay_url=f"http://{closed}"), "problem relay:")
    for url in (f"dns://127.0.0.1:{free_port()}", f"https://{closed}"):
        assert_only(await outside(enable_dns_discovery=True, dns_discovery_url=url), "problem DNS discovery:")
    monkeypatch.setattr(socket, "getaddrinfo", Mock(side_effect=socket.gaierror("no such name")))
    assert_only(await outside(bootstrap_nodes=["no-such-host.invalid"]), "warning names:")


async def test_services_that_answer_wrongly():
    for behaviour, says in (
        ({}, "problem relay: .*is not a relay"),
        ({"status": 503}, "problem relay: "),
        ({"ahead_s": -3_600}, "problem clock: .*s ahead of that of.* → .*NTP"),
        ({"ahead_s": 3_600}, "problem clock: .*s behind that of.* → .*NTP"),
    ):
        async with web_service(**behaviour) as url:
            assert_only(await outside(relay_url=url), says)
    async with web_service(put=405) as url:
        assert_only(await outside(enable_pkarr=True, pkarr_relay_url=url), "problem pkarr relay: .* 405")
    assert clock_difference_ms("", time.time) is None
    assert clock_difference_ms("Thu, 01 Jan 1970 00:00:10 GMT", lambda: 12.0) == 2_000


@pytest.mark.parametrize(
    ("cookie", "says"),
    [
        (COOKIE, "ok relay: .*accepts the cluster secret"),
        ("of others", "problem relay: .*knows none of its secrets"),
    ],
)
async def test_a_relay_is_asked_whether_it_knows_the_cookie(cookie, says):
    access = RelayAccess(authenticators=ClusterSecrets.of([cookie]).authenticators(COOKIE_CONTEXT))
    relay = StandaloneRelay(access, RelayLimits(), None)
    await relay.start(("127.0.0.1", 0))
    found = await outside(relay_url=f"http://127.0.0.1:{relay.address[1]}")
    await relay.close()
    assert re.search(says, found)


# --- a running node ---------------------------------------------------------------------------

MEMBERS = [{"node_id": n, "endpoint_id": str(n), "addresses": [f"192.0.2.{n}:7300"]} for n in (1, 2)]
TWO = {"endpoint_id": "2", "path": "direct", "connections": [{"rtt_ms": 1.5}], "addresses": []}


def of_node(status=(), peers=(), **health: str) -> str:
    """What is found at a node that is well but for this."""
    status = {"node_id": 1, "endpoint_id": "1", "members": MEMBERS, "refusals": {}, **dict(status)}
    peers = {"neighbours": 1, "refused": {}, "peers": [TWO], **dict(peers)}
    checks = [{"name": name, "status": state, "reason": "its reason"} for name, state in health.items()]
    return worded(node_findings(status, peers, {"checks": checks}))


def test_what_is_wrong_with_a_node():
    well = of_node(disk="healthy")
    assert all(line.startswith("ok ") for line in well.splitlines())
    assert "ok peers: node 2 is reached: direct, QUIC, 1.5 ms →" in well
    removed = {"refusals": {"removed": 7}, "role": "removed"}  # it hears that, and no riddles
    for says, found in {
        "problem peers: node 2 can't be reached at 192.0.2.2:7300": of_node(peers={"peers": []}),
        "problem peers: .*no address is known": of_node(peers={"peers": [{**TWO, "path": "none"}]}),
        "warning gossip: .*gossips with nobody": of_node(peers={"neighbours": 0}),
        "problem refused: .*another cluster secret": of_node({"refusals": {"wrong_cookie": 2}}),
        "problem refused: .*uses the node id of another": of_node({"refusals": {"node_id_claimed": 2}}),
        "warning refused: .*another version": of_node({"refusals": {"version": 1}}),
        "warning refused: .*of another cluster": of_node({"refusals": {"foreign_cluster": 1}}),
        "warning gossip: .*a clock is ahead": of_node(peers={"refused": {"future": 3}}),
        "warning gossip: .*a clock is behind": of_node(peers={"refused": {"stale": 3}}),
        "warning clock: its reason": of_node(clock="degraded"),
        "problem disk: its reason": of_node(disk="unhealthy"),
        "warning leader: its reason": of_node(leader="degraded"),
        "problem membership: .*was removed from its cluster.* → .*aspen cluster join": of_node(
            removed, {"peers": []}, membership="unhealthy", replica="unhealthy"
        ),
    }.items():
        assert_only(found, says)


def test_a_node_that_runs_is_blamed_for_its_ports_only_if_another_is_meant(doctor, node, monkeypatch):
    own = Identity.load_or_create(Path("node/identity.key"))
    status = {"node_id": 1, "endpoint_id": "another"}
    monkeypatch.setattr("aspen.cli.doctor.commands._node", AsyncMock(return_value=(status, [])))
    monkeypatch.setenv("ASPEN_HTTP_ADDR", node.url.removeprefix("http://"))
    unnamed = doctor(None)
    assert "skipped this machine" in unnamed
    assert "problem" not in unnamed
    monkeypatch.setenv("ASPEN_DATA_DIR", "node")
    assert {"node", "ports"} <= set(re.findall("^problem (.+?):", doctor(None), re.M))
    status["endpoint_id"] = own.z32
    assert wrong(doctor()) == []
