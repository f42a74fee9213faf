"""Tests tokens with limited permissions, and TSIG keys that may change only some names."""

import base64
import http.client
import os
import secrets
from collections.abc import Callable
from contextlib import closing, suppress
from typing import Any

import dns.query
import dns.rcode
import dns.tsigkeyring
import dns.update
import pytest

from tests.support.e2e.clients import HOST, Answer
from tests.support.e2e.cluster import NodeProcess, wait_settled
from tests.support.e2e.forked import run_aspen
from tests.support.waiting import wait_until

ADMIN = "admin-token-of-this-test"


@pytest.fixture(scope="module")
def guarded_node(tmp_path_factory):
    node = NodeProcess(1, tmp_path_factory.mktemp("tokens") / "node")
    node.init = True
    node.settings = {"ASPEN_ADMIN_TOKEN": ADMIN}
    with node:
        wait_settled(node)
        for zone in ("one.test", "sub.one.test", "KK.test", "two.test"):
            created = ask(node, ADMIN, "POST", "/v1/zones", {"name": zone, "nameservers": ["ns.example."]})
            assert created.status == 201, created.body
        yield node


def ask(node: NodeProcess, token: str, method: str, path: str, body: Any = None) -> Answer:
    return node.request(method, path, body, {"Authorization": f"Bearer {token}"})


def create(node: NodeProcess, name: str, **permissions: Any) -> str:
    created = ask(node, ADMIN, "PUT", f"/v1/tokens/{name}", permissions)
    assert created.status == 201, created.body
    return str(created.json["token"])


RECORD = {"changes": [{"op": "set", "name": "www", "type": "A", "data": ["192.0.2.1"], "ttl": 60}]}
INSIDE, OUTSIDE = ({"key": base64.b64encode(key).decode(), "value": ""} for key in (b"app/b", b"b"))
ONE = "/zones/one.test"
ALL_ZONES = ["zone:*"]
REFUSED = (403, "no_right")


@pytest.fixture
def token_with(guarded_node):
    """Return a factory that creates a token and returns a function reporting which requests it allows."""

    def token_with(**permissions: list[str]) -> Callable[..., list[bool]]:
        token = create(guarded_node, secrets.token_hex(4), **permissions)

        def allows(method: str, start: str, *suffixes: Any) -> list[bool]:
            """Return whether each request is allowed. Each of `suffixes` is a path suffix or a
            request body.
            """
            requests = [
                (start + end, None) if isinstance(end, str) else (start, end) for end in suffixes or [""]
            ]
            answers = [ask(guarded_node, token, method, f"/v1{path}", body) for path, body in requests]
            assert {(one.status, one.json["error"]) for one in answers if one.status >= 300} <= {REFUSED}
            return [answer.status < 300 for answer in answers]

        return allows

    return token_with


def test_key_permissions(token_with):
    reader = token_with(read=["keys:app/"])
    writer = token_with(write=["keys:app/"])
    assert writer("PUT", "/kv/", "app%2Fa", "other") + reader("PUT", "/kv/app%2Fa") == [True, False, False]
    assert reader("GET", "/kv", "?prefix=app%2F", "?prefix=app", "") == [True, False, False]
    assert reader("GET", "/kv?start=app%2Fa", "&end=app%2Fz", "") == [True, False]
    assert writer("DELETE", "/kv?prefix=", "app%2Fx", "") == [True, False]
    assert writer("POST", "/kv", {"pairs": [INSIDE]}, {"pairs": [OUTSIDE]}) == [True, False]
    steps = INSIDE | {"op": "put"}, OUTSIDE | {"op": "put"}, {"op": "get", "key": OUTSIDE["key"]}
    assert writer("POST", "/txn", *({"success": [step]} for step in steps)) == [True, False, False]
    assert token_with(write=["keys:app/"], read=["keys:"])("POST", "/txn", {"success": [steps[2]]}) == [True]
    assert token_with(write=["keys:"])("GET", "/", "kv", "zones") == [True, False]
    web = token_with(write=["keys:aspen/services/web/"])
    assert web("GET", "/services", "/web", "/db", "") == [True, False, False]


