"""The PowerDNS API of a real node. `powerdns_requests` lists the requests that its clients send."""

import socket

import dns.message
import dns.opcode
import pytest
import requests
from typer.testing import CliRunner

from aspen.base import limits
from aspen.cli.root import app
from tests.support.http import powerdns_requests as pdns
from tests.support.http.powerdns_requests import (
    NAME,
    NEW,
    NS,
    TOKEN,
    WWW,
    ZONE,
    ZONES,
    Row,
    holds,
    patch,
    refused,
    rrset,
)
from tests.support.real_node import HOST, node_in_thread, url_of

BEARER = {"Authorization": f"Bearer {TOKEN}"}
OWN = f"/v1/zones/{NAME}"
CREATE = Row("", f"POST {ZONES}", 201, NEW)
BARE = NEW | {"nameservers": []}
OTHER = Row("", f"POST {ZONES}", 201, NEW | {"name": "other.test."})


@pytest.fixture
def url(tmp_path):
    with pdns.one_node(tmp_path / "node") as url:
        yield url


def send(url, *rows, key=TOKEN):
    """Send and check each row, and return the last response."""
    for row in rows:
        pdns.check(row, response := pdns.ask(url, key, row))
    return response


def admin(url, request, **body):
    method, path = request.split()
    response = requests.request(method, url + path, json=body or None, headers=BEARER, timeout=60)
    assert response.ok, response.text
    return response.json()


def test_recorded_client_requests_succeed(url):
    send(url, *pdns.ROWS)


def test_api_key_must_be_valid_and_applies_only_under_api(url, tmp_path):
    for key in ("", "wrong"):
        send(url, Row("", f"GET {ZONES}", 401, has="X-API-Key"), key=key)
    assert requests.get(f"{url}/v1/zones", headers={"X-API-Key": TOKEN}, timeout=60).status_code == 401
    with node_in_thread(tmp_path / "without a token") as running:
        for key, status in ("", 200), ("wrong", 401), ("gone." + "x" * 43, 401):
            send(url_of(running.node), Row(key, f"GET {ZONES}", status), key=key)


def test_limited_token_is_restricted_to_its_zones(url):
    send(url, CREATE, OTHER)
    reader = admin(url, "PUT /v1/tokens/reader", read=[f"zone:{NAME}"])["token"]
    writer = admin(url, "PUT /v1/tokens/writer", write=[f"zone:{NAME}"])["token"]
    for key in reader, writer:
        send(
            url,
            Row("lists its own zone", f"GET {ZONES}", has=[{"name": NAME}]),
            Row("lists no other zone", f"GET {ZONES}?zone=other.test.", has=[]),
            Row("search omits other zones", f"GET {pdns.SERVER}/search-data?q={NS}", has=[{"zone": NAME}]),
            *(
                Row("other zones get 404", f"{method} {ZONES}/other.test.", 404)
                for method in ("GET", "DELETE")
            ),
            Row("can't create zones", f"POST {ZONES}", 422, NEW, r"zone:\*"),
            Row(
                "can't set primaries",
                f"PUT {ZONE}",
                422,
                {"kind": "Slave", "masters": [HOST]},
                "may not write",
            ),
            key=key,
        )
    send(url, refused("it only reads", has="may not write"), key=reader)
    send(url, patch("it writes", WWW), key=writer)
    key = admin(url, "PUT /v1/tokens/www", write=["zone:*"], only=[f"www.{NAME} A"])["token"]
    send(url, patch("", WWW), refused("another name", has="never"), Row("", f"DELETE {ZONE}", 422), key=key)


def test_zone_creation_with_default_name_servers_and_alias(url):
    send(url, Row("", f"POST {ZONES}", 422, BARE, "aspen zone defaults"))
    for line in "zone defaults --ns NS.example.net", "zone defaults":
        result = CliRunner().invoke(app, line.split(), env={"ASPEN_ADDR": url, "ASPEN_ADMIN_TOKEN": TOKEN})
        assert NS in result.stdout.splitlines()
    address = rrset("app", "A", "192.0.2.1")
    loop = rrset("app", "ALIAS", f"app.{NAME}")
    two_lines = rrset("a", "A", "192.0.2.1\nb A 192.0.2.2")
    outside = rrset("lb", "ALIAS", "example.net.") | {"changetype": "DELETE"}
    file = "@ 60 SOA a.test. h 1 2 3 4 5\n@ 60 NS a.test.\nlb 60 ALIAS example.net."
    send(
        url,
        Row("in a zone file", f"POST {ZONES}", 422, BARE | {"zone": file}, "the cluster serves"),
        Row(
            "changetype is ignored", f"POST {ZONES}", 422, BARE | {"rrsets": [outside]}, "the cluster serves"
        ),
        Row("a loop", f"POST {ZONES}", 422, BARE | {"rrsets": [loop]}, "itself"),
        Row("two lines", f"POST {ZONES}", 422, BARE | {"rrsets": [two_lines]}),
        Row("NSEC3 without DNSSEC", f"POST {ZONES}", 422, BARE | {"nsec3param": "1 0 0 -"}, "NSEC"),
        Row("", f"POST {ZONES}", 201, BARE | {"rrsets": [pdns.ALIAS]}, f'"content": "{NS}".*"ALIAS"'),
        refused("it would be hidden", address, has="its ALIAS of forms"),
        refused("it would have no address", rrset("lb", "ALIAS", "example.net."), has="the cluster serves"),
        patch("in any order", address | {"ttl": "300"}, pdns.ALIAS | pdns.DELETE),
        holds("", "app", address),
        patch("and back", pdns.ALIAS, address | pdns.DELETE),
        holds("its addresses are hidden", "app", pdns.ALIAS),
        Row("all is replaced", f"PUT {ZONE}", 204, {"rrsets": pdns.WHOLE}),
        holds("including the ALIAS", "app"),
        Row("unknown for every method", f"POST {pdns.SERVER}x/zones", 404),
    )


