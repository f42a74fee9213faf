"""A write with a fingerprint never overwrites a change that came after the fingerprint."""

import asyncio
from contextlib import nullcontext
from functools import partial
from unittest.mock import patch
from urllib.parse import quote

import pytest
from msgspec.structs import replace

from aspen.client import NodeClient, NodeZones, idempotent_writes, if_unchanged
from aspen.errors import ClientError, OutcomeUnknown
from aspen.operations.conditions import KINDS
from aspen.state.commands import Conditional, decode_command, encode_command
from aspen.state.idempotency.commands import Idempotent
from tests.support.node_handle import everything, quiet_node
from tests.support.waiting import eventually

ZONE = "shop.example"
PATH = f"/v1/zones/{ZONE}"
FILE = b"@ 60 SOA ns.other. admin 1 3600 600 86400 60\n@ 60 NS ns.other.\n"
CREATE = ("POST", f"{PATH}/import", FILE)


def record(path, number):
    change = {"op": "set", "name": "www", "type": "A", "data": [f"192.0.2.{number}"]}
    return "POST", f"{path}/records", {"changes": [change]}


def settings(number):
    return "PATCH", PATH, {"settings": {"default_ttl_s": 100 + number}}


def policy(number):
    return "POST", f"{PATH}/dnssec", {"policy": {"ksk_lifetime_s": (100 + number) * 86_400}}


def view(number):
    return "PUT", "/v1/views/lab", {"networks": [f"10.{number}.0.0/16"]}


def forward(number):
    return "POST", "/v1/forwards", {"suffix": "corp", "view": "lab", "servers": [f"127.0.9.{number}"]}


def grant(number):
    return "PUT", "/v1/grants/user:ann", {"read": [f"keys:{number}"]}


def token(number):
    return "PATCH", "/v1/tokens/ci", {"read": [f"keys:{number}"]}


def tsig_key(_number):
    return "PUT", "/v1/tsig-keys/key?replace=true", {}


def delete(path):
    return "DELETE", path, None


@pytest.fixture
async def node(tmp_path):
    async with quiet_node(tmp_path / "node", everything, check_local=True) as handle:
        await require(handle, CREATE)
        yield handle


async def require(node, request):
    answer = await node.send(*request)
    assert answer.status < 300, answer.json


async def conditional(node, kind, name, request):
    method, path, body = request
    fingerprint = (await node.get_json(f"/v1/fingerprint?kind={kind}&name={name}"))["fingerprint"]
    return method, f"{path}{'&' if '?' in path else '?'}if_unchanged={quote(fingerprint)}", body


async def assert_guarded(node, kind, name, rival, write):
    """Check that a rival's change stops a write, which succeeds with a new fingerprint."""
    await require(node, rival(1))
    stale = await conditional(node, kind, name, write)
    await require(node, rival(2))
    assert (await node.send(*stale)).error == (409, "changed_since"), write

    # Let the request pass its first comparison, so that only the state machine can stop it.
    async def propose(data, **options):
        if isinstance(command := decode_command(data), Conditional):
            data = encode_command(replace(command, digest=bytes(16)))
        return await real_propose(data, **options)

    real_propose = node.node.consensus.propose
    current = await conditional(node, kind, name, write)
    with patch.object(node.node.consensus, "propose", propose):
        assert (await node.send(*current)).error == (409, "changed_since"), write
    await require(node, current)
    assert await conditional(node, kind, name, write) != current


async def test_settings(node):
    def check(number):
        config = {"check": f"tcp:{node.address[1]}", "addresses": ["127.0.0.1"], "ttl_s": 10 + number}
        return "PUT", "/v1/checks/web", config

    def listed(path, number):
        return "PUT", path, b"reason %d" % number

    key = "y" * 52
    allowed, denied = f"/v1/packets/allowed/{key}", f"/v1/packets/denied/{key}"
    await require(node, view(1))
    await require(node, ("PUT", "/v1/tokens/ci", {"read": ["cluster"]}))
    for kind, name, write, path in (
        ("forward", "Corp..lab", forward, "/v1/forwards?suffix=corp"),
        ("view", "lab", view, "/v1/views/lab"),
        ("grant", "user:ann", grant, "/v1/grants/user:ann"),
        ("token", "ci", token, "/v1/tokens/ci"),
        ("tsig-key", "Key.", tsig_key, "/v1/tsig-keys/key"),
        ("check", "web", check, "/v1/checks/web"),
        ("allowed-key", key, partial(listed, allowed), allowed),
        ("denied-key", key, partial(listed, denied), denied),
    ):
        await assert_guarded(node, kind, name, write, write(3))
        await assert_guarded(node, kind, name, write, delete(path))


