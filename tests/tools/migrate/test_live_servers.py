"""Moves real BIND and PowerDNS servers into three nodes, while a validating Unbound and NSD keep asking.

Pass `-s` to see the reports and the number of queries. With `--large`, BIND has 22,000 more records, and
the access to all of its zones is probed with all keys.
"""

import json
from contextlib import closing
from itertools import product
from types import SimpleNamespace

import dns.message
import dns.update
import pytest

from aspen.migrate import Consequence
from tests.support.cli.documented import block_with, blocks_for
from tests.support.lab.lab import Lab
from tests.support.lab.old_servers import (
    API_KEY,
    BIND,
    CLIENT,
    NODES,
    NSD,
    OTHER_CLIENTS,
    POWERDNS,
    MigrationLab,
    key_clause,
    secret,
    version_address,
    zone_text,
)
from tests.support.peers.powerdns import SCHEMA
from tests.support.programs import needs
from tests.support.tiers import scaled
from tests.support.waiting import wait_until
from tests.tools.migrate.query_load import QueryLoad

PROGRAMS = ("named", "named-compilezone", "pdns_server", "nsd", "unbound", "knotd")
HOSTS = scaled(20, large=20_000)
pytestmark = [
    pytest.mark.slow,
    pytest.mark.nightly,
    pytest.mark.root,
    needs(*PROGRAMS),
    pytest.mark.skipif(not SCHEMA.exists(), reason="needs pdns-backend-sqlite3"),
]


@pytest.fixture(scope="module")
def migration(tmp_path_factory):
    with closing(Lab(tmp_path_factory.mktemp("migrate"))) as lab:
        yield MigrationLab(lab)


def by_name(report: dict) -> dict[str, dict]:
    return {zone["name"].removesuffix("."): zone for zone in report["zones"]}


def probe_access(migration: MigrationLab, server: str, zones, keys) -> set[tuple]:
    """Return the requests that a server allows, out of many. The updates delete records that don't exist."""
    allowed = set()
    for zone, source, key in product(zones, (CLIENT, *OTHER_CLIENTS), (None, *keys)):
        messages = {rrtype: dns.message.make_query(zone, rrtype) for rrtype in ("SOA", "AXFR")}
        for name, rrtype in (("host", "AAAA"), ("host", "TXT"), ("_acme-challenge", "TXT"), ("sub", "NS")):
            messages[f"{name} {rrtype}"] = update = dns.update.UpdateMessage(zone)
            update.delete(name, rrtype)
        for request, message in messages.items():
            if migration.is_allowed(message, server, source, key):
                allowed.add((zone, source, key, request))
    return allowed


def catch_up(migration: MigrationLab, load: QueryLoad, zones, at_nsd, version: int) -> None:
    """Wait until the nodes and NSD have this version of the zones. From then on, older answers are stale."""
    for zone in zones:
        for server in (*NODES, NSD) if zone in at_nsd else NODES:
            migration.wait_version(server, zone, version)
        load.versions[zone] = version
    load.wait_round()


def switch_over(migration: MigrationLab, load: QueryLoad, old_server, at_nsd) -> None:
    """Stop the old server, and change the zones in the cluster."""
    old_server.stop()
    load.wait_round()
    for zone in at_nsd:
        migration.aspen(CLIENT, "record", "set", f"*.any.{zone}", "A", version_address(4), "--ttl", "1")
    catch_up(migration, load, at_nsd, at_nsd, version=4)


def transferred(migration: MigrationLab, server: str, zone: str, key: str | None = None) -> set[str]:
    signing = () if key is None else ("-y", f"hmac-sha256:{key}:{secret(key)}")
    printed = migration.client.run(
        "dig", *signing, f"@{server}", zone, "AXFR", "+noall", "+answer", "+nosplit"
    )
    return {" ".join(line.lower().split()) for line in printed.splitlines() if line}


# --- BIND ---------------------------------------------------------------------------------------

