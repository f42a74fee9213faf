"""Single sign-on: whose headers count, which permissions they give, and how a proxy's requests are read."""

import asyncio
import os
from contextlib import suppress

import pytest

from aspen.client import NodeClient
from aspen.config import SsoConfig
from aspen.errors import ClientError, ClientNotFound, ConfigError
from tests.support.http.http_fakes import Connection, get
from tests.support.real_node import COOKIE, config_of

pytestmark = [pytest.mark.thorough, pytest.mark.both_loops]

TOKEN = "a token that only tests know"
SELF = "/v1/tokens/self"
ALICE = {"Remote-User": "alice", "Remote-Groups": "staff, admins"}
ALICE_FIELDS = "Remote-User: alice\r\nRemote-Groups: admins\r\n"
ADMIN = {"Authorization": f"Bearer {TOKEN}"}


def sso(**changes) -> SsoConfig:
    usual = {"proxies": ["127.0.0.1"], "proxy_accounts": [str(os.geteuid())]}
    headers = {"user_header": "Remote-User", "groups_header": "Remote-Groups"}
    return SsoConfig(**usual | headers | changes)


async def grant(node, subject: str, **access) -> None:
    async with NodeClient(node.url, token=TOKEN) as client:
        await client.grant_put(subject, **access)


async def start(nodes, **settings):
    node = await nodes.start(**{"admin_token": TOKEN, "sso": sso()} | settings)
    await grant(node, "group:admins", admin=True)
    return node


@pytest.fixture
async def sso_node(nodes):
    return await start(nodes)


async def test_admin_group_has_full_access(sso_node):
    caller = (await sso_node.get(SELF, **ALICE)).json
    assert (caller["name"], caller["admin"], caller["user"]) == (
        "alice",
        True,
        {"groups": ["staff", "admins"]},
    )
    assert (await sso_node.get("/v1/tokens", **ALICE)).status == 200


async def test_user_has_the_union_of_their_grants(sso_node):
    await grant(sso_node, "user:bob", write=["keys:bob/"])
    await grant(sso_node, "group:/teams/wéb", read=["keys:web/"])
    bob = {"Remote-User": "bob", "Remote-Groups": "/teams/wéb,Admins"}
    assert (await sso_node.put("/v1/kv/bob/a", b"x", **bob)).status == 200
    assert (await sso_node.get("/v1/kv?prefix=web/", **bob)).status == 200
    denied = await sso_node.put("/v1/kv/web/a", b"x", **bob)
    assert denied.error == (403, "no_right")
    assert denied.json["reason"].startswith("the user bob may not write")


@pytest.mark.parametrize("name", ["nobody", "admins", "admin_token", "deploy"])
async def test_user_without_a_grant_has_no_access(sso_node, name):
    await sso_node.put("/v1/tokens/deploy", b'{"read": ["cluster"]}', **ADMIN)
    assert (await sso_node.get(SELF, Remote_User=name)).json["read"] == []
    for path in ("/v1/cluster/status", "/v1/zones", "/v1/kv", "/v1/grants", "/cluster-ticket"):
        assert (await sso_node.get(path, Remote_User=name)).error == (403, "no_right")


async def test_history_and_audit_log_name_the_user(sso_node):
    user = ALICE | {"Remote-User": "Zoë Müller"}
    await sso_node.post("/v1/zones", {"name": "example.com", "nameservers": ["ns.example.net."]}, **user)
    history = (await sso_node.get("/v1/zones/example.com/history", **ADMIN)).json
    assert history["changes"][0]["by"] == "user Zoë Müller"
    assert "user Zoë Müller" in (await sso_node.get("/v1/audit", **ADMIN)).body.decode()


async def test_audit_filter_matches_a_whole_email_address(sso_node):
    for name in ("bob@example.com", "jim.bob@example.com", "bob@example.com.au"):
        await sso_node.put(f"/v1/grants/user:{name}", b'{"admin": true}', **ALICE | {"Remote-User": name})
    page = (await sso_node.get("/v1/audit?by=bob@example.com", **ADMIN)).json
    assert [entry["by"] for entry in page["entries"]] == ["user bob@example.com"]


async def test_off_by_default(nodes):
    node = await start(nodes, sso=SsoConfig())
    assert (await node.get(SELF, **ALICE)).error == (401, "unauthorized")


async def test_headers_from_another_address_are_ignored(nodes):
    node = await start(nodes, trusted_proxies=["127.0.0.2"])
    connection = await Connection.open(node.address, local_addr=("127.0.0.2", 0))
    await connection.send(get(SELF, ALICE_FIELDS + "X-Forwarded-For: 127.0.0.1\r\n"))
    assert (await connection.response()).error == (401, "unauthorized")


async def test_headers_from_another_local_account_are_ignored(nodes):
    node = await start(nodes, sso=sso(proxy_accounts=[str(os.geteuid() + 1)]))
    assert (await node.get(SELF, **ALICE)).error == (401, "unauthorized")


async def test_headers_through_the_proxy_protocol_are_ignored(nodes):
    node = await nodes.start(admin_token=TOKEN, sso=sso(proxies=["192.0.2.1"]), proxy_from=["127.0.0.1"])
    tcp_over_ipv4 = b"\r\n\r\n\0\r\nQUIT\n\x21\x11\x00\x0c"
    addresses = bytes([192, 0, 2, 1, 127, 0, 0, 1]) + b"\x30\x39\x00\x50"
    response = await node.exchange(tcp_over_ipv4 + addresses + get(SELF, ALICE_FIELDS))
    assert response.error == (401, "unauthorized")


@pytest.mark.parametrize("headers", [{}, {"Remote-User": ""}, {"Remote-Groups": "admins"}])
async def test_request_without_a_user_needs_a_token(sso_node, headers):
    assert (await sso_node.get(SELF, **headers)).error == (401, "unauthorized")


