"""A migration from a real BIND or PowerDNS succeeds only if clients notice no difference."""

import json
import re
import sqlite3
import subprocess
from contextlib import closing
from datetime import UTC, datetime

import dns.message
import dns.query
import pytest
from structlog.testing import capture_logs

from aspen.migrate import Consequence
from tests.support.cli.runner import aspen, on_terminal
from tests.support.e2e.clients import HOST
from tests.support.e2e.ports import free_port
from tests.support.peers.bind import BindPeer
from tests.support.peers.powerdns import PowerDnsPeer
from tests.support.programs import needs, program
from tests.support.real_node import node_in_thread, url_of

pytestmark = [pytest.mark.slow, needs("named", "dnssec-signzone", "pdns_server", "delv")]

# The timers are Aspen's defaults, which `aspen zone secure` would adjust.
ZONE = "$TTL 300\n@ SOA ns.invalid. admin 1 7200 900 1209600 60\n@ NS ns.invalid.\nwww A 192.0.2.1\n"


def ask(port, name, rrtype):
    query = dns.message.make_query(name, rrtype, want_dnssec=True)
    return dns.query.tcp(query, HOST, port=port, timeout=30)


def served(port, name, rrtype):
    rrsets = [rrset for rrset in ask(port, name, rrtype).answer if rrset.rdtype.name == rrtype]
    return {record for rrset in rrsets for record in rrset}


def urgent(report):
    return [each for each in report["findings"] if Consequence(each["consequence"]).needs_action]


class Move:
    """A dry run, and then the migration."""

    def __init__(self, node, old, *command):
        self.old = old
        self.port = node.dns_address[1]
        self.addr = ("--addr", url_of(node))
        self._command = ("migrate", *command, *self.addr)
        self.plan = self.json("--dry-run", code=1)
        self.report = self.json(code=1)

    def run(self, *options, code=0):
        return aspen(*self._command, *options, code=code)

    def on_terminal(self, *options, code=0):
        return on_terminal(*self._command, *options, code=code)

    def json(self, *options, code=0):
        return json.loads(self.run("--json", *options, code=code).stdout)

    def says(self, zone, consequence):
        findings = (each for each in self.report["findings"] if each["subject"] == f"{zone}.")
        return "\n".join(each["message"] for each in findings if each["consequence"] == consequence)

    def validate(self, zone, name):
        """Return delv's verdict on Aspen's answer, with the old server's keys as trust anchors."""
        keys = (
            key.to_text().split(maxsplit=3) for key in served(self.old.port, zone, "DNSKEY") if key.flags & 1
        )
        anchors = "".join(f'{zone} static-key {" ".join(fields)} "{key}";' for *fields, key in keys)
        file = self.old.folder / "anchors"
        file.write_text(f"trust-anchors {{ {anchors} }};")
        return tool(file.parent, f"delv @{HOST} -p {self.port} -a {file} +root={zone} {name}.{zone}")


def tool(folder, command):
    name, *arguments = command.split()
    return subprocess.run(
        [program(name), *arguments], cwd=folder, capture_output=True, text=True, check=True
    ).stdout


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with (
        capture_logs(),
        node_in_thread(tmp_path_factory.mktemp("node")) as thread,
    ):
        yield thread.node


@pytest.fixture(scope="module")
def bind(node, tmp_path_factory):
    folder = tmp_path_factory.mktemp("bind")

    def new_key(zone, options=""):
        return tool(folder, f"dnssec-keygen -q -a 13 {options} {zone}").strip()

    def signed(zone, records="", options="", ksk_options=""):
        (folder / zone).write_text(ZONE + records)
        new_key(zone, f"-f KSK {ksk_options}")
        zsk = new_key(zone)
        tool(folder, f"dnssec-signzone -q -S {options} {zone}")
        return zsk

    new_key("spare.bind", "-P now -A none")
    signed("spare.bind", ksk_options="-P sync now")
    (folder / "other").mkdir()
    signed("shared.bind", (folder / f"other/{new_key('shared.bind', '-K other')}.key").read_text())
    signed("leaving.bind", "@ CDS 0 0 0 00\n@ CDNSKEY 0 3 0 AA==\n")
    (folder / f"{signed('keyless.bind')}.private").unlink()
    signed("origin.bind")
    signed("parent.bind")
    signed("child.parent.bind")
    signed("plain.bind", options="-3 - -H 0")
    signed("optout.bind", "child NS ns.invalid.\n", options="-3 abcd -H 5 -A")
    (folder / "lint").write_text(ZONE + "".join(f"h{number} CNAME www.lint.bind\n" for number in range(15)))
    files = {file.stem: file.name for file in folder.glob("*.signed")} | {"lint.bind": "lint"}
    named = BindPeer(
        folder, "".join(f'zone {zone} {{ type primary; file "{file}"; }};' for zone, file in files.items())
    )
    named.options = "notify no; allow-transfer { any; };"
    with named.start():
        yield Move(node, named, "bind", named.config_path)


