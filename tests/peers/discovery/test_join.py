"""Joining with a ticket: in-process nodes are admitted, or rejected with a specific error code."""

import asyncio
import re
import shutil
import time
from contextlib import closing
from dataclasses import replace

import aiohttp
import msgspec
import pytest

from aspen.base import limits
from aspen.config.joined import JOINED_FILE, Joined, read_joined, write_joined
from aspen.config.sources import load_config
from aspen.errors import ConfigError, ControlPlaneError, InputError, JoinError
from aspen.identity import ClusterSecret, Identity
from aspen.node.join_server import JOIN_TICKET_CLIENTS
from aspen.node.node import reload
from aspen.peers.discovery.core.gossip import TOPIC_CONTEXT, Peer
from aspen.peers.discovery.core.join import JoinRequest, Ticket, decode_answer, encode, parse_ticket
from aspen.state.kv.commands import KvSet
from tests.support.cli.runner import aspen
from tests.support.discovery.whole_nodes import (
    crash_before_join_is_saved,
    is_kept_out_of_logs,
    tracked_peers,
    voters,
)
from tests.support.net.peers import soon, visitor
from tests.support.real_node import COOKIE, set_limit, url_of
from tests.support.waiting import OUTLASTS_STALL_MS, eventually

pytestmark = pytest.mark.thorough

STRANGER = Identity.from_seed(b"s" * 32)
OTHER_COOKIE = "another-cookie-entirely"
ALPN = "aspen-ticket/1"


@pytest.fixture
async def member(nodes):
    """Return the only member of a new cluster."""
    return await nodes.bootstrap("member")


@pytest.fixture
def assert_join_fails(nodes, member):
    """Return a function that checks that one join attempt fails with `reason` and changes nothing."""

    async def assert_join_fails(code: str, reason: str, name: str = "refused", **settings) -> str:
        before = member.consensus.roster.members
        with pytest.raises(JoinError, match=reason) as caught:
            await nodes.try_join_once(name, **{"ticket": signed(member)} | settings)
        assert (caught.value.code, member.consensus.roster.members) == (code, before)
        assert read_joined(nodes.base / name) is None
        return str(caught.value)

    return assert_join_fails


def signed(member, life_s: int = 3_600) -> str:
    return member.discovery.signed_ticket(life_s)[0]


def reissued(member, issuer: Identity, in_s: int = 0, **changes) -> str:
    plain = replace(parse_ticket(member.discovery.ticket()), **changes)
    return plain.sign(issuer.endpoint_id, issuer.sign, int(time.time()) + in_s, b"n" * 16, 3_600).encode()


def ticket_with_forged_expiry(member) -> str:
    return replace(parse_ticket(signed(member)), expires_at_s=int(time.time()) + 999).encode()


async def wait_until_voter(node) -> None:
    await eventually(lambda: node.node_id in voters(node), f"node {node.node_id} votes")


# --- Admission --------------------------------------------------------------------------------------


async def test_a_signed_ticket_is_all_a_new_node_needs(nodes, member, assert_join_fails, tmp_path):
    ticket = signed(member)
    with (
        crash_before_join_is_saved(),
        pytest.raises(OSError, match="power"),
    ):  # The retry must not add another member.
        await nodes.start("new", ticket=ticket)
    assert len(member.consensus.roster.members) == 2
    new = await nodes.start("new", ticket=ticket)
    await wait_until_voter(new)
    await nodes.wait_for_progress("new", "one of 2 voters")
    assert new.node_id == len(member.consensus.roster.members) == 2
    assert nodes.progress["new"][0].endswith("using the ticket")
    assert "admitted as node 2" in nodes.progress["new"]
    assert is_kept_out_of_logs(COOKIE)
    assert (tmp_path / "new" / JOINED_FILE).stat().st_mode & 0o777 == 0o600

    nodes.copy_key("new", "wiped")  # The wiped node may have voted in this term without remembering it.
    await assert_join_fails("node_id_taken", "belongs to voter 2, whose data is missing", "wiped")

    # The joined file has all that is needed.
    for settings in ({}, {"ticket": reissued(member, member.identity, -10_000)}):
        await nodes.started[-1].shutdown()
        again = await nodes.start("new", **settings)
        assert (again.node_id, again.config.cookie) == (2, COOKIE)
    await eventually(lambda: again.consensus.leader_id, "the node has rejoined")

    await again.shutdown()  # After recovery, the old cluster's joined file must not prevent a start.
    await member.shutdown()
    command = "cluster", "recover", "--data-dir", tmp_path / "new", "--accept-loss"
    output = (await asyncio.to_thread(aspen, *command)).stdout
    recovered = (await nodes.start("new")).consensus.cluster_id.hex()
    assert read_joined(tmp_path / "new").cluster_id != recovered in output