@pytest.mark.parametrize(
    "fields",
    [
        ALICE_FIELDS.encode() + b"remote-user: bob\r\n",
        ALICE_FIELDS.encode() + b"Remote-Groups: staff\r\n",
        b"Remote-User: " + b"a" * 257 + b"\r\n",
        b"Remote-User: not \xff UTF-8\r\n",
        "Remote-User: \N{RIGHT-TO-LEFT OVERRIDE}ecila\r\n".encode(),
        b"Remote-User: alice\r\nRemote-Groups: " + b"a," * 1_001 + b"\r\n",
    ],
    ids=["two users", "two group lists", "long", "not UTF-8", "unprintable", "many groups"],
)
async def test_bad_headers_are_rejected(sso_node, fields):
    response = await sso_node.exchange(get(SELF).removesuffix(b"\r\n") + fields + b"\r\n")
    assert response.error == (400, "bad_sso_header")


async def test_token_overrides_the_user(sso_node):
    token = (await sso_node.put("/v1/tokens/small", b'{"read": ["packets"]}', **ADMIN)).json["token"]
    assert (await sso_node.get(SELF, Authorization=f"Bearer {token}", **ALICE)).json["name"] == "small"
    await sso_node.request("DELETE", "/v1/tokens/small", **ADMIN)
    assert (await sso_node.get(SELF, Authorization=f"Bearer {token}", **ALICE)).error == (401, "unauthorized")


async def test_bearer_token_of_the_proxy_is_ignored(sso_node):
    assert (await sso_node.get(SELF, Authorization="Bearer an.id.token", **ALICE)).json["name"] == "alice"


async def test_token_header_leaves_authorization_to_the_proxy(sso_node):
    basic = {"Authorization": "Basic dGVhbTp4"}
    assert (await sso_node.get(SELF, Aspen_Token=TOKEN, **basic)).status == 200
    assert (await sso_node.get(SELF, Aspen_Token="wrong", **basic, **ALICE)).error == (403, "unauthorized")


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({"Origin": "https://dns.example:8443", "Sec-Fetch-Site": "same-origin"}, 200),
        ({"Origin": "http://dns.example:8080", "X-Requested-With": "Aspen"}, 200),
        ({"Origin": "http://dns.example:8080"}, 403),
        ({"Origin": "https://dns.example", "Sec-Fetch-Site": "same-site", "X-Requested-With": "Aspen"}, 403),
        ({"Origin": "https://other.example"}, 403),
        ({"Origin": "null"}, 403),
    ],
)
async def test_origin_check_when_the_proxy_drops_the_port(sso_node, headers, status):
    assert (await sso_node.put("/v1/kv/a", b"x", Host="dns.example", **ALICE, **headers)).status == status


async def test_revoking_a_grant_ends_its_watches(nodes):
    nodes.limit(TOKEN_CHECK_S=0.01)
    node = await start(nodes)
    watch = await node.connect(get("/v1/watch", ALICE_FIELDS))
    assert await watch.reader.readline() == b"HTTP/1.1 200 OK\r\n"
    await node.request("DELETE", "/v1/grants/group:admins", **ADMIN)
    with suppress(ConnectionResetError):
        await asyncio.wait_for(watch.reader.read(), 30)


async def test_grants_are_replaced_listed_and_revoked(sso_node):
    async with NodeClient(sso_node.url, token=TOKEN) as client:
        await client.grant_put("group:admins", read=["zone:Example.COM."])
        assert await client.grants() == [
            {"subject": "group:admins", "read": ["zone:example.com"], "write": [], "admin": False}
        ]
        await client.grant_delete("group:admins")
        with pytest.raises(ClientNotFound):
            await client.grant_delete("group:admins")


@pytest.mark.parametrize(
    ("subject", "access", "message"),
    [
        ("alice", {"admin": True}, "use user:NAME or group:NAME"),
        ("user:a\nb", {"admin": True}, "printable UTF-8"),
        ("user:alice", {}, "a grant must give"),
        ("user:alice", {"admin": True, "read": ["cluster"]}, "can't be combined"),
        ("user:alice", {"read": ["zones"]}, "is not a resource"),
    ],
)
async def test_invalid_grants_are_rejected(sso_node, subject, access, message):
    with pytest.raises(ClientError, match=message):
        await grant(sso_node, subject, **access)


async def test_number_of_grants_is_limited(nodes):
    node = await start(nodes, SSO_GRANTS=1)
    await grant(node, "group:admins", read=["cluster"])
    with pytest.raises(ClientError, match="limit of 1 grants"):
        await grant(node, "user:bob", read=["cluster"])


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"admin_token": None}, "requires admin_token"),
        ({"sso": sso(proxies=[])}, "sso.proxies is empty"),
        ({"sso": sso(proxies=["0.0.0.0/0"])}, "would let anyone act as any user"),
        ({"sso": sso(proxies=["proxy.example"])}, "is not an address"),
        ({"sso": sso(proxy_accounts=[])}, "every local account can connect"),
        ({"sso": sso(proxy_accounts=["no-such-account"])}, "has no account"),
        ({"sso": sso(user_header=None)}, "requires sso.user_header"),
        ({"sso": sso(groups_header="Groups:")}, "is not a header name"),
        ({"sso": sso(sign_out_url="javascript:void(0)")}, "is not an http or https URL"),
    ],
)
def test_unsafe_settings_are_rejected(tmp_path, settings, message):
    config = config_of(tmp_path, node_id=1, cookie=COOKIE, **{"admin_token": TOKEN, "sso": sso()} | settings)
    with pytest.raises(ConfigError, match=message):
        config.validate()
