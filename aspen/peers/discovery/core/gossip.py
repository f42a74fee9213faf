"""The gossip protocol, by which every node tells the others its addresses. This module is sans-IO.

A cluster has at most 16 members, so each node exchanges messages directly with every node that it can reach.
These nodes are its *peers*.

- Every `GOSSIP_ANNOUNCE_MS`, a node sends a signed announcement to all its peers.
- When two nodes become peers, and every `GOSSIP_OFFER_MS` afterwards, they exchange the IDs of recent
  announcements (`IHave`), and each requests the ones it is missing (`Graft`). This lets nodes that cannot
  reach each other learn about each other through a third node.

A node accepts an announcement only if it belongs to this cluster, is recent, is newer than the author's
previous one, is signed by its author, and does not claim another key's node ID. Replaying an announcement
therefore has no effect, and even a node with the cluster secret cannot impersonate another. Nodes forward
only the announcements that they have accepted.

Two rate limits protect against floods. Each announcement is charged to its author's limit first, and then to
a global limit. A peer that keeps sending invalid announcements is disconnected.

Messages are encoded as MessagePack and tagged with their type. An announcement has this format::

    announcement = MessagePack [body, signature (64)]
    body         = MessagePack [topic (32), endpoint ID (32), node ID, addresses, NAT relay URL or nil,
                                timestamp µs, topology version, topology hash (32), other addresses]

The signature covers a context string and the body. The topic is derived from the cluster secret and
identifies the cluster. The topology version (a log index) and hash summarise the membership as the author
sees it. They let a receiver detect that its own view of the membership is out of date.

The caller supplies time, randomness, signing and the membership. `now_ms` is monotonic. The wall clock, which
can jump, is used only for the timestamps of announcements.
"""

from __future__ import annotations

import re
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from hashlib import blake2b
from typing import Annotated, Final, NamedTuple, Protocol, get_args

import msgspec

from aspen.base import limits
from aspen.base.files import DECODE_ERRORS
from aspen.base.ratelimit import Rate, RateLimiter, keep_latest
from aspen.errors import GossipError
from aspen.identity import EndpointId

# An announcement is rejected if it is older than this.
GOSSIP_MAX_AGE_MS: Final = 120_000

# A node is forgotten if no announcement from it arrives for this long.
GOSSIP_NODE_TTL_MS: Final = 45_000

# An announcement counts as recent for this long after it arrives.
GOSSIP_RECENT_MS: Final = 12_000

# A peer is dropped if it sends nothing for this long.
GOSSIP_PEER_TIMEOUT_MS: Final = 15_000

# One message may list at most this many message IDs.
GOSSIP_IDS: Final = 256


# A node accepts at most this many announcements per minute from one author, and from all authors together.
GOSSIP_AUTHOR_PER_MINUTE: Final = 12
GOSSIP_TOTAL_PER_MINUTE: Final = limits.GOSSIP_PEERS * GOSSIP_AUTHOR_PER_MINUTE
# A peer that sends more invalid announcements per minute than this is disconnected.
GOSSIP_INVALID_PER_MINUTE: Final = 12
# Announcements from at most this many nodes are remembered.
_GOSSIP_KNOWN_PEERS: Final = 4_096
# Once per interval, a node invites a few discovered nodes to become its peers. These are the interval and the
# maximum number of invitations each time.
_GOSSIP_INVITE_INTERVAL_MS: Final = 1_000
_GOSSIP_INVITES_PER_ROUND: Final = 4
# A node that already has peers waits this long before it invites the same contact again.
_GOSSIP_REINVITE_MS: Final = 15_000
# At this interval, a node sends its peers the IDs of recent announcements.
GOSSIP_OFFER_MS: Final = 4_000
# This many message IDs are remembered in order to detect duplicates.
_GOSSIP_SEEN_MESSAGES: Final = 4_096
# At most this many outgoing messages are queued. Beyond that, the oldest are dropped.
_GOSSIP_OUTBOX: Final = 4_096
# The maximum sizes of an announcement and of a whole gossip message.
_GOSSIP_ANNOUNCEMENT_BYTES: Final = 4_096
GOSSIP_MESSAGE_BYTES: Final = 16_384
assert 2 * GOSSIP_TOTAL_PER_MINUTE < _GOSSIP_KNOWN_PEERS  # A flood of new authors must not evict a member.


KEY_BYTES: Final = 32
MESSAGE_ID_BYTES: Final = 16

