"""The audit log: what it records, who may read it, and what it keeps when it is full."""

import json
from base64 import b64encode

import dns.asyncquery
import dns.update
import pytest

from aspen.api import AuditClient, ZoneClient
from aspen.client import NodeClient
from tests.support.waiting import eventually

pytestmark = [pytest.mark.thorough, pytest.mark.both_loops]

ZONE = "/v1/zones/example.com"
POWERDNS = "/api/v1/servers/localhost"
SECRET = b64encode(b"a secret that the log never shows").decode()


async def call(node, method: str, path: str, body: object = None, **headers: str):
    answer = await node.request(method, path, None if body is None else json.dumps(body).encode(), **headers)
    assert answer.status < 300, answer.body
    return answer.body and answer.json


async def entries(node, query: str = "", **headers: str) -> list[dict]:
    return (await call(node, "GET", f"/v1/audit?{query}", **headers))["entries"]


async def summaries(node, query: str = "", **headers: str) -> list[str]:
    """Return the summaries, oldest first."""
    return [entry["summary"] for entry in reversed(await entries(node, query, **headers))]


async def create_zone(node, name: str = "example.com") -> None:
    await call(node, "POST", "/v1/zones", {"name": name, "nameservers": ["ns.example.net."]})


async def set_address(node, name: str, address: str, zone: str = ZONE, **headers: str) -> None:
    change = {"op": "set", "name": name, "type": "A", "ttl": 300, "data": [address]}
    await call(node, "POST", f"{zone}/records", {"changes": [change]}, **headers)


async def bearer(node, name: str, **permissions: list[str]) -> dict[str, str]:
    return {
        "Authorization": "Bearer " + (await call(node, "PUT", f"/v1/tokens/{name}", permissions))["token"]
    }


async def send_update(node, name: str, address: str) -> None:
    update = dns.update.UpdateMessage("example.com.")
    update.add(name, 300, "A", address)
    host, port = node.node.dns_address
    assert (await dns.asyncquery.tcp(update, host, port=port, timeout=30)).rcode() == 0


@pytest.fixture
async def zone_node(empty_node):
    await create_zone(empty_node)
    return empty_node


async def test_record_change_has_author_and_diff(zone_node):
    deploy = await bearer(zone_node, "deploy", write=["zone:example.com"])
    await set_address(zone_node, "www", "192.0.2.1")
    await set_address(zone_node, "www", "192.0.2.2", **deploy)
    latest = (await entries(zone_node))[0]
    assert (latest["by"], latest["source"], latest["zone"]) == ("token deploy", "http", "example.com.")
    assert latest["removed"] == ["www.example.com. 300 IN A 192.0.2.1"]
    assert latest["added"] == ["www.example.com. 300 IN A 192.0.2.2"]


async def test_zone_entries_outlive_the_zone(zone_node):
    await call(zone_node, "DELETE", ZONE)
    assert await summaries(zone_node, "zone=example.com") == [
        "zone created (2 records)",
        "zone deleted (2 records)",
    ]


async def test_changes_without_effect_are_not_recorded(zone_node):
    await set_address(zone_node, "www", "192.0.2.1")
    before = await entries(zone_node)
    await set_address(zone_node, "www", "192.0.2.1")
    await set_address(zone_node, "www", "192.0.2.9", zone="/v1/dry-run/zones/example.com")
    assert (await zone_node.request("DELETE", "/v1/tokens/none")).status == 404
    await zone_node.put("/v1/kv/key", b"value")
    assert await entries(zone_node) == before


async def test_each_channel_is_named(zone_node):
    await ZoneClient(zone_node.node).configure("example.com", update_acl=("127.0.0.0/8",))
    await send_update(zone_node, "laptop", "192.0.2.7")
    await call(
        zone_node,
        "PUT",
        f"{POWERDNS}/zones/example.com./metadata/ALLOW-AXFR-FROM",
        {"metadata": ["192.0.2.0/24"]},
    )
    seen = [(entry["by"], entry["source"], entry["added"]) for entry in await entries(zone_node, "limit=3")]
    assert seen == [
        ("this machine", "powerdns", ["transfer_acl: 192.0.2.0/24"]),
        ("127.0.0.1", "update", ["laptop.example.com. 300 IN A 192.0.2.7"]),
        ("this process", "python", ["update_acl: 127.0.0.0/8"]),
    ]


async def test_alias_addresses_are_recorded_as_automatic(zone_node):
    await set_address(zone_node, "www", "192.0.2.1")
    alias = {"op": "set", "name": "@", "type": "ALIAS", "ttl": 300, "data": ["www"]}
    await call(zone_node, "POST", f"{ZONE}/records", {"changes": [alias]})
    await set_address(zone_node, "www", "192.0.2.2")
    query = "source=automatic&text=192.0.2.2"
    found = await eventually(lambda: entries(zone_node, query), "the ALIAS follows its target")
    assert (found[0]["by"], found[0]["added"]) == ("cluster", ["example.com. 300 IN A 192.0.2.2"])


