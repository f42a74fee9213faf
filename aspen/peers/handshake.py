"""Mutual authentication of two nodes over a new QUIC connection. This module is sans-IO.

TLS proves only the listener's identity key, which the dialler already knows. Four messages on the
connection's first stream prove the dialler's key and both sides' knowledge of the cluster secret. They form a
challenge and response that covers a nonce from each side::

    dialler                                            listener
    HELLO(hello, endpoint id, nonce)        ──►
                                            ◄──        CHALLENGE(hello, nonce)
    PROOF(signature, MAC)                   ──►        … checks both, calls `admit`
      … checks the MAC, calls `admit`       ◄──        WELCOME(MAC)

The *transcript* is a hash of the application protocol (ALPN), both endpoint IDs, HELLO and CHALLENGE. The
dialler signs it to prove its identity key. Each side proves that it knows the cluster secret with a MAC that
is keyed from the secret and bound to the sender's role. As a result:

- A captured handshake cannot be replayed, because the other side's nonce is new each time.
- A proof is valid for only one listener, one protocol and one role.
- The dialler proves the secret first, and only to a listener whose key it has verified. An attacker therefore
  never receives a MAC from which to guess the secret, whether it dials a node or impersonates one.

A protocol may be open to peers that do not know the secret (`Credentials` without `cluster_secrets`). Its
MACs are then computed without a key, so the handshake proves only that each side holds its identity key.

In every version of the protocol, the first field of HELLO and CHALLENGE is the version number. A node accepts
only its own version. It refuses a peer by closing the connection with one of `REFUSAL_CODES` as the reason.
"""

from __future__ import annotations

import hmac
import struct
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final

import blake3

from aspen.errors import HandshakeError
from aspen.identity import Authenticator, ClusterSecrets, EndpointId, Identity, verify

# The maximum size of one handshake message.
NET_HELLO_BYTES: Final = 1_024


MAC_CONTEXT: Final = "aspen 2026 quic handshake v1"
# `wrong_cookie` means that the cluster secrets differ. "Cookie" is the former name of the cluster secret.
_HANDSHAKE_FAILED: Final = ("wrong_cookie", "wrong_key", "version", "malformed", "timeout", "too_many")
_NOT_ADMITTED: Final = ("node_id_claimed", "foreign_cluster", "not_admitted", "removed")
_SECOND_PROCESS: Final = ("probing", "duplicate")
"""Codes for a second process with the same key (`aspen.peers.duplicates`)."""
REFUSAL_CODES: Final = frozenset(_HANDSHAKE_FAILED + _NOT_ADMITTED + _SECOND_PROCESS)
INCARNATION_BYTES: Final = 8
NONCE_BYTES: Final = 32

_TRANSCRIPT_CONTEXT: Final = b"aspen 2026 quic transcript v1"
_SIGNATURE_CONTEXT: Final = b"aspen 2026 quic dialler signature v1"
_UNKEYED_MAC_CONTEXT: Final = "aspen 2026 quic handshake without a cookie v1"
_DIALLER: Final = b"dialler"
_LISTENER: Final = b"listener"
_HELLO: Final = 1
_CHALLENGE: Final = 2
_PROOF: Final = 3
_WELCOME: Final = 4
_LENGTH: Final = struct.Struct(">H")
_HEADER: Final = struct.Struct(">BH")  # Message type and protocol version. No version may move these fields.
# Cluster ID, node ID, incarnation, endpoint ID and nonce. A challenge omits the endpoint ID.
_HELLO_BODY: Final = struct.Struct(f">16sQ8s32s{NONCE_BYTES}s")
_CHALLENGE_BODY: Final = struct.Struct(f">16sQ8s{NONCE_BYTES}s")
_PROOF_BODY: Final = struct.Struct(">B64s32s")  # Message type, signature and MAC.
_WELCOME_BODY: Final = struct.Struct(">B32s")  # Message type and MAC.

Admit = Callable[["AuthenticatedPeer"], str | None]
"""The admission check for an authenticated peer. It returns None to admit the peer, or a refusal code."""


@dataclass(frozen=True, slots=True)
class Hello:
    """The details with which a node introduces itself to a peer."""

    protocol_version: int
    cluster_id: bytes
    """16 bytes chosen when the cluster was initialised, or all zeros if the node has no cluster yet."""
    node_id: int
    incarnation: bytes
    """8 random bytes chosen each time the process starts, so that peers can detect a restart."""


