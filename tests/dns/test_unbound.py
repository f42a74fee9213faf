"""Unbound as a resolver in front of Aspen, with stub and forward zones and 0x20 (`use-caps-for-id`).

An unsigned Aspen zone under a signed parent must validate as insecure, not bogus (RFC 4035 §5.2).
"""

import socket

import dns.flags
import dns.message
import dns.rcode
import pytest

from tests.support.dns.dns_servers import Served
from tests.support.dns.dns_zones import zone_from_text
from tests.support.dns.knot_peer import knot_serving
from tests.support.dns.loopback import serving
from tests.support.dns.packets import Z32
from tests.support.dns.validators import ask, unbound
from tests.support.e2e import ports
from tests.support.programs import needs

ZONE = f"""
a A 192.0.2.1
*.w TXT "wild"
www CNAME x.w
old DNAME new
h.new A 192.0.2.2
to-key CNAME _iroh.{Z32}.keys
big TXT {" ".join(f'"{mark}{"x" * 240}"' for mark in "abcdefgh")}
sub NS ns1
"""
PACKET = '_iroh 30 TXT "relay=https://relay.example./"\n_http._tcp 30 SRV 0 0 80 _iroh.KEY.'
ORIGIN = "keys.ours.test."
UNDER_THE_ORIGIN = [f"_iroh.{Z32}.keys TXT", f"_http._tcp.{Z32}.keys SRV", "keys SOA"]
# Queries relative to the zone, grouped by the expected RCODE and number of answer RRsets.
QUESTIONS = {
    (dns.rcode.NOERROR, 0): ["a AAAA", "w TXT"],
    (dns.rcode.NOERROR, 1): ["a A", "q.w TXT", "big TXT", "b.sub A", *UNDER_THE_ORIGIN],
    (dns.rcode.NOERROR, 2): ["www TXT", "to-key TXT"],
    (dns.rcode.NOERROR, 3): ["h.old A"],
    (dns.rcode.NXDOMAIN, 0): ["nope A", f"nope.{Z32}.keys TXT"],
}

pytestmark = [needs("unbound"), pytest.mark.both_loops]


@pytest.fixture
async def ours():
    """Serve the test zones and yield the port."""
    zones = [zone_from_text("ours.test.", ZONE), zone_from_text("sub.ours.test.", "b A 192.0.2.3")]
    async with serving(Served(PACKET, zones, origins=(ORIGIN,)).context) as port:
        yield port


async def ask_everything(port: int, *, authenticated: bool = False) -> None:
    for expected, questions in QUESTIONS.items():
        for name, rrtype in map(str.split, questions):
            reply = await ask(port, f"{name}.ours.test.", rrtype, want_dnssec=authenticated)
            assert (reply.rcode(), len(reply.answer)) == expected, (name, rrtype, reply.to_text())
            assert reply.flags & (dns.flags.RA | dns.flags.AD) == dns.flags.RA


@pytest.mark.parametrize("kind", ["stub", "forward"])
async def test_resolver_gets_every_answer(ours, tmp_path, kind):
    zone = f'{kind}-zone:\n  name: "test."\n  {kind}-addr: 127.0.0.1@{ours}'
    with unbound(tmp_path, '  module-config: "iterator"', zone) as port:
        await ask_everything(port)


@needs("knotd")
async def test_rfc4035_5_2_unsigned_zone_below_signed_parent_is_insecure(ours, tmp_path):
    parent = "@ SOA ns h 1 60 60 600 60\n@ NS ns\nns A 127.0.0.1\nsigned TXT secure\n"
    cut = "ours NS ns.ours\nns.ours A 127.0.0.1\n"
    with knot_serving(tmp_path / "knot", [("test.", parent + cut)], signing=True) as knot:
        keys = (await ask(knot.port, "test.", "DNSKEY", use_edns=0, payload=1232)).answer
        (tmp_path / "anchor.key").write_text(keys[0].to_text() + "\n")
        lines = [
            '  module-config: "validator iterator"',
            f'  trust-anchor-file: "{tmp_path}/anchor.key"',
            *("stub-zone:", '  name: "test."', f"  stub-addr: 127.0.0.1@{knot.port}"),
            *("stub-zone:", '  name: "ours.test."', f"  stub-addr: 127.0.0.1@{ours}"),
        ]
        with unbound(tmp_path, *lines) as port:
            secure = await ask(port, "signed.test.", "TXT", want_dnssec=True)
            assert secure.flags & dns.flags.AD, secure.to_text()
            await ask_everything(port, authenticated=True)


def test_source_ports_avoid_the_ports_of_other_tests(tmp_path):
    """By default, Unbound sends a fifth of its queries from that range, where a node may be about to bind."""
    source_ports = set()
    with socket.socket(type=socket.SOCK_DGRAM) as upstream, socket.socket(type=socket.SOCK_DGRAM) as client:
        upstream.bind((ports.HOST, 0))
        upstream.settimeout(30)
        zone = f'forward-zone:\n  name: "test."\n  forward-addr: {ports.HOST}@{upstream.getsockname()[1]}'
        with unbound(tmp_path, '  module-config: "iterator"', zone) as port:
            for number in range(100):
                client.sendto(dns.message.make_query(f"{number}.test.", "A").to_wire(), (ports.HOST, port))
                _, (_, source_port) = upstream.recvfrom(512)
                source_ports.add(source_port)
    assert source_ports.isdisjoint(range(ports.FIRST, ports.END))
