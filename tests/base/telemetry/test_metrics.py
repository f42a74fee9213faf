"""Tests a node's metrics, and checks that the manual, the alerts and the Grafana dashboard match them."""

import asyncio
import json
import re
import runpy
import subprocess
from collections.abc import Iterator
from pathlib import Path

import dns.message
import dns.query
import promql_parser
import pytest
import yaml
from prometheus_client.parser import text_string_to_metric_families

from aspen.config import HttpsConfig
from tests.support.cli.runner import is_listening, running_relay
from tests.support.e2e.clients import HOST, http_request, sign, texts
from tests.support.e2e.ports import free_port
from tests.support.programs import found, needs, program
from tests.support.real_node import real_node
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[3]
ALERTS = ROOT / "deploy/prometheus/alerts.yml"
ALERT_TESTS = Path(__file__).with_name("alerts_test.yml")
RULES = [rule for group in yaml.safe_load(ALERTS.read_text())["groups"] for rule in group["rules"]]
DASHBOARD = ROOT / "deploy/grafana/aspen.json"
ROW = re.compile(r"^\| `((?:aspen|process)_[a-z_]+)` \| (\w+) \| ([^|]*) \| [^|]+ \|$", re.MULTILINE)
ROWS = ROW.findall((ROOT / "docs/reference/metrics.md").read_text())
DOCUMENTED = {name: (kind, set(re.findall(r"`(\w+)`", labels))) for name, kind, labels in ROWS}


class Scrape:
    """One scrape of `/metrics`. Call it with a sample's name and labels to get the value."""

    def __init__(self, http_port: int) -> None:
        answer = http_request(http_port, "GET", "/metrics")
        assert answer.status == 200, answer.body
        self.page = answer.body
        self.families = list(text_string_to_metric_families(answer.body.decode()))

    def samples(self, name: str) -> list:
        return [each for family in self.families for each in family.samples if each.name == name]

    def __call__(self, name: str, **labels: str) -> float:
        (value,) = [each.value for each in self.samples(name) if each.labels == labels] or [0.0]
        return value

    def check_documented(self) -> set[str]:
        """Check the metrics against the manual and with promtool, and return their names."""
        if found("promtool"):
            result = subprocess.run(["promtool", "check", "metrics"], input=self.page, capture_output=True)
            assert (result.returncode, result.stdout + result.stderr) == (0, b"")
        named = {family.name + "_total" * (family.type == "counter"): family for family in self.families}
        for name, family in named.items():
            kind, labels = DOCUMENTED[name]
            assert (family.type, bool(family.documentation)) == (kind, True), name
            assert {label for each in family.samples for label in each.labels} <= {*labels, "le"}, name
        return set(named)


