"""Tests each check of `aspen doctor` with the fault that triggers it."""

import errno
import fcntl
import json
import os
import re
import socket
from email.utils import formatdate
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest

from aspen.base.limits import GOSSIP_MAX_SKEW_MS
from aspen.identity import Identity
from tests.support.cli.runner import aspen, on_terminal, running_relay
from tests.support.e2e.ports import free_port

CLUSTER_SECRET = "correct horse battery"
BASE_CONFIG = f'node_id = 1\ncookie = "{CLUSTER_SECRET}"\ndata_dir = "node"\n'


def format_findings(findings) -> str:
    """Format one line per finding, and check that every problem and warning has a hint."""
    assert all(f["hint"] for f in findings if f["level"] in ("problem", "warning"))
    return "".join("{level} {topic}: {message} → {hint}\n".format(**f) for f in findings)


def failures(report: str) -> list[str]:
    return [line for line in report.splitlines() if line.startswith(("problem", "warning"))]


def assert_only(report: str, pattern: str) -> None:
    """Assert that there is exactly one problem or warning, and that it matches the pattern."""
    (line,) = failures(report)
    assert re.match(pattern, line), line


@pytest.fixture
def doctor(monkeypatch, fill_disk):
    """Return a function that runs the doctor with the given settings on a healthy machine without a node."""

    def run(toml: str | None = BASE_CONFIG, *options: str) -> str:
        Path("aspen.toml").write_text(toml or "")
        result = aspen("doctor", *["aspen.toml"] * bool(toml), "--json", *options, code=None)
        report = format_findings(json.loads(result.stdout)["findings"])
        assert result.exit_code == any(line.startswith("problem") for line in failures(report))
        return report

    settings = {"HOST": "127.0.0.1", "DNS_PORT": "0", "QUIC_PORT": "0", "IROH_ENABLE_MDNS": "false"}
    for name, value in {**settings, "HTTP_ADDR": f"127.0.0.1:{free_port()}"}.items():
        monkeypatch.setenv(f"ASPEN_{name}", value)
    return run


# --- this machine -----------------------------------------------------------------------------


def test_new_node_on_a_healthy_machine(doctor):
    report = doctor()
    assert failures(report) == []
    assert {"data directory", "identity", "disk", "ports"} <= set(re.findall("^ok (.+?):", report, re.M))
    assert "skipped multicast: iroh.enable_mdns is off → None\n" in report
    assert re.findall(r"ok ports: (\w+)", doctor(f"{BASE_CONFIG}dns_server.enable = false")) == [
        "QUIC",
        "HTTP",
    ]


def test_invalid_configuration(doctor, closed):
    assert doctor('cookie = "secret"\nheartbeat_interval_ms = 0').count(" configuration: ") == 2
    assert_only(doctor("nod_id = 1", "--addr", closed).partition("\n")[2], "problem node: ")
    shown = aspen("doctor", "aspen.toml", "--addr", closed, code=1)
    assert re.search(r"✗ configuration.*did you mean node_id\?.*2 problems", shown.stderr, re.S)


def test_failed_resolver_leaves_the_json_intact(doctor):
    forwarding = f'[dns_server]\nforward_for = ["10.0.0.0/8"]\nresolvers = ["127.0.0.1:{free_port()}"]\n'
    assert_only(doctor(BASE_CONFIG + forwarding), "problem resolver: .*unreachable")


def test_settings_from_joining_are_used(doctor, tmp_path):
    (tmp_path / "node").mkdir()
    (joined := tmp_path / "node" / "joined.toml").write_text('node_id = 4\ncookie = "told by the ticket"\n')
    assert "problem configuration" not in doctor(f'data_dir = "{joined.parent}"')
    shown = json.loads(aspen("config", "show", "aspen.toml", "--json").stdout)
    assert shown["node_id"] == {"value": 4, "source": str(joined)}
    assert shown["cluster_secret"] == {"value": "(secret)", "source": str(joined)}
    assert json.loads(aspen("config", "check", "aspen.toml", "--json").stdout)["still_needed"] == []