Key = Annotated[bytes, msgspec.Meta(min_length=KEY_BYTES, max_length=KEY_BYTES)]
MessageId = Annotated[bytes, msgspec.Meta(min_length=MESSAGE_ID_BYTES, max_length=MESSAGE_ID_BYTES)]
Host = Annotated[str, msgspec.Meta(min_length=1, max_length=limits.HOST_CHARS)]
Port = Annotated[int, msgspec.Meta(ge=1, le=65_535)]
Addresses = Annotated[tuple[tuple[Host, Port], ...], msgspec.Meta(max_length=limits.ADDRESSES_PER_PEER)]


class Peer(msgspec.Struct, frozen=True, array_like=True):
    endpoint_id: Key
    addresses: Addresses = ()


class Neighbour(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Asks the receiver to become the sender's peer. `urgent` means that the sender has no peers."""

    peer: Peer
    urgent: bool


class NeighbourReply(msgspec.Struct, frozen=True, array_like=True, tag=4):
    accepted: bool


class Disconnect(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Tells the receiver that it is not, or is no longer, the sender's peer."""


class Gossip(msgspec.Struct, frozen=True, array_like=True, tag=16):
    """Carries one signed announcement."""

    message_id: MessageId
    payload: Annotated[bytes, msgspec.Meta(max_length=_GOSSIP_ANNOUNCEMENT_BYTES)]


class IHave(msgspec.Struct, frozen=True, array_like=True, tag=17):
    """Lists the IDs of announcements that the sender has."""

    message_ids: Annotated[tuple[MessageId, ...], msgspec.Meta(max_length=GOSSIP_IDS)] = ()


class Graft(msgspec.Struct, frozen=True, array_like=True, tag=18):
    """Requests the announcements with these IDs."""

    message_ids: Annotated[tuple[MessageId, ...], msgspec.Meta(max_length=GOSSIP_IDS)]


# The tags 1, 2, 6, 7 and 19 belonged to other messages, and must not be reused.
GossipMessage = Neighbour | NeighbourReply | Disconnect | Gossip | IHave | Graft
# The regular expression inserts an underscore before every capital letter except the first.
KINDS: Final[dict[type[GossipMessage], str]] = {
    kind: re.sub("(?<!^)([A-Z])", r"_\1", kind.__name__).lower() for kind in get_args(GossipMessage)
}
"""The snake_case name of each message type, for metric labels."""

_ENCODER: Final = msgspec.msgpack.Encoder()
_DECODER: Final[msgspec.msgpack.Decoder[GossipMessage]] = msgspec.msgpack.Decoder(GossipMessage)


def encode_message(message: GossipMessage) -> bytes:
    return _ENCODER.encode(message)


def decode_message(data_untrusted: bytes) -> GossipMessage:
    """Parse a gossip message. Raises `GossipError` if it is invalid."""
    if len(data_untrusted) > GOSSIP_MESSAGE_BYTES:
        raise GossipError("size", f"a gossip message of {len(data_untrusted)} bytes is too large")
    try:
        return _DECODER.decode(data_untrusted)
    except DECODE_ERRORS as error:
        raise GossipError("malformed", f"invalid gossip message: {error}") from None


# --- announcements --------------------------------------------------------------------------------

SIGNATURE_BYTES: Final = 64
_SIGNATURE_CONTEXT: Final = b"aspen 2026 gossip announcement v1\0"

Sign = Callable[[bytes], bytes]
Verify = Callable[[bytes, bytes, bytes], bool]
"""Takes an endpoint ID, a message and a signature, and returns True if the signature is valid."""


class Announcement(msgspec.Struct, frozen=True, array_like=True):
    """A node's description of itself: its identity, its addresses and its view of the membership."""

    topic: Key
    endpoint_id: Key
    node_id: Annotated[int, msgspec.Meta(ge=0, le=limits.RAFT_NODE_ID)]
    """The node ID, or 0 if the node is not a member yet."""
    addresses: Addresses
    relay_url: Annotated[str, msgspec.Meta(max_length=limits.RELAY_URL_CHARS)] | None
    timestamp_us: Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
    topology_version: Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
    topology_hash: Key
    other_addresses: Addresses = ()
    """Addresses that peers may dial but, unlike `addresses`, must not publish."""


class _SignedBody(msgspec.Struct, frozen=True, array_like=True):
    body: bytes
    signature: Annotated[bytes, msgspec.Meta(min_length=SIGNATURE_BYTES, max_length=SIGNATURE_BYTES)]


_SIGNED_DECODER: Final = msgspec.msgpack.Decoder(_SignedBody)
_BODY_DECODER: Final = msgspec.msgpack.Decoder(Announcement)


def topology_hash(members: bytes) -> bytes:
    """Return the hash of an encoded membership."""
    return blake2b(members, digest_size=32).digest()


def sign_announcement(announcement: Announcement, sign: Sign) -> bytes:
    """Encode and sign an announcement."""
    body = _ENCODER.encode(announcement)
    return _ENCODER.encode(_SignedBody(body, sign(_SIGNATURE_CONTEXT + body)))


class UnverifiedAnnouncement:
    """A parsed but unverified announcement. Cheap checks can use `claim` before the signature is verified."""

    def __init__(self, payload_untrusted: bytes) -> None:
        """Parse a signed announcement. Raises `GossipError` with the code `malformed`."""
        if len(payload_untrusted) > _GOSSIP_ANNOUNCEMENT_BYTES:
            raise GossipError("malformed", f"an announcement of {len(payload_untrusted)} bytes is too large")
        try:
            self._signed = _SIGNED_DECODER.decode(payload_untrusted)
            self.claim = _BODY_DECODER.decode(self._signed.body)
        except DECODE_ERRORS as error:
            raise GossipError("malformed", f"invalid announcement: {error}") from None

    def check_time(self, now_us: int) -> None:
        """Check the timestamp. Raises `GossipError` with the code `stale` or `future`."""
        age_ms = (now_us - self.claim.timestamp_us) // 1_000
        if age_ms > GOSSIP_MAX_AGE_MS:
            raise GossipError("stale", f"the announcement is {age_ms} ms old")
        if age_ms < -limits.GOSSIP_MAX_SKEW_MS:
            raise GossipError("future", f"the announcement is {-age_ms} ms ahead of this node's clock")

    def verify_signature(self, verify: Verify) -> Announcement:
        """Check the signature and return the announcement. Raises `GossipError` (`signature`)."""
        if not verify(self.claim.endpoint_id, _SIGNATURE_CONTEXT + self._signed.body, self._signed.signature):
            raise GossipError("signature", "the announcement's signature is invalid")
        return self.claim


TOPIC_CONTEXT: Final = "aspen 2026 gossip topic v1"
"""The key derivation context for deriving the topic from the cluster secret."""
_MINUTE_MS: Final = 60_000
_MIN_INTERVAL_MS: Final = _MINUTE_MS // GOSSIP_AUTHOR_PER_MINUTE
"""The minimum interval between announcements, which keeps a node within its peers' rate limit."""


@dataclass(frozen=True, slots=True)
class Topology:
    """A node's view of the membership, as a version that increases with each change and a 32-byte hash."""

    version: int
    digest: bytes


@dataclass(frozen=True, slots=True)
class SelfDescription:
    """The details that a node announces about itself. They are read again for every announcement."""

    node_id: int
    addresses: tuple[tuple[str, int], ...]
    relay_url: str | None
    other_addresses: tuple[tuple[str, int], ...] = ()


class RandomSource(Protocol):
    """A seeded random number generator, such as `random.Random`."""

    def random(self) -> float: ...


@dataclass(frozen=True, slots=True)
class GossipPorts:
    """The values and callbacks through which gossip accesses the rest of the node."""

    own_id: EndpointId
    topics: Callable[[], Sequence[bytes]]
    """Returns the topics that identify this cluster. It is called for every incoming announcement.

    This node announces under the first topic. There are others only during a cluster secret rotation.
    """
    describe: Callable[[], SelfDescription]
    topology: Callable[[], Topology]
    """Returns this node's view of the membership. It must be cheap, because every announcement needs it."""
    sign: Sign
    verify: Verify
    member_key: Callable[[int], EndpointId | None]
    """Returns the key of the member with a given node ID, or None if there is no such member."""
    contacts: Callable[[], Iterable[EndpointId]]
    """Returns the nodes that may be reachable: the members, and all other nodes with a known address."""
    wall_ahead_ms: Callable[[], int] = lambda: 0
    """Returns the offset that converts the monotonic `now_ms` to wall-clock time when added to it."""


@dataclass(frozen=True, slots=True)
class AnnouncementReceived:
    """The event for a new announcement that has been accepted."""

    announcement: Announcement


@dataclass(frozen=True, slots=True)
class MembershipOutdated:
    """The event for an announcement that shows that this node's view of the membership may be outdated.

    The author's membership either has a higher version, or has the same version but a different hash.
    """

    endpoint_id: EndpointId
    version: int


Event = AnnouncementReceived | MembershipOutdated


class KnownNode(NamedTuple):
    """The latest announcement from another node."""

    announcement: Announcement
    at_ms: int
    """When the announcement arrived."""
    payload: bytes
    """The announcement in its original signed encoding."""


def message_id(payload: bytes) -> bytes:
    return blake2b(payload, digest_size=MESSAGE_ID_BYTES).digest()


def per_minute(count: int) -> Rate:
    return Rate(count / 60, count)


class GossipCore:
    """One node's gossip state. After each call, send the messages from `drain` and handle the `events`."""

    def __init__(self, ports: GossipPorts, rng: RandomSource) -> None:
        self._ports = ports
        self._rng = rng
        self._now_ms = 0
        self.peers: dict[EndpointId, int] = {}
        """The current peers, with the time of each one's last message."""
        self.known: dict[EndpointId, KnownNode] = {}
        """The nodes that have announced themselves within `GOSSIP_NODE_TTL_MS`, oldest first."""
        self.refused: Counter[str] = Counter()
        """The number of rejected announcements for each reason."""
        self.refused_at_ms: dict[str, int] = {}
        """The time of the latest rejection for each reason."""
        self.sent: Counter[type[GossipMessage]] = Counter()
        self.received: Counter[type[GossipMessage]] = Counter()
        self._own_payload = b""
        """This node's latest announcement."""
        self._seen_ids: OrderedDict[bytes, None] = OrderedDict()
        """The IDs of received announcements, whether or not they were accepted."""
        self._latest_timestamps_us: OrderedDict[EndpointId, int] = OrderedDict()
        """Each author's latest timestamp. Entries outlive those in `known`, in order to block replays."""
        self._invited_at_ms: dict[EndpointId, int] = {}
        """When each contact was last invited to become a peer."""
        self._outbox: deque[tuple[EndpointId, GossipMessage]] = deque(maxlen=_GOSSIP_OUTBOX)
        self._events: list[Event] = []
        self._author_limiter = RateLimiter(per_minute(GOSSIP_AUTHOR_PER_MINUTE), _GOSSIP_KNOWN_PEERS)
        self._global_limiter = RateLimiter(per_minute(GOSSIP_TOTAL_PER_MINUTE))
        self._invalid_limiter = RateLimiter(per_minute(GOSSIP_INVALID_PER_MINUTE))
        self._next_invite_ms = 0
        self._next_ihave_ms = 0
        self._next_announcement_ms = 0
        self._announced_at_ms = -_MIN_INTERVAL_MS  # This allows the first announcement immediately.
        self._own_timestamp_us = 0

    # --- public interface -------------------------------------------------------------------------

    def receive(self, sender: EndpointId, message: GossipMessage, now_ms: int) -> None:
        """Handle a message from an authenticated node."""
        self._now_ms = now_ms
        self.received[type(message)] += 1
        if sender in self.peers:
            self.peers[sender] = now_ms
        match message:
            case Neighbour(peer):
                if peer.endpoint_id == sender:
                    self._send(sender, NeighbourReply(accepted=True))
                    self._add_peer(sender)
            case NeighbourReply(accepted=True):
                self._add_peer(sender)
            case NeighbourReply() | Disconnect():
                self.peers.pop(sender, None)
            case _ if sender not in self.peers:
                self._send(sender, Disconnect())  # The sender wrongly thinks that we are peers.
            case Gossip(_, payload):
                self._handle_announcement(sender, payload)
            case IHave(identifiers):
                if unseen := tuple(
                    identifier for identifier in identifiers if identifier not in self._seen_ids
                ):
                    self._send(sender, Graft(unseen))
            case Graft(identifiers):
                recent = self._recent_payloads()
                for identifier in identifiers:
                    if identifier in recent:
                        self._send(sender, Gossip(identifier, recent[identifier]))

    def on_unreachable(self, endpoint_id: EndpointId) -> None:
        """Drop a peer whose connection was lost or could not be established."""
        self.peers.pop(endpoint_id, None)

    def tick(self, now_ms: int) -> None:
        """Run the timers. Call this every few hundred milliseconds."""
        self._now_ms = now_ms
        self.peers = {
            peer: last_ms
            for peer, last_ms in self.peers.items()
            if now_ms - last_ms <= GOSSIP_PEER_TIMEOUT_MS
        }
        if now_ms >= self._next_invite_ms:
            self._next_invite_ms = now_ms + _GOSSIP_INVITE_INTERVAL_MS
            self._invite_contacts()
        if now_ms >= self._next_announcement_ms:
            self._announce()
        if now_ms >= self._next_ihave_ms:
            self._next_ihave_ms = now_ms + GOSSIP_OFFER_MS
            self._broadcast(IHave(tuple(self._recent_payloads())))
        since_ms = now_ms - GOSSIP_NODE_TTL_MS
        self.known = {author: node for author, node in self.known.items() if node.at_ms >= since_ms}

    def announce_soon(self) -> None:
        """Announce as soon as the rate limit allows, because this node's details have changed."""
        self._next_announcement_ms = min(self._next_announcement_ms, self._announced_at_ms + _MIN_INTERVAL_MS)

    def drain(self) -> list[tuple[EndpointId, GossipMessage]]:
        """Return the queued messages in order, and clear the queue."""
        messages = list(self._outbox)
        self._outbox.clear()
        return messages

    def events(self) -> list[Event]:
        """Return the events since the previous call."""
        events = self._events
        self._events = []
        return events

    # --- peers ------------------------------------------------------------------------------------

    def _invite_contacts(self) -> None:
        """Invite a few contacts to become peers, starting with those that were invited least recently."""
        retry_ms = _GOSSIP_REINVITE_MS if self.peers else _GOSSIP_INVITE_INTERVAL_MS
        contacts = set(self._ports.contacts()) - self.peers.keys() - {self._ports.own_id}
        never_ms = -_GOSSIP_REINVITE_MS  # This makes a contact that was never invited due immediately.
        self._invited_at_ms = {contact: self._invited_at_ms.get(contact, never_ms) for contact in contacts}
        due = [
            (at_ms, contact)
            for contact, at_ms in self._invited_at_ms.items()
            if self._now_ms - at_ms >= retry_ms
        ]
        count = min(_GOSSIP_INVITES_PER_ROUND, limits.GOSSIP_PEERS - len(self.peers))
        for _, endpoint_id in sorted(due)[:count]:
            self._invited_at_ms[endpoint_id] = self._now_ms
            own_peer = Peer(self._ports.own_id, self._ports.describe().addresses)
            # A version 0.1 node that already has six neighbours accepts only urgent requests.
            self._send(endpoint_id, Neighbour(own_peer, urgent=not self.peers))

    def _add_peer(self, endpoint_id: EndpointId) -> None:
        if endpoint_id not in self.peers and len(self.peers) >= limits.GOSSIP_PEERS:
            self._disconnect(min(self.peers, key=lambda peer: self.peers[peer]))
        self.peers[endpoint_id] = self._now_ms
        self._send(endpoint_id, IHave(tuple(self._recent_payloads())))

    def _disconnect(self, endpoint_id: EndpointId) -> None:
        self.peers.pop(endpoint_id, None)
        self._send(endpoint_id, Disconnect())

    def _send(self, recipient: EndpointId, message: GossipMessage) -> None:
        self.sent[type(message)] += 1
        self._outbox.append((recipient, message))

    def _broadcast(self, message: GossipMessage) -> None:
        for endpoint_id in self.peers:
            self._send(endpoint_id, message)

    # --- announcements ----------------------------------------------------------------------------

    def _announce(self) -> None:
        self._announced_at_ms = self._now_ms
        # Add 10% jitter, so that nodes that started together do not stay synchronised.
        interval_ms = int(limits.GOSSIP_ANNOUNCE_MS * (0.9 + 0.2 * self._rng.random()))
        self._next_announcement_ms = self._now_ms + interval_ms
        description = self._ports.describe()
        topology = self._ports.topology()
        now_us = self._wall_ms * 1_000
        # Timestamps must increase even if the clock moves backwards. There is one exception. If the previous
        # timestamp is too far in the future, the other nodes rejected it, so the new one may be lower.
        was_accepted = self._own_timestamp_us - now_us <= limits.GOSSIP_MAX_SKEW_MS * 1_000
        self._own_timestamp_us = max(now_us, self._own_timestamp_us + 1) if was_accepted else now_us
        announcement = Announcement(
            topic=self._ports.topics()[0],
            endpoint_id=self._ports.own_id,
            node_id=description.node_id,
            addresses=description.addresses,
            relay_url=description.relay_url,
            timestamp_us=self._own_timestamp_us,
            topology_version=topology.version,
            topology_hash=topology.digest,
            other_addresses=description.other_addresses,
        )
        self._own_payload = sign_announcement(announcement, self._ports.sign)
        self._mark_seen(message_id(self._own_payload))
        self._broadcast(Gossip(message_id(self._own_payload), self._own_payload))

    def _recent_payloads(self) -> dict[bytes, bytes]:
        """Return our own announcement and recently received ones by ID, as many as fit in one message.

        Older announcements are omitted because their authors may no longer be running.
        """
        since_ms = self._now_ms - GOSSIP_RECENT_MS
        payloads = [known.payload for known in self.known.values() if known.at_ms >= since_ms]
        payloads.append(self._own_payload)
        return {message_id(payload): payload for payload in payloads[-GOSSIP_IDS:] if payload}

    def _mark_seen(self, identifier: bytes) -> None:
        keep_latest(self._seen_ids, identifier, None, _GOSSIP_SEEN_MESSAGES)

    def _handle_announcement(self, sender: EndpointId, payload: bytes) -> None:
        """Accept or reject an announcement, unless it has been processed before."""
        identifier = message_id(payload)
        if identifier in self._seen_ids:
            return
        self._mark_seen(identifier)
        try:
            announcement = self._validate(payload)
        except GossipError as error:
            self.refused[error.code] += 1
            self.refused_at_ms[error.code] = self._now_ms
            is_invalid = error.code in ("malformed", "signature", "topic")
            # `take` returns a nonzero delay once the sender has exceeded its limit.
            if is_invalid and self._invalid_limiter.take(sender, self._now_ms / 1_000) > 0:
                self._disconnect(sender)
            return
        known = KnownNode(announcement, self._now_ms, payload)
        keep_latest(self.known, announcement.endpoint_id, known, _GOSSIP_KNOWN_PEERS)
        self._events.append(AnnouncementReceived(announcement))
        ours = self._ports.topology()
        their_version = announcement.topology_version
        has_diverged = their_version == ours.version and announcement.topology_hash != ours.digest
        if their_version > ours.version or has_diverged:
            self._events.append(MembershipOutdated(announcement.endpoint_id, their_version))

    def _validate(self, payload: bytes) -> Announcement:
        """Validate an announcement, with the expensive signature check last. Raises `GossipError`."""
        unverified = UnverifiedAnnouncement(payload)
        claim = unverified.claim
        endpoint_id = claim.endpoint_id
        if claim.topic not in self._ports.topics():
            raise GossipError("topic", "the announcement belongs to another cluster")
        if endpoint_id == self._ports.own_id:
            raise GossipError("own", "the announcement is from this node")
        now_us = self._wall_ms * 1_000
        unverified.check_time(now_us)
        latest_us = self._latest_timestamps_us.get(endpoint_id, -1)  # Any timestamp is newer than -1.
        # If the author's previous timestamp is far in the future, our clock has moved back since we accepted
        # it. Comparing with that timestamp would reject every new announcement, so skip the replay check.
        is_latest_plausible = latest_us <= now_us + limits.GOSSIP_MAX_SKEW_MS * 1_000
        if is_latest_plausible and claim.timestamp_us <= latest_us:
            raise GossipError("replayed", "the announcement is not newer than the author's previous one")
        if claim.node_id and self._ports.member_key(claim.node_id) not in (None, endpoint_id):
            raise GossipError("node_id", f"node ID {claim.node_id} belongs to another key")
        self._verify(unverified)
        keep_latest(self._latest_timestamps_us, endpoint_id, claim.timestamp_us, _GOSSIP_KNOWN_PEERS)
        return claim

    @property
    def _wall_ms(self) -> int:
        return self._now_ms + self._ports.wall_ahead_ms()

    def _verify(self, unverified: UnverifiedAnnouncement) -> None:
        """Verify the signature, then charge the per-author and global rate limits. Raises `GossipError`."""
        claim = unverified.verify_signature(self._ports.verify)
        now_s = self._now_ms / 1_000
        author_wait_s = self._author_limiter.take(claim.endpoint_id, now_s)
        if author_wait_s > 0:
            raise GossipError("peer_rate", "the author has exceeded its rate limit for announcements")
        global_wait_s = self._global_limiter.take(None, now_s)  # All authors share the bucket `None`.
        if global_wait_s > 0:
            raise GossipError("rate", "the global rate limit for announcements was exceeded")
