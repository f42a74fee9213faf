"""A node takes the client's address from listed load balancers and resolvers, and from nobody else.

The balancer and the resolver are themselves in the view `internal`, so falling back to their address shows.
"""

import http.client
import json
import socket
import ssl
from contextlib import closing

import aiohttp
import dns.asyncquery
import dns.edns
import dns.flags
import dns.message
import dns.query
import dns.rcode
import dns.tsig
import dns.update
import pytest

from aspen.client import NodeClient
from aspen.client.zones import NodeZones
from aspen.config import HttpsConfig
from aspen.dns.wire.message import FLAG_TC, FLAGS_OFFSET
from aspen.errors import ConfigError
from aspen.nameserver.queries.core.summary import Row, Selection
from tests.support.dns.split_zone import WWW, ZONE, add_split_zone, admin_url, chunks, view_of
from tests.support.e2e.ports import free_port
from tests.support.net.proxy_headers import LOCAL_HEADER, proxy_header
from tests.support.real_node import HOST, config_of, node_in_thread, real_node, set_limit
from tests.support.waiting import wait_until

pytestmark = pytest.mark.both_loops

PROXY = "127.0.0.2"
RESOLVER = "127.0.0.3"
STRANGER = "127.0.0.9"
INSIDE = "10.0.0.7"
OUTSIDE = "203.0.113.7"
NETWORKS = ["10.0.0.0/8", "2001:db8:1::/48", "127.0.0.0/30"]
SECRET = "c2VjcmV0IG9mIHNpeHRlZW4gYnl0ZXM="
KEY = dns.tsig.Key("plain.", SECRET)
TIMEOUT_S = 30


def ask_by_udp(port: int, source: str, *datagrams: bytes) -> bytes:
    """Send datagrams, and return the first reply."""
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.bind((source, 0))
        sock.settimeout(TIMEOUT_S)
        for datagram in datagrams:
            sock.sendto(datagram, (HOST, port))
        return sock.recv(65_535)


class Served:
    """A node with one UDP worker, which has the response cache."""

    def __init__(self, thread, dot_port: int) -> None:
        self.thread = thread
        self.node = node = thread.node
        self.ports = {"udp": node.dns.address[1], "tcp": node.dns.address[1], "tls": dot_port}
        self.ports |= {"http": node.http.address[1], "https": node.http.https_address[1]}

    def connect(self, transport: str, source: str, header: bytes = b"") -> socket.socket:
        sock = socket.create_connection((HOST, self.ports[transport]), TIMEOUT_S, (source, 0))
        sock.sendall(header)
        if transport not in ("tls", "https"):
            return sock
        context = ssl.create_default_context()
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        return context.wrap_socket(sock)

    def request(self, transport, source, header, path, body=None, headers=None) -> tuple[int, bytes]:
        with closing(http.client.HTTPConnection(HOST)) as connection:
            connection.sock = self.connect(transport, source, header)
            connection.request("GET" if body is None else "POST", path, body, headers or {})
            response = connection.getresponse()
            return response.status, response.read()

    def ask(self, query, transport="udp", source=PROXY, header=b"") -> dns.message.Message:
        wire = query.to_wire()
        if transport == "udp":
            reply = ask_by_udp(self.ports["udp"], source, header + wire)
        elif transport in ("http", "https"):
            content_type = {"Content-Type": "application/dns-message"}
            _, reply = self.request(transport, source, header, "/dns-query", wire, content_type)
        else:
            with self.connect(transport, source, header) as sock, sock.makefile("rb") as stream:
                sock.sendall(len(wire).to_bytes(2, "big") + wire)
                reply = stream.read(int.from_bytes(stream.read(2), "big"))
        return dns.message.from_wire(reply, keyring=query.keyring, request_mac=query.mac)


async def add_other_zones(node) -> None:
    async with NodeClient(admin_url(node)) as client:
        zones = NodeZones(client)
        await client.tsig_key_put("plain", "hmac-sha256", SECRET)
        big = "".join(f"big TXT {letter * 220}\n" for letter in "ab")
        await zones.import_zone("big.test", chunks(ZONE + big))
        await zones.import_zone("closed.test", chunks(ZONE))
        await zones.configure("closed.test", {"query_acl": ["10.0.0.0/8"]})
        await zones.import_zone("local.test", chunks(ZONE))
        acls = ("query_acl", "transfer_acl", "update_acl")
        await zones.configure("local.test", dict.fromkeys(acls, NETWORKS))


