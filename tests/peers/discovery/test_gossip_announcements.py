"""Validation, rate limiting and forwarding of gossip announcements."""

from collections import Counter
from functools import partial
from random import Random
from typing import Any, get_args

import msgspec
import pytest

from aspen.base import limits
from aspen.errors import GossipError
from aspen.peers.discovery.core import gossip
from aspen.peers.discovery.core.gossip import (
    GOSSIP_AUTHOR_PER_MINUTE,
    GOSSIP_INVALID_PER_MINUTE,
    GOSSIP_MAX_AGE_MS,
    GOSSIP_MESSAGE_BYTES,
    GOSSIP_RECENT_MS,
    GOSSIP_TOTAL_PER_MINUTE,
    Disconnect,
    Gossip,
    Graft,
    IHave,
    MembershipOutdated,
    Neighbour,
    Peer,
)
from tests.support.discovery.gossip_world import START_MS, TOPIC, endpoint_id_of, sign_as, verify

OWN = endpoint_id_of(1)
SENDER = endpoint_id_of(2)
AUTHOR = endpoint_id_of(3)
NOW_US = START_MS * 1_000
HOUR_US = 3_600_000_000


def announcement(**changes: Any) -> gossip.Announcement:
    unsigned = gossip.Announcement(TOPIC, AUTHOR, 3, (("10.0.0.3", 7_300),), None, NOW_US, 5, b"h" * 32)
    return msgspec.structs.replace(unsigned, **changes)


class Gossiper:
    """One node with two peers, one of which sends it messages."""

    def __init__(self) -> None:
        self.topics = [TOPIC]
        ports = gossip.GossipPorts(
            own_id=OWN,
            topics=lambda: self.topics,
            describe=lambda: gossip.SelfDescription(1, (("10.0.0.1", 7_300),), None),
            topology=lambda: gossip.Topology(5, b"h" * 32),
            sign=lambda message: sign_as(OWN, message),
            verify=verify,
            member_key=lambda node_id: endpoint_id_of(node_id) if node_id < 10 else None,
            contacts=lambda: (),
        )
        self.core = gossip.GossipCore(ports, Random(1))
        for sender in (SENDER, endpoint_id_of(4)):
            self.core.receive(sender, Neighbour(Peer(sender), urgent=True), START_MS)
        self.core.drain()
        self.core.events()

    def receive_payload(self, payload: bytes, at_ms: int = START_MS) -> list:
        return self.deliver(Gossip(gossip.message_id(payload), payload), at_ms)

    def receive_announcement(self, at_ms: int = START_MS, signer: bytes = b"", **changes: Any) -> list:
        unsigned = announcement(**changes)
        return self.receive_payload(
            gossip.sign_announcement(unsigned, partial(sign_as, signer or unsigned.endpoint_id)), at_ms
        )

    def deliver(self, message: gossip.GossipMessage, at_ms: int = START_MS) -> list:
        """Deliver a peer's message and return the node's replies."""
        self.core.receive(SENDER, message, at_ms)
        return self.core.drain()

    def offers(self, at_ms: int = START_MS) -> set[gossip.Announcement]:
        """Return the announcements that the node offers to a new peer."""
        newcomer = endpoint_id_of(5)
        self.core.receive(newcomer, Neighbour(Peer(newcomer), urgent=True), at_ms)
        for _, message in self.core.drain():
            if isinstance(message, IHave):
                self.core.receive(newcomer, Graft(message.message_ids), at_ms)
        sent = [message for _, message in self.core.drain() if isinstance(message, Gossip)]
        return {gossip.UnverifiedAnnouncement(message.payload).verify_signature(verify) for message in sent}


@pytest.fixture
def gossiper():
    return Gossiper()


def test_messages_are_counted_by_kind(gossiper):
    sent = gossiper.core.sent.copy()
    gossiper.receive_announcement()
    answers = gossiper.deliver(IHave((b"i" * 16,)))
    assert gossiper.core.received == {Neighbour: 2, Gossip: 1, IHave: 1}
    assert gossiper.core.sent - sent == Counter(type(message) for _, message in answers) == {Graft: 1}
    assert set(gossip.KINDS) == set(get_args(gossip.GossipMessage))


def test_accepted_announcement_is_stored_and_forwarded_while_recent(gossiper):
    gossiper.receive_announcement()
    assert gossiper.core.known[AUTHOR].announcement == announcement()
    assert gossip.AnnouncementReceived(announcement()) in gossiper.core.events()
    assert gossiper.offers(START_MS + GOSSIP_RECENT_MS) == {announcement()}
    assert gossiper.offers(START_MS + GOSSIP_RECENT_MS + 1) == set()
    assert AUTHOR in gossiper.core.known


