"""Whichever way a change arrives, private records stay private unless it has `publish`."""

import json
import shlex
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import dns.message
import dns.query
import dns.rcode
import dns.update
import pytest
import requests
from structlog.testing import capture_logs

from aspen.errors import ZoneError
from aspen.node.api.views import ViewClient
from aspen.node.api.zones import ZoneClient
from tests.support.cli.runner import aspen
from tests.support.real_node import NodeThread, node_in_thread, url_of

pytestmark = pytest.mark.thorough

NS = "--ns ns.example.test."
VARIANT = "example.com..internal"
INSIDE, EXCLUDED, GUEST, OUTSIDE = "127.0.1.5", "127.0.1.200", "127.0.1.70", "127.0.2.1"
NETWORKS = "--network 127.0.1.0/24 --network !127.0.1.128/25"
ACL = "--query-acl 127.0.1.0/24 --query-acl !127.0.1.128/25"
ORIGIN = "aspen.example.org"
POWERDNS = "/api/v1/servers/localhost"


def sh(line: str, code: int = 0, says: str = "") -> str:
    return aspen(*shlex.split(line), code=code, says=says).stdout


def answer(question: str, client: str = OUTSIDE) -> str:
    lines = aspen("dig", *question.split(), "--as", client, code=None).stdout.splitlines()
    return "\n".join(line for line in lines if not line.startswith(";"))


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    folder = tmp_path_factory.mktemp("node")
    with capture_logs(), node_in_thread(folder, dns={"origins": [ORIGIN]}) as running:
        yield running


@pytest.fixture(autouse=True)
def site(running, empty_folder_and_environment, monkeypatch):
    """Private records in a variant, a zone with a view, and a zone with a query ACL."""
    monkeypatch.setenv("ASPEN_ADDR", url_of(running.node))
    sh(f"view set internal {NETWORKS}")
    sh(f"zone create example.com {NS}")
    sh(f"record set wiki.{VARIANT} A 10.0.0.6")
    sh(f"zone create office.lan {NS} --view internal --record 'db A 10.0.0.7'")
    sh(f"zone create acl.lan {NS} {ACL} --record 'db A 10.0.0.8'")
    yield
    for group, field in (("zone", "zones"), ("view", "views")):
        for item in json.loads(sh(f"{group} list --json"))[field]:
            sh(f"{group} delete {item['name']} --publish")


# --- the ways to send a change. Each returns whether the node has made it. ----------------------

Send = Callable[[NodeThread, bool], bool]


def command(line: str) -> Send:
    def send(_running: NodeThread, publish: bool) -> bool:
        result = aspen(*shlex.split(line), *(["--publish"] if publish else []), code=None)
        assert result.exit_code == 0 or (not publish and "--publish" in result.stderr), result.stderr
        return result.exit_code == 0

    return send


def http(method: str, path: str, body: object = None) -> Send:
    def send(running: NodeThread, publish: bool) -> bool:
        query = {"publish": "true"} if publish else {}
        response = requests.request(method, url_of(running.node) + path, params=query, json=body, timeout=60)
        assert response.ok or (response.status_code == 422 and "--publish" in response.text), response.text
        return response.ok

    return send


def embedded(client: type, method: str, *arguments: object, **options: object) -> Send:
    def send(running: NodeThread, publish: bool) -> bool:
        try:
            running.run(getattr(client(running.node), method)(*arguments, **options, publish=publish))
        except ZoneError.RuleBroken as error:
            if error.rule != "private":
                raise
            return False
        return True

    return send


def applied(toml: str) -> Send:
    def send(running: NodeThread, publish: bool) -> bool:
        Path("dns").mkdir(exist_ok=True)
        Path("dns/dns.toml").write_text(toml)
        return command("apply dns")(running, publish)

    return send


class Leak(NamedTuple):
    question: str
    secret: str
    client: str = OUTSIDE
    preparation: tuple[str, ...] = ()

    def after(self, *lines: str) -> Leak:
        return self._replace(preparation=(*self.preparation, *lines))