@pytest.fixture(scope="module")
def served(tmp_path_factory):
    port = free_port()
    https = HttpsConfig(host=HOST, port=0, dot_port=port, doq_port=port)
    settings = {"workers": 1, "https_config": https, "subnet_from": [RESOLVER, "198.51.100.53"]}
    settings |= {"query_log": "queries.log", "query_log_every": 1}
    folder = tmp_path_factory.mktemp("node")
    with node_in_thread(folder, dns=settings, proxy_from=[PROXY], trusted_proxies=[PROXY]) as thread:
        thread.run(add_split_zone(thread.node, NETWORKS))
        thread.run(add_other_zones(thread.node))
        yield Served(thread, port)


def query_for(name: str = WWW, *options: dns.edns.Option, payload: int = 1232) -> dns.message.Message:
    return dns.message.make_query(name, "TXT", use_edns=0, options=list(options), payload=payload)


def signed(query: dns.message.Message) -> dns.message.Message:
    query.use_tsig(KEY)
    return query


def is_closed(sock: socket.socket) -> bool:
    try:
        return sock.recv(1) == b""
    except ConnectionResetError:
        return True


# --- the PROXY protocol -------------------------------------------------------------------------

TRANSPORTS = ["udp", "tcp", "tls", "http", "https"]


@pytest.mark.parametrize("transport", TRANSPORTS)
def test_header_selects_the_view(served, transport):
    clients = [INSIDE, OUTSIDE, "2001:db8:1::7", "2001:db8:2::7", "::ffff:10.0.0.7"]
    views = [view_of(served.ask(query_for(), transport, header=proxy_header(client))) for client in clients]
    assert views == ["internal", "public", "internal", "public", "internal"]


@pytest.mark.parametrize("transport", TRANSPORTS)
def test_acl_applies_to_the_client(served, transport):
    query = query_for("www.closed.test")
    replies = [served.ask(query, transport, header=proxy_header(client)) for client in (INSIDE, OUTSIDE)]
    assert [reply.rcode() for reply in replies] == [dns.rcode.NOERROR, dns.rcode.REFUSED]


@pytest.mark.parametrize("transport", TRANSPORTS)
def test_health_check_is_the_proxys_own(served, transport):
    assert view_of(served.ask(query_for(), transport, header=LOCAL_HEADER)) == "internal"


def test_datagram_keeps_its_client_in_the_node_process(served):
    assert view_of(served.ask(signed(query_for()), header=proxy_header(OUTSIDE))) == "public"


@pytest.mark.parametrize("is_signed", [False, True])
@pytest.mark.parametrize(("source", "view"), [(PROXY, "public"), (RESOLVER, "internal")])
async def test_quic_client_of_a_proxy_does_not_get_its_view(served, source, view, is_signed):
    query = signed(query_for()) if is_signed else query_for()
    reply = await dns.asyncquery.quic(query, HOST, TIMEOUT_S, served.ports["tls"], source, verify=False)
    assert view_of(reply) == view


@pytest.mark.parametrize("kind", ["query", "signed query", "transfer", "update"])
@pytest.mark.parametrize(("source", "rcode"), [(PROXY, "REFUSED"), (RESOLVER, "NOERROR")])
async def test_quic_client_of_a_proxy_does_not_pass_its_acls(served, source, rcode, kind):
    message = {
        "query": query_for("www.local.test"),
        "signed query": signed(query_for("www.local.test")),
        "transfer": dns.message.make_query("local.test", "AXFR"),
        "update": dns.update.UpdateMessage("local.test"),
    }[kind]
    reply = await dns.asyncquery.quic(message, HOST, TIMEOUT_S, served.ports["tls"], source, verify=False)
    assert dns.rcode.to_text(reply.rcode()) == rcode


