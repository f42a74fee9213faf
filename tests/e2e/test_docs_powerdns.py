"""Runs the PowerDNS migration steps of docs/how-to/migrate.md."""

import sqlite3
from contextlib import closing

import pytest

from tests.support.cli.documented import blocks_for, run
from tests.support.e2e.secondaries import CatalogPowerDns

BEFORE = """pdnsutil() { command pdnsutil --config-dir=. "$@"; }
pdnsutil create-zone example.com ns.example.net; pdnsutil secure-zone example.com
pdnsutil generate-tsig-key transfer hmac-sha256
"""


@pytest.mark.long
@pytest.mark.skipif(not CatalogPowerDns.schema.exists(), reason="needs PowerDNS with SQLite")
def test_zones_and_keys_migrate_from_powerdns(request, single, tmp_path):
    (tmp_path / "pdns.conf").write_text("launch=gsqlite3\ngsqlite3-database=db\ngsqlite3-dnssec=yes\n")
    with closing(sqlite3.connect(tmp_path / "db")) as database:
        database.executescript(CatalogPowerDns.schema.read_text())
    script = "".join(
        [BEFORE, *blocks_for(request)["how-to/migrate.md"], "pdnsutil export-zone-ds example.com"]
    )
    printed = run(script, tmp_path, single.leader().ports)
    digest = printed.partition(" ; ( SHA256")[0].split()[-1]
    assert digest.upper() in str(single.leader().cli_json("zone", "dnssec", "example.com"))
