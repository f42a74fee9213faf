"""Before its initial sync, a node returns SERVFAIL or 503 rather than false negative answers."""

import asyncio
import socket

import dns.asyncquery
import dns.edns
import dns.message
import dns.rcode
import dns.tsigkeyring
import dns.update
import pytest
from aiohttp import ClientSession

from aspen.identity import Identity
from aspen.state.kv.commands import KvSet
from tests.support.real_node import COOKIE, HOST, url_of
from tests.support.waiting import eventually

pytestmark = pytest.mark.thorough

KEY = Identity.from_seed(bytes(32)).z32
NAME = f"{KEY}.aspen.test."
DNS = {"origins": ["aspen.test"], "workers": 0}


async def start_alone(nodes, name="new", **dns):
    """Start a node that waits to be added to a cluster."""
    return await nodes.start(name, node_id=2, cookie=COOKIE, dns=DNS | dns)


async def add_learner(leader, node) -> None:
    await leader.control.add_learner(node.node_id, node.identity.endpoint_id, (node.quic_address,))


async def rcode(node, name=NAME) -> str:
    query = dns.message.make_query(name, "TXT")
    reply = await dns.asyncquery.udp(query, HOST, 30, node.dns_address[1])
    return dns.rcode.to_text(reply.rcode())


async def status(node, path: str, **headers: str) -> int:
    async with ClientSession() as session, session.get(url_of(node) + path, headers=headers) as response:
        return response.status


async def test_every_dns_message_gets_servfail(nodes):
    node = await start_alone(nodes)
    messages = [
        dns.message.make_query(NAME, "TXT"),
        dns.message.make_query("www.example.com.", "A"),
        dns.message.make_query("example.com.", "IXFR"),
        dns.update.UpdateMessage("example.com."),
    ]
    for message in messages:
        message.use_edns(0)
        for send in (dns.asyncquery.udp, dns.asyncquery.tcp):
            reply = await send(message, HOST, 30, node.dns_address[1])
            assert reply.rcode() == dns.rcode.SERVFAIL
            assert [option.code for option in reply.options] == [dns.edns.EDECode.NOT_READY]


async def test_a_tsig_key_is_not_reported_as_unknown(nodes):
    node = await start_alone(nodes)
    query = dns.message.make_query(NAME, "TXT")
    query.use_tsig(dns.tsigkeyring.from_text({"key.": "c2VjcmV0"}))
    with socket.socket(type=socket.SOCK_DGRAM) as client:
        client.settimeout(30)
        client.sendto(query.to_wire(), (HOST, node.dns_address[1]))
        reply = await asyncio.to_thread(client.recv, 512)
    assert dns.message.from_wire(reply).rcode() == dns.rcode.SERVFAIL


async def test_reads_of_the_replica_get_503(nodes):
    node = await start_alone(nodes)
    stale = ("/v1/kv/a", "/v1/kv", "/v1/services/web", "/v1/zones", "/v1/leases")
    paths = [f"{path}?consistency=stale" for path in stale]
    paths += [f"/pkarr/{KEY}", f"/{KEY}", f"/v1/packets/{KEY}", "/v1/packets/watch/all", "/v1/watch?from=1"]
    paths += ["/v1/search?q=web", "/readyz", "/readyz?for=dns"]
    assert {path: await status(node, path) for path in paths} == dict.fromkeys(paths, 503)
    assert await status(node, "/healthz") == 200


async def test_a_limited_token_is_not_reported_as_invalid(nodes):
    node = await start_alone(nodes)
    assert await status(node, "/v1/cluster/status", Authorization=f"Bearer reader.{'a' * 43}") == 503


async def test_workers_answer_as_soon_as_the_node_is_ready(nodes):
    leader = await nodes.bootstrap("leader")
    node = await start_alone(nodes, workers=1)
    assert await rcode(node) == "SERVFAIL"
    await add_learner(leader, node)
    await eventually(lambda: node.health.health().answers, "it is ready for DNS")
    assert await rcode(node) == "NXDOMAIN"


async def test_a_partial_replica_stays_closed_after_a_restart(nodes, monkeypatch):
    leader = await nodes.bootstrap("leader")
    monkeypatch.setattr("aspen.cluster.initial_sync.InitialSync.run", lambda *_: asyncio.Event().wait())
    node = await start_alone(nodes)
    await add_learner(leader, node)
    await leader.proposer.propose(KvSet(((b"a", b"1"),)))
    await eventually(lambda: node.kv.revision(), "it has applied entries")
    assert await rcode(node) == "SERVFAIL"
    await leader.shutdown()
    await node.shutdown()
    monkeypatch.undo()
    assert await rcode(await start_alone(nodes)) == "SERVFAIL"


@pytest.mark.parametrize("workers", [0, 1])
async def test_a_member_with_data_answers_without_a_leader(nodes, workers):
    leader = await nodes.bootstrap("leader")
    node = await start_alone(nodes)
    await add_learner(leader, node)
    await eventually(lambda: node.health.health().answers, "it is ready for DNS")
    await leader.shutdown()
    await node.shutdown()
    node = await start_alone(nodes, workers=workers)
    assert await rcode(node) == "NXDOMAIN"
    assert await status(node, f"/pkarr/{KEY}") == 404
