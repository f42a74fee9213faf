"""A write to zones or settings that has an `Idempotency-Key` takes effect once."""

import asyncio
import json
from base64 import b64encode
from contextlib import contextmanager
from itertools import count

import pytest

from aspen.errors import NoLeader
from aspen.state.idempotency.commands import Idempotent
from tests.support.waiting import eventually

pytestmark = pytest.mark.thorough

ZONE = "/v1/zones/a.test"
POWERDNS = "/api/v1/servers/localhost"
ZONE_FILE = b"$TTL 300\n@ SOA ns1 h 1 7200 900 1209600 300\n@ NS ns1\nns1 A 192.0.2.1\n"
AUTOMATIC = {"Aspen_Automatic_Key": "true"}
NEW_ZONE = {"nameservers": ["ns.example.net."]}
RRSET = {"name": "p.a.test.", "type": "A", "ttl": 60, "changetype": "REPLACE"}


def setting(address, name="www", **more):
    return {"changes": [{"op": "set", "name": name, "type": "A", "data": [address], **more}]}


WRITES = [
    ("POST", "/v1/zones", {"name": "b.test", **NEW_ZONE}),
    ("PATCH", "/v1/zones/b.test", {"settings": {"default_ttl_s": 77}}),
    ("POST", "/v1/zones/c.test/copy?source=b.test", b""),
    ("DELETE", "/v1/zones/b.test", None),
    ("POST", "/v1/zones/d.test/import?replace=false", ZONE_FILE),
    ("POST", f"{ZONE}/records", setting("192.0.2.2", expected={"ttl": 0, "data": []})),
    ("POST", f"{ZONE}/paste", b"pasted A 192.0.2.3"),
    (
        "PATCH",
        f"{ZONE}/source",
        {"before": [], "after": [{"name": "s", "type": "TXT", "ttl": 5, "data": ["a"]}]},
    ),
    ("PUT", "/v1/views/inside", {"networks": ["10.0.0.0/8"]}),
    ("POST", f"{ZONE}..inside/records", setting("10.0.0.1")),
    ("POST", f"{ZONE}/dnssec", {}),
    ("POST", f"{ZONE}/records", setting("192.0.2.4", comments=[{"content": "signed"}])),
    ("POST", f"{ZONE}..inside/records", setting("10.0.0.2")),
    ("POST", "/v1/zones", {"name": "child.a.test", **NEW_ZONE}),
    ("DELETE", "/v1/zones/child.a.test", None),
    ("POST", f"{ZONE}/import", ZONE_FILE),
    ("POST", f"{ZONE}/dnssec", {"step": "rollover"}),
    ("DELETE", f"{ZONE}..inside", None),
    ("DELETE", "/v1/views/inside", None),
    ("PUT", "/v1/zone-defaults", NEW_ZONE),
    ("PUT", "/v1/tsig-keys/generated", {}),
    ("DELETE", "/v1/tsig-keys/generated", None),
    ("PUT", "/v1/grants/user:ann", {"read": ["cluster"]}),
    ("DELETE", "/v1/grants/user:ann", None),
    ("PATCH", "/v1/config", {"set": {"rrl_slip": 3}}),
    ("POST", "/v1/forwards", {"suffix": "corp.test", "servers": ["127.0.0.1:1"]}),
    ("POST", f"{POWERDNS}/zones", {"name": "p.test.", "kind": "Native", "dnssec": True, **NEW_ZONE}),
    ("POST", f"{POWERDNS}/zones", {"name": "p.test..new", "kind": "Native"}),
    ("PUT", f"{POWERDNS}/zones/p.test.", {"account": "ann"}),
    ("PATCH", f"{POWERDNS}/zones/a.test.", {"rrsets": [{**RRSET, "records": [{"content": "192.0.2.5"}]}]}),
    ("POST", f"{POWERDNS}/zones/d.test./cryptokeys", {"keytype": "csk", "active": True}),
    ("DELETE", "/v1/zones/d.test/dnssec?force=true", None),
    ("DELETE", f"{POWERDNS}/zones/p.test.", None),
    ("POST", f"{POWERDNS}/tsigkeys", {"name": "other", "algorithm": "hmac-sha256"}),
]


@pytest.fixture
async def node(nodes):
    node = await nodes.start()
    await node.node.leader_task_runner.stop()
    assert (await node.send("POST", f"{ZONE}/import", ZONE_FILE)).status == 200
    return node


