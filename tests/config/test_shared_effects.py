"""A running node follows the shared settings, in all of its processes and on all transports."""

import asyncio
from contextlib import AsyncExitStack, suppress

import dns.asyncquery
import dns.flags
import dns.message
import dns.rcode
import pytest
from structlog.testing import capture_logs

from aspen.client import NodeClient
from aspen.cluster.config_changes import SHARED_SETTINGS_NUMBER
from aspen.config import HttpsConfig
from aspen.errors import ClientError
from aspen.node import bootstrap_node
from tests.support.dns.encrypted import SECONDS
from tests.support.dns.forwarding import ScriptedResolver, summary
from tests.support.e2e.clients import http_request, sign
from tests.support.e2e.ports import free_port
from tests.support.real_node import COOKIE, HOST, config_of, real_node, set_limit, settled, url_of
from tests.support.waiting import eventually

FIRST = "NOERROR RA 198.51.100.1"
SECOND = "NOERROR RA 198.51.100.2"


@pytest.fixture
async def resolvers():
    async with AsyncExitStack() as stack:
        pair = [ScriptedResolver(f"www.public. A 198.51.100.{number}") for number in (1, 2)]
        for resolver in pair:
            await resolver.start(stack)
        yield pair


async def ask(node, name, rrtype="A"):
    query = dns.message.make_query(name, rrtype)
    return await dns.asyncquery.udp(query, HOST, SECONDS, node.dns_address[1])


async def ask_everywhere(node, name, rrtype="A"):
    """Return the answer on which all transports agree."""
    query = dns.message.make_query(name, rrtype)
    https = node.config.dns_server.https_config
    headers = {"Content-Type": "application/dns-message"}
    doh = await asyncio.to_thread(
        http_request, node.http.address[1], "POST", "/dns-query", query.to_wire(), headers
    )
    replies = [
        await ask(node, name, rrtype),
        await dns.asyncquery.tcp(query, HOST, SECONDS, node.dns_address[1]),
        await dns.asyncquery.tls(query, HOST, SECONDS, https.dot_port, verify=False),
        await dns.asyncquery.quic(query, HOST, SECONDS, https.doq_port, verify=False),
        dns.message.from_wire(doh.body),
    ]
    (answer,) = set(map(summary, replies))
    return answer


@pytest.mark.parametrize("workers", [0, pytest.param(1, marks=pytest.mark.slow)])
async def test_dns_has_changed_when_the_call_returns(tmp_path, resolvers, workers, monkeypatch):
    set_limit(monkeypatch, "DNS_UPSTREAM_TIMEOUT_MS", 60_000)  # One query waits for a whole change.
    first, second = resolvers
    https = HttpsConfig(port=0, dot_port=free_port(), doq_port=free_port())
    async with (
        real_node(tmp_path, dns={"workers": workers, "https_config": https}) as node,
        NodeClient(url_of(node)) as client,
    ):
        assert await ask_everywhere(node, "www.public") == "REFUSED"
        await client.set_config({"forward_for": [HOST], "resolvers": [first.address]})
        assert await ask_everywhere(node, "www.public") == FIRST

        first.is_silent = True
        waiting = asyncio.create_task(ask(node, "www.public"))
        await eventually(lambda: first.held)
        await client.set_config({"resolvers": [second.address]})
        first.release()
        assert summary(await waiting) == FIRST
        assert await ask_everywhere(node, "www.public") == SECOND
        await client.unset_config("forward_for")
        assert await ask_everywhere(node, "www.public") == "REFUSED"

        await client.request("PUT", "/v1/kv/public/motd", body=b"hello")
        assert (await ask(node, "aspen.test", "SOA")).answer
        await client.set_config({"origins": ["new.test"], "kv_prefix": "public/"}, publish=True)
        assert summary(await ask(node, "aspen.test", "SOA")) == "REFUSED"
        assert await ask_everywhere(node, "motd.kv.new.test", "TXT") == 'NOERROR AA "hello"'
        await client.set_config({"query_acl": ["10.0.0.0/8"]})
        assert await ask_everywhere(node, "motd.kv.new.test", "TXT") == "REFUSED"

        await client.set_config(
            {"query_acl": [], "rrl_rate": 1, "rrl_slip": 1, "rrl_exempt": []}, publish=True
        )
        assert await _truncated_replies(node) > 0
        await client.unset_config("rrl_rate")
        assert await _truncated_replies(node) == 0


