"""What a node adds to answers: barriers, its members (RFC 2782, RFC 6763 §6), its staleness (RFC 8914 §4.4,
§4.20, §4.23), zones from the log, and first answers before it is put together."""

import asyncio
import socket

import dns.message
import dns.update
import pytest
from dns_servers import KEY_NAME, Served, extended_errors, lines, outline, query_for
from dns_zones import MemoryZones, records_in, wire, zone_from_text
from encrypted import SECONDS
from fuzz import assert_alike
from loopback import alone, exchange, serving
from one_member import OneMember
from packets import OTHER_Z32

from aspen.config import DnsServerConfig
from aspen.dns.answer.cluster_records import LiveNodes, PublishedNode
from aspen.dns.answer.lookup import DnsSettings, View
from aspen.dns.answer.settings import Staleness
from aspen.dns.primary.primary import Primary
from aspen.dns.server.answers import MessageAnswers
from aspen.dns.server.members_file import read_nodes, write_nodes
from aspen.dns.server.udp_answers import UdpAnswers
from aspen.dns.zones.zone import ZoneSettings
from aspen.errors import ConfigError, NoLeader, StorageError
from aspen.identity import Identity
from aspen.node import bootstrap_node
from aspen.pkarr.dht import DhtNetwork
from aspen.services.groundwork import answer_first
from aspen.state.ports import Consistency
from aspen.state.zones.commands import ZoneConfigure, ZoneCreate, ZoneDelete, ZoneStatus
from aspen.systemd import NO_SOCKETS
from aspen.z32 import encode_key

KINDS = ("stale", "consistent", "leader")
TEXT = "a A 192.0.2.1\n*.w TXT wild\nto CNAME a.leader."
ONE, TWO = bytes(range(1, 33)), bytes(range(2, 34))
NODES = (
    PublishedNode(1, ONE, (("192.0.2.1", 7300), ("2001:db8::1", 7301), ("a.name", 1), ("0.0.0.0", 2))),
    PublishedNode(2, TWO, (("192.0.2.2", 7300),)),
    PublishedNode(3, bytes(32), ()),
)


class Barriers(OneMember):
    passed, blocked = (), False

    async def barrier(self, consistency):
        if self.blocked:
            raise NoLeader("nobody leads")
        self.passed += (consistency,)


@pytest.mark.parametrize("way", ["udp", "tcp", "doh"])
async def test_a_zone_is_read_behind_the_barrier_it_asks_for_or_not_at_all(way):
    view = Served(zones=[zone_from_text(kind, TEXT, ZoneSettings(consistency=kind)) for kind in KINDS]).view
    member = Barriers()
    primary = Primary(view.zones, lambda _: None, member, lambda: view, lambda: 0.0)
    doh = MessageAnswers(view, defer=primary.stream)
    async with serving(view, primary) as port:
        for name, blocked, passed, rcode in (
            ("a.stale.", False, (), "NOERROR"),
            ("a.consistent.", False, (Consistency.CONSISTENT,), "NOERROR"),
            ("nope.consistent.", False, (Consistency.CONSISTENT,), "NXDOMAIN"),
            ("a.leader.", False, (Consistency.LEADER,), "NOERROR"),
            ("to.stale.", False, (Consistency.LEADER,), "NOERROR"),
            ("a.consistent.", True, (), "SERVFAIL"),
            ("a.stale.", True, (), "NOERROR"),
        ):
            member.passed, member.blocked, query = (), blocked, query_for(name, use_edns=0)
            if way == "doh":
                reply = dns.message.from_wire(
                    await doh.answer_in_time(query, b"\x7f\0\0\1", ("127.0.0.1", 1))
                )
            else:
                reply = await exchange(port, query, tcp=way == "tcp")
            assert (outline(reply)[0], member.passed) == (rcode, passed)
            assert bool(reply.answer) == (rcode == "NOERROR")
            assert [option.code for option in reply.options] == ([22] if rcode == "SERVFAIL" else [])


def test_a_view_out_of_touch_says_so():
    served = Served("@ 30 A 192.0.2.1", [zone_from_text("example.", "a A 192.0.2.1")])
    found = dict.fromkeys((f"{KEY_NAME} A", "a.example. A", "a.example. AAAA"), ("NOERROR", [3]))
    denied = dict.fromkeys((f"x.{KEY_NAME} TXT", "b.example. A"), ("NXDOMAIN", [19]))
    for staleness in (Staleness.FRESH, Staleness.MARKED, Staleness.SILENT, Staleness.FRESH):
        served.view.touch.staleness = staleness
        fast = UdpAnswers(served.view, caching=False)
        for question, marked in (found | denied).items():
            others = {Staleness.FRESH: (marked[0], []), Staleness.SILENT: ("SERVFAIL", [22])}
            rcode, errors = others.get(staleness, marked)
            for options in ({"use_edns": 0}, {}):
                query = query_for(*question.split(), **options)
                reply = dns.message.from_wire(assert_alike(query, served.view, fast))
                assert (outline(reply)[0], extended_errors(reply)) == (rcode, errors if options else [])
        assert outline(served.ask("elsewhere."))[0] == "REFUSED", "what is not ours doesn't go stale"