BIND_KEYS = ("transfer", "dhcp", "acme", "host.self.test")
BIND_STATEMENTS = """
acl office { !192.0.2.66; 192.0.2.64/26; };
dnssec-policy split {
  keys { ksk lifetime unlimited algorithm 13; zsk lifetime unlimited algorithm 13; };
  nsec3param;
};
primaries upstream { 192.0.2.6 key transfer; };
zone "plain.test" { type primary; file "plain.test"; };
zone "sub.plain.test" { type primary; file "sub.plain.test"; notify explicit; also-notify { 192.0.2.6; }; };
zone "dynamic.test" { type primary; file "dynamic.test"; allow-update { key dhcp; }; };
zone "closed.test" {
  type primary; file "closed.test"; notify no; allow-transfer { none; };
  allow-update { !{ !office; any; }; key dhcp; };
};
zone "inline.test" { type primary; file "inline.test"; dnssec-policy default; inline-signing yes; };
zone "split.test" {
  type primary; file "split.test"; dnssec-policy split;
  update-policy { grant acme name _acme-challenge.split.test. TXT; grant dhcp zonesub A AAAA; };
};
zone "sealed.test" {
  type primary; file "sealed.test"; dnssec-policy default; inline-signing yes;
  notify no; allow-transfer { none; };
};
zone "self.test" { type primary; file "self.test"; update-policy { grant * self * A AAAA; }; };
zone "private.test" {
  type primary; file "private.test"; notify no;
  allow-query { office; localhost; }; allow-transfer { office; }; allow-update { 192.0.2.0/24; };
};
zone "copy.test" { type secondary; file "copy.test"; primaries { upstream; }; notify no; };
zone "forward.test" { type forward; forwarders { 192.0.2.6; }; };
"""
BIND_SIGNED = ("inline.test", "split.test", "sealed.test")
BIND_AT_NSD = ("plain.test", "sub.plain.test", "dynamic.test", "inline.test", "split.test", "self.test")
BIND_DYNAMIC = ("dynamic.test", "closed.test", "split.test")
BIND_PUBLIC = (*BIND_AT_NSD, "closed.test", "sealed.test", "copy.test")
BIND_ZONES = (*BIND_PUBLIC, "private.test")
BIND_PROBED = scaled(("closed.test", "split.test", "private.test"), large=BIND_ZONES)
BIND_PROBED_KEYS = scaled(("dhcp", "acme"), large=BIND_KEYS)


def bind_command(migration: MigrationLab) -> tuple[str, ...]:
    return "migrate", "bind", str(migration.hosts[BIND].folder / "named.conf")


def wait_fully_signed(migration: MigrationLab, server: str, zones) -> None:
    def is_signed(zone: str) -> bool:
        reply = migration.exchange(dns.message.make_query(f"x.any.{zone}", "A", want_dnssec=True), server)
        return len(reply.answer) == 2 and "NSEC" in reply.to_text()

    wait_until(lambda: all(map(is_signed, zones)), "the zones are signed", 60, 0.1)


def update_bind(migration: MigrationLab, version: int) -> None:
    """Change the dynamic zones. BIND writes such changes only to its journals."""
    for zone in BIND_DYNAMIC:
        update = dns.update.UpdateMessage(zone)
        update.replace("*.any", 1, "A", version_address(version))
        assert migration.is_allowed(update, BIND, OTHER_CLIENTS[0], "dhcp")
        assert version_address(version) not in (migration.hosts[BIND].folder / zone).read_text()


