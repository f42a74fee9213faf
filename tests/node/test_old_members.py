"""Requests to an upgraded node while another member is still old, and addresses written for old clients."""

import logging

import pytest
from structlog.testing import capture_logs

from aspen.client import NodeClient
from aspen.client.plain import BlockingNodeClient, finish
from aspen.state.settings import SettingPut
from tests.support.http.powerdns_client import Api
from tests.support.http.powerdns_requests import TOKEN, ZONE
from tests.support.real_node import node_in_thread, url_of


@pytest.fixture
def running(tmp_path):
    with node_in_thread(tmp_path / "node", admin_token=TOKEN) as running:
        yield running


@pytest.fixture
def api(running, monkeypatch):
    """Return a client for a node whose settings say that member 9 keeps the cluster at level 6."""

    async def keep_settings(_updater):
        """Neither raise the level again, nor notice that member 9 doesn't exist."""

    monkeypatch.setattr("aspen.cluster.level.MemberSettingsUpdater.update", keep_settings)
    old_member = {"cluster-level/9": b"6", "member/9": b'{"name": "dns9", "version": "0.2.0"}'}
    for name, value in (old_member | {"cluster-level": b"6"}).items():
        running.run(running.node.cluster_proposer.propose(SettingPut(name, value)))
    gate = running.node.cluster_proposer.level_gate
    gate.update_level = None
    gate._level = 6  # A real level never falls, so the node caches it.
    return Api(url_of(running.node), running.node.dns.address)


def test_powerdns_zone_is_created_without_the_fields_that_need_the_level(api):
    fields = {"kind": "Master", "soa_edit_api": "EPOCH", "account": "ops"}
    with capture_logs() as logs:
        api.create(**fields)
        api.ok("PUT", ZONE, fields)
    assert api.zone().items() >= {"kind": "Native", "soa_edit_api": "", "account": ""}.items()
    created, modified = [entry["ignored"] for entry in logs if entry["event"] == "input_ignored"]
    assert created == modified
    assert {reason.partition(":")[0] for reason in created} == fields.keys()


@pytest.mark.parametrize(
    ("method", "path", "body"),
    [
        ("GET", "/v1/audit", None),
        ("GET", "/v1/queries/top", None),
        ("GET", "/v1/queries/watch", None),
        ("PUT", "/v1/tokens/reader", {"read": ["queries", "zone:*"]}),
        ("PUT", "/v1/grants/user:reader", {"read": ["queries"]}),
        ("GET", "/v1/notifications", None),
        ("POST", "/v1/notifications", {"url": "unread"}),
        ("POST", "/v1/revoked-secrets/verify", {"kind": "token", "name": "reader"}),
        ("PATCH", "/v1/config", {"set": {"rrl_rate": 5}}),
        ("PUT", "/v1/views/lan", {}),
        ("POST", "/v1/forwards", {"suffix": "ad", "servers": ["192.0.2.1"]}),
    ],
)
def test_level_error_names_the_old_member(api, method, path, body):
    error = api.send(method, path, body).json()
    assert error["error"] == "level_too_low"
    assert error["reason"].endswith("upgrade node 9 (dns9, 0.2.0) first")


def test_path_that_is_no_sub_path_is_ignored_with_a_warning(running, caplog, monkeypatch):
    monkeypatch.setattr(logging.getLogger("aspen.client"), "disabled", False)  # `aspen --json` disables it

    async def read(address):
        async with NodeClient(address, token=TOKEN) as client:
            assert [chunk async for chunk in client.parts("/openapi.json")]
            return (await client.kv_get("key")).value

    for path in ("/api/v1", "/health", "/ui/zones", "/v1/kv/key", "/v1/status", "/other"):
        address = url_of(running.node) + path
        finish(BlockingNodeClient(address, token=TOKEN).kv_put("key", path))
        assert running.run(read(address)) == path.encode()
        assert "is ignored, because the node is served without it" in caplog.text
        caplog.clear()