async def test_cluster_settings_are_recorded(empty_node):
    await call(empty_node, "PUT", "/v1/tsig-keys/transfer", {"algorithm": "hmac-sha256"})
    await call(empty_node, "PUT", "/v1/views/internal", {"networks": ["10.0.0.0/8"]})
    await call(empty_node, "PUT", "/v1/zone-defaults", {"nameservers": ["ns.example.net."]})
    await call(empty_node, "POST", "/v1/zones/catalog.example/catalog", {"settings": {}})
    await call(empty_node, "DELETE", "/v1/tsig-keys/transfer")
    assert await summaries(empty_node, "kind=settings") == [
        "TSIG key transfer created",
        "view internal created",
        "default name servers created",
        "catalog created",
        "TSIG key transfer deleted",
    ]


async def test_setting_change_lists_only_differences(empty_node):
    await call(empty_node, "PUT", "/v1/views/internal", {"networks": ["10.0.0.0/8", "192.168.0.0/16"]})
    await call(empty_node, "PUT", "/v1/views/internal", {"networks": ["10.0.0.0/8", "172.16.0.0/12"]})
    latest = (await entries(empty_node))[0]
    assert (latest["removed"], latest["added"]) == (["networks: 192.168.0.0/16"], ["networks: 172.16.0.0/12"])


async def test_tokens_and_grants_are_recorded(empty_node):
    await bearer(empty_node, "deploy", write=["zone:example.com"])
    await call(empty_node, "PUT", "/v1/grants/group:ops", {"admin": True})
    await call(empty_node, "DELETE", "/v1/tokens/deploy")
    seen = [
        (entry["summary"], entry["removed"], entry["added"])
        for entry in await entries(empty_node, "kind=access")
    ]
    assert seen == [
        ("token deploy revoked", ["write: zone:example.com"], []),
        ("grant for group:ops created", [], ["admin: true"]),
        ("token deploy created", [], ["write: zone:example.com"]),
    ]


@pytest.mark.parametrize("name", ["example.com", "aspen.local"], ids=["zone", "pkarr origin"])
async def test_dnssec_actions_are_recorded(zone_node, name):
    path = f"/v1/zones/{name}/dnssec"
    await call(zone_node, "POST", path, {})
    await call(zone_node, "POST", path, {"step": "rollover"})
    await call(zone_node, "GET", f"{path}/keys?private=true")
    await call(zone_node, "DELETE", f"{path}?force=true")
    actions = {entry["action"] for entry in await entries(zone_node, f"kind=dnssec&by=machine&zone={name}")}
    assert actions >= {"signed", "keys_created", "rollover_started", "keys_exported", "unsigned"}


async def test_variant_changes_are_recorded(zone_node):
    await call(zone_node, "PUT", "/v1/views/internal", {"networks": ["10.0.0.0/8"]})
    await set_address(zone_node, "www", "192.0.2.1")
    await set_address(zone_node, "db", "10.0.0.5", zone=f"{ZONE}..internal")
    hide = {"op": "delete", "name": "www", "type": "A"}
    await call(zone_node, "POST", f"{ZONE}..internal/records", {"changes": [hide]})
    seen = [entry["added"] for entry in await entries(zone_node, "zone=example.com..internal")]
    assert seen == [["; hidden: www.example.com. A"], ["db.example.com. 300 IN A 10.0.0.5"]]
    assert len(await entries(zone_node, "zone=example.com")) == 4


async def test_deleted_zone_names_the_variant_of_an_alias(zone_node):
    await call(zone_node, "PUT", "/v1/views/internal", {})
    await set_address(zone_node, "www", "192.0.2.1")
    alias = {"op": "set", "name": "app", "type": "ALIAS", "ttl": 300, "data": ["www.example.com."]}
    await call(zone_node, "POST", f"{ZONE}..internal/records", {"changes": [alias]})
    await call(zone_node, "DELETE", ZONE)
    deletion = (await entries(zone_node, "kind=zone"))[0]
    assert deletion["removed"] == [
        "; in example.com..internal: app.example.com. 300 IN ALIAS www.example.com."
    ]
    assert "ALIAS" not in json.dumps(await call(zone_node, "GET", f"{ZONE}/history"))