def test_zone_permissions(guarded_node, token_with):
    reader = token_with(read=["zone:one.test"])
    writer = token_with(write=["zone:One.Test."])
    for zone, allowed in (("one.test", True), ("ONE.test.", True), ("two.test", False)):
        assert writer("POST", f"/zones/{zone}/records", RECORD) == [allowed]
    assert reader("POST", f"{ONE}/records", RECORD) == [False]
    assert writer("POST", ONE, "/import?from=127.0.0.1:1", "/catalog") == [False, False]
    assert writer("POST", f"{ONE}/primaries", {"primaries": []}) == [False]
    assert writer("POST", ONE, "/consumer", "/consumer/removals") == [False, False]
    assert reader("POST", ONE, "/retransfer") == [False]
    assert writer("GET", f"{ONE}/dnssec/keys", "", "?private=true") == [True, False]
    assert reader("GET", "/zones", "/one.test/export", "", "?for=www.two.test") == [True, False, False]
    assert token_with(read=ALL_ZONES)("GET", "/zones") == [True]
    same = "KK.test", "kk.test.", r"\107\107.test", "%6Bk.test"
    kelvin = "%E2%84%AAk.test", "k%E2%84%AA.test"  # KELVIN SIGN does not match "k" in DNS
    assert token_with(read=["zone:kk.TEST."])("GET", "/zones/", *same, *kelvin) == 4 * [True] + 2 * [False]
    token = create(guarded_node, "one", read=["zone:one.test"])
    names = "one", "nowhere", "sub.one"
    found, nowhere, below = (
        ask(guarded_node, token, "GET", f"/v1/zones?for=www.{name}.test").json for name in names
    )
    assert ([zone["name"] for zone in found["zones"]], nowhere["zones"]) == (["one.test."], [])
    assert (below["error"], "zone:sub.one.test" in below["reason"]) == ("no_right", True)


def test_notify_and_catalog_changes_require_access_to_all_zones(guarded_node, token_with):
    """Both reach beyond one zone.

    A NOTIFY can be sent to any address and signed with any key. The catalog's settings are the defaults of
    other zones, and secondaries drop the zones that it doesn't list.
    """
    some = token_with(write=["zone:two.test", "zone:catalog.test"])
    every = token_with(write=ALL_ZONES)
    notify = {"settings": {"notify": ["127.0.0.1:9#some-key"]}}
    other = {"settings": {"default_ttl_s": 60}}
    assert some("PATCH", "/zones/two.test", notify, other) == [False, True]
    assert every("PATCH", "/zones/two.test", notify) == [True]
    assert ask(guarded_node, ADMIN, "POST", "/v1/zones/catalog.test/catalog", {"settings": {}}).status == 201
    record = {"op": "add", "name": "x.zones", "type": "PTR", "data": ["x.test."]}
    for request in (
        ("PATCH", "/zones/Catalog.test", {"settings": {"transfer_acl": ["127.0.0.0/8"]}}),
        ("POST", "/zones/Catalog.test/records", {"changes": [record]}),
        ("DELETE", "/zones/Catalog.test"),
    ):
        assert some(*request) + some("GET", "/zones/catalog.test") + every(*request) == [False, True, True]


def test_other_permissions_and_admin_only_routes(token_with):
    assert token_with(read=["packets"])("GET", "/packets/denied") == [True]
    assert token_with(read=["cluster"])("GET", "/cluster/status") == [True]
    everything = token_with(write=["cluster", "packets", "zone:*", "keys:"])
    assert not any(everything("GET", "/", "tokens", "tsig-keys", "cluster/backup"))


def test_zone_names_in_permissions_are_normalized(guarded_node):
    environment = {**os.environ, "ASPEN_ADDR": guarded_node.addr, "ASPEN_ADMIN_TOKEN": ADMIN}
    typed = ("zone:Bücher.test", "zone:192.0.2.0/24", "zone:*", "keys:app/")
    options = [word for each in typed for word in ("--write", each)]
    run_aspen("token", "create", "typed", *options, environment=environment, check=True)
    shown = {each["name"]: each for each in ask(guarded_node, ADMIN, "GET", "/v1/tokens").json["tokens"]}[
        "typed"
    ]
    assert shown["write"] == ["zone:xn--bcher-kva.test", "zone:2.0.192.in-addr.arpa", "zone:*", "keys:app/"]
    for wrong in ("zone:*.one.test", "zone:one.test,two.test", "keys:app/*"):
        refused = run_aspen("token", "create", "wrong", "--write", wrong, environment=environment)
        assert (refused.returncode, "Invalid value for '--write'" in refused.stderr) == (2, True), wrong