@pytest.fixture(scope="module")
def bind(migration):
    """Move BIND as the manual says, and return what was seen on the way."""
    seen = SimpleNamespace()
    files = {zone: zone_text(zone) for zone in BIND_ZONES if zone != "copy.test"}
    files["plain.test"] += f"sub NS ns1.sub\nns1.sub A {BIND}\n$GENERATE 1-{HOSTS} h$ A 198.51.100.1\n"
    files["inline.test"] += f"$GENERATE 1-{HOSTS // 10} h$ A 198.51.100.1\n"
    files["closed.test"] += "child NS ns.child\nns.child A 198.51.100.53\n"
    files["self.test"] = zone_text("self.test", serial=4_000_000_000)
    statements = "".join(map(key_clause, BIND_KEYS)) + BIND_STATEMENTS
    command = bind_command(migration)
    with (
        migration.nsd(BIND, "transfer", BIND_AT_NSD, ["copy.test"]),
        migration.bind("allow-transfer { key transfer; };", statements, files) as named,
    ):
        migration.wait_served(BIND, BIND_PUBLIC)
        wait_fully_signed(migration, BIND, BIND_SIGNED)
        update_bind(migration, version=2)
        for zone in BIND_AT_NSD:
            migration.wait_version(NSD, zone, 2 if zone in BIND_DYNAMIC else 1)
        wait_fully_signed(migration, NSD, ["inline.test", "split.test"])
        seen.load = QueryLoad(migration, BIND_PUBLIC, BIND_SIGNED, BIND_AT_NSD)
        seen.load.versions = dict.fromkeys(BIND_DYNAMIC, 2)
        with migration.unbound(BIND, BIND_PUBLIC, BIND_SIGNED), seen.load:
            seen.dry_run = migration.aspen(BIND, *command, "--dry-run")
            seen.after_dry_run = migration.json(BIND, "zone", "list") | migration.json(
                BIND, "zone", "key", "list"
            )
            seen.first = migration.aspen(BIND, *command)
            seen.before = migration.json(BIND, "zone", "list")
            seen.second = migration.json(BIND, *command)
            seen.after = migration.json(BIND, "zone", "list")
            seen.old_access = probe_access(migration, BIND, BIND_PROBED, BIND_PROBED_KEYS)
            seen.new_access = probe_access(migration, NODES[0], BIND_PROBED, BIND_PROBED_KEYS)
            update_bind(migration, version=3)
            seen.last = migration.json(BIND, *command)
            catch_up(migration, seen.load, BIND_DYNAMIC, BIND_AT_NSD, version=3)
            switch_over(migration, seen.load, named, BIND_AT_NSD)
        seen.at_nsd = {zone: transferred(migration, NSD, zone) for zone in BIND_AT_NSD}
    print(seen.first.stdout, f"Queries: {dict(seen.load.counts)}")
    return seen


def test_bind_moves_without_a_wrong_answer(bind):
    assert bind.load.failures == []


def test_dry_run_prints_the_settings(bind):
    assert "dynamic.test. update_keys: dhcp." in bind.dry_run.stdout


def test_dry_run_changes_nothing(bind):
    names = {item["name"] for item in (*bind.after_dry_run["zones"], *bind.after_dry_run["keys"])}
    assert not names & {"plain.test.", "private.test.", "copy.test.", "dhcp."}


def test_last_run_updates_only_the_changed_zones(bind):
    assert {name for name, zone in by_name(bind.last).items() if zone["changes"]} == set(BIND_DYNAMIC)


def test_implicit_secondary_becomes_explicit(bind):
    assert by_name(bind.second)["plain.test"]["settings"]["notify"] == [f"{NSD}:53"]


def test_report_names_what_was_left_behind(bind):
    assert "forward.test.: Aspen asks nobody else" in bind.first.stdout
    assert "Compared 10 of 10 zones" in bind.first.stderr


def test_secondary_gets_the_nsec3_chain(bind):
    assert any(" in nsec3 1 0 0 - " in line for line in bind.at_nsd["split.test"])


def test_progress_is_shown(bind):
    assert "[10/10] comparing" in bind.first.stderr


def test_output_has_no_secrets(bind):
    output = bind.dry_run.stdout + bind.first.stdout + bind.first.stderr + json.dumps(bind.second)
    assert not any(secret(key) in output for key in BIND_KEYS)


def test_second_run_on_bind_changes_nothing(bind):
    assert {item["result"] for item in (*bind.second["zones"], *bind.second["keys"])} == {"unchanged"}
    assert [zone["serial"] for zone in bind.after["zones"]] == [
        zone["serial"] for zone in bind.before["zones"]
    ]


@pytest.mark.parametrize(("zone", "source"), [("dynamic.test", "transfer"), ("closed.test", "files")])
def test_records_in_the_journal_are_moved(bind, zone, source):
    report = by_name(bind.second)[zone]
    assert report["source"] == source
    assert report["comparison"]["different"] == 0


def test_unsigned_zone_keeps_its_serial(bind):
    assert by_name(bind.second)["self.test"]["serial"] == 4_000_000_000


def test_comments_in_zone_files_are_moved(migration, bind):
    assert "; the web server" in migration.aspen(CLIENT, "zone", "export", "inline.test").stdout


def test_access_is_the_same_as_at_bind(bind):
    assert bind.new_access <= bind.old_access
    # A key's rules also restrict it in a zone that accepts the same update unsigned.
    lost = bind.old_access - bind.new_access
    assert {(zone, source, None, request) for zone, source, _, request in lost} <= bind.new_access


@pytest.mark.parametrize("zone", BIND_AT_NSD)
def test_secondary_ends_with_the_clusters_records(migration, bind, zone):
    assert bind.at_nsd[zone] == transferred(migration, NODES[0], zone, "transfer")


