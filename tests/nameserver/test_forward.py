"""Queries that UDP workers forward to the node process, and replies sent back through the workers'
sockets."""

import asyncio
import socket
from contextlib import AsyncExitStack

import aiohttp
import dns.message
import dns.update
import pytest
from dns.edns import GenericOption
from dns.rcode import NOTAUTH, REFUSED
from hypothesis import given
from hypothesis import strategies as st

from tests.support.dns.dns_servers import Served, Worker, query_for
from tests.support.dns.dns_zones import creation
from tests.support.dns.loopback import exchange
from tests.support.dns.transports import StreamListener
from tests.support.real_node import real_node, url_of
from tests.support.waiting import eventually

pytestmark = [pytest.mark.thorough, pytest.mark.both_loops]

NOTIFY = query_for("zone.example.", "SOA", flags=4 << 11)
UPDATE = dns.update.UpdateMessage("zone.example.")
UPDATE.add("www", 300, "A", "192.0.2.1")


class Node(list):
    """Answers forwarded queries with REFUSED, and records each query and client."""

    async def answer(self, query, client):
        self.append((query, client[0].removeprefix("::ffff:")))
        return query[:2] + bytes((query[2] | 0x80, REFUSED)) + bytes(8)


def test_notify_update_tsig_and_ixfr_are_forwarded(served):
    is_forwarded = Worker(served, forwards=True).is_forwarded
    message = dns.message.make_query("zone.example.", "SOA")
    message.use_tsig({"key.example.": b"secret"})
    signed = message.to_wire()
    misplaced = signed[:8] + b"\x00\x01\x00\x00" + signed[12:]  # the node answers FORMERR (RFC 8945 §5.1)
    assert all(map(is_forwarded, (NOTIFY, UPDATE.to_wire(), signed, misplaced, query_for(rrtype="IXFR"))))
    for rrtype in ("A", "TXT", "SOA", "ANY", "AXFR"):
        assert not is_forwarded(query_for(rrtype=rrtype, want_dnssec=True))


async def test_lookalike_octets_in_an_option_are_not_forwarded(served, tmp_path):
    """Workers enforce cookies and rate limits, so an option's content must not be able to bypass them."""
    async with AsyncExitStack() as stack:
        await (listener := StreamListener(tmp_path, stack)).open(defer="to nobody")
        for mark in (b"\x00\xfa\x00\xff\x00\x00\x00\x00", b"\x00\xfb\x00\x01", b"\x00\xfc\x00\x01"):
            query = query_for(options=[GenericOption(65_001, mark)])
            assert not Worker(served, forwards=True).is_forwarded(query)
            assert (await exchange(listener.address[1], query, tcp=True)).answer


@given(st.binary(max_size=200))
def test_forwarding_check_handles_garbage(garbage):
    worker = Worker(Served(), forwards=True)
    worker.is_forwarded(garbage)
    assert not worker.counted("failures")


async def dropped_of(node, query, hosts):
    """Send the query from each host in 127.0.0.0/24, and return the node's total of dropped queries."""
    for host in hosts:
        with socket.socket(type=socket.SOCK_DGRAM) as client:
            client.bind((f"127.0.0.{host}", 0))
            client.sendto(query, node.dns_address)
            for _ in range(2):  # the second is in a later batch, after the query was forwarded
                await exchange(node.dns_address[1], query_for())
    async with aiohttp.request("GET", f"{url_of(node)}/metrics") as response:
        metrics = await response.text()
        return float(metrics.partition("\naspen_dns_udp_forwarded_dropped_total ")[2].split()[0])


async def test_forwarding_is_rate_limited(tmp_path, monkeypatch):
    monkeypatch.setattr("aspen.nameserver.forwarded_queries.DNS_FORWARDED_PER_S", 0.001)
    monkeypatch.setattr("aspen.nameserver.forwarded_queries.DNS_FORWARDED", 10)
    async with real_node(tmp_path) as node:
        assert (await exchange(node.dns_address[1], UPDATE.to_wire())).rcode() == NOTAUTH
        assert await dropped_of(node, NOTIFY, [1] * 16) == 7


@pytest.mark.parametrize("workers", [0, 1])
async def test_queue_overflow_is_dropped_and_counted(tmp_path, monkeypatch, workers):
    monkeypatch.setattr("aspen.nameserver.forwarded_queries.DNS_FORWARDED", 4)
    monkeypatch.setattr("aspen.base.limits.SHUTDOWN_MS", 100)  # The queued queries never end.
    async with real_node(tmp_path, dns={"workers": workers}) as node:
        await node.proposer.propose(creation("zone.example.", "", consistency="consistent"))
        node.proposer.barrier = lambda _: asyncio.Event().wait()
        # one client may fill only half of the queue
        for hosts, dropped in (([1] * 5, 3), ([2, 3], 3), ([4], 4)):
            assert await dropped_of(node, query_for("zone.example."), hosts) == dropped


@pytest.mark.parametrize("host", ["127.0.0.1", "0.0.0.0", "::"])
async def test_forwarded_reply_comes_from_the_queried_address(replica, host):
    node = Node()
    asked = host if host == "127.0.0.1" else "127.0.0.2"
    async with replica.workers(host) as (udp, port):
        udp.serve_forwarded(node.answer)
        assert (await exchange(port, NOTIFY, host=asked)).rcode() == REFUSED
        assert (await exchange(port, query_for(), host=asked)).answer
    assert node == [(NOTIFY, "127.0.0.1")], "the worker answers ordinary queries itself"


async def test_a_worker_never_waits_for_the_node_process(replica):
    node = Node()
    long = NOTIFY + bytes(4_000)
    async with replica.workers() as (udp, port):
        with socket.socket(type=socket.SOCK_DGRAM) as client:
            for number in range(3_000):
                if number % 10 == 0:
                    assert (await exchange(port, query_for())).answer
                client.sendto(long, ("127.0.0.1", port))
        udp.serve_forwarded(node.answer)
        await eventually(lambda: len(node) > 10)