@dataclass(frozen=True, slots=True)
class AuthenticatedPeer:
    """A peer that has proven its identity key and, if the protocol requires it, the cluster secret."""

    endpoint_id: EndpointId
    node_id: int
    cluster_id: bytes
    incarnation: bytes


@dataclass(frozen=True, slots=True, repr=False)
class Credentials:
    """The keys and callbacks that a node needs for the handshakes of one protocol."""

    identity: Identity
    cluster_secrets: ClusterSecrets | None
    """The cluster secrets. If this is None, peers prove only their identity keys."""
    hello: Callable[[], Hello]
    admit: Admit


class Handshake:
    """One side of one handshake. `peer` is set when both proofs have been checked."""

    def __init__(self, credentials: Credentials, alpn: str, nonce: bytes) -> None:
        self.peer: AuthenticatedPeer | None = None
        self._credentials = credentials
        self._alpn = alpn.encode()
        self._nonce = nonce
        self._hello = credentials.hello()
        self._buffer = b""
        secrets = credentials.cluster_secrets
        self._macs = [_unkeyed_mac] if secrets is None else secrets.authenticators(MAC_CONTEXT)
        """One MAC function per cluster secret. A dialler uses the first. A listener accepts any of them, and
        replies with the one that matched."""
        self._claimed_peer: AuthenticatedPeer | None = None
        """The identity that the peer has claimed but not yet proven."""
        self._transcript = b""

    @property
    def is_other_cluster(self) -> bool:
        """Whether both sides belong to a cluster and the cluster IDs differ."""
        if self._claimed_peer is None:
            return False
        ours = self._hello.cluster_id
        theirs = self._claimed_peer.cluster_id
        both_have_cluster = any(ours) and any(theirs)  # An ID of all zeros means "no cluster".
        return both_have_cluster and ours != theirs

    def receive(self, data_untrusted: bytes) -> bytes:
        """Process bytes from the stream and return the bytes to send. Raises `HandshakeError`."""
        self._buffer += data_untrusted
        reply = b""
        while len(self._buffer) >= _LENGTH.size:
            (length,) = _LENGTH.unpack_from(self._buffer)
            if not 0 < length <= NET_HELLO_BYTES:
                raise HandshakeError("malformed", "invalid handshake message length")
            end = _LENGTH.size + length
            if len(self._buffer) < end:
                break
            message = self._buffer[_LENGTH.size : end]
            self._buffer = self._buffer[end:]
            if self.peer is not None:
                raise HandshakeError("malformed", "handshake message received after the handshake")
            reply += self._handle_message(message)
        return reply

    def _handle_message(self, message_untrusted: bytes) -> bytes:
        raise NotImplementedError

    def _check_version(self, message_untrusted: bytes, message_type: int) -> bytes:
        """Check the type and version of a HELLO or CHALLENGE, and return its body."""
        if len(message_untrusted) < _HEADER.size or message_untrusted[0] != message_type:
            raise HandshakeError("malformed", "unexpected handshake message")
        _, version = _HEADER.unpack_from(message_untrusted)
        ours = self._hello.protocol_version
        if version != ours:
            raise HandshakeError("version", f"the peer speaks protocol version {version}, this node {ours}")
        return message_untrusted[_HEADER.size :]

    def _compute_transcript(
        self, dialler: EndpointId, listener: EndpointId, hello: bytes, challenge: bytes
    ) -> None:
        """Compute the transcript. Each field is prefixed with its length."""
        parts = (_TRANSCRIPT_CONTEXT, self._alpn, dialler, listener, hello, challenge)
        self._transcript = blake3.blake3(b"".join(map(_framed, parts))).digest()

    def _check_mac(
        self, candidates: Iterable[Authenticator], role: bytes, mac_input: bytes, mac_untrusted: bytes
    ) -> Authenticator:
        """Return the authenticator that produced the peer's MAC. Raises `HandshakeError` if none did."""
        matching = [mac for mac in candidates if hmac.compare_digest(mac(role + mac_input), mac_untrusted)]
        if not matching:
            raise HandshakeError("wrong_cookie", "the peer does not know this cluster's secret")
        return matching[0]

    def _admit(self, peer: AuthenticatedPeer) -> None:
        """Run the admission check and set `peer`. Raises `HandshakeError` if the peer is refused."""
        if peer.endpoint_id == self._credentials.identity.endpoint_id:
            raise HandshakeError("wrong_key", "the peer uses this node's own identity key")
        if (reason := self._credentials.admit(peer)) is not None:
            code = reason if reason in REFUSAL_CODES else "not_admitted"
            raise HandshakeError(code, f"node {peer.node_id} is not admitted: {reason}")
        self.peer = peer


