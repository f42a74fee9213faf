"""The servers that docs/how-to/failover.md checks: nginx, and PostgreSQL under Patroni."""

import json
import shutil
from pathlib import Path

import pytest

from tests.support.dns.signed_world import run
from tests.support.lab.lab import Host
from tests.support.lab.signed_zone import SignedZoneLab
from tests.support.peers.daemon import Daemon
from tests.support.peers.nginx import NginxPeer
from tests.support.programs import require
from tests.support.waiting import wait_until

ETCD = "198.51.100.20"
_PATRONI_PORT = 8008

_NGINX_CONFIG = """
ssl_certificate {certificate};
ssl_certificate_key {certificate};
server {{ listen 443 ssl default_server; return 421; }}
server {{
  listen 443 ssl;
  server_name {name};
  if (-e {folder}/broken) {{ return 503; }}
  return 200 $server_addr;
}}
"""


def make_certificate(folder: Path, name: str) -> Path:
    """Return a file with a self-signed certificate for the name, and its key."""
    options = "-x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout site.pem -out site.pem"
    subject = f"-subj /CN={name} -addext subjectAltName=DNS:{name}"
    run(folder, "openssl", "req", *options.split(), *subject.split())
    return folder / "site.pem"


def drop_packets(host: Host, *sources: str) -> None:
    """Make the host silently drop everything from these addresses or networks, and from no others."""
    rules = "".join(f"ip saddr {source} drop; " for source in sources)
    chain = f"chain arriving {{ type filter hook prerouting priority filter; {rules}}}"
    host.run("nft", "-f", "-", given=f"flush ruleset\ntable ip lab {{\n{chain}\n}}\n")


class WebServer:
    """nginx on its own host. It answers HTTPS requests for `name` with its address."""

    def __init__(self, world: SignedZoneLab, address: str, name: str, certificate: Path) -> None:
        require("nginx", "nft")
        self.address = address
        self.host = world.host(address, address)
        text = _NGINX_CONFIG.format(folder=self.host.folder, name=name, certificate=certificate)
        self._nginx = NginxPeer(self.host.folder, text, host=self.host)

    def restore(self) -> None:
        """Undo all faults, and start nginx unless it is running."""
        drop_packets(self.host)
        (self.host.folder / "broken").unlink(missing_ok=True)
        if not self._nginx.alive:
            self._nginx.start()

    def stop(self) -> None:
        self._nginx.kill()

    def answer_503(self) -> None:
        (self.host.folder / "broken").touch()

    def requests_from(self, client: Host) -> int:
        return sum(line.startswith(f"{client.address} ") for line in self._nginx.requests())


def start_etcd(world: SignedZoneLab) -> None:
    require("etcd")
    host = world.host("etcd", ETCD)
    url = f"http://{ETCD}:2379"
    options = f"--data-dir {host.folder}/data --listen-client-urls {url} --advertise-client-urls {url}"
    Daemon(["etcd", *options.split()], host.folder, ready_text="ready to serve client", host=host).start()


class DatabaseServer:
    """Patroni and its PostgreSQL on their own host. The user `postgres` must be able to reach `base`."""

    def __init__(self, world: SignedZoneLab, address: str, base: Path) -> None:
        require("patroni", "psql", "setpriv")
        programs = sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"))
        if not programs:
            pytest.skip("needs postgresql")
        self.address = address
        self.host = world.host(address, address)
        folder = base / address
        folder.mkdir()
        shutil.chown(folder, "postgres")
        config = folder / "patroni.yml"
        config.write_text(json.dumps(self._settings(folder, programs[-1].parent)))
        # PostgreSQL leaves Patroni's session, so only a PID namespace makes it end with the lab.
        contained = ["unshare", "--pid", "--ipc", "--mount-proc", "--kill-child"]
        as_postgres = [
            "setpriv",
            "--reuid=postgres",
            "--regid=postgres",
            "--clear-groups",
            "--pdeathsig=keep",
        ]
        patroni = ["env", f"--chdir={folder}", f"HOME={folder}", "patroni", str(config)]
        self._process = self.host.start(
            *contained, *as_postgres, *patroni, log=self.host.folder / "patroni.log"
        )

    def _settings(self, folder: Path, programs: Path) -> dict:
        api = f"{self.address}:{_PATRONI_PORT}"
        return {
            "scope": "db",
            "name": self.address,
            "restapi": {"listen": f"0.0.0.0:{_PATRONI_PORT}", "connect_address": api},
            "etcd3": {"hosts": f"{ETCD}:2379"},
            "watchdog": {"mode": "off"},
            "bootstrap": {"dcs": {"loop_wait": 1, "retry_timeout": 5, "ttl": 20}, "initdb": ["no-sync"]},
            "postgresql": {
                "listen": f"{self.address}:5432",
                "connect_address": f"{self.address}:5432",
                "bin_dir": str(programs),
                "data_dir": str(folder / "data"),
                "pgpass": str(folder / "pgpass"),
                "authentication": {
                    "superuser": {"username": "postgres"},
                    "replication": {"username": "replicator", "password": "unused"},
                },
                "parameters": {"unix_socket_directories": str(folder), "dynamic_shared_memory_type": "mmap"},
                "pg_hba": ["local all all trust", "host all all all trust", "host replication all all trust"],
            },
        }

    def wait_role(self, role: str) -> None:
        """Wait until Patroni says that this server is the `primary` or a `replica`."""

        def has_role() -> bool:
            assert self._process.poll() is None, (self.host.folder / "patroni.log").read_text()
            try:
                return self.host.http(_PATRONI_PORT, "GET", f"/{role}").status == 200
            except OSError:
                return False

        wait_until(has_role, f"{self.address} is a {role}", 90, 0.2)

    def switch_over(self, successor: DatabaseServer) -> None:
        """Make `successor` the primary. Patroni refuses until that server has caught up."""
        body = json.dumps({"leader": self.address, "candidate": successor.address})

        def is_done() -> bool:
            return self.host.http(_PATRONI_PORT, "POST", "/switchover", body, timeout_s=60).status in (
                200,
                503,
            )

        wait_until(is_done, "Patroni accepts the switchover", 60, 0.5)
        successor.wait_role("primary")
