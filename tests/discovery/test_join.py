"""Joining by a ticket: whole nodes in one process, let in or turned away by name."""

import asyncio
import re
import shutil
import time
from contextlib import closing
from dataclasses import replace

import aiohttp
import msgspec
import pytest

from aspen import limits
from aspen.config.joined import JOINED_FILE, Joined, read_joined, write_joined
from aspen.config.sources import load_config
from aspen.discovery.core.gossip import TOPIC_CONTEXT, Peer
from aspen.discovery.core.join import JoinRequest, Ticket, decode_answer, encode, parse_ticket
from aspen.errors import ConfigError, ControlPlaneError, InputError, JoinError
from aspen.identity import ClusterSecret, Identity
from aspen.state.kv.commands import KvSet
from tests.support.cli.runner import aspen
from tests.support.discovery.whole_nodes import is_kept_out_of_logs, power_fails, remembers, voters
from tests.support.net.peers import soon, until, visitor
from tests.support.state.real_node import COOKIE, url_of

STRANGER = Identity.from_seed(b"s" * 32)
OTHER_COOKIE = "another-cookie-entirely"
ALPN = "aspen-ticket/1"


@pytest.fixture
async def member(nodes):
    """A cluster of one."""
    return await nodes.found("member")


@pytest.fixture
def refused(nodes, member):
    """A new node asks once, is told `reason`, and nothing changes."""

    async def refused(code: str, reason: str, name: str = "refused", **settings) -> str:
        before = member.consensus.roster.members
        with pytest.raises(JoinError, match=reason) as caught:
            await nodes.asks_once(name, **{"ticket": signed(member)} | settings)
        assert (caught.value.code, member.consensus.roster.members) == (code, before)
        assert read_joined(nodes.base / name) is None
        return str(caught.value)

    return refused


def signed(member, life_s: int = 3_600) -> str:
    return member.discovery.signed_ticket(life_s)[0]


def reissued(member, issuer: Identity, in_s: int = 0, **changes) -> str:
    plain = replace(parse_ticket(member.discovery.ticket()), **changes)
    return plain.sign(issuer.endpoint_id, issuer.sign, int(time.time()) + in_s, b"n" * 16, 3_600).encode()


def stretched(member) -> str:
    return replace(parse_ticket(signed(member)), expires_at_s=int(time.time()) + 999).encode()


async def votes(node) -> None:
    await until(lambda: node.node_id in voters(node), f"node {node.node_id} votes")


# --- let in ---------------------------------------------------------------------------------------


async def test_a_signed_ticket_is_all_a_new_node_needs(nodes, member, refused, tmp_path):
    ticket = signed(member)
    with power_fails(), pytest.raises(OSError, match="power"):  # which makes no second member
        await nodes.start("new", ticket=ticket)
    assert len(member.consensus.roster.members) == 2
    new = await nodes.start("new", ticket=ticket)
    await votes(new)
    await nodes.says("new", "one of 2 voters")
    assert new.node_id == len(member.consensus.roster.members) == 2
    assert nodes.said["new"][0].endswith("using the ticket")
    assert "admitted as node 2" in nodes.said["new"]
    assert is_kept_out_of_logs(COOKIE)
    assert (tmp_path / "new" / JOINED_FILE).stat().st_mode & 0o777 == 0o600

    nodes.copy_key("new", "wiped")  # it may have voted in this term, and wouldn't know
    await refused("node_id_taken", "belongs to voter 2, whose data is missing", "wiped")

    for settings in ({}, {"ticket": reissued(member, member.identity, -10_000)}):  # it has all in writing
        await nodes.started[-1].shutdown()
        again = await nodes.start("new", **settings)
        assert (again.node_id, again.config.cookie) == (2, COOKIE)
    await until(lambda: again.consensus.leader_id, "it is back")

    await again.shutdown()  # the file of a cluster that this one was recovered from is no hindrance
    await member.shutdown()
    command = "cluster", "recover", "--data-dir", tmp_path / "new", "--accept-loss"
    told = (await asyncio.to_thread(aspen, *command)).stdout
    recovered = (await nodes.start("new")).consensus.cluster_id.hex()
    assert read_joined(tmp_path / "new").cluster_id != recovered in told