@pytest.mark.parametrize("kind", [socket.SOCK_STREAM, socket.SOCK_DGRAM])
def test_port_conflict_names_the_process(kind, doctor):
    with socket.socket(type=kind) as taken:
        taken.bind(("127.0.0.1", port := free_port()))
        if kind == socket.SOCK_STREAM:
            taken.listen()
        report = doctor(f"{BASE_CONFIG}dns_port = {port}")
    assert_only(report, rf"problem ports: .*in use by process {os.getpid()} \(.* → .*dns_port")


@pytest.mark.parametrize(
    ("code", "do"), [(errno.EACCES, "CAP_NET_BIND_SERVICE"), (errno.EADDRNOTAVAIL, "ip address")]
)
def test_privileged_port_or_non_local_address(code, do, doctor, monkeypatch):
    monkeypatch.setattr(socket.socket, "bind", Mock(side_effect=OSError(code, os.strerror(code))))
    assert re.search(f"problem ports: DNS, UDP .* → .*{do}", doctor(f"{BASE_CONFIG}dns_port = 53"))


def test_unusable_data_directory(doctor, monkeypatch):
    monkeypatch.setattr(os, "access", lambda *_: False)
    assert re.search("problem data directory: .* → create", doctor())
    Path("node").mkdir()
    assert re.search("problem data directory: .* → .*chown", doctor())


def test_locked_data_directory(doctor, fake_node):
    Path("node").mkdir()
    Path("node/lock").write_text("4711\n")
    with open("node/lock") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert_only(doctor(), "problem data directory: .*process 4711")
        describe(fake_node)
        assert "ok data directory" in doctor(BASE_CONFIG, "--addr", fake_node.url)
    assert "ok data directory" in doctor()


def test_world_readable_or_invalid_identity(doctor):
    file = Path("node/identity.key")
    identity = Identity.load_or_create(file)
    assert f"ok identity: endpoint ID {identity.z32} → None" in doctor()
    file.chmod(0o644)
    assert re.search(f"problem identity: .* → .*chmod 600 .*{file}", doctor())
    file.write_text("not a key")
    assert re.search("problem identity: .*hexadecimal", doctor())


def test_disk_usage_thresholds(doctor, fill_disk):
    for percent, level in ((79, "ok"), (80, "warning"), (94, "warning"), (95, "problem")):
        fill_disk(percent)
        assert f"{level} disk: " in doctor()


def test_multicast_is_not_checked_on_ipv6(doctor):
    report = doctor(f'{BASE_CONFIG}host = "::1"\niroh.enable_mdns = true')
    assert "skipped multicast: multicast discovery needs IPv4" in report


def test_multicast_availability(doctor, monkeypatch):
    monkeypatch.setattr(socket.socket, "sendto", Mock(side_effect=[0, OSError(errno.ENODEV, "No device")]))
    assert "ok multicast: " in doctor(f"{BASE_CONFIG}iroh.enable_mdns = true")
    assert_only(doctor(f"{BASE_CONFIG}iroh.enable_mdns = true"), "warning multicast: .* → .*5353")


# --- external services --------------------------------------------------------------------------


@pytest.fixture
def outside(doctor):
    """Return a function that returns the findings about the external services in these `iroh` settings."""

    def run(**iroh: object) -> str:
        iroh["enable_pkarr_dht"] = False  # Doctor would ask the public bootstrap nodes.
        report = doctor(
            BASE_CONFIG + "".join(f"iroh.{name} = {json.dumps(value)}\n" for name, value in iroh.items())
        )
        service_pattern = r"^(?!skipped)\w+ (?:.{0,6}relay|names|clock|DNS discovery): .*\n"
        return "".join(re.findall(service_pattern, report, re.M))

    return run


def test_reachable_services(outside, fake_node, host_name):
    fake_node.problem = (400, "")
    report = outside(enable_pkarr=True, pkarr_relay_url=f"{fake_node.url}/pkarr", bootstrap_nodes=[host_name])
    assert re.fullmatch("ok pkarr relay: .*\nok names: .*\n", report)