def check_counters(http_port: int, dns_port: int, https: HttpsConfig) -> None:
    wait_until(lambda: http_request(http_port, "GET", "/readyz").status == 200, "the node is ready")
    before = Scrape(http_port)
    for name in ("aspen_pkarr_rate_limited_total", "aspen_raft_proposal_failures_total"):
        assert len(before.samples(name)) >= 4
        assert {each.value for each in before.samples(name)} == {0}
    samples = before.samples("aspen_dns_queries_total")
    over_udp = {each.labels["rcode"]: each.value for each in samples if each.labels["transport"] == "udp"}
    assert over_udp == {"NOERROR": 0, "SERVFAIL": 0}
    older = sign("metrics=no")
    packet = sign("metrics=yes", identity=older.identity)
    puts = (packet.payload, 204), (packet.payload, 204), (older.payload, 409), (b"junk", 400)
    for payload, status in puts:
        assert http_request(http_port, "PUT", packet.path, payload).status == status
    query = dns.message.make_query(name := packet.name(), "TXT")
    missing = dns.message.make_query(f"absent.{name}", "TXT")
    unknown_edns = dns.message.make_query(name, "TXT", use_edns=1)
    queries = {"NOERROR": query, "NXDOMAIN": missing, "BADVERS": unknown_edns}
    expected = {("udp", "NOERROR"): 5, ("udp", "NXDOMAIN"): 2, ("udp", "BADVERS"): 2}
    expected |= {("tcp", "NOERROR"): 2, ("tcp", "NXDOMAIN"): 1, ("tcp", "BADVERS"): 1}
    for (transport, rcode), count in expected.items():
        for _ in range(count):
            answer = getattr(dns.query, transport)(queries[rcode], HOST, timeout=30, port=dns_port)
            assert texts(answer) == (list(packet.texts) if rcode == "NOERROR" else [])
    assert http_request(http_port, "GET", f"/resolve?name={name}&type=TXT").status == 200
    dns.query.tls(query, HOST, timeout=30, port=https.dot_port, verify=False)
    dns.query.quic(query, HOST, timeout=30, port=https.doq_port, verify=False)
    expected |= {(transport, "NOERROR"): 1 for transport in ("https", "tls", "quic")}

    def counted() -> dict[tuple[str, str], float]:
        samples = Scrape(http_port).samples("aspen_dns_queries_total")
        return {(one.labels["transport"], one.labels["rcode"]): one.value for one in samples if one.value}

    wait_until(lambda: counted() == expected, "the UDP worker has published its counters", 30, 0.2)
    after = Scrape(http_port)
    for (transport, rcode), count in expected.items():
        name = "aspen_dns_response_seconds"
        labels = {"transport": transport, "rcode": rcode}
        assert after(f"{name}_count", **labels) == after(f"{name}_bucket", **labels, le="+Inf") == count
        assert 0 < after(f"{name}_sum", **labels) < 5 * count
    for outcome in ("stored", "known", "older", "size"):
        assert after("aspen_pkarr_puts_total", outcome=outcome) == 1, outcome
    for stage, count in {"receive": 4, "verify": 3, "replicate": 1}.items():
        assert after("aspen_pkarr_put_stage_seconds_count", stage=stage) == count, stage
    for name in (f"aspen_raft_{step}_seconds" for step in ("proposal", "commit", "apply", "fsync")):
        assert after(f"{name}_count") > before(f"{name}_count"), name
        assert 0 < after(f"{name}_sum") < 5 * after(f"{name}_count"), name
    assert (before("aspen_packets"), after("aspen_packets")) == (0, 1)
    assert after("aspen_raft_applied_index") > before("aspen_raft_applied_index")
    assert after("aspen_raft_role", role="leader") == after("aspen_raft_leader_id") == 1
    assert after("aspen_raft_elections_total") == after("aspen_raft_leader_changes_total") == 1
    assert after("aspen_tls_certificate_not_after_timestamp_seconds") > 1.7e9
    free, used, mapped = (after(f"aspen_store_{name}_bytes") for name in ("free", "used", "map"))
    assert 0 <= free < used < mapped
    assert after("aspen_dns_udp_ready_replies_total") > 0
    assert after("aspen_dns_worker_open_fds", worker="0") > 0 < after("process_open_fds")
    acme_names = {name for name in DOCUMENTED if name.startswith("aspen_acme_")}  # these need a CA
    assert after.check_documented() == DOCUMENTED.keys() - acme_names - {"aspen_relay_info"}
    assert len(DOCUMENTED) == len(ROWS)


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")  # dnspython leaks a socket
async def test_queries_are_counted_per_transport(tmp_path):
    """The node has every feature enabled that needs no external service."""
    https = HttpsConfig(port=free_port(), dot_port=free_port(), doq_port=free_port())
    dht = {"enable_dht_fallback": True, "dht_bootstrap_nodes": [f"{HOST}:{free_port()}"]}
    parts = {"workers": 1, "https_config": https, "dns_port": (dns_port := free_port()), **dht}
    parts |= {"forward_for": ["192.0.2.0/24"], "resolvers": [f"{HOST}:{free_port()}"]}
    async with real_node(tmp_path, dns=parts) as node:
        await asyncio.to_thread(check_counters, node.http.address[1], dns_port, https)


@needs("openssl")
def test_standalone_nat_relay_exports_the_documented_metrics(tmp_path):
    chain = tmp_path / "chain"
    key = tmp_path / "key"
    port = free_port()
    make = "openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -subj /CN=localhost"
    subprocess.run([*make.split(), "-out", chain, "-keyout", key], check=True)
    options = "--open", "--tls-cert", chain, "--tls-key", key, "--admin-addr", f"{HOST}:{port}"
    with running_relay(tmp_path / "log", *options):
        wait_until(lambda: is_listening(port), "the NAT relay serves metrics")
        scrape = Scrape(port)
    relay_names = {name for name in DOCUMENTED if name.startswith(("process_", "aspen_tls_", "aspen_relay_"))}
    assert scrape.check_documented() == relay_names - {"aspen_relay_connected"}