def test_a_revoked_token_ends_its_watch(guarded_node):
    token = create(guarded_node, "watcher", read=["keys:w/"])
    with closing(http.client.HTTPConnection(HOST, guarded_node.http_port, timeout=10)) as connection:
        connection.request("GET", "/v1/watch?prefix=w%2F", headers={"Authorization": f"Bearer {token}"})
        with connection.getresponse() as stream:
            assert (stream.status, ask(guarded_node, ADMIN, "DELETE", "/v1/tokens/watcher").status) == (
                200,
                200,
            )
            with suppress(http.client.HTTPException, ConnectionError):
                stream.read()  # times out unless the stream ends before the next heartbeat
    assert ask(guarded_node, token, "GET", "/v1/kv?prefix=w%2F").status == 401
    assert ask(guarded_node, ADMIN, "DELETE", "/v1/tokens/watcher").status == 404


def test_tokens_are_listed_without_their_secrets(guarded_node):
    token = create(guarded_node, "listed", write=["cluster"], read=["packets"], expires_in_s=60)
    listed = ask(guarded_node, ADMIN, "GET", "/v1/tokens")
    (shown,) = [each for each in listed.json["tokens"] if each["name"] == "listed"]
    assert (shown["read"], shown["expires_s"]) == (["packets"], shown["created_s"] + 60)
    assert token.partition(".")[2].encode() not in listed.body
    assert ask(guarded_node, ADMIN, "PUT", "/v1/tokens/listed", {"read": ["cluster"]}).status == 409
    assert ask(guarded_node, token[:-1] + "x" * 2, "GET", "/metrics").status == 401
    assert (
        ask(guarded_node, create(guarded_node, "metrics", read=["cluster"]), "GET", "/metrics").status == 200
    )
    assert ask(guarded_node, token, "GET", "/cluster-ticket").status == 403
    for wrong in ({"read": ["zones:x"]}, {}, {"reads": ["cluster"]}, {"read": ["zone:a..b.c"]}):
        assert (refused := ask(guarded_node, ADMIN, "PUT", "/v1/tokens/wrong", wrong)).status == 400
    assert "b.c" in refused.json["reason"]
    assert ask(guarded_node, ADMIN, "PUT", "/v1/tokens/No.Name", {"read": ["cluster"]}).status == 400


def test_tsig_key_is_limited_by_its_update_rules(guarded_node):
    only = ["_acme-challenge.* TXT", "*.dyn.one.test A,AAAA"]
    added = ask(guarded_node, ADMIN, "PUT", "/v1/tsig-keys/certbot", {"only": only})
    assert added.status == 201, added.body
    assert ask(guarded_node, ADMIN, "GET", "/v1/tsig-keys").json["keys"][0]["only"] == only
    change = {"settings": {"update_keys": ["certbot"]}}
    assert ask(guarded_node, ADMIN, "PATCH", "/v1/zones/one.test", change).status == 200
    ring = dns.tsigkeyring.from_text({"certbot.": added.json["secret"]})

    def update(*change: Any, delete: bool = False) -> int:
        message = dns.update.UpdateMessage("one.test", keyring=ring, keyalgorithm="hmac-sha256")
        message.delete(*change) if delete else message.add(*change)
        return dns.query.udp(message, HOST, port=guarded_node.dns_port, timeout=5).rcode()

    wait_until(lambda: update("_acme-challenge", 60, "TXT", "a") == dns.rcode.NOERROR, "the key is known")
    assert update("_acme-challenge.www", 60, "TXT", "a") == dns.rcode.NOERROR
    assert update("_acme-challenge", "TXT", delete=True) == dns.rcode.NOERROR
    assert update("a.dyn", 60, "A", "192.0.2.1") == dns.rcode.NOERROR
    for name, rtype in (("_acme-challenge", "A"), ("www", "TXT"), ("dyn", "A"), ("x_acme-challenge", "TXT")):
        assert update(name, 60, rtype, "192.0.2.1") == dns.rcode.REFUSED, name
    # The key may delete a whole name only if it may change every type that the name has.
    assert update("_acme-challenge.www", delete=True) == dns.rcode.NOERROR
    other_type = {"op": "add", "name": "a.dyn", "type": "TXT", "ttl": 60, "data": ["kept"]}
    assert (
        ask(guarded_node, ADMIN, "POST", "/v1/zones/one.test/records", {"changes": [other_type]}).status
        == 200
    )
    assert update("a.dyn", delete=True) == dns.rcode.REFUSED
    assert update("www", "A", delete=True) == dns.rcode.REFUSED
