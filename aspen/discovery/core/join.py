"""How a new node joins a cluster: tickets, its request, and what the member that is asked decides (core).

A plain ticket (`aspen…`) names the cluster's topic, its id, and some of its nodes with addresses. It contains
no secret: to join with it, a node must know the cluster secret.

A signed ticket (`aspensigned…`) is enough to join, for a day unless its issuer chose another time. A member
has signed it, and every member accepts it while the issuer is a member. The new node dials the nodes in the
ticket by their keys, sends the ticket on that connection, and receives the cluster secret. The ticket doesn't
contain that secret, but must be kept like a password.

Encoding: the prefix, then base32 (RFC 4648 §6, lower case, no padding) of::

    version u8 ‖ topic (32) ‖ cluster id (16) ‖ count of nodes u8 ‖ nodes, by endpoint id
    node:   endpoint id (32) ‖ count of addresses u8 ‖ addresses: length u8 ‖ host ‖ port u16
    signed: … ‖ issued at u64 s ‖ expires at u64 s ‖ nonce (16) ‖ issuer (32) ‖ signature (64)

The new node opens a stream on a connection that has proven both identity keys. It sends one `JoinRequest` and
gets one answer, `Admitted` or `Declined`. It is entitled to join if it has proven the cluster secret in the
handshake (`ALPN_JOIN`), or if it sends a signed ticket (`ALPN_TICKET`). The member answers after the new node
is in the membership as a learner, so a node id belongs to its key before the node uses it. A node that asks
again, after a crash on either side, gets the same answer.
"""

from __future__ import annotations

import base64
import struct
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from io import BytesIO
from itertools import pairwise
from typing import Annotated, Final

import msgspec

from aspen import limits
from aspen.base.files import UNDECODABLE
from aspen.base.z32 import encode_key
from aspen.discovery.core.gossip import KEY_BYTES, SIGNATURE_BYTES, Addresses, Peer, Sign, Verify
from aspen.errors import InputError, TicketError
from aspen.identity import Address

PREFIX: Final = "aspen"
SIGNED_PREFIX: Final = "aspensigned"
TOPIC_BYTES: Final = 32
CLUSTER_ID_BYTES: Final = 16
NONCE_BYTES: Final = 16
_VERSION: Final = 1
_TERM: Final = struct.Struct(">QQ16s32s")
_CONTEXT: Final = b"aspen 2026 signed ticket v1\0"


def _malformed(reason: str) -> TicketError:
    return TicketError("malformed", reason)


@dataclass(frozen=True, slots=True)
class Ticket:
    topic: bytes
    cluster_id: bytes
    nodes: tuple[Peer, ...]

    def encode(self) -> str:
        """Raises `TicketError` if it has too many nodes, or an invalid host."""
        return PREFIX + _base32(self._body())

    def sign(
        self, issuer: bytes, sign: Sign, now_s: int, nonce: bytes, life_s: int = limits.TICKET_LIFE_S
    ) -> SignedTicket:
        """Make a signed ticket that is valid for `life_s` from `now_s`.

        Raises `TicketError` if `life_s` is out of bounds.
        """
        if not limits.TICKET_LIFE_MIN_S <= life_s <= limits.TICKET_LIFE_MAX_S:
            raise _malformed(
                f"a ticket lives {limits.TICKET_LIFE_MIN_S} to {limits.TICKET_LIFE_MAX_S} s, not {life_s}"
            )
        unsigned = SignedTicket(self, now_s, now_s + life_s, nonce, issuer, b"")
        return replace(unsigned, signature=sign(unsigned._signed()))

    def _body(self) -> bytes:
        if not 1 <= len(self.nodes) <= limits.TICKET_NODES:
            raise _malformed(f"a ticket names 1 to {limits.TICKET_NODES} nodes, not {len(self.nodes)}")
        body = bytes((_VERSION,)) + self.topic + self.cluster_id + bytes((len(self.nodes),))
        for node in sorted(self.nodes, key=lambda node: node.endpoint_id):
            addresses = node.addresses[: limits.ADDRESSES_PER_PEER]
            body += node.endpoint_id + bytes((len(addresses),))
            for host, port in addresses:
                octets = host.encode()
                if not 1 <= len(octets) <= limits.HOST_CHARS:
                    raise _malformed(f"not a host: {host!r}")
                body += bytes((len(octets),)) + octets + port.to_bytes(2, "big")
        return body