async def test_with_the_cookie_a_plain_ticket_will_do(nodes, member, tmp_path):
    plain, folder = member.discovery.ticket(), tmp_path / "new"
    with pytest.raises(ConfigError, match="plain ticket only locates"):
        await nodes.start("new", ticket=plain)
    async with await nodes.start("new", ticket=plain, cookie=COOKIE, node_id=7, learner=True):
        await nodes.says("new", "learner in a cluster of 1 voters")
        assert member.consensus.roster.conf_state.learners == (7,)
    joined = read_joined(folder)
    assert (joined.node_id, joined.cookie, joined.learner) == (7, "", True)
    assert joined.cluster_id == member.consensus.cluster_id.hex()

    write_joined(folder, msgspec.structs.replace(joined, cluster_id="c0" * 16))
    with pytest.raises(ConfigError, match=f"{JOINED_FILE} belongs to cluster {'c0' * 16}, but the data"):
        await nodes.start("new", cookie=COOKIE)
    write_joined(folder, msgspec.structs.replace(joined, cluster_id=""))  # as a founder has it
    await nodes.start("new", cookie=COOKIE)


@pytest.mark.long
async def test_several_at_once_get_ids_of_their_own_and_any_lets_in_while_the_issuer_is_down(nodes, member):
    new = await asyncio.gather(*(nodes.start(name, ticket=signed(member)) for name in "abc"))
    assert sorted(node.node_id for node in new) == [2, 3, 4]
    await until(lambda: all(voters(node) == (1, 2, 3, 4) for node in new), "all vote")
    ticket = signed(new[0])
    await new[0].shutdown()
    last = await nodes.start("last", ticket=ticket)
    assert last.node_id == 5
    await votes(last)


async def test_a_learner_that_lost_its_data_comes_back_by_the_same_command(nodes, member, refused, tmp_path):
    """It has no vote, so nothing was built on what it had: it gets all again, under its node id."""
    await member.proposer.propose(KvSet(((b"k", b"v"),)))
    term, ticket = member.consensus.driver.raw.term, signed(member)
    for name, next_name in ("ab", "bc"):
        async with await nodes.start(name, ticket=ticket, learner=True) as new:
            assert new.node_id == 2
            await nodes.says(name, "learner in a cluster of 1 voters")
            await until(lambda new=new: new.kv.get(b"k") is not None, "it has what was written")
        nodes.copy_key(name, next_name)
        shutil.rmtree(tmp_path / name)
    assert member.consensus.driver.raw.term == term  # the same leader, who knew how far it had been
    await refused("node_id_taken", "already belongs to node 2", "c", node_id=9)


async def test_a_member_that_can_not_say_may_have_let_it_in(nodes, member, monkeypatch):
    """The key is kept then: it is a member's."""
    add_learner = member.consensus.control.add_learner
    overtaken = [ControlPlaneError.InvalidRequest("another node has got that id")]

    async def goes_unheard(*arguments) -> None:
        if overtaken:  # then it looks again
            raise overtaken.pop()
        await add_learner(*arguments)
        raise ControlPlaneError.OutcomeUnknown("no majority has answered in time")

    with monkeypatch.context() as patched:
        patched.setattr(member.consensus.control, "add_learner", goes_unheard)
        with pytest.raises(JoinError) as raised:
            await nodes.asks_once("new", ticket=signed(member))
    assert raised.value.code == "unanswered"
    assert (await nodes.start("new", ticket=signed(member))).node_id == 2


async def test_a_new_node_hears_of_no_other_cluster_than_the_one_that_let_it_in(nodes, tmp_path):
    """Its own may be down; the other has the same cookie, and comes first."""
    (tmp_path / "new").mkdir()
    write_joined(tmp_path / "new", Joined(node_id=2, cookie=COOKIE, cluster_id="c0" * 16))
    new = await nodes.start("new")
    assert new.consensus.admit(1, STRANGER.endpoint_id, b"another cluster!") == "foreign_cluster"
    assert new.consensus.admit(1, STRANGER.endpoint_id, b"\xc0" * 16) is None


