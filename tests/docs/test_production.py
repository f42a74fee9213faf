"""Builds a cluster from the production guide's files, and then follows the guides that monitor and repair it.

The machines boot systemd. tests/packaging/test_deb_cluster.py builds the cluster with `aspen setup` instead.
"""

import json
import re
import shlex
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial

import pytest
import yaml
from playwright.sync_api import expect

from tests.support.cli.documented import block_with, blocks_for, fill_placeholders
from tests.support.e2e import browser
from tests.support.lab.lab import Host, in_namespace
from tests.support.packaging.booted import REPOSITORY, Machine, booted, install, skip_unless_systemd_boots
from tests.support.programs import require
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.nightly]

NODES = ("192.0.2.1", "192.0.2.2", "192.0.2.3")
CLIENT = "192.0.2.4"
REPLACEMENT = "192.0.2.5"
BACKUPS = "/var/backups/aspen"
SCRAPE_FASTER = ("sed -e", "sed -e s/15s/1s/ -e")
"""Shortens the scrape interval, because a rate needs two samples."""
AFTER_MAKE_INSTALL = ("/usr/share/aspen", "/usr/local/share/aspen")
METRIC_SELECTOR = re.compile(r"\b(?:aspen_\w+|process_\w+|up)\b(?:\{[^}]*\})?")
OF_OTHER_FEATURES = re.compile(
    r'aspen_(acme|dht|dns_resolver|dns_upstream|zones_presigned)_|aspen_problem|job="aspen-relay"'
)
"""Matches the series that need ACME, the DHT, forwarding, presigned zones, a problem or a NAT relay."""


@pytest.fixture
def site(lab, tmp_path) -> Iterator[tuple[list[Machine], Machine, Host]]:
    """Yield four servers and a client with Aspen installed, and the client's network namespace."""
    skip_unless_systemd_boots()
    require("prometheus")
    installed = tmp_path / "installed"
    install(installed)
    lan = lab.network("lan")
    hosts = [
        lab.host(f"host-{address}").plug(lan, f"{address}/24") for address in (*NODES, REPLACEMENT, CLIENT)
    ]
    with ExitStack() as stack:
        machines = []
        for host in hosts:
            work = tmp_path / f"boot-{host.address}"
            work.mkdir()
            machines.append(stack.enter_context(booted(work, installed, host.path)))
        *nodes, client = machines
        # A test machine runs in a chroot, in which Debian's unit can't create its user namespace.
        client.write("/etc/systemd/system/prometheus.service.d/chroot.conf", "[Service]\nPrivateUsers=no\n")
        client.systemctl("daemon-reload")
        yield nodes, client, hosts[-1]


def test_production_guide(request, site):
    (*nodes, replacement), client, client_host = site
    blocks = blocks_for(request)
    verify, tokens, collect, trust, monitor, query_up, secrets, settings, start = blocks[
        "how-to/production.md"
    ]
    first = nodes[0]

    first.block(secrets)
    for node, address in zip(nodes, NODES, strict=True):
        for name in ("aspen.env", "tls.key", "tls.crt"):
            copy(first, f"/etc/aspen/{name}", node, f"/etc/aspen/{name}")
        node.write("/etc/aspen/aspen.toml", settings.replace(f'host = "{NODES[0]}"', f'host = "{address}"'))
    assert not any("warning" in output for output in on_each(nodes, start))
    wait_consistent(first)
    verified = first.block(f"exec 2>&1\n{verify}")
    assert verified.count("in sync") == 3
    assert "0 problems" in verified

    first.block(f"touch -d '16 days ago' {BACKUPS}/aspen-20000101T030000Z.backup")
    first.block(f"touch -d '13 days ago' {BACKUPS}/aspen-20010101T030000Z.backup")
    on_each(nodes, "systemctl start aspen-backup.service")
    first.block(f"aspen cluster verify $(ls {BACKUPS}/*.backup | tail -n 1)")
    kept = first.block(f"ls {BACKUPS}")
    assert "aspen-2000" not in kept
    assert "aspen-2001" in kept
    assert first.show("aspen-backup.timer", "NextElapseUSecRealtime")

    prometheus_token, operator_token = (first.block(line) for line in tokens.splitlines())
    first.block(f"cd /root\n{collect}")
    copy(first, "/root/aspen.crt", client, "/root/aspen.crt")
    client.block(f"cd /root\n{trust}")
    monitor = monitor.replace(*AFTER_MAKE_INSTALL).replace(*SCRAPE_FASTER)
    client.block(fill_placeholders(monitor, prometheus_token=prometheus_token))
    web_token = first.block("aspen token create web --write keys:aspen/services/web/")
    first.block(block_with("services.md", "view set"))
    register_service(client, web_token, *blocks["how-to/services.md"])
    check_access_is_limited(first, client, web_token)

    def are_all_up() -> bool:
        result = client.run("sh", "-c", query_up)
        print(result.stdout, result.stderr)
        return result.stdout.count("=> 1 @") == 3

    wait_until(are_all_up, "Prometheus scrapes all three nodes", 60, 0.5)
    check_monitoring(first, client)
    in_namespace(client_host.namespace, partial(check_dashboard, operator_token))
    client.systemctl("stop prometheus.service")
    check_troubleshooting(first, client, operator_token, blocks["how-to/troubleshoot.md"])
    check_replacement(nodes, replacement, client, blocks["how-to/membership.md"])
    replacement.systemctl("stop aspen.service")
    check_restore(nodes, blocks["how-to/backup.md"])