WIKI = Leak("wiki.example.com", "10.0.0.6", EXCLUDED)
OFFICE = Leak("db.office.lan", "10.0.0.7")
BEHIND_ACL = Leak("db.acl.lan", "10.0.0.8")
COPY = Leak("wiki.example.net", "10.0.0.6")
EXPORT = Leak("wiki.example.com", "10.0.0.6").after(f"zone export {VARIANT} private.zone")
ACL_EXPORT = Leak("db.acl.lan", "10.0.0.8").after("zone export acl.lan private.zone", "zone delete acl.lan")
PTR = Leak("9.2.0.192.in-addr.arpa PTR", "gw.acl.lan").after(f"zone create 192.0.2.0/24 {NS}")
HIDDEN = Leak("db.corp.example.com", "10.0.0.9").after(
    "record set db.corp.example.com A 10.0.0.9", f"zone create corp.example.com {NS} {ACL}"
)
ENCLOSING = WIKI._replace(client=GUEST).after(
    "view set guests --network 127.0.1.64/26", "record set portal.example.com..guests A 192.0.2.80"
)
CHILD = f"zone create corp.example.com {NS} {ACL}"
DELEGATION = Leak("example.com NSEC", "corp.example.com")
GENERATED = Leak(f"{ORIGIN} SOA", "SOA").after(f"zone create {ORIGIN} {NS} {ACL}")
WHOLE_NETWORK = {"networks": ["127.0.1.0/24"]}

WAYS = {
    "clear the views": (OFFICE, command("zone configure office.lan --view ''")),
    "clear the ACL": (BEHIND_ACL, command("zone configure acl.lan --query-acl ''")),
    "widen an ACL over its exclusion": (
        BEHIND_ACL._replace(client=EXCLUDED),
        command("zone configure acl.lan --query-acl 127.0.0.0/16"),
    ),
    "drop a view's exclusion": (WIKI, command("view set internal --network 127.0.1.0/24,127.0.3.0/24")),
    "empty a nested view": (ENCLOSING, command("view set guests --network ''")),
    "delete a nested variant": (ENCLOSING, command("zone delete example.com..guests")),
    "undo a nested variant": (ENCLOSING, command("zone undo example.com..guests --yes")),
    "copy": (COPY, command(f"zone copy {VARIANT} example.net")),
    "import": (EXPORT, command("zone import example.com private.zone --replace")),
    "import from behind an ACL": (ACL_EXPORT, command("zone import acl.lan private.zone")),
    "paste": (EXPORT, command("record paste example.com private.zone")),
    "set a PTR record": (PTR, command("record set gw.acl.lan A 192.0.2.9 --ptr")),
    "replace an address": (
        PTR.after("record set gw.acl.lan A 192.0.2.8"),
        command("record replace-address 192.0.2.8 192.0.2.9 --ptr --yes"),
    ),
    "delete a child": (HIDDEN, command("zone delete corp.example.com")),
    "undo a child": (HIDDEN, command("zone undo corp.example.com --yes")),
    "disable a child": (HIDDEN, command("zone configure corp.example.com --disable")),
    "move a child into a view": (HIDDEN, command("zone configure corp.example.com --view internal")),
    "delete an origin's zone": (GENERATED, command(f"zone delete {ORIGIN}")),
    "sign a parent": (DELEGATION.after(CHILD), command("zone secure example.com")),
    "create a child": (DELEGATION.after("zone secure example.com"), command(CHILD)),
    "restore a child": (
        DELEGATION.after(CHILD, "zone delete corp.example.com", "zone secure example.com"),
        command("zone undo corp.example.com --yes"),
    ),
    "apply": (WIKI, applied('[views.internal]\nnetworks = ["127.0.1.0/24"]')),
    "HTTP settings": (OFFICE, http("PATCH", "/v1/zones/office.lan", {"settings": {"views": []}})),
    "HTTP view": (WIKI, http("PUT", "/v1/views/internal", WHOLE_NETWORK)),
    "HTTP copy": (COPY, http("POST", f"/v1/zones/example.net/copy?source={VARIANT}")),
    "PowerDNS deletion": (HIDDEN, http("DELETE", f"{POWERDNS}/zones/corp.example.com.")),
    "PowerDNS network": (ENCLOSING, http("PUT", f"{POWERDNS}/networks/127.0.1.64/26", {"view": ""})),
    "PowerDNS variant": (ENCLOSING, http("DELETE", f"{POWERDNS}/views/guests/example.com..guests")),
    "PowerDNS signing": (
        DELEGATION.after(CHILD),
        http("PUT", f"{POWERDNS}/zones/example.com.", {"dnssec": True}),
    ),
    "embedded settings": (BEHIND_ACL, embedded(ZoneClient, "configure", "acl.lan", query_acl=[])),
    "embedded deletion": (HIDDEN, embedded(ZoneClient, "delete", "corp.example.com")),
    "embedded copy": (COPY, embedded(ZoneClient, "copy", VARIANT, "example.net")),
    "embedded view": (WIKI, embedded(ViewClient, "set_view", "internal", **WHOLE_NETWORK)),
}


