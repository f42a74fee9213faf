"""Tokens with limited rights, and TSIG keys that may change only some names."""

import base64
import http.client
import json
import os
import threading
from contextlib import suppress
from typing import Any

import dns.query
import dns.rcode
import dns.tsigkeyring
import dns.update
import pytest
from clients import HOST, Answer, http_request
from cluster import NodeProcess, running
from forked import run_aspen
from processes import wait_until

ADMIN = "admin-token-of-this-test"


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with running(tmp_path_factory.mktemp("tokens"), 1) as cluster:
        node = cluster.nodes[0]
        node.stop()
        node.settings["ASPEN_ADMIN_TOKEN"] = ADMIN
        node.start()
        wait_until(node.ready, "the node is ready", 30)
        for zone in ("one.test", "two.test"):
            created = ask(node, ADMIN, "POST", "/v1/zones", {"name": zone, "nameservers": ["ns.example."]})
            assert created.status == 201, created.body
        yield node


def ask(node: NodeProcess, token: str, method: str, path: str, body: Any = None) -> Answer:
    data = body if isinstance(body, bytes) or body is None else json.dumps(body).encode()
    return http_request(node.http_port, method, path, data, {"Authorization": f"Bearer {token}"})


def create(node: NodeProcess, name: str, **rights: Any) -> str:
    created = ask(node, ADMIN, "PUT", f"/v1/tokens/{name}", rights)
    assert created.status == 201, created.body
    return str(created.json["token"])


