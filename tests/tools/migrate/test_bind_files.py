"""Reads BIND's configuration and zone files as distributions and operators write them, with BIND stopped."""

import asyncio
import socket
import subprocess
from pathlib import Path

import pytest

from aspen.errors import ConfigError
from aspen.migrate import ServerDescription, read_bind
from tests.support.e2e.moved_bind import write_files
from tests.support.programs import needs

pytestmark = needs("named-checkconf")

SECRET = "c2VjcmV0IG9mIHNpeHRlZW4gYnl0ZXM="
ZONE = """$TTL 1D
@ IN SOA ns1 hostmaster (
    2026120101 ; serial
    3H 15M 1W 1D )
  NS ns1
  NS ns2
ns1 A 192.0.2.1
ns2 A 192.0.2.2 ; in the basement
$INCLUDE hosts
"""
FILES = {
    "named.conf": """
        // The layout of Debian.
        include "named.conf.options";
        include "named.conf.local";
        zone "." { type hint; file "/dev/null"; };
        zone "localhost" { type master; file "db.local"; };
    """,
    "named.conf.options": f"""
        /* Who is who. */
        acl "Secondaries" {{ 192.0.2.2; 2001:db8::2; }};
        acl trusted {{ !10.9/16; 10/8; secondaries; }};  # Prefixes may be short.
        key "Xfer.Key" {{ algorithm HMAC-MD5.SIG-ALG.REG.INT; secret "{SECRET}"; }};
        key "rndc-key" {{ algorithm hmac-sha256; secret "{SECRET}"; }};
        masters "Hidden" port 5353 {{ 192.0.2.8 key xfer.key; }};
        options {{
            directory ".";
            listen-on port 5300 {{ any; }};
            recursion no;
            dialup no;  // BIND warns that this is deprecated.
            version "none of your business";
            allow-transfer {{ secondaries; key xfer.key; }};
            also-notify {{ hidden; 192.0.2.7; }};
        }};
    """,
    "named.conf.local": """
        zone "Example.COM." IN { type Master; file "db.example"; };
        zone "raw.example" { type master; file "db.raw"; masterfile-format raw; notify Explicit; };
        zone "0/25.2.0.192.in-addr.arpa" { type master; file "db.example"; allow-query { trusted; }; };
        zone "copy.example" { type slave; masters { hidden; }; notify no; };
        zone "broken.example" { type master; file "missing"; };
    """,
    "db.example": ZONE,
    "hosts": "$GENERATE 1-3 host$ A 192.0.2.1$\n",
}


def read(folder: Path, **options) -> ServerDescription:
    with socket.socket() as stopped:  # The port is ours, and refuses connections.
        stopped.bind(("127.0.0.1", 0))
        return asyncio.run(
            read_bind(folder / "named.conf", server=f"127.0.0.1:{stopped.getsockname()[1]}", **options)
        )


@pytest.fixture(scope="module", params=["\n", "\r\n"], ids=["LF", "CRLF"])
def server(request, tmp_path_factory) -> ServerDescription:
    folder = tmp_path_factory.mktemp("bind")
    for name, text in FILES.items():
        (folder / name).write_text(text, newline=request.param)
    compile_raw = ["named-compilezone", "-q", "-i", "none", "-F", "raw", "-o", "db.raw"]
    subprocess.run([*compile_raw, "raw.example", "db.example"], cwd=folder, check=True)
    return read(folder)


@pytest.fixture
def zones(server):
    return {zone.name.removesuffix("."): zone for zone in server.zones}


@pytest.mark.parametrize("name", ["example.com", "raw.example", "0/25.2.0.192.in-addr.arpa"])
def test_records_are_read(zones, name):
    assert len(zones[name].records) == 8


def test_comments_are_read(zones):
    assert [item.content for items in zones["example.com"].comments.values() for item in items] == [
        "in the basement"
    ]


def test_transfer_acl_is_inherited(zones):
    settings = zones["example.com"].settings
    assert settings.transfer_acl == ("192.0.2.2/32", "2001:db8::2/128")
    assert settings.transfer_keys == ("xfer.key.",)