# --- BIND with views, and repeated migrations ---------------------------------------------------

VIEWS = """
view internal {
  match-clients { 192.0.2.64/26; 127.0.0.1; };
  zone "views.test" { type primary; file "internal"; };
  zone "intranet.test" { type primary; file "intranet"; };
};
view external {
  zone "views.test" { type primary; file "external"; };
};
"""


@pytest.fixture(scope="class")
def views(migration):
    """Run BIND with two views, and yield the command that moves it."""
    files = {
        "internal": zone_text("views.test", more="secret A 10.0.0.1\n"),
        "intranet": zone_text("intranet.test"),
        "external": zone_text("views.test"),
    }
    with migration.bind("notify no;", VIEWS, files):
        migration.wait_served(BIND, ["views.test"])
        yield bind_command(migration)


class TestViews:
    def test_unknown_view_is_an_error(self, migration, views):
        assert "internal, external" in migration.json(BIND, *views, "--view", "other", code=2)["reason"]

    def test_only_the_clients_of_the_view_get_its_zones(self, migration, views):
        migration.json(BIND, *views, "--view", "internal")
        query = dns.message.make_query("secret.views.test", "A")
        allowed = [
            migration.is_allowed(query, NODES[1], source, None) for source in (OTHER_CLIENTS[0], CLIENT)
        ]
        assert allowed == [True, False]

    def test_another_view_is_not_merged(self, migration, views):
        migration.json(BIND, *views, "--view", "internal")
        report = migration.json(BIND, *views, "--view", "external", code=1)
        assert "--replace" in by_name(report)["views.test"]["error"]

    def test_later_edits_are_overwritten_only_on_request(self, migration, views):
        command = (*views, "--view", "internal", "--zone", "intranet.test")
        migration.json(BIND, *command)
        migration.json(BIND, "record", "set", "new.intranet.test", "A", "10.0.0.2")
        assert "edited in the cluster" in migration.json(BIND, *command, code=1)["zones"][0]["error"]
        assert migration.json(BIND, *command, "--replace")["zones"][0]["changes"] == ["records"]

    def test_compare_shows_differences(self, migration, views):
        migration.json(BIND, *views, "--view", "internal")
        printed = migration.aspen(CLIENT, "zone", "compare", "views.test", "--with", BIND, code=1).stdout
        assert printed.startswith("+secret.views.test. 1 IN A 10.0.0.1\n7 records match, 1 differ")


def test_documented_commands_move_bind(request, migration):
    """The zone's secondary has a higher serial than BIND, so the migration must exceed that."""
    statements = 'zone "example.com" { type primary; file "example.com"; };'
    with migration.bind("", statements, {"example.com": zone_text("example.com", serial=7)}):
        migration.wait_served(BIND, ["example.com"])
        with migration.nsd(CLIENT, "transfer", [], ["example.com"]):
            migration.wait_served(NSD, ["example.com"])
            script = "".join(blocks_for(request)["how-to/migrate-bind.md"])
            migration.shell(BIND, script.replace("/etc/bind/", "").replace("192.0.2.9", BIND))
    assert migration.serial(NODES[1], "example.com") > 2026120101


def test_key_with_another_secret_gets_no_access(migration):
    migration.aspen(CLIENT, "zone", "key", "add", "clash")
    statements = key_clause("clash") + 'zone "clash.test" { type primary; file "clash.test"; };'
    with migration.bind(
        "notify no; allow-transfer { key clash; };", statements, {"clash.test": zone_text("clash.test")}
    ):
        migration.wait_served(BIND, ["clash.test"])
        report = migration.json(BIND, *bind_command(migration), code=1)
    assert report["keys"][0]["result"] == "failed"
    assert migration.json(CLIENT, "zone", "show", "clash.test")["settings"]["transfer_keys"] == []


# --- BIND beside the cluster --------------------------------------------------------------------

BESIDE = """
zone "beside.test" { type primary; file "beside.test"; dnssec-policy default; inline-signing yes; };
zone "undo.test" { type primary; file "undo.test"; dnssec-policy default; inline-signing yes; };
zone "edit.test" { type primary; file "edit.test"; allow-update { any; }; };
zone "hidden.test" { type secondary; primaries { 192.0.2.6 key transfer; }; allow-query { localnets; }; };
"""


