"""Tests pasting records, copying a zone and replacing an address, against a real node."""

import json
import shlex
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from aspen.client import NodeClient
from aspen.client.zones import NodeZones
from aspen.dns.wire.name import name_to_text
from aspen.node.api.zones import ZoneClient
from tests.support.cli.documented import block_with, blocks_for
from tests.support.cli.guides import follow_guide
from tests.support.cli.runner import aspen
from tests.support.real_node import node_in_thread, set_limit, url_of

HEAD = "$TTL 300\n@ SOA ns1 hostmaster 7 7200 900 1209600 300\n@ NS ns1\nns1 A 203.0.113.53\n"


@pytest.fixture(scope="module")
def shared_server(tmp_path_factory):
    with capture_logs(), node_in_thread(tmp_path_factory.mktemp("node")) as thread:
        yield thread


@pytest.fixture
def server(shared_server, monkeypatch):
    """Make the commands use the shared node, and delete the zones that a test leaves."""
    monkeypatch.setenv("ASPEN_ADDR", url_of(shared_server.node))
    yield shared_server
    zones = ZoneClient(shared_server.node)
    for zone in shared_server.run(zones.list_zones()):
        shared_server.run(zones.delete(name_to_text(zone.apex)))


def sh(line, text=b"", **expected):
    stdin = text.encode() if isinstance(text, str) else text
    return aspen(*shlex.split(line), stdin=stdin, **expected)


def create(zone, records=""):
    sh(f"zone import {zone} -", HEAD + records)


def records(zone):
    """Return the lines of a zone, without those of `HEAD`."""
    lines = sh(f"record list {zone} --comments").stdout.splitlines()
    return {line for line in lines if "ns1." not in line}


def token(name, options):
    return json.loads(sh(f"token create {name} {options} --json").stdout)["token"]