async def _truncated_replies(node):
    replies = await asyncio.gather(*(ask(node, "new.test", "SOA") for _ in range(20)))
    replies += await asyncio.gather(*(ask(node, "new.test", "SOA") for _ in range(20)))
    return sum(dns.flags.TC in reply.flags for reply in replies)


async def put(node, packet):
    return (
        await asyncio.to_thread(http_request, node.http.address[1], "PUT", packet.path, packet.payload)
    ).status


async def test_the_relay_follows_its_settings(tmp_path):
    async with real_node(tmp_path) as node, NodeClient(url_of(node)) as client:
        assert await put(node, sign("first")) == 204
        packet = sign("second")
        for status, values in (
            (403, {"open_publishing": False}),
            (403, {"denied_keys": [packet.z32]}),
            (507, {"max_packets": 1}),
        ):
            await client.set_config(values)
            assert await put(node, packet) == status, values
            await client.unset_config(*values)
        await client.set_config(
            {"limit_loopback": True, "puts_per_address": 0.001, "puts_per_address_burst": 1}
        )
        assert [await put(node, packet), await put(node, packet)] == [204, 429]


ODD_VALUES = [
    *(
        "",
        ".",
        "é",
        "\0",
        "a\\",
        "*.a",
        "a b",
        "x" * 600,
        "::1%1",
        "::1%absent",
        "::1%" + "x" * 99,
        "::ffff:127.0.0.9",
    ),
    *([""], [" 127.0.0.9"], ["127.0.0.9"] * 2, ["127.0.0.9:0"], ["!"], ["127.0.0.9/255.0.0.0"], None),
    *(0, 1, 1 / SHARED_SETTINGS_NUMBER, SHARED_SETTINGS_NUMBER),
]


@pytest.mark.nightly
async def test_no_accepted_value_breaks_the_node(tmp_path):
    usual = {"forward_for": ["10.0.0.0/8"], "resolvers": ["127.0.0.9"], "limit_loopback": True, "origins": []}
    with capture_logs() as logs:
        async with real_node(tmp_path) as node, NodeClient(url_of(node)) as client:
            for setting in (await client.config()).settings:
                await client.set_config(usual, publish=True)
                for value in ODD_VALUES:
                    with suppress(ClientError):
                        await client.set_config({setting.name: value}, publish=True, force=True)
                        assert await put(node, sign("text")) != 500, (setting.name, value)
                        assert (await ask(node, "a.kv.aspen.test", "TXT")).rcode() != dns.rcode.SERVFAIL, (
                            setting.name,
                            value,
                        )
                await client.unset_config(*{setting.name, "dns_server.forward_for"}, publish=True, force=True)
    assert [event for event in logs if event["log_level"] in ("error", "critical")] == []


async def test_concurrent_changes_are_all_kept(tmp_path):
    values = {"dns_server.rrl_rate": 5, "dns_server.rrl_slip": 6, "pkarr.max_mib": 7}
    async with real_node(tmp_path) as node, NodeClient(url_of(node)) as client:
        await asyncio.gather(*(client.set_config({name: value}) for name, value in values.items()))
        assert {
            each.name: each.value for each in (await client.config()).settings if each.is_shared
        } == values


async def _first_answer(node, name):
    async with asyncio.timeout(SECONDS):
        while (reply := await ask(node, name, "SOA")).rcode() == dns.rcode.SERVFAIL:
            pass  # The node has no data yet.
    return reply


@pytest.mark.slow
async def test_first_query_after_a_join_and_after_a_restart_without_a_quorum(tmp_path):
    async with real_node(tmp_path / "1") as first, NodeClient(url_of(first)) as client:
        await client.set_config({"origins": ["old.test"]})
        await client.set_config({"origins": ["a.test"], "open_publishing": False, "query_statistics": False})
        ticket = (await client.json("GET", "/cluster-ticket"))["ticket"]
        config = config_of(
            tmp_path / "2", {"workers": 1}, node_id=2, cookie=COOKIE, ticket=ticket, learner=True
        )
        async with await bootstrap_node(config) as second:
            assert not second.config.pkarr.open_publishing
            assert not second.dns.queries.is_enabled
            assert (await _first_answer(second, "a.test")).answer
            await settled(first, second)
            await client.set_config({"origins": ["b.test"]})
            await eventually(lambda: second.config.dns_server.origins == ["b.test"])
        changed = await client.set_config({"rrl_rate": 5})
        assert [member.error for member in changed.members] == ["", "it didn't answer"]
    async with await bootstrap_node(config) as second:
        assert (await ask(second, "b.test", "SOA")).answer