def test_what_was_learnt_stands_behind_what_is_configured(tmp_path):
    def load(**more):
        return load_config(config_file=None, environment={"ASPEN_DATA_DIR": str(tmp_path), **more}, flags={})

    file, peer = tmp_path / JOINED_FILE, f"1@{STRANGER.z32}@192.0.2.1:7300"
    write_joined(tmp_path, Joined(node_id=4, cookie=COOKIE, peers=(peer,)))
    loaded = load()
    loaded.validate()
    assert (loaded.config.node_id, loaded.config.cookie, loaded.config.peers) == (4, COOKIE, [peer])
    assert loaded.origin("cookie") == loaded.origin("node_id") == str(file)
    config = load(ASPEN_COOKIE="changed-since-then", ASPEN_INIT="true").config
    assert (config.cookie, config.init) == ("changed-since-then", False)  # whoever has joined founds nothing
    with pytest.raises(ConfigError, match=f"node_id is 5, but this node joined as 4 .{file}"):
        load(ASPEN_NODE_ID="5")
    for cluster_id in ("c0", "C0" * 16, "xx" * 16, "c0" * 17):
        file.write_text(f'node_id = 2\ncluster_id = "{cluster_id}"\n')
        with pytest.raises(
            ConfigError, match=f"{JOINED_FILE}: the file is damaged or was edited: cluster_id must"
        ):
            load()
    file.write_text("node_id = ?")
    with pytest.raises(ConfigError, match=f"{file}: the file is damaged or was edited"):
        load()


# --- turned away ----------------------------------------------------------------------------------


async def test_who_is_turned_away_is_told_why(nodes, member, refused):
    await refused("malformed", "copied all of it", ticket=signed(member)[:-9] + "1")
    await refused("malformed", 'a ticket must start with "aspen"', ticket="x" + signed(member))
    await refused("forged", "signature is invalid", ticket=stretched(member))
    await refused("forged", "is not a member of this cluster", ticket=reissued(member, STRANGER))
    await refused("expired", "s ago; request a new one", ticket=reissued(member, STRANGER, -4_000))
    await refused("not_yet", "check the clocks", ticket=reissued(member, STRANGER, 3_000))
    await refused("node_id_taken", "belongs to another member", node_id=1)
    plain = member.discovery.ticket()
    await refused("foreign", "different cluster secret", ticket=plain, cookie=OTHER_COOKIE)
    tampered = replace(parse_ticket(plain), topic=ClusterSecret(OTHER_COOKIE).derive(TOPIC_CONTEXT))
    await refused("wrong_cookie", None, ticket=tampered.encode(), cookie=OTHER_COOKIE)

    await (await nodes.found("other")).shutdown()  # a node that belongs to a cluster stays with it
    with pytest.raises(JoinError, match="but this node belongs to") as caught:
        await nodes.start("other", ticket=signed(member), node_id=1, cookie=COOKIE)
    assert caught.value.code == "foreign"


async def test_nobody_there(refused, nowhere, monkeypatch):
    monkeypatch.setattr(limits, "NET_DIAL_MS", 100)
    nobody = Ticket(b"t" * 32, b"c" * 16, (Peer(STRANGER.endpoint_id, (nowhere,)),))
    ticket = nobody.sign(STRANGER.endpoint_id, STRANGER.sign, int(time.time()), b"n" * 16).encode()
    assert ticket not in await refused("unreachable", "no node in the ticket admitted", ticket=ticket)


async def test_a_removed_node_stays_out_and_no_ticket_that_it_may_have_seen_lets_in(nodes, member, refused):
    two = await nodes.start("two", ticket=signed(member), learner=True)
    await until(lambda: two.consensus.roster.members, "it knows the members")
    its_own, seen, key = signed(two), signed(member), two.identity.endpoint_id
    assert key in [node.endpoint_id for node in parse_ticket(seen).ticket.nodes]
    assert [peer.endpoint_id for peer in member.discovery.peers().peers] == [two.identity.z32]
    await member.control.remove(2)
    assert not member.discovery.peers().peers
    assert key not in member.address_book.peers()
    await until(lambda: "removed" in member.view.status().refusals, "it has come back, and was refused")
    assert not member.discovery.peers().peers
    assert key not in remembers(member)[0]
    await two.shutdown()

    nodes.copy_key("two", "again")
    await refused("removed", "removed from the cluster", "again")
    await refused("forged", "not a member of this cluster", ticket=its_own)
    await refused("forged", "which has since been removed", ticket=seen)
    assert (await nodes.start("new", ticket=signed(member))).node_id == 3  # no id is given twice