async def test_plain_ticket_suffices_with_the_cluster_secret(nodes, member, tmp_path):
    plain = member.discovery.ticket()
    folder = tmp_path / "new"
    with pytest.raises(ConfigError, match="plain ticket only locates"):
        await nodes.start("new", ticket=plain)
    async with await nodes.start("new", ticket=plain, cookie=COOKIE, node_id=7, learner=True):
        await nodes.wait_for_progress("new", "learner in a cluster of 1 voters")
        assert member.consensus.roster.conf_state.learners == (7,)
    joined = read_joined(folder)
    assert (joined.node_id, joined.cookie, joined.learner) == (7, "", True)
    assert joined.cluster_id == member.consensus.cluster_id.hex()

    write_joined(folder, msgspec.structs.replace(joined, cluster_id="c0" * 16))
    with pytest.raises(ConfigError, match=f"{JOINED_FILE} belongs to cluster {'c0' * 16}, but the data"):
        await nodes.start("new", cookie=COOKIE)
    write_joined(folder, msgspec.structs.replace(joined, cluster_id=""))  # As on the node that bootstrapped.
    await nodes.start("new", cookie=COOKIE)


async def test_concurrent_joins_get_distinct_ids_and_tickets_outlive_the_issuer(nodes, member):
    new = await asyncio.gather(*(nodes.start(name, ticket=signed(member)) for name in "abc"))
    assert sorted(node.node_id for node in new) == [2, 3, 4]
    await eventually(lambda: all(voters(node) == (1, 2, 3, 4) for node in new), "all nodes are voters")
    ticket = signed(new[0])
    await new[0].shutdown()
    last = await nodes.start("last", ticket=ticket)
    assert last.node_id == 5
    await wait_until_voter(last)


async def test_wiped_learner_rejoins_with_the_same_command(nodes, member, assert_join_fails, tmp_path):
    """No quorum depended on a learner's data, so it can resync under the same node ID."""
    await member.proposer.propose(KvSet(((b"k", b"v"),)))
    term = member.consensus.driver.raw.term
    ticket = signed(member)
    for name, next_name in ("ab", "bc"):
        async with await nodes.start(name, ticket=ticket, learner=True) as new:
            assert new.node_id == 2
            await nodes.wait_for_progress(name, "learner in a cluster of 1 voters")
            await eventually(lambda new=new: new.kv.get(b"k") is not None, "the write has replicated")
        nodes.copy_key(name, next_name)
        shutil.rmtree(tmp_path / name)
    assert member.consensus.driver.raw.term == term  # The leader that tracked its progress still leads.
    await assert_join_fails("node_id_taken", "already belongs to node 2: omit the node ID", "c", node_id=9)


async def test_join_can_be_retried_after_an_unknown_outcome(nodes, member, monkeypatch):
    """The node keeps its key, because the cluster may already have added it."""
    add_learner = member.consensus.control.add_learner
    conflicts = [ControlPlaneError.InvalidRequest("another node has got that id")]

    async def add_without_confirmation(*arguments) -> None:
        if conflicts:  # The member retries after this error.
            raise conflicts.pop()
        await add_learner(*arguments)
        raise ControlPlaneError.OutcomeUnknown("no majority has answered in time")

    with monkeypatch.context() as patched:
        patched.setattr(member.consensus.control, "add_learner", add_without_confirmation)
        with pytest.raises(JoinError) as raised:
            await nodes.try_join_once("new", ticket=signed(member))
    assert raised.value.code == "unanswered"
    assert (await nodes.start("new", ticket=signed(member))).node_id == 2


