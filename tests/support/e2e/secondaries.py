"""Runs Knot, NSD, BIND and PowerDNS as secondaries or primaries, and an Aspen node as their primary.

Each server is a process with its own directory and port.
"""

import base64
import signal
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Self

import dns.exception
import dns.rcode
import dns.tsig

from tests.support.e2e.clients import dns_query
from tests.support.e2e.ports import free_port
from tests.support.e2e.zone_primary import KEY_NAME, SECRET, ZONE
from tests.support.peers.bind import BindPeer
from tests.support.peers.daemon import Daemon, Peer
from tests.support.peers.knot import KnotPeer
from tests.support.peers.nsd import NsdPeer
from tests.support.peers.powerdns import PowerDnsPeer
from tests.support.programs import program
from tests.support.waiting import OUTLASTS_STALL_MS, wait_until

HOST = "127.0.0.1"
CATALOG = "catalog.example."
_SECRET = base64.b64encode(SECRET).decode()
KEYRING = dns.tsig.Key(KEY_NAME, SECRET, "hmac-sha256.")
KEY_ARGUMENT = f"hmac-sha256:{KEY_NAME}:{_SECRET}"
BIND_KEY = f'key "{KEY_NAME}" {{ algorithm hmac-sha256; secret "{_SECRET}"; }};'


def run(*command: str, **options: Any) -> str:
    """Run a program that must succeed and return its stdout. Skip the test if it is not installed."""
    result = subprocess.run(
        [program(command[0]), *command[1:]], capture_output=True, text=True, timeout=120, **options
    )
    assert result.returncode == 0, (command, result.stdout, result.stderr)
    return result.stdout


def serial_at(port: int, zone: str = ZONE) -> int | None:
    """Return the zone's serial at a server, or None if the server doesn't serve the zone yet."""
    try:
        answer = dns_query(port, zone, "SOA", timeout_s=OUTLASTS_STALL_MS / 1_000)
    except dns.exception.DNSException, OSError:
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
        self._count = count
        self._daemon: Daemon | None = None

    @property
    def process(self) -> subprocess.Popen[bytes]:
        return self._daemon.process

    def start(self, *notify: str, clock_shift_s: int = 0) -> None:
        script = Path(__file__).with_name("zone_primary.py")
        ports = (self.port, self._count, self.http_port, self._quic)
        command = [sys.executable, str(script), str(self._folder), *map(str, ports), *notify]
        self._daemon = Daemon(command, self._folder.with_suffix(".run"), ready_text="ready\n")
        self._daemon.environment = {"PYTHONUNBUFFERED": "1", "CLOCK_SHIFT_S": str(clock_shift_s)}
        self._daemon.start()

    def log(self) -> str:
        return self._daemon.log()

    def stop(self, number: int = signal.SIGTERM) -> None:
        if self._daemon is not None and self._daemon.alive:
            self.process.send_signal(number)
            self.process.wait(30)


def nsupdate(port: int, commands: str, *options: str, key: str | None = KEY_ARGUMENT):
    """Run nsupdate with these commands, signed unless `key` is None."""
    signing = () if key is None else ("-y", key)
    text = f"server {HOST} {port}\nzone {ZONE}\nttl 300\n{commands}\nsend\nanswer\n"
    command = ["nsupdate", *signing, *options]
    return subprocess.run(command, input=text, capture_output=True, text=True, timeout=20, check=False)


class Server(Peer):
    """A third-party name server for one zone. Each subclass combines this with a launcher.

    If `primary` is a port, the server is a secondary of that port. Otherwise it is a primary that sends
    NOTIFY to the ports in `notified`.
    """

    more = ""
    """Additional settings for the zone."""

    def __init__(self, base: Path, primary=0, *, key=True, zone=ZONE, notified=()) -> None:
        port = free_port()
        super().__init__(base / str(port), port=port)
        self.primary = primary
        self.key = key
        self.zone = zone
        self.peers = [primary] if primary else notified
        self.address = f"{HOST}:{self.port}" + (f"#{KEY_NAME}" if key else "")
        """The server's address in the format of zone settings."""

    def publish(self, serial: int, records: Iterable[str]) -> None:
        """Serve these records from now on. The server computes an IXFR diff when it reloads the file."""
        head = f"$ORIGIN {ZONE}\n$TTL 300\n@ SOA ns1 hostmaster {serial} 3600 600 86400 300\n@ NS ns1"
        (self.folder / "new").write_text("\n".join((head, "ns1 A 192.0.2.1", *records, "")))
        (self.folder / "new").replace(self.folder / "zone")
        if self.alive:
            self.reload()
        else:
            self.start()

    def serial(self) -> int | None:
        return serial_at(self.port, self.zone)

    def wait_serial(self, serial: int) -> None:
        wait_until(lambda: self.serial() == serial, f"{type(self).__name__} has serial {serial}", 60)


