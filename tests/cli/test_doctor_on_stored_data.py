"""Tests the findings of `aspen doctor` about zones and services, and that their hints remove them."""

import json
import shlex

import pytest
from structlog.testing import capture_logs

from aspen.operations.checks import CheckConfig
from aspen.operations.zone_data import ZoneSettings
from aspen.services.checks.store import CHECK_CONFIGS
from aspen.state.zones.commands import ZoneConfigure
from tests.support.cli.runner import aspen
from tests.support.node_handle import quiet_handle
from tests.support.real_node import node_in_thread, url_of

APEX = b"\x07example\x03com\x00"
SERVICE = "web.service.aspen.local."


@pytest.fixture
def server(tmp_path, monkeypatch):
    with capture_logs(), node_in_thread(tmp_path) as node_thread:
        server = node_thread.run(quiet_handle(node_thread.node))
        monkeypatch.setenv("ASPEN_ADDR", url_of(server.node))
        run("zone create example.com --ns ns1.example.net.")
        yield server


def run(line: str) -> str:
    return aspen(*shlex.split(line)).stdout


def messages() -> list[str]:
    findings = json.loads(aspen("doctor", "--json", code=None).stdout)["findings"]
    return [each["message"] for each in findings if each["topic"] in ("zones", "services")]


@pytest.mark.parametrize("kind", ["transfer", "update"])
def test_acl_with_only_exclusions(server, kind):
    stored = ZoneSettings(query_acl=("!10.0.0.9",), **{f"{kind}_acl": ("!10.0.0.9",)})
    server.run(server.propose(ZoneConfigure(APEX, stored)))
    assert messages() == [
        "a transfer or update ACL has only exclusions, so it admits nobody, in example.com."
    ]
    (finding,) = json.loads(run("zone check example.com --json"))["findings"]
    assert (finding["rule"], finding["setting"]) == ("only-exclusions", f"{kind}_acl")

    run(f"zone configure example.com --{kind}-acl 10.0.0.0/8 --{kind}-acl '!10.0.0.9'")
    assert messages() == []


def test_public_cname_to_a_service(server):
    run("zone create corp.internal --ns ns1.example.net.")
    run("zone create example.org --ns ns1.example.net. --query-acl 10.0.0.0/8")
    run("view set office --network 10.0.0.0/8")
    for name in ("app.corp.internal", "app.example.org", "app.example.com..office"):
        run(f"record set {name} CNAME {SERVICE}")
    run("record set other.example.com CNAME web.service.example.net.")
    assert messages() == []

    run(f"record set www.example.com CNAME {SERVICE.upper()}")
    (message,) = messages()
    assert message.endswith("only inside clients get: www.example.com.")

    run("record delete www.example.com CNAME")
    run(f"record set www.example.com ALIAS {SERVICE}")
    assert messages() == []


def test_service_with_checked_primaries_and_registered_instances(server):
    server.run(server.put("/v1/services/web/own", b'{"addresses":["127.0.0.2"]}'))
    server.run(server.propose(CHECK_CONFIGS.put("web", CheckConfig("tcp:9", backups=("127.0.0.1",)))))
    assert messages() == []

    server.run(server.propose(CHECK_CONFIGS.put("web", CheckConfig("tcp:9", ("127.0.0.1",)))))
    assert messages() == ["web has both checked primary addresses and registered instances"]

    run("service uncheck web")
    assert messages() == []
