"""Gossip: every node tells every other one where it is (core).

A cluster has at most 16 members, so a node exchanges messages directly with all nodes that it reaches. These
are its *peers*.

- A node sends its signed announcement to all peers every `GOSSIP_ANNOUNCE_MS`.
- When two nodes become peers, and every `GOSSIP_OFFER_MS` from then on, each sends the other the ids of the
  announcements that it got lately (`IHave`). The other asks for those that it hasn't seen (`Graft`). So nodes
  that can't reach each other still learn of each other, from a third one.

A node accepts an announcement if it is of this cluster, recent, newer than the author's last one, signed by
its author, and if its node id doesn't belong to another key. So a replayed announcement changes nothing, and
a node that knows the cluster secret can speak for itself only. Nodes pass on only what they accept.

Two limits stop a flood: one for each author, charged first, and one for all authors together. A peer that
sends invalid announcements is disconnected.

Messages are MessagePack, tagged by kind. In an *announcement* a node tells the cluster about itself::

    announcement = MessagePack [body, signature (64)]
    body         = MessagePack [topic (32), endpoint id (32), node id, addresses, relay URL or nil,
                                timestamp µs, topology version, topology hash (32)]

The signature covers a context string and the body. The topic is derived from the cluster secret and
identifies the cluster. The topology is the version (a log index) and hash of the membership that the author
knows; a node that knows an older one is behind.

Version 0.1 maintains an overlay network (HyParView) with six neighbours a node, and sends announcements along
trees (Plumtree). Such a node takes this one for a neighbour: it answers the same `Neighbour`, `IHave` and
`Graft`. This version answers `Join` too, and ignores the rest.

Time, randomness, signatures and the membership are arguments. `now_ms` never jumps. The wall clock, which
may, only dates announcements.
"""

from __future__ import annotations

import re
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from hashlib import blake2b
from typing import Annotated, Final, NamedTuple, Protocol, get_args

import msgspec

from aspen import limits
from aspen.base.files import UNDECODABLE
from aspen.base.ratelimit import Rate, RateLimiter, keep_latest
from aspen.errors import GossipError
from aspen.identity import EndpointId

KEY_BYTES: Final = 32
MESSAGE_ID_BYTES: Final = 16

Key = Annotated[bytes, msgspec.Meta(min_length=KEY_BYTES, max_length=KEY_BYTES)]
MessageId = Annotated[bytes, msgspec.Meta(min_length=MESSAGE_ID_BYTES, max_length=MESSAGE_ID_BYTES)]
Host = Annotated[str, msgspec.Meta(min_length=1, max_length=limits.HOST_CHARS)]
Port = Annotated[int, msgspec.Meta(ge=1, le=65_535)]
Addresses = Annotated[tuple[tuple[Host, Port], ...], msgspec.Meta(max_length=limits.ADDRESSES_PER_PEER)]
Hops = Annotated[int, msgspec.Meta(ge=0, le=255)]


class Peer(msgspec.Struct, frozen=True, array_like=True):
    endpoint_id: Key
    addresses: Addresses = ()


Peers = Annotated[tuple[Peer, ...], msgspec.Meta(max_length=limits.GOSSIP_SHUFFLED)]