async def test_new_node_admits_only_the_cluster_it_joined(nodes, tmp_path):
    """Another cluster with the same secret may connect first while the node's own cluster is down."""
    (tmp_path / "new").mkdir()
    write_joined(tmp_path / "new", Joined(node_id=2, cookie=COOKIE, cluster_id="c0" * 16))
    new = await nodes.start("new")
    assert new.consensus.check_admission(1, STRANGER.endpoint_id, b"another cluster!") == "foreign_cluster"
    assert new.consensus.check_admission(1, STRANGER.endpoint_id, b"\xc0" * 16) is None


def test_configuration_takes_precedence_over_the_joined_file(tmp_path):
    def load(**more):
        return load_config(config_file=None, environment={"ASPEN_DATA_DIR": str(tmp_path), **more}, flags={})

    file = tmp_path / JOINED_FILE
    peer = f"1@{STRANGER.z32}@192.0.2.1:7300"
    write_joined(tmp_path, Joined(node_id=4, cookie=COOKIE, peers=(peer,)))
    loaded = load()
    loaded.validate()
    assert (loaded.config.node_id, loaded.config.cookie, loaded.config.peers) == (4, COOKIE, [peer])
    assert loaded.origin("cluster_secret") == loaded.origin("node_id") == str(file)
    config = load(ASPEN_COOKIE="changed-since-then", ASPEN_INIT="true").config
    assert (config.cookie, config.init) == ("changed-since-then", False)  # A joined node never bootstraps.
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


# --- Rejection --------------------------------------------------------------------------------------


async def test_rejection_states_the_reason(nodes, member, assert_join_fails):
    await assert_join_fails("malformed", "copied all of it", ticket=signed(member)[:-9] + "1")
    await assert_join_fails("malformed", 'a ticket must start with "aspen"', ticket="x" + signed(member))
    await assert_join_fails("forged", "signature is invalid", ticket=ticket_with_forged_expiry(member))
    await assert_join_fails("forged", "is not a member of this cluster", ticket=reissued(member, STRANGER))
    await assert_join_fails("expired", "s ago; request a new one", ticket=reissued(member, STRANGER, -4_000))
    await assert_join_fails("not_yet", "check the clocks", ticket=reissued(member, STRANGER, 3_000))
    await assert_join_fails("node_id_taken", "belongs to another member", node_id=1)
    plain = member.discovery.ticket()
    await assert_join_fails("foreign", "different cluster secret", ticket=plain, cookie=OTHER_COOKIE)
    tampered = replace(parse_ticket(plain), topic=ClusterSecret(OTHER_COOKIE).derive(TOPIC_CONTEXT))
    await assert_join_fails("wrong_cookie", None, ticket=tampered.encode(), cookie=OTHER_COOKIE)

    await (await nodes.bootstrap("other")).shutdown()  # A member of one cluster can't join another.
    with pytest.raises(
        JoinError, match=r"but this node belongs to .*: omit the ticket.* empty data directory"
    ) as caught:
        await nodes.start("other", ticket=signed(member), node_id=1, cookie=COOKIE)
    assert caught.value.code == "foreign"


async def test_join_fails_if_no_member_is_reachable(assert_join_fails, nowhere, monkeypatch):
    monkeypatch.setattr(limits, "NET_DIAL_MS", 100)
    unreachable = Ticket(b"t" * 32, b"c" * 16, (Peer(STRANGER.endpoint_id, (nowhere,)),))
    ticket = unreachable.sign(STRANGER.endpoint_id, STRANGER.sign, int(time.time()), b"n" * 16).encode()
    assert ticket not in await assert_join_fails(
        "unreachable", "no node in the ticket admitted", ticket=ticket
    )


