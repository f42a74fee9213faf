"""Starts and stops the DNS servers under test: Aspen's UDP workers, Knot and NSD.

All servers get equivalent data. Aspen stores a pkarr packet for each key, and the peers load the same names
from a zone file. Some scenarios add a primary zone.
"""

from __future__ import annotations

import asyncio
import os
import random
import socket
import struct
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec

from aspen.base.limits import ZONE_STAGE_RECORDS
from aspen.base.z32 import encode_key
from aspen.dns.answer.lookup import DnsSettings
from aspen.dns.answer.packet_zone import build_answer_block
from aspen.dns.dnssec.keys import StoredKey
from aspen.dns.dnssec.rollover import UNCHANGED, KeyRing
from aspen.dns.wire.cookie_secrets import CookieSecrets
from aspen.dns.zones.rules import ZoneRecord
from aspen.nameserver.cookie_secret import COOKIE_SECRETS
from aspen.nameserver.origin_keys import SIGNED_ORIGINS
from aspen.nameserver.query_samples import SampleChannel
from aspen.nameserver.udp import UdpWorkers
from aspen.operations.zone_data import PolicyChange
from aspen.state.commands import Rejected, encode_command
from aspen.state.machine import Machine
from aspen.state.packets.table import PacketRecord, encode_record
from aspen.state.store.environment import Store
from aspen.state.store.preload import Preloader
from aspen.state.store.status_page import StatusPage
from aspen.state.zones.commands import ZoneActivate, ZoneResult, ZoneStage, ZoneStatus
from aspen.transport.sockets import bind_udp, bind_udp_and_tcp
from bench.dns_signed import sign
from bench.dns_views import add_views

HOST = "127.0.0.1"
ORIGIN = "aspen.local"
ZONE = "zone.test"
START_S = 60
TEXTS = (b"relay=https://use1-1.relay.example./", b"addr=192.0.2.17:41203")
TTL = 30
TEMPLATE_Z32 = "y" * 52
COOKIE_SECRET = bytes(range(16))


@dataclass(frozen=True)
class Server:
    name: str
    port: int
    pids: tuple[int, ...]
    """The server's top-level processes. Their descendants also count as part of the server."""
    start_ms: float = 0.0
    """The time from process start to the first answer."""


@dataclass(frozen=True)
class Data:
    """The data that a server serves."""

    keys: Sequence[bytes] = ()
    zone_names: int = 0
    """The number of names in `ZONE`. Each is named `h<i>.zone.test` and has one A record."""
    signed: bool = False
    """Whether `ORIGIN` uses online signing."""
    zone_file: Path | None = None
    """If set, Aspen signs `ZONE` and exports it to this file for the other servers."""
    policy: PolicyChange = UNCHANGED
    """How `ZONE` is signed."""
    has_views: bool = False
    """Whether the client is in a view, for which `ZONE` has a variant. Only Aspen supports this."""


def make_keys(count: int) -> list[bytes]:
    rng = random.Random(7)
    return [rng.randbytes(32) for _ in range(count)]


def make_message(z32: str) -> bytes:
    """Build the DNS message that an iroh endpoint would sign."""
    owner = b"\x05_iroh\x34" + z32.encode() + b"\x00"
    records = b""
    for text in TEXTS:
        fixed = b"\x00\x10\x00\x01" + TTL.to_bytes(4, "big") + (len(text) + 1).to_bytes(2, "big")
        records += (owner if not records else b"\xc0\x0c") + fixed + bytes((len(text),)) + text
    return bytes(2) + b"\x84\x00\x00\x00" + len(TEXTS).to_bytes(2, "big") + bytes(4) + records


