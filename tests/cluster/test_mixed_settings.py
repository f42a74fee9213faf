"""The replicated data doesn't depend on the leader's own settings, and joining nodes inherit the issuer's."""

import itertools
import time
from collections import Counter

import pytest

from aspen.config.sections import PkarrConfig
from aspen.dns.wire.name import name_from_text
from aspen.state.packets.commands import PacketPut, PacketsFrom
from tests.support.mixed_settings import (
    MemberConfigs,
    Members,
    Needs,
    describe_differences,
    member,
    stored_addresses,
)
from tests.support.node_handle import NodeHandle
from tests.support.real_node import set_limit, settled
from tests.support.state.signed_packets import packet, somebody
from tests.support.state.zone_helpers import change_records, create_zone, op
from tests.support.waiting import eventually

pytestmark = pytest.mark.thorough

ORIGIN = "aspen.example.com"


@pytest.fixture
async def members(tmp_path, monkeypatch):
    set_limit(monkeypatch, "PROBLEMS_REUSE_MS", 0)
    async with Members(tmp_path) as members:
        yield members


async def test_leader_without_the_origin_keeps_the_name_and_hands_over(members):
    first = await members.first(dns={"origins": [ORIGIN]})
    second = await members.second(first)
    client = NodeHandle(first)
    await client.send("PUT", "/v1/services/web/one", {"addresses": ["192.0.2.1"]})
    await create_zone(client, "example.com")
    await change_records(
        client, op("set", "*", "A", "192.0.2.99"), op("set", "@", "ALIAS", f"web.service.{ORIGIN}.")
    )
    await eventually(lambda: stored_addresses(second, "example.com") == ["192.0.2.1"])
    serial = (await client.get_json("/v1/zones/example.com"))["serial"]

    await first.control.transfer_leader(2)
    await eventually(lambda: first.consensus.is_leader, "the second member hands over")
    assert (await client.get_json("/v1/zones/example.com"))["serial"] == serial

    async def summaries():
        return " ".join(problem.summary for problem in (await second.problems.gather()).problems)

    await eventually(summaries, until=lambda text: f'dns_server.origins is ["{ORIGIN}"] on ns1 but' in text)
    assert (await client.send("PATCH", "/v1/config", {"set": {"origins": ORIGIN}})).status == 200
    await eventually(summaries, until=lambda text: "origins" not in text)
    await first.control.transfer_leader(2)
    await client.send("PUT", "/v1/services/web/one", {"addresses": ["192.0.2.2"]})
    await eventually(lambda: stored_addresses(first, "example.com") == ["192.0.2.2"])


@pytest.mark.parametrize(
    ("task_name", "strict"),
    [("packet expiry", {"retention_secs": 1}), ("packet eviction", {"max_packets": 1})],
)
async def test_leader_keeps_the_packets_that_another_voter_would(members, task_name, strict):
    first = await members.first(pkarr=PkarrConfig(**strict))
    second = await members.second(first)
    await eventually(lambda: first.member_configs().other_voters)
    for node in first, second:
        await node.leader_task_runner.stop()
    (task,) = (task for part in first.parts.all for task in part.leader_tasks() if task.name == task_name)
    for owner in map(somebody, range(3)):
        await first.proposer.propose(PacketsFrom(PacketPut(owner.endpoint_id, packet(by=owner).payload)))
    published_ms = time.time() * 1_000
    await eventually(lambda: first.cluster_clock.expiry_cutoff_ms(1_000) > published_ms)

    await task.run(0, 0)
    assert first.packets.count() == 3

    await NodeHandle(first).send("PATCH", "/v1/config?force=true", {"set": strict})
    await eventually(lambda: first.member_configs().other_voters[2] == first.member_configs().own)
    await task.run(0, 0)
    assert first.packets.count() == strict.get("max_packets", 0)


def test_leadership_comes_to_rest_if_no_member_has_everything():
    needs = Needs(
        dns=True,
        origins=Counter(map(name_from_text, ("a.test", "b.test"))),
        external_names=True,
        dht_publishing=True,
    )
    voters = [
        member(origins=origins, alias_outside=outside, enable_dht_publish=publishes)
        for origins in (["a.test"], ["b.test"], ["unused.test"])
        for outside, publishes in ((True, False), (False, True), (False, False))
    ]
    for cluster in itertools.permutations(voters, 3):
        by_id = dict(enumerate(cluster))
        for successor in MemberConfigs(by_id[0], by_id).better_leaders(needs)[:1]:
            assert MemberConfigs(by_id[successor], by_id).better_leaders(needs) == []
    assert MemberConfigs(voters[6], {2: voters[2], 3: voters[1]}).better_leaders(needs) == [3, 2]


@pytest.mark.parametrize(
    ("setting", "needs"),
    [
        ({"origins": [ORIGIN]}, Needs(origins=Counter([name_from_text(ORIGIN)]))),
        ({"alias_outside": True}, Needs(external_names=True)),
        ({"retention_secs": 10**8}, Needs(packet_names=True)),
        ({"enable_dht_publish": True}, Needs(dht_publishing=True)),
    ],
)
def test_leader_hands_over_only_to_a_voter_and_for_a_setting_in_use(setting, needs):
    other = {2: member(**setting)}
    assert MemberConfigs(member(), other).better_leaders(needs) == [2]
    assert MemberConfigs(member(), other).better_leaders(Needs(dns=True)) == []
    assert MemberConfigs(member(), other_learners=other).better_leaders(needs) == []