async def test_removal_invalidates_the_node_and_tickets_it_may_have_seen(nodes, member, assert_join_fails):
    two = await nodes.start("two", ticket=signed(member), learner=True)
    await eventually(lambda: two.consensus.roster.members, "it knows the members")
    own_ticket = signed(two)
    seen = signed(member)
    key = two.identity.endpoint_id
    assert key in [node.endpoint_id for node in parse_ticket(seen).ticket.nodes]
    assert [peer.endpoint_id for peer in member.discovery.peers().peers] == [two.identity.z32]
    assert any("membership" in entry.sources for entry in member.address_book.known(key))
    await member.control.remove(2)
    assert not member.discovery.peers().peers
    # A message that was in flight may add an address again, so only those from the membership must be gone.
    assert not any("membership" in entry.sources for entry in member.address_book.known(key))
    await eventually(
        lambda: "removed" in member.status_source.status().refusals,
        "the removed node's reconnection is rejected",
    )
    assert not member.discovery.peers().peers
    assert key not in tracked_peers(member)[0]
    await two.shutdown()

    nodes.copy_key("two", "again")
    await assert_join_fails("removed", "removed from the cluster", "again")
    await assert_join_fails("forged", "not a member of this cluster", ticket=own_ticket)
    await assert_join_fails("forged", "which has since been removed", ticket=seen)
    assert (await nodes.start("new", ticket=signed(member))).node_id == 3  # IDs are never reused.


# --- Unauthenticated clients ------------------------------------------------------------------------


@pytest.fixture
def stranger(member, stack, monkeypatch):
    """Return a function that connects a client that skips local ticket checks, to test the member's."""
    for limit in ("NET_DIAL_MS", "NET_HANDSHAKE_MS"):  # Concurrent handshakes are slow on a busy machine.
        set_limit(monkeypatch, limit, 120_000)

    async def dial():
        key = member.identity.endpoint_id
        new = await stack.enter_async_context(visitor(key, member.quic_address, ALPN, cookie=None))
        new.channel.dial(key)
        new.member_key = key
        return new

    return dial


async def request_join(stranger, ticket: str = "aspensigned"):
    with closing(await stranger.channel.open_stream(stranger.member_key)) as stream:
        await stream.send(encode(JoinRequest(ticket, 0, ())))
        return decode_answer(await stream.receive() or b"")


@pytest.fixture
def strict(monkeypatch):
    monkeypatch.setattr("aspen.node.join_server.JOIN_REFUSED_PER_MINUTE", 1)


async def test_invalid_tickets_are_rate_limited(strict, nodes, member, stranger, assert_join_fails):
    forger = await stranger()
    assert [(await request_join(forger)).code for _ in range(3)] == ["malformed", "malformed", "unavailable"]
    async with aiohttp.request("GET", f"{url_of(member)}/metrics") as page:
        counted = re.findall(r'aspen_join_requests_total{result="(\w+)"} ([1-9]\d*)', await page.text())
    assert dict(counted) == {"malformed": "2", "unavailable": "1"}
    await assert_join_fails("unreachable", "too many invalid tickets")
    assert (await nodes.start("new", ticket=member.discovery.ticket(), cookie=COOKIE)).node_id == 2


async def test_member_validates_tickets_itself(member, stranger):
    forger = await stranger()
    bad = {
        "malformed": "aspensigned234",
        "foreign": reissued(member, STRANGER, cluster_id=b"x" * 16),
        "forged": ticket_with_forged_expiry(member),
        "expired": reissued(member, member.identity, -9_000),
        "not_yet": reissued(member, member.identity, 3_000),
    }
    assert [(await request_join(forger, text)).code for text in bad.values()] == list(bad)
    plain = await request_join(forger, member.discovery.ticket())
    assert "a plain ticket isn't enough to join" in plain.reason