def test_documented_commands_succeed(request, server, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    create("example.com")
    page = "how-to/bulk-changes.md"
    Path("records.txt").write_text(block_with("bulk-changes.md", "_dmarc"))
    follow_guide(page, blocks_for(request)[page])
    assert "example.net. 3600 IN MX 10 mail.provider.example." in records("example.net")


# --- pasting --------------------------------------------------------------------------------------


def test_paste_reads_lines_as_the_command_line_does(server):
    create("a.test", "www A 192.0.2.1\n")
    text = """
        ;; ANSWER SECTION:
        \x1b[32mwww.a.test\x1b[0m A 192.0.2.2
        shop\u00a060 IN CNAME shops.hosting.example
        @ MX 10 mx.eu
        mx.eu AAAA 2001:db8::25
        bücher ALIAS nowhere.example
        _dmarc TXT v=DMARC1; p=none
        key TXT ( "a"
                  "b" ) ; from the provider
        ;aspen-disabled www A 192.0.2.3
    """
    sh("record paste a.test -", text)
    assert records("a.test") == {
        "www.a.test. 300 IN A 192.0.2.1",
        "www.a.test. 300 IN A 192.0.2.2",
        "; disabled: www.a.test. 300 IN A 192.0.2.3",
        "shop.a.test. 60 IN CNAME shops.hosting.example.",
        "a.test. 3600 IN MX 10 mx.eu.a.test.",
        "mx.eu.a.test. 3600 IN AAAA 2001:db8::25",
        "xn--bcher-kva.a.test. 60 IN ALIAS nowhere.example.",
        '_dmarc.a.test. 3600 IN TXT "v=DMARC1; p=none"',
        'key.a.test. 3600 IN TXT "a" "b"',
        "; key.a.test. TXT: from the provider",
    }


def test_paste_accepts_other_encodings_and_line_ends(server):
    create("a.test")
    for number, (encoding, line_end) in enumerate((("utf-8-sig", "\r\n"), ("utf-16", "\r"), ("utf-8", "\n"))):
        sh("record paste a.test -", f't{number} TXT "é"{line_end}t{number} TXT é{line_end}'.encode(encoding))
    assert records("a.test") == {f't{number}.a.test. 3600 IN TXT "\\195\\169"' for number in range(3)}


SAVED_FILES = {
    "zone": f"{HEAD}bücher A 192.0.2.1 ; Büro\n",
    "hosts": "# Büro\n192.0.2.1 bücher\n",
    "csv": "name,type,value,comment\nbücher,A,192.0.2.1,Büro\n",
    "json": '[{"Name": "bücher.a.test.", "Type": "A", "TTL": 60,\n'
    '"ResourceRecords": [{"Value": "192.0.2.1"}]}]',
}


@pytest.mark.parametrize("command", ["zone import", "record paste"])
@pytest.mark.parametrize("kind", SAVED_FILES)
def test_every_format_is_read_as_utf16(server, kind, command):
    create("a.test")
    text = SAVED_FILES[kind].replace("\n", "\r\n")
    if kind == "zone":
        text = text.replace("bücher", "xn--bcher-kva")
    sh(f"{command} a.test -", text.encode("utf-16"))
    assert any(
        line.startswith("xn--bcher-kva.a.test. ") and "192.0.2.1" in line for line in records("a.test")
    )


@pytest.mark.parametrize("command", ["zone import", "record paste"])
@pytest.mark.parametrize("kind", ["hosts", "csv", "json"])
def test_other_encodings_are_refused(server, kind, command):
    create("a.test")
    sh(f"{command} a.test -", SAVED_FILES[kind].encode("cp1252"), code=1, says="save it as UTF-8")
    assert records("a.test") == set()


def test_record_data_of_a_zone_file_is_stored_as_bytes(server):
    sh("zone import a.test -", f'{HEAD}t TXT "Büro"\n'.encode("cp1252"))
    assert 't.a.test. 300 IN TXT "B\\252ro"' in records("a.test")


def test_pasted_zone_file_keeps_its_meaning(server):
    create("a.test")
    sh("record paste a.test -", f"$ORIGIN a.test.\n{HEAD}www CNAME web.eu\n", says="SOA record was skipped")
    assert records("a.test") == {"www.a.test. 300 IN CNAME web.eu.a.test."}


def test_paste_replaces_only_the_pasted_rrsets(server):
    create("a.test", "www A 192.0.2.1\nwww AAAA 2001:db8::1\n")
    diff = sh("record paste a.test - --replace --dry-run", "www A 192.0.2.2").stdout.splitlines()
    assert diff[:-1] == ["-www.a.test. 300 IN A 192.0.2.1", "+www.a.test. 300 IN A 192.0.2.2"]
    assert "www.a.test. 300 IN A 192.0.2.1" in records("a.test")


def test_paste_lists_every_invalid_line(server):
    create("a.test")
    text = "ok A 192.0.2.1\nbad A 192.0.2\nwww.b.test. A 192.0.2.1\n@ CNAME ok\nq TXT “text”\n"
    errors = sh("record paste a.test -", text, code=1).stderr.splitlines()[1:]
    assert [error.split(":")[1] for error in errors] == ["2", "3", "4", "5"]
    assert records("a.test") == set()


def test_paste_is_bounded(server, monkeypatch):
    create("a.test")
    set_limit(monkeypatch, "PASTE_RECORDS", 5)
    sh("record paste a.test -", "$GENERATE 1-9 h$ A 192.0.2.$", code=1, says="at most 5 records")


def test_paste_obeys_record_rules(server):
    create("a.test")
    limited = token("web", "--write zone:a.test --only 'www.a.test A'")
    sh(f"record paste a.test - --token {limited}", "www A 192.0.2.1\ndb A 192.0.2.2", code=1, says="may not")
    assert records("a.test") == set()


def test_paste_changes_ptr_records_on_request(server):
    create("a.test")
    create("2.0.192.in-addr.arpa")
    sh("record paste 192.0.2.0/24 -", "192.0.2.9 PTR printer.a.test")
    sh("record paste a.test - --ptr", "www A 192.0.2.1")
    assert records("192.0.2.0/24") == {
        "1.2.0.192.in-addr.arpa. 3600 IN PTR www.a.test.",
        "9.2.0.192.in-addr.arpa. 3600 IN PTR printer.a.test.",
    }


# --- copying --------------------------------------------------------------------------------------

SOURCE = """@ MX 10 mail
@ TXT "v=spf1 include:_spf.a.test -all"
mail A 192.0.2.25 ; in rack 7
app CNAME web.child
child NS ns.other.example.
child DS 1 13 2 0000000000000000000000000000000000000000000000000000000000000000
;aspen-disabled old CNAME mail
pool ALIAS nowhere.example.
"""


def test_copy_moves_the_names_that_it_copies(server):
    create("a.test", SOURCE)
    sh("zone secure a.test")
    sh("zone copy a.test b.test", says="b.test. TXT still mentions a.test")
    assert records("b.test") == {
        "b.test. 300 IN MX 10 mail.b.test.",
        'b.test. 300 IN TXT "v=spf1 include:_spf.a.test -all"',
        "mail.b.test. 300 IN A 192.0.2.25",
        "; mail.b.test. A: in rack 7",
        "app.b.test. 300 IN CNAME web.child.a.test.",
        "child.b.test. 300 IN NS ns.other.example.",
        "; disabled: old.b.test. 300 IN CNAME mail.b.test.",
        "pool.b.test. 60 IN ALIAS nowhere.example.",
    }
    assert sh("record get b.test NS").stdout == "b.test. 300 IN NS ns1.a.test.\n"


def test_copy_can_keep_targets(server):
    create("a.test", SOURCE)
    assert (
        "+b.test. 300 IN MX 10 mail.a.test." in sh("zone copy a.test b.test --keep-targets --dry-run").stdout
    )
    sh("zone show b.test", code=3)


def test_copy_stays_private_but_grants_nothing(server):
    create("a.test")
    sh("zone configure a.test --query-acl 10.0.0.0/8 --transfer-acl 10.0.0.0/8")
    sh("zone copy a.test b.test")
    settings = json.loads(sh("zone show b.test --json").stdout)["settings"]
    assert (settings["query_acl"], settings["transfer_acl"]) == (["10.0.0.0/8"], [])


def test_copy_never_overwrites(server):
    create("a.test")
    create("b.test")
    sh("zone copy a.test b.test", code=1, says="already")


def test_copy_needs_to_read_the_source(server):
    create("a.test")
    limited = token("copier", "--write zone:b.test")
    sh(f"zone copy a.test b.test --token {limited}", code=1, says="may not read zone:a.test")


# --- replacing an address -------------------------------------------------------------------------

REPLACE = "record replace-address 192.0.2.1 192.0.2.9"


def test_address_is_replaced_in_all_zones_and_variants(server):
    create("a.test", 'www A 192.0.2.1\nwww A 192.0.2.10\n@ TXT "v=spf1 ip4:192.0.2.1 -all"\n')
    create("b.test", "@ A 192.0.2.1\n@ A 192.0.2.9\n;aspen-disabled spare A 192.0.2.1\n")
    sh("view set office")
    sh("record set intra.b.test..office A 192.0.2.1 --ttl 60")
    result = sh(f"{REPLACE} --yes", says='ip4:192.0.2.1 -all"` has the address too')
    assert result.stdout.endswith("changed 3 of 3 zones with 192.0.2.1\n")
    assert {"www.a.test. 300 IN A 192.0.2.9", "www.a.test. 300 IN A 192.0.2.10"} < records("a.test")
    assert records("b.test..office") == {
        "b.test. 300 IN A 192.0.2.9",
        "; disabled: spare.b.test. 300 IN A 192.0.2.9",
        "intra.b.test. 60 IN A 192.0.2.9",
    }
    sh(f"{REPLACE} --yes", code=3)


def test_replacement_shows_its_diff_and_asks(server):
    create("a.test", "www AAAA 2001:db8::1\n")
    result = sh("record replace-address 2001:DB8:0::1 2001:db8::2", code=1, says="add --yes")
    assert "-www.a.test. 300 IN AAAA 2001:db8::1\n+www.a.test. 300 IN AAAA 2001:db8::2" in result.stdout
    assert records("a.test") == {"www.a.test. 300 IN AAAA 2001:db8::1"}


def test_replacement_reports_zones_that_it_may_not_change(server):
    for zone in ("a.test", "b.test", "secret.test"):
        create(zone, "www A 192.0.2.1\n")
    limited = token("b", "--read zone:a.test --write zone:b.test")
    report = json.loads(sh(f"{REPLACE} --yes --json --token {limited}", code=1).stdout)
    assert {zone["zone"]: zone["status"] for zone in report["zones"]} == {
        "a.test.": "skipped",
        "b.test.": "done",
    }


def test_replacement_skips_a_zone_that_differs_from_the_review(server):
    create("a.test", "www A 192.0.2.1\n")
    (reviewed,) = json.loads(sh(f"{REPLACE} --dry-run --json").stdout)["zones"]
    sh("record set new.a.test A 192.0.2.1")

    async def replace():
        async with NodeClient(url_of(server.node)) as client:
            expected = {reviewed["zone"]: reviewed["digest"]}
            return await NodeZones(client).replace_address("192.0.2.1", "192.0.2.9", expected=expected)

    assert [zone["status"] for zone in server.run(replace())["zones"]] == ["skipped"]


def test_replacement_moves_the_ptr_record(server):
    create("a.test", "@ A 192.0.2.1\nserver A 192.0.2.1\n")
    create("2.0.192.in-addr.arpa", "1 PTR server.a.test.\n")
    sh(f"{REPLACE} --yes --ptr")
    assert records("192.0.2.0/24") == {"9.2.0.192.in-addr.arpa. 3600 IN PTR server.a.test."}


def test_replacement_over_its_limit_changes_nothing(server, monkeypatch):
    create("a.test", "www A 192.0.2.1\n")
    create("b.test", "www A 192.0.2.1\n")
    set_limit(monkeypatch, "REPLACE_ADDRESS_ZONES", 1)
    sh(f"{REPLACE} --yes", code=1, says="more than 1 zones")
    sh(f"{REPLACE} --yes --zone b.test")
    assert records("a.test") == {"www.a.test. 300 IN A 192.0.2.1"}


def test_replacement_rejects_bad_addresses(server):
    sh("record replace-address 192.0.2.1 2001:db8::1", code=1, says="both be IPv4")
    sh("record replace-address 192.0.2.0/24 192.0.2.1", code=1, says="not an IP address")


def test_embedded_client_pastes_copies_and_replaces(server):
    create("a.test")
    zones = ZoneClient(server.node)
    server.run(zones.paste("a.test", "www A 192.0.2.1"))
    server.run(zones.copy("a.test", "b.test"))
    assert server.run(zones.replace_address("192.0.2.1", "192.0.2.9")).complete
    assert records("b.test") == {"www.b.test. 3600 IN A 192.0.2.9"}


@pytest.mark.parametrize("table", ["name\tip\n\\052.w\t192.0.2.1\n", "ip,name\n192.0.2.1,\\052.w\n"])
def test_octal_star_in_a_table_is_a_wildcard(server, table):
    sh("zone import star.example -", table)
    assert "\n*.w\t" in sh("zone export star.example").stdout
