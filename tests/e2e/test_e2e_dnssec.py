"""Knot, which validates what it takes, NSD and BIND follow a signed zone by IXFR."""

import json
import shutil
import subprocess
import sys
import time
import urllib.request
from typing import Any

import pytest
from processes import wait_until
from secondaries import Bind, Nsd, Secondary, ValidatingKnot, ZonePrimary, contents_at, nsupdate, serial_at
from zone_primary import ZONE


def dnssec(primary: ZonePrimary, method: str, body: object = None) -> Any:
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(f"{primary.http}/v1/zones/{ZONE}/dnssec", data, method=method)
    with urllib.request.urlopen(request, timeout=60) as answer:
        return json.load(answer)


@pytest.fixture(params=(ValidatingKnot, Nsd, Bind), ids=lambda kind: kind.__name__)
def secondary(request, tmp_path):
    kind: type[Secondary] = request.param
    if not kind.installed():
        pytest.skip(f"{kind.program} is not installed")
    primary = ZonePrimary(tmp_path / "node", 100)
    secondary = kind(tmp_path / "secondary", primary.port)
    try:
        primary.start(secondary.target)
        yield primary, secondary
    finally:
        secondary.stop()
        primary.stop()


def test_a_secondary_follows_a_signed_zone(secondary):
    primary, follower = secondary
    unsigned = contents_at(primary.port, signed=True)
    serial = dnssec(primary, "POST")["serial"]
    follower.start()
    follower.wait_serial(serial)
    ours = contents_at(primary.port, signed=True)
    assert len(ours) > 3 * len(unsigned)
    assert contents_at(follower.port) == ours
    changes = (
        "add new.a.b A 192.0.2.1",
        "add new-host.sub2 A 192.0.2.1\nadd *.sub2 TXT wild",
        f"add sub2 NS ns1\nadd sub2 DS 1 13 2 {'0f' * 32}",
        "delete sub2 NS",
        "delete sub2 DS\ndelete *.sub2\ndelete new.a.b",
        "add new.a.b A 192.0.2.1\ndelete *",
    )
    for text in changes:
        lines = (line.split(" ", 2) for line in text.splitlines())
        commands = "\n".join(
            f"update {' '.join((verb, f'{name}.{ZONE}', *rest))}" for verb, name, *rest in lines
        )
        done = nsupdate(primary.port, commands)
        assert done.returncode == 0, done.stderr + done.stdout
        serial += 1
        assert serial_at(primary.port) == serial
        follower.wait_serial(serial, 15)
    assert contents_at(follower.port) == contents_at(primary.port, signed=True)
    wait_until(lambda: primary.log().count("form=IXFR") == len(changes), "each change goes out by IXFR", 5)
    assert dnssec(primary, "GET")["signed"]
    with urllib.request.urlopen(f"{primary.http}/v1/zones", timeout=60) as answer:
        assert [zone["signed"] for zone in json.load(answer)["zones"]] == [True]
    if isinstance(follower, ValidatingKnot):
        assert follower.log().count("incremental validation successful") == len(changes)


def test_signatures_that_expired_while_all_was_down_are_renewed_at_once(tmp_path):
    primary, away_s = ZonePrimary(tmp_path / "node", 5), 30 * 86_400
    try:
        primary.start()
        before = dnssec(primary, "POST")
        assert before["expires_at_ms"] < (time.time() + away_s) * 1_000
        primary.stop()
        primary.start(clock_shift_s=away_s)
        wait_until(lambda: dnssec(primary, "GET")["serial"] > before["serial"], "signatures are renewed", 30)
        after = dnssec(primary, "GET")
        assert after["renews_at_ms"] > (time.time() + away_s) * 1_000
        assert after["ds"] == before["ds"]
    finally:
        primary.stop()


@pytest.mark.skipif(
    not ValidatingKnot.installed() or shutil.which("dnssec-signzone") is None,
    reason="Knot or dnssec-signzone is not installed",
)
def test_a_zone_signed_by_bind_moves_in(tmp_path):
    """First as it is, then with its keys. Knot follows and validates all of it."""
    primary, keys = ZonePrimary(tmp_path / "node", 20), tmp_path / "keys"
    follower = ValidatingKnot(tmp_path / "secondary", primary.port)
    keys.mkdir()

    def run(*command: str) -> str:
        done = subprocess.run(command, cwd=keys, capture_output=True, text=True, timeout=60)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def aspen(*arguments: str) -> str:
        return run(sys.executable, "-m", "aspen.cli.main", "zone", *arguments, "--addr", primary.http)

    def sign(*, host: str) -> None:
        text = (keys / "zone").read_text() + f"{host}.{ZONE} 300 IN A 192.0.2.1\n"
        (keys / "zone").write_text(text)
        run("dnssec-signzone", "-S", "-3", "-", "-N", "increment", "-o", ZONE, "-f", "signed", "zone")
        aspen("import", ZONE, "signed", "--presigned")

    try:
        primary.start(follower.target)
        (keys / "zone").write_text(aspen("export", ZONE))
        for role in (("-f", "KSK"), ()):
            run("dnssec-keygen", "-a", "13", *role, ZONE)
        sign(host="new-1")
        follower.start()
        follower.wait_serial(2)
        (keys / "zone").write_text((keys / "zone").read_text().replace(" 1 3600 600 ", " 2 3600 600 "))
        sign(host="new-2")
        follower.wait_serial(3)
        aspen("dnssec-key", "import", ZONE, *map(str, keys.glob("K*.private")))
        aspen("secure", ZONE)
        serial = dnssec(primary, "GET")["serial"]
        assert serial > 3
        follower.wait_serial(serial)
        assert contents_at(follower.port) == contents_at(primary.port, signed=True)
        wait_until(lambda: primary.log().count("form=IXFR") >= 2, "changes go out by IXFR", 5)
        assert "validation failed" not in follower.log()
        (keys / "out").mkdir()
        aspen("dnssec-key", "export", ZONE, "--to", "out")
        assert {each.name for each in keys.glob("out/K*")} == {each.name for each in keys.glob("K*")}
    finally:
        follower.stop()
        primary.stop()