async def edit(node, address, key=None, name="www", **headers):
    if key is not None:
        headers["Idempotency_Key"] = key
    return await node.send("POST", f"{ZONE}/records", setting(address, name), **headers)


async def served(node, name="www"):
    rrsets = (await node.get_json(f"{ZONE}/records?name={name}&type=A"))["records"]
    return [address for rrset in rrsets for address in rrset["data"]]


def stored_keys(node):
    store = node.node.store
    with store.read() as txn:
        return [bytes(row) for _, row in txn.cursor(db=store.tables["requests"])]


@contextmanager
def losing_responses(node, is_lost=True):
    """Leave each request as it would be if its node had died just before storing the response."""

    async def propose(command):
        if is_lost and isinstance(command, Idempotent):
            raise NoLeader("the node has died")
        return await node.propose(command)

    node.instead = propose
    yield
    node.instead = None


async def delayed(node, request):
    """Start a request, and hold its first proposal. Return a function that lets it end."""
    node.commands.clear()
    held = node.held = asyncio.Event()
    task = asyncio.create_task(request)
    await eventually(lambda: node.commands)
    node.held = None

    async def release():
        held.set()
        return await task

    return release


async def test_every_write_honors_the_key_or_says_why_not(node):
    paths = (await node.get_json("/openapi.json"))["paths"]
    for operation in node.node.http.router.handlers:
        if operation.method != "GET":
            assert operation.idempotency is not None, f"Declare `idempotency` for {operation.route}."
            parameters = paths[operation.path][operation.method.lower()].get("parameters", ())
            has_reason = isinstance(operation.idempotency.value, str)
            assert has_reason != any(each["name"] == "Idempotency-Key" for each in parameters)


@pytest.mark.parametrize("is_interrupted", [False, True])
async def test_repeat_changes_nothing_and_has_the_same_result(node, is_interrupted):
    for number, write in enumerate(WRITES):
        with losing_responses(node, is_interrupted):
            first = await node.send(*write, Idempotency_Key=str(number))
        assert first.status < 300, (write, first.body)
        assert "aspen-replayed" not in first.headers
        audit_log = await node.get_json("/v1/audit?limit=1")
        for _ in range(2):
            again = await node.send(*write, Idempotency_Key=str(number))
            assert (again.status, again.headers["aspen-replayed"]) == (first.status, "true"), write
            if is_interrupted and first.body:
                for field in ("serial", "changed", "name", "secret", "key", "key_tag"):
                    assert again.json.get(field) == first.json.get(field), (field, write)
            else:
                assert again.body == first.body, write
        assert await node.get_json("/v1/audit?limit=1") == audit_log, write


@pytest.mark.parametrize("is_signed", [False, True])
async def test_repeat_leaves_a_later_edit_alone(node, is_signed):
    if is_signed:
        await node.send("POST", f"{ZONE}/dnssec", {})
    for key, address, is_interrupted in (
        ("finished", "192.0.2.10", False),
        ("interrupted", "192.0.2.10", True),
        ("no change", "192.0.2.99", False),
    ):
        await edit(node, "192.0.2.99")
        with losing_responses(node, is_interrupted):
            first = await edit(node, address, key)
        await edit(node, "192.0.2.11")
        assert (await edit(node, address, key)).json == first.json
        assert await served(node) == ["192.0.2.11"]


async def test_delayed_attempt_has_no_effect(node):
    for write in (("POST", f"{ZONE}/records", setting("192.0.2.10")), ("POST", f"{ZONE}/import", ZONE_FILE)):
        release = await delayed(node, node.send(*write, Idempotency_Key=write[1]))
        repeat = await node.send(*write, Idempotency_Key=write[1])
        await edit(node, "192.0.2.11")
        assert (await release()).json == repeat.json
        assert await served(node) == ["192.0.2.11"]
    assert await node.get_json(f"{ZONE}/import") == {"imports": []}


async def test_delayed_attempt_stays_refused(node):
    release = await delayed(node, edit(node, "192.0.2.10", "key"))
    await node.send("DELETE", ZONE)
    assert (await edit(node, "192.0.2.10", "key")).status == 404
    await node.send("POST", f"{ZONE}/import", ZONE_FILE)
    assert (await release()).status == 404
    assert await served(node) == []


