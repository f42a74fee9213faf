"""The NAT relay protocol, with its access control and routing. This module is sans-IO.

Each frame is one binary WebSocket message, whose first byte is the frame type::

    relay → client   CHALLENGE  version u8 ‖ nonce (32) ‖ cluster secret required u8
    client → relay   PROOF      version u8 ‖ endpoint ID (32) ‖ signature (64) ‖ MAC (32) ‖ relay's name
    relay → client   WELCOME    version u8 ‖ UDP port u16 (or 0) ‖ token (16)
    both             DATAGRAM   endpoint ID (32) ‖ datagram      (the recipient, or on delivery the sender)
    relay → client   GONE       endpoint ID (32)                 (no client with this ID is connected)
    relay → client   OBSERVED   port u16 ‖ host                  (the source address of the UDP probe)
    relay → client   REFUSED    code length u8 ‖ code ‖ reason   (the connection then closes)

Dead connections are detected with WebSocket's ping and pong (RFC 6455 §5.5.2). To learn its public address, a
client sends a *UDP probe* with the token from WELCOME to the relay's UDP port.

**Authentication.** A client signs the relay's random nonce and the relay's name with its identity key, so the
proof cannot be replayed later or at another relay. For this to work, the relay must know its own names
without trusting the client. If no names are configured, the relay takes them from its certificate and from
the local address of the connection.

**Access control.** An `open` relay accepts every client. Otherwise the client's endpoint ID must be on an
allowlist, or the client must prove that it knows a cluster secret. That proof is a MAC over the signed data
and the signature, with a key that is derived from the secret using a dedicated context string.

Clients send the MAC only to relays that request it. A malicious relay could use the MAC to guess the secret
offline, so the secret must be long and random. A join ticket allows the same attack, because it also contains
a value that is derived from the secret.

**Routing.** Like any network, a relay drops datagrams when a limit is exceeded, and QUIC's congestion control
at both ends adapts. Three limits protect clients from each other:

- Each sender is rate-limited, in both datagrams and bytes.
- Each recipient has a bounded queue of encoded frames. A full queue drops the oldest datagrams, because the
  newest acknowledgement is the most valuable.
- Each key may have only one connection.
"""

from __future__ import annotations

import hmac
import re
import struct
from collections import Counter, deque
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from ipaddress import IPv6Address, ip_address
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from aspen.base import limits
from aspen.base.ratelimit import Rate, RateLimiter
from aspen.errors import ConfigError, RelayError, invariant
from aspen.identity import Authenticator, EndpointId, Identity, verify

# The maximum length of a NAT relay's name, which consists of its host and port.
_RELAY_NAME_BYTES: Final = 261

VERSION: Final = 1
NONCE_BYTES: Final = 32
KEY_BYTES: Final = 32
SIGNATURE_BYTES: Final = 64
MAC_BYTES: Final = 32
NO_MAC: Final = bytes(MAC_BYTES)

# The largest datagram that a NAT relay forwards. It is the largest QUIC datagram that fits in an Ethernet
# frame. Aspen itself sends datagrams of at most 1,200 bytes.
RELAY_DATAGRAM_BYTES: Final = 1_452

# Each client may exceed `RELAY_DATAGRAMS_PER_S` in a burst of this many datagrams.
_RELAY_DATAGRAMS_BURST: Final = 4_000


TOKEN_BYTES: Final = 16
PROBE_MAGIC: Final = b"\x00aspen relay probe\x00"
"""The prefix of the token in a client's UDP probe. A probe cannot be confused with a QUIC packet, whose first
byte is never zero because it contains QUIC's "fixed bit" (RFC 9000 §17)."""

_CHALLENGE: Final = 1
_PROOF: Final = 2
_WELCOME: Final = 3
_DATAGRAM: Final = 4
_GONE: Final = 5
_REFUSED: Final = 6
_OBSERVED: Final = 7
_CHALLENGE_BODY: Final = struct.Struct(f">BB{NONCE_BYTES}s?")
_PROOF_BODY: Final = struct.Struct(f">BB{KEY_BYTES}s{SIGNATURE_BYTES}s{MAC_BYTES}s")
_WELCOME_BODY: Final = struct.Struct(f">BBH{TOKEN_BYTES}s")
_OBSERVED_BODY: Final = struct.Struct(">BH")
_GONE_BODY: Final = struct.Struct(f">B{KEY_BYTES}s")
_DATAGRAM_KIND: Final = bytes((_DATAGRAM,))
_PAYLOAD_OFFSET: Final = 1 + KEY_BYTES
_CODE_MAX_BYTES: Final = 32
_REFUSED_CODE_OFFSET: Final = 2  # after the frame type and the length of the code


