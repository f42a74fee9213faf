"""Queries real nodes over every transport while their views and variants change, and checks each answer.

Several clients run at once. An answer is correct if the model gives it for some state between the last change
that the node had acknowledged before the query and the last one that was sent before the response.
"""

import asyncio
import base64
import http.client
import json
import random
import socket
import ssl
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

import dns.asyncquery
import dns.edns
import dns.message
import dns.query
import dns.rcode
import dns.rdatatype
import dns.rrset
import dns.tsig

from tests.support.e2e.clients import HOST
from tests.support.e2e.cluster import Cluster, NodeProcess, https_settings, started
from tests.support.e2e.ports import free_port
from tests.support.net.proxy_headers import proxy_header
from tests.support.peers.nginx import NginxPeer
from tests.support.waiting import wait_until
from tests.zones.variants.view_model import (
    CLIENTS,
    KEYS,
    NETWORKS,
    NO_VIEW,
    QUESTIONS,
    SECONDARIES,
    TYPES,
    VIEWS,
    ZONES,
    Change,
    Outcome,
    Record,
    State,
)

TIMEOUT_S = 30
THREADS = 3
QUERIES_PER_CHANGE = 20
SECRET = bytes(range(32))
HTTP_CACHE = "127.0.0.9"
RESOLVER = "127.0.0.53"
BALANCER = "127.0.0.80"
NGINX = """
proxy_cache_path {folder}/cache keys_zone=dns:1m;
server {{
  listen 127.0.0.1:{port};
  location / {{
    proxy_pass http://127.0.0.1:{node_port};
    proxy_bind {source};
    proxy_cache dns;
    proxy_set_header X-Forwarded-For $remote_addr;
  }}
}}
"""


class Question(NamedTuple):
    name: str
    type: str
    client: str
    key: str | None

    def message(self, **options) -> dns.message.Message:
        """Build the query. Its ID is 0, as DoQ requires and as HTTP caches prefer."""
        query = dns.message.make_query(self.name, self.type, id=0, **options)
        if self.key is not None:
            query.use_tsig(dns.tsig.Key(self.key, SECRET))
        return query


class WrongAnswer(NamedTuple):
    transport: str
    question: Question
    outcome: Outcome
    allowed: list[Outcome]


class Report(NamedTuple):
    queries: Counter[str]
    changes: int
    overlapping: int
    """The number of queries during which the node may have applied a change."""
    wrong: list[WrongAnswer]


def _outcome(rcode: int, rrsets: Iterable[dns.rrset.RRset]) -> Outcome:
    records = (
        Record(rrset.name.to_text(), dns.rdatatype.to_text(rrset.rdtype), rrset.ttl, rdata.to_text())
        for rrset in rrsets
        for rdata in rrset
    )
    known = frozenset(record for record in records if record.type in TYPES.values())
    return Outcome(dns.rcode.to_text(rcode), known)


def _read(response: dns.message.Message) -> Outcome:
    return _outcome(response.rcode(), response.answer + response.additional)


def _parse(wire: bytes, query: dns.message.Message) -> Outcome:
    return _read(dns.message.from_wire(wire, keyring=query.keyring, request_mac=query.mac))


def _base64url(query: dns.message.Message) -> str:
    return base64.urlsafe_b64encode(query.to_wire()).decode().rstrip("=")


def _subnet(address: str) -> list[dns.edns.Option]:
    return [dns.edns.ECSOption(address, 24)]