def test_negated_network_is_left_out(zones):
    acl = zones["0/25.2.0.192.in-addr.arpa"].settings.query_acl
    assert acl == ("10.0.0.0/8", "!10.9.0.0/16", "192.0.2.2/32", "2001:db8::2/128")


def test_secondaries_are_explicit(zones):
    explicit = ("192.0.2.8:5353#xfer.key.", "192.0.2.7:53")
    assert zones["raw.example"].settings.notify == explicit
    assert zones["example.com"].settings.notify == (*explicit, "192.0.2.2:53")


def test_named_primaries_are_resolved(zones):
    assert zones["copy.example"].primaries == ("192.0.2.8:5353#xfer.key.",)


def test_missing_file_fails_only_its_zone(zones):
    assert [name for name, zone in zones.items() if zone.error] == ["broken.example"]


def test_housekeeping_is_skipped(server, zones):
    assert "localhost" not in zones
    assert list(server.keys) == ["xfer.key."]


def test_ignored_option_is_reported(server):
    assert server.problems == ["these options were ignored: dialup, version"]


def test_syntax_error_hides_the_secret(tmp_path):
    (tmp_path / "named.conf").write_text(f'key k {{ algorithm hmac-sha256 "{SECRET}"; }};')
    with pytest.raises(ConfigError, match=r"named\.conf:1") as error:
        read(tmp_path)
    assert SECRET[:8] not in str(error.value)


def test_part_of_a_configuration_is_refused(tmp_path):
    (tmp_path / "named.conf").write_text('zone "example.com" { type master; file "db.example"; };')
    with pytest.raises(ConfigError, match="no `options` block"):
        read(tmp_path)


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        pytest.param("acl a " + "{" * 200_000, "nested too deeply|nesting", id="braces"),
        pytest.param("\x1b[2J\x07 yes;", r"named\.conf:1: unknown option", id="control characters"),
        pytest.param('include "named.conf";', "includes itself", id="loop"),
        pytest.param('include "\0";', "line 1: the text is not UTF-8", id="null byte"),
        pytest.param('include "absent";', "absent can't be read.*--root", id="missing include"),
    ],
)
def test_unusable_configuration_is_explained(tmp_path, text, reason):
    (tmp_path / "named.conf").write_text(text)
    with pytest.raises(ConfigError, match=reason) as error:
        read(tmp_path)
    assert str(error.value).isprintable()


def test_null_byte_in_an_included_name_fails_its_zone(tmp_path):
    config = f'options {{ directory "{tmp_path}"; }}; zone "example.com" {{ type primary; file "db"; }};'
    write_files(tmp_path, {"named.conf": config, "db": ZONE.replace("hosts", "ho\0sts")})
    (zone,) = read(tmp_path).zones
    assert "null byte" in zone.error


def test_every_path_stays_in_the_root(tmp_path):
    files = {
        "named.conf": """
            # include "/absent";
            options { directory "/var/named"; INCLUDE /* relative */ "../../../access"; };
            include "/var/named/*.conf";
        """,
        "access": "allow-query { 10.0.0.1; localnets; };",
        "data/one.conf": 'zone "one.example" { type primary; file "db"; };',
        "data/two.conf": 'zone "two.example" { type primary; file "/var/named/db"; };',
        "data/.hidden.conf": "not read",
        "data/db": ZONE,
        "data/hosts": '$INCLUDE "/var/more hosts" lan ; with an origin\n',
        "var/more hosts": "printer A 192.0.2.3\n",
    }
    write_files(tmp_path, files)
    (tmp_path / "var/named").symlink_to("/data")
    zones = read(tmp_path, root=tmp_path).zones
    assert [(zone.name, len(zone.records)) for zone in zones] == [("one.example.", 6), ("two.example.", 6)]
    assert zones[0].settings.query_acl == ("10.0.0.1/32",)  # A container has other networks than we do.
    assert "depends on `localnets`" in zones[0].problems[0]


def test_loop_of_links_in_the_root_is_an_error(tmp_path):
    (tmp_path / "named.conf").symlink_to("/named.conf")
    with pytest.raises(ConfigError, match="symbolic links"):
        read(tmp_path, root=tmp_path)
