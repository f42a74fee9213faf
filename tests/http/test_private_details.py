"""Who learns of private data through tokens, dyndns2, health reports and metrics."""

import base64
from itertools import count

import pytest

from tests.support.dns.scripted_primary import scripted, small_zone
from tests.support.dns.split_zone import add_split_zone
from tests.support.http.http_fakes import Client
from tests.support.node_handle import NodeHandle, quiet_node

pytestmark = [pytest.mark.thorough, pytest.mark.both_loops]

ZONE = "/v1/zones/example.com"
VARIANT = f"{ZONE}..internal"
CHANGE = {"changes": [{"op": "set", "name": "new", "type": "TXT", "data": ["text"]}]}
ADMIN_TOKEN = "the-admin-token-of-these-tests"
TOKEN_NUMBERS = count()


@pytest.fixture
async def node(tmp_path):
    async with quiet_node(tmp_path) as node:
        await add_split_zone(node.node, ["10.0.0.0/8"])
        yield node


async def new_token(node: NodeHandle, **permissions) -> str:
    return (await node.send("PUT", f"/v1/tokens/t{next(TOKEN_NUMBERS)}", permissions)).json["token"]


@pytest.mark.parametrize("only", [[], ["new.example.com TXT"]])
async def test_zone_only_token_reaches_no_variant(node, only):
    token = await new_token(node, write=["zone-only:Example.com."], only=only)
    for status, *request in (
        (200, "GET", f"{ZONE}/export"),
        (200, "GET", "/v1/zones?for=www.example.com"),
        (200, "POST", f"{ZONE}/records", CHANGE),
        (403, "GET", f"{VARIANT}/export"),
        (403, "POST", f"{VARIANT}/records", CHANGE),
        (403, "PATCH", ZONE, {"settings": {"enabled": False}}),
        (403, "DELETE", ZONE),
    ):
        assert (await node.send(*request, Authorization=f"Bearer {token}")).status == status, request


@pytest.mark.parametrize("path", ["/v1/tokens/web", "/v1/grants/group:web"])
async def test_zone_only_needs_one_zone(node, path):
    for name in ("*", "", "example.com..internal"):
        assert (await node.send("PUT", path, {"read": [f"zone-only:{name}"]})).status == 400
    body = {"read": ["zone-only:example.com"]}
    assert (await node.send("PUT", path, body)).json["read"] == body["read"]


@pytest.mark.parametrize(
    ("resources", "suffix", "visible_in"),
    [
        (["zone:example.com..internal"], "", [VARIANT]),
        (["zone:example.com"], "..internal", [VARIANT]),
        (["zone-only:example.com"], "", [ZONE, VARIANT]),
        (["zone-only:example.com"], "..internal", []),
        (["zone:example.com"], "..missing", []),
        (["zone:example.com..internal", "zone:example.com..lab"], "", []),
    ],
)
async def test_dyndns_chooses_the_variant(node, resources, suffix, visible_in):
    token = await new_token(node, write=resources, only=["home.example.com A"])
    credentials = "Basic " + base64.b64encode(f"router:{token}".encode()).decode()
    path = f"/nic/update?hostname=home.example.com{suffix}&myip=10.0.0.9"
    words = [(await node.send("GET", path, Authorization=credentials)).body.split()[0] for _ in range(2)]
    assert words == ([b"good", b"nochg"] if visible_in else [b"nohost", b"nohost"])
    exports = {zone: (await node.send("GET", f"{zone}/export")).body for zone in (ZONE, VARIANT)}
    assert [zone for zone, text in exports.items() if b"10.0.0.9" in text] == visible_in


@pytest.mark.parametrize(
    ("settings", "resources", "is_named"),
    [
        ({}, ["packets"], False),
        ({}, ["cluster"], True),
        ({"query_acl": ["10.0.0.0/8"]}, ["cluster"], True),
        ({"views": ["internal"]}, ["cluster"], False),
        ({"views": ["internal"]}, ["cluster", "zone:ad.test"], True),
    ],
)
async def test_health_and_metrics_name_a_zone_to_its_readers(
    node, monkeypatch, settings, resources, is_named
):
    async with scripted(small_zone) as primary:
        await node.send("POST", "/v1/zones/ad.test/primaries", {"primaries": [primary], "settings": settings})
    monkeypatch.setattr("aspen.node.zones._overdue_at_ms", lambda _zone: 0)
    token = await new_token(node, read=resources)
    for path in ("/health", "/healthz", "/healthcheck", "/readyz", "/metrics"):
        assert b"ad.test" in (await node.send("GET", path)).body
        assert (
            b"ad.test" in (await node.send("GET", path, Authorization=f"Bearer {token}")).body
        ) == is_named
        for headers in ({"X_Forwarded_For": "192.0.2.7"}, {"Origin": "https://other.example"}):
            assert b"ad.test" not in (await node.send("GET", path, **headers)).body


async def test_public_listener_does_not_confirm_the_admin_token(tmp_path, monkeypatch):
    monkeypatch.setattr("aspen.base.limits.FILES_WARN_PERCENT", 0)
    async with quiet_node(tmp_path, admin_addr="127.0.0.1:0", admin_token=ADMIN_TOKEN) as node:
        for address, reason in (
            (node.address, b"`open_files` is degraded"),
            (node.admin_address, b"descriptors"),
        ):
            client = Client(address)
            assert reason in (await client.get("/healthz", Authorization=f"Bearer {ADMIN_TOKEN}")).body
            await client.close()