async def test_conflict_does_not_use_up_the_key(node):
    write = ("PATCH", ZONE, {"settings": {"default_ttl_s": 77}})
    release = await delayed(node, node.send(*write, Idempotency_Key="key"))
    await node.send("PATCH", ZONE, {"settings": {"rotate_addresses": True}})
    settings = (await release()).json["settings"]
    assert (settings["default_ttl_s"], settings["rotate_addresses"]) == (77, True)


async def test_queued_edits_of_a_signed_zone_keep_their_own_keys(node):
    await node.send("POST", f"{ZONE}/dnssec", {})
    keys = {f"host{number}": f"key{number}" if number % 4 < 2 else None for number in range(12)}
    with losing_responses(node):
        await asyncio.gather(*(edit(node, "192.0.2.10", key, name) for name, key in keys.items()))
    for name, key in keys.items():
        assert await served(node, name) == ["192.0.2.10"]
        await edit(node, "192.0.2.11", name=name)
        await edit(node, "192.0.2.10", key, name)
        assert await served(node, name) == ["192.0.2.11" if key else "192.0.2.10"]


async def test_repeat_completes_an_interrupted_operation(node):
    write = ("POST", "/v1/reverse-zones", {"network": "198.51.100.0/22", **NEW_ZONE})
    proposals = count()

    async def die_after_first(command):
        if next(proposals):
            raise NoLeader("the node has died")
        return await node.propose(command)

    node.instead = die_after_first
    assert (await node.send(*write, Idempotency_Key="key")).status == 503
    node.instead = None
    assert len((await node.get_json("/v1/zones"))["zones"]) == 2
    assert (await node.send(*write, Idempotency_Key="key")).status < 300
    assert len((await node.get_json("/v1/zones"))["zones"]) == 5


async def test_interrupted_undo_is_not_undone(node):
    await edit(node, "192.0.2.10")
    with losing_responses(node):
        await node.send("POST", f"{ZONE}/undo", {}, Idempotency_Key="key")
    again = await node.send("POST", f"{ZONE}/undo", {}, Idempotency_Key="key")
    assert again.error == (409, "already_applied")
    assert await served(node) == []


async def test_key_belongs_to_one_request_and_caller(node):
    token = (await node.send("PUT", "/v1/tokens/other", {"write": ["zone:*"]})).json["token"]
    await node.send("POST", f"{ZONE}/import", ZONE_FILE, Idempotency_Key="import")
    await edit(node, "192.0.2.10", "key")
    for response in (
        await edit(node, "192.0.2.11", "key"),
        await edit(node, "192.0.2.10", "key", Authorization=f"Bearer {token}"),
        await node.send("POST", f"{ZONE}/import", ZONE_FILE + b"b A 192.0.2.2\n", Idempotency_Key="import"),
    ):
        assert response.error == (409, "request_reused")
    assert (await node.send("PUT", "/v1/kv/k", b"v", Idempotency_Key="key")).status == 200


async def test_key_expires_in_an_idle_cluster(node, monkeypatch):
    await edit(node, "192.0.2.10", "key")
    monkeypatch.setattr("aspen.base.limits.format.KV_REQUEST_MS", 1)
    stored_at_ms = int.from_bytes(stored_keys(node)[0][:8], "big")
    await eventually(lambda: node.node.clock.wall_ms() > stored_at_ms + 1)
    assert (await edit(node, "192.0.2.11", "key")).status == 200


async def test_any_header_is_accepted(node):
    for key in ("k" * 1_000, '"quoted, with spaces"', "schlüssel"):
        first = await edit(node, "192.0.2.10", key)
        assert (first.status, (await edit(node, "192.0.2.10", key)).json) == (200, first.json)
    assert len(stored_keys(node)) == 3
    assert (await edit(node, "192.0.2.11", "")).status == 200
    assert len(stored_keys(node)) == 3


async def test_dry_runs_and_readers_store_no_key(node):
    token = (await node.send("PUT", "/v1/tokens/reader", {"read": ["zone:*"]})).json["token"]
    await node.send("POST", "/v1/dry-run/zones/a.test/records", setting("192.0.2.10"), Idempotency_Key="key")
    await node.send("DELETE", "/v1/checks/web?dry_run=true", Idempotency_Key="key")
    await node.send("DELETE", f"{POWERDNS}/zones/none.test.", Idempotency_Key="key", X_API_Key=token)
    assert stored_keys(node) == []


