"""Sends DNS queries and PUTs until its standard input ends, and then prints the results as JSON.

Usage: client.py ADDRESS,DNS_PORT,HTTP_PORT…

It runs in a container of Aspen's image. A request tries each server once, and fails if none serves it.
"""

import http.client
import itertools
import json
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from typing import NamedTuple

import dns.exception
import dns.message
import dns.query
import dns.rrset

from aspen.identity import Identity
from aspen.pkarr.core.packet import SignedPacket

MAX_CONCURRENT_REQUESTS = 100
QUERY_INTERVAL_S = 0.1
PUT_INTERVAL_S = 0.5  # A node accepts two packets per second from one address.
SOURCE_PORTS = range(12_000, 27_000)  # above those of Aspen and Kubernetes, and below the ephemeral ones
CONNECTION_NUMBERS = itertools.count(int(time.time() * 10))
"""A run opens fewer than ten connections a second, so it starts beyond the numbers of all earlier runs."""


class Server(NamedTuple):
    address: str
    dns_port: str
    http_port: str


Send = Callable[[Server], None]


def query(server: Server) -> None:
    question = dns.message.make_query("www.example.test", "A")
    response = dns.query.udp(question, server.address, timeout=3, port=int(server.dns_port))
    assert [record.address for rrset in response.answer for record in rrset] == ["192.0.2.80"], response


def unused_source_port() -> int:
    """Return a port that this client hasn't used lately, not even in an earlier run.

    The kernel tracks an unanswered connection to a Service for two minutes. It sends a new connection from
    the same port to the same pod, so one case's outage would make a request fail in the next case.
    """
    return SOURCE_PORTS[next(CONNECTION_NUMBERS) % len(SOURCE_PORTS)]


def put(server: Server) -> None:
    identity = Identity.generate()
    message = dns.message.Message(id=0)
    message.answer.append(dns.rrset.from_text(f"{identity.z32}.", 30, "IN", "TXT", "load"))
    packet = SignedPacket.sign(identity, message.to_wire(), time.time_ns() // 1_000)
    connection = http.client.HTTPConnection(
        server.address, int(server.http_port), timeout=15, source_address=("", unused_source_port())
    )
    with closing(connection):
        connection.request("PUT", f"/pkarr/{identity.z32}", packet.payload)
        response = connection.getresponse()
        assert response.status == 204, response.read()


def try_in_turn(send: Send, servers: list[Server]) -> str | None:
    """Return the last error if no server has served the request."""
    for server in servers:
        try:
            send(server)
            return None
        except (AssertionError, OSError, dns.exception.DNSException, http.client.HTTPException) as error:
            failure = f"{time.strftime('%X')} {error!r}"
    return failure


def try_at_once(send: Send, servers: list[Server]) -> str | None:
    """Like `try_in_turn`, but without waiting for one server before trying the next.

    A query to a stopped node only fails by timing out, which takes about as long as a restart. Sent in turn,
    it could follow a rolling upgrade from node to node, and fail although two nodes were always answering.
    """
    with ThreadPoolExecutor(len(servers)) as pool:
        failures = list(pool.map(lambda server: try_in_turn(send, [server]), servers))
    return failures[-1] if all(failures) else None


def repeat(request: Callable[[], str | None], interval_s: float, done: threading.Event) -> dict:
    """Keep up the rate while requests time out, so that the failures measure the length of an outage."""
    requests = []
    with ThreadPoolExecutor(MAX_CONCURRENT_REQUESTS) as pool:
        while not done.wait(interval_s):
            requests.append(pool.submit(request))
    failures = [failure for request in requests if (failure := request.result())]
    return {"sent": len(requests), "failures": failures}


def main(servers: list[Server]) -> None:
    done = threading.Event()
    with ThreadPoolExecutor() as pool:
        queries = pool.submit(repeat, partial(try_at_once, query, servers), QUERY_INTERVAL_S, done)
        puts = pool.submit(repeat, partial(try_in_turn, put, servers), PUT_INTERVAL_S, done)
        print("started", flush=True)
        sys.stdin.read()
        done.set()
    print(json.dumps({"queries": queries.result(), "PUTs": puts.result()}))


if __name__ == "__main__":
    main([Server(*argument.split(",")) for argument in sys.argv[1:]])