class Transports:
    """Each method asks a question in one way, and returns the outcome."""

    def __init__(self, node: NodeProcess, encrypted: dict[str, str], cache_port: int) -> None:
        self._node = node
        self._encrypted = encrypted
        self._cache_port = cache_port
        self._tls = ssl.create_default_context()
        self._tls.check_hostname = False
        self._tls.verify_mode = ssl.CERT_NONE

    def _exchange(
        self, send: Callable, query: dns.message.Message, source: str, port=0, **options
    ) -> Outcome:
        port = int(port or self._node.dns_port)
        return _read(send(query, HOST, timeout=TIMEOUT_S, port=port, source=source, **options))

    def _http(self, port: int, source: str, path: str, body: bytes | None = None, *, tls=False) -> bytes:
        options = {"timeout": TIMEOUT_S, "source_address": (source, 0)}
        if tls:
            connection = http.client.HTTPSConnection(HOST, port, context=self._tls, **options)
        else:
            connection = http.client.HTTPConnection(HOST, port, **options)
        with closing(connection):
            headers = {"Content-Type": "application/dns-message"} if body else {}
            connection.request("POST" if body else "GET", path, body, headers)
            response = connection.getresponse()
            assert response.status == 200, response.read()
            return response.read()

    def udp(self, question: Question) -> Outcome:
        return self._exchange(dns.query.udp, question.message(), question.client)

    def udp_cookie(self, question: Question) -> Outcome:
        query = question.message(options=[dns.edns.GenericOption(dns.edns.COOKIE, b"a client")])
        return self._exchange(dns.query.udp, query, question.client)

    def tcp(self, question: Question) -> Outcome:
        return self._exchange(dns.query.tcp, question.message(), question.client)

    def tls(self, question: Question) -> Outcome:
        port = self._encrypted["dot_port"]
        return self._exchange(dns.query.tls, question.message(), question.client, port, ssl_context=self._tls)

    def quic(self, question: Question) -> Outcome:
        port = int(self._encrypted["doq_port"])
        # dnspython's blocking QUIC client leaves sockets open.
        sent = dns.asyncquery.quic(question.message(), HOST, TIMEOUT_S, port, question.client, verify=False)
        return _read(asyncio.run(sent))

    def https(self, question: Question) -> Outcome:
        query = question.message()
        port = int(self._encrypted["port"])
        return _parse(self._http(port, question.client, "/dns-query", query.to_wire(), tls=True), query)

    def http_json(self, question: Question) -> Outcome:
        path = f"/resolve?name={question.name}&type={question.type}"
        response = json.loads(self._http(self._node.http_port, question.client, path))
        rrsets = (
            dns.rrset.from_text(record["name"], record["TTL"], "IN", record["type"], record["data"])
            for record in response.get("Answer", []) + response.get("Additional", [])
        )
        return _outcome(response["Status"], rrsets)

    def http_cache(self, question: Question) -> Outcome:
        query = question.message()
        wire = self._http(self._cache_port, question.client, f"/dns-query?dns={_base64url(query)}")
        return _parse(wire, query)

    def query_as(self, question: Question) -> Outcome:
        query = question._replace(key=None).message()
        path = f"/v1/query-as?address={question.client}&dns={_base64url(query)}"
        answer = self._node.request("GET", f"{path}&key={question.key}" if question.key else path)
        return _parse(base64.b64decode(answer.json["message"]), query)

    def subnet_udp(self, question: Question) -> Outcome:
        return self._exchange(dns.query.udp, question.message(options=_subnet(question.client)), RESOLVER)

    def subnet_tcp(self, question: Question) -> Outcome:
        return self._exchange(dns.query.tcp, question.message(options=_subnet(question.client)), RESOLVER)

    def unlisted_subnet(self, question: Question) -> Outcome:
        """Name another client's subnet, which must be ignored."""
        other = CLIENTS[CLIENTS.index(question.client) - 1]
        return self._exchange(dns.query.udp, question.message(options=_subnet(other)), question.client)

    def proxy_udp(self, question: Question) -> Outcome:
        query = question.message()
        with socket.socket(type=socket.SOCK_DGRAM) as sock:
            sock.settimeout(TIMEOUT_S)
            sock.bind((BALANCER, 0))
            sock.sendto(proxy_header(question.client) + query.to_wire(), (HOST, self._node.dns_port))
            return _parse(sock.recv(65_535), query)

    def transfer(self, question: Question) -> Outcome:
        keyring = question.key and dns.tsig.Key(question.key, SECRET)
        options = {"port": self._node.dns_port, "source": question.client, "lifetime": TIMEOUT_S}
        messages = dns.query.xfr(HOST, question.name, keyring=keyring, relativize=False, **options)
        return _outcome(dns.rcode.NOERROR, [rrset for message in messages for rrset in message.answer])


WEIGHTS = {
    "udp": 45,
    "udp_cookie": 6,
    "tcp": 6,
    "tls": 3,
    "quic": 2,
    "https": 3,
    "http_json": 3,
    "http_cache": 6,
    "query_as": 3,
    "subnet_udp": 6,
    "subnet_tcp": 3,
    "unlisted_subnet": 4,
    "proxy_udp": 4,
    "transfer": 6,
}
"""How often each transport is used. UDP gets the most queries, so that they hit its cache."""


