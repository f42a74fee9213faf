"""Services and the members' private addresses are answered only inside.

A load balancer on loopback names the clients, so that they can have any address.
"""

import dns.asyncquery
import dns.message
import dns.tsig
import pytest
from dns.edns import ECSOption

from aspen.base.z32 import encode_key
from aspen.client import NodeClient
from aspen.client.zones import NodeZones
from aspen.config import HttpsConfig
from tests.nameserver.test_client_address import PROXY, RESOLVER, SECRET, STRANGER, TRANSPORTS, Served
from tests.support.dns import dns_servers
from tests.support.dns.split_zone import admin_url, chunks
from tests.support.e2e.ports import free_port
from tests.support.net.proxy_headers import proxy_header
from tests.support.real_node import HOST, node_in_thread
from tests.support.waiting import wait_until

pytestmark = pytest.mark.thorough

ORIGIN = "aspen.test."
ORIGINS = (ORIGIN, "aspen.local.", "")
WEB = f"web.service.{ORIGIN}"
INSTANCE = "10.0.3.7"
IN_VIEW = "198.51.100.7"
FORWARDED = "192.0.2.7"
OUTSIDER = "203.0.113.7"
PRIVATE = [
    "10.1.1.1",
    "172.31.0.1",
    "192.168.1.1",
    "100.127.0.1",
    "169.254.1.1",
    "fd00::1",
    "::ffff:10.0.0.1",
]
PUBLIC = [OUTSIDER, "11.0.0.1", "172.32.0.1", "100.128.0.1", "192.169.0.1", "2001:db8::1", "::ffff:11.0.0.1"]
PUBLIC_ZONE = f"""$TTL 60
@ SOA ns.example.net. admin.example.net. 1 3600 600 604800 60
@ NS ns.example.net.
plain A 192.0.2.80
link CNAME {WEB}
www ALIAS {WEB}
"""


async def fill(node) -> None:
    async with NodeClient(admin_url(node)) as client:
        instance = b'{"addresses": ["%b"], "port": 80, "tags": ["blue"]}' % INSTANCE.encode()
        await client.kv_put("aspen/services/web/one", instance)
        await client.tsig_key_put("branch", "hmac-sha256", SECRET)
        zones = NodeZones(client)
        await zones.import_zone("example.com", chunks(PUBLIC_ZONE))
        await zones.import_zone(ORIGIN, chunks(PUBLIC_ZONE.partition("plain")[0]))
        await zones.configure(ORIGIN, {"transfer_acl": [OUTSIDER]})
        await zones.set_view("branch", networks=["198.51.100.0/24"], keys=["branch"])
        await zones.set_view("external", networks=["0.0.0.0/0", "::/0"])


@pytest.fixture(scope="module")
def served(tmp_path_factory):
    port = free_port()
    settings = {
        "workers": 1,
        "origins": [ORIGIN, "aspen.local", "."],
        "https_config": HttpsConfig(host=HOST, port=0, dot_port=port, doq_port=port),
        "subnet_from": [RESOLVER],
        "forward_for": [FORWARDED],
        "resolvers": [f"{HOST}:{free_port()}"],
    }
    folder = tmp_path_factory.mktemp("node")
    with node_in_thread(folder, dns=settings, proxy_from=[PROXY], trusted_proxies=[STRANGER]) as thread:
        thread.run(fill(thread.node))
        served = Served(thread, port)
        wait_until(lambda: data(ask(served, "www.example.com")), "the ALIAS has addresses")
        yield served


def ask(served, name, rrtype="A", client=OUTSIDER, transport="udp", **options):
    query = dns.message.make_query(name, rrtype, **options)
    return served.ask(query, transport, header=proxy_header(client))


def data(reply) -> list[str]:
    return [rdata.to_text() for rrset in reply.answer for rdata in rrset]


@pytest.mark.parametrize("transport", TRANSPORTS)
def test_only_inside_clients_get_a_service_whoever_has_filled_the_cache(served, transport):
    for client in 2 * [*PRIVATE, IN_VIEW, FORWARDED, *PUBLIC]:
        for origin in ORIGINS:
            found = data(ask(served, f"web.service.{origin}", "A", client, transport))
            assert found == ([] if client in PUBLIC else [INSTANCE]), (client, origin)


@pytest.mark.parametrize("form", ["{}", "blue.{}", "_{}._tcp", "_{}._udp", "id.{}", "one.id.{}"])
def test_outsiders_cannot_tell_a_registered_service_from_another(served, form):
    for rrtype in ("A", "AAAA", "SRV", "TXT", "ANY"):
        web, other = (f"{form.format(service)}.service.{ORIGIN}" for service in ("web", "odd"))
        assert ask(served, web, rrtype, PRIVATE[0]).rcode().name == "NOERROR"
        for reply in (ask(served, web, rrtype), ask(served, other, rrtype)):
            assert (reply.rcode().name, reply.answer, reply.additional) == ("NXDOMAIN", [], [])