async def test_secrets_are_not_stored_with_the_key(node):
    for field, *write in (
        ("token", "PUT", "/v1/tokens/t", {"read": ["cluster"]}),
        ("secret", "PUT", "/v1/tsig-keys/a", {}),
        ("key", "POST", f"{POWERDNS}/tsigkeys", {"name": "b", "algorithm": "hmac-sha256"}),
        ("key", "PUT", f"{POWERDNS}/tsigkeys/b.", {"algorithm": "hmac-sha512"}),
    ):
        secret = (await node.send(*write, Idempotency_Key=write[1])).json[field]
        assert secret.encode() not in b"".join(stored_keys(node))


async def test_replayed_refusal_says_that_it_is_one(node):
    write = ("DELETE", "/v1/zones/absent.example")
    first = await node.send(*write, Idempotency_Key="key")
    repeat = await node.send(*write, Idempotency_Key="key")
    assert repeat.error == first.error == (404, "no_such_zone")
    assert repeat.json["reason"].startswith(first.json["reason"] + " (replayed")


async def test_long_refusal_is_shortened(node):
    write = ("POST", f"{ZONE}/import", ZONE_FILE + b"bad A not-an-address\n" * 50)
    first = await node.send(*write, Idempotency_Key="key")
    assert len(json.dumps(first.json)) > 4_096
    assert (await node.send(*write, Idempotency_Key="key")).error == first.error


async def test_automatic_keys_leave_room_for_others(node, nodes, monkeypatch):
    nodes.limit(AUTOMATIC_IDEMPOTENCY_KEYS=1)
    monkeypatch.setattr("aspen.base.limits.format.KV_REQUESTS", 2)
    assert (await edit(node, "192.0.2.1", "1", **AUTOMATIC)).status == 200
    assert (await edit(node, "192.0.2.2", "2", **AUTOMATIC)).error == (503, "too_many")
    assert (await node.send("PUT", "/v1/kv/k", b"", Idempotency_Key="2", **AUTOMATIC)).status == 503
    assert (await edit(node, "192.0.2.3", "3")).status == 200
    assert (await edit(node, "192.0.2.4", "4")).error == (503, "too_many")
    assert (await edit(node, "192.0.2.1", "1")).status == 200
    assert await served(node) == ["192.0.2.3"]
    monkeypatch.setattr("aspen.base.limits.format.KV_REQUEST_MS", 0)  # Expired keys take no room.
    assert (await edit(node, "192.0.2.5", "5", **AUTOMATIC)).status == 200


INCOMPLETE = (409, "possibly_incomplete")


async def interrupted(node, *write):
    """Send a write whose node dies right after the first change. Return a function that repeats it."""
    key_count = len(stored_keys(node))

    async def propose(command):
        if len(stored_keys(node)) > key_count:
            raise NoLeader("the node has died")
        return await node.propose(command)

    def send():
        return node.send(*write, Idempotency_Key=f"interrupted {key_count}")

    node.instead = propose
    response = await send()
    node.instead = None
    assert len(stored_keys(node)) > key_count
    assert response.status < 300 or response.status >= 500, response.body
    return send


async def test_repeated_drain_leaves_a_later_undrain_alone(node):
    path = "/v1/services/web/a"
    await node.send("PUT", path, {"addresses": ["192.0.2.1"]})
    drain = await interrupted(node, "PATCH", path, {"drained": True})
    undrain = await interrupted(node, "PATCH", path, {"drained": False})
    assert [(await undrain()).status, (await drain()).status] == [200, 200]
    assert (await node.send("PATCH", path, {"drained": False})).status == 404


async def test_repeated_replacement_tells_success_from_failure(node):
    lines = b"".join(b"host%d A 192.0.2.7\n" % number for number in range(100))
    for zone in "ab":
        await node.send("POST", f"/v1/zones/{zone}.test/import", ZONE_FILE + lines)
    change = {"old": "192.0.2.7", "new": "192.0.2.8"}
    reviewed = (await node.send("POST", "/v1/dry-run/replace-address", change)).json["zones"][0]
    write = ("POST", "/v1/replace-address", {**change, "expected": {reviewed["zone"]: reviewed["digest"]}})
    first = await node.send(*write, Idempotency_Key="key")
    assert [zone["status"] for zone in first.json["zones"]] == ["done", "skipped"]
    assert (await node.send(*write, Idempotency_Key="key")).error == INCOMPLETE
    repeat = await interrupted(node, "POST", "/v1/replace-address", change)
    assert (await repeat()).error == (409, "already_applied")