async def test_only_a_members_own_setup_ticket_gives_its_admin_token(nodes, member, stranger):
    member.config = member.config.replace(admin_token="the-admin-token-of-the-issuer")
    other = await nodes.start("other", ticket=signed(member), learner=True)
    await eventually(lambda: other.consensus.roster.member(other.node_id), "the other node is a member")
    own, others = (node.discovery.signed_ticket(3_600, is_setup=True)[0] for node in (member, other))
    assert [node.endpoint_id for node in parse_ticket(own).ticket.nodes] == [member.identity.endpoint_id]
    client = await stranger()
    for ticket in (others, signed(member).replace("aspensigned", "aspensetup")):
        assert (await request_join(client, ticket)).code == "forged"
    assert (await request_join(client, signed(member))).admin_token == ""
    assert (await request_join(client, own)).admin_token == member.config.admin_token


async def test_every_change_of_the_admin_tokens_voids_setup_tickets(member, stranger):
    old, new = "the-admin-token-that-has-leaked", "the-admin-token-that-replaces-it"
    client = await stranger()
    for token, accepted in ((old, []), (new, [old]), (new, [])):
        ticket, _expiry = member.discovery.signed_ticket(3_600, is_setup=True)
        member.config = member.config.replace(admin_token=token, admin_token_accepted=accepted)
        declined = await request_join(client, ticket)
        assert declined.code == "expired"
        assert "aspen cluster ticket --setup" in declined.reason
    assert len(member.consensus.roster.members) == 1


async def test_a_signed_ticket_does_not_fetch_a_later_cluster_secret(member, stranger):
    old, new = member.config.cluster_secret, "the-cluster-secret-after-the-rotation"
    ticket = signed(member)
    client = await stranger()
    reload(member, member.config.replace(cluster_secret=new, cluster_secret_accepted=[old]))
    assert (await request_join(client, ticket)).code == "expired"
    assert len(member.consensus.roster.members) == 1
    assert (await request_join(client, signed(member))).cluster_secret == new


async def test_ticket_clients_are_limited_and_time_out_independently(member, stranger, monkeypatch):
    """One client's timeout doesn't disconnect clients that connected at another time."""
    monkeypatch.setattr("aspen.node.join_server.JOIN_REQUEST_TIMEOUT_MS", 120_000)
    waiting = [await stranger() for _ in range(JOIN_TICKET_CLIENTS - 1)]
    await eventually(lambda: all(client.paths() for client in waiting))
    monkeypatch.setattr("aspen.node.join_server.JOIN_REQUEST_TIMEOUT_MS", 500)
    silent = await stranger()
    await silent.wait_for_refusal("timeout")  # A client that sends no request is disconnected.
    assert all(client.endpoint.is_connected_to(client.member_key) for client in waiting)
    monkeypatch.setattr("aspen.node.join_server.JOIN_REQUEST_TIMEOUT_MS", OUTLASTS_STALL_MS)
    idle_stream = await waiting[0].channel.open_stream(silent.member_key)
    assert "could not handle the request in time" in decode_answer(await soon(idle_stream.receive())).reason
    assert (await request_join(waiting[0])).code == "malformed"
    await eventually(
        lambda: not waiting[0].paths()
    )  # The client got its response but stayed connected too long.
    assert tracked_peers(member)[1] == len(waiting) - 1

    monkeypatch.setattr("aspen.node.join_server.JOIN_REQUEST_TIMEOUT_MS", 120_000)
    for _ in range(2):
        await eventually((await stranger()).paths)
    await (await stranger()).wait_for_refusal("too_many")
    assert member.status_source.status().refusals["too_many"] == 1
    assert not set(member.address_book.peers()) & {client.id for client in waiting}


async def test_repeated_requests_do_not_extend_the_deadline(stranger, monkeypatch):
    monkeypatch.setattr(limits, "JOIN_TIMEOUT_MS", OUTLASTS_STALL_MS)
    client = await stranger()
    answers = []

    async def request_forever() -> None:
        while True:
            answers.append(await request_join(client))

    with pytest.raises((ConnectionError, InputError)):  # The member closed the stream or the connection.
        await soon(request_forever())
    assert len(answers) > 1
    await eventually(lambda: not client.paths())