POWERDNS_ZONES = {
    "spare": [
        "add-zone-key {} ksk active ecdsa256",
        "add-zone-key {} zsk active ecdsa256",
        "add-zone-key {} zsk inactive ecdsa256",
        "set-publish-cds {}",
    ],
    "leaving": ["secure-zone {}", "set-publish-cdnskey {} delete"],
    "keyless": ["add-zone-key {} ksk active 1024 rsasha1-nsec3-sha1", "rectify-zone {}"],
    "inactive": ["add-zone-key {} ksk inactive ecdsa256"],
    "secondary": ["secure-zone {}", "set-kind {} secondary", "change-secondary-zone-primary {} 127.0.0.1:1"],
    "plain": ["secure-zone {}", "set-nsec3 {} '1 0 0 -'", "rectify-zone {}"],
    "optout": ["secure-zone {}", "set-nsec3 {} '1 1 5 abcd'", "rectify-zone {}"],
    "narrow": ["secure-zone {}", "set-nsec3 {} '1 0 0 -' narrow"],
    "unquoted": [],
    "closed": [],
    "dname": [],
    "lua": [],
}
ROWS = [
    ("TXT", "no quotes", "unquoted.pdns"),
    ("TXT", "no quotes", "closed.pdns"),
    ("DNAME", "example.net", "dname.pdns"),
    ("LUA", "A \"'192.0.2.1'\"", "lua.pdns"),
]


@pytest.fixture(scope="module")
def powerdns(node, tmp_path_factory):
    folder = tmp_path_factory.mktemp("powerdns")
    (folder / "zone").write_text(ZONE)
    (folder / "api-key").write_text("key")
    commands = [
        command.format(f"{label}.pdns")
        for label, own in POWERDNS_ZONES.items()
        for command in (f"load-zone {{}} {folder}/zone", *own)
    ]
    commands += [
        f"set-meta {label}.pdns ALLOW-AXFR-FROM {HOST}" for label in ("keyless", "unquoted", "spare")
    ]
    port = free_port()
    settings = f"api=yes\napi-key=key\nwebserver-port={port}\nallow-axfr-ips="
    with PowerDnsPeer(folder, settings).start(*commands) as server:
        with closing(sqlite3.connect(folder / "database")) as database, database:
            database.executemany(
                "insert into records (domain_id, name, type, content, ttl) "
                "select id, 'row.' || name, ?, ?, 300 from domains where name = ?",
                ROWS,
            )
        yield Move(node, server, "powerdns", f"{HOST}:{port}", "--api-key-file", folder / "api-key")


@pytest.fixture
def move(request, zone):
    return request.getfixturevalue("bind" if zone.endswith("bind") else "powerdns")


@pytest.mark.nightly
def test_dry_run_finds_what_the_migration_finds(bind, powerdns):
    assert urgent(bind.plan) == urgent(bind.report)
    assert urgent(powerdns.plan) == urgent(powerdns.report)


@pytest.mark.parametrize(
    ("zone", "consequence", "text"),
    [
        ("leaving.bind", "different_answers", "asks the parent to remove the DS record"),
        ("leaving.pdns", "different_answers", "asks the parent to remove the DS record"),
        ("parent.bind", "not_moved", "doesn't delegate child.parent.bind."),
        ("shared.bind", "unchecked", "if another key needs its DS record too"),
        ("spare.bind", "note", "DNSKEY records changes from 300 to 3600"),
        ("spare.pdns", "note", "DNSKEY records changes from 60 to 3600"),
        ("inactive.pdns", "different_answers", "DNSKEY records were left out"),
        ("secondary.pdns", "not_moved", "signs this secondary zone"),
        ("closed.pdns", "not_moved", "pdnsutil check-zone"),
        ("dname.pdns", "different_answers", "dname-processing is off"),
        ("lua.pdns", "different_answers", "row.lua.pdns. LUA was left out"),
        ("optout.bind", "note", "opt-out is turned off, the extra iterations go from 5 to 0, the salt is"),
        ("optout.pdns", "note", "opt-out is turned off, the extra iterations go from 5 to 0, the salt is"),
        ("narrow.pdns", "note", "narrow NSEC3"),
    ],
)
def test_finding_states_its_consequence(move, zone, consequence, text):
    assert text in move.says(zone, consequence)