def test_leader_exports_follower_progress(cluster):
    cluster.wait_caught_up()
    leader = cluster.leader()
    port = leader.http_port
    for follower in cluster.followers():
        peer = str(follower.node_id)
        follower_scrape = Scrape(follower.http_port)
        wait_until(lambda peer=peer: Scrape(port)("aspen_raft_peer_lag_entries", peer=peer) == 0, "no lag")
        assert Scrape(port)("aspen_raft_peer_match_index", peer=peer) > 0
        assert follower_scrape.samples("aspen_raft_peer_match_index") == []
        assert follower_scrape("aspen_raft_leader_id") == leader.node_id
        assert follower_scrape("aspen_quic_connections", protocol="aspen-raft/1") > 0
    assert Scrape(port).check_documented()


# --- alerts and dashboard ---------------------------------------------------------------------


def queries() -> Iterator[tuple[str, list[str]]]:
    """Yield each PromQL query together with the labels that its annotation or legend uses."""
    for rule in RULES:
        yield rule["expr"], re.findall(r"\$labels\.(\w+)", json.dumps(rule["annotations"]))
    board = json.loads(DASHBOARD.read_text())
    for target in (target for panel in board["panels"] for target in panel.get("targets", [])):
        query = target["expr"].replace("$__rate_interval", "5m")
        yield query, re.findall(r"{{(\w+)}}", target["legendFormat"])
    for variable in board["templating"]["list"]:
        if expected := re.fullmatch(r"label_values\((.+), (\w+)\)", variable["query"]):
            yield expected[1], [expected[2]]


def walk(node) -> Iterator:
    yield node
    for name in ("expr", "lhs", "rhs", "args", "param", "vector_selector", "modifier", "matching"):
        found = getattr(node, name, None)
        for child in found if isinstance(found, list) else filter(None, [found]):
            yield from walk(child)


def test_alerts_and_dashboard_use_existing_series_and_labels():
    series = {"up": set(), "ALERTS": {"alertname", "alertstate"}}
    for name, (kind, labels) in DOCUMENTED.items():
        ends = {"_count": (), "_sum": (), "_bucket": ("le",)} if kind == "histogram" else {"": ()}
        series |= {name + end: {*labels, *more} for end, more in ends.items()}
    assert len(list(queries())) > 60
    for query, used in queries():
        parts = list(walk(promql_parser.parse(query)))
        selectors = [part for part in parts if isinstance(part, promql_parser.VectorSelector)]
        used += [label for part in parts for label in getattr(part, "labels", None) or ()]
        used += [matcher.name for selector in selectors for matcher in selector.matchers.matchers]
        assert selectors, query
        assert set(used) <= {"job", "instance"}.union(*(series[each.name] for each in selectors)), query


def test_dashboard_is_fresh_and_panels_do_not_overlap():
    script = runpy.run_path(str(DASHBOARD.with_name("dashboard.py")))
    assert DASHBOARD.read_text() == script["render"](), "run python deploy/grafana/dashboard.py"
    places = [panel["gridPos"] for panel in script["build_dashboard"]()["panels"]]
    squares = [(p["x"] + x, p["y"] + y) for p in places for x in range(p["w"]) for y in range(p["h"])]
    assert len(squares) == len(set(squares))


@pytest.mark.slow
def test_every_alert_is_valid_annotated_and_tested():
    groups = yaml.safe_load(ALERT_TESTS.read_text())["tests"]
    tests = [each for group in groups for each in group["promql_expr_test"]]
    fired = {sample["labels"] for test in tests for sample in test["exp_samples"]}
    for rule in RULES:
        assert f'{{alertname="{rule["alert"]}"}}' in fired
        assert rule["labels"]["severity"] in ("critical", "warning", "{{ $labels.severity }}")
        assert {"summary", "description"} <= set(rule["annotations"]), rule["alert"]
    subprocess.run([program("promtool"), "check", "rules", ALERTS], check=True)


@pytest.mark.slow
@pytest.mark.nightly
def test_every_alert_fires():
    subprocess.run([program("promtool"), "test", "rules", ALERT_TESTS], check=True)
