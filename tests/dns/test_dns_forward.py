"""What workers pass on to the node process, and the replies that come back by their sockets."""

import asyncio
import socket

import dns.message
import dns.update
import pytest
from dns.edns import GenericOption
from dns.rcode import REFUSED
from dns_servers import query_for
from hypothesis import given
from hypothesis import strategies as st
from loopback import eventually, exchange, in_process

from aspen.dns.server.forward import (
    Forwarded,
    ForwardedQueries,
    forward_pair,
    needs_node,
    needs_time,
    pass_on,
)
from aspen.limits import DNS_FORWARDED

NOTIFY = query_for("zone.example.", "SOA", flags=4 << 11)
UPDATE = dns.update.UpdateMessage("zone.example.")
UPDATE.add("www", 300, "A", "192.0.2.1")


class Node(list):
    """Answers what is passed on with REFUSED, and remembers who asked."""

    async def answer(self, query, client):
        self.append((query, client[0].removeprefix("::ffff:")))
        return query[:2] + bytes((query[2] | 0x80, REFUSED)) + bytes(8)


def test_notify_update_signed_and_ixfr_are_for_the_node_process():
    message = dns.message.make_query("zone.example.", "SOA")
    message.use_tsig({"key.example.": b"secret"})
    signed = message.to_wire()
    misplaced = signed[:8] + b"\x00\x01\x00\x00" + signed[12:]  # for who says FORMERR: RFC 8945 §5.1
    assert all(map(needs_node, (NOTIFY, UPDATE.to_wire(), signed, misplaced, query_for(rrtype="IXFR"))))
    for rrtype in ("A", "TXT", "SOA", "ANY", "AXFR"):
        assert not needs_node(query_for(rrtype=rrtype, want_dnssec=True))


def test_an_ordinary_query_with_those_octets_in_it_gets_round_nothing():
    """Cookies and rate limits are the worker's: nobody passes them by by what stands in an option."""
    for mark in (b"\x00\xfa\x00\xff\x00\x00\x00\x00", b"\x00\xfb\x00\x01", b"\x00\xfc\x00\x01"):
        query = query_for(options=[GenericOption(65_001, mark)])
        assert not needs_node(query)
        assert not needs_time(query)


@given(st.binary(max_size=200))
def test_looking_at_garbage_never_fails(garbage):
    assert needs_node(garbage) in (True, False)


async def test_a_flood_leaves_the_event_loop_its_time(monkeypatch):
    monkeypatch.setattr("aspen.limits.DNS_FORWARDED_PER_S", 0)
    forwarded = ForwardedQueries((), Node().answer)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
        udp.bind(("127.0.0.1", 0))
        for _ in range(DNS_FORWARDED + 7):
            forwarded.submit(udp, Forwarded(NOTIFY, udp.getsockname(), []))
            await asyncio.sleep(0)
            await asyncio.sleep(0)
        assert forwarded.dropped == 7
        await forwarded.close()


@pytest.mark.parametrize(
    ("host", "asked"), [("127.0.0.1",) * 2, ("0.0.0.0", "127.0.0.2"), ("::", "127.0.0.2")]
)
async def test_a_worker_passes_on_and_the_client_hears_from_the_address_it_asked(replica, host, asked):
    node = Node()
    async with replica.workers(host, passes_on=True) as (udp, port):
        udp.serve_forwarded(node.answer)
        assert (await exchange(port, NOTIFY, host=asked)).rcode() == REFUSED
        assert (await exchange(port, query_for(), host=asked)).answer
    assert node == [(NOTIFY, "127.0.0.1")], "ordinary queries stay with the worker"


async def test_the_node_process_passes_on_too(served):
    node = Node()
    async with in_process(served.view, answer=node.answer) as port:
        assert (await exchange(port, UPDATE.to_wire())).rcode() == REFUSED
    assert len(node) == 1


async def test_what_finds_the_queue_full_is_dropped_and_counted(monkeypatch):
    monkeypatch.setattr("aspen.limits.DNS_FORWARDED", 4)
    asked = []

    async def answer_never(query, client):
        asked.append(client)
        await asyncio.Event().wait()

    pair, worker = forward_pair()
    with pair, worker, socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
        forwarded = ForwardedQueries([(pair, udp)], answer_never)
        forwarded.start()
        for host in (1, 1, 1, 1, 1, 2, 3, 4):  # one client alone takes half of the room
            assert pass_on(worker, Forwarded(bytes(12), (f"127.0.0.{host}", 1), []))
        await eventually(lambda: len(asked) + forwarded.dropped == 8)
        assert [host[-1] for host, *_ in asked] == list("1123")
        await forwarded.close()


def test_a_worker_never_waits_for_the_node_process():
    pair, worker = forward_pair()
    with pair, worker:
        passed = [pass_on(worker, Forwarded(bytes(4_000), ("127.0.0.1", 1), [])) for _ in range(5_000)]
    assert passed.index(False) > 10
