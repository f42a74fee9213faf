"""Every kind of problem fires one of the supplied alerts."""

import json
import re
import subprocess

import dns.message
import dns.query
import pytest
import yaml

from aspen.cluster.health.codes import CODES
from tests.support import REPOSITORY
from tests.support.cli.runner import aspen
from tests.support.e2e.clients import HOST, http_request
from tests.support.e2e.ports import free_port
from tests.support.programs import needs, program
from tests.support.real_node import node_in_thread, url_of
from tests.support.waiting import wait_until

ALERTS = REPOSITORY / "deploy/prometheus/alerts.yml"
SHORT_LIVED_ZONE = "$TTL 300\n@ SOA ns1 h 1 1 1 3 300\n@ NS ns1\nns1 A 192.0.2.1\n"


def test_every_code_fires_with_its_severity(tmp_path):
    labels = [f'code="{code.name}", severity="{code.severity}"' for code in CODES.values()]
    healthy = ['up{job="aspen"}', 'aspen_raft_role{job="aspen", role="leader"}']
    problems = [f'aspen_problem{{job="aspen", {each}}}' for each in labels]
    query = {
        "expr": 'count by (code, severity) (ALERTS{alertstate="firing"})',
        "eval_time": "3m",
        "exp_samples": [{"labels": f"{{{each}}}", "value": 1} for each in labels],
    }
    test = {
        "interval": "1m",
        "input_series": [{"series": series, "values": "1x5"} for series in healthy + problems],
        "promql_expr_test": [query],
    }
    file = tmp_path / "test.yml"
    file.write_text(yaml.safe_dump({"rule_files": [str(ALERTS)], "tests": [test]}))
    subprocess.run([program("promtool"), "test", "rules", file], check=True)


def test_rules_name_only_codes_and_alerts_that_exist():
    text = ALERTS.read_text()
    for label, known in (("code", CODES), ("alertname", re.findall(r"- alert: (\w+)", text))):
        assert set("|".join(re.findall(rf'\{{{label}=~?"([^"]+)"', text)).split("|")) <= set(known)


@pytest.mark.slow
@needs("prometheus")
def test_prometheus_fires_for_an_expired_zone_and_a_dead_forwarding_rule(tmp_path):
    settings = {"workers": 0, "forward_for": [HOST], "resolvers": [f"{HOST}:{free_port()}"]}
    with node_in_thread(tmp_path / "node", dns=settings) as running:
        node = running.node
        on_node = ("--addr", url_of(node))
        with node_in_thread(tmp_path / "primary", dns={"workers": 0}) as primary:
            on_primary = ("--addr", url_of(primary.node))
            aspen("zone", "import", "a.test", "-", *on_primary, stdin=SHORT_LIVED_ZONE)
            aspen("zone", "configure", "a.test", "--transfer-acl", HOST, *on_primary)
            aspen(
                "zone", "secondary", "a.test", "--primary", f"{HOST}:{primary.node.dns.address[1]}", *on_node
            )
        aspen("forward", "set", "corp.test", "--to", f"{HOST}:{free_port()}", *on_node)
        token = json.loads(
            aspen("token", "create", "scraper", "--read", "cluster", "--json", *on_node).stdout
        )

        job = {
            "job_name": "aspen",
            "authorization": {"credentials": token["token"]},
            "static_configs": [{"targets": ["{}:{}".format(*node.http.address)]}],
        }
        config = {
            "global": {"scrape_interval": "2s", "evaluation_interval": "1s"},
            "rule_files": ["alerts.yml"],
            "scrape_configs": [job],
        }
        (tmp_path / "prometheus.yml").write_text(yaml.safe_dump(config))
        (tmp_path / "alerts.yml").write_text(ALERTS.read_text().replace("for: 2m", "for: 2s"))
        port = free_port()

        def both_fire():
            dns.query.tcp(dns.message.make_query("dc.corp.test", "A"), HOST, 30, node.dns.address[1])
            try:
                alerts = http_request(port, "GET", "/api/v1/alerts").json["data"]["alerts"]
            except OSError, ValueError:  # Prometheus is still starting.
                return False
            firing = {alert["labels"].get("code") for alert in alerts if alert["state"] == "firing"}
            return {"zone_expired", "forward_rule_down"} <= firing

        command = ["prometheus", "--config.file=prometheus.yml", f"--web.listen-address={HOST}:{port}"]
        with subprocess.Popen([*command, "--storage.tsdb.path=data"], cwd=tmp_path) as prometheus:
            try:
                wait_until(both_fire, "both alerts fire", 120, 0.5)
            finally:
                prometheus.kill()
