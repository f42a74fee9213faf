"""A table of the requests that PowerDNS clients send, and what each client relies on in the response.

Send the rows in order, to any nodes of a cluster: `for row in ROWS: check(row, ask(url, key, row))`.
The rows need no default name servers, and they delete the zones that they create.
"""

import json
import re
from contextlib import contextmanager
from typing import Any, NamedTuple

import requests

from tests.support.real_node import node_in_thread, url_of

TOKEN = "a-token-for-the-operators-of-this-test"
SERVER = "/api/v1/servers/localhost"
NAME = "pdns.test."
NS = "ns.example.net."
ZONES = f"{SERVER}/zones"
ZONE = f"{SERVER}/zones/{NAME}"
REVERSE = "0/26.2.0.192.in-addr.arpa."
SOA = f"{NS} hostmaster.{NAME} 7 7200 900 1209600 60"


class Row(NamedTuple):
    why: str
    """The client, and what it relies on."""
    request: str
    status: int = 200
    body: Any = None
    has: Any = None
    """A subset of the response's JSON, or a regular expression that its text must match."""
    accept: str = "*/*"


def rrset(name: str, kind: str, *contents: str, **more: Any) -> dict[str, Any]:
    records = [{"content": content, "disabled": False} for content in contents]
    return {"name": f"{name}.{NAME}".lstrip("."), "type": kind, "ttl": 300, "records": records, **more}


def patch(why: str, *rrsets: dict[str, Any], status: int = 204, has: Any = None, **more: Any) -> Row:
    body = {"rrsets": [{"changetype": "REPLACE", **item} for item in rrsets], **more}
    return Row(why, f"PATCH {ZONE}", status, body, has)


def refused(why: str, *rrsets: dict[str, Any], has: str) -> Row:
    return patch(why, rrset("never", "A", "192.0.2.9"), *rrsets, status=422, has=has)


def holds(why: str, name: str, *rrsets: dict[str, Any]) -> Row:
    shown = [{"comments": [], **item} for item in rrsets]
    return Row(why, f"GET {ZONE}?rrset_name={name}.{NAME}", has={"rrsets": shown})


FORMS = [  # Sorted by type number.
    rrset("forms", "MX", "10 mail.example.com."),
    rrset("forms", "TXT", r'"v=DMARC1; \"a\" \\" "b"'),
    rrset("forms", "AAAA", "2001:db8::1"),
    rrset("forms", "LOC", "52 22 23.000 N 4 53 32.000 E -2.00m 1.00m 10000.00m 10.00m"),
    rrset("forms", "SRV", "0 5 443 host.example.com."),
    rrset("forms", "NAPTR", '100 10 "S" "SIP+D2U" "" _sip._udp.example.com.'),
    rrset("forms", "SSHFP", "4 2 " + "ab" * 32),
    rrset("forms", "TLSA", "3 1 1 " + "cd" * 32),
    rrset("forms", "HTTPS", "1 . alpn=h2,h3 port=8443 ipv4hint=192.0.2.1"),
    rrset("forms", "URI", '10 1 "https://example.com/"'),
    rrset("forms", "CAA", '0 issue "letsencrypt.org"'),
]
NEW = {"name": NAME, "kind": "Native", "nameservers": [NS], "soa_edit_api": "", "dnsssec": False}
LISTED = {"id": NAME, "name": NAME, "url": ZONE, "kind": "Native", "masters": [], "dnssec": False}
CHALLENGE = rrset("_acme-challenge", "TXT", '"one"', '"two"')
WWW = rrset("www", "A", "192.0.2.1")
CNAME = rrset("www", "CNAME", "example.net.")
ALIAS = rrset("app", "ALIAS", f"forms.{NAME}")
DELETE = {"changetype": "DELETE"}
KEY = {"keytype": "csk", "active": True, "published": True}
LEGO = {"kind": "Master", "records": [{"content": '"one"', "name": "x", "type": "TXT", "ttl": 1}]}
COMMENTED = CNAME | {"comments": [{"content": "moved", "account": "ops", "modified_at": 1_700_000_000}]}
DISABLED = rrset("off", "A") | {"records": [{"content": "192.0.2.1", "disabled": True}]}
DKIM = rrset("dkim", "TXT", '"v=DKIM1; p=' + "k" * 400 + '"')
OWNED = {"kind": "Master", "account": "admin", "soa_edit_api": "INCREASE"}
TSIG_KEYS = f"{SERVER}/tsigkeys"
TSIG = {"name": "transfer", "algorithm": "hmac-sha256", "key": "c2l4dGVlbiBvciBtb3JlIGJ5dGVz"}
ACL = {"kind": "ALLOW-AXFR-FROM", "metadata": ["192.0.2.0/24"]}
ACL_PATH = f"{ZONE}/metadata/{ACL['kind']}"
SUBNET = {"name": REVERSE, "kind": "master", "rrsets": [rrset("", "NS", NS, ttl=3600) | {"name": REVERSE}]}
SUBNET_ID = REVERSE.replace("/", "=2F")
TEXT = f"{NAME} 300 IN SOA {SOA}\n{NAME} 300 IN NS {NS}\n"
# A zone that is created again keeps its own serial only if that is above the deleted zone's.
FROM_FILE = NEW | {"nameservers": [], "zone": TEXT.replace(" 7 ", " 700 ")}
WHOLE = [rrset("", "SOA", SOA.replace(" 7 ", " 800 ")), rrset("", "NS", NS), WWW]