def encoded(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def batch(key: str) -> dict[str, Any]:
    return {"pairs": [{"key": encoded(key), "value": ""}]}


def txn(key: str, op: str = "put") -> dict[str, Any]:
    value = {"value": ""} if op == "put" else {}
    return {"success": [{"op": op, "key": encoded(key), **value}]}


RECORD = {"changes": [{"op": "set", "name": "www", "type": "A", "data": ["192.0.2.1"], "ttl": 60}]}
CASES = [
    # rights, method, path, body, whether it is allowed
    ({"write": ["zone:one.test"]}, "POST", "/v1/zones/one.test/import?from=127.0.0.1:1", None, False),
    ({"write": ["zone:one.test"]}, "POST", "/v1/zones/one.test/primaries", {"primaries": []}, False),
    ({"write": ["zone:one.test"]}, "POST", "/v1/zones/one.test/catalog", None, False),
    ({"write": ["keys:app/"]}, "PUT", "/v1/kv/app%2Fa", b"1", True),
    ({"write": ["keys:app/"]}, "PUT", "/v1/kv/other", b"1", False),
    ({"read": ["keys:app/"]}, "PUT", "/v1/kv/app%2Fa", b"1", False),
    ({"read": ["keys:app/"]}, "GET", "/v1/kv?prefix=app%2F", None, True),
    ({"read": ["keys:app/"]}, "GET", "/v1/kv?prefix=app", None, False),
    ({"read": ["keys:app/"]}, "GET", "/v1/kv?start=app%2Fa&end=app%2Fz", None, True),
    ({"read": ["keys:app/"]}, "GET", "/v1/kv?start=app%2Fa", None, False),
    ({"read": ["keys:app/"]}, "GET", "/v1/kv", None, False),
    ({"write": ["keys:app/"]}, "DELETE", "/v1/kv?prefix=app%2Fx", None, True),
    ({"write": ["keys:app/"]}, "DELETE", "/v1/kv?prefix=", None, False),
    ({"write": ["keys:app/"]}, "POST", "/v1/kv", batch("app/b"), True),
    ({"write": ["keys:app/"]}, "POST", "/v1/kv", batch("b"), False),
    ({"write": ["keys:app/"]}, "POST", "/v1/txn", txn("app/b"), True),
    ({"write": ["keys:app/"]}, "POST", "/v1/txn", txn("b"), False),
    ({"write": ["keys:app/"]}, "POST", "/v1/txn", txn("b", "get"), False),
    ({"write": ["keys:app/"], "read": ["keys:"]}, "POST", "/v1/txn", txn("b", "get"), True),
    ({"write": ["keys:"]}, "GET", "/v1/kv", None, True),
    ({"write": ["keys:"]}, "GET", "/v1/zones", None, False),
    ({"write": ["zone:one.test"]}, "POST", "/v1/zones/one.test/records", RECORD, True),
    ({"write": ["zone:One.Test."]}, "POST", "/v1/zones/ONE.test./records", RECORD, True),
    ({"write": ["zone:one.test"]}, "POST", "/v1/zones/two.test/records", RECORD, False),
    ({"read": ["zone:one.test"]}, "POST", "/v1/zones/one.test/records", RECORD, False),
    ({"read": ["zone:one.test"]}, "GET", "/v1/zones/one.test/export", None, True),
    ({"read": ["zone:one.test"]}, "GET", "/v1/zones?for=www.one.test", None, True),
    ({"read": ["zone:one.test"]}, "GET", "/v1/zones?for=www.two.test", None, False),
    ({"read": ["zone:one.test"]}, "GET", "/v1/zones", None, False),
    ({"read": ["zone:*"]}, "GET", "/v1/zones", None, True),
    ({"write": ["zone:*"]}, "GET", "/v1/tsig-keys", None, False),
    ({"read": ["packets"]}, "GET", "/v1/packets/denied", None, True),
    ({"read": ["cluster"]}, "GET", "/v1/cluster/status", None, True),
    ({"read": ["cluster"]}, "GET", "/metrics", None, True),
    ({"write": ["cluster"]}, "GET", "/v1/cluster/backup", None, False),
    ({"write": ["cluster"]}, "GET", "/cluster-ticket", None, False),
    ({"write": ["cluster", "packets", "zone:*", "keys:"]}, "GET", "/v1/tokens", None, False),
    ({"write": ["keys:aspen/services/web/"]}, "GET", "/v1/services/web", None, True),
    ({"write": ["keys:aspen/services/web/"]}, "GET", "/v1/services/db", None, False),
    ({"write": ["keys:aspen/services/web/"]}, "GET", "/v1/services", None, False),
    ({"write": ["zone:one.test"]}, "GET", "/v1/zones/one.test/dnssec/keys", None, True),
    ({"write": ["zone:one.test"]}, "GET", "/v1/zones/one.test/dnssec/keys?private=true", None, False),
]


def test_a_token_allows_what_it_names(node):
    for number, (rights, method, path, body, allowed) in enumerate(CASES):
        token = create(node, f"case-{number}", **rights)
        answer = ask(node, token, method, path, body)
        expected = range(200, 300) if allowed else range(403, 404)
        assert answer.status in expected, (rights, method, path, answer.status, answer.body)


def test_zones_of_tokens_are_read_as_typed_names(node):
    environment = {**os.environ, "ASPEN_ADDR": node.addr, "ASPEN_ADMIN_TOKEN": ADMIN}
    typed = ("zone:Bücher.test", "zone:192.0.2.0/24", "zone:*", "keys:app/")
    options = [word for each in typed for word in ("--write", each)]
    run_aspen("token", "create", "typed", *options, environment=environment, check=True)
    (shown,) = [
        each for each in ask(node, ADMIN, "GET", "/v1/tokens").json["tokens"] if each["name"] == "typed"
    ]
    assert shown["write"] == ["zone:xn--bcher-kva.test", "zone:2.0.192.in-addr.arpa", "zone:*", "keys:app/"]
    for wrong in ("zone:*.one.test", "zone:one.test,two.test", "keys:app/*"):
        refused = run_aspen("token", "create", "wrong", "--write", wrong, environment=environment)
        assert (refused.returncode, "Invalid value for '--write'" in refused.stderr) == (2, True), wrong


def read_to_end(stream: http.client.HTTPResponse) -> None:
    with suppress(http.client.HTTPException, ConnectionError):
        while stream.readline():
            pass


def test_a_revoked_token_ends_its_watch(node):
    token = create(node, "watcher", read=["keys:w/"])
    connection = http.client.HTTPConnection(HOST, node.http_port, timeout=10)
    connection.request("GET", "/v1/watch?prefix=w%2F", headers={"Authorization": f"Bearer {token}"})
    stream = connection.getresponse()
    assert stream.status == 200
    assert stream.readline()
    assert ask(node, ADMIN, "DELETE", "/v1/tokens/watcher").status == 200
    rest = threading.Thread(target=read_to_end, args=[stream])
    rest.start()
    rest.join(5)
    assert not rest.is_alive()
    stream.close()
    connection.close()
    assert ask(node, token, "GET", "/v1/kv?prefix=w%2F").status == 401
    assert ask(node, ADMIN, "DELETE", "/v1/tokens/watcher").status == 404


def test_tokens_are_listed_without_their_secrets(node):
    token = create(node, "listed", read=["cluster"], expires_in_s=60)
    listed = ask(node, ADMIN, "GET", "/v1/tokens")
    (shown,) = [each for each in listed.json["tokens"] if each["name"] == "listed"]
    assert shown["read"] == ["cluster"]
    assert shown["expires_s"] == shown["created_s"] + 60
    assert token.partition(".")[2].encode() not in listed.body
    assert ask(node, ADMIN, "PUT", "/v1/tokens/listed", {"read": ["cluster"]}).status == 409
    assert ask(node, token[:-1] + "x" * 2, "GET", "/metrics").status == 401
    for wrong in ({"read": ["zones:x"]}, {}, {"reads": ["cluster"]}):
        assert ask(node, ADMIN, "PUT", "/v1/tokens/wrong", wrong).status == 400


def test_a_tsig_key_changes_only_what_its_rules_name(node):
    only = ["_acme-challenge.* TXT", "*.dyn.one.test A,AAAA"]
    added = ask(node, ADMIN, "PUT", "/v1/tsig-keys/certbot", {"only": only})
    assert added.status == 201, added.body
    assert ask(node, ADMIN, "GET", "/v1/tsig-keys").json["keys"][0]["only"] == only
    change = {"settings": {"update_keys": ["certbot"]}}
    assert ask(node, ADMIN, "PATCH", "/v1/zones/one.test", change).status == 200
    ring = dns.tsigkeyring.from_text({"certbot.": added.json["secret"]})

    def update(*change: Any, delete: bool = False) -> int:
        message = dns.update.UpdateMessage("one.test", keyring=ring, keyalgorithm="hmac-sha256")
        message.delete(*change) if delete else message.add(*change)
        return dns.query.udp(message, HOST, port=node.dns_port, timeout=5).rcode()

    wait_until(lambda: update("_acme-challenge", 60, "TXT", "a") == dns.rcode.NOERROR, "the key is known", 5)
    assert update("_acme-challenge.www", 60, "TXT", "a") == dns.rcode.NOERROR
    assert update("_acme-challenge", "TXT", delete=True) == dns.rcode.NOERROR
    assert update("a.dyn", 60, "A", "192.0.2.1") == dns.rcode.NOERROR
    for refused in (
        ("_acme-challenge", 60, "A", "192.0.2.1"),
        ("www", 60, "TXT", "a"),
        ("dyn", 60, "A", "192.0.2.1"),
        ("x_acme-challenge", 60, "TXT", "a"),
    ):
        assert update(*refused) == dns.rcode.REFUSED, refused
    assert update("_acme-challenge.www", delete=True) == dns.rcode.REFUSED  # all types
    assert update("www", "A", delete=True) == dns.rcode.REFUSED
