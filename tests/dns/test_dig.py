"""Queries a node with the real `dig`, `delv` and `kdig`, and checks their output."""

import pytest
from dns.edns import GenericOption

from tests.support.dns.dns_nodes import encrypted_node
from tests.support.dns.dns_servers import IROH, IROH_AND_OTHERS, KEY_NAME, long_texts, publication, query_for
from tests.support.dns.encrypted import V4_AND_V6, ask_by_tls, run
from tests.support.dns.loopback import exchange
from tests.support.programs import needs
from tests.support.real_node import real_node
from tests.support.waiting import eventually

pytestmark = pytest.mark.both_loops

RELAY = "relay=https://relay.example./"
BIG = f"big.{KEY_NAME} TXT"
PLAIN = f"{KEY_NAME} A +nocookie +noad +norec"
SEEN = {
    f"{IROH} TXT": [RELAY],
    f"+short www.{KEY_NAME} A": [f"{KEY_NAME}\n192.0.2.1\n"],
    f"nope.{KEY_NAME} A": ["NXDOMAIN", "flags: qr aa rd;", "aspen.local.\t\t3\tIN\tSOA\tns1.aspen.local."],
    f"{IROH} A": ["NOERROR", "ANSWER: 0, AUTHORITY: 1, ADDITIONAL: 1", "version: 0, flags:; udp: 1232"],
    "www.example.com A": ["status: REFUSED", "EDE: 20 (Not Authoritative)"],
    f"{BIG} +noedns +ignore": ["flags: qr aa tc rd;"],
    BIG: ["ANSWER: 5"],
    # The questions of the EDNS compliance tester (Andrews, draft-ietf-dnsop-no-response-issue §8).
    f"{PLAIN} +noedns": ["NOERROR", "ANSWER: 1", "ADDITIONAL: 0"],
    f"{PLAIN} +edns=0": ["NOERROR", "ANSWER: 1", "version: 0"],
    f"{PLAIN} +edns=100 +noednsneg": ["BADVERS", "ANSWER: 0", "version: 0"],
    f"{PLAIN} +ednsopt=100": ["NOERROR", "ANSWER: 1", "version: 0"],
    f"{PLAIN} +ednsflags=0x40": ["NOERROR", "flags:;", "ANSWER: 1"],
    f"{PLAIN} +dnssec": ["NOERROR", "flags: do;", "ANSWER: 1"],
    f"{PLAIN} +edns=100 +noednsneg +ednsopt=100": ["BADVERS", "version: 0"],
    f"{KEY_NAME} A +nsid +subnet=192.0.2.0/24 +expire +cookie": ["NOERROR", "ANSWER: 1"],
    f"{PLAIN} +noedns +opcode=15 +header-only": ["NOTIMP", "opcode: RESERVED15"],
    f"{PLAIN} +zflag": ["NOERROR", "flags: qr aa;", "ANSWER: 1"],
}
SEEN_BY_TCP = {
    f"{PLAIN} +tcp": ["NOERROR", "flags: qr aa;", "ANSWER: 1", "192.0.2.1"],
    f"{BIG} +noedns": ["Truncated, retrying in TCP mode", "ANSWER: 5"],
}


async def assert_shown(command, port, seen):
    program, *options = command.split()
    for arguments, parts in seen.items():
        text = await run(program, "@127.0.0.1", "-p", str(port), *options, *arguments.split())
        assert "malformed" not in text
        assert all(part in text for part in parts), text
    return text


@needs("dig")
@pytest.mark.parametrize(("workers", "seen"), [(0, SEEN | SEEN_BY_TCP), (1, SEEN)])
async def test_dig_sees_records_status_and_flags(tmp_path, workers, seen):
    records = IROH_AND_OTHERS + long_texts("big", 5, 100)
    async with real_node(tmp_path, dns={"workers": workers}) as node:
        await node.proposer.propose(publication(records))
        await assert_shown("dig +time=30", node.dns_address[1], seen)


@pytest.fixture
async def port(tmp_path):
    async with real_node(tmp_path) as node:
        await node.proposer.propose(publication(IROH_AND_OTHERS))
        yield node.dns_address[1]


@needs("delv")
@pytest.mark.parametrize("command", ["delv -i", "delv -i +tcp"])
async def test_delv_accepts_unsigned_answers_and_denials(port, command):
    """A validator queries with DO and CD, and must be able to distinguish unsigned from bogus."""
    positive = {f"{IROH} TXT": [RELAY], f"www.{KEY_NAME} A": ["192.0.2.1"]}
    denied = {f"no.{KEY_NAME} A": ["ncache nxdomain"], f"{IROH} A": ["ncache nxrrset"]}
    await assert_shown(command, port, positive | denied)


@needs("dig")
@needs("kdig")
async def test_rfc7873_dig_and_kdig_accept_server_cookies(turn_clock, port):
    async def sends_cookies() -> bool:
        turn_clock(0.1)
        return bool((await exchange(port, query_for(options=[GenericOption(10, bytes(8))]))).options)

    await eventually(sends_cookies, "the leader generates the cookie secret")
    text = await assert_shown("dig +time=30 +cookie", port, {f"{IROH} TXT": ["(good)", RELAY]})
    cookie = text.partition("; COOKIE: ")[2].partition(" ")[0]
    await assert_shown(f"dig +time=30 +cookie={cookie}", port, {IROH: [f"COOKIE: {cookie} (good)"]})
    await assert_shown("kdig +time=30 +cookie", port, {f"{IROH} TXT": ["COOKIE", RELAY]})


@needs("dig")
@needs("kdig")
@pytest.mark.parametrize("host", V4_AND_V6)
async def test_kdig_and_dig_query_over_tls_quic_and_https(tmp_path, host):
    async with encrypted_node(tmp_path, IROH_AND_OTHERS, host) as (node, port):
        by_https = dict.fromkeys(("+https", "+https-get"), (node.http.https_address[1], "HTTP/2"))
        transports = {"+padding": (port, "PADDING"), "+quic": (port, "QUIC session (QUICv1)"), **by_https}
        for flag, (port, expected) in transports.items():
            text = await ask_by_tls("kdig", host, port, tmp_path, flag, KEY_NAME)
            assert all(part in text for part in ("192.0.2.1", expected, "Received 468 B")), text
        if "+[no]https" not in await run("dig", "-h"):
            pytest.skip("this dig has no +https")
        for flag, (port, _) in by_https.items():
            assert "192.0.2.1" in await ask_by_tls("dig", host, port, tmp_path, flag, f"www.{KEY_NAME}")
