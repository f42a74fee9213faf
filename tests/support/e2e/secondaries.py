"""Runs Knot, NSD, BIND and PowerDNS as secondaries or primaries, and an Aspen node as their primary.

Each server is a process with its own directory and port.
"""

import base64
import os
import shutil
import signal
import sqlite3
import subprocess
import sys
from collections.abc import Iterable, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any, Self

import dns.exception
import dns.rcode
import dns.tsig
import pytest

from tests.support.e2e.clients import dns_query
from tests.support.e2e.ports import free_port
from tests.support.e2e.processes import end_with_parent
from tests.support.e2e.zone_primary import KEY_NAME, SECRET, ZONE
from tests.support.waiting import wait_until

HOST = "127.0.0.1"
CATALOG = "catalog.example."
_SECRET = base64.b64encode(SECRET).decode()
KEYRING = dns.tsig.Key(KEY_NAME, SECRET, "hmac-sha256.")
KEY_ARGUMENT = f"hmac-sha256:{KEY_NAME}:{_SECRET}"
BIND_KEY = f'key "{KEY_NAME}" {{ algorithm hmac-sha256; secret "{_SECRET}"; }};'


def run(*command: str, **options: Any) -> str:
    """Run a program that must succeed and return its stdout. Skip the test if it is not installed."""
    if shutil.which(command[0]) is None:
        pytest.skip(f"{command[0]} is not installed")
    result = subprocess.run(command, capture_output=True, text=True, timeout=120, **options)
    assert result.returncode == 0, (command, result.stdout, result.stderr)
    return result.stdout


def spawn(command: Sequence[str], log: Path, mode: str = "ab", **environment: str) -> subprocess.Popen[bytes]:
    with open(log, mode) as file:
        streams = {"stdin": subprocess.DEVNULL, "stdout": file, "stderr": file}
        options = {"cwd": log.parent, "env": os.environ | environment, "preexec_fn": end_with_parent}
        return subprocess.Popen(command, **streams, **options)


def serial_at(port: int, zone: str = ZONE) -> int | None:
    """Return the zone's serial at a server, or None if the server doesn't serve the zone yet."""
    try:
        answer = dns_query(port, zone, "SOA", timeout_s=1.0)
    except (dns.exception.DNSException, OSError):
        return None
    if answer.rcode() != dns.rcode.NOERROR or not answer.answer:
        return None
    return int(answer.answer[0][0].serial)


def contents_at(port: int, *, signed: bool = False, zone: str = ZONE) -> set[str]:
    """Return the zone's records by AXFR, lower-cased because name compression can change their case."""
    signing = ("-y", KEY_ARGUMENT) if signed else ()
    options = "+noall", "+answer", "+onesoa", "+nosplit"
    lines = run("dig", *signing, f"@{HOST}", "-p", str(port), zone, "AXFR", *options).splitlines()
    return {" ".join(line.lower().split()) for line in lines if line and not line.startswith(";")}


class ZonePrimary:
    """An Aspen node that serves the test zone, run as a `zone_primary.py` process."""

    def __init__(self, folder: Path, count: int) -> None:
        self.port = free_port()
        self.http_port = free_port()
        self._quic = free_port()
        self.http = f"http://{HOST}:{self.http_port}"
        self._folder = folder
        self._log = folder.with_suffix(".log")
        self._count = count
        self.process: subprocess.Popen[bytes] | None = None

    def start(self, *notify: str, clock_shift_s: int = 0) -> None:
        script = Path(__file__).with_name("zone_primary.py")
        ports = (self.port, self._count, self.http_port, self._quic)
        command = [sys.executable, str(script), str(self._folder), *map(str, ports), *notify]
        environment = {"PYTHONUNBUFFERED": "1", "CLOCK_SHIFT_S": str(clock_shift_s)}
        process = self.process = spawn(command, self._log, "wb", **environment)
        wait_until(lambda: "ready\n" in self.log() or process.poll() is not None, "the primary is ready", 60)
        assert process.poll() is None, self.log()[-3_000:]

    def log(self) -> str:
        return self._log.read_text(errors="replace")

    def stop(self, number: int = signal.SIGTERM) -> None:
        if self.process is not None and self.process.poll() is None:
            self.process.send_signal(number)
            self.process.wait(30)


def nsupdate(port: int, commands: str, *options: str, key: str | None = KEY_ARGUMENT):
    """Run nsupdate with these commands, signed unless `key` is None."""
    signing = () if key is None else ("-y", key)
    text = f"server {HOST} {port}\nzone {ZONE}\nttl 300\n{commands}\nsend\nanswer\n"
    command = ["nsupdate", *signing, *options]
    return subprocess.run(command, input=text, capture_output=True, text=True, timeout=20, check=False)