@pytest.mark.parametrize("way", WAYS)
def test_private_record_gets_out_only_with_publish(running, way):
    leak, send = WAYS[way]
    for line in leak.preparation:
        sh(line)
    before = answer(leak.question, leak.client)
    assert leak.secret not in before

    assert not send(running, False)
    assert answer(leak.question, leak.client) == before

    assert send(running, True)
    assert leak.secret in answer(leak.question, leak.client)


@pytest.mark.parametrize(
    ("line", "leak"),
    [
        (f"view set internal {NETWORKS} --network 127.0.2.0/24", OFFICE),
        ("view set internal --network 127.0.1.0/24 --network 127.0.1.128/25", WIKI),
        (f"zone configure acl.lan {ACL} --query-acl {OUTSIDE}", BEHIND_ACL),
        ("zone configure office.lan --view internal --view lab", OFFICE),
        ("zone configure office.lan --view '' --query-acl 127.0.2.0/24", OFFICE),
    ],
)
def test_naming_the_new_clients_needs_no_flag(line, leak):
    sh("view set lab --network 127.0.2.0/25")
    assert leak.secret not in answer(leak.question, leak.client)
    sh(line)
    assert leak.secret in answer(leak.question, leak.client)


def test_export_from_behind_an_acl_still_fits_its_zone_with_another_acl():
    sh("zone export acl.lan private.zone")
    sh(f"zone configure acl.lan {ACL} --query-acl {OUTSIDE}")
    sh("record delete db.acl.lan")
    sh("zone import acl.lan private.zone")
    assert BEHIND_ACL.secret in answer(BEHIND_ACL.question)


def test_entries_with_keys_name_no_networks():
    sh(f"zone configure acl.lan {ACL} --query-acl !10.0.0.0/8#office")
    sh("zone configure acl.lan --query-acl 127.0.1.0/24 --query-acl 127.0.3.0/24", code=1, says="--publish")


def test_dry_run_is_refused_too():
    sh("zone configure office.lan --view '' --dry-run", code=1, says="--publish")
    sh("zone configure office.lan --view '' --dry-run --publish")
    assert OFFICE.secret not in answer(OFFICE.question)


def test_refusal_names_only_zones_that_the_caller_may_read():
    sh(CHILD)
    token = json.loads(sh("token create parent --write zone:example.com --json"))["token"]
    result = aspen("zone", "secure", "example.com", "--token", token, code=1, says="another zone")
    assert "corp" not in result.stderr


# --- dynamic updates ----------------------------------------------------------------------------


def update(running: NodeThread, zone: str, record: str, sender: str = INSIDE) -> str:
    name, rrtype, data = record.split()
    message = dns.update.UpdateMessage(zone)
    message.add(name, 300, rrtype, data)
    reply = dns.query.tcp(message, "127.0.0.1", port=running.node.dns_address[1], source=sender, timeout=60)
    return dns.rcode.to_text(reply.rcode())


