"""Zone metadata and TSIG keys in the PowerDNS API, and the access that they grant."""

from concurrent.futures import ThreadPoolExecutor

import dns.message
import dns.query
import dns.rcode
import dns.tsig
import dns.update
import pytest

from tests.support.http.powerdns_client import api_in_thread
from tests.support.http.powerdns_requests import NAME, SERVER, ZONE
from tests.support.real_node import HOST

pytestmark = pytest.mark.thorough

KEYS = f"{SERVER}/tsigkeys"
NATIVE_ZONE = f"/v1/zones/{NAME}"
ELSEWHERE = "192.0.2.0/24"


@pytest.fixture
def api(tmp_path):
    with api_in_thread(tmp_path / "node") as api:
        api.create()
        yield api


@pytest.fixture
def key(api):
    return dns.tsig.Key("k", api.add_key("k")["key"])


def is_accepted(api, message, key):
    if key is not None:
        message.use_tsig(key)
    host, port = api.dns_address
    return dns.query.tcp(message, host, port=port, timeout=60).rcode() == dns.rcode.NOERROR


def may_update(api, key=None):
    update = dns.update.UpdateMessage(NAME)
    update.add("host", 60, "A", "192.0.2.1")
    return is_accepted(api, update, key)


def may_transfer(api, key=None):
    return is_accepted(api, dns.message.make_query(NAME, "AXFR"), key)


def test_transfer_needs_address_or_key(api, key):
    api.set_metadata("ALLOW-AXFR-FROM", ELSEWHERE)
    api.set_metadata("TSIG-ALLOW-AXFR", "k")
    assert may_transfer(api, key)
    assert not may_transfer(api)
    api.set_metadata("ALLOW-AXFR-FROM", HOST)
    assert may_transfer(api)


def test_update_needs_address_and_key(api, key):
    api.set_metadata("TSIG-ALLOW-DNSUPDATE", "k")
    assert not may_update(api, key)
    api.set_metadata("ALLOW-DNSUPDATE-FROM", ELSEWHERE)
    assert not may_update(api, key)
    api.set_metadata("ALLOW-DNSUPDATE-FROM", HOST)
    assert may_update(api, key)
    assert not may_update(api)


def test_update_keys_outlast_their_networks(api, key):
    api.set_metadata("TSIG-ALLOW-DNSUPDATE", "k")
    api.set_metadata("ALLOW-DNSUPDATE-FROM", HOST)
    api.ok("DELETE", f"{ZONE}/metadata/ALLOW-DNSUPDATE-FROM")
    assert not may_update(api, key)
    api.set_metadata("ALLOW-DNSUPDATE-FROM", HOST)
    assert not may_update(api)


def test_key_ids_keep_their_case(api, key):
    api.ok("PUT", ZONE, {"master_tsig_key_ids": ["K."]})
    assert api.zone()["master_tsig_key_ids"] == ["K."]
    assert may_transfer(api, key)


def test_notify_is_signed_with_transfer_key(api):
    api.set_metadata("TSIG-ALLOW-AXFR", "k")
    api.set_metadata("ALSO-NOTIFY", f"{HOST}:1")
    assert api.ok("GET", NATIVE_ZONE).json()["settings"]["notify"] == [f"{HOST}:1#k."]
    assert api.metadata()["ALSO-NOTIFY"] == [f"{HOST}:1"]


def test_metadata_follows_native_settings(api):
    api.set_metadata("TSIG-ALLOW-AXFR", "Old.")
    assert api.metadata()["TSIG-ALLOW-AXFR"] == ["Old."]
    api.ok("PATCH", NATIVE_ZONE, {"settings": {"transfer_keys": ["new"]}})
    assert api.metadata()["TSIG-ALLOW-AXFR"] == ["new"]


@pytest.mark.parametrize(
    ("kind", "settings"),
    [
        ("ALLOW-DNSUPDATE-FROM", {"update_acl": ["10.0.0.0/8#a", "192.0.2.0/24#b"]}),
        ("ALLOW-DNSUPDATE-FROM", {"update_self": ["*"]}),
        ("ALLOW-AXFR-FROM", {"transfer_acl": ["10.0.0.0/8#a"]}),
    ],
)
def test_richer_native_rules_are_not_overwritten(api, kind, settings):
    api.ok("PATCH", NATIVE_ZONE, {"settings": settings})
    assert "aspen zone configure" in api.refused("PUT", f"{ZONE}/metadata/{kind}", {"metadata": [HOST]})


def test_ansibles_default_metadata_is_accepted(api):
    api.set_metadata("SOA-EDIT-DNSUPDATE", "DEFAULT")


def test_metadata_without_effect_is_refused(api):
    before = api.metadata()
    for kind, value in (
        ("ALLOW-AXFR-FROM", "AUTO-NS"),
        ("ALLOW-AXFR-FROM", f"{HOST}#k"),
        ("ALLOW-AXFR-FROM", "!10.0.0.5"),
        ("ALLOW-DNSUPDATE-FROM", "!10.0.0.5"),
        ("ALSO-NOTIFY", "ns.example.net"),
        ("AXFR-SOURCE", HOST),
        ("FORWARD-DNSUPDATE", ""),
        ("NOTIFY-DNSUPDATE", "0"),
        ("X-LONG", "x" * 300),
        ("account", "ops"),
    ):
        api.refused("POST", f"{ZONE}/metadata", {"kind": kind, "metadata": [value]})
    assert api.metadata() == before


def test_concurrent_metadata_is_not_lost(api):
    kinds = [f"X-{number}" for number in range(10)]
    with ThreadPoolExecutor(len(kinds)) as pool:
        list(pool.map(lambda kind: api.set_metadata(kind, "value"), kinds))
    assert api.metadata().keys() >= set(kinds)


def test_metadata_needs_write_access_to_the_zone(api):
    for token in api.token(read=["zone:*"]), api.token(write=["zone:*"], only=["*.test TXT"]):
        token.ok("GET", f"{ZONE}/metadata")
        token.refused("PUT", f"{ZONE}/metadata/ALLOW-AXFR-FROM", {"metadata": [HOST]})
    api.token(write=[f"zone:{NAME}"]).set_metadata("ALLOW-AXFR-FROM", HOST)


def test_outgoing_messages_need_access_to_all_zones(api, key):
    token = api.token(write=[f"zone:{NAME}"])
    assert "zone:*" in token.refused("PUT", f"{ZONE}/metadata/ALSO-NOTIFY", {"metadata": [f"{HOST}:1"]})
    token.ok("PUT", ZONE, {"slave_tsig_key_ids": ["k."]})
    assert api.zone()["slave_tsig_key_ids"] == []
    api.ok("PUT", ZONE, {"slave_tsig_key_ids": ["k."]})
    assert api.zone()["slave_tsig_key_ids"] == ["k."]


def test_tsig_keys_need_the_admin_token(api, key):
    token = api.token(write=["zone:*"])
    new = {"name": "new", "algorithm": "hmac-sha256"}
    for method, path in ("GET", ""), ("POST", ""), ("GET", "/k."), ("PUT", "/k."), ("DELETE", "/k."):
        assert "may not" in token.refused(method, KEYS + path, new)


def test_changed_tsig_key_keeps_its_rules(api):
    api.ok("PUT", "/v1/tsig-keys/limited", {"only": ["www.test A"]})
    api.ok("PUT", f"{KEYS}/limited.", {"name": "renamed", "algorithm": "hmac-sha512"})
    keys = api.ok("GET", "/v1/tsig-keys").json()["keys"]
    assert keys == [{"name": "renamed.", "algorithm": "hmac-sha512", "only": ["www.test A"]}]