@pytest.mark.parametrize("signed", [False, True])
async def test_zones(node, signed):
    await require(node, view(1))
    if signed:  # Delegations surround the changes.
        for relative in ("example", f"child.{ZONE}"):
            await require(node, ("POST", f"/v1/zones/{relative}/import", FILE))
        await require(node, ("POST", "/v1/zones/example/dnssec", {}))
        await require(node, await conditional(node, "signing", ZONE, policy(1)))
        await assert_guarded(node, "signing", ZONE, policy, policy(3))
    variant = f"{PATH}..lab"
    await assert_guarded(node, "zone", ZONE, settings, settings(3))
    await assert_guarded(node, "records", ZONE, partial(record, PATH), CREATE)
    for write in (("POST", f"{variant}/import", b"own 60 TXT text\n"), delete(variant)):
        await assert_guarded(node, "records", f"{ZONE}..lab", partial(record, variant), write)
    if signed:
        await assert_guarded(node, "signing", ZONE, policy, delete(f"{PATH}/dnssec?force=true"))
    await assert_guarded(node, "records", ZONE, partial(record, variant), delete(PATH))


async def test_primaries(node, tmp_path):
    async with quiet_node(tmp_path / "primary") as primary:
        await require(primary, CREATE)
        await require(primary, ("PATCH", PATH, {"settings": {"transfer_acl": ["127.0.0.1"]}}))
        body = {
            "primaries": [primary.dns_host_port],
            "replace": True,
            "settings": {"query_acl": ["10.0.0.0/8"]},
        }
        await assert_guarded(
            node, "records", ZONE, partial(record, PATH), ("POST", f"{PATH}/primaries", body)
        )
        await assert_guarded(node, "zone", ZONE, settings, delete(f"{PATH}/primaries"))


async def test_one_of_many_concurrent_writes_wins(node):
    requests = [await conditional(node, "grant", "user:ann", grant(number)) for number in range(5)]
    node.commands.clear()
    node.held = asyncio.Event()
    answers = asyncio.gather(*(node.send(*request) for request in requests))
    await eventually(lambda: len(node.commands) >= len(requests), "all requests propose")
    node.held.set()
    assert sorted(answer.status for answer in await answers) == [200, 409, 409, 409, 409]


async def test_repeat_does_not_fail_on_its_own_change(node):
    async def lose_response(command):
        if isinstance(command, Idempotent):
            raise OutcomeUnknown("the node has died")
        return await node.propose(command)

    request = await conditional(node, "zone", ZONE, settings(1))
    for node.instead in (lose_response, None, None):
        assert (await node.send(*request, Idempotency_Key="once")).status == 200


async def test_client(node):
    async with NodeClient(node.url) as client:
        zones = NodeZones(client)
        for ttl, keys in ((100, nullcontext()), (200, idempotent_writes())):
            with keys, if_unchanged(await client.fingerprint("zone", ZONE)):
                await require(node, record(PATH, ttl))  # Records aren't a part of this fingerprint.
                await zones.configure(ZONE, {"default_ttl_s": ttl})
                for write in (zones.delete(ZONE), zones.make_secondary(ZONE, [node.dns_host_port])):
                    with pytest.raises(ClientError, match=r"shop.example \(zone\) was changed since"):
                        await write
                with pytest.raises(TypeError, match="can't be used inside"):
                    await zones.change(ZONE, [])
                assert (await zones.show(ZONE))["settings"]["default_ttl_s"] == ttl


async def test_refusals(node):
    for query in ("kind=zone", "kind=other&name=a", "kind=grant&name=ann", "kind=tsig-key&name=%00"):
        assert (await node.send("GET", f"/v1/fingerprint?{query}")).status == 400
    for value in ("", "zone:00:a"):
        assert (await node.send("DELETE", f"{PATH}?if_unchanged={value}")).error == (400, "bad_query")
    created = await node.send("PUT", "/v1/tokens/ci", {"write": [f"zone:{ZONE}"]})
    for kind, name in (("tsig-key", "key"), ("view", "lab"), ("zone", "other"), ("records", "other")):
        request = await conditional(node, kind, name, settings(1))
        assert (await node.send(*request, Authorization=f"Bearer {created.json['token']}")).status == 403


@pytest.mark.parametrize(
    ("permissions", "kinds"),
    [
        ({"write": ["keys:", "cluster"]}, ""),
        ({"write": ["relay"]}, ""),
        ({"read": ["packets"]}, "allowed-key denied-key"),
        ({"write": [f"zone-only:{ZONE}", f"zone:{ZONE}..lab"]}, "zone signing"),
        ({"write": [f"zone:{ZONE}"], "only": [f"www.{ZONE} A"]}, "zone records signing"),
        ({"read": ["zone:*"]}, "zone signing view forward"),
    ],
)
async def test_token_gets_only_fingerprints_of_what_it_may_read(node, permissions, kinds):
    token = (await node.send("PUT", "/v1/tokens/limited", permissions)).json["token"]
    names = {"view": "lab", "allowed-key": "y" * 52, "denied-key": "y" * 52}
    for kind in KINDS:
        path = f"/v1/fingerprint?kind={kind}&name={names.get(kind, ZONE)}"
        answer = await node.send("GET", path, Authorization=f"Bearer {token}")
        assert answer.status == (200 if kind in kinds.split() else 403), kind