@pytest.fixture(scope="class")
def beside(migration):
    """Run BIND with zones that everyone may transfer, and yield the command that moves one of them."""
    files = {zone: zone_text(zone) for zone in ("beside.test", "undo.test", "edit.test")}
    with (
        migration.nsd(BIND, "transfer", [], ["hidden.test"]),
        migration.bind("notify no; allow-transfer { any; };", key_clause("transfer") + BESIDE, files),
    ):
        migration.wait_served(BIND, [*files, "hidden.test"])
        wait_fully_signed(migration, BIND, ["beside.test", "undo.test"])
        yield *bind_command(migration), "--zone"


class TestBeside:
    def test_signed_secondary_is_promoted_without_a_wrong_answer(self, migration, beside):
        zones = ["beside.test"]
        migration.aspen(CLIENT, "zone", "secondary", "beside.test", "--primary", BIND)
        with migration.unbound(BIND, zones, zones), QueryLoad(migration, zones, zones, ()) as load:
            report = migration.json(BIND, *beside, "beside.test")
            load.wait_round()
        assert report["zones"][0]["dnssec"] == "keys moved"
        assert load.failures == []

    def test_private_secondary_keeps_its_acl(self, migration, beside):
        migration.json(BIND, *beside, "hidden.test")
        assert (
            "192.0.2.0/24" in migration.json(CLIENT, "zone", "show", "hidden.test")["settings"]["query_acl"]
        )

    def test_undo_removes_a_new_zone(self, migration, beside):
        migration.json(BIND, *beside, "undo.test")
        migration.aspen(CLIENT, "zone", "undo", "undo.test", "--since", "--yes")
        migration.aspen(CLIENT, "zone", "show", "undo.test", code=3)

    def test_undo_reverts_a_later_import(self, migration, beside):
        migration.json(BIND, *beside, "edit.test")
        update = dns.update.UpdateMessage("edit.test")
        update.replace("*.any", 1, "A", version_address(2))
        assert migration.is_allowed(update, BIND, CLIENT, None)
        migration.json(BIND, *beside, "edit.test")
        migration.wait_version(NODES[0], "edit.test", 2)
        migration.aspen(CLIENT, "zone", "undo", "edit.test", "--yes")
        migration.wait_version(NODES[0], "edit.test", 1)

    def test_settings_that_are_reset_are_reported(self, migration, beside):
        migration.json(BIND, *beside, "hidden.test")
        migration.aspen(CLIENT, "zone", "configure", "hidden.test", "--notify", "192.0.2.7")
        assert "notify no longer has 192.0.2.7" in migration.aspen(BIND, *beside, "hidden.test").stdout


# --- Knot and NSD -------------------------------------------------------------------------------

KNOT = f"""
key:
  - id: transfer
    algorithm: hmac-sha256
    secret: {secret("transfer")}
acl:
  - id: transfer
    key: transfer
    action: transfer
zone:
  - domain: catalog.invalid
    catalog-role: generate
    acl: transfer
  - domain: knot.test
    catalog-role: member
    catalog-zone: catalog.invalid
    dnssec-signing: on
    zonefile-sync: -1
    acl: transfer
"""


def test_documented_command_moves_knot(request, migration):
    (migration.hosts[BIND].folder / "transfer.key").write_text(f"hmac-sha256:transfer:{secret('transfer')}\n")
    (script,) = blocks_for(request)["how-to/migrate-bind.md"]
    with migration.knot(KNOT, {"knot.test.zone": zone_text("knot.test")}):
        migration.wait_served(BIND, ["knot.test"])
        printed = migration.shell(BIND, script.replace("/var/lib/", "").replace("192.0.2.9", BIND))
    assert "keys moved" in printed
    assert "all 9 records match" in printed


def test_documented_command_moves_nsd(request, migration):
    (move,) = blocks_for(request)["how-to/migrate-bind.md"]
    script = move + block_with("migrate-bind.md", "zone compare").replace("example.com", "one.nsd.test")
    (migration.hosts[NSD].folder / "transfer.key").write_text(key_clause("transfer"))
    with migration.nsd(BIND, "transfer", [], ["one.nsd.test", "two.nsd.test"]) as nsd:
        migration.wait_served(NSD, ["one.nsd.test", "two.nsd.test"])
        script = script.replace("/etc/nsd/nsd.conf", str(nsd.config_path)).replace("192.0.2.9", NSD)
        printed = migration.shell(NSD, script)
    assert "Compared 2 of 2 zones" in printed


