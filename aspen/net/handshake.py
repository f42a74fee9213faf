"""Mutual authentication of two nodes over a fresh QUIC connection. Sans-IO: bytes in, bytes out.

TLS has proven only the listener's identity key, which the dialler knew. Four messages on the connection's
first stream prove the rest: a challenge and response that covers both nonces::

    dialler                                            listener
    HELLO(hello, endpoint id, nonce)        ──►
                                            ◄──        CHALLENGE(hello, nonce)
    PROOF(signature, MAC)                   ──►        … checks both, asks `admit`
      … checks the MAC, asks `admit`        ◄──        WELCOME(MAC)

The *transcript* is a hash over the application protocol (ALPN), both endpoint ids, HELLO and CHALLENGE.
The dialler's signature over it proves the dialler's identity key. Each MAC, keyed from the cluster secret and
bound to its sender's role, proves the secret. So
- a captured handshake is worthless: the other side's nonce is new each time;
- a proof made for one listener, one protocol or one role fits no other;
- the dialler proves the secret first, to a listener whose key it already knows. So neither an unknown dialler
  nor an impostor at a peer's address gets anything from which it could guess the secret.

A protocol may be open to peers that don't know the secret (`Credentials` without `cookies`). Its MACs have no
secret key, so the handshake proves only the identity keys, bound to the connection.

The first field of HELLO and CHALLENGE is the protocol version, in all versions. A node refuses every version
but its own. A refusal is a QUIC close whose reason is one of `REFUSAL_CODES`.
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
from aspen.limits import NET_HELLO_BYTES

COOKIE_CONTEXT: Final = "aspen 2026 quic handshake v1"
_UNPROVEN: Final = ("wrong_cookie", "wrong_key", "version", "malformed", "timeout", "too_many")
_NOT_ADMITTED: Final = ("node_id_claimed", "foreign_cluster", "not_admitted", "removed")
_SECOND_PROCESS: Final = ("probing", "duplicate")
"""See `aspen.net.duplicates`. Earlier versions take these codes for a plain close."""
REFUSAL_CODES: Final = frozenset(_UNPROVEN + _NOT_ADMITTED + _SECOND_PROCESS)
INCARNATION_BYTES: Final = 8
NONCE_BYTES: Final = 32

_TRANSCRIPT_CONTEXT: Final = b"aspen 2026 quic transcript v1"
_SIGNATURE_CONTEXT: Final = b"aspen 2026 quic dialler signature v1"
_NO_COOKIE_CONTEXT: Final = "aspen 2026 quic handshake without a cookie v1"
_DIALLER: Final = b"dialler"
_LISTENER: Final = b"listener"
_HELLO, _CHALLENGE, _PROOF, _WELCOME = 1, 2, 3, 4
_LENGTH: Final = struct.Struct(">H")
_HEAD: Final = struct.Struct(">BH")  # kind, protocol version: the fields no version may move
_HELLO_BODY: Final = struct.Struct(f">16sQ8s32s{NONCE_BYTES}s")
_CHALLENGE_BODY: Final = struct.Struct(f">16sQ8s{NONCE_BYTES}s")
_PROOF_BODY: Final = struct.Struct(">B64s32s")
_WELCOME_BODY: Final = struct.Struct(">B32s")

Admit = Callable[["AuthenticatedPeer"], str | None]
"""Called for a proven peer. Returns None to admit it, or a refusal code."""


@dataclass(frozen=True, slots=True)
class Hello:
    """What a node tells a peer about itself."""

    protocol_version: int
    cluster_id: bytes
    """16 bytes, chosen when the cluster was initialised; all zero on a node without a cluster."""
    node_id: int
    incarnation: bytes
    """8 random bytes, chosen at each start of the process. They reveal a restart."""


@dataclass(frozen=True, slots=True)
class AuthenticatedPeer:
    """A proven peer: it holds this identity key and knows the cluster secret, if the protocol asks for it."""

    endpoint_id: EndpointId
    node_id: int
    cluster_id: bytes
    incarnation: bytes


@dataclass(frozen=True, slots=True, repr=False)
class Credentials:
    """What a node needs for the handshakes of one protocol."""

    identity: Identity
    cookies: ClusterSecrets | None
    """The cluster secrets. With None, peers prove only their keys."""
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
        cookies = credentials.cookies
        self._macs = [_no_secret] if cookies is None else cookies.authenticators(COOKIE_CONTEXT)
        """A dialler uses the first. A listener accepts any, and answers with the same."""
        self._claimed: AuthenticatedPeer | None = None
        self._transcript = b""

    @property
    def is_other_cluster(self) -> bool:
        """Whether both sides have named a cluster, and not the same one."""
        if self._claimed is None:
            return False
        own, other = self._hello.cluster_id, self._claimed.cluster_id
        return any(own) and any(other) and own != other

    def receive(self, data_untrusted: bytes) -> bytes:
        """Take bytes from the stream; return bytes to send. Raises `HandshakeError`."""
        self._buffer += data_untrusted
        reply = b""
        while len(self._buffer) >= _LENGTH.size:
            (length,) = _LENGTH.unpack_from(self._buffer)
            if not 0 < length <= NET_HELLO_BYTES:
                raise HandshakeError("malformed", "a handshake message of an impossible length")
            end = _LENGTH.size + length
            if len(self._buffer) < end:
                break
            message, self._buffer = self._buffer[_LENGTH.size : end], self._buffer[end:]
            if self.peer is not None:
                raise HandshakeError("malformed", "a handshake message after the handshake")
            reply += self._message(message)
        return reply

    def _message(self, message_untrusted: bytes) -> bytes:
        raise NotImplementedError

    def _check_version(self, message_untrusted: bytes, kind: int) -> bytes:
        """Check kind and version of a HELLO or CHALLENGE. Returns its body."""
        if len(message_untrusted) < _HEAD.size or message_untrusted[0] != kind:
            raise HandshakeError("malformed", "not the handshake message that comes next")
        _, version = _HEAD.unpack_from(message_untrusted)
        ours = self._hello.protocol_version
        if version != ours:
            raise HandshakeError("version", f"the peer speaks protocol version {version}, this node {ours}")
        return message_untrusted[_HEAD.size :]

    def _agree(self, dialler: EndpointId, listener: EndpointId, hello: bytes, challenge: bytes) -> None:
        """Set the transcript. Each part follows its length."""
        parts = (_TRANSCRIPT_CONTEXT, self._alpn, dialler, listener, hello, challenge)
        self._transcript = blake3.blake3(b"".join(map(_framed, parts))).digest()

    def _check_mac(
        self, known: Iterable[Authenticator], role: bytes, proven: bytes, mac_untrusted: bytes
    ) -> Authenticator:
        """The authenticator whose secret the peer has proven."""
        matching = [mac for mac in known if hmac.compare_digest(mac(role + proven), mac_untrusted)]
        if not matching:
            raise HandshakeError("wrong_cookie", "the peer does not know this cluster's secret")
        return matching[0]

    def _welcome(self, peer: AuthenticatedPeer) -> None:
        """Set `peer`, unless the node refuses it."""
        if peer.endpoint_id == self._credentials.identity.endpoint_id:
            raise HandshakeError("wrong_key", "the peer holds this node's own identity key")
        if (reason := self._credentials.admit(peer)) is not None:
            code = reason if reason in REFUSAL_CODES else "not_admitted"
            raise HandshakeError(code, f"node {peer.node_id} is not admitted: {reason}")
        self.peer = peer


class DiallerHandshake(Handshake):
    """The dialling side. Before it starts, TLS has proven `listener_id`."""

    def __init__(self, credentials: Credentials, alpn: str, nonce: bytes, listener_id: EndpointId) -> None:
        super().__init__(credentials, alpn, nonce)
        self._listener_id = listener_id
        own, hello = credentials.identity.endpoint_id, self._hello
        self._first = _HEAD.pack(_HELLO, hello.protocol_version) + _HELLO_BODY.pack(
            hello.cluster_id, hello.node_id, hello.incarnation, own, nonce
        )
        self._proven = b""
        self._mac = self._macs[0]

    def start(self) -> bytes:
        """The first bytes to send."""
        return _framed(self._first)

    def _message(self, message_untrusted: bytes) -> bytes:
        if self._claimed is None:
            return self._challenged(message_untrusted)
        (mac,) = _read(_WELCOME_BODY, message_untrusted, "welcome", _WELCOME)
        self._check_mac([self._mac], _LISTENER, self._proven, mac)
        self._welcome(self._claimed)
        return b""

    def _challenged(self, message_untrusted: bytes) -> bytes:
        body = self._check_version(message_untrusted, _CHALLENGE)
        cluster_id, node_id, incarnation, _nonce = _read(_CHALLENGE_BODY, body, "challenge")
        self._claimed = AuthenticatedPeer(self._listener_id, node_id, cluster_id, incarnation)
        identity = self._credentials.identity
        self._agree(identity.endpoint_id, self._listener_id, self._first, message_untrusted)
        signature = identity.sign(_SIGNATURE_CONTEXT + self._transcript)
        self._proven = self._transcript + signature
        return _framed(_PROOF_BODY.pack(_PROOF, signature, self._mac(_DIALLER + self._proven)))


class ListenerHandshake(Handshake):
    """The side that was dialled."""

    def _message(self, message_untrusted: bytes) -> bytes:
        if self._claimed is None:
            return self._greeted(message_untrusted)
        signature, mac = _read(_PROOF_BODY, message_untrusted, "proof", _PROOF)
        # Check the MAC first: it is cheap, and only a holder of the secret can make this node verify a
        # signature.
        proven = self._transcript + signature
        authenticator = self._check_mac(self._macs, _DIALLER, proven, mac)
        if not verify(self._claimed.endpoint_id, _SIGNATURE_CONTEXT + self._transcript, signature):
            raise HandshakeError("wrong_key", "the peer does not hold the identity key it named")
        self._welcome(self._claimed)
        return _framed(_WELCOME_BODY.pack(_WELCOME, authenticator(_LISTENER + proven)))

    def _greeted(self, message_untrusted: bytes) -> bytes:
        body = self._check_version(message_untrusted, _HELLO)
        cluster_id, node_id, incarnation, endpoint_id, _nonce = _read(_HELLO_BODY, body, "hello")
        self._claimed = AuthenticatedPeer(endpoint_id, node_id, cluster_id, incarnation)
        hello = self._hello
        challenge = _HEAD.pack(_CHALLENGE, hello.protocol_version) + _CHALLENGE_BODY.pack(
            hello.cluster_id, hello.node_id, hello.incarnation, self._nonce
        )
        self._agree(endpoint_id, self._credentials.identity.endpoint_id, message_untrusted, challenge)
        return _framed(challenge)


def _read(layout: struct.Struct, body_untrusted: bytes, name: str, kind: int | None = None) -> Sequence[Any]:
    """The fields of a message, after its kind if it begins with one. Raises `HandshakeError`."""
    if len(body_untrusted) != layout.size or (kind is not None and body_untrusted[0] != kind):
        raise HandshakeError("malformed", f"not a {name}")
    return layout.unpack(body_untrusted)[kind is not None :]


def _no_secret(message: bytes) -> bytes:
    """Takes the place of the MAC where there is no secret. Proves nothing."""
    return blake3.blake3(message, derive_key_context=_NO_COOKIE_CONTEXT).digest()


def _framed(message: bytes) -> bytes:
    return _LENGTH.pack(len(message)) + message