async def test_resumed_powerdns_put_leaves_later_changes_alone(node):
    path = f"{POWERDNS}/zones/a.test."
    repeat = await interrupted(node, "PUT", path, {"zone": ZONE_FILE.decode() + "www A 192.0.2.10\n"})
    await edit(node, "192.0.2.11")
    assert (await repeat()).status == 204
    assert await served(node) == ["192.0.2.11"]
    repeat = await interrupted(node, "PUT", path, {"account": "ann"})
    await node.send("PUT", path, {"account": "bob"})
    assert (await repeat()).status == 204
    assert (await node.get_json(f"{POWERDNS}/zones"))[0]["account"] == "bob"


async def test_resumed_folder_deletion_spares_newer_keys(node):
    await node.send("PUT", "/v1/kv/app/old", b"v")
    repeat = await interrupted(node, "POST", "/v1/folders/delete", {"prefix": b64encode(b"app/").decode()})
    await node.send("PUT", "/v1/kv/app/new", b"v")
    assert (await repeat()).json["changed"] == 1
    assert (await node.send("GET", "/v1/kv/app/new")).status == 200


async def test_resumed_request_stops_consuming(node, nodes):
    primary = await nodes.start()
    catalog = "/v1/zones/catalog.test"
    await primary.send("POST", f"{catalog}/catalog", {"settings": {"transfer_acl": ["127.0.0.1"]}})
    consumed = await node.send("POST", f"{catalog}/consumer", {"primaries": [primary.dns_host_port]})
    assert consumed.status < 300, consumed.body
    repeat = await interrupted(node, "DELETE", f"{catalog}/consumer")
    assert (await repeat()).status == 200


async def test_resumed_change_of_settings_protects_the_zone_from_undo(node):
    await node.send("POST", "/v1/zones", {"name": "b.test", **NEW_ZONE})
    repeat = await interrupted(node, "PATCH", "/v1/zones/b.test", {"settings": {"default_ttl_s": 77}})
    assert (await repeat()).status == 200
    assert b"reconfigured later" in (await node.send("POST", "/v1/zones/b.test/undo", {})).body


async def test_resumed_copy_inherits_nsec3(node):
    await node.send("POST", f"{ZONE}/dnssec", {"policy": {"denial": "nsec3"}})
    repeat = await interrupted(node, "POST", "/v1/zones/b.test/copy?source=a.test", b"")
    assert (await repeat()).status < 300
    assert (await node.send("POST", "/v1/zones/b.test/dnssec", {})).json["denial"] == "nsec3"


async def test_resumed_folder_copy_writes_no_key_twice(node, monkeypatch):
    monkeypatch.setattr("aspen.base.limits.KV_BATCH_KEYS", 1)
    for name in "ab":
        await node.send("PUT", f"/v1/kv/app/{name}", b"old")
    body = {"prefix": b64encode(b"app/").decode(), "to": b64encode(b"new/").decode(), "overwrite": True}
    repeat = await interrupted(node, "POST", "/v1/folders/copy", body)
    for key in ("new/a", "app/b"):
        await node.send("PUT", f"/v1/kv/{key}", b"newer")
    assert (await repeat()).json["changed"] == 2
    for name, value in (("a", b"newer"), ("b", b"old")):
        assert (await node.get_json(f"/v1/kv/new/{name}"))["value"] == b64encode(value).decode()


async def test_resumed_change_adds_no_ptr_for_a_later_address(node):
    await node.send("POST", "/v1/reverse-zones", {"network": "192.0.2.0/24", **NEW_ZONE})
    await node.send("POST", f"{ZONE}/records", {**setting("192.0.2.10"), "ptr": True})
    repeat = await interrupted(node, "POST", f"{ZONE}/records", {**setting("192.0.2.11"), "ptr": True})
    await edit(node, "192.0.2.12")
    assert (await repeat()).status == 200
    assert (await node.get_json("/v1/zones/2.0.192.in-addr.arpa/records?type=PTR"))["records"] == []


