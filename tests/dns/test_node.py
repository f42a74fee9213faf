"""DNS behaviour that needs a node.

This covers read barriers, member records (RFC 2782, RFC 6763 §6), staleness (RFC 8914 §4.4, §4.20, §4.23),
replicated zones and KV keys, and answering during startup.
"""

import asyncio
import socket

import aiohttp
import dns.message
import dns.update
import pytest
from dns.rcode import NOERROR, NXDOMAIN

from aspen.api import Consistency, KvClient, WriteCommand
from aspen.base.limits import DNS_KV_TEXT_BYTES
from aspen.base.z32 import encode_key
from aspen.errors import ConfigError, NoLeader, StorageError
from aspen.node import bootstrap_node
from aspen.state.zones.commands import ZoneDelete, ZoneStatus
from tests.support.dns.dns_nodes import start_early_dns
from tests.support.dns.dns_servers import KEY_NAME, Served, Worker, extended_errors, lines, outline, query_for
from tests.support.dns.dns_zones import configuration, creation, wire, zone_from_text
from tests.support.dns.loopback import exchange
from tests.support.dns.packets import OTHER_Z32
from tests.support.real_node import COOKIE, config_of, real_node, url_of
from tests.support.waiting import eventually

pytestmark = pytest.mark.both_loops

KINDS = ("stale", "consistent", "leader")
TEXT = "a A 192.0.2.1\n*.w TXT wild\nto CNAME a.leader."
ONE = bytes(range(1, 33))
TWO = bytes(range(2, 34))
NODES = (
    (1, ONE, (("192.0.2.1", 7300), ("2001:db8::1", 7301), ("a.name", 1), ("0.0.0.0", 2))),
    (2, TWO, (("192.0.2.2", 7300),)),
    (3, bytes(32), ()),
)


async def by_http(node, query):
    posted = {"data": query, "headers": {"Content-Type": "application/dns-message"}}
    async with aiohttp.request("POST", f"{url_of(node)}/dns-query", **posted) as response:
        return dns.message.from_wire(await response.read())


async def test_zone_consistency_selects_the_read_barrier(tmp_path):
    async def barrier(consistency):
        if is_blocked:
            raise NoLeader("nobody leads")
        barriers.append(consistency)

    async with real_node(tmp_path) as node:
        for kind in KINDS:
            await create(node, kind, TEXT, consistency=kind)
        node.proposer.barrier = barrier
        port = node.dns_address[1]
        for name, blocked, passed, rcode in (
            ("a.stale.", False, (), "NOERROR"),
            ("a.consistent.", False, (Consistency.CONSISTENT,), "NOERROR"),
            ("nope.consistent.", False, (Consistency.CONSISTENT,), "NXDOMAIN"),
            ("a.leader.", False, (Consistency.LEADER,), "NOERROR"),
            ("to.stale.", False, (Consistency.LEADER,), "NOERROR"),
            ("a.consistent.", True, (), "SERVFAIL"),
            ("a.stale.", True, (), "NOERROR"),
        ):
            barriers = []
            is_blocked = blocked
            query = query_for(name, use_edns=0)
            replies = [await exchange(port, query, tcp=tcp) for tcp in (False, True)]
            for reply in (*replies, await by_http(node, query)):
                assert (outline(reply)[0], bool(reply.answer)) == (rcode, rcode == "NOERROR")
                assert [option.code for option in reply.options] == ([22] if rcode == "SERVFAIL" else [])
            assert tuple(barriers) == 3 * passed


def test_stale_view_marks_or_fails_answers():
    served = Served("@ 30 A 192.0.2.1", [zone_from_text("example.", "a A 192.0.2.1")])
    positive = dict.fromkeys((f"{KEY_NAME} A", "a.example. A", "a.example. AAAA"), ("NOERROR", [3]))
    denied = dict.fromkeys((f"x.{KEY_NAME} TXT", "b.example. A"), ("NXDOMAIN", [19]))
    worker = Worker(served)
    for staleness in ("fresh", "stale_serving", "stale_failing", "fresh"):
        served.become(staleness)
        for question, marked in (positive | denied).items():
            others = {"fresh": (marked[0], []), "stale_failing": ("SERVFAIL", [22])}
            rcode, errors = others.get(staleness, marked)
            for options in ({"use_edns": 0}, {}):
                query = query_for(*question.split(), **options)
                reply = dns.message.from_wire(worker.assert_matches_pipeline(query))
                assert (outline(reply)[0], extended_errors(reply)) == (rcode, errors if options else [])
        assert outline(served.ask("elsewhere."))[0] == "REFUSED", (
            "staleness does not affect names outside our zones"
        )


@pytest.fixture
def members():
    zones = [zone_from_text("authored.", "_aspen._udp TXT mine\n* A 192.0.2.99")]
    return Served("", zones, NODES, origins=("aspen.local", "authored"))


