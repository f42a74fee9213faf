"""Tests dynamic updates and zone transfers with ISC's nsupdate and dig (RFC 2136, RFC 8945)."""

import base64
import subprocess

import dns.message
import dns.query
import dns.rcode
import pytest

from tests.support.e2e.secondaries import HOST, KEY_ARGUMENT, KEYRING, ZONE, ZonePrimary, nsupdate, serial_at
from tests.support.e2e.zone_primary import KEY_NAME
from tests.support.programs import needs
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, needs("nsupdate", "dig")]


@pytest.fixture(scope="module")
def port(request, tmp_path_factory):
    primary = ZonePrimary(tmp_path_factory.mktemp("primary") / "node", 10)
    try:
        primary.start(clock_shift_s=getattr(request, "param", 0))
        serial_of(primary.port)
        yield primary.port
    finally:
        primary.stop()


def serial_of(port: int) -> int:
    return wait_until(lambda: serial_at(port), "the primary answers", 30)


def texts(port: int, name: str, rrtype: str) -> list[str]:
    reply = dns.query.udp(dns.message.make_query(f"{name}.{ZONE}", rrtype), HOST, 30, port)
    return sorted(rdata.to_text() for rrset in reply.answer for rdata in rrset)


def update(port: int, commands: str, *options: str, fails: str = "", key: str | None = KEY_ARGUMENT) -> int:
    """Send an update in which `@` stands for the zone, and return the increase of the serial."""
    before = serial_of(port)
    result = nsupdate(port, commands.replace("@", ZONE), *options, key=key)
    assert (result.returncode, fails in result.stderr + result.stdout) == (2 if fails else 0, True), (
        result.stderr
    )
    return serial_of(port) - before


@pytest.mark.parametrize("options", [(), ("-v",)], ids=["udp", "tcp"])
def test_add_and_delete(port, options):
    for commands, rrtype, remaining in (
        ("add x.@ A 192.0.2.1\nadd x.@ A 192.0.2.2\nadd x.@ MX 5 www", "A", ["192.0.2.1", "192.0.2.2"]),
        ("del x.@ A 192.0.2.1", "A", ["192.0.2.2"]),
        ("del x.@ MX", "MX", []),
        ("del x.@", "TXT", ['"wild" "card"']),  # the wildcard matches once the name is deleted
    ):
        assert (update(port, commands, *options), texts(port, "x", rrtype)) == (1, remaining)


def test_prerequisites_and_zone_check_rfc2136_3_2(port):
    for line, rcode in {
        "prereq yxdomain nobody.@": "NXDOMAIN",
        "prereq nxdomain www.@": "YXDOMAIN",
        "prereq nxrrset www.@ A": "YXRRSET",
        "prereq yxrrset www.@ TXT": "NXRRSET",
        "prereq yxrrset www.@ A 192.0.2.99": "NXRRSET",
        "prereq yxdomain www.elsewhere.example.": "NOTZONE",
        "add www.elsewhere.example. A 192.0.2.1": "NOTZONE",
    }.items():
        assert update(port, f"add new.@ A 192.0.2.1\n{line}\ndel www.@", fails=f"update failed: {rcode}") == 0
    holding = ("yxrrset www.@ A 192.0.2.80", "nxdomain new.@", "yxrrset www.@ AAAA", "nxrrset www.@ MX")
    update(port, "".join(f"prereq {each}\n" for each in holding) + "add new.@ A 192.0.2.3")
    assert texts(port, "new", "A") == ["192.0.2.3"]


def test_ignored_updates_rfc2136_3_4_2(port):
    assert update(port, "add alias.@ A 192.0.2.1\nadd www.@ CNAME a.example.\ndel @ SOA\ndel @ NS") == 0
    assert texts(port, "alias", "CNAME") == [f"www.{ZONE}"]


def test_maximum_size_update_is_one_change(port):
    assert update(port, "\n".join(f"add many-{i}.@ A 192.0.2.1" for i in range(1_200)), "-v") == 1
    assert texts(port, "many-1199", "A") == ["192.0.2.1"]


def test_updates_require_the_key_and_responses_are_signed_rfc8945_5(port):
    wrong = base64.b64encode(b"some other secret, of 32 octets.").decode()
    keys = {"BADKEY": f"hmac-sha256:nobody.:{wrong}", "BADSIG": f"hmac-sha256:{KEY_NAME}:{wrong}"}
    keys["REFUSED"] = None
    assert not any(update(port, "add wrong.@ A 192.0.2.1", fails=why, key=key) for why, key in keys.items())
    query = dns.message.make_query(f"www.{ZONE}", "A", use_edns=0)
    query.use_tsig(KEYRING)
    for reply in (ask(query, HOST, 30, port) for ask in (dns.query.udp, dns.query.tcp)):
        assert (reply.had_tsig, reply.rcode()) == (True, dns.rcode.NOERROR)


def test_dig_transfers_by_axfr_and_ixfr_with_a_key(port):
    def dig(*arguments: str, key: str = KEY_ARGUMENT) -> str:
        command = ["dig", f"@{HOST}", "-p", str(port), "-y", key, ZONE, *arguments]
        return subprocess.run(command, capture_output=True, text=True, timeout=30).stdout

    serial = serial_of(port)
    update(port, "add ixfr.@ A 192.0.2.1")
    for client_serial, count in ((serial, 5), (serial + 1, 1)):
        answer = dig(f"IXFR={client_serial}", "+noall", "+answer")
        assert len([line for line in answer.splitlines() if line and line[0] != ";"]) == count, answer
    assert all(each in dig("AXFR") for each in ("XFR size", "TSIG"))
    assert "Transfer failed" in dig("AXFR", key=KEY_ARGUMENT[:-4] + "AAA=")


@pytest.mark.parametrize("port", [600], ids=["its clock is ahead"], indirect=True)
def test_clock_skew_gives_badtime_rfc8945_5_2_3(port):
    assert update(port, "add late.@ A 192.0.2.1", fails="BADTIME") == 0
