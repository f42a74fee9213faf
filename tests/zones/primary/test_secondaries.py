"""Tests Knot, NSD and BIND as secondaries of signed and unsigned zones: AXFR, NOTIFY, IXFR and TSIG."""

import select
import signal
import socket
import socketserver
import sys
import threading
import time
from contextlib import ExitStack, suppress
from typing import Any

import pytest

from tests.support.e2e.clients import http_request
from tests.support.e2e.forked import ASPEN
from tests.support.e2e.secondaries import (
    HOST,
    Bind,
    Knot,
    Nsd,
    ValidatingKnot,
    ZonePrimary,
    contents_at,
    nsupdate,
    run,
)
from tests.support.e2e.zone_primary import ZONE
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

OTHER_RECORDS = 29  # records other than the hosts and the SOA
CHAIN_CHANGES = [
    ["add new.a.b.@ A 192.0.2.1"],
    ["add new-host.sub2.@ A 192.0.2.1", "add *.sub2.@ TXT wild"],
    ["add sub2.@ NS ns1", f"add sub2.@ DS 1 13 2 {'0f' * 32}"],
    ["delete sub2.@ NS"],
    ["delete sub2.@ DS", "delete *.sub2.@", "delete new.a.b.@"],
    ["add new.a.b.@ A 192.0.2.1", "delete *.@"],
]


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def primary(hosts, stack, tmp_path):
    primary = ZonePrimary(tmp_path / "node", hosts)
    stack.callback(primary.stop)
    return primary


def call(primary: ZonePrimary, method: str, path: str = f"/{ZONE}/dnssec") -> Any:
    return http_request(primary.http_port, method, f"/v1/zones{path}", timeout_s=60).json


def replicate(
    primary: ZonePrimary, secondaries: list[Any], serial: int, changes: list[list[str]]
) -> set[str]:
    """Check that the secondaries get the zone by AXFR and each change by IXFR. Return the initial zone.

    The refresh interval is one hour, so only a NOTIFY can trigger the incremental transfers.
    """
    contents = contents_at(primary.port, signed=True)
    for secondary in secondaries:
        secondary.start()
    for secondary in secondaries:
        secondary.wait_serial(serial)
        assert contents_at(secondary.port) == contents
    for new_serial, lines in enumerate(changes, serial + 1):
        result = nsupdate(primary.port, "\n".join(f"update {line}".replace("@", ZONE) for line in lines))
        assert result.returncode == 0, result.stderr + result.stdout
        for secondary in secondaries:
            secondary.wait_serial(new_serial)
    ours = contents_at(primary.port)
    assert [contents_at(secondary.port) == ours for secondary in secondaries] == [True] * len(secondaries)
    wait_until(
        lambda: primary.log().count('"form": "IXFR"') == len(changes) * len(secondaries),
        "all changes were sent by IXFR",
    )
    return contents


@pytest.mark.parametrize("hosts", [10_000])
def test_secondaries_sync_by_axfr_notify_and_ixfr(primary, hosts, stack, tmp_path):
    """One secondary is authorized by address only, so its transfers and NOTIFY messages are unsigned."""
    kinds = (Knot, True), (Nsd, True), (Bind, True), (Nsd, False)
    secondaries = [stack.enter_context(kind(tmp_path, primary.port, key=key)) for kind, key in kinds]
    primary.start(*(secondary.address for secondary in secondaries))
    changes = [
        [f"add new-{step}.@ A 192.0.2.1", f"delete 00000{step}.hosts.@", f"add 00500{step}.hosts.@ TXT text"]
        for step in range(3)
    ]
    assert len(replicate(primary, secondaries, 1, changes)) >= hosts + OTHER_RECORDS


@pytest.mark.nightly
@pytest.mark.parametrize("hosts", [100])
def test_signed_zone_is_transferred_and_resigned_after_a_month_of_downtime(primary, stack, tmp_path):
    secondaries = [stack.enter_context(kind(tmp_path, primary.port)) for kind in (ValidatingKnot, Nsd, Bind)]
    primary.start(*(secondary.address for secondary in secondaries))
    unsigned = contents_at(primary.port, signed=True)
    serial = call(primary, "POST")["serial"]
    assert len(replicate(primary, secondaries, serial, CHAIN_CHANGES)) > 3 * len(unsigned)
    assert secondaries[0].log().count("incremental validation successful") == len(CHAIN_CHANGES)
    assert [zone["signed"] for zone in call(primary, "GET", "")["zones"]] == [True]
    before = call(primary, "GET")
    downtime_s = 30 * 86_400
    assert before["signed"]
    assert before["expires_at_ms"] < (time.time() + downtime_s) * 1_000
    primary.stop()
    primary.start(clock_shift_s=downtime_s)
    wait_until(
        lambda: call(primary, "GET")["renews_at_ms"] > (time.time() + downtime_s) * 1_000,
        "the signatures are renewed",
    )
    after = call(primary, "GET")
    assert (after["serial"] > before["serial"], after["ds"]) == (True, before["ds"])