def test_signed_zone_delegates_an_origin_of_the_cluster(bind):
    aspen("zone", "delete", "origin.bind", *bind.addr)
    aspen("config", "set", "origins", "keys.origin.bind", *bind.addr)
    assert "adds a delegation for keys.origin.bind." in bind.run("--zone", "origin.bind", code=1).stdout
    assert "fully validated" in bind.validate("origin.bind", "www")
    assert "unsigned answer" in bind.validate("origin.bind", "keys")
    aspen("config", "unset", "origins", *bind.addr)


@pytest.mark.parametrize("zone", ["keyless.bind", "keyless.pdns"])
def test_zone_without_its_keys_gets_a_date(move, zone):
    _, signatures = sorted(ask(move.port, zone, "SOA").answer, key=lambda rrset: rrset.rdtype)
    expiry = datetime.fromtimestamp(signatures[0].expiration, UTC)
    assert f"stops validating on {expiry:%Y-%m-%d %H:%M}" in move.says(zone, "bogus")


@pytest.mark.parametrize("zone", ["spare.bind", "shared.bind", "spare.pdns"])
def test_other_keys_and_requests_to_the_parent_stay_published(move, zone):
    assert len(served(move.port, zone, "DNSKEY")) == 3
    for rrtype in ("DNSKEY", "CDS", "CDNSKEY"):
        assert served(move.port, zone, rrtype) == served(move.old.port, zone, rrtype)
    assert "fully validated" in move.validate(zone, "www")
    (again,) = move.json("--zone", zone)["zones"]
    assert (again["dnssec"], again["result"]) == ("keys moved", "unchanged")


@pytest.mark.parametrize("zone", ["plain.bind", "optout.bind", "plain.pdns", "optout.pdns", "narrow.pdns"])
def test_nsec3_zone_stays_nsec3(move, zone):
    proof = move.validate(zone, "missing")
    assert "negative response, fully validated" in proof
    assert "NSEC3 1 0 0 -" in proof
    assert ("NSEC3" in move.says(zone, "note")) != zone.startswith("plain")
    assert move.json("--zone", zone)["zones"][0]["result"] == "unchanged"


def test_key_records_of_the_cluster_are_removed_only_on_request(bind):
    aspen("record", "set", "shared.bind", "CDS", f"1 13 2 {'ab' * 32}", *bind.addr)
    assert "--replace" in bind.run("--zone", "shared.bind", code=1).stdout
    assert bind.json("--zone", "shared.bind", "--replace")["zones"][0]["changes"] == ["keys"]
    assert not served(bind.port, "shared.bind", "CDS")


def test_promoted_secondary_keeps_the_other_keys(bind):
    aspen("zone", "delete", "shared.bind", *bind.addr)
    aspen("zone", "secondary", "shared.bind", "--primary", f"{HOST}:{bind.old.port}", *bind.addr)
    bind.run("--zone", "shared.bind", "--dry-run")
    bind.run("--zone", "shared.bind")
    assert served(bind.port, "shared.bind", "DNSKEY") == served(bind.old.port, "shared.bind", "DNSKEY")


def test_zone_that_breaks_the_api_is_transferred(powerdns):
    assert "without comments" in powerdns.run("--zone", "unquoted.pdns").stdout
    assert [record.strings for record in served(powerdns.port, "row.unquoted.pdns", "TXT")] == [
        (b"no quotes",)
    ]


def test_transfer_gets_the_same_checks(bind):
    source = (f"{HOST}:{bind.old.port}", "--key-dir", bind.old.folder, "--zone", "leaving.bind")
    printed = aspen("migrate", "axfr", *source, "--dry-run", *bind.addr, code=1).stdout
    assert bind.says("leaving.bind", "different_answers") in printed


def test_report_starts_with_what_needs_action_and_ends_with_lint(bind):
    result = bind.run(code=1)
    assert re.findall(r"^\w.*:$", result.stdout, re.MULTILINE) == [
        "Not moved:",
        "DNSSEC validation will fail:",
        "Answers will differ:",
        "To be checked:",
        "Notes:",
        "Lint:",
    ]
    for text in (result.stdout, bind.on_terminal(code=1)):
        assert text.startswith("Not moved:")
        assert text.endswith("more, which --json lists\n")
    assert "\nCompared " in result.stderr
    assert "3 findings need action" in result.stderr