# --- PowerDNS -----------------------------------------------------------------------------------

PDNS_KEYS = ("pdns-transfer", "pdns-update")
PDNS_SETTINGS = """
primary=yes
svc-autohints=yes
dnsupdate=yes
allow-dnsupdate-from=192.0.2.130
allow-axfr-ips=192.0.2.64/26,!192.0.2.66
"""
PDNS_SIGNED = ("signed.pdns.test", "rolling.pdns.test")
PDNS_AT_NSD = ("signed.pdns.test", "notes.pdns.test")
PDNS_ZONES = (*PDNS_AT_NSD, "rolling.pdns.test", "native.pdns.test")
PDNS_PROBED = ("notes.pdns.test", "native.pdns.test")
COMMENT = {"content": "ask Alice; first", "account": "bob", "modified_at": 1_700_000_000}
RRSETS = [
    {
        "name": "www.notes.pdns.test.",
        "type": "HTTPS",
        "ttl": 60,
        "records": [{"content": "1 . ipv4hint=auto"}],
    },
    {
        "name": "old.notes.pdns.test.",
        "type": "A",
        "ttl": 60,
        "records": [{"content": "198.51.100.7", "disabled": True}, {"content": "198.51.100.8"}],
        "comments": [COMMENT],
    },
    {"name": "long.notes.pdns.test.", "type": "TXT", "ttl": 60, "records": [{"content": f'"{"x" * 300}"'}]},
    {
        "name": "to.notes.pdns.test.",
        "type": "ALIAS",
        "ttl": 60,
        "records": [{"content": "www.signed.pdns.test."}],
    },
]


def pdnsutil_commands(folder) -> list[str]:
    commands = [f"import-tsig-key {key} hmac-sha256 {secret(key)}" for key in PDNS_KEYS]
    for zone in PDNS_ZONES:
        (folder / zone).write_text(zone_text(zone, old_server=POWERDNS))
        commands.append(f"load-zone {zone} {folder / zone}")
    for zone in (*PDNS_AT_NSD, "rolling.pdns.test"):
        commands.append(f"activate-tsig-key {zone} pdns-transfer primary")
    return [
        *commands,
        *(f"set-kind {zone} primary" for zone in PDNS_AT_NSD),
        "secure-zone signed.pdns.test rolling.pdns.test",
        "add-zone-key rolling.pdns.test ksk active ecdsa256",
        "set-meta signed.pdns.test SOA-EDIT INCREMENT-WEEKS",
        "set-meta notes.pdns.test ALLOW-DNSUPDATE-FROM 192.0.2.64/26",
        "set-meta notes.pdns.test TSIG-ALLOW-DNSUPDATE pdns-update",
        "set-meta notes.pdns.test X-OWNER web",
        "set-account notes.pdns.test ops",
        "set-meta native.pdns.test ALLOW-AXFR-FROM 192.0.2.128/25",
    ]


@pytest.fixture(scope="module")
def powerdns(migration):
    """Move PowerDNS as the manual says, and return what was seen on the way."""
    seen = SimpleNamespace()
    host = migration.hosts[POWERDNS]
    (host.folder / "wrong-key").write_text("wrong")
    command = ("migrate", "powerdns", "http://127.0.0.1:8081", "--api-key-file", str(host.folder / "api-key"))
    with migration.powerdns(PDNS_SETTINGS, pdnsutil_commands(host.folder)) as server:
        migration.wait_served(POWERDNS, PDNS_ZONES)
        patch_powerdns(migration, "notes.pdns.test", RRSETS)
        seen.load = QueryLoad(migration, PDNS_ZONES, PDNS_SIGNED, PDNS_AT_NSD)
        with (
            migration.nsd(POWERDNS, "pdns-transfer", PDNS_AT_NSD),
            migration.unbound(POWERDNS, PDNS_ZONES, PDNS_SIGNED),
        ):
            migration.wait_served(NSD, PDNS_AT_NSD)
            with seen.load:
                seen.wrong_key = migration.json(
                    POWERDNS, *command[:-1], str(host.folder / "wrong-key"), code=1
                )
                seen.first = migration.aspen(POWERDNS, *command, code=1)
                seen.second = migration.json(POWERDNS, *command, code=1)
                seen.old_access = probe_access(migration, POWERDNS, PDNS_PROBED, PDNS_KEYS)
                seen.new_access = probe_access(migration, NODES[0], PDNS_PROBED, PDNS_KEYS)
                for zone in PDNS_AT_NSD:
                    records = [{"content": version_address(3)}]
                    wildcard = {"name": f"*.any.{zone}.", "type": "A", "ttl": 1, "records": records}
                    patch_powerdns(migration, zone, [wildcard])
                migration.json(POWERDNS, *command, code=1)
                catch_up(migration, seen.load, PDNS_AT_NSD, PDNS_AT_NSD, version=3)
                switch_over(migration, seen.load, server, PDNS_AT_NSD)
            seen.at_nsd = {zone: transferred(migration, NSD, zone) for zone in PDNS_AT_NSD}
    print(seen.first.stdout, f"Queries: {dict(seen.load.counts)}")
    return seen