@pytest.fixture
def members():
    served, live = Served(), LiveNodes()
    assert live.replace(reversed(NODES))
    assert not live.replace(NODES)
    zones = MemoryZones([zone_from_text("authored.", "_aspen._udp TXT mine\n* A 192.0.2.99")])
    served.view = View.build(served.records, DnsSettings(origins=("aspen.local", "authored")), zones, live)
    return served


def data_of(reply):
    return [line.split(" IN ")[1] for line in lines(reply.answer)]


def test_a_node_is_found_by_its_endpoint_id_until_a_packet_says_otherwise(members):
    name, addresses = f"_iroh.{encode_key(ONE)}.aspen.local.", ("192.0.2.1:7300", "[2001:db8::1]:7301")
    assert lines(members.ask(name).answer) == [f'{name} 30 IN TXT "addr={each}"' for each in addresses]
    assert_alike(query_for(name, "TXT"), members.view, UdpAnswers(members.view, caching=False))
    for missing in (f"x.{encode_key(ONE)}", f"_iroh.{OTHER_Z32}"):
        assert outline(members.ask(f"{missing}.aspen.local."))[0] == "NXDOMAIN"
    members.put('_iroh 30 TXT "relay=https://relay.example./"', ONE)
    assert data_of(members.ask(name)) == ['TXT "relay=https://relay.example./"']


def test_those_who_want_to_join_find_every_node(members):
    service = "_aspen._udp.aspen.local."
    reply = members.ask(service, "SRV")
    targets = ("7300 node-1", "7300 node-2", "7301 node-1")
    assert lines(reply.answer) == [f"{service} 30 IN SRV 0 0 {target}.{service}" for target in targets]
    hosts = ((1, "A 192.0.2.1"), (1, "AAAA 2001:db8::1"), (2, "A 192.0.2.2"))
    assert sorted(lines(reply.additional)) == [f"node-{n}.{service} 30 IN {address}" for n, address in hosts]
    second = f'{service} 30 IN TXT "node=2" "id={encode_key(TWO)}" "addr=192.0.2.2:7300"'
    assert lines(members.ask(service).answer)[1] == second
    assert outline(members.ask("_udp.aspen.local.", "A"))[0] == "NOERROR"
    assert outline(members.ask(f"node-3.{service}", "A"))[0] == "NXDOMAIN"


def test_what_is_authored_at_the_name_comes_first(members):
    assert data_of(members.ask("_aspen._udp.authored.")) == ['TXT "mine"']
    assert data_of(members.ask("_aspen._udp.authored.", "SRV")) == []
    assert data_of(members.ask("node-2._aspen._udp.authored.", "A")) == ["A 192.0.2.2"]
    assert data_of(members.ask("else.authored.", "A")) == ["A 192.0.2.99"]


def test_workers_hear_of_nodes_by_a_file(tmp_path):
    assert read_nodes(tmp_path) == ()
    write_nodes(tmp_path, NODES)
    assert read_nodes(tmp_path) == NODES
    (tmp_path / "dns-nodes").write_bytes(b"\x93nonsense")
    assert read_nodes(tmp_path) == ()