def test_cryptokeys(url):
    send(url, CREATE, Row("", f"POST {ZONE}/cryptokeys", 422, {"privatekey": "x"}, "dnssec-key import"))
    new_key = {"keytype": "ksk", "algorithm": "ed25519"}
    key = send(url, Row("", f"POST {ZONE}/cryptokeys", 201, new_key, {"algorithm": "ED25519"})).json()
    path = f"{ZONE}/cryptokeys/{key['id']}"
    assert key["ds"][0] == admin(url, f"GET {OWN}/dnssec")["ds"].lower()
    send(url, Row("", f"GET {path}", has=key), Row("", f"POST {ZONE}/cryptokeys", 422, new_key, "rollover"))
    send(url, Row("", f"PUT {path}", 204, {"active": True}), Row("", f"PUT {path}", 422, {"active": False}))
    send(url, Row("", f"DELETE {path}", 204))
    for dnssec in True, False:
        assert ("unsigned once" in admin(url, f"GET {OWN}/dnssec")["next"]) is dnssec
        send(url, Row("", f"PUT {ZONE}", 204, {"dnssec": dnssec}))


def test_secondary_zone_is_transferred_promoted_and_notifies(url, tmp_path):
    notify_socket = socket.socket(type=socket.SOCK_DGRAM)
    with notify_socket, node_in_thread(tmp_path / "primary", admin_token=TOKEN) as primary:
        send(other := url_of(primary.node), CREATE)
        admin(other, f"PATCH {OWN}", settings={"transfer_acl": [HOST]})
        secondary = {"kind": "Slave", "masters": ["{}:{}".format(*primary.node.dns.address)]}
        send(url, Row("", f"POST {ZONES}", 201, BARE | secondary, secondary), refused("a copy", has=HOST))
        send(url, Row("", f"PUT {ZONE}/axfr-retrieve"))
        send(url, Row("", f"PUT {ZONE}", 204, {"kind": "Native"}), patch("", WWW))
        notify_socket.bind((HOST, 0))
        notify_socket.settimeout(60)
        admin(url, f"PATCH {OWN}", settings={"notify": ["{}:{}".format(*notify_socket.getsockname())]})
        for _ in "the new secondary", "the request":
            data, sender = notify_socket.recvfrom(512)
            message = dns.message.from_wire(data)
            assert message.opcode() == dns.opcode.NOTIFY
            notify_socket.sendto(dns.message.make_response(message).to_wire(), sender)
            send(url, Row("", f"PUT {ZONE}/notify"))


def test_large_patch_is_atomic_and_search_is_limited(url, monkeypatch):
    # With coverage on a busy machine, 10,000 records take longer than the production timeouts allow.
    monkeypatch.setattr(limits, "RAFT_PROPOSE_MS", 60_000)
    monkeypatch.setattr(limits, "ZONE_SEARCH_MS", 60_000)
    many = [rrset(f"host{number}", "A", "192.0.2.1", "192.0.2.2") for number in range(5_000)]
    send(url, CREATE, refused("the last is wrong", *many, rrset("host0", "CNAME", NS), has="host0"))
    send(url, patch("", *many))
    zone = send(url, Row("", f"GET {ZONE}", has={"serial": 2})).json()
    assert len(zone["rrsets"]) == 5_002
    assert len(send(url, Row("", f"GET {pdns.SERVER}/search-data?q=host*")).json()) == 100
    monkeypatch.setattr(limits, "ZONE_SEARCH_MS", 0)
    send(url, Row("", f"GET {pdns.SERVER}/search-data?q=none", 503))
    send(url, Row("", f"GET {pdns.SERVER}/search-data", 422))
