"""Tickets, and the messages and checks with which a new node joins a cluster. This module is sans-IO.

A plain ticket (`aspen…`) contains the cluster's ID, its gossip topic (a value derived from the cluster
secret) and the addresses of some of its nodes. The ticket is not secret, because a node also needs the
cluster secret in order to join.

A signed ticket (`aspensigned…`) is sufficient to join. It is valid for one day by default, and every member
accepts it as long as its issuer is still a member and the secret is the same. The new node dials the nodes in
the ticket by their keys, presents the ticket and receives the cluster secret. The ticket does not contain the
secret, but must be protected like a password.

A setup ticket (`aspensetup…`) is a signed ticket whose holder also receives the admin token. Its signature
has its own context, so changing a ticket's prefix doesn't change its kind. It lists only its issuer, and no
other member accepts it. Otherwise, any member could obtain the others' tokens by signing a ticket. Its
nonce is derived from the issuer's admin tokens (`setup_nonce`), so any change of those voids it.

A ticket is encoded as its prefix, followed by the base32 encoding (RFC 4648 §6, lower case, unpadded) of::

    version u8 ‖ topic (32) ‖ cluster ID (16) ‖ node count u8 ‖ nodes, sorted by endpoint ID
    node:   endpoint ID (32) ‖ address count u8 ‖ addresses: length u8 ‖ host ‖ port u16
    signed: … ‖ issued at u64 s ‖ expires at u64 s ‖ nonce (16) ‖ issuer (32) ‖ signature (64)

To join, the new node opens a stream on a connection on which both identity keys have been verified. It sends
one `JoinRequest` and receives either `Admitted` or `Declined`. It may join if it proved the cluster secret in
the handshake (`ALPN_JOIN`) or if it presents a signed ticket (`ALPN_TICKET`).

The member responds only after it has added the new node as a learner. The node ID is thus bound to the new
node's key before the node starts using the ID. The request is idempotent: a retry after a crash on either
side gets the same response.
"""

from __future__ import annotations

import base64
import hashlib
import struct
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from io import BytesIO
from itertools import pairwise
from typing import Annotated, Any, Final

import msgspec

from aspen.base import limits
from aspen.base.files import DECODE_ERRORS
from aspen.base.z32 import encode_key
from aspen.errors import InputError, TicketError
from aspen.identity import Address
from aspen.peers.discovery.core.gossip import KEY_BYTES, SIGNATURE_BYTES, Addresses, Peer, Sign, Verify

# This much clock skew is tolerated when a ticket's validity period is checked.
TICKET_SKEW_S: Final = 300

PREFIX: Final = "aspen"
SIGNED_PREFIX: Final = "aspensigned"
SETUP_PREFIX: Final = "aspensetup"
TOPIC_BYTES: Final = 32
CLUSTER_ID_BYTES: Final = 16
NONCE_BYTES: Final = 16
_VERSION: Final = 1
_VALIDITY: Final = struct.Struct(">QQ16s32s")  # issue time, expiry time, nonce, issuer
_SIGNATURE_CONTEXT: Final = b"aspen 2026 signed ticket v1\0"
_SETUP_SIGNATURE_CONTEXT: Final = b"aspen 2027 setup ticket v1\0"
_SETUP_NONCE_CONTEXT: Final = b"aspen 2027 setup ticket nonce v1\0"

# The maximum size of a join request or response.
JOIN_FRAME_BYTES: Final = 65_536


def _malformed(reason: str) -> TicketError:
    return TicketError("malformed", reason)