@dataclass(frozen=True, slots=True)
class SignedTicket:
    """A ticket with which its holder can join until it expires."""

    ticket: Ticket
    issued_at_s: int
    expires_at_s: int
    nonce: bytes
    issuer: bytes
    signature: bytes

    def encode(self) -> str:
        return SIGNED_PREFIX + _base32(self._signed()[len(_CONTEXT) :] + self.signature)

    def check(self, verify: Verify, now_s: int) -> None:
        """Check signature and time. Raises `TicketError` (`forged`, `expired`, `not_yet`).

        Only a member can check that the issuer is one.
        """
        if not verify(self.issuer, self._signed(), self.signature):
            raise TicketError("forged", "the ticket's signature isn't its issuer's")
        if self.expires_at_s - self.issued_at_s > limits.TICKET_LIFE_MAX_S:
            raise TicketError("forged", "the ticket claims a longer life than tickets have")
        if (ago_s := now_s - self.expires_at_s) > limits.TICKET_SKEW_S:
            raise TicketError("expired", f"the ticket expired {ago_s} s ago: ask for a new one")
        if (in_s := self.issued_at_s - now_s) > limits.TICKET_SKEW_S:
            raise TicketError("not_yet", f"the ticket is of {in_s} s from now: compare the machines' clocks")

    def _signed(self) -> bytes:
        term = _TERM.pack(self.issued_at_s, self.expires_at_s, self.nonce, self.issuer)
        return _CONTEXT + self.ticket._body() + term


def parse_ticket(text_untrusted: str) -> Ticket | SignedTicket:
    """Read a ticket of either kind; a signed one is not checked yet. Raises `TicketError` (`malformed`)."""
    text = "".join(text_untrusted.split())
    if len(text) > limits.TICKET_CHARS:
        raise _malformed(f"a ticket has at most {limits.TICKET_CHARS} characters")
    if not text.startswith(PREFIX):
        raise _malformed(f'a ticket begins with "{PREFIX}" or "{SIGNED_PREFIX}"')
    is_signed = text.startswith(SIGNED_PREFIX)
    reader = _Reader(_octets(text.removeprefix(SIGNED_PREFIX if is_signed else PREFIX)))
    ticket = reader.signed_ticket() if is_signed else reader.ticket()
    if rest := reader.read():
        raise _malformed(f"{len(rest)} octets too many behind the ticket")
    return ticket


class _Reader(BytesIO):
    """Parses a ticket's octets. Every error names the field that was being read."""

    def take(self, count: int, what: str) -> bytes:
        taken = self.read(count)
        if len(taken) < count:
            raise _malformed(f"the ticket ends inside {what}: it was cut off, not copied whole")
        return taken

    def ticket(self) -> Ticket:
        version = self.take(1, "its version")[0]
        if version != _VERSION:
            raise _malformed(f"a ticket of version {version}; this program reads version {_VERSION}")
        topic = self.take(TOPIC_BYTES, "the topic")
        cluster_id = self.take(CLUSTER_ID_BYTES, "the cluster id")
        count = self.take(1, "the number of nodes")[0]
        if not 1 <= count <= limits.TICKET_NODES:
            raise _malformed(f"a ticket names 1 to {limits.TICKET_NODES} nodes, not {count}")
        nodes = tuple(self._node() for _ in range(count))
        if any(a.endpoint_id >= b.endpoint_id for a, b in pairwise(nodes)):
            raise _malformed("the ticket's nodes are not in order")
        return Ticket(topic, cluster_id, nodes)

    def signed_ticket(self) -> SignedTicket:
        ticket = self.ticket()
        issued_at_s, expires_at_s, nonce, issuer = _TERM.unpack(self.take(_TERM.size, "the ticket's term"))
        signature = self.take(SIGNATURE_BYTES, "the signature")
        return SignedTicket(ticket, issued_at_s, expires_at_s, nonce, issuer, signature)

    def _node(self) -> Peer:
        endpoint_id = self.take(KEY_BYTES, "an endpoint id")
        count = self.take(1, "the number of addresses")[0]
        if count > limits.ADDRESSES_PER_PEER:
            raise _malformed(f"a node with {count} addresses; at most {limits.ADDRESSES_PER_PEER} are read")
        return Peer(endpoint_id, tuple(self._address() for _ in range(count)))

    def _address(self) -> Address:
        octets = self.take(self.take(1, "an address")[0], "an address")
        port = int.from_bytes(self.take(2, "a port"), "big")
        host = octets.decode() if octets.isascii() else ""
        if not host or not host.isprintable() or " " in host or not port:
            raise _malformed(f"not an address: {octets!r} port {port}")
        return host, port


def _base32(octets: bytes) -> str:
    return base64.b32encode(octets).decode().lower().rstrip("=")


def _octets(text: str) -> bytes:
    padded = text.upper() + "=" * (-len(text) % 8)
    try:
        octets = base64.b32decode(padded)
    except ValueError:
        raise _malformed("the ticket isn't base32: was it copied whole?") from None
    if _base32(octets) != text.lower():
        raise _malformed("the ticket's last character can't be right: was it copied whole?")
    return octets