def test_unreachable_services(outside, closed, monkeypatch):
    monkeypatch.setattr("aspen.base.limits.DNS_QUERY_TIMEOUT_MS", 200)
    assert_only(outside(enable_pkarr=True, pkarr_relay_url=f"http://{closed}"), "problem pkarr relay:")
    assert_only(outside(relay_url=f"http://{closed}"), "problem relay:")
    for url in (f"dns://127.0.0.1:{free_port()}", f"https://{closed}"):
        assert_only(outside(enable_dns_discovery=True, dns_discovery_url=url), "problem DNS discovery:")
    monkeypatch.setattr(socket, "getaddrinfo", Mock(side_effect=socket.gaierror("no such name")))
    assert_only(outside(bootstrap_nodes=["no-such-host.invalid"]), "warning names:")


def test_services_with_bad_responses(outside, fake_node, monkeypatch):
    assert_only(outside(relay_url=fake_node.url), "problem relay: .*is not a relay")
    monkeypatch.setattr("time.time", lambda: 86_400.0)
    date_of = partial(formatdate, usegmt=True)
    most_s = GOSSIP_MAX_SKEW_MS // 1_000
    for status, date, says in (
        (503, "", "problem pkarr relay: .* answers with status 503"),
        (405, "", "problem pkarr relay: .* PUT with status 405"),
        (405, date_of(86_400 - most_s), "problem pkarr relay: .* PUT with status 405"),
        (404, date_of(86_399 - most_s), f"problem clock: .* {most_s + 1} s ahead of the clock of.* → .*NTP"),
        (404, date_of(90_000), "problem clock: .* 3600 s behind the clock of.* → .*NTP"),
    ):
        fake_node.problem = (status, "")
        fake_node.headers = {"Date": date}
        assert_only(outside(enable_pkarr=True, pkarr_relay_url=fake_node.url), says)


def test_nat_relay_must_accept_the_cluster_secret(doctor, tmp_path):
    with running_relay(tmp_path / "log", ASPEN_CLUSTER_SECRET=CLUSTER_SECRET) as port:
        toml = f'{BASE_CONFIG}iroh.relay_url = "http://127.0.0.1:{port}"'
        assert re.search("ok relay: .*accepts the cluster secret", doctor(toml))
        assert re.search(
            "problem relay: .*has no valid cluster secret", doctor(toml.replace("horse", "mule"))
        )


# --- a running node ---------------------------------------------------------------------------

MEMBERS = [
    {"node_id": n, "endpoint_id": str(n), "name": "", "addresses": [f"192.0.2.{n}:7300"]} for n in (1, 2)
]
TWO = {"endpoint_id": "2", "path": "direct", "connections": [{"rtt_ms": 1.5, "tcp": False}], "addresses": []}
TWO |= {"member": True}


def describe(node, status=(), peers=(), **health: str) -> None:
    """Make the fake node report a healthy state, apart from the given overrides."""
    status = {"node_id": 1, "endpoint_id": "1", "members": MEMBERS, "refusals": {}, **dict(status)}
    status = {"role": "leader", "version": "1.0", "dns": None} | status
    status.setdefault("recent_refusals", list(status["refusals"]))
    peers = {"neighbours": 1, "refused": {}, "peers": [TWO], "failed_hosts": [], **dict(peers)}
    peers.setdefault("recent_refusals", list(peers["refused"]))
    checks = [{"name": name, "status": state, "reason": "its reason"} for name, state in health.items()]
    node.documents = {"/v1/cluster/status": status, "/v1/peers": peers, "/health": {"checks": checks}}
    node.documents["/v1/problems"] = {"problems": [], "not_checked": []}
    node.documents["/v1/checks"] = {"checks": []}