@pytest.mark.parametrize("forwarded", [f"for={INSIDE}", "for=unknown"])
def test_client_with_contradicting_headers_passes_no_acl(served, forwarded):
    headers = {"X-Forwarded-For": OUTSIDE, "Forwarded": forwarded}
    _, body = served.request("http", PROXY, LOCAL_HEADER, "/resolve?name=www.local.test", None, headers)
    assert json.loads(body)["Status"] == dns.rcode.REFUSED


@pytest.mark.parametrize(
    ("networks", "headers", "view"),
    [
        (NETWORKS, {}, "public"),
        (NETWORKS, {"Authorization": "Bearer wrong"}, "public"),
        (NETWORKS, {"Authorization": f"Bearer {SECRET}"}, "internal"),
        (NETWORKS, {"X-Forwarded-For": INSIDE}, "internal"),
        (["0.0.0.0/0", "::/0"], {}, "internal"),
        (["0.0.0.0/0", "::/0", f"!{OUTSIDE}"], {}, "public"),
    ],
)
async def test_client_of_admin_listener_is_unknown(tmp_path, networks, headers, view):
    async with real_node(
        tmp_path, admin_addr=f"{HOST}:0", admin_token=SECRET, trusted_proxies=[HOST]
    ) as node:
        await add_split_zone(node, networks)
        url = f"{admin_url(node)}/resolve?name={WWW}&type=TXT"
        async with aiohttp.request("GET", url, headers=headers) as response:
            assert (await response.json())["Answer"][0]["data"] == f'"{view}"'


def test_cookie_belongs_to_the_client(served):
    def server_cookie(client: str, known: bytes = b"") -> bytes:
        query = query_for(WWW, dns.edns.CookieOption(b"12345678", known))
        return served.ask(query, header=proxy_header(client)).options[0].server

    cookie = server_cookie(INSIDE)
    assert server_cookie(INSIDE, cookie) == cookie
    assert server_cookie(OUTSIDE, cookie) != cookie


@pytest.mark.parametrize("transport", TRANSPORTS)
def test_query_log_names_the_client(served, transport):
    client = f"192.0.2.{100 + TRANSPORTS.index(transport)}"
    served.ask(query_for(), transport, header=proxy_header(client))
    log = served.node.config.data_path / "queries.log"
    wait_until(lambda: log.exists() and client in log.read_text(), "the query is logged", poll_s=0.02)


@pytest.mark.parametrize("transport", TRANSPORTS)
def test_statistics_count_the_client(served, transport):
    client = f"192.0.2.{200 + TRANSPORTS.index(transport)}"
    served.ask(signed(query_for()), transport, header=proxy_header(client))
    served.ask(query_for(), transport, header=proxy_header(client))

    def is_counted() -> bool:
        summary = served.thread.run(served.node.dns.queries.summary("5m", Selection(), 1_000))
        return Row(client, 2) in summary.clients.rows

    wait_until(is_counted, "both queries are counted", poll_s=0.02)


async def test_statistics_count_queries_over_quic(served):
    client = "127.0.0.77"
    for query in (signed(query_for()), query_for()):
        await dns.asyncquery.quic(query, HOST, TIMEOUT_S, served.ports["tls"], client, verify=False)
    summary = served.thread.run(served.node.dns.queries.summary("5m", Selection(), 1_000))
    assert Row(client, 2) in summary.clients.rows


def test_header_may_arrive_in_pieces(served):
    header = proxy_header(OUTSIDE, extensions=b"\x04\x00\x02ok")
    with served.connect("tcp", PROXY, header[:5]) as sock:
        served.ask(query_for(), "tcp", STRANGER)  # By now, the node has read the first piece.
        sock.sendall(header[5:])
        sock.setblocking(False)
        assert view_of(dns.query.tcp(query_for(), HOST, TIMEOUT_S, sock=sock)) == "public"


@pytest.mark.parametrize("transport", ["tcp", "http"])
def test_proxy_must_send_a_header(served, transport):
    with served.connect(transport, PROXY, b"GET /readyz HTTP/1.1\r\n\r\n") as sock:
        assert is_closed(sock)