FINAL_CODES: Final = frozenset(
    {"malformed", "forged", "expired", "not_yet", "foreign", "node_id_taken", "removed", "full"}
)
"""Codes of `Declined` that would be the same from every member. `unavailable` is temporary."""
OUTCOME_UNKNOWN: Final = "outcome_unknown"
"""As `unavailable`, but the new node may have become a member."""


class JoinRequest(msgspec.Struct, frozen=True, array_like=True, tag="join"):
    """A node asks to become a member."""

    ticket: Annotated[str, msgspec.Meta(max_length=limits.TICKET_CHARS)]
    """A signed ticket; empty if the node has proven the cluster secret."""
    node_id: Annotated[int, msgspec.Meta(ge=0, le=limits.RAFT_NODE_ID)]
    """The node id it wants, or 0."""
    addresses: Addresses
    """The addresses of its QUIC endpoint."""
    wants_vote: bool = False
    """Whether it will ask for a vote. Earlier versions don't send this field, and ignore it."""


class JoinMember(msgspec.Struct, frozen=True, array_like=True):
    """A member of the cluster, as the new node needs it for its start."""

    node_id: int
    endpoint_id: bytes
    addresses: tuple[Address, ...]


class Admitted(msgspec.Struct, frozen=True, array_like=True, tag="admitted"):
    """The node is a member now."""

    cluster_id: bytes
    node_id: int
    cookie: str
    """The cluster secret; empty if the node has proven that it knows it."""
    members: tuple[JoinMember, ...]


class Declined(msgspec.Struct, frozen=True, array_like=True, tag="declined"):
    code: str
    reason: str


Answer = Admitted | Declined
_ANSWER: Final[msgspec.msgpack.Decoder[Answer]] = msgspec.msgpack.Decoder(Answer)


def encode(message: JoinRequest | Answer) -> bytes:
    return msgspec.msgpack.encode(message)


def decode_request(frame_untrusted: bytes) -> JoinRequest:
    """Raises `InputError`."""
    try:
        if len(frame_untrusted) > limits.JOIN_FRAME_BYTES:
            raise InputError(f"a request of {len(frame_untrusted)} bytes, over {limits.JOIN_FRAME_BYTES}")
        request = msgspec.msgpack.decode(frame_untrusted, type=JoinRequest)
    except UNDECODABLE as error:
        raise InputError(f"not a request to join: {error}") from None
    if not all(host.isprintable() for host, _ in request.addresses):
        raise InputError("not a request to join: an address has unprintable characters")
    return request


def decode_answer(frame_untrusted: bytes) -> Answer:
    """Raises `InputError`."""
    try:
        return _ANSWER.decode(frame_untrusted)
    except UNDECODABLE as error:
        raise InputError(f"not an answer to a request to join: {error}") from None


def check_term(text_untrusted: str, cluster_id: bytes, verify: Verify, now_s: int) -> SignedTicket:
    """Check all of a ticket that needs no look at the membership. Raises `TicketError`."""
    ticket = parse_ticket(text_untrusted)
    if not isinstance(ticket, SignedTicket):
        raise _malformed("a plain ticket isn't enough to join: this node must know the cluster secret")
    if (its := ticket.ticket.cluster_id.hex()) != (ours := cluster_id.hex()):
        raise TicketError("foreign", f"the ticket is for the cluster {its}, and this is {ours}")
    ticket.check(verify, now_s)
    return ticket


def check_nodes(ticket: SignedTicket, members: Iterable[bytes], has_removed: Callable[[bytes], bool]) -> None:
    """Check that the ticket's issuer is a member, and that no node in it was removed from the cluster: its
    holder may have sent the ticket to that node, which could use it to return. Raises `TicketError`."""
    if ticket.issuer not in members:
        reason = f"the ticket's issuer {encode_key(ticket.issuer)} is no member of this cluster"
        raise TicketError("forged", f"{reason}: ask for a ticket from one that is")
    for node in ticket.ticket.nodes:
        if has_removed(node.endpoint_id):
            reason = f"the ticket names a node that was removed since, {encode_key(node.endpoint_id)}"
            raise TicketError("forged", f"{reason}: ask for a new one")


def free_node_id(taken: Iterable[int]) -> int:
    """The node id after the highest ever used, so that none is used again by accident. If there is none, the
    lowest free one."""
    used = set(taken)
    after = max(used, default=0) + 1
    if after <= limits.RAFT_NODE_ID:
        return after
    return next(node_id for node_id in range(1, len(used) + 2) if node_id not in used)
