"""A shared value that would publish or delete data is refused, and one that the others lack is an error."""

import asyncio

import pytest

from aspen.client import NodeClient
from aspen.errors import ClientError
from tests.support.cli.runner import aspen
from tests.support.e2e.clients import http_request, sign
from tests.support.mixed_settings import Members
from tests.support.node_handle import NodeHandle
from tests.support.real_node import real_node, set_limit, settled, url_of
from tests.support.state.zone_helpers import create_zone
from tests.support.waiting import eventually

RESOLVERS = {"resolvers": "127.0.0.1:9"}


@pytest.fixture
async def node(tmp_path):
    async with real_node(tmp_path) as node:
        yield node


@pytest.fixture
async def client(node):
    async with NodeClient(url_of(node)) as client:
        yield client


async def refusal(change, consent):
    with pytest.raises(ClientError, match=f"add --{consent}") as caught:
        await change
    assert caught.value.status == {"publish": 422, "force": 400}[consent]
    return str(caught.value)


async def publish_packets(node, count):
    for packet in (sign("text") for _ in range(count)):
        await asyncio.to_thread(http_request, node.http.address[1], "PUT", packet.path, packet.payload)
    assert node.packets.count() == count


async def test_prefix_over_stored_keys_needs_publish(node, client, monkeypatch):
    await client.set_config({"kv_prefix": "app/dns/"})
    for key in ("app/dns/port", "app/password"):
        await client.request("PUT", f"/v1/kv/{key}", body=b"value")
    reason = await refusal(client.set_config({"kv_prefix": "app/"}), "publish")
    assert "1 stored key in DNS, such as 'app/password'" in reason
    assert node.config.dns_server.kv_prefix == "app/dns/"
    for harmless in ("app/dns", "app/dns/p", "other/", ""):
        await client.set_config({"kv_prefix": harmless})
    assert node.live_config.shared_values == {"dns_server.kv_prefix": None}

    set_limit(monkeypatch, "SHARED_SETTINGS_KEYS_READ", 2)
    assert "at least 2 stored keys" in await refusal(client.set_config({"kv_prefix": "a"}), "publish")
    await asyncio.to_thread(aspen, "config", "set", "kv_prefix", "a", "--publish", "--addr", url_of(node))
    assert node.config.dns_server.kv_prefix == "a"


@pytest.mark.parametrize("name", ["query_acl", "forward_for"])
async def test_address_list_gains_only_the_clients_that_it_names(node, client, name):
    await create_zone(NodeHandle(node))
    await client.set_config({name: "10.0.0.0/8,!10.9.0.0/16", **RESOLVERS})
    await refusal(client.set_config({name: "10.0.0.0/8"}), "publish")
    await refusal(client.set_config({name: "10.0.0.0/8,192.168.0.0/16"}), "publish")
    await client.set_config({name: "10.0.0.0/8,!10.9.0.0/16,192.168.0.0/16"})
    await client.set_config({name: "10.0.0.0/8,10.9.0.0/16"})
    await client.set_config({name: "10.0.0.0/8"})


async def test_dropping_the_query_acl_needs_publish(node, client):
    await client.set_config({"query_acl": "10.0.0.0/8"})
    await client.unset_config("query_acl")  # There is nothing to show yet.
    await client.set_config({"query_acl": "10.0.0.0/8"})
    await create_zone(NodeHandle(node))
    await refusal(client.unset_config("query_acl"), "publish")
    await refusal(client.set_config({"query_acl": ""}), "publish")
    await client.unset_config("query_acl", publish=True)
    assert not node.config.dns_server.query_acl


async def test_origin_that_escapes_the_restrictions_needs_publish(node, client):
    await client.set_config({"origins": "office.test"})
    for name in ("office.test", "lab.test"):
        assert (
            await create_zone(NodeHandle(node), name, settings={"query_acl": ["10.0.0.0/8"]})
        ).status == 201
    for origins in ("office.test,.", "public.test", ""):
        await refusal(client.set_config({"origins": origins}), "publish")
    await refusal(client.unset_config("origins"), "publish")
    await client.set_config({"origins": "lab.test"})
    await client.set_config({"origins": "public.test"}, publish=True)
    await client.set_config({"origins": "public.test,."})


async def test_value_that_deletes_packets_needs_force(node, client, monkeypatch):
    await publish_packets(node, 6)
    assert "up to 4 of the 6" in await refusal(client.set_config({"max_packets": 2}), "force")
    assert "delete 6 of the 6" in await refusal(client.set_config({"retention_secs": 14}), "force")
    set_limit(monkeypatch, "SHARED_SETTINGS_PACKETS_READ", 2)
    assert "about 6 of the 6" in await refusal(client.set_config({"retention_secs": 14}), "force")
    await client.set_config({"max_packets": 6, "retention_secs": 3_600, "max_mib": 1})
    assert node.packets.count() == 6

    await asyncio.to_thread(aspen, "config", "set", "max_packets", "2", "--force", "--addr", url_of(node))
    await eventually(lambda: node.packets.count() == 2)


@pytest.mark.source
async def test_retention_needs_force_even_if_the_sample_has_no_old_packet(node, client, monkeypatch):
    await publish_packets(node, 3)
    first = node.packets.records(b"", 1)[0]
    fresh = first._replace(received_at_ms=first.received_at_ms + 3_600_000)
    monkeypatch.setattr(node.packets, "records", lambda _after, _limit: [fresh])
    assert "a few of the 3" in await refusal(client.set_config({"retention_secs": 14}), "force")


@pytest.mark.source
async def test_size_limit_that_deletes_packets_needs_force(node, client, monkeypatch):
    usage = node.packets.usage()._replace(packets=1_000, disk_bytes=4 << 20)
    monkeypatch.setattr(node.packets, "usage", lambda: usage)
    assert "up to 750 of the 1000" in await refusal(client.set_config({"max_mib": 1}), "force")


async def test_each_member_counts_with_its_own_and_inherited_values(tmp_path):
    async with Members(tmp_path) as members:
        first = await members.first(dns={"query_acl": ["10.0.0.0/8"]})
        await create_zone(NodeHandle(first))
        async with NodeClient(url_of(first)) as client:
            await client.set_config({"query_acl": ""})  # The node keeps its own.
            await client.unset_config("query_acl")
            ticket = (await client.json("GET", "/cluster-ticket?setup=true"))["ticket"]
            heir = await members.start("ns2", ticket=ticket, learner=True)
            await settled(first, heir)
            await refusal(client.set_config({"query_acl": ""}), "publish")


async def test_change_fails_if_the_other_members_skip_it(tmp_path, monkeypatch):
    async with Members(tmp_path) as members:
        first = await members.first()
        second = await members.second(first)
        async with NodeClient(url_of(first)) as client:
            await client.set_config({"rrl_rate": 5})
            # This is how an intact member looks after a write that matched only the sender's damaged copy.
            monkeypatch.setattr(second.live_config, "refresh", lambda: False)
            with pytest.raises(ClientError, match="1 of 2 members report another value") as caught:
                await client.set_config({"query_acl": "10.0.0.0/8"})
            assert caught.value.status == 409