ROWS = [
    Row("lego takes the highest version", "GET /api", has=[{"url": "/api/v1", "version": 1}]),
    Row("version 1 describes itself", "GET /api/v1", has=[{"api_features": []}]),
    Row("Terraform reads the version", "GET /api/v1/servers", has=[{"id": "localhost", "url": SERVER}]),
    Row("Proxmox tests it; octoDNS needs 4.5", f"GET {SERVER}", has=r'"version": ?"4\.[5-9]\.\d'),
    Row("there is one server", "GET /api/v1/servers/other/zones", 404),
    Row("octoDNS looks for LUA", f"GET {SERVER}/config", has=r"^\["),
    Row("PowerDNS-Admin shows the uptime", f"GET {SERVER}/statistics", has='"uptime"'),
    Row("dnscontrol creates a zone after 404", f"GET {ZONE}", 404),
    Row("octoDNS too, whatever it has sent", f"PATCH {ZONE}", 404, {"rrsets": 1}),
    Row("Terraform needs 201, and misspells a field", f"POST {ZONES}", 201, NEW, LISTED),
    Row("PowerDNS-Admin knows 409", f"POST {ZONES}", 409, NEW),
    Row("a zone needs a kind", f"POST {ZONES}", 422, {"name": "other.test."}),
    Row("Caddy needs exactly one", f"GET {ZONES}?zone={NAME}", has=[LISTED]),
    Row("Caddy tries the names above", f"GET {ZONES}?zone=www.{NAME}", has=[]),
    Row("acme.sh finds its zone by text", f"GET {ZONES}?unknown=1", has=f'"name": ?"{NAME}"'),
    Row("Proxmox leaves out the dot", f"GET {ZONES}/PDNS.test?rrsets=false", has=LISTED),
    patch("lego adds fields", CHALLENGE | LEGO),
    patch("acme.sh adds a second challenge", CHALLENGE),
    Row("acme.sh reads up to the first ]", f"GET {ZONE}", has=r'"name": ?"_acme-chall[^]]*one[^]]*two'),
    Row("acme.sh always notifies", f"PUT {ZONE}/notify", has={"result": "Notification queued"}),
    patch("Caddy sends all, and null", WWW | {"comments": None}, name="", type="Zone", nameservers=[]),
    Row("Terraform reads one RRset", f"GET {ZONE}?rrset_name=www.{NAME}&rrset_type=A", has={"rrsets": [WWW]}),
    patch("dnscontrol sends all at once", *FORMS),
    holds("dnscontrol and octoDNS split record data at spaces", "forms", *FORMS),
    patch("external-dns replaces A by CNAME; octoDNS sends the old records", WWW | DELETE, CNAME),
    holds("PowerDNS-Admin compares whole RRsets", "www", CNAME),
    patch("external-dns writes ALIAS with other records", ALIAS, CHALLENGE | {"records": []}),
    holds("external-dns must not see its addresses", "app", ALIAS),
    holds("an RRset without records is deleted", "_acme-challenge"),
    patch("Proxmox deletes what isn't there", rrset("gone", "A", changetype="delete")),
    refused("a CNAME excludes other types", WWW, has="www"),
    refused("an RRset may appear only once", CNAME, CNAME, has="www"),
    refused("a name must be in the zone", WWW | {"name": "example.org."}, has="example.org"),
    refused("a name must be absolute", WWW | {"name": "www"}, has="www"),
    refused("a name in record data must be absolute", rrset("mx", "MX", "10 mail"), has="10 mail"),
    refused("lego shows the text", rrset("bad", "A", "192.0.2"), has="192.0.2"),
    refused("an unknown change type", CNAME | {"changetype": "APPEND"}, has="(?i)changetype"),
    holds("a rejected patch changes nothing", "never"),
    Row("changes are a list", f"PATCH {ZONE}", 422, {}),
    Row("PowerDNS-Admin finds records", f"GET {SERVER}/search-data?q=WW?.pdns.*", has=[{"type": "CNAME"}]),
    Row("and data", f"GET {SERVER}/search-data?q=2001:db8::1&max=1", has=[{"zone_id": NAME}]),
    Row("and zones", f"GET {SERVER}/search-data?q=pdns.test&object_type=zone", has=[{"name": NAME}]),
    Row("PowerDNS-Admin exports", f"GET {ZONE}/export", has=f"www.{NAME}\t300\tIN\tCNAME\texample.net.\n"),
    Row("as JSON too", f"GET {ZONE}/export", has=r'^{"zone": ?".*\\tMX\\t10 mail', accept="application/json"),
    Row("only a secondary zone is retrieved", f"PUT {ZONE}/axfr-retrieve", 422),
    Row("Terraform needs 204", f"PUT {ZONE}", 204, {"kind": "Native", "account": "", "api_rectify": False}),
    Row("dnscontrol looks for keys", f"GET {ZONE}/cryptokeys", has=[]),
    Row("dnscontrol signs", f"POST {ZONE}/cryptokeys", 201, KEY, KEY | {"flags": 257, "bits": 256}),
    Row("and reads the DS", f"GET {ZONE}/cryptokeys", has=r'"ds": ?\[.*"\d+ 13 2 [0-9a-f]{64}"'),
    Row("PowerDNS-Admin rectifies", f"PUT {ZONE}/rectify", has={"result": "Rectified"}),
    Row("what signing adds isn't shown", f"GET {ZONE}", has=r"\A(?!.*(RRSIG|NSEC|DNSKEY|CDS)).*SOA"),
    Row("a key is unknown", f"GET {ZONE}/cryptokeys/65536", 404),
    patch("PowerDNS-Admin writes comments and disabled records", COMMENTED, DISABLED),
    holds("a comment is read back", "www", COMMENTED),
    holds("a disabled record is read back", "off", DISABLED),
    Row("a comment is found", f"GET {SERVER}/search-data?q=moved", has=[{"object_type": "comment"}]),
    patch("an empty list removes comments", CNAME | {"records": None, "comments": []}),
    holds("but not the records", "www", CNAME),
    patch("REPLACE without records or comments is accepted", CNAME | {"records": None}),
    holds("and changes nothing", "www", CNAME),
    patch("lexicon sends a long string", DKIM),
    holds("and looks for the same text", "dkim", DKIM),
    Row("Ansible creates a TSIG key", f"POST {TSIG_KEYS}", 201, TSIG, TSIG | {"id": "transfer."}),
    Row("but only once", f"POST {TSIG_KEYS}", 409, TSIG),
    Row("a list has no secrets", f"GET {TSIG_KEYS}", has=[TSIG | {"key": ""}]),
    Row("Ansible compares the secret", f"GET {TSIG_KEYS}/transfer.", has=TSIG),
    Row("Ansible allows the key", f"PUT {ZONE}", 204, {"master_tsig_key_ids": ["transfer."]}),
    Row("and reads its ID", f"GET {ZONE}?rrsets=false", has={"master_tsig_key_ids": ["transfer."]}),
    Row("Ansible deletes the key", f"DELETE {TSIG_KEYS}/transfer.", 204),
    Row("Terraform adds metadata", f"POST {ZONE}/metadata", 201, ACL, ACL),
    Row("and reads it", f"GET {ACL_PATH}", has=ACL),
    Row("Ansible replaces metadata", f"PUT {ACL_PATH}", 200, {"metadata": ["::1"]}, {"metadata": ["::1"]}),
    Row("a kind is unknown", f"GET {ZONE}/metadata/UNKNOWN", 422),
    Row("Terraform changes the zone", f"PUT {ZONE}", 204, OWNED),
    Row("and compares its fields", f"GET {ZONE}?rrsets=false", has=OWNED),
    patch("Terraform deletes the NS records before the zone", rrset("", "NS") | DELETE),
    Row("Terraform needs 204 here, too", f"DELETE {ZONE}", 204),
    Row("and then 404", f"DELETE {ZONE}", 404),
    Row("octoDNS sends RRsets", f"POST {ZONES}", 201, SUBNET | {"soa_edit_api": ""}, {"id": SUBNET_ID}),
    Row("and escapes the slash", f"DELETE {ZONES}/{SUBNET_ID}", 204),
    Row("a zone file", f"POST {ZONES}", 201, FROM_FILE, {"serial": 700}),
    Row("deleted again", f"DELETE {ZONE}", 204),
    Row(
        "with its own SOA", f"POST {ZONES}", 201, NEW | {"nameservers": [], "rrsets": WHOLE}, {"serial": 800}
    ),
    Row("nothing is left", f"DELETE {ZONE}", 204),
]