async def test_log_stores_no_secret(nodes):
    node = await nodes.start(check_local=True)
    await create_zone(node)
    token = (await bearer(node, "deploy", read=["cluster"]))["Authorization"].partition(".")[2]
    await call(node, "PUT", "/v1/tsig-keys/transfer", {"algorithm": "hmac-sha256", "secret": SECRET})
    await call(node, "PUT", "/v1/tsig-keys/transfer?replace=true", {"algorithm": "hmac-sha256"})
    check = {"check": f"{node.url}/healthz?password=hunter2", "addresses": ["127.0.0.1"]}
    await call(node, "PUT", "/v1/checks/web", check)
    await call(node, "PUT", f"{POWERDNS}/zones/example.com./metadata/X-KEY", {"metadata": ["hunter2"]})
    await call(node, "POST", f"{ZONE}/dnssec", {})
    [key] = (await call(node, "GET", f"{ZONE}/dnssec/keys?private=true"))["keys"]
    ticket = (await call(node, "GET", "/cluster-ticket?signed=true"))["ticket"]
    log = json.dumps(await entries(node))
    for shown in ("secret: replaced", "/healthz?", "X-KEY", "signed ticket created"):
        assert shown in log
    for secret in (token, SECRET, "never shows", "hunter2", key["private_key"], ticket):
        assert secret not in log


@pytest.mark.parametrize(
    ("resource", "readable"),
    [
        ("zone:example.com", {"example.com.", "example.com..internal"}),
        ("zone:example.com..internal", {"example.com..internal"}),
        ("zone:*", {"example.com.", "example.com..internal", "example.org.", "view"}),
        ("cluster", {"member"}),
        ("keys:", set()),
    ],
)
async def test_reader_sees_only_what_it_may_read(zone_node, resource, readable):
    await create_zone(zone_node, "example.org")
    await call(zone_node, "PUT", "/v1/tsig-keys/transfer", {"algorithm": "hmac-sha256"})
    await call(zone_node, "PUT", "/v1/views/internal", {})
    await set_address(zone_node, "db", "10.0.0.5", zone=f"{ZONE}..internal")
    reader = await bearer(zone_node, "reader", read=[resource])
    assert {entry["zone"] or entry["topic"] for entry in await entries(zone_node, **reader)} == readable


async def test_filters_select_entries(zone_node):
    await set_address(zone_node, "a", "192.0.2.1", **await bearer(zone_node, "ci", write=["zone:*"]))
    await set_address(zone_node, "b", "192.0.2.10", **await bearer(zone_node, "ci-2", write=["zone:*"]))
    second, first = await entries(zone_node, "kind=records")
    for query, expected in {
        "by=CI": [first],
        "by=token+ci-2": [second],
        "text=192.0.2.1": [first],
        "text=B.Example": [second],
        "zone=example.org": [],
        "source=update": [],
        f"since_ms={first['at_ms']}&until_ms={second['at_ms'] + 1}": [second, first],
        f"since_ms={second['at_ms'] + 1}": [],
        f"until_ms={first['at_ms']}": [],
        f"before={second['number']}": [first],
    }.items():
        assert await entries(zone_node, f"kind=records&{query}") == expected, query


@pytest.mark.parametrize(
    "query", ["kind=keys", "zone=a..b..c", "text=", "by=", "limit=0", "since_ms=2&until_ms=1"]
)
async def test_invalid_filter_is_rejected(empty_node, query):
    assert (await empty_node.get(f"/v1/audit?{query}")).status == 400


async def test_clients_continue_a_search_that_ran_out_of_time(nodes):
    node = await nodes.start(AUDIT_SCAN_ENTRIES=2)
    await create_zone(node)
    for number in range(5):
        await set_address(node, "www", f"192.0.2.{number}")
    expected = [entry["number"] for entry in await entries(node, "kind=records")]
    nodes.limit(AUDIT_SCAN_MS=0)
    async with NodeClient(node.url) as remote:
        for client in (remote, AuditClient(node.node)):
            first = await client.audit(kind="records", limit=3)
            rest = await client.audit(kind="records", before=first.next_before)
            assert [entry.number for entry in first.entries + rest.entries] == expected
            assert rest.next_before is None


async def test_large_change_is_truncated(zone_node):
    changes = [
        {"op": "add", "name": f"h{number}", "type": "A", "data": ["192.0.2.1"]} for number in range(130)
    ]
    await call(zone_node, "POST", f"{ZONE}/records", {"changes": changes})
    latest = (await entries(zone_node))[0]
    assert (len(latest["added"]), latest["omitted"]) == (100, 30)


async def test_busy_clients_displace_only_their_own_entries(nodes):
    node = await nodes.start()
    await create_zone(node)
    await call(node, "PATCH", ZONE, {"settings": {"update_acl": ["127.0.0.0/8"]}})
    script = await bearer(node, "script", write=["zone:*"])
    await set_address(node, "www", "192.0.2.1")
    kept = await entries(node)
    for number in range(40):
        await send_update(node, f"laptop{number}", "192.0.2.7")
        await set_address(node, "ci", f"192.0.2.{number}", **script)
    nodes.limit(AUDIT_BYTES=4_000, AUDIT_TRIMMED_BYTES=3_000)
    node.node.leader_task_runner.wake()
    remaining = await eventually(
        lambda: entries(node), "the log is trimmed", until=lambda found: len(found) <= 40
    )
    assert remaining[-len(kept) :] == kept
    assert [entry["by"] for entry in remaining[:2]] == ["token script", "127.0.0.1"]