# --- strangers ------------------------------------------------------------------------------------


@pytest.fixture
def stranger(member, stack, monkeypatch):
    """It doesn't look at its own ticket first: what counts is decided by the member."""
    for limit in ("NET_DIAL_MS", "NET_HANDSHAKE_MS"):  # many handshakes at once are slow on a busy machine
        monkeypatch.setattr(limits, limit, 120_000)

    async def dial():
        key = member.identity.endpoint_id
        new = await stack.enter_async_context(visitor(key, member.quic_address, ALPN, cookie=None))
        new.channel.dial(key)
        new.there = key
        return new

    return dial


async def asks(stranger, ticket: str = "aspensigned"):
    with closing(await stranger.channel.open_stream(stranger.there)) as stream:
        await stream.send(encode(JoinRequest(ticket, 0, ())))
        return decode_answer(await stream.receive() or b"")


@pytest.fixture
def strict(monkeypatch):
    monkeypatch.setattr(limits, "JOIN_REFUSED_A_MINUTE", 1)


async def test_after_too_many_wrong_tickets_a_member_looks_at_none(strict, nodes, member, stranger, refused):
    forger = await stranger()
    assert [(await asks(forger)).code for _ in range(3)] == ["malformed", "malformed", "unavailable"]
    async with aiohttp.request("GET", f"{url_of(member)}/metrics") as page:
        counted = re.findall(r'aspen_join_requests_total{result="(\w+)"} ([1-9]\d*)', await page.text())
    assert dict(counted) == {"malformed": "2", "unavailable": "1"}
    await refused("unreachable", "too many invalid tickets")
    assert (await nodes.start("new", ticket=member.discovery.ticket(), cookie=COOKIE)).node_id == 2


async def test_a_member_tells_a_forger_why(member, stranger):
    forger = await stranger()
    bad = {
        "malformed": "aspensigned234",
        "foreign": reissued(member, STRANGER, cluster_id=b"x" * 16),
        "forged": stretched(member),
        "expired": reissued(member, member.identity, -9_000),
        "not_yet": reissued(member, member.identity, 3_000),
    }
    assert [(await asks(forger, text)).code for text in bad.values()] == list(bad)
    plain = await asks(forger, member.discovery.ticket())
    assert "a plain ticket isn't enough to join" in plain.reason


async def test_strangers_are_few_and_each_has_its_own_time(member, stranger, monkeypatch):
    """One whose time is up takes nobody with it who came at another moment."""
    monkeypatch.setattr(limits, "JOIN_ASK_MS", 120_000)
    patient = [await stranger() for _ in range(limits.JOIN_TICKET_CLIENTS - 1)]
    await until(lambda: all(each.paths() for each in patient))
    monkeypatch.setattr(limits, "JOIN_ASK_MS", 500)
    silent = await stranger()
    await silent.refuses("timeout")  # who asks nothing is sent away
    assert all(each.endpoint.reaches(each.there) for each in patient)
    mute = await patient[0].channel.open_stream(silent.there)
    assert "could not handle the request in time" in decode_answer(await soon(mute.receive())).reason
    assert (await asks(patient[0])).code == "malformed"
    await until(lambda: not patient[0].paths())  # it was answered, and stays too long
    assert remembers(member)[1] == len(patient) - 1

    monkeypatch.setattr(limits, "JOIN_ASK_MS", 120_000)
    for _ in range(2):
        await until((await stranger()).paths)
    await (await stranger()).refuses("too_many")
    assert member.view.status().refusals["too_many"] == 1
    assert not set(member.address_book.peers()) & {each.id for each in patient}


async def test_a_stranger_that_asks_on_and_on_goes_when_it_has_tried_for_long_enough(stranger, monkeypatch):
    monkeypatch.setattr(limits, "JOIN_TRY_MS", 1_000)
    nagging, answers = await stranger(), []

    async def asks_on_and_on() -> None:
        while True:
            answers.append(await asks(nagging))

    with pytest.raises((ConnectionError, InputError)):  # its stream or its connection was ended
        await soon(asks_on_and_on())
    assert len(answers) > 1
    await until(lambda: not nagging.paths())