def patch_powerdns(migration: MigrationLab, zone: str, rrsets: list[dict]) -> None:
    body = json.dumps({"rrsets": [rrset | {"changetype": "REPLACE"} for rrset in rrsets]})
    path = f"/api/v1/servers/localhost/zones/{zone}."

    def is_accepted() -> bool:
        status = migration.hosts[POWERDNS].http(8081, "PATCH", path, body, {"X-API-Key": API_KEY}).status
        assert status in (204, 500)  # PowerDNS fails if its own NOTIFY thread has locked the SQLite database.
        return status == 204

    wait_until(is_accepted, "PowerDNS accepts the change")


def test_powerdns_moves_without_a_wrong_answer(powerdns):
    assert powerdns.load.failures == []


def test_wrong_api_key_is_reported(powerdns):
    assert "rejects the API key" in powerdns.wrong_key["reason"]


def test_second_run_on_powerdns_changes_nothing(powerdns):
    assert {item["result"] for item in (*powerdns.second["zones"], *powerdns.second["keys"])} == {"unchanged"}


def test_comments_and_disabled_records_are_moved(migration, powerdns):
    rrsets = migration.json(CLIENT, "record", "list", "notes.pdns.test")["records"]
    (rrset,) = [rrset for rrset in rrsets if rrset["name"].startswith("old.")]
    assert (rrset["comments"], rrset["disabled"]) == ([COMMENT], ["198.51.100.7"])


def test_metadata_is_moved(migration, powerdns):
    settings = migration.json(CLIENT, "zone", "show", "notes.pdns.test")["settings"]
    assert {"X-OWNER=web", "account=ops", "kind=Master"} <= set(settings["powerdns_metadata"])


def test_zone_in_a_key_rollover_stays_signed(powerdns):
    assert by_name(powerdns.second)["rolling.pdns.test"]["dnssec"] == "presigned"


def test_only_the_rollover_and_the_inert_alias_need_action(powerdns):
    urgent = [each for each in powerdns.second["findings"] if Consequence(each["consequence"]).needs_action]
    assert [(each["subject"], each["consequence"]) for each in urgent] == [
        ("rolling.pdns.test.", "bogus"),
        ("notes.pdns.test.", "different_answers"),
    ]


def test_access_is_the_same_as_at_powerdns(powerdns):
    assert powerdns.old_access <= powerdns.new_access
    # PowerDNS refuses a transfer with an unlisted key even from an address that needs no key.
    extra = powerdns.new_access - powerdns.old_access
    assert {(zone, source, None, request) for zone, source, _, request in extra} <= powerdns.old_access


@pytest.mark.parametrize("zone", PDNS_AT_NSD)
def test_secondary_of_powerdns_ends_with_the_clusters_records(migration, powerdns, zone):
    assert powerdns.at_nsd[zone] == transferred(migration, NODES[0], zone, "pdns-transfer")


def test_documented_commands_move_powerdns(request, migration):
    """PowerDNS allows no transfers, so the zone is compared with queries."""
    commands = ["create-zone example.org ns.example.net", "secure-zone example.org"]
    with migration.powerdns("disable-axfr=yes", commands):
        migration.wait_served(POWERDNS, ["example.org"])
        (move,) = blocks_for(request)["how-to/migrate-bind.md"]
        compare = block_with("migrate-bind.md", "zone compare").replace("example.com", "example.org")
        printed = migration.shell(POWERDNS, move)
        migration.shell(POWERDNS, compare.replace("192.0.2.9", POWERDNS))
    assert "all 3 records match" in printed