def test_proxys_datagram_needs_a_header(served):
    bare = query_for().to_wire()
    reply = ask_by_udp(
        served.ports["udp"], PROXY, bare, proxy_header(INSIDE)[:20], proxy_header(OUTSIDE) + bare
    )
    assert view_of(dns.message.from_wire(reply)) == "public"


def test_strangers_header_is_not_read(served):
    datagram = proxy_header(INSIDE) + query_for().to_wire()
    assert b"internal" not in ask_by_udp(served.ports["udp"], STRANGER, datagram)
    assert served.request("http", STRANGER, proxy_header(INSIDE), "/readyz")[0] == 400


def test_proxys_clients_cannot_forward_for_others(served):
    forged = {"X-Forwarded-For": INSIDE}
    _, body = served.request(
        "http", PROXY, proxy_header(OUTSIDE), f"/resolve?name={WWW}&type=TXT", None, forged
    )
    assert json.loads(body)["Answer"][0]["data"] == '"public"'


def test_header_gives_no_local_admin_access(served):
    """One of the headers names a live connection of the node's own user."""
    assert served.request("http", HOST, b"", "/v1/zones")[0] == 200
    with served.connect("http", HOST) as local:
        for header in (proxy_header(*local.getsockname()), proxy_header("::1"), LOCAL_HEADER):
            assert served.request("http", PROXY, header, "/v1/zones")[0] == 403


@pytest.mark.parametrize(("limit", "value"), [("PROXY_HEADER_MS", 1), ("PROXY_HEADERS_WAITING", 1)])
def test_wait_for_a_header_is_bounded(tmp_path, monkeypatch, limit, value):
    set_limit(monkeypatch, "PROXY_HEADER_MS", 3_600_000)
    set_limit(monkeypatch, limit, value)
    with node_in_thread(tmp_path, proxy_from=[PROXY]) as thread:
        address = thread.node.dns.address
        with (
            socket.create_connection(address, TIMEOUT_S, (PROXY, 0)) as first,
            socket.create_connection(address, TIMEOUT_S, (PROXY, 0)),
        ):
            assert is_closed(first)


def test_rate_limit_applies_to_the_client(tmp_path):
    with node_in_thread(tmp_path, dns={"rrl_rate": 1, "rrl_slip": 1}, proxy_from=[PROXY]) as thread:
        port = thread.node.dns.address[1]

        def is_limited(client: str) -> bool:
            query = dns.message.make_query("aspen.local", "SOA")
            return bool(
                ask_by_udp(port, PROXY, proxy_header(client) + query.to_wire())[FLAGS_OFFSET] & FLAG_TC
            )

        wait_until(lambda: is_limited(OUTSIDE), "the client is limited")
        assert not is_limited(INSIDE)


async def test_admin_listener_takes_no_header(tmp_path):
    async with (
        real_node(tmp_path, proxy_from=[HOST], admin_addr=f"{HOST}:0") as node,
        NodeClient(admin_url(node)) as client,
    ):
        assert await NodeZones(client).list_all() == []


@pytest.mark.parametrize("network", ["0.0.0.0/0", "::/0", "balancer.example"])
def test_only_own_networks_may_name_clients(tmp_path, network):
    for settings in ({"proxy_from": [network]}, {"dns": {"subnet_from": [network]}}):
        with pytest.raises(ConfigError, match="_from: "):
            config_of(tmp_path, node_id=1, cookie="a secret that is long enough", **settings).validate()


# --- EDNS Client Subnet -------------------------------------------------------------------------


def subnet(text: str) -> dns.edns.ECSOption:
    return dns.edns.ECSOption.from_text(text)


def echoed(reply: dns.message.Message) -> list[str]:
    options = [option for option in reply.options if option.otype == dns.edns.ECS]
    return [f"{option.address}/{option.srclen}/{option.scopelen}" for option in options]