class Knot(Server, KnotPeer):
    loading = "zonefile-load: difference\n    journal-content: changes"

    def settings(self) -> str:
        key = f"key: {KEY_NAME}" if self.key else ""
        remotes = "".join(f"  - id: at{port}\n    address: {HOST}@{port}\n    {key}\n" for port in self.peers)
        notify = "".join(f"\n    notify: at{port}" for port in self.peers)
        role = f"master: at{self.primary}" if self.primary else self.loading + notify
        return f"""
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


class Nsd(Server, NsdPeer):
    def settings(self) -> str:
        key = KEY_NAME if self.key else "NOKEY"
        role = [f"request-xfr: {HOST}@{self.primary} {key}", f"allow-notify: {HOST} {key}"]
        if not self.primary:
            notify = (f"notify: {HOST}@{port} {key}" for port in self.peers)
            role = ["store-ixfr: yes", "create-ixfr: yes", *notify]
        lines = "\n  ".join(role)
        return f"""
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

    _script: Daemon | None = None

    def settings(self) -> str:
        control = f"remote-control:\n  control-enable: yes\n  control-interface: {self.folder}/control"
        text = super().settings().replace('"zone"', '"%s.zone"')
        return control + text.replace(f"zone:\n  name: {CATALOG}", "pattern:\n  name: members")

    def start(self) -> Self:
        super().start()
        (self.folder / "key").write_text(BIND_KEY)
        script = Path(__file__).parents[3] / "examples/nsd-catalog.sh"
        loop = f"while sleep 0.5; do {script} {CATALOG} {HOST} {self.primary} {self.folder}/key members; done"
        self._script = Daemon(["sh", "-c", loop], self.folder)
        self._script.environment = {"NSD_CONF": self.config_name, "STATE_DIRECTORY": str(self.folder)}
        self._script.start()
        return self

    def stop(self) -> None:
        if self._script is not None:
            self._script.stop()
        super().stop()


class Bind(Server, BindPeer):
    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.options = "notify explicit; startup-notify-rate 1000;"
        if self.zone == CATALOG:
            catalog = f'zone "{CATALOG}" default-primaries {self._peer_list()}'
            self.options += f" catalog-zones {{ {catalog} in-memory yes min-update-interval 1; }};"

    def _peer_list(self) -> str:
        key = f'key "{KEY_NAME}"' if self.key else ""
        return "{ " + "".join(f"{HOST} port {port} {key}; " for port in self.peers) + "}"

    def settings(self) -> str:
        key = f'key "{KEY_NAME}"' if self.key else ""
        peers = self._peer_list()
        role = f"type secondary; primaries {peers}; allow-transfer {{ {HOST}; }};"
        if not self.primary:
            role = f"type primary; also-notify {peers}; allow-transfer {{ {key}; }};"
            role += " ixfr-from-differences yes;"
        return f"""
{BIND_KEY}
zone "{self.zone}" {{ file "zone"; {role} {self.more} }};
"""


class SigningBind(Bind):
    more = "dnssec-policy default; inline-signing yes;"


class PowerDns(Server, PowerDnsPeer):
    def settings(self) -> str:
        return f"allow-axfr-ips={HOST}\nreceiver-threads=1\n{self.more}"


class CatalogPowerDns(PowerDns):
    """A catalog consumer. It transfers the member zones without the catalog's TSIG key."""

    # If a member's transfer has SQLite locked, PowerDNS drops the catalog's changes, and doesn't retry them.
    more = "secondary=yes\nxfr-cycle-interval=1\nretrieval-threads=1"

    def start(self) -> Self:
        return super().start(
            f"import-tsig-key {KEY_NAME} hmac-sha256 {_SECRET}",
            f"create-secondary-zone {CATALOG} {HOST}:{self.primary}",
            f"set-kind {CATALOG} consumer",
            f"activate-tsig-key {CATALOG} {KEY_NAME} consumer",
        )