@pytest.fixture
def silent():
    """The port of a socket that never answers."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.bind(("127.0.0.1", 0))
        yield sock.getsockname()[1]


async def ask(node, name, rrtype="A", *, tcp=False, until=lambda reply: True, **options):
    query = query_for(name, rrtype, use_edns=0, **options)
    async with asyncio.timeout(SECONDS):
        while not until(reply := await exchange(node.dns_address[1], query, tcp=tcp)):  # noqa: ASYNC110
            await asyncio.sleep(0.02)
    return reply


async def create(node, apex, text, **settings):
    command = ZoneCreate(wire(apex), ZoneSettings(**settings), records_in(zone_from_text(apex, text)))
    assert (await node.proposer.propose(command)).status is ZoneStatus.DONE


async def assert_tells_where_it_is(node):
    name = f"_iroh.{node.identity.z32}.aspen.local."
    reply = await ask(node, name, "TXT", until=lambda reply: reply.answer)
    assert lines(reply.answer) == [f'{name} 30 IN TXT "addr=127.0.0.1:{node.quic_address[1]}"']


@pytest.mark.parametrize("workers", [0, 1])
async def test_a_node_answers_for_itself_and_the_zones_of_its_log(tmp_path, workers):
    async with await bootstrap_node(alone(tmp_path, dns_server=DnsServerConfig(workers=workers))) as node:
        assert outline(await ask(node, "www.aspen.local."))[0] == "NXDOMAIN"
        await assert_tells_where_it_is(node)
        for kind in KINDS:
            await create(node, kind, TEXT, consistency=kind)
        await create(node, "closed.", TEXT, query_acl=("192.0.2.0/24",))
        await create(node, "aspen.local.", "www A 192.0.2.80")
        for tcp in (False, True):
            for kind in KINDS:
                assert data_of(await ask(node, f"a.{kind}.", tcp=tcp)) == ["A 192.0.2.1"]
                assert data_of(await ask(node, f"x.w.{kind}.", "TXT", tcp=tcp)) == ['TXT "wild"']
                assert data_of(await ask(node, f"to.{kind}.", tcp=tcp)) == ["CNAME a.leader.", "A 192.0.2.1"]
                assert outline(await ask(node, f"no.{kind}.", tcp=tcp))[0] == "NXDOMAIN"
            closed = await ask(node, "a.closed.", tcp=tcp)
            assert (outline(closed)[0], extended_errors(closed)) == ("REFUSED", [18])
            # The zone named like the origin: its records, and its SOA in negative answers about keys.
            assert data_of(await ask(node, "www.aspen.local.", tcp=tcp)) == ["A 192.0.2.80"]
            (soa,) = lines((await ask(node, KEY_NAME, tcp=tcp)).authority)
            assert soa.startswith("aspen.local. 3 IN SOA ns1.aspen.local. hostmaster")
        # What is disabled or deleted is gone with the answer to whoever did it, on this node.
        await node.proposer.propose(ZoneConfigure(wire("stale."), ZoneSettings(enabled=False)))
        assert outline(await ask(node, "a.stale."))[0] == "REFUSED"
        await node.proposer.propose(ZoneDelete(wire("aspen.local.")))
        gone = await ask(node, "www.aspen.local.")
        assert (outline(gone)[0], lines(gone.authority)[0][:21]) == ("NXDOMAIN", "aspen.local. 3 IN SOA")


async def test_the_dht_is_not_asked_for_a_member(tmp_path, monkeypatch, silent):
    looked_for = []

    async def look_up(dht, public_key):
        looked_for.append(public_key)

    monkeypatch.setattr(DhtNetwork, "look_up", look_up)
    config = DnsServerConfig(workers=0, enable_dht_fallback=True, dht_bootstrap_nodes=[f"127.0.0.1:{silent}"])
    async with await bootstrap_node(alone(tmp_path, dns_server=config)) as node:
        await assert_tells_where_it_is(node)
        looked_for.clear()  # while it belonged to no cluster yet
        await assert_tells_where_it_is(node)
        assert looked_for == []


@pytest.mark.parametrize(
    ("workers", "answers", "said"), [(0, "mark", ("NOERROR", [3])), (1, "refuse", ("SERVFAIL", [22]))]
)
async def test_a_node_without_its_cluster_says_so(tmp_path, silent, workers, answers, said):
    peers = [f"2@{Identity.generate().z32}@127.0.0.1:{silent}"]
    config = DnsServerConfig(workers=workers, max_stale_ms=1, stale_answers=answers)
    async with await bootstrap_node(alone(tmp_path, peers=peers, dns_server=config)) as node:
        reply = await ask(node, "aspen.local.", "SOA", until=extended_errors)
        assert (outline(reply)[0], extended_errors(reply)) == said
        assert (await ask(node, "id.server", "TXT", rdclass="CH")).answer[0][0].to_text() == '"node-1"'


async def test_the_first_answers_come_from_what_the_last_run_left(tmp_path):
    async with await bootstrap_node(alone(tmp_path, dns_server=DnsServerConfig(workers=0))) as node:
        await create(node, "kept.test", "")
    config = alone(tmp_path, dns_server=DnsServerConfig(workers=1))
    ground = await answer_first(config, NO_SOCKETS)
    address, pids = ground.tcp_socket.getsockname(), ground.workers.pids
    assert len((await exchange(address[1], query_for("kept.test", "SOA"))).answer) == 1
    change = dns.update.UpdateMessage("kept.test")
    change.add("a", 60, "A", "192.0.2.1")
    waiting = asyncio.create_task(exchange(address[1], change.to_wire()))  # for the node
    async with await bootstrap_node(config, ground=ground) as node:
        assert (await waiting).rcode() == dns.rcode.REFUSED
        assert (node.dns_address, list(node.dns.workers().values())) == (address, pids)
    assert ground.workers.pids == []
    await ground.close()  # once more does no harm


async def test_nothing_is_kept_without_a_cluster_a_port_or_the_lock(tmp_path, silent):
    config = alone(tmp_path, dns_server=DnsServerConfig(workers=1))
    assert await answer_first(config.replace(init=False, auto_cluster=3), NO_SOCKETS) is None
    assert not (tmp_path / "lock").exists()
    with pytest.raises(ConfigError, match="DNS can't bind"):
        await answer_first(config.replace(dns_port=silent), NO_SOCKETS)
    ground = await answer_first(config, NO_SOCKETS)
    with pytest.raises(StorageError, match="in use by process"):
        await answer_first(config, NO_SOCKETS)
    await ground.close()