class Join(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Asks the receiver to exchange messages with the sender."""

    peer: Peer


class ForwardJoin(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Version 0.1 only: passed on at random; the last receiver becomes a neighbour of `peer`."""

    peer: Peer
    hops_left: Hops


class Neighbour(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """As `Join`. A node of version 0.1 may refuse it unless it is urgent: from a node without neighbours."""

    peer: Peer
    urgent: bool


class NeighbourReply(msgspec.Struct, frozen=True, array_like=True, tag=4):
    accepted: bool


class Disconnect(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """The sender doesn't exchange messages with the receiver, or no longer."""


class Shuffle(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """Version 0.1 only: some of the nodes that `origin` knows, in exchange for some that the receiver
    knows."""

    origin: Peer
    hops_left: Hops
    peers: Peers


class ShuffleReply(msgspec.Struct, frozen=True, array_like=True, tag=7):
    peers: Peers


class Gossip(msgspec.Struct, frozen=True, array_like=True, tag=16):
    message_id: MessageId
    payload: Annotated[bytes, msgspec.Meta(max_length=limits.GOSSIP_ANNOUNCEMENT_BYTES)]


class IHave(msgspec.Struct, frozen=True, array_like=True, tag=17):
    """Ids of announcements that the sender has."""

    message_ids: Annotated[tuple[MessageId, ...], msgspec.Meta(max_length=limits.GOSSIP_IDS)] = ()


class Graft(msgspec.Struct, frozen=True, array_like=True, tag=18):
    message_ids: Annotated[tuple[MessageId, ...], msgspec.Meta(max_length=limits.GOSSIP_IDS)]


class Prune(msgspec.Struct, frozen=True, array_like=True, tag=19):
    """Version 0.1 only: asks for ids instead of announcements."""


_Ignored = ForwardJoin | Shuffle | ShuffleReply | Prune
GossipMessage = Join | Neighbour | NeighbourReply | Disconnect | Gossip | IHave | Graft | _Ignored
KINDS: Final[dict[type[GossipMessage], str]] = {
    kind: re.sub("(?<!^)([A-Z])", r"_\1", kind.__name__).lower() for kind in get_args(GossipMessage)
}
"""Their names in the metrics."""

_ENCODER: Final = msgspec.msgpack.Encoder()
_DECODER: Final[msgspec.msgpack.Decoder[GossipMessage]] = msgspec.msgpack.Decoder(GossipMessage)


def encode_message(message: GossipMessage) -> bytes:
    return _ENCODER.encode(message)


def decode_message(data_untrusted: bytes) -> GossipMessage:
    """Raises `GossipError`."""
    if len(data_untrusted) > limits.GOSSIP_MESSAGE_BYTES:
        raise GossipError("size", f"a gossip message of {len(data_untrusted)} bytes")
    try:
        return _DECODER.decode(data_untrusted)
    except UNDECODABLE as error:
        raise GossipError("malformed", f"not a gossip message: {error}") from None


# --- announcements --------------------------------------------------------------------------------

SIGNATURE_BYTES: Final = 64
_SIGNED: Final = b"aspen 2026 gossip announcement v1\0"

Sign = Callable[[bytes], bytes]
Verify = Callable[[bytes, bytes, bytes], bool]
"""(endpoint id, message, signature) → whether the signature is valid."""


class Announcement(msgspec.Struct, frozen=True, array_like=True):
    """What a node tells about itself."""

    topic: Key
    endpoint_id: Key
    node_id: Annotated[int, msgspec.Meta(ge=0, le=limits.RAFT_NODE_ID)]
    """0 if the node isn't a member yet."""
    addresses: Addresses
    relay_url: Annotated[str, msgspec.Meta(max_length=limits.RELAY_URL_CHARS)] | None
    timestamp_us: Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
    topology_version: Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
    topology_hash: Key


class _Signed(msgspec.Struct, frozen=True, array_like=True):
    body: bytes
    signature: Annotated[bytes, msgspec.Meta(min_length=SIGNATURE_BYTES, max_length=SIGNATURE_BYTES)]


_SIGNED_DECODER: Final = msgspec.msgpack.Decoder(_Signed)
_BODY_DECODER: Final = msgspec.msgpack.Decoder(Announcement)


def topology_hash(members: bytes) -> bytes:
    """The hash of a membership in its encoded form."""
    return blake2b(members, digest_size=32).digest()


def seal(announcement: Announcement, sign: Sign) -> bytes:
    body = _ENCODER.encode(announcement)
    return _ENCODER.encode(_Signed(body, sign(_SIGNED + body)))


class Sealed:
    """An announcement that was parsed and not verified yet. Its `claim` allows cheap checks first."""

    def __init__(self, payload_untrusted: bytes) -> None:
        """Raises `GossipError` (`malformed`)."""
        if len(payload_untrusted) > limits.GOSSIP_ANNOUNCEMENT_BYTES:
            raise GossipError("malformed", f"an announcement of {len(payload_untrusted)} bytes")
        try:
            self._signed = _SIGNED_DECODER.decode(payload_untrusted)
            self.claim = _BODY_DECODER.decode(self._signed.body)
        except UNDECODABLE as error:
            raise GossipError("malformed", f"not an announcement: {error}") from None

    def check_time(self, now_us: int) -> None:
        """Raises `GossipError` (`stale` or `future`)."""
        age_ms = (now_us - self.claim.timestamp_us) // 1_000
        if age_ms > limits.GOSSIP_PAST_MS:
            raise GossipError("stale", f"an announcement {age_ms} ms old")
        if age_ms < -limits.GOSSIP_FUTURE_MS:
            raise GossipError("future", f"an announcement {-age_ms} ms ahead of this node's clock")

    def open(self, verify: Verify) -> Announcement:
        """Raises `GossipError` (`signature`)."""
        if not verify(self.claim.endpoint_id, _SIGNED + self._signed.body, self._signed.signature):
            raise GossipError("signature", "an announcement that its author has not signed")
        return self.claim


TOPIC_CONTEXT: Final = "aspen 2026 gossip topic v1"
"""The context string that derives the topic from the cluster secret."""
_MINUTE_MS: Final = 60_000
_PACE_MS: Final = _MINUTE_MS // limits.GOSSIP_PEER_A_MINUTE
"""The shortest time between two announcements: others accept no more."""


@dataclass(frozen=True, slots=True)
class Topology:
    """The membership a node knows: a version that grows with each change, and its hash (32 bytes)."""

    version: int
    digest: bytes


@dataclass(frozen=True, slots=True)
class SelfDescription:
    """What a node announces of itself. Read again for every announcement."""

    node_id: int
    addresses: tuple[tuple[str, int], ...]
    relay_url: str | None


class RandomSource(Protocol):
    """A seeded generator, as `random.Random` is one."""

    def random(self) -> float: ...


@dataclass(frozen=True, slots=True)
class GossipPorts:
    """What gossip needs from the node."""

    own_id: EndpointId
    topics: Callable[[], Sequence[bytes]]
    """This cluster's topics. This node announces under the first; there are others while the cluster secret
    is being changed. Called for every announcement that arrives."""
    describe: Callable[[], SelfDescription]
    topology: Callable[[], Topology]
    """Called for every announcement that arrives, so it must be cheap."""
    sign: Sign
    verify: Verify
    bound_to: Callable[[int], EndpointId | None]
    """The key that a node id belongs to in the membership, if it is known."""
    contacts: Callable[[], Iterable[EndpointId]]
    """Nodes that may be reachable: members, and all others whose address is known."""
    wall_ahead_ms: Callable[[], int] = lambda: 0
    """Wall-clock time minus `now_ms`."""


@dataclass(frozen=True, slots=True)
class Heard:
    announcement: Announcement


@dataclass(frozen=True, slots=True)
class Behind:
    """Another node knows a newer membership, or another one of the same version."""

    endpoint_id: EndpointId
    version: int


Event = Heard | Behind


class KnownNode(NamedTuple):
    """The newest announcement of another node."""

    announcement: Announcement
    at_ms: int
    """When it arrived."""
    payload: bytes
    """As its author signed it."""


def message_id(payload: bytes) -> bytes:
    return blake2b(payload, digest_size=MESSAGE_ID_BYTES).digest()


def a_minute(count: int) -> Rate:
    return Rate(count / 60, count)


class GossipCore:
    """One node's gossip. Send what `drain` returns, and handle `events`, after each call."""

    def __init__(self, ports: GossipPorts, rng: RandomSource) -> None:
        self._ports = ports
        self._rng = rng
        self._now_ms = 0
        self.peers: dict[EndpointId, int] = {}
        """Nodes that this one exchanges messages with → when each sent its last."""
        self.known: dict[EndpointId, KnownNode] = {}
        """Nodes whose announcement arrived within `GOSSIP_KNOWN_MS`, the latest last."""
        self.refused: Counter[str] = Counter()
        """Refused announcements by reason."""
        self.sent: Counter[type[GossipMessage]] = Counter()
        self.received: Counter[type[GossipMessage]] = Counter()
        self._own = b""
        """This node's last announcement."""
        self._seen: OrderedDict[bytes, None] = OrderedDict()
        """Ids of announcements that arrived, accepted or not."""
        self._latest_us: OrderedDict[EndpointId, int] = OrderedDict()
        """Each author's last timestamp. Kept longer than `known`, so that no old announcement is accepted."""
        self._asked: dict[EndpointId, int] = {}
        """Contacts → when this node asked them to be peers."""
        self._outbox: deque[tuple[EndpointId, GossipMessage]] = deque(maxlen=limits.GOSSIP_OUTBOX)
        self._events: list[Event] = []
        self._authors = RateLimiter(a_minute(limits.GOSSIP_PEER_A_MINUTE), limits.GOSSIP_KNOWN_PEERS)
        self._all = RateLimiter(a_minute(limits.GOSSIP_ALL_A_MINUTE))
        self._invalid = RateLimiter(a_minute(limits.GOSSIP_INVALID_A_MINUTE))
        self._next_ask_ms = self._next_offer_ms = self._next_announcement_ms = 0
        self._announced_at_ms = -_PACE_MS
        self._last_us = 0

    # --- from outside -----------------------------------------------------------------------------

    def receive(self, sender: EndpointId, message: GossipMessage, now_ms: int) -> None:
        """Handle a message from an authenticated node."""
        self._now_ms = now_ms
        self.received[type(message)] += 1
        if sender in self.peers:
            self.peers[sender] = now_ms
        match message:
            case Join(peer) | Neighbour(peer):
                if peer.endpoint_id == sender:
                    self._send(sender, NeighbourReply(True))
                    self._add_peer(sender)
            case NeighbourReply(True):
                self._add_peer(sender)
            case NeighbourReply() | Disconnect():
                self.peers.pop(sender, None)
            case _ if sender not in self.peers:
                self._send(sender, Disconnect())  # it takes this node for a peer, and has to ask again
            case Gossip(_, payload):
                self._take(sender, payload)
            case IHave(identifiers):
                if unseen := tuple(identifier for identifier in identifiers if identifier not in self._seen):
                    self._send(sender, Graft(unseen))
            case Graft(identifiers):
                recent = self._recent()
                for identifier in identifiers:
                    if identifier in recent:
                        self._send(sender, Gossip(identifier, recent[identifier]))

    def unreachable(self, endpoint_id: EndpointId) -> None:
        """The connection to a node is lost, or it can't be dialled."""
        self.peers.pop(endpoint_id, None)

    def tick(self, now_ms: int) -> None:
        """Call every few hundred milliseconds."""
        self._now_ms = now_ms
        self.peers = {each: at for each, at in self.peers.items() if now_ms - at <= limits.GOSSIP_SILENT_MS}
        if now_ms >= self._next_ask_ms:
            self._next_ask_ms = now_ms + limits.GOSSIP_ASK_MS
            self._ask_contacts()
        if now_ms >= self._next_announcement_ms:
            self._announce()
        if now_ms >= self._next_offer_ms:
            self._next_offer_ms = now_ms + limits.GOSSIP_OFFER_MS
            self._send_all(IHave(tuple(self._recent())))
        since_ms = now_ms - limits.GOSSIP_KNOWN_MS
        self.known = {each: known for each, known in self.known.items() if known.at_ms >= since_ms}

    def announce_soon(self) -> None:
        """Something about this node has changed."""
        self._next_announcement_ms = min(self._next_announcement_ms, self._announced_at_ms + _PACE_MS)

    def drain(self) -> list[tuple[EndpointId, GossipMessage]]:
        """The messages to send, in order."""
        messages = list(self._outbox)
        self._outbox.clear()
        return messages

    def events(self) -> list[Event]:
        """What has happened since the last call."""
        events, self._events = self._events, []
        return events

    # --- peers ------------------------------------------------------------------------------------

    def _ask_contacts(self) -> None:
        """Ask some contacts to be peers, first those that were asked longest ago."""
        again_ms = limits.GOSSIP_ASK_AGAIN_MS if self.peers else limits.GOSSIP_ASK_MS
        contacts = set(self._ports.contacts()) - self.peers.keys() - {self._ports.own_id}
        self._asked = {each: self._asked.get(each, -limits.GOSSIP_ASK_AGAIN_MS) for each in contacts}
        due = [(at_ms, each) for each, at_ms in self._asked.items() if self._now_ms - at_ms >= again_ms]
        for _, endpoint_id in sorted(due)[: min(limits.GOSSIP_ASKED, limits.GOSSIP_PEERS - len(self.peers))]:
            self._asked[endpoint_id] = self._now_ms
            own = Peer(self._ports.own_id, self._ports.describe().addresses)
            # A node of version 0.1 refuses if it has six neighbours, unless this node has none.
            self._send(endpoint_id, Neighbour(own, urgent=not self.peers))

    def _add_peer(self, endpoint_id: EndpointId) -> None:
        if endpoint_id not in self.peers and len(self.peers) >= limits.GOSSIP_PEERS:
            self._disconnect(min(self.peers, key=lambda each: self.peers[each]))
        self.peers[endpoint_id] = self._now_ms
        self._send(endpoint_id, IHave(tuple(self._recent())))

    def _disconnect(self, endpoint_id: EndpointId) -> None:
        self.peers.pop(endpoint_id, None)
        self._send(endpoint_id, Disconnect())

    def _send(self, to: EndpointId, message: GossipMessage) -> None:
        self.sent[type(message)] += 1
        self._outbox.append((to, message))

    def _send_all(self, message: GossipMessage) -> None:
        for endpoint_id in self.peers:
            self._send(endpoint_id, message)

    # --- announcements ----------------------------------------------------------------------------

    def _announce(self) -> None:
        self._announced_at_ms = self._now_ms
        # Up to a tenth sooner or later, so that nodes started together don't stay in step.
        pause_ms = int(limits.GOSSIP_ANNOUNCE_MS * (0.9 + 0.2 * self._rng.random()))
        self._next_announcement_ms = self._now_ms + pause_ms
        described, topology = self._ports.describe(), self._ports.topology()
        now_us = self._wall_ms * 1_000
        # Timestamps must grow, even if the clock was set back. If it was so far ahead that no node accepted
        # its announcements, they needn't.
        was_accepted = self._last_us - now_us <= limits.GOSSIP_FUTURE_MS * 1_000
        self._last_us = max(now_us, self._last_us + 1) if was_accepted else now_us
        announcement = Announcement(
            topic=self._ports.topics()[0],
            endpoint_id=self._ports.own_id,
            node_id=described.node_id,
            addresses=described.addresses,
            relay_url=described.relay_url,
            timestamp_us=self._last_us,
            topology_version=topology.version,
            topology_hash=topology.digest,
        )
        self._own = seal(announcement, self._ports.sign)
        self._see(message_id(self._own))
        self._send_all(Gossip(message_id(self._own), self._own))

    def _recent(self) -> dict[bytes, bytes]:
        """By id, this node's announcement and those that arrived lately, at most as many as fit a message.

        Older ones may be of nodes that are gone.
        """
        since_ms = self._now_ms - limits.GOSSIP_RECENT_MS
        payloads = [known.payload for known in self.known.values() if known.at_ms >= since_ms]
        payloads.append(self._own)
        return {message_id(payload): payload for payload in payloads[-limits.GOSSIP_IDS :] if payload}

    def _see(self, identifier: bytes) -> None:
        keep_latest(self._seen, identifier, None, limits.GOSSIP_SEEN_MESSAGES)

    def _take(self, sender: EndpointId, payload: bytes) -> None:
        """Accept or refuse an announcement, once."""
        identifier = message_id(payload)
        if identifier in self._seen:
            return
        self._see(identifier)
        try:
            announcement = self._check(payload)
        except GossipError as error:
            self.refused[error.code] += 1
            is_invalid = error.code in ("malformed", "signature", "topic")
            if is_invalid and self._invalid.take(sender, self._now_ms / 1_000):
                self._disconnect(sender)
            return
        known = KnownNode(announcement, self._now_ms, payload)
        keep_latest(self.known, announcement.endpoint_id, known, limits.GOSSIP_KNOWN_PEERS)
        self._events.append(Heard(announcement))
        ours, theirs = self._ports.topology(), announcement.topology_version
        if theirs > ours.version or (theirs == ours.version and announcement.topology_hash != ours.digest):
            self._events.append(Behind(announcement.endpoint_id, theirs))

    def _check(self, payload: bytes) -> Announcement:
        """Do the cheap checks first: verifying a signature costs most. Raises `GossipError`."""
        sealed = Sealed(payload)
        claim = sealed.claim
        endpoint_id = claim.endpoint_id
        if claim.topic not in self._ports.topics():
            raise GossipError("topic", "an announcement of another cluster")
        if endpoint_id == self._ports.own_id:
            raise GossipError("own", "an announcement of this node's own")
        now_us = self._wall_ms * 1_000
        sealed.check_time(now_us)
        latest_us = self._latest_us.get(endpoint_id, -1)
        # A last timestamp in the future was accepted before this clock went back, and counts no more.
        if claim.timestamp_us <= latest_us <= now_us + limits.GOSSIP_FUTURE_MS * 1_000:
            raise GossipError("replayed", "an announcement no newer than the last")
        if claim.node_id and self._ports.bound_to(claim.node_id) not in (None, endpoint_id):
            raise GossipError("node_id", f"node id {claim.node_id} belongs to another key")
        self._verify(sealed)
        keep_latest(self._latest_us, endpoint_id, claim.timestamp_us, limits.GOSSIP_KNOWN_PEERS)
        return claim

    @property
    def _wall_ms(self) -> int:
        return self._now_ms + self._ports.wall_ahead_ms()

    def _verify(self, sealed: Sealed) -> None:
        """Verify the signature, and charge the author's limit and then that of all. Raises `GossipError`."""
        claim = sealed.open(self._ports.verify)
        if self._authors.take(claim.endpoint_id, self._now_ms / 1_000):
            raise GossipError("peer_rate", "a node announces itself too often")
        if self._all.take(None, self._now_ms / 1_000):
            raise GossipError("rate", "too many announcements in all")