@pytest.mark.nightly
@pytest.mark.parametrize("hosts", [100])
def test_secondaries_follow_an_nsec3_zone_and_its_switches(primary, stack, tmp_path):
    def secure(*options: str) -> int:
        run(*ASPEN, "zone", "secure", ZONE, *options, "--addr", primary.http)
        return call(primary, "GET")["serial"]

    def proof_at(port: int) -> set[str]:
        question = (f"missing.ns1.{ZONE}", "+dnssec", "+noall", "+authority")
        return set(run("dig", f"@{HOST}", "-p", str(port), *question).lower().splitlines())

    secondaries = [stack.enter_context(kind(tmp_path, primary.port)) for kind in (ValidatingKnot, Bind)]
    primary.start(*(secondary.address for secondary in secondaries))
    replicate(primary, secondaries, secure("--denial=nsec3"), CHAIN_CHANGES)
    assert secondaries[0].log().count("incremental validation successful") == len(CHAIN_CHANGES)
    for option in ("--denial=nsec", "--denial=nsec3", "--nsec3param=1 0 1 ab"):
        serial = secure(option)
        for secondary in secondaries:
            secondary.wait_serial(serial)
            assert contents_at(secondary.port) == contents_at(primary.port)
            assert proof_at(secondary.port) == proof_at(primary.port) != set()
    assert "validation failed" not in secondaries[0].log()


@pytest.mark.nightly
@pytest.mark.parametrize("hosts", [20])
def test_zone_signed_by_bind_is_migrated(primary, stack, tmp_path):
    """Import the zone presigned, then take over its keys. A Knot secondary validates every version."""
    secondary = stack.enter_context(ValidatingKnot(tmp_path, primary.port))

    def aspen(*arguments: str) -> str:
        return run(*ASPEN, "zone", *arguments, "--addr", primary.http, cwd=tmp_path)

    def sign(serial: int) -> None:
        text = exported.replace(" 1 3600 600 ", f" {serial} 3600 600 ")
        (tmp_path / "zone").write_text(f"{text}new{serial}.{ZONE} 300 A 192.0.2.1\n")
        run("dnssec-signzone", "-S", "-3", "-", "-o", ZONE, "-f", "signed", "zone", cwd=tmp_path)
        aspen("import", ZONE, "signed", "--presigned")

    primary.start(secondary.address)
    exported = aspen("export", ZONE)
    for role in (("-f", "KSK"), ()):
        run("dnssec-keygen", "-a", "13", *role, ZONE, cwd=tmp_path)
    sign(2)
    secondary.start()
    secondary.wait_serial(2)
    sign(3)
    secondary.wait_serial(3)
    aspen("dnssec-key", "import", ZONE, *map(str, tmp_path.glob("K*.private")))
    aspen("secure", ZONE)
    serial = call(primary, "GET")["serial"]
    assert serial > 3
    secondary.wait_serial(serial)
    assert contents_at(secondary.port) == contents_at(primary.port, signed=True)
    wait_until(lambda: primary.log().count('"form": "IXFR"') >= 2, "changes go out by IXFR")
    assert "validation failed" not in secondary.log()
    (tmp_path / "out").mkdir()
    (tmp_path / "out" / next(tmp_path.glob("K*.private")).name).touch(0o644)
    aspen("dnssec-key", "export", ZONE, "--to", "out")
    assert {each.name for each in tmp_path.glob("out/K*")} == {each.name for each in tmp_path.glob("K*")}
    assert {each.stat().st_mode & 0o777 for each in tmp_path.glob("out/*.private")} == {0o600}


class CuttingProxy(socketserver.ThreadingTCPServer):
    """A TCP proxy that kills the primary after forwarding `left` bytes of responses."""

    daemon_threads = True

    def __init__(self, primary: ZonePrimary) -> None:
        super().__init__((HOST, 0), socketserver.BaseRequestHandler)
        self.primary = primary
        self.left = sys.maxsize
        self.has_cut = threading.Event()
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    def finish_request(self, client: Any, _address: Any) -> None:
        with suppress(OSError), socket.create_connection((HOST, self.primary.port)) as server:
            while data := (source := select.select([client, server], [], [])[0][0]).recv(4_096):
                (server if source is client else client).sendall(data)
                self.left -= len(data) if source is server else 0
                if self.left <= 0:
                    self.left = sys.maxsize
                    self.primary.stop(signal.SIGKILL)
                    self.has_cut.set()
                    return


@pytest.mark.nightly
@pytest.mark.parametrize(("kind", "hosts"), [(Knot, 100), (Nsd, 100)])
def test_interrupted_transfer_leaves_the_secondary_intact(kind, primary, stack, tmp_path):
    """After a partial IXFR, the secondary keeps serving the old version and catches up later."""
    proxy = stack.enter_context(CuttingProxy(primary))
    stack.callback(proxy.shutdown)
    secondary = stack.enter_context(kind(tmp_path, proxy.server_address[1]))
    primary.start(secondary.address)
    before = replicate(primary, [secondary], 1, [])
    proxy.left = 20_000
    nsupdate(primary.port, "\n".join(f"add many-{i}.{ZONE} A 192.0.2.1" for i in range(1_200)), "-v")
    assert proxy.has_cut.wait(60)
    assert contents_at(secondary.port) == before, "the zone and its SOA are unchanged"
    primary.start(secondary.address)
    secondary.wait_serial(2)
    after = contents_at(secondary.port)
    assert (after, len(after)) == (contents_at(primary.port), len(before) + 1_200)