class Server:
    """A third-party name server, which is stopped when its `with` block ends.

    If `primary` is a port, the server is a secondary of that port. Otherwise it is a primary that sends
    NOTIFY to the ports in `notified`.
    """

    command: str
    """The command line. It runs in the server's directory, where `conf` holds the result of
    `configuration`.
    """
    more = ""
    """Additional settings for the zone."""

    def __init__(self, base: Path, primary=0, *, key=True, zone=ZONE, notified=()) -> None:
        if shutil.which(program := self.command.split()[0]) is None:
            pytest.skip(f"{program} is not installed")
        self.port = free_port()
        self.primary = primary
        self.key = key
        self.zone = zone
        self.peers = [primary] if primary else notified
        self.address = f"{HOST}:{self.port}" + (f"#{KEY_NAME}" if key else "")
        """The server's address in the format of zone settings."""
        self.folder = base / str(self.port)
        self.folder.mkdir()
        self.processes: list[subprocess.Popen[bytes]] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for process in reversed(self.processes):
            process.terminate()
            try:
                process.wait(10)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()

    def start(self) -> None:
        (self.folder / "conf").write_text(self.configuration())
        self.processes.append(spawn(self.command.format(self.folder).split(), self.folder / "log"))

    def publish(self, serial: int, records: Iterable[str]) -> None:
        """Serve these records from now on. The server computes an IXFR diff when it reloads the file."""
        head = f"$ORIGIN {ZONE}\n$TTL 300\n@ SOA ns1 hostmaster {serial} 3600 600 86400 300\n@ NS ns1"
        (self.folder / "new").write_text("\n".join((head, "ns1 A 192.0.2.1", *records, "")))
        (self.folder / "new").replace(self.folder / "zone")
        if self.processes:
            self.processes[0].send_signal(signal.SIGHUP)
        else:
            self.start()

    def log(self) -> str:
        return (self.folder / "log").read_text(errors="replace")

    def serial(self) -> int | None:
        return serial_at(self.port, self.zone)

    def wait_serial(self, serial: int) -> None:
        wait_until(lambda: self.serial() == serial, f"{type(self).__name__} has serial {serial}", 60)


class Knot(Server):
    command = "knotd -c {}/conf"
    loading = "zonefile-load: difference\n    journal-content: changes"

    def configuration(self) -> str:
        key = f"key: {KEY_NAME}" if self.key else ""
        remotes = "".join(f"  - id: at{port}\n    address: {HOST}@{port}\n    {key}\n" for port in self.peers)
        notify = "".join(f"\n    notify: at{port}" for port in self.peers)
        role = f"master: at{self.primary}" if self.primary else self.loading + notify
        return f"""
server:
  listen: {HOST}@{self.port}
  rundir: "{self.folder}"
  udp-workers: 1
  tcp-workers: 1
  background-workers: 1
log:
  - target: stderr
    any: info
database:
  storage: "{self.folder}"
key:
  - id: {KEY_NAME}
    algorithm: hmac-sha256
    secret: {_SECRET}
remote:
{remotes}
acl:
  - id: peer
    address: {HOST}
    action: {"notify" if self.primary else "transfer"}
    {key}
  - id: compare
    address: {HOST}
    action: transfer
policy:
  - id: hashed
    nsec3: on
    nsec3-iterations: 0
template:
  - id: usual
    zonefile-sync: -1
    storage: "{self.folder}"
    acl: [{"peer, compare" if self.primary else "peer"}]
    {role}
zone:
  - domain: {self.zone}
    template: usual
    file: zone
    {self.more}
"""


class ValidatingKnot(Knot):
    more = "dnssec-validation: on"


class CatalogKnot(Knot):
    more = "catalog-role: interpret\n    catalog-template: usual"


class SigningKnot(Knot):
    loading = "zonefile-load: difference-no-serial\n    journal-content: all\n    dnssec-signing: on"


class HashingKnot(SigningKnot):
    more = "dnssec-policy: hashed"