@dataclass(frozen=True, slots=True)
class Ticket:
    topic: bytes
    cluster_id: bytes
    nodes: tuple[Peer, ...]

    def encode(self) -> str:
        """Return the ticket as text. Raises `TicketError` if it has too many nodes or an invalid host."""
        return PREFIX + _encode_base32(self._body())

    def trimmed(self) -> Ticket:
        """Drop each node's last addresses, as far as the signed ticket must to fit in `TICKET_CHARS`."""
        signature = bytes(_VALIDITY.size + SIGNATURE_BYTES)
        for count in range(limits.ADDRESSES_PER_PEER, 0, -1):
            nodes = tuple(Peer(node.endpoint_id, node.addresses[:count]) for node in self.nodes)
            ticket = replace(self, nodes=nodes)
            if len(SIGNED_PREFIX + _encode_base32(ticket._body() + signature)) <= limits.TICKET_CHARS:
                break
        return ticket

    def sign(
        self,
        issuer: bytes,
        sign: Sign,
        now_s: int,
        nonce: bytes,
        life_s: int = limits.TICKET_LIFETIME_S,
        *,
        is_setup: bool = False,
    ) -> SignedTicket:
        """Return a signed ticket that is valid for `life_s` seconds from `now_s`.

        Raises `TicketError` if `life_s` is out of range.
        """
        if not limits.TICKET_LIFETIME_MIN_S <= life_s <= limits.TICKET_LIFETIME_MAX_S:
            raise _malformed(
                f"a ticket's lifetime must be {limits.TICKET_LIFETIME_MIN_S} "
                f"to {limits.TICKET_LIFETIME_MAX_S} s, "
                f"not {life_s}"
            )
        unsigned = SignedTicket(
            ticket=self,
            issued_at_s=now_s,
            expires_at_s=now_s + life_s,
            nonce=nonce,
            issuer=issuer,
            signature=b"",
            is_setup=is_setup,
        )
        return replace(unsigned, signature=sign(unsigned._signed_data()))

    def _body(self) -> bytes:
        if not 1 <= len(self.nodes) <= limits.TICKET_NODES:
            raise _malformed(f"a ticket must list 1 to {limits.TICKET_NODES} nodes, not {len(self.nodes)}")
        body = bytes((_VERSION,)) + self.topic + self.cluster_id + bytes((len(self.nodes),))
        for node in sorted(self.nodes, key=lambda node: node.endpoint_id):
            addresses = node.addresses[: limits.ADDRESSES_PER_PEER]
            body += node.endpoint_id + bytes((len(addresses),))
            for host, port in addresses:
                octets = host.encode()
                if not 1 <= len(octets) <= limits.HOST_CHARS:
                    raise _malformed(f"invalid host: {host!r}")
                body += bytes((len(octets),)) + octets + port.to_bytes(2, "big")
        return body


@dataclass(frozen=True, slots=True)
class SignedTicket:
    """A ticket that allows its holder to join without the cluster secret until it expires."""

    ticket: Ticket
    issued_at_s: int
    expires_at_s: int
    nonce: bytes
    issuer: bytes
    signature: bytes
    is_setup: bool = False

    def encode(self) -> str:
        prefix = SETUP_PREFIX if self.is_setup else SIGNED_PREFIX
        return prefix + _encode_base32(self._body() + self.signature)

    def check(self, verify: Verify, now_s: int) -> None:
        """Verify the signature and validity period. Raises `TicketError` (`forged`, `expired` or `not_yet`).

        This does not check that the issuer is a member; see `check_ticket_members`.
        """
        if not verify(self.issuer, self._signed_data(), self.signature):
            raise TicketError("forged", "the ticket's signature is invalid")
        if self.expires_at_s - self.issued_at_s > limits.TICKET_LIFETIME_MAX_S:
            raise TicketError("forged", "the ticket's lifetime exceeds the maximum")
        if (expired_for_s := now_s - self.expires_at_s) > TICKET_SKEW_S:
            raise TicketError("expired", f"the ticket expired {expired_for_s} s ago; request a new one")
        if (ahead_s := self.issued_at_s - now_s) > TICKET_SKEW_S:
            raise TicketError(
                "not_yet",
                f"the ticket was issued {ahead_s} s in the future; check the clocks of both machines",
            )

    def _signed_data(self) -> bytes:
        context = _SETUP_SIGNATURE_CONTEXT if self.is_setup else _SIGNATURE_CONTEXT
        return context + self._body()

    def _body(self) -> bytes:
        validity = _VALIDITY.pack(self.issued_at_s, self.expires_at_s, self.nonce, self.issuer)
        return self.ticket._body() + validity


def setup_nonce(sign: Sign, issued_at_s: int, admin_tokens: Iterable[str]) -> bytes:
    """Return the nonce that binds a setup ticket to its issuer's admin tokens.

    Ed25519 signatures are deterministic, so the issuer can compute it again. Nobody else can, so a ticket
    doesn't help to guess a token.
    """
    bound = _SETUP_NONCE_CONTEXT + msgspec.msgpack.encode((issued_at_s, *admin_tokens))
    return hashlib.blake2b(sign(bound), digest_size=NONCE_BYTES).digest()