def copy(source: Machine, path: str, target: Machine, target_path: str) -> None:
    target.write(target_path, source.do("cat", path) + "\n")


def on_each(machines: list[Machine], script: str) -> list[str]:
    """Run a script on all machines at once, because starting a node blocks until the others are up."""
    with ThreadPoolExecutor() as pool:
        return list(pool.map(lambda machine: machine.block(script), machines))


def wait_consistent(node: Machine) -> None:
    """A node serves DNS, and so reports readiness, before it has the leader's log or snapshot."""
    check = ("/usr/local/bin/aspen", "cluster", "check", "--timeout", "4")
    wait_until(lambda: node.run(*check).returncode == 0, "all nodes have the same state", 200, 0.2)


def register_service(client: Machine, token: str, write_variables: str, define: str) -> None:
    client.block("systemd-run python3 -m http.server --directory /tmp 80")
    client.block(fill_placeholders(write_variables, web_token=token))
    client.block(define)
    look_up = f"dig @{NODES[1]} web.service.aspen.example.com +short"
    wait_until(lambda: client.block(look_up) == CLIENT, "the service is in DNS", 60, 0.2)


def check_access_is_limited(node: Machine, client: Machine, web_token: str) -> None:
    remote = f"--addr https://{NODES[0]}:8443"
    assert "token is required" in client.block(f"! aspen cluster status {remote} 2>&1")
    assert "permission" in client.block(f"! aspen kv put other value {remote} --token {web_token} 2>&1")
    assert client.run("curl", f"http://{NODES[0]}:8080/healthz").returncode != 0
    as_nobody = "setpriv --reuid=nobody --regid=nogroup --clear-groups"
    assert "token is required" in node.block(f"! {as_nobody} aspen cluster status 2>&1")


def check_monitoring(node: Machine, client: Machine) -> None:
    """Every panel shows data, every alert has the series that it needs, and no alert is active."""
    node.block("aspen zone create example.com --ns ns1.example.net")
    node.block(f"aspen service check nodes {NODES[0]} --check tcp:8443")
    client.block(f"for _ in $(seq 300); do echo example.com SOA; done | dig @{NODES[0]} +short -f -")
    board = json.loads((REPOSITORY / "deploy/grafana/aspen.json").read_text())
    panels = [target["expr"] for panel in board["panels"] for target in panel.get("targets", ())]
    groups = yaml.safe_load((REPOSITORY / "deploy/prometheus/alerts.yml").read_text())["groups"]
    rules = [rule["expr"] for group in groups for rule in group["rules"]]
    selectors = {selector for rule in rules for selector in METRIC_SELECTOR.findall(rule)}
    needed = [selector for selector in sorted(selectors) if not OF_OTHER_FEATURES.search(selector)]
    empty = [*map(with_grafana_variables, panels), *needed]

    def have_data() -> bool:
        empty[:] = [query for query, result in zip(empty, evaluate(client, empty), strict=True) if not result]
        print(f"Queries without a result: {empty}")
        return not empty

    def is_quiet() -> bool:
        results = zip(rules, evaluate(client, rules), strict=True)
        active = [(rule[:80], result) for rule, result in results if result]
        print(f"Active alerts: {active}")
        return not active

    wait_until(have_data, "every query has a result", 60, 0.5)
    wait_until(is_quiet, "no alert is active", 60, 0.5)
    loaded = json.loads(client.do("curl", "--silent", "http://localhost:9090/api/v1/rules"))["data"]["groups"]
    assert [rule["health"] for group in loaded for rule in group["rules"]] == ["ok"] * len(rules)
    (targets,) = evaluate(client, ['up{job="aspen"}'])
    assert sorted(target["metric"]["instance"] for target in targets) == [f"{each}:8443" for each in NODES]