class Nsd(Server):
    command = "nsd -d -c {}/conf"

    def configuration(self) -> str:
        key = KEY_NAME if self.key else "NOKEY"
        role = [f"request-xfr: {HOST}@{self.primary} {key}", f"allow-notify: {HOST} {key}"]
        if not self.primary:
            notify = (f"notify: {HOST}@{port} {key}" for port in self.peers)
            role = ["store-ixfr: yes", "create-ixfr: yes", *notify]
        lines = "\n  ".join(role)
        return f"""
server:
  ip-address: {HOST}@{self.port}
  username: ""
  chroot: ""
  database: ""
  zonesdir: "{self.folder}"
  pidfile: "{self.folder}/nsd.pid"
  xfrdfile: "{self.folder}/xfrd.state"
  xfrdir: "{self.folder}"
  zonelistfile: "{self.folder}/zone.list"
  server-count: 1
  xfrd-reload-timeout: 0
  verbosity: 2
remote-control:
  control-enable: no
key:
  name: {KEY_NAME}
  algorithm: hmac-sha256
  secret: "{_SECRET}"
zone:
  name: {self.zone}
  zonefile: "zone"
  provide-xfr: {HOST} {"NOKEY" if self.primary else key}
  {lines}
"""


class CatalogNsd(Nsd):
    """NSD with a script that adds and removes the catalog's zones. Native support needs NSD 4.9."""

    def configuration(self) -> str:
        control = f"control-enable: yes\n  control-interface: {self.folder}/control"
        text = super().configuration().replace("control-enable: no", control).replace('"zone"', '"%s.zone"')
        return text.replace(f"zone:\n  name: {CATALOG}", "pattern:\n  name: members")

    def start(self) -> None:
        super().start()
        (self.folder / "key").write_text(BIND_KEY)
        script = Path(__file__).parents[3] / "examples/nsd-catalog.sh"
        loop = f"while sleep 0.5; do {script} {CATALOG} {HOST} {self.primary} {self.folder}/key members; done"
        environment = {"NSD_CONF": "conf", "STATE_DIRECTORY": str(self.folder)}
        self.processes.append(spawn(["sh", "-c", loop], self.folder / "script.log", **environment))


class Bind(Server):
    command = "named -g -n 1 -c {}/conf"

    def configuration(self) -> str:
        key = f'key "{KEY_NAME}"' if self.key else ""
        peers = "{ " + "".join(f"{HOST} port {port} {key}; " for port in self.peers) + "}"
        role = f"type secondary; primaries {peers}; allow-transfer {{ {HOST}; }};"
        if not self.primary:
            role = f"type primary; also-notify {peers}; allow-transfer {{ {key}; }};"
            role += " ixfr-from-differences yes;"
        catalog = f'zone "{CATALOG}" default-primaries {peers} in-memory yes min-update-interval 1;'
        return f"""
options {{
  directory "{self.folder}";
  listen-on port {self.port} {{ {HOST}; }};
  listen-on-v6 {{ none; }};
  pid-file "{self.folder}/named.pid";
  session-keyfile "{self.folder}/session.key";
  recursion no;
  dnssec-validation no;
  notify explicit;
  notify-delay 0;
  startup-notify-rate 1000;
  {f"catalog-zones {{ {catalog} }};" if self.zone == CATALOG else ""}
}};
controls {{ }};
{BIND_KEY}
zone "{self.zone}" {{ file "zone"; {role} {self.more} }};
"""


class SigningBind(Bind):
    more = "dnssec-policy default; inline-signing yes;"


class PowerDns(Server):
    """PowerDNS with an SQLite backend, which is populated with `pdnsutil`."""

    command = "pdns_server --config-dir={}"
    schema = Path("/usr/share/pdns-backend-sqlite3/schema/schema.sqlite3.sql")

    def configuration(self) -> str:
        return f"""
launch=gsqlite3
gsqlite3-database={self.folder}/database
gsqlite3-dnssec=yes
local-address={HOST}
local-port={self.port}
allow-axfr-ips={HOST}
socket-dir={self.folder}
receiver-threads=1
security-poll-suffix=
{self.more}
"""

    def start(self, *pdnsutil: str) -> None:
        if not self.schema.exists():
            pytest.skip("PowerDNS with SQLite is not installed")
        (self.folder / "pdns.conf").write_text(self.configuration())
        with closing(sqlite3.connect(self.folder / "database")) as database:
            database.executescript(self.schema.read_text())
        for arguments in pdnsutil:
            run("pdnsutil", f"--config-dir={self.folder}", *arguments.split())
        super().start()


class CatalogPowerDns(PowerDns):
    """A catalog consumer. It transfers the member zones without the catalog's TSIG key."""

    more = "secondary=yes\nxfr-cycle-interval=1"

    def start(self) -> None:
        super().start(
            f"import-tsig-key {KEY_NAME} hmac-sha256 {_SECRET}",
            f"create-secondary-zone {CATALOG} {HOST}:{self.primary}",
            f"set-kind {CATALOG} consumer",
            f"activate-tsig-key {CATALOG} {KEY_NAME} consumer",
        )
