"""Launches the PowerDNS Authoritative Server."""

import shlex
import sqlite3
import subprocess
from contextlib import closing
from pathlib import Path
from typing import Self

import pytest

from tests.support.peers.daemon import Peer
from tests.support.programs import program

SCHEMA = Path("/usr/share/pdns-backend-sqlite3/schema/schema.sqlite3.sql")


class PowerDnsPeer(Peer):
    """PowerDNS with an SQLite backend. The test's settings are further lines of `pdns.conf`."""

    command = "pdns_server --config-dir=."
    config_name = "pdns.conf"
    ready_text = "ready to distribute questions"

    def common_settings(self) -> str:
        return f"""
launch=gsqlite3
gsqlite3-database={self.folder}/database
gsqlite3-dnssec=yes
local-address={self.ip_address}
local-port={self.port}
socket-dir=.
security-poll-suffix=
"""

    def start(self, *pdnsutil_commands: str) -> Self:
        """Start the server with a new database, which these commands of `pdnsutil` fill first."""
        if not SCHEMA.exists():
            pytest.skip("needs pdns-backend-sqlite3")
        for file in self.folder.glob("database*"):
            file.unlink()
        with closing(sqlite3.connect(self.folder / "database")) as database:
            database.executescript(SCHEMA.read_text())
        self.write_configuration()
        for arguments in pdnsutil_commands:
            self._pdnsutil(*shlex.split(arguments))
        return self.start_verbatim()

    def _pdnsutil(self, *arguments: str) -> None:
        enter = self.host.enter if self.host else []
        command = [*enter, program("pdnsutil"), f"--config-dir={self.folder}", *arguments]
        result = subprocess.run(command, capture_output=True, text=True, timeout=120)
        assert result.returncode == 0, result