@contextmanager
def one_node(folder):
    """Run a node with `TOKEN` as its admin token, and yield its URL."""
    with node_in_thread(folder, admin_token=TOKEN) as running:
        yield url_of(running.node)


def ask(url: str, key: str, row: Row) -> requests.Response:
    method, path = row.request.split()
    headers = {"X-API-Key": key, "Accept": row.accept}
    return requests.request(method, url + path, json=row.body, headers=headers, timeout=60)


def check(row: Row, response: requests.Response) -> None:
    assert response.status_code == row.status, (row.why, response.text)
    if row.status == 204:
        assert not response.content, row.why
    elif not row.request.endswith("/export"):
        # Caddy compares the whole header.
        assert response.headers["Content-Type"] == "application/json", row.why
        assert row.status < 400 or {"error"} <= set(response.json()) <= {"error", "errors"}, row.why
    if isinstance(row.has, str):
        assert re.search(row.has, response.text), (row.why, response.text)
    elif row.has is not None:
        assert _project(json.loads(response.text), row.has) == row.has, (row.why, response.text)


def _project(whole: Any, template: Any) -> Any:
    if isinstance(template, dict):
        return {name: _project(whole[name], template[name]) for name in template if name in whole}
    if isinstance(template, list):
        return [*map(_project, whole, template, strict=False), *whole[len(template) :]]
    return whole