@pytest.mark.parametrize("transport", TRANSPORTS)
@pytest.mark.parametrize(
    ("network", "view", "scope"),
    [
        ("10.1.2.0/24", "internal", 8),
        ("11.0.0.0/24", "public", 8),
        ("203.0.113.0/24", "public", 5),
        ("10.0.0.0/7", "public", 8),
        ("0.0.0.0/0", "public", 5),
        ("2001:db8:1:200::/56", "internal", 48),
        ("2001:db8::/56", "public", 48),
    ],
)
def test_subnet_selects_the_view(served, transport, network, view, scope):
    reply = served.ask(query_for(WWW, subnet(network)), transport, RESOLVER)
    assert view_of(reply) == view
    assert echoed(reply) == [f"{network}/{scope}"]


@pytest.mark.parametrize("transport", TRANSPORTS)
def test_strangers_subnet_is_ignored(served, transport):
    reply = served.ask(query_for(WWW, subnet("10.1.2.0/24")), transport, STRANGER)
    assert view_of(reply) == "public"
    assert echoed(reply) == []


@pytest.mark.parametrize("transport", TRANSPORTS)
def test_reply_without_edns_may_contain_the_options_code(served, transport):
    """The header ends with a zero byte, and the first label's length is 8. The sampler reads the reply."""
    query = dns.message.make_query(f"absent-8.{WWW}", "TXT")
    assert served.ask(query, transport, STRANGER).rcode() == dns.rcode.NXDOMAIN


def test_subnet_never_meets_a_cached_reply(served):
    """The option ends with two zero bytes, like a query without options."""
    query = query_for(WWW, subnet("11.0.0.0/24"))
    views = [view_of(served.ask(query, source=source)) for source in (HOST, RESOLVER) * 3]
    assert views == ["internal", "public"] * 3


def test_cached_reply_has_no_subnet(served):
    served.ask(query_for(WWW, subnet("10.1.2.0/24")), source=RESOLVER)
    assert echoed(served.ask(query_for(), source=RESOLVER)) == []


@pytest.mark.parametrize("transport", ["udp", "tcp"])
def test_subnet_works_beside_cookie_and_signature(served, transport):
    options = subnet("11.0.0.0/24"), dns.edns.CookieOption(b"12345678", b"")
    for query in (query_for(WWW, *options), signed(query_for(WWW, *options))):
        reply = served.ask(query, transport, RESOLVER)
        assert view_of(reply) == "public"
        assert echoed(reply) == ["11.0.0.0/24/8"]


def test_resolver_may_be_behind_a_proxy(served):
    query = query_for(WWW, subnet("10.1.2.0/24"))
    views = [view_of(served.ask(query, header=proxy_header(client))) for client in ("198.51.100.53", OUTSIDE)]
    assert views == ["internal", "public"]


def test_subnet_opens_no_acl(served):
    reply = served.ask(query_for("www.closed.test", subnet("10.1.2.0/24")), source=RESOLVER)
    assert reply.rcode() == dns.rcode.REFUSED


def test_option_never_makes_a_reply_too_long(served):
    size = len(served.ask(query_for("big.big.test"), source=RESOLVER).to_wire())
    reply = served.ask(query_for("big.big.test", subnet("10.1.2.0/24"), payload=size), source=RESOLVER)
    assert reply.flags & dns.flags.TC
    assert echoed(reply) == ["10.1.2.0/24/8"]


@pytest.mark.parametrize("transport", ["udp", "tcp"])
@pytest.mark.parametrize(
    "options",
    [
        pytest.param(["000118"], id="too short"),
        pytest.param(["000318000a0102"], id="unknown family"),
        pytest.param(["000121000a01020300"], id="prefix too long"),
        pytest.param(["000118000a01"], id="too few bytes"),
        pytest.param(["000118000a010200"], id="too many bytes"),
        pytest.param(["000117000a0103"], id="bits beyond the prefix"),
        pytest.param(["000118180a0102"], id="scope in a query"),
        pytest.param(["000118000a0102"] * 2, id="two options"),
    ],
)
def test_malformed_subnet_is_an_error_only_from_resolvers(served, transport, options):
    query = query_for(WWW, *(dns.edns.GenericOption(dns.edns.ECS, bytes.fromhex(text)) for text in options))
    assert served.ask(query, transport, RESOLVER).rcode() == dns.rcode.FORMERR
    assert view_of(served.ask(query, transport, STRANGER)) == "public"