class DiallerHandshake(Handshake):
    """The dialler's side of the handshake. TLS must already have verified `listener_id`."""

    def __init__(self, credentials: Credentials, alpn: str, nonce: bytes, listener_id: EndpointId) -> None:
        super().__init__(credentials, alpn, nonce)
        self._listener_id = listener_id
        own_id = credentials.identity.endpoint_id
        hello = self._hello
        self._hello_message = _HEADER.pack(_HELLO, hello.protocol_version) + _HELLO_BODY.pack(
            hello.cluster_id, hello.node_id, hello.incarnation, own_id, nonce
        )
        self._mac_input = b""
        self._mac = self._macs[0]

    def start(self) -> bytes:
        """Return the first bytes to send."""
        return _framed(self._hello_message)

    def _handle_message(self, message_untrusted: bytes) -> bytes:
        if self._claimed_peer is None:
            return self._handle_challenge(message_untrusted)
        (mac,) = _unpack(_WELCOME_BODY, message_untrusted, "welcome", _WELCOME)
        self._check_mac([self._mac], _LISTENER, self._mac_input, mac)
        self._admit(self._claimed_peer)
        return b""

    def _handle_challenge(self, message_untrusted: bytes) -> bytes:
        body = self._check_version(message_untrusted, _CHALLENGE)
        cluster_id, node_id, incarnation, _nonce = _unpack(_CHALLENGE_BODY, body, "challenge")
        self._claimed_peer = AuthenticatedPeer(self._listener_id, node_id, cluster_id, incarnation)
        identity = self._credentials.identity
        self._compute_transcript(
            identity.endpoint_id, self._listener_id, self._hello_message, message_untrusted
        )
        signature = identity.sign(_SIGNATURE_CONTEXT + self._transcript)
        self._mac_input = self._transcript + signature
        return _framed(_PROOF_BODY.pack(_PROOF, signature, self._mac(_DIALLER + self._mac_input)))


class ListenerHandshake(Handshake):
    """The listener's side of the handshake."""

    def _handle_message(self, message_untrusted: bytes) -> bytes:
        if self._claimed_peer is None:
            return self._handle_hello(message_untrusted)
        signature, mac = _unpack(_PROOF_BODY, message_untrusted, "proof", _PROOF)
        # Check the cheap MAC first, so that only peers with the secret can make us verify a signature.
        mac_input = self._transcript + signature
        authenticator = self._check_mac(self._macs, _DIALLER, mac_input, mac)
        if not verify(self._claimed_peer.endpoint_id, _SIGNATURE_CONTEXT + self._transcript, signature):
            raise HandshakeError("wrong_key", "the peer failed to prove its identity key")
        self._admit(self._claimed_peer)
        return _framed(_WELCOME_BODY.pack(_WELCOME, authenticator(_LISTENER + mac_input)))

    def _handle_hello(self, message_untrusted: bytes) -> bytes:
        body = self._check_version(message_untrusted, _HELLO)
        cluster_id, node_id, incarnation, endpoint_id, _nonce = _unpack(_HELLO_BODY, body, "hello")
        self._claimed_peer = AuthenticatedPeer(endpoint_id, node_id, cluster_id, incarnation)
        hello = self._hello
        challenge = _HEADER.pack(_CHALLENGE, hello.protocol_version) + _CHALLENGE_BODY.pack(
            hello.cluster_id, hello.node_id, hello.incarnation, self._nonce
        )
        self._compute_transcript(
            endpoint_id, self._credentials.identity.endpoint_id, message_untrusted, challenge
        )
        return _framed(challenge)


def _unpack(
    layout: struct.Struct, body_untrusted: bytes, name: str, message_type: int | None = None
) -> Sequence[Any]:
    """Unpack a message.

    If `message_type` is given, check the leading type byte and omit it from the result.
    """
    if len(body_untrusted) != layout.size or (message_type is not None and body_untrusted[0] != message_type):
        raise HandshakeError("malformed", f"invalid {name} message")
    fields = layout.unpack(body_untrusted)
    return fields if message_type is None else fields[1:]


def _unkeyed_mac(message: bytes) -> bytes:
    """Stand in for the MAC in protocols without a cluster secret. This proves nothing."""
    return blake3.blake3(message, derive_key_context=_UNKEYED_MAC_CONTEXT).digest()


def _framed(message: bytes) -> bytes:
    return _LENGTH.pack(len(message)) + message