@dataclass(frozen=True, slots=True)
class RelayChallenge:
    nonce: bytes
    wants_secret: bool
    """Whether the client should also prove that it knows a cluster secret."""


@dataclass(frozen=True, slots=True)
class Proof:
    """Proves the client's identity key and, unless the MAC is all zeros, knowledge of the cluster secret."""

    endpoint_id: bytes
    signature: bytes
    mac: bytes
    name: str
    """The relay's host and port, as the client dialled it."""


@dataclass(frozen=True, slots=True)
class Welcome:
    """Accepts a client, which can then send the token to the UDP port to learn its public address."""

    udp_port: int
    """The port for UDP probes, or 0 if the relay has none."""
    token: bytes


@dataclass(frozen=True, slots=True)
class Datagram:
    peer: bytes
    """The recipient when a client sends the frame, and the sender when the relay delivers it."""
    payload: bytes


@dataclass(frozen=True, slots=True)
class Gone:
    """Reports that the recipient of a datagram is not connected to the relay."""

    peer: bytes


@dataclass(frozen=True, slots=True)
class Observed:
    """Reports the source address of a client's UDP probe."""

    host: str
    port: int


@dataclass(frozen=True, slots=True)
class Refused:
    code: str
    reason: str


Frame = RelayChallenge | Proof | Welcome | Datagram | Gone | Observed | Refused


def encode_datagram(peer: bytes, payload: bytes) -> bytes:
    """Encode a `Datagram` frame without allocating the object first."""
    return _DATAGRAM_KIND + peer + payload