def data_of(reply):
    return [line.split(" IN ")[1] for line in lines(reply.answer)]


def test_member_record_is_served_until_a_packet_overrides_it(members):
    name = f"_iroh.{encode_key(ONE)}.aspen.local."
    addresses = ("192.0.2.1:7300", "[2001:db8::1]:7301")
    assert lines(members.ask(name).answer) == [f'{name} 30 IN TXT "addr={each}"' for each in addresses]
    Worker(members).assert_matches_pipeline(query_for(name, "TXT"))
    for missing in (f"x.{encode_key(ONE)}", f"_iroh.{OTHER_Z32}"):
        assert outline(members.ask(f"{missing}.aspen.local."))[0] == "NXDOMAIN"
    members.put('_iroh 30 TXT "relay=https://relay.example./"', ONE)
    assert data_of(members.ask(name)) == ['TXT "relay=https://relay.example./"']


def test_discovery_records_list_members_unless_overridden(members):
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
    assert data_of(members.ask("_aspen._udp.authored.")) == ['TXT "mine"']
    assert data_of(members.ask("_aspen._udp.authored.", "SRV")) == []
    assert data_of(members.ask("node-2._aspen._udp.authored.", "A")) == ["A 192.0.2.2"]
    assert data_of(members.ask("else.authored.", "A")) == ["A 192.0.2.99"]


def test_nameserver_has_the_addresses_of_the_members(members):
    assert data_of(members.ask("ns1.aspen.local.", "A")) == ["A 192.0.2.1", "A 192.0.2.2"]
    assert len(lines(members.ask("aspen.local.", "NS").additional)) == 3
    Worker(members).assert_matches_pipeline(query_for("ns1.aspen.local.", "AAAA"))


def test_nameserver_prefers_routable_addresses():
    served = Served(members=[(1, ONE, (("127.0.0.1", 7300), ("192.0.2.1", 7300)))])
    assert data_of(served.ask("ns1.aspen.local.", "A")) == ["A 192.0.2.1"]