class Campaign:
    def __init__(self, cluster: Cluster, transports: dict[NodeProcess, Transports], seed: int) -> None:
        self.cluster = cluster
        self._transports = transports
        self._seed = seed
        self._steps = 0
        self._states = [self._populate(random.Random(seed))]
        """The initial state, and the state after each change that has been sent."""
        self._acknowledged = dict.fromkeys(cluster, 0)
        """For each node, the index of the latest state that it is known to have reached."""
        self._changing = threading.Lock()
        cluster.wait_caught_up()

    def _send(self, change: Change, node: NodeProcess | None = None) -> None:
        request = partial((node or self.cluster.nodes[0]).request, timeout_s=TIMEOUT_S)
        answer = request(*change)
        if answer.status == 422 and answer.json["rule"] == "private":  # Clients fall back to another view.
            separator = "&" if "?" in change.path else "?"
            answer = request(*change._replace(path=f"{change.path}{separator}publish=true"))
        assert answer.status < 300, (change, answer.body)

    def _populate(self, rng: random.Random) -> State:
        def create_view() -> bool:
            return self.cluster.nodes[0].request("PUT", f"/v1/views/{VIEWS[0]}", {}).status == 200

        wait_until(create_view, "the cluster has raised its feature level")
        state = State()
        for key in KEYS:
            self._send(Change("PUT", f"/v1/tsig-keys/{key}", {"secret": base64.b64encode(SECRET).decode()}))
        for index, selector in enumerate((*NETWORKS[1:], KEYS[0], SECONDARIES[0])):
            self._send(state.move(selector, VIEWS[index % len(VIEWS)]))
        for zone in ZONES:
            settings = {"transfer_acl": ["127.0.0.0/8"]}
            self._send(
                Change("POST", "/v1/zones", {"name": zone, "nameservers": ["ns."], "settings": settings})
            )
            for label in TYPES:
                self._send(state.set(zone, NO_VIEW, label, rng))
            for view in VIEWS:
                for label in rng.sample(list(TYPES), 4):
                    self._send(state.set(zone, view, label, rng))
        return state

    def run(self, queries: int) -> Report:
        """Send at least one query over each transport, and `queries` in all."""
        rng = random.Random(self._seed)
        plan = [*WEIGHTS, *rng.choices(list(WEIGHTS), list(WEIGHTS.values()), k=queries - len(WEIGHTS))]
        numbers = range(self._steps, self._steps + queries)
        self._steps += queries
        with ThreadPoolExecutor(THREADS) as pool:
            results = list(pool.map(self._step, numbers, plan))
        overlapping = sum(overlaps for overlaps, _ in results)
        changes = len(self._states) - 1
        return Report(Counter(plan), changes, overlapping, [wrong for _, wrong in results if wrong])

    def _step(self, number: int, transport: str) -> tuple[bool, WrongAnswer | None]:
        rng = random.Random(f"{self._seed} {number}")
        node = rng.choice(self.cluster.running_nodes)
        if number % QUERIES_PER_CHANGE == 0:
            with self._changing:
                state, change = self._states[-1].changed(rng)
                self._states.append(state)
                self._send(change, node)
                self._acknowledged[node] = len(self._states) - 1
        question = _random_question(transport, rng)
        first = self._acknowledged[node]
        outcome = getattr(self._transports[node], transport)(question)
        allowed = [_expected(state, question) for state in self._states[first:]]
        wrong = None if outcome in allowed else WrongAnswer(transport, question, outcome, allowed)
        return len(allowed) > 1, wrong


def _random_question(transport: str, rng: random.Random) -> Question:
    zone = rng.choice(ZONES)
    client = rng.choice(CLIENTS)
    is_signed = transport != "http_json" and rng.random() < 0.2
    key = rng.choice(KEYS) if is_signed else None
    if transport == "transfer":
        return Question(zone, "AXFR", client, key)
    label = rng.choice(list(QUESTIONS))
    return Question(f"{label}.{zone}", QUESTIONS[label], client, key)


def _expected(state: State, question: Question) -> Outcome:
    if question.type == "AXFR":
        return state.transfer(question.name, state.transfer_views(question.client, question.key))
    return state.answer(question.name, state.query_views(question.client, question.key))


@contextmanager
def _http_cache(folder: Path, node_port: int) -> Iterator[int]:
    """Run nginx as a shared cache in front of a node, and yield its port."""
    port = free_port()
    settings = NGINX.format(folder=folder, port=port, node_port=node_port, source=HTTP_CACHE)
    with NginxPeer(folder, settings, port=port).start():
        yield port


@contextmanager
def campaign(folder: Path, *, size=1, workers=1, seed=1, tree: Path | None = None) -> Iterator[Campaign]:
    """Start a new cluster. `tree` is the source tree to run in place of the current one."""
    cluster = Cluster(folder, size, workers=workers)
    transports = {}
    with ExitStack() as stack:
        for node in cluster:
            node.tree = tree
            encrypted = https_settings(node, host=HOST)
            node.settings |= {
                "ASPEN_DNS_SERVER_HOST": HOST,
                "ASPEN_IROH_ENABLE_MDNS": "false",
                "ASPEN_TRUSTED_PROXIES": HTTP_CACHE,
                "ASPEN_PROXY_FROM": BALANCER,
                "ASPEN_DNS_SERVER_SUBNET_FROM": RESOLVER,
            }
            cache_port = stack.enter_context(_http_cache(folder / f"nginx-{node.node_id}", node.http_port))
            transports[node] = Transports(node, encrypted, cache_port)
        stack.enter_context(started(cluster))
        yield Campaign(cluster, transports, seed)