def test_no_limit_is_the_highest_limit():
    members = MemberConfigs(member(max_packets=5, max_mib=5), {2: member(max_packets=0, max_mib=9)})
    assert (members.max_packets, members.max_mib) == (0, 9)


def test_only_differences_that_matter_are_reported():
    usual = member(origins=["a.test", "b.test"])
    site = member(
        origins=["B.test.", "a.test"],
        resolvers=["192.0.2.53"],
        forward_for=["10.0.0.0/8"],
        query_acl=["10.0.0.0/8"],
        rrl_rate=5,
        open_publishing=False,
    )
    follows = member(origins=["a.test", "b.test"], alias_outside=True)
    assert list(describe_differences({"ns1": usual, "ns2": site}, {"ns3": follows})) == []
    assert list(describe_differences({"ns1": usual, "ns2": site, "ns3": follows}, {})) == [
        "dns_server.alias_outside is false on ns1, ns2 but true on ns3"
    ]


async def test_joining_node_inherits_from_the_issuer_below_shared_and_local_values(members):
    first = await members.first()
    issuer = await members.second(first, dns={"origins": [ORIGIN], "rrl_rate": 7, "rrl_slip": 3})
    client = NodeHandle(issuer)
    await client.send("PATCH", "/v1/config", {"set": {"rrl_rate": 9, "strict_ttl": True}})
    ticket = (await client.get_json("/cluster-ticket?setup=true"))["ticket"]

    joined = await members.start("ns3", ticket=ticket, learner=True, dns={"rrl_slip": 4})
    dns = joined.config.dns_server
    assert (dns.origins, dns.rrl_rate, dns.rrl_slip) == ([ORIGIN], 9, 4)
    assert joined.config.pkarr.strict_ttl
    await settled(first, issuer, joined)
    await client.send("PATCH", "/v1/config", {"unset": ["rrl_rate"]})
    await eventually(lambda: joined.config.dns_server.rrl_rate == 7)

    await joined.shutdown()
    dns = (await members.start("ns3")).config.dns_server
    assert (dns.origins, dns.rrl_rate, dns.rrl_slip) == ([ORIGIN], 7, 2)


@pytest.mark.parametrize("kind", ["plain", "signed"])
async def test_every_ticket_passes_on_restrictions_but_opens_nothing(members, kind):
    restrictions = {
        "origins": [ORIGIN],
        "query_acl": ["10.0.0.0/8"],
        "rrl_rate": 7,
        "enable_dht_publish": False,
    }
    closed = PkarrConfig(open_publishing=False, denied_keys=[somebody(1).z32])
    internal = {
        "forward_for": ["10.0.0.0/8"],
        "resolvers": ["127.0.0.1:9"],
        "kv_prefix": "internal/",
    }
    issuer = await members.first(dns=restrictions | internal, pkarr=closed)
    ticket = issuer.discovery.ticket() if kind == "plain" else issuer.discovery.signed_ticket(3_600)[0]
    secret = issuer.config.cluster_secret if kind == "plain" else ""
    config = (await members.start("ns2", ticket=ticket, cluster_secret=secret, learner=True)).config
    assert {name: getattr(config.dns_server, name) for name in restrictions} == restrictions
    assert config.pkarr == closed
    assert not [name for name in internal if getattr(config.dns_server, name)]


async def test_public_node_overrides_the_restrictions(members):
    issuer = await members.first(dns={"query_acl": ["10.0.0.0/8"]})
    ticket, _expiry = issuer.discovery.signed_ticket(3_600)
    everybody = ["0.0.0.0/0", "::/0"]
    public = await members.start("ns2", ticket=ticket, learner=True, dns={"query_acl": everybody})
    assert public.config.dns_server.query_acl == everybody


async def test_removing_an_origin_that_an_alias_needs_takes_force(members):
    node = await members.first()
    client = NodeHandle(node)

    async def set_origins(*origins, query=""):
        return await client.send("PATCH", f"/v1/config{query}", {"set": {"origins": origins}})

    await set_origins(ORIGIN, "unused.example")
    await client.send("PUT", "/v1/services/web/one", {"addresses": ["192.0.2.1"]})
    await create_zone(client, "example.com")
    await change_records(client, op("set", "@", "ALIAS", f"web.service.{ORIGIN}."))
    await eventually(lambda: node.aliases.needs().origins)
    assert (await set_origins("new.example", ORIGIN)).status == 200
    refusal = (await set_origins("new.example")).json
    assert refusal["field"] == "force"
    assert refusal["reason"].startswith(f"without the origin {ORIGIN}., failover names")
    assert ORIGIN in node.config.dns_server.origins
    assert (await set_origins("new.example", query="?force=true")).status == 200


async def test_join_survives_settings_that_are_too_large_or_unusable(members, monkeypatch):
    set_limit(monkeypatch, "JOIN_INHERITED_BYTES", 200)
    first = await members.first(
        dns={"origins": [ORIGIN], "forward_for": ["127.0.0.0/8"], "resolvers": ["127.0.0.1:9"]},
        pkarr=PkarrConfig(denied_keys=[somebody(number).z32 for number in range(5)]),
    )
    ticket, _expiry = first.discovery.signed_ticket(3_600, is_setup=True)
    joined = await members.start("ns2", ticket=ticket, learner=True, dns={"resolvers": ["localhost"]})
    config = joined.config
    assert config.dns_server.origins == [ORIGIN]
    assert (config.dns_server.forward_for, config.pkarr.denied_keys) == ([], [])
    assert not config.pkarr.open_publishing, "the denied keys must not get in"