def test_update_from_a_view_shows_no_private_address_outside(running):
    sh("zone configure example.com --update-acl 127.0.0.0/16")
    sh(f"zone create 10.in-addr.arpa {NS} --update-acl 127.0.0.0/16")
    with capture_logs() as events:
        assert update(running, "example.com", "laptop A 10.0.0.117") == "REFUSED"
    assert any("aspen view set internal" in event.get("reason", "") for event in events)
    assert update(running, "example.com", "laptop AAAA fd00::117") == "REFUSED"
    assert update(running, "10.in-addr.arpa", "117.0.0 PTR laptop.example.com.") == "REFUSED"
    assert "laptop" not in answer("laptop.example.com ANY") + answer("117.0.0.10.in-addr.arpa PTR")

    sh(f"view set internal --secondary {INSIDE}")
    assert update(running, "example.com", "laptop A 10.0.0.117") == "NOERROR"
    assert "10.0.0.117" in answer("laptop.example.com", INSIDE)
    assert "10.0.0.117" not in answer("laptop.example.com")
    sh(f"zone delete {VARIANT}")
    sh("zone delete office.lan")
    sh("view delete internal", code=1, says="would leave its view")


@pytest.mark.parametrize(
    ("zone", "record", "sender"),
    [
        ("example.com", "www A 192.0.2.1", INSIDE),
        ("example.com", "_acme-challenge TXT token", INSIDE),
        ("example.com", "vpn A 10.0.0.1", OUTSIDE),
        ("acl.lan", "laptop A 10.0.0.117", INSIDE),
    ],
)
def test_other_updates_change_the_zone_itself(running, zone, record, sender):
    sh(f"zone configure {zone} --update-acl 127.0.0.0/16")
    assert update(running, zone, record, sender) == "NOERROR"
    assert record.split()[-1] in sh(f"zone export {zone}")


def test_dyndns_from_a_view_shows_no_private_address_outside(running):
    sh("view set internal --network 127.0.0.1")
    token = json.loads(sh("token create router --write zone:example.com --json"))["token"]
    for host, reply in (("nas.example.com", "dnserr"), (f"nas.{VARIANT}", "good")):
        query = {"hostname": host, "myip": "10.0.0.20"}
        url = f"{url_of(running.node)}/nic/update"
        assert requests.get(url, params=query, auth=("router", token), timeout=60).text.startswith(reply)
    assert "10.0.0.20" not in answer("nas.example.com")


# --- approvals of ALIAS records -----------------------------------------------------------------


def is_active(zone: str) -> bool:
    (rule,) = (rule for rule in ("alias-publishes", "alias-private") if rule in sh(f"zone check {zone}"))
    return rule == "alias-publishes"


@pytest.mark.parametrize("is_approved", [False, True])
@pytest.mark.parametrize(
    ("layer", "deletion"),
    [
        ("example.com", "record delete www.example.com"),
        ("example.com", "record set www.example.com ALIAS other.example.com."),
        ("example.com", "zone delete example.com"),
        (VARIANT, f"record delete www.{VARIANT}"),
    ],
)
def test_undo_and_copy_keep_approvals_as_they_were(request, layer, deletion, is_approved):
    sh("zone configure acl.lan --query-acl 127.0.1.0/26")
    name = f"limited-{request.node.callspec.indices['layer']}-{is_approved}".lower()
    token = json.loads(sh(f"token create {name} --write zone:example.com --json"))["token"]
    sh(f"record set www.{layer} ALIAS db.acl.lan." + ("" if is_approved else f" --token {token}"))
    assert is_active(layer) == is_approved

    sh(deletion)
    sh(f"zone undo {layer} --yes")
    assert is_active(layer) == is_approved
    sh(f"zone copy {layer} example.net --publish")
    assert is_active("example.net") == is_approved