def parse_ticket(text_untrusted: str) -> Ticket | SignedTicket:
    """Parse a ticket of any kind without verifying it. Raises `TicketError` (`malformed`)."""
    text = "".join(text_untrusted.split())
    if len(text) > limits.TICKET_CHARS:
        raise _malformed(f"a ticket can have at most {limits.TICKET_CHARS} characters")
    if not text.startswith(PREFIX):
        raise _malformed(
            f'a ticket must start with "{PREFIX}" or "{SIGNED_PREFIX}": '
            "get one by running `aspen cluster ticket` on a member"
        )
    prefix = next(each for each in (SETUP_PREFIX, SIGNED_PREFIX, PREFIX) if text.startswith(each))
    reader = _Reader(_decode_base32(text.removeprefix(prefix)))
    ticket = reader.ticket() if prefix == PREFIX else reader.signed_ticket(is_setup=prefix == SETUP_PREFIX)
    if trailing := reader.read():
        raise _malformed(f"the ticket has {len(trailing)} unexpected trailing bytes")
    return ticket


class _Reader(BytesIO):
    """Parses a decoded ticket. Every error names the field that was being read."""

    def read_field(self, count: int, field: str) -> bytes:
        data = self.read(count)
        if len(data) < count:
            raise _malformed(f"the ticket is truncated in {field}; make sure that you copied all of it")
        return data

    def ticket(self) -> Ticket:
        version = self.read_field(1, "the version")[0]
        if version != _VERSION:
            raise _malformed(f"unsupported ticket version {version}; expected version {_VERSION}")
        topic = self.read_field(TOPIC_BYTES, "the topic")
        cluster_id = self.read_field(CLUSTER_ID_BYTES, "the cluster ID")
        count = self.read_field(1, "the number of nodes")[0]
        if not 1 <= count <= limits.TICKET_NODES:
            raise _malformed(f"a ticket must list 1 to {limits.TICKET_NODES} nodes, not {count}")
        nodes = tuple(self._node() for _ in range(count))
        if any(a.endpoint_id >= b.endpoint_id for a, b in pairwise(nodes)):
            raise _malformed("the ticket's nodes are not sorted")
        return Ticket(topic, cluster_id, nodes)

    def signed_ticket(self, *, is_setup: bool) -> SignedTicket:
        ticket = self.ticket()
        validity = self.read_field(_VALIDITY.size, "the validity period")
        issued_at_s, expires_at_s, nonce, issuer = _VALIDITY.unpack(validity)
        signature = self.read_field(SIGNATURE_BYTES, "the signature")
        return SignedTicket(ticket, issued_at_s, expires_at_s, nonce, issuer, signature, is_setup)

    def _node(self) -> Peer:
        endpoint_id = self.read_field(KEY_BYTES, "an endpoint ID")
        count = self.read_field(1, "the number of addresses")[0]
        if count > limits.ADDRESSES_PER_PEER:
            raise _malformed(f"a node can have at most {limits.ADDRESSES_PER_PEER} addresses, not {count}")
        return Peer(endpoint_id, tuple(self._address() for _ in range(count)))

    def _address(self) -> Address:
        length = self.read_field(1, "an address")[0]
        octets = self.read_field(length, "an address")
        port = int.from_bytes(self.read_field(2, "a port"), "big")
        host = octets.decode() if octets.isascii() else ""
        is_valid_host = host != "" and host.isprintable() and " " not in host
        if not is_valid_host or port == 0:
            raise _malformed(f"invalid address: {octets!r} port {port}")
        return host, port


def _encode_base32(octets: bytes) -> str:
    return base64.b32encode(octets).decode().lower().rstrip("=")


def _decode_base32(text: str) -> bytes:
    padded = text.upper() + "=" * (-len(text) % 8)
    try:
        octets = base64.b32decode(padded)
    except ValueError:
        raise _malformed("the ticket is not valid base32; make sure that you copied all of it") from None
    # The last character can contain unused bits. Re-encoding reveals whether any of them were set.
    if _encode_base32(octets) != text.lower():
        raise _malformed("the ticket's last character is invalid; make sure that you copied all of it")
    return octets


FINAL_CODES: Final = frozenset(
    {"malformed", "forged", "expired", "not_yet", "foreign", "node_id_taken", "removed", "full"}
)
"""The `Declined` codes that are permanent. Every member would return the same code, so retrying is pointless.

In contrast, the code `unavailable` means that the member could not handle the request for now.
"""
OUTCOME_UNKNOWN: Final = "outcome_unknown"
"""A `Declined` code for a temporary failure after which the new node may or may not have become a member."""


class JoinRequest(msgspec.Struct, frozen=True, array_like=True, tag="join"):
    """A node's request to become a member."""

    ticket: Annotated[str, msgspec.Meta(max_length=limits.TICKET_CHARS)]
    """A signed ticket, or empty if the node authenticated with the cluster secret."""
    node_id: Annotated[int, msgspec.Meta(ge=0, le=limits.RAFT_NODE_ID)]
    """The requested node ID, or 0 for any."""
    addresses: Addresses
    """The addresses of the node's QUIC endpoint."""
    wants_vote: bool = False
    """Whether the node will ask to become a voter."""