def encode_frame(frame: Frame) -> bytes:
    match frame:
        case RelayChallenge(nonce, wants_secret):
            return _CHALLENGE_BODY.pack(_CHALLENGE, VERSION, nonce, wants_secret)
        case Proof(endpoint_id, signature, mac, name):
            octets = name.encode()
            invariant(len(octets) <= _RELAY_NAME_BYTES, "the relay's name is too long")
            return _PROOF_BODY.pack(_PROOF, VERSION, endpoint_id, signature, mac) + octets
        case Welcome(udp_port, token):
            return _WELCOME_BODY.pack(_WELCOME, VERSION, udp_port, token)
        case Observed(host, port):
            return _OBSERVED_BODY.pack(_OBSERVED, port) + host.encode()
        case Datagram(peer, payload):
            return encode_datagram(peer, payload)
        case Gone(peer):
            return _GONE_BODY.pack(_GONE, peer)
        case Refused(code, reason):
            octets = code.encode()[:_CODE_MAX_BYTES]
            # The reason may quote client input, which is not necessarily valid Unicode.
            text = reason.encode("utf-8", "replace")[: limits.RELAY_FRAME_BYTES // 2]
            return bytes((_REFUSED, len(octets))) + octets + text


def decode_frame(data_untrusted: bytes) -> Frame:
    """Parse a frame. Raises `RelayError` with the code `malformed`, `too_large` or `version`."""
    if not data_untrusted:
        raise RelayError("malformed", "the frame is empty")
    if len(data_untrusted) > limits.RELAY_FRAME_BYTES:
        raise RelayError("too_large", f"a frame of {len(data_untrusted)} bytes is too large")
    kind = data_untrusted[0]
    if kind == _DATAGRAM:
        size = len(data_untrusted) - _PAYLOAD_OFFSET
        if size < 1:
            raise RelayError("malformed", "the datagram has no payload")
        if size > RELAY_DATAGRAM_BYTES:
            raise RelayError(
                "too_large", f"a datagram of {size} bytes exceeds the limit of {RELAY_DATAGRAM_BYTES}"
            )
        return Datagram(data_untrusted[1:_PAYLOAD_OFFSET], data_untrusted[_PAYLOAD_OFFSET:])
    has_version = kind in (_CHALLENGE, _PROOF, _WELCOME) and len(data_untrusted) > 1
    if has_version and data_untrusted[1] != VERSION:
        raise RelayError("version", f"the other side speaks relay version {data_untrusted[1]}, not {VERSION}")
    try:
        if kind == _CHALLENGE:
            _, _, nonce, wants_secret = _CHALLENGE_BODY.unpack(data_untrusted)
            return RelayChallenge(nonce, wants_secret)
        if kind == _PROOF:
            head = data_untrusted[: _PROOF_BODY.size]
            name = data_untrusted[_PROOF_BODY.size :]
            if len(name) > _RELAY_NAME_BYTES:
                raise RelayError("malformed", "the relay's name is too long")
            _, _, endpoint_id, signature, mac = _PROOF_BODY.unpack(head)
            return Proof(endpoint_id, signature, mac, name.decode())
        if kind == _WELCOME:
            _, _, udp_port, token = _WELCOME_BODY.unpack(data_untrusted)
            return Welcome(udp_port, token)
        if kind == _OBSERVED:
            _, port = _OBSERVED_BODY.unpack(data_untrusted[: _OBSERVED_BODY.size])
            return Observed(str(ip_address(data_untrusted[_OBSERVED_BODY.size :].decode())), port)
        if kind == _GONE:
            _, peer = _GONE_BODY.unpack(data_untrusted)
            return Gone(peer)
        if kind == _REFUSED:
            code_length = data_untrusted[1]
            code_end = _REFUSED_CODE_OFFSET + code_length
            if len(data_untrusted) < code_end:
                raise RelayError("malformed", "the refusal frame is truncated")
            code = data_untrusted[_REFUSED_CODE_OFFSET:code_end].decode()
            return Refused(code, reason=data_untrusted[code_end:].decode("utf-8", "replace"))
    except struct.error, IndexError, ValueError:  # ValueError includes UnicodeDecodeError.
        raise RelayError("malformed", f"invalid frame of type {kind}") from None
    raise RelayError("malformed", f"unknown frame type {kind}")


MAC_CONTEXT: Final = "aspen 2026 relay access v1"
PATH: Final = "/relay"
REMOVED_REASON: Final = "this endpoint ID was removed from the cluster"
_SIGNATURE_CONTEXT: Final = b"aspen 2026 relay proof v1\0"
_SCHEMES: Final = {"http": "ws", "https": "wss", "ws": "ws", "wss": "wss"}
_PORT_SUFFIX: Final = re.compile(r":\d{1,5}\Z")
_DEFAULT_PORTS: Final = {"ws": 80, "wss": 443}


@dataclass(frozen=True, slots=True)
class RelayAccess:
    """A NAT relay's access rules."""

    open: bool = False
    endpoint_ids: Collection[EndpointId] = ()
    """The allowlist of clients that do not need a cluster secret."""
    authenticators: Sequence[Authenticator] = ()
    """The authenticators for the accepted cluster secrets. The sequence may change at runtime."""
    names: Collection[str] = ()
    """The relay's configured names, as `host` or `host:port`. If there are any, no other name is accepted."""
    refuses: Callable[[EndpointId], bool] = lambda endpoint_id: False
    """Returns True for an endpoint ID that must be rejected even if it authenticates."""

    @property
    def wants_secret(self) -> bool:
        """Whether clients should prove that they know a cluster secret."""
        return not self.open and bool(self.authenticators)

    def check(self, proof_untrusted: Proof, nonce: bytes, own_names: Collection[str]) -> EndpointId:
        """Verify a client's proof and return its endpoint ID. Raises `RelayError`.

        `own_names` are the names to accept if none are configured.
        """
        proof = proof_untrusted
        if not matches_relay_name(proof.name, self.names or own_names):
            raise RelayError(
                "wrong_name",
                f"the client requested the relay {proof.name!r}, which is not one of this relay's names; "
                "add it with --name, or with iroh.relay_server_url on a node",
            )
        signed_data = _signed_data(nonce, proof.name)
        # If a MAC is required, check it first, so that strangers cannot make the relay verify signatures.
        if not self.open and proof.endpoint_id not in self.endpoint_ids:
            mac_input = _mac_input(proof.endpoint_id, signed_data, proof.signature)
            if not any([hmac.compare_digest(mac(mac_input), proof.mac) for mac in self.authenticators]):
                reason = "the client is not on this relay's allowlist and has no valid cluster secret"
                raise RelayError("not_allowed", reason)
        if not verify(proof.endpoint_id, signed_data, proof.signature):
            raise RelayError("wrong_key", "the client failed to prove the key of its endpoint ID")
        if self.refuses(proof.endpoint_id):
            raise RelayError("not_allowed", REMOVED_REASON)
        return proof.endpoint_id


def prove(
    identity: Identity, challenge: RelayChallenge, name: str, authenticators: Sequence[Authenticator]
) -> Proof:
    """Return the response to a relay's challenge, using the first authenticator if a MAC is requested."""
    signed_data = _signed_data(challenge.nonce, name)
    signature = identity.sign(signed_data)
    mac = NO_MAC
    if challenge.wants_secret and len(authenticators) > 0:
        mac = authenticators[0](_mac_input(identity.endpoint_id, signed_data, signature))
    return Proof(identity.endpoint_id, signature, mac, name)


@dataclass(frozen=True, slots=True)
class RelayUrl:
    websocket: str
    """The URL that clients connect to."""
    name: str
    """The host and port, formatted as in a Host header."""


def parse_relay_url(setting: str, text: str) -> RelayUrl:
    """Parse `https://host[:port][/path]`, where the path defaults to `/relay`. Raises `ConfigError`."""
    try:
        parts = urlsplit(text)
        port = parts.port
    except ValueError:
        raise ConfigError(f"{setting}: {text!r} is not a URL") from None
    host = (parts.hostname or "").lower()
    scheme = _SCHEMES.get(parts.scheme)
    if scheme is None or not host or len(text) > limits.RELAY_URL_CHARS or not text.isascii():
        raise ConfigError(f"{setting}: {text!r} is not a NAT relay URL such as https://relay.example.com")
    if parts.username is not None or parts.query or parts.fragment:
        raise ConfigError(f"{setting}: a NAT relay URL must not contain a user name, query or fragment")
    name = f"[{host}]" if ":" in host else host
    if port is not None and port != _DEFAULT_PORTS[scheme]:
        name += f":{port}"
    if len(name) > _RELAY_NAME_BYTES:
        raise ConfigError(f"{setting}: the relay's host name is too long")
    path = parts.path if parts.path not in ("", "/") else PATH
    return RelayUrl(f"{scheme}://{name}{path}", name)


def matches_relay_name(name_untrusted: str, names: Collection[str]) -> bool:
    """Return True if `name_untrusted` matches one of the relay's names.

    A relay name without a port matches every port. A client's name without a port stands for port 80 or 443,
    because clients omit the default port. A wildcard such as `*.example.com` matches nothing, because it may
    also cover hosts other than this relay.
    """
    host, port = _split_name(name_untrusted)
    if not host:
        return False
    matching_ports = {"", port} if port else {"", *map(str, _DEFAULT_PORTS.values())}
    return any(
        own_host == host and own_port in matching_ports for own_host, own_port in map(_split_name, names)
    )


def _split_name(name: str) -> tuple[str, str]:
    """Split a name into its normalised host and its port, which is empty if absent."""
    host = name
    port = ""
    may_have_port = name.startswith("[") or name.count(":") == 1  # A bare IPv6 address has several colons.
    if may_have_port and (match := _PORT_SUFFIX.search(name)):
        host = name[: match.start()]
        port = match.group().removeprefix(":")
    host = host.lower().strip("[]").rstrip(".")
    try:
        address = ip_address(host)
    except ValueError:
        return host, port
    mapped = address.ipv4_mapped if isinstance(address, IPv6Address) else None
    return str(mapped or address), port


def _signed_data(nonce: bytes, name: str) -> bytes:
    return _SIGNATURE_CONTEXT + bytes((VERSION,)) + nonce + name.encode()


def _mac_input(endpoint_id: EndpointId, signed_data: bytes, signature: bytes) -> bytes:
    return endpoint_id + signature + signed_data


DROP_REASONS: Final = ("gone", "queue", "rate")


class RelayLimits(NamedTuple):
    """The limits of a NAT relay. All except `clients` apply to each client separately."""

    clients: int = limits.RELAY_CLIENTS
    queue_bytes: int = limits.RELAY_QUEUE_BYTES
    datagrams: Rate = Rate(limits.RELAY_DATAGRAMS_PER_S, _RELAY_DATAGRAMS_BURST)
    bytes_: Rate = Rate(limits.RELAY_BYTES_PER_S, limits.RELAY_BYTES_BURST)


class DroppingQueue:
    """A queue of frames for one recipient, bounded in bytes. When it is full, the oldest are dropped."""

    __slots__ = ("_frames", "_max_bytes", "size")

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._frames: deque[bytes] = deque()
        self.size = 0
        """The total size of the queued frames in bytes."""

    def __len__(self) -> int:
        return len(self._frames)

    def push(self, frame: bytes) -> int:
        """Append a frame, and return the number of old frames that were dropped to make room."""
        self._frames.append(frame)
        self.size += len(frame)
        dropped = 0
        while self.size > self._max_bytes and len(self._frames) > 1:
            self.size -= len(self._frames.popleft())
            dropped += 1
        return dropped

    def pop(self) -> bytes | None:
        if not self._frames:
            return None
        frame = self._frames.popleft()
        self.size -= len(frame)
        return frame

    def clear(self) -> None:
        self._frames.clear()
        self.size = 0


@dataclass(eq=False, slots=True)
class RelaySession:
    """The state of one authenticated client."""

    endpoint_id: EndpointId
    queue: DroppingQueue
    wake: Callable[[], None]
    """Called when a frame has been queued or the session has ended."""
    ended: RelayError | None = None
    """The reason why the session ended, or None while it is active."""

    def end(self, error: RelayError) -> None:
        """Ask the connection's task to close it with this error."""
        self.ended = error
        self.wake()


class Hub:
    """Routes datagrams between the sessions of one NAT relay. Callers pass in the current time."""

    def __init__(self, relay_limits: RelayLimits) -> None:
        self.limits = relay_limits
        self._sessions: dict[EndpointId, RelaySession] = {}
        self._datagram_limiter = RateLimiter(relay_limits.datagrams, relay_limits.clients)
        self._byte_limiter = RateLimiter(relay_limits.bytes_, relay_limits.clients)
        self.accepted = 0
        """The number of clients accepted since startup."""
        self.forwarded = 0
        self.forwarded_bytes = 0
        self.dropped: Counter[str] = Counter()
        """The number of dropped datagrams for each reason in `DROP_REASONS`."""

    def __len__(self) -> int:
        return len(self._sessions)

    @property
    def sessions(self) -> list[RelaySession]:
        return list(self._sessions.values())

    @property
    def queued_bytes(self) -> int:
        return sum(session.queue.size for session in self._sessions.values())

    def enter(self, endpoint_id: EndpointId, wake: Callable[[], None]) -> RelaySession:
        """Add an authenticated client, and close any older connection with the same key.

        Raises `RelayError` with the code `full` if there are too many clients.
        """
        older = self._sessions.get(endpoint_id)
        if older is None and len(self._sessions) >= self.limits.clients:
            raise RelayError("full", f"this relay has reached its limit of {self.limits.clients} clients")
        queue = DroppingQueue(self.limits.queue_bytes)
        session = self._sessions[endpoint_id] = RelaySession(endpoint_id, queue, wake)
        self.accepted += 1
        if older is not None:
            older.end(RelayError("replaced", "this connection was replaced by a newer one with the same key"))
        return session

    def leave(self, session: RelaySession) -> None:
        session.queue.clear()
        if self._sessions.get(session.endpoint_id) is session:
            del self._sessions[session.endpoint_id]

    def forward(self, session: RelaySession, datagram: Datagram, now_s: float) -> None:
        """Queue a client's datagram for its recipient, or drop it."""
        size = len(datagram.payload)
        sender = session.endpoint_id
        # A limiter returns a nonzero delay when its limit is exceeded.
        is_over_limit = self._datagram_limiter.take(sender, now_s) or self._byte_limiter.take(
            sender, now_s, size
        )
        if is_over_limit:
            self.dropped["rate"] += 1
            return
        target = self._sessions.get(datagram.peer)
        if target is None or target.ended is not None:
            self.dropped["gone"] += 1
            self.enqueue(session, encode_frame(Gone(datagram.peer)))
            return
        self.enqueue(target, encode_datagram(sender, datagram.payload))
        self.forwarded += 1
        self.forwarded_bytes += size

    def enqueue(self, session: RelaySession, frame: bytes) -> None:
        """Queue an encoded frame for a client."""
        self.dropped["queue"] += session.queue.push(frame)
        session.wake()