def with_grafana_variables(query: str) -> str:
    """Fill in the dashboard's variables, and drop the filter that hides idle NAT relays."""
    for variable, value in {"$job": "aspen", "$instance": ".*", "$__rate_interval": "1m"}.items():
        query = query.replace(variable, value)
    return query.removesuffix(" > 0")


def evaluate(client: Machine, queries: list[str]) -> list[list[dict]]:
    """Return the series that Prometheus finds for each query."""
    curl = "curl --silent --fail --write-out '\\n' http://localhost:9090/api/v1/query --data-urlencode"
    script = "\n".join(f"{curl} {shlex.quote(f'query={query}')}" for query in queries)
    return [json.loads(line)["data"]["result"] for line in client.block(script).splitlines()]


def check_dashboard(token: str) -> None:
    """Sign in from the client's network namespace, and find the queries, the members and the service."""
    url = f"https://{NODES[0]}:8443/"
    with browser.chromium() as chromium, browser.opened(chromium, url, ignore_https_errors=True) as page:
        browser.enter(page.get_by_label("Token", exact=True), token)
        browser.link(page.locator("#nav"), "Queries").click()
        browser.shows(page, "example.com")
        browser.link(page.locator("#nav"), "Cluster").click()
        for address in NODES[1:]:
            expect(page.locator(f'a[href="https://{address}:8443/ui/#/cluster"]')).to_be_visible()
        browser.link(page, "Services").click()
        browser.shows(page, f"{CLIENT}:80")


def check_troubleshooting(node: Machine, client: Machine, token: str, blocks: list[str]) -> None:
    doctor, explain, undo, trace, verify = blocks
    local, remote = fill_placeholders(doctor, token=token).splitlines()
    assert "0 problems" in node.block(f"exec 2>&1\n{local}")
    assert ") answers, version" in client.block(remote)
    node.block("aspen record set '*.example.com' A 192.0.2.9")
    assert block_with("troubleshoot.md", "matches the wildcard") in node.block(explain)
    look_up = f"dig @{NODES[0]} +short example.com NS"
    node.block("aspen zone delete example.com")
    wait_until(lambda: client.block(look_up) == "", "the zone is gone", 30, 0.2)
    node.block(undo)
    wait_until(lambda: "ns1.example.net" in client.block(look_up), "the zone is back", 30, 0.2)
    node.block(fill_placeholders(trace, token=token))
    assert node.block("aspen kv get colour") == "green"
    wait_until(lambda: "colour-1" in node.journal(), "the trace is in the log", 30, 0.2)
    wait_consistent(node)
    verified = node.block(f"exec 2>&1\n{verify}")
    assert ", ready\n" in verified
    assert verified.count("in sync") == 3


def check_replacement(nodes: list[Machine], replacement: Machine, client: Machine, blocks: list[str]) -> None:
    """A machine with a new address replaces the third node, which then rejoins as a spare."""
    remove, add, delete_data, verify = blocks
    first, _, failed = nodes

    def roles() -> list[str]:
        members = json.loads(first.block("aspen cluster status --json"))["members"]
        return sorted(member["role"] for member in members)

    failed.systemctl("stop aspen.service")
    wait_until(lambda: "\tdown\t" in first.block("aspen cluster status"), "the failure is noticed", 60, 0.5)
    first.block(remove)
    issue_ticket, join = add.splitlines()
    replacement.block(fill_placeholders(join, ticket=first.block(issue_ticket)))
    wait_until(lambda: roles() == ["voter"] * 3, "the new node is a voter", 60, 0.2)
    wait_consistent(first)
    assert replacement.block(verify).count("in sync") == 3
    assert "ns1.example.net" in client.block(f"dig @{REPLACEMENT} +short example.com NS")

    failed.block(delete_data)
    failed.systemctl("start aspen.service")
    wait_consistent(first)
    assert roles() == ["learner", "voter", "voter", "voter"]
    failed.systemctl("stop aspen.service")


def check_restore(nodes: list[Machine], blocks: list[str]) -> None:
    """After all nodes have lost their data, the cluster forms again from a nightly backup."""
    move_aside, restore, verify = blocks
    first, *others = nodes
    first.block("aspen kv put kept yes && systemctl start aspen-backup.service")
    newest = first.block(f"ls {BACKUPS}/*.backup").splitlines()[-1]
    on_each(nodes, move_aside)
    first.block(restore.replace(" aspen.backup ", f" {newest} "))
    for node in others:
        node.block("systemctl start aspen.service")
    wait_consistent(first)
    assert first.block(verify).count("in sync") == 3
    assert others[0].block("aspen kv get kept") == "yes"