def test_node_problems_are_reported(doctor, fake_node):
    def node_report(*overrides, **more) -> str:
        describe(fake_node, *overrides, **more)
        return doctor(None, "--addr", fake_node.url).rpartition(" configuration: ")[2].partition("\n")[2]

    healthy = node_report(disk="healthy")
    assert all(line.startswith("ok ") for line in healthy.splitlines())
    assert "ok peers: node 2 is reachable: direct, QUIC, 1.5 ms →" in healthy
    refused = {"refusals": {"removed": 7}, "role": "removed"}  # follow-on errors must not be listed
    removed = node_report(refused, {"peers": []}, membership="unhealthy", replication="unhealthy")
    for says, report in {
        "problem peers: node 2 is unreachable at 192.0.2.2:7300": node_report(peers={"peers": []}),
        "problem peers: .*no address is known": node_report(peers={"peers": [{**TWO, "path": "none"}]}),
        "warning gossip: .*has no gossip neighbours": node_report(peers={"neighbours": 0}),
        "problem refused: .*a different cluster secret": node_report({"refusals": {"wrong_cookie": 2}}),
        "problem refused: .*use the same node ID": node_report({"refusals": {"node_id_claimed": 2}}),
        "warning refused: .*a different protocol version": node_report({"refusals": {"version": 1}}),
        "warning refused: .*of another cluster": node_report({"refusals": {"foreign_cluster": 1}}),
        "warning gossip: .*a clock is ahead": node_report(peers={"refused": {"future": 3}}),
        "warning gossip: .*a clock is behind": node_report(peers={"refused": {"stale": 3}}),
        "warning clock: its reason": node_report(clock="degraded"),
        "problem disk: its reason": node_report(disk="unhealthy"),
        "warning leader: its reason": node_report(leader="degraded"),
        "problem membership: .*was removed from its cluster.* → to undo.*aspen cluster join": removed,
    }.items():
        assert_only(report, says)


def test_rejections_that_have_ended_are_no_problem(doctor, fake_node):
    status = {"refusals": {"wrong_cookie": 2, "version": 1}, "recent_refusals": ["version"]}
    describe(fake_node, status, {"refused": {"future": 3}, "recent_refusals": []})
    report = doctor(None, "--addr", fake_node.url).rpartition(" configuration: ")[2].partition("\n")[2]
    assert_only(report, "warning refused: .*a different protocol version")
    assert "ok refused: none in the last minute (wrong_cookie, 2 times" in report


@pytest.mark.parametrize(
    ("check", "hint"),
    [
        ({"name": "replication", "hint": "wait"}, "fix the problem under `disk` first"),
        ({"name": "members", "hint": "the node's own advice"}, "the node's own advice"),
        ({"name": "store_size"}, "run `aspen problems` with the node's admin token"),
    ],
)
def test_advice_fits_the_cause(doctor, fake_node, check, hint):
    describe(fake_node, disk="unhealthy")
    fake_node.documents["/health"]["checks"].append(check | {"status": "degraded", "reason": "the cause"})
    assert re.search(f"the cause → {hint}", doctor(None, "--addr", fake_node.url))


def documented_checks() -> list[str]:
    manual = (Path(__file__).parents[2] / "docs/reference/health.md").read_text()
    table = manual.partition("| Check | `degraded`")[2].partition("\n\n")[0]
    return re.findall(r"^\| `(\w+)`", table, re.M)


def test_passed_checks_say_what_was_checked(doctor, fake_node):
    describe(fake_node, **dict.fromkeys(documented_checks(), "healthy"))
    screen = on_terminal("doctor", "--addr", fake_node.url)
    assert "no secondary zone is failing to refresh" in screen
    assert "is healthy" not in screen
    assert (
        "\tsecondary_zones\tno secondary zone is failing to refresh\n"
        in aspen("doctor", "--addr", fake_node.url).stdout
    )


def test_ports_of_a_running_node_conflict_only_with_another_identity(doctor, fake_node, monkeypatch):
    identity = Identity.load_or_create(Path("node/identity.key"))
    describe(fake_node)
    monkeypatch.setenv("ASPEN_HTTP_ADDR", fake_node.url.removeprefix("http://"))
    unnamed = doctor(None)
    assert "skipped this machine" in unnamed
    assert "problem" not in unnamed
    monkeypatch.setenv("ASPEN_DATA_DIR", "node")
    assert {"node", "ports"} <= set(re.findall("^problem (.+?):", doctor(None), re.M))
    describe(fake_node, {"endpoint_id": identity.z32, "members": []})
    assert failures(doctor()) == []