async def test_step_that_a_later_change_prevents_is_reported(node):
    child = "/v1/zones/child.a.test"
    await node.send("POST", "/v1/zones", {"name": "child.a.test", **NEW_ZONE})
    for zone in (ZONE, child):
        await node.send("POST", f"{zone}/dnssec", {})
    await node.send("DELETE", child)
    restore = await interrupted(node, "POST", f"{child}/undo", {})
    await node.send("DELETE", f"{child}/dnssec?force=true")
    change = await interrupted(node, "POST", f"{ZONE}/records", {**setting("192.0.2.11"), "ptr": True})
    await node.send("DELETE", ZONE)
    for repeat, subject in ((restore, "delegation"), (change, "no zone")):
        for response in (await repeat(), await repeat()):
            assert response.error == INCOMPLETE
            assert subject in response.json["reason"]


async def test_large_continuation_fails_only_the_repeat(node, monkeypatch):
    monkeypatch.setattr("aspen.base.limits.REQUEST_CONTINUATION_BYTES", 1)
    repeat = await interrupted(node, "POST", f"{ZONE}/records", {**setting("192.0.2.11"), "ptr": True})
    assert await served(node) == ["192.0.2.11"]
    assert (await repeat()).error == INCOMPLETE


async def test_abandoned_requests_leave_room_only_for_small_continuations(node, monkeypatch):
    def change(address, name_count):
        changes = [setting(address, f"{number:060}")["changes"][0] for number in range(name_count)]
        return "POST", f"{ZONE}/records", {"changes": changes, "ptr": True}

    monkeypatch.setattr("aspen.base.limits.IDEMPOTENCY_TABLE_BYTES", 8_192)
    await node.send(*change("192.0.2.10", 100))
    large = await interrupted(node, *change("192.0.2.11", 100))
    excess = await interrupted(node, *change("192.0.2.12", 100))
    small = await interrupted(node, *change("192.0.2.13", 1))
    assert sum(len(row) > 4_096 for row in stored_keys(node)) == 1
    assert (await excess()).error == INCOMPLETE
    for repeat in (small, large):
        assert (await repeat()).status == 200


async def test_continuation_is_not_written_again_for_each_zone(node, monkeypatch):
    monkeypatch.setattr("aspen.base.limits.format.REQUEST_REFRESH_MS", 600_000)
    for zone in "bcd":
        await node.send("POST", f"/v1/zones/{zone}.test/import", ZONE_FILE)
    rows = []

    async def propose(command):
        rows.extend(stored_keys(node))
        return await node.propose(command)

    node.instead = propose
    body = {"old": "192.0.2.1", "new": "192.0.2.2", "ptr": True}
    assert (await node.send("POST", "/v1/replace-address", body, Idempotency_Key="key")).status == 200
    assert len(rows) >= 4
    assert len(set(rows)) == 1  # A row starts with the time when it was written.


async def test_resumed_removal_of_a_check_leaves_a_later_drain_alone(nodes):
    node = await nodes.start(check_local=True)
    async with await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0) as server:
        config = {"check": f"tcp:{server.sockets[0].getsockname()[1]}", "addresses": ["127.0.0.1"]}
        instance = "/v1/services/web/127-0-0-1"

        async def check_and_drain():
            assert (await node.send("PUT", "/v1/checks/web", config)).status < 300
            await node.send("GET", "/v1/checks/web?wait_ms=9000")
            assert (await node.send("PATCH", instance, {"drained": True})).status == 200

        await check_and_drain()
        with losing_responses(node):
            await node.send("DELETE", "/v1/checks/web", Idempotency_Key="key")
        await check_and_drain()
        assert (await node.send("DELETE", "/v1/checks/web", Idempotency_Key="key")).status == 200
        assert (await node.get_json("/v1/checks/web"))["addresses"][0]["drained"]


async def test_repeat_does_not_return_a_later_secret(node):
    for name, *write in (
        ("a", "PUT", "/v1/tsig-keys/a", {}),
        ("b", "POST", f"{POWERDNS}/tsigkeys", {"name": "b", "algorithm": "hmac-sha256"}),
        ("b", "PUT", f"{POWERDNS}/tsigkeys/b.", {"algorithm": "hmac-sha512"}),
    ):
        assert (await node.send(*write, Idempotency_Key=write[1])).status < 300
        await node.send("PUT", f"/v1/tsig-keys/{name}?replace=true", {})
        assert (await node.send(*write, Idempotency_Key=write[1])).status == 409