class JoinMember(msgspec.Struct, frozen=True, array_like=True):
    """The details of an existing member that a new node needs in order to start."""

    node_id: int
    endpoint_id: bytes
    addresses: tuple[Address, ...]


class Admitted(msgspec.Struct, frozen=True, array_like=True, tag="admitted"):
    """The response that confirms that the node is now a member."""

    cluster_id: bytes
    node_id: int
    cluster_secret: str
    """The cluster secret, or empty if the node already authenticated with it."""
    members: tuple[JoinMember, ...]
    admin_token: str = ""
    """The member's admin token, in exchange for a setup ticket."""
    own_settings: dict[str, Any] = {}
    """The shareable settings that the member has configured or inherited, by dotted name."""
    shared_settings: dict[str, Any] = {}
    """The cluster's values, which the node needs before it has a replica."""


class Declined(msgspec.Struct, frozen=True, array_like=True, tag="declined"):
    """The response that rejects a join request."""

    code: str
    reason: str


JoinResponse = Admitted | Declined
_ANSWER_DECODER: Final[msgspec.msgpack.Decoder[JoinResponse]] = msgspec.msgpack.Decoder(JoinResponse)


def encode(message: JoinRequest | JoinResponse) -> bytes:
    return msgspec.msgpack.encode(message)


def decode_request(frame_untrusted: bytes) -> JoinRequest:
    """Parse a join request. Raises `InputError` if it is invalid."""
    try:
        if len(frame_untrusted) > JOIN_FRAME_BYTES:
            raise InputError(
                f"a request of {len(frame_untrusted)} bytes exceeds the limit of {JOIN_FRAME_BYTES}"
            )
        request = msgspec.msgpack.decode(frame_untrusted, type=JoinRequest)
    except DECODE_ERRORS as error:
        raise InputError(f"invalid join request: {error}") from None
    if not all(host.isprintable() for host, _ in request.addresses):
        raise InputError("invalid join request: an address contains unprintable characters")
    return request


def decode_answer(frame_untrusted: bytes) -> JoinResponse:
    """Parse the response to a join request. Raises `InputError` if it is invalid."""
    try:
        return _ANSWER_DECODER.decode(frame_untrusted)
    except DECODE_ERRORS as error:
        raise InputError(f"invalid join response: {error}") from None


def check_signed_ticket(text_untrusted: str, cluster_id: bytes, verify: Verify, now_s: int) -> SignedTicket:
    """Parse a signed ticket and run the checks that do not need the membership. Raises `TicketError`."""
    ticket = parse_ticket(text_untrusted)
    if not isinstance(ticket, SignedTicket):
        raise _malformed("a plain ticket isn't enough to join; this node also needs the cluster secret")
    theirs = ticket.ticket.cluster_id.hex()
    ours = cluster_id.hex()
    if theirs != ours:
        raise TicketError("foreign", f"the ticket is for cluster {theirs}, but this is cluster {ours}")
    ticket.check(verify, now_s)
    return ticket


def check_ticket_members(
    ticket: SignedTicket, members: Iterable[bytes], has_removed: Callable[[bytes], bool]
) -> None:
    """Check that a ticket's issuer is a member and that none of its nodes has been removed.

    A joining node presents its ticket to the nodes that the ticket lists. If one of those nodes has been
    removed, it may have received the ticket that way, and could use it to rejoin. Raises `TicketError`.
    """
    if ticket.issuer not in members:
        reason = f"the ticket's issuer {encode_key(ticket.issuer)} is not a member of this cluster"
        raise TicketError("forged", f"{reason}; request a ticket from a current member")
    for node in ticket.ticket.nodes:
        if has_removed(node.endpoint_id):
            reason = f"the ticket lists node {encode_key(node.endpoint_id)}, which has since been removed"
            raise TicketError("forged", f"{reason}; request a new ticket")


def free_node_id(taken: Iterable[int]) -> int:
    """Return the node ID after the highest one ever used, so that no ID is reused by accident.

    If the highest possible ID has been used, return the lowest free one.
    """
    used = set(taken)
    next_id = max(used, default=0) + 1
    if next_id <= limits.RAFT_NODE_ID:
        return next_id
    return next(node_id for node_id in range(1, len(used) + 2) if node_id not in used)