def fill(store: Store, data: Data) -> None:
    """Write the data directly into the store, as DNS would see it after PUTs and a zone import."""
    apply(store, [COOKIE_SECRETS.put(CookieSecrets(COOKIE_SECRET, bytes(16)))])
    fill_packets(store, data.keys)
    if data.zone_names:
        _fill_zone(store, data.zone_names)
    if data.zone_file is not None:
        sign(store, wire_name(ZONE), data.policy, data.zone_file)
    if data.has_views:
        asyncio.run(add_views(store, wire_name(ZONE), data.zone_names))


def fill_packets(store: Store, keys: Sequence[bytes]) -> None:
    message = make_message(TEMPLATE_Z32)
    # Names are stored relative to the key, so all keys can share the same precomputed answers.
    answers = build_answer_block(message, TEMPLATE_Z32.encode())
    record = PacketRecord(bytes(32), 1, time.time_ns() // 1_000_000, False, answers, b"")
    keys = sorted(keys)
    for start in range(0, len(keys), 50_000):
        with store.write() as txn:
            for key in keys[start : start + 50_000]:
                payload = bytes(64) + (1).to_bytes(8, "big")
                payload += message.replace(TEMPLATE_Z32.encode(), encode_key(key).encode())
                value = encode_record(record._replace(public_key=key, payload=payload))
                txn.put(key, value, db=store.tables["packets"], append=True)


def _fill_zone(store: Store, names: int) -> None:
    apex = wire_name(ZONE)
    numbers = struct.pack(">IIIII", 1, 3_600, 600, 604_800, 60)
    records = [
        ZoneRecord(apex, 6, 3_600, wire_name(f"ns1.{ZONE}") + wire_name(f"hostmaster.{ZONE}") + numbers),
        ZoneRecord(apex, 2, 3_600, wire_name(f"ns1.{ZONE}")),
        ZoneRecord(wire_name(f"ns1.{ZONE}"), 1, 3_600, b"\x7f\x00\x00\x01"),
        *(ZoneRecord(wire_name(f"h{i}.{ZONE}"), 1, 300, i.to_bytes(4, "big")) for i in range(names)),
    ]
    chunks = [
        tuple(records[start : start + ZONE_STAGE_RECORDS])
        for start in range(0, len(records), ZONE_STAGE_RECORDS)
    ]
    for number, chunk in enumerate(chunks):
        apply(store, [ZoneStage(b"bench" * 3 + b"!", apex, number, chunk)])
    apply(store, [ZoneActivate(b"bench" * 3 + b"!", len(chunks))])


def apply(store: Store, commands: Sequence[object]) -> set[bytes] | None:
    """Apply commands in one transaction, as the node's writer does, and return the changes for DNS."""
    machine = Machine(store)
    with store.write() as txn:
        machine.begin(txn)
        for command in commands:
            result = machine.apply(txn, 1, time.time_ns() // 1_000_000, encode_command(command))
            if isinstance(result, Rejected) or (
                isinstance(result, ZoneResult) and result.status is not ZoneStatus.DONE
            ):
                raise RuntimeError(f"a command was rejected: {result}")
        machine.end(txn)
    return machine.take_dns_changes()


def wire_name(text: str) -> bytes:
    return b"".join(bytes((len(label),)) + label.encode() for label in text.split(".")) + b"\x00"


@contextmanager
def aspen(folder: Path, data: Data, workers: int = 1) -> Iterator[Server]:
    """Create a store with the data, and run UDP workers on it."""
    store = Store.open(folder)
    fill(store, data)
    if data.signed:
        apply(store, [SIGNED_ORIGINS.put(f"{ORIGIN}.", b"")])
    with aspen_over(store, folder, workers, signed=data.signed) as server:
        yield server


@contextmanager
def aspen_over(
    store: Store, folder: Path, workers: int = 1, *, signed: bool = False, preload: bool = True
) -> Iterator[Server]:
    """Run UDP workers on an open store. This process acts as the node, so it also runs the preloader."""
    page = StatusPage.create(workers=workers)
    sockets = bind_udp(HOST, 0, workers)
    port = sockets[0].getsockname()[1]
    settings = DnsSettings(origins=(ORIGIN,))
    udp = UdpWorkers(folder, sockets, settings, page.descriptor)
    if signed:
        udp.send_signing_keys(
            [msgspec.msgpack.encode((wire_name(ORIGIN), KeyRing((StoredKey(bytes(31) + b"\x07"),))))]
        )
    with asyncio.Runner() as runner, ExitStack() as stack:
        stack.callback(store.close)
        stack.callback(page.close)
        started_at = time.monotonic()
        if preload:
            stack.callback(Preloader(store).close)
        runner.run(udp.start())
        stack.callback(lambda: runner.run(udp.close()))
        assert udp.samples is not None
        stack.enter_context(discarding_reports(udp.samples))
        yield wait_for_answer(Server("aspen", port, tuple(udp.pids)), started_at)


@contextmanager
def discarding_reports(channel: SampleChannel) -> Iterator[None]:
    """Take the workers' samples, as a node would. `bench.queries` measures what it costs to count them."""
    done = threading.Event()

    def discard() -> None:
        while not done.is_set():
            if channel.receive() is None:
                done.wait(0.1)

    thread = threading.Thread(target=discard)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


def evict(folder: Path) -> None:
    """Drop a closed store from the page cache, as a reboot would. Other files stay cached."""
    for path in folder.glob("state-*/data.mdb"):
        with open(path, "rb") as file:
            os.fsync(file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def write_zone(path: Path, origin: str, lines: Iterator[str]) -> None:
    with open(path, "w") as file:
        file.write(f"$ORIGIN {origin}.\n@ 3600 IN SOA ns1 hostmaster 1 3600 600 604800 60\n")
        file.write("@ 3600 IN NS ns1\nns1 3600 IN A 127.0.0.1\n")
        file.writelines(lines)


def write_zones(folder: Path, data: Data) -> list[tuple[str, Path]]:
    """Write the data as zone files, and return the origin and path of each."""
    zones = [(ORIGIN, folder / "keys.zone")]
    pairs = ((encode_key(key), text.decode()) for key in data.keys for text in TEXTS)
    write_zone(folder / "keys.zone", ORIGIN, (f'_iroh.{z32} {TTL} IN TXT "{text}"\n' for z32, text in pairs))
    if data.zone_file is not None:
        zones.append((ZONE, data.zone_file))
    elif data.zone_names:
        hosts = (
            f"h{i} 300 IN A {'.'.join(map(str, i.to_bytes(4, 'big')))}\n" for i in range(data.zone_names)
        )
        write_zone(folder / "authored.zone", ZONE, hosts)
        zones.append((ZONE, folder / "authored.zone"))
    return zones


@contextmanager
def knot(folder: Path, data: Data, workers: int = 1, *, cookies: bool = False) -> Iterator[Server]:
    port = free_port()
    (folder / "db").mkdir()
    template = ""
    if cookies:
        template = f"""
mod-cookies:
  - id: shared
    secret: 0x{COOKIE_SECRET.hex()}
template:
  - id: default
    global-module: mod-cookies/shared
"""
    module = "    module: mod-onlinesign\n" if data.signed else ""
    zones = "".join(
        f"  - domain: {origin}\n    file: {path}\n    journal-content: none\n    zonefile-sync: -1\n{module}"
        for origin, path in write_zones(folder, data)
    )
    (folder / "knot.conf").write_text(
        f"""
server:
    rundir: "{folder}"
    listen: {HOST}@{port}
    udp-workers: {workers}
    tcp-workers: 1
    background-workers: 1
database:
    storage: "{folder}/db"
log:
  - target: stderr
    any: error
{template}
zone:
{zones}"""
    )
    with run("knot", ["knotd", "-c", str(folder / "knot.conf")], port) as server:
        yield server


@contextmanager
def nsd(folder: Path, data: Data, workers: int = 1) -> Iterator[Server]:
    port = free_port()
    zones = "".join(
        f"zone:\n    name: {origin}\n    zonefile: {path}\n" for origin, path in write_zones(folder, data)
    )
    (folder / "nsd.conf").write_text(
        f"""
server:
    server-count: {workers}
    ip-address: {HOST}@{port}
    username: ""
    chroot: ""
    zonesdir: "{folder}"
    database: ""
    pidfile: "{folder}/nsd.pid"
    xfrdfile: "{folder}/xfrd.state"
    xfrdir: "{folder}"
    zonelistfile: "{folder}/zone.list"
    logfile: "{folder}/nsd.log"
    rrl-ratelimit: 0
remote-control:
    control-enable: no
{zones}"""
    )
    with run("nsd", ["nsd", "-d", "-c", str(folder / "nsd.conf")], port) as server:
        yield server


Start = Callable[[Path, Data], "Iterator[Server]"]
PEERS = {"knot": (knot, "knotd"), "nsd": (nsd, "nsd")}


@contextmanager
def run(name: str, command: list[str], port: int) -> Iterator[Server]:
    started_at = time.monotonic()
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=sys.stderr)
    try:
        yield wait_for_answer(Server(name, port, (process.pid,)), started_at)
    finally:
        process.terminate()
        try:
            process.wait(START_S)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


def free_port() -> int:
    """Return a port that is free for both UDP and TCP."""
    udp, tcp = bind_udp_and_tcp(HOST, 0, 1)
    port = int(tcp.getsockname()[1])
    for sock in (*udp, tcp):
        sock.close()
    return port


def wait_for_answer(server: Server, started_at: float) -> Server:
    """Wait for the server's first answer, and return the server with its `start_ms` set.

    Raises `RuntimeError` if there is no answer within `START_S` seconds.
    """
    query = b"\x12\x34\x00\x00\x00\x01" + bytes(6) + wire_name(ORIGIN) + b"\x00\x06\x00\x01"
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.settimeout(0.02)
        while time.monotonic() < started_at + START_S:
            try:
                sock.sendto(query, (HOST, server.port))
                reply = sock.recv(4_096)
            except OSError:
                time.sleep(0.005)
                continue
            if reply[:2] == query[:2] and reply[7] == 1:
                return replace(server, start_ms=(time.monotonic() - started_at) * 1e3)
    raise RuntimeError(f"{server.name} doesn't answer")


def process_tree(pid: int) -> list[int]:
    """Return a process and all its descendants. NSD answers queries in a child process."""
    children = [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]
    return [pid] + [descendant for child in children for descendant in process_tree(child)]


def pin(pid: int, core: int) -> None:
    for process in process_tree(pid):
        for task in Path(f"/proc/{process}/task").iterdir():
            os.sched_setaffinity(int(task.name), {core})


def cpu_s(pids: Sequence[int]) -> float:
    """Return the user and system CPU time that the processes and their descendants have used."""
    return sum(process_cpu_s(process) for pid in pids for process in process_tree(pid))


def process_cpu_s(pid: int) -> float:
    """Return the user and system CPU time of all threads of a process, without its descendants."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")  # utime and stime in proc(5)


def major_faults(pids: Sequence[int]) -> int:
    """Return the number of major page faults of the processes and their descendants."""
    faults = 0
    for process in (member for pid in pids for member in process_tree(pid)):
        fields = Path(f"/proc/{process}/stat").read_text().rpartition(")")[2].split()
        faults += int(fields[9])  # majflt in proc(5)
    return faults


def own_memory_mib(pids: Sequence[int]) -> float:
    """Return the anonymous memory of the processes and their descendants, which excludes mapped files."""
    kib = 0
    for process in (member for pid in pids for member in process_tree(pid)):
        for line in Path(f"/proc/{process}/status").read_text().splitlines():
            if line.startswith("RssAnon:"):
                kib += int(line.split()[1])
    return kib / 1_024