@pytest.fixture
def unresponsive_port():
    """Yield the port of a socket that never answers."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.bind(("127.0.0.1", 0))
        yield sock.getsockname()[1]


async def ask(node, name, rrtype="A", *, tcp=False, until=lambda reply: True, **options):
    query = query_for(name, rrtype, use_edns=0, **options)
    return await eventually(
        lambda: exchange(node.dns_address[1], query, tcp=tcp), f"the expected answer for {name}", until=until
    )


def bootstrap_config(folder, peers=(), **dns):
    return config_of(folder, dns, node_id=1, cookie=COOKIE, init=True, peers=list(peers))


async def create(node, apex, text, **settings):
    assert (await node.proposer.propose(creation(apex, text, **settings))).status is ZoneStatus.DONE


async def assert_serves_own_address(node):
    name = f"_iroh.{node.identity.z32}.aspen.local."
    reply = await ask(node, name, "TXT", until=lambda reply: reply.answer)
    assert lines(reply.answer) == [f'{name} 30 IN TXT "addr=127.0.0.1:{node.quic_address[1]}"']


@pytest.mark.parametrize("workers", [0, 1])
async def test_node_serves_its_own_record_and_replicated_zones(tmp_path, workers):
    async with real_node(tmp_path, dns={"workers": workers}) as node:
        assert outline(await ask(node, "www.aspen.local."))[0] == "NXDOMAIN"
        await assert_serves_own_address(node)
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
            # A zone with the origin's name supplies static records, and the SOA of negative answers under
            # keys.
            assert data_of(await ask(node, "www.aspen.local.", tcp=tcp)) == ["A 192.0.2.80"]
            (soa,) = lines((await ask(node, KEY_NAME, tcp=tcp)).authority)
            assert soa.startswith("aspen.local. 3 IN SOA ns1.aspen.local. hostmaster")
        # On this node, a zone stops being served as soon as disabling or deleting it is acknowledged.
        await node.proposer.propose(configuration("stale.", enabled=False))
        assert outline(await ask(node, "a.stale."))[0] == "REFUSED"
        await node.proposer.propose(ZoneDelete(wire("aspen.local.")))
        gone = await ask(node, "www.aspen.local.")
        assert (outline(gone)[0], lines(gone.authority)[0][:21]) == ("NXDOMAIN", "aspen.local. 3 IN SOA")


async def test_member_names_skip_the_dht(tmp_path, turn_clock, unresponsive_port):
    """The DHT never answers here, so any lookup fails."""
    settings = {"enable_dht_fallback": True, "dht_bootstrap_nodes": [f"127.0.0.1:{unresponsive_port}"]}
    async with real_node(tmp_path, dns=settings) as node:
        turn_clock(1)  # let DNS poll the membership
        await assert_serves_own_address(node)
        unknown = asyncio.create_task(ask(node, KEY_NAME))
        while not (await asyncio.wait([unknown], timeout=0.01))[0]:
            turn_clock(0.3)
        assert outline(unknown.result())[0] == "SERVFAIL"


@pytest.mark.parametrize(
    ("prefix", "apex"), [("dns/", "kv.aspen.local."), (None, "aspen.local."), ("", "aspen.local.")]
)
async def test_kv_zone_is_opt_in(tmp_path, prefix, apex):
    async with real_node(tmp_path, dns={"kv_prefix": prefix}) as node:
        assert str((await ask(node, "web.kv.aspen.local.", "TXT")).authority[0].name) == apex


async def test_kv_names_map_to_keys_in_reverse_label_order(tmp_path):
    values = {"dns/web/port": "8080", "dns/deep/er/key": "", "dns/long": "x" * 300, "other": "hidden"}
    async with real_node(tmp_path, dns={"kv_prefix": "dns/"}) as node:
        for key, value in (values | {"dns/huge": "x" * (DNS_KV_TEXT_BYTES + 1)}).items():
            await KvClient(node).write(WriteCommand.Set(key, value))
        await create(node, "own.kv.aspen.local.", 'port TXT "authored"')
        texts = {"port.web": (b"8080",), "key.er.deep": (b"",), "long": (b"x" * 255, b"x" * 45)}
        # a primary zone takes precedence
        for name, strings in (texts | {"port.own": (b"authored",)}).items():
            assert (await ask(node, f"{name}.kv.aspen.local.", "TXT")).answer[0][0].strings == strings
        empty = "web", "huge"  # an empty non-terminal, and a value too long to be shown
        for name in (*empty, "we", "other", "port", "x.port.web", ".".join(["y" * 60] * 3)):
            reply = await ask(node, f"{name}.kv.aspen.local.", "TXT")
            assert (reply.rcode(), reply.answer) == (NOERROR if name in empty else NXDOMAIN, []), name
            assert str(reply.authority[0].name) == "kv.aspen.local."
        for apex in ("kv.aspen.local.", "aspen.local."):
            assert str((await ask(node, apex, "SOA")).answer[0].name) == apex


@pytest.mark.parametrize(
    ("workers", "answers", "expected"), [(0, "mark", ("NOERROR", [3])), (1, "refuse", ("SERVFAIL", [22]))]
)
async def test_node_without_quorum_reports_staleness(tmp_path, workers, answers, expected):
    async with await bootstrap_node(config_of(tmp_path / "2", node_id=2, cookie=COOKIE)) as other:
        peers = [f"2@{other.identity.z32}@127.0.0.1:{other.quic_address[1]}"]
        async with real_node(tmp_path / "1", peers=peers):
            pass
    config = bootstrap_config(tmp_path / "1", peers, workers=workers, max_stale_ms=1, stale_answers=answers)
    async with await bootstrap_node(config) as node:
        reply = await ask(node, "aspen.local.", "SOA", until=extended_errors)
        assert (outline(reply)[0], extended_errors(reply)) == expected
        assert (await ask(node, "id.server", "TXT", rdclass="CH")).answer[0][0].to_text() == '"node-1"'


async def test_early_start_serves_the_existing_store(tmp_path):
    async with real_node(tmp_path) as node:
        await create(node, "kept.test", "")
    config = bootstrap_config(tmp_path, workers=1)
    first = await start_early_dns(config)
    address = first.tcp_sockets[0].getsockname()
    pids = first.workers.pids
    assert len((await exchange(address[1], query_for("kept.test", "SOA"))).answer) == 1
    change = dns.update.UpdateMessage("kept.test")
    change.add("a", 60, "A", "192.0.2.1")
    waiting = asyncio.create_task(exchange(address[1], change.to_wire()))  # queued until the node is up
    async with await bootstrap_node(config, ground=first) as node:
        assert (await waiting).rcode() == dns.rcode.REFUSED
        assert (node.dns_address, first.workers.pids) == (address, pids)
        async with aiohttp.request("GET", f"{url_of(node)}/metrics") as response:
            assert 'aspen_dns_worker_open_fds{worker="0"}' in await response.text()
    assert first.workers.pids == []
    await first.close()  # closing twice is harmless


async def test_early_start_needs_a_cluster_a_port_and_the_lock(tmp_path, unresponsive_port):
    config = bootstrap_config(tmp_path, workers=1)
    assert await start_early_dns(config.replace(init=False, auto_cluster=3)) is None
    assert not (tmp_path / "lock").exists()
    with pytest.raises(ConfigError, match="DNS can't bind"):
        await start_early_dns(bootstrap_config(tmp_path, workers=1, dns_port=unresponsive_port))
    first = await start_early_dns(config)
    with pytest.raises(StorageError, match="in use by process"):
        await start_early_dns(config)
    await first.close()
