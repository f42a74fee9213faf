"""How old an answer may be: barriers by zone, over UDP and TCP, and what a node says that is out of touch
(RFC 8914 §4.4, §4.20, §4.23)."""

import asyncio

import dns.asyncquery
import dns.message
import dns.rcode
import pytest
from dns_zones import MemoryZones, zone_from_text
from loopback import alone, serving

from aspen.config import DnsServerConfig
from aspen.dns.answer.lookup import DnsSettings, View
from aspen.dns.answer.respond import DnsTransport, respond
from aspen.dns.answer.settings import Staleness
from aspen.dns.primary.primary import Primary
from aspen.dns.server.answers import MessageAnswers
from aspen.dns.server.udp_answers import UdpAnswers
from aspen.dns.wire.networks import UNKNOWN
from aspen.dns.zones.zone import ZoneSettings
from aspen.errors import NoLeader
from aspen.identity import Identity
from aspen.node import bootstrap_node
from aspen.state.ports import Consistency
from aspen.z32 import encode_key


class Barriers:
    """A proposer of which only barriers are wanted."""

    def __init__(self) -> None:
        self.passed: list[Consistency] = []
        self.blocked = False

    async def barrier(self, consistency: Consistency) -> None:
        if self.blocked:
            raise NoLeader("nobody leads")
        self.passed.append(consistency)


class NoPackets:
    def packet_answers(self, public_key: bytes) -> bytes | None:
        return None


class Server:
    def __init__(self, address: tuple[str, int], barriers: Barriers, doh: MessageAnswers) -> None:
        self.address, self.barriers, self._doh = address, barriers, doh

    async def ask(self, name: str, way: str) -> dns.message.Message:
        query = dns.message.make_query(name, "A", use_edns=0)
        host, port = self.address
        if way == "udp":
            return await dns.asyncquery.udp(query, host, timeout=5, port=port)
        if way == "tcp":
            return await dns.asyncquery.tcp(query, host, timeout=5, port=port)
        reply = await self._doh.answer_in_time(query.to_wire(), b"\x7f\0\0\1", ("127.0.0.1", 1))
        assert reply is not None
        return dns.message.from_wire(reply)


@pytest.fixture
async def server():
    zones = MemoryZones(
        zone_from_text(f"{kind}.", "a A 192.0.2.1\nto CNAME a.leader.", ZoneSettings(consistency=kind))
        for kind in ("stale", "consistent", "leader")
    )
    view = View.build(NoPackets(), DnsSettings(), zones)
    barriers = Barriers()
    primary = Primary(zones, lambda _: None, barriers, lambda: view, lambda: 0.0)  # type: ignore[arg-type]
    async with serving(view, primary) as port:
        yield Server(("127.0.0.1", port), barriers, MessageAnswers(view, defer=primary.stream))


@pytest.mark.parametrize("way", ["udp", "tcp", "doh"])
async def test_a_zone_is_read_behind_the_barrier_it_asks_for(server, way):
    for name, passed in (
        ("a.stale.", []),
        ("a.consistent.", [Consistency.CONSISTENT]),
        ("nope.consistent.", [Consistency.CONSISTENT]),
        ("a.leader.", [Consistency.LEADER]),
        ("to.stale.", [Consistency.LEADER]),
    ):
        server.barriers.passed.clear()
        reply = await server.ask(name, way)
        assert reply.rcode() == (dns.rcode.NXDOMAIN if name.startswith("nope") else dns.rcode.NOERROR)
        assert server.barriers.passed == passed
        assert not reply.options


@pytest.mark.parametrize("way", ["udp", "tcp", "doh"])
async def test_rfc8914_4_23_no_answer_without_the_barrier(server, way):
    server.barriers.blocked = True
    reply = await server.ask("a.consistent.", way)
    assert (reply.rcode(), len(reply.answer)) == (dns.rcode.SERVFAIL, 0)
    assert [option.code for option in reply.options] == [22]
    assert (await server.ask("a.stale.", way)).rcode() == dns.rcode.NOERROR


def test_rfc8914_a_node_out_of_touch_says_so(serve, z32):
    served = serve('@ 30 TXT "x"', [zone_from_text("example.", "a A 192.0.2.1")])
    asked = [
        (f"{z32}.aspen.local.", "TXT", 3),
        (f"x.{z32}.aspen.local.", "TXT", 19),
        ("a.example.", "A", 3),
        ("a.example.", "AAAA", 3),
        ("b.example.", "A", 19),
    ]
    for staleness in (Staleness.FRESH, Staleness.MARKED, Staleness.SILENT, Staleness.FRESH):
        served.view.touch.staleness = staleness
        fast = UdpAnswers(served.view, caching=False)
        for name, rrtype, code in asked:
            for options in ({"use_edns": 0}, {}):
                query = dns.message.make_query(name, rrtype, **options)
                wire = respond(query.to_wire(), served.view, DnsTransport.UDP)
                assert wire is not None
                assert fast.reply_to(query.to_wire(), UNKNOWN) == wire[2:]
                reply = dns.message.from_wire(wire)
                said = [option.code for option in reply.options]
                if staleness is Staleness.SILENT:
                    assert (reply.rcode(), said) == (dns.rcode.SERVFAIL, [22] if options else [])
                else:
                    assert reply.rcode() in (dns.rcode.NOERROR, dns.rcode.NXDOMAIN)
                    assert said == ([code] if staleness is Staleness.MARKED and options else [])
        # What is not ours, and what this server is called, doesn't go stale.
        assert served.ask("elsewhere.", "A").rcode() == dns.rcode.REFUSED


@pytest.mark.parametrize(("workers", "answers"), [(0, "mark"), (1, "refuse")])
async def test_a_node_without_its_cluster_says_so(tmp_path, workers, answers):
    other = encode_key(Identity.generate().endpoint_id)
    config = alone(
        tmp_path / "node",
        peers=[f"2@{other}@127.0.0.1:9"],
        dns_server=DnsServerConfig(workers=workers, max_stale_ms=1, stale_answers=answers),
    )
    async with await bootstrap_node(config) as node:
        assert node.dns_address is not None
        host, port = node.dns_address
        query = dns.message.make_query("aspen.local.", "SOA", use_edns=0)
        deadline = asyncio.get_running_loop().time() + 10
        while True:
            try:
                reply = await dns.asyncquery.udp(query, host, timeout=0.3, port=port)
            except (dns.exception.Timeout, OSError):  # the worker is starting
                reply = None
            if reply is not None and any(option.otype == 15 for option in reply.options):
                break
            assert asyncio.get_running_loop().time() < deadline
            await asyncio.sleep(0.02)
        code, rcode = (3, dns.rcode.NOERROR) if answers == "mark" else (22, dns.rcode.SERVFAIL)
        assert (reply.rcode(), [option.code for option in reply.options if option.otype == 15]) == (
            rcode,
            [code],
        )
        chaos = dns.message.make_query("id.server", "TXT", "CH")
        reply = await dns.asyncquery.udp(chaos, host, timeout=2, port=port)
        assert reply.answer[0][0].to_text() == '"node-1"'