def test_an_alias_publishes_a_service_but_a_cname_or_a_transfer_does_not(served):
    assert data(ask(served, "www.example.com")) == [INSTANCE]
    assert data(ask(served, "link.example.com", client=IN_VIEW)) == [WEB, INSTANCE]
    assert data(ask(served, "link.example.com")) == [WEB]
    transfer = ask(served, ORIGIN, "AXFR", transport="tcp")
    assert {rrset.rdtype.name for rrset in transfer.answer} == {"SOA", "NS"}


def test_the_key_of_a_view_is_inside(served):
    query = dns.message.make_query(WEB, "A")
    query.use_tsig(dns.tsig.Key("branch.", SECRET))
    assert data(served.ask(query, header=proxy_header(OUTSIDER))) == [INSTANCE]


@pytest.mark.parametrize(
    ("subnet", "is_inside", "scope"),
    [("10.1.2.0/24", True, 8), ("11.1.2.0/24", False, 8), ("10.0.0.0/7", False, 8), ("fd00::/56", True, 7)],
)
def test_a_trusted_subnet_decides_and_its_scope_stays_on_one_side(served, subnet, is_inside, scope):
    for transport in ("udp", "udp", "tcp"):
        query = dns.message.make_query(WEB, "A", options=[ECSOption.from_text(subnet)])
        reply = served.ask(query, transport, source=RESOLVER)
        assert (bool(reply.answer), reply.options[0].scopelen) == (is_inside, scope)
    assert data(ask(served, WEB, options=[ECSOption.from_text(subnet)])) == []


def test_doh_takes_the_client_from_a_trusted_proxy(served):
    def is_answered(source, client):
        _, body = served.request(
            "http", source, b"", f"/resolve?name={WEB}", None, {"X-Forwarded-For": client}
        )
        return INSTANCE.encode() in body

    assert is_answered(STRANGER, PRIVATE[0])
    assert not is_answered(STRANGER, OUTSIDER)
    assert not is_answered(RESOLVER, PRIVATE[0]), "a proxy that isn't trusted has unknown clients"


async def test_doq_through_a_balancer_is_outside(served):
    async def found(source):
        query = dns.message.make_query(WEB, "A")
        return data(await dns.asyncquery.quic(query, HOST, 30, served.ports["tls"], source, verify=False))

    assert (await found(STRANGER), await found(PROXY)) == ([INSTANCE], [])


async def test_query_as_says_why_a_service_is_hidden(served):
    async def reasons(client):
        async with NodeClient(admin_url(served.node)) as node:
            explained = await NodeZones(node).explain_as(client, dns.message.make_query(WEB, "A").to_wire())
        return [step["kind"] for step in explained.steps if "services" in step["text"]]

    assert [await reasons(client) for client in (IN_VIEW, OUTSIDER)] == [["service"], ["acl"]]


# --- the members --------------------------------------------------------------------------------

KEYS = [bytes((number,)) * 32 for number in (1, 2)]
MEMBERS = [(1, KEYS[0], (("10.0.0.1", 7300), ("192.0.2.1", 7300))), (2, KEYS[1], (("fd00::2", 7300),))]


@pytest.mark.parametrize("origin", ORIGINS)
def test_outsiders_get_the_answers_of_members_with_only_public_addresses(origin):
    names = ["", "ns1.", "_udp.", "_aspen._udp.", "node-1._aspen._udp.", "node-2._aspen._udp."]
    names += [f"{prefix}{encode_key(key)}." for key in KEYS for prefix in ("", "_iroh.")]
    queries = [
        dns.message.make_query(name + origin or ".", rrtype).to_wire()
        for name in names
        for rrtype in ("A", "AAAA", "NS", "SRV", "TXT", "ANY")
    ]
    mixed, public = (
        dns_servers.Served(members=members, origins=(origin or ".",))
        for members in (MEMBERS, [(1, KEYS[0], (("192.0.2.1", 7300),))])
    )
    assert any(b"addr=[fd00::2]" in mixed.ask_wire(query) for query in queries)
    mixed.client = bytes((203, 0, 113, 7))
    assert any(b"addr=192.0.2.1" in mixed.ask_wire(query) for query in queries)
    for query in queries:
        assert mixed.ask_wire(query) == public.ask_wire(query)