def test_only_unseen_messages_are_requested(gossiper):
    gossiper.receive_payload(b"not an announcement")
    seen = gossip.message_id(b"not an announcement")
    other = b"i" * 16
    assert gossiper.deliver(IHave((seen, other))) == [(SENDER, Graft((other,)))]
    assert gossiper.deliver(IHave((seen,))) == []


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"topic": b"x" * 32}, "topic"),
        ({"endpoint_id": OWN}, "own"),
        ({"timestamp_us": NOW_US - (GOSSIP_MAX_AGE_MS + 1) * 1_000}, "stale"),
        ({"timestamp_us": NOW_US + (limits.GOSSIP_MAX_SKEW_MS + 1) * 1_000}, "future"),
        ({"node_id": 4}, "node_id"),
        ({"signer": SENDER}, "signature"),
    ],
)
def test_rejected_announcement_is_not_forwarded(gossiper, changes, reason):
    gossiper.receive_announcement(**changes)
    assert gossiper.core.refused == {reason: 1}
    assert list(gossiper.core.refused_at_ms) == [reason]
    assert not gossiper.core.known
    assert not gossiper.core.events()
    assert not gossiper.offers()


def test_both_topics_are_accepted_during_secret_rotation():
    node = Gossiper()
    new_topic = b"y" * 32
    node.topics = [TOPIC, new_topic]
    node.receive_announcement(topic=new_topic)
    node.receive_announcement(timestamp_us=NOW_US + 1)
    assert not node.core.refused
    assert node.core.known[AUTHOR].announcement.topic == TOPIC
    node.topics = [new_topic]
    node.receive_announcement(timestamp_us=NOW_US + 2)
    assert node.core.refused == {"topic": 1}


def test_unassigned_ids_are_accepted_and_replays_are_ignored(gossiper):
    gossiper.receive_announcement(timestamp_us=NOW_US + 2, node_id=12)
    gossiper.receive_announcement(endpoint_id=endpoint_id_of(8), node_id=0)
    assert set(gossiper.core.known) == {AUTHOR, endpoint_id_of(8)}
    for older in (NOW_US + 2, NOW_US + 1):
        gossiper.receive_announcement(timestamp_us=older, addresses=(("203.0.113.1", 1),))
    assert gossiper.core.refused == {"replayed": 2}
    assert gossiper.core.known[AUTHOR].announcement.addresses == (("10.0.0.3", 7_300),)


def test_a_flooding_author_drains_its_own_budget_first(gossiper):
    for count in range(3 * GOSSIP_AUTHOR_PER_MINUTE):
        gossiper.receive_announcement(timestamp_us=NOW_US + count)
    assert gossiper.core.refused == {"peer_rate": 2 * GOSSIP_AUTHOR_PER_MINUTE}
    gossiper.receive_announcement(endpoint_id=endpoint_id_of(8), node_id=8)
    assert endpoint_id_of(8) in gossiper.core.known


def test_global_rate_limit_applies_across_authors(gossiper):
    gossiper.receive_announcement()
    for count in range(GOSSIP_TOTAL_PER_MINUTE + 9):
        gossiper.receive_announcement(endpoint_id=endpoint_id_of(100 + count), node_id=0)
    assert gossiper.core.refused == {"rate": 10}
    assert AUTHOR in gossiper.core.known
    gossiper.receive_announcement(START_MS + 1_000, timestamp_us=NOW_US + 1)
    assert gossiper.core.refused == {"rate": 10}


def test_peer_sending_invalid_messages_is_disconnected(gossiper):
    for count in range(GOSSIP_INVALID_PER_MINUTE + 1):
        assert SENDER in gossiper.core.peers
        replies = gossiper.receive_payload(b"not an announcement %d" % count)
    assert SENDER not in gossiper.core.peers
    assert (SENDER, Disconnect()) in replies


def test_newer_or_different_topology_is_detected(gossiper):
    gossiper.receive_announcement(topology_version=4)
    gossiper.receive_announcement(endpoint_id=endpoint_id_of(5), node_id=5)
    assert not [event for event in gossiper.core.events() if isinstance(event, MembershipOutdated)]
    gossiper.receive_announcement(timestamp_us=NOW_US + 1, topology_version=6)
    gossiper.receive_announcement(endpoint_id=endpoint_id_of(6), node_id=6, topology_hash=b"x" * 32)
    behind = [event for event in gossiper.core.events() if isinstance(event, MembershipOutdated)]
    assert behind == [MembershipOutdated(AUTHOR, 6), MembershipOutdated(endpoint_id_of(6), 5)]


def test_forged_request_is_ignored_and_non_peers_are_disconnected(gossiper):
    gossiper.core.receive(endpoint_id_of(7), Neighbour(Peer(endpoint_id_of(8)), urgent=True), START_MS)
    assert endpoint_id_of(8) not in gossiper.core.peers
    assert not gossiper.core.drain()
    gossiper.core.receive(endpoint_id_of(9), IHave((b"i" * 16,)), START_MS)
    assert gossiper.core.drain() == [(endpoint_id_of(9), Disconnect())]


def test_messages_round_trip_and_garbage_is_rejected():
    peer = Peer(AUTHOR, (("node.example", 7_300), ("::1", 1)))
    for message in (Neighbour(peer, urgent=False), Gossip(b"i" * 16, b"payload"), Disconnect()):
        assert gossip.decode_message(gossip.encode_message(message)) == message
    for data in (b"", b"\xc1", b"\x92\x10\x00", bytes(10), b"x" * (GOSSIP_MESSAGE_BYTES + 1)):
        with pytest.raises(GossipError):
            gossip.decode_message(data)
