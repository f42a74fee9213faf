"""The protocol between a relay and its clients, who may use a relay, and how it routes datagrams (core).

Each frame is one binary WebSocket message. Its first byte is its kind::

    relay → client   CHALLENGE  version u8 ‖ nonce (32) ‖ wants the cluster's key u8
    client → relay   PROOF      version u8 ‖ endpoint id (32) ‖ signature (64) ‖ MAC (32) ‖ relay's name
    relay → client   WELCOME    version u8 ‖ UDP port u16 (or 0) ‖ token (16)
    both             DATAGRAM   endpoint id (32) ‖ datagram      (whom it is for; whom it is from)
    relay → client   GONE       endpoint id (32)                 (nobody of that id is connected)
    relay → client   OBSERVED   port u16 ‖ host                  (where the token's datagram came from)
    relay → client   REFUSED    length of code u8 ‖ code ‖ reason; the connection ends

Liveness is WebSocket's own ping and pong (RFC 6455 §5.5.2).

**Access.** A client signs the relay's random nonce and the relay's name with its identity key, so the proof
is of no use later or at another relay. The relay must therefore know its own names, and doesn't take them
from the client: they are configured, or they are those in its certificate and the address that the client has
connected to. An `open` relay accepts every client. Otherwise the endpoint id must be on a list, or the client
proves that it knows a cluster secret, by a MAC over the same data and the signature. The MAC's key is derived
from the secret with a context string of its own. A relay could test guesses of the secret against such a MAC,
as the holder of a ticket can. So the secret must be long and random. Clients send the MAC only to relays that
ask for it.

**Routing.** Like the network below it, a relay drops datagrams that exceed a limit, and QUIC's congestion
control at both ends adapts. Three limits protect clients from each other: a rate limit on what each sends
(datagrams, and bytes); a queue for each receiver, which drops the oldest datagrams when it is full, since the
newest acknowledgement is worth most; and one connection for each key. Time is an argument. Queued frames are
encoded.
"""

from __future__ import annotations

import hmac
import re
import struct
from collections import Counter, deque
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from ipaddress import ip_address
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from aspen import limits
from aspen.base.ratelimit import Rate, RateLimiter
from aspen.errors import ConfigError, RelayError, invariant
from aspen.identity import Authenticator, EndpointId, Identity, verify

VERSION: Final = 1
NONCE_BYTES: Final = 32
KEY_BYTES: Final = 32
SIGNATURE_BYTES: Final = 64
MAC_BYTES: Final = 32
NO_MAC: Final = bytes(MAC_BYTES)

TOKEN_BYTES: Final = 16
PROBE_MAGIC: Final = b"\x00aspen relay probe\x00"
"""Precedes the token in a client's UDP datagram. QUIC packets never begin with a zero byte: their fixed bit
is set (RFC 9000 §17)."""

_CHALLENGE, _PROOF, _WELCOME, _DATAGRAM, _GONE, _REFUSED, _OBSERVED = range(1, 8)
_CHALLENGE_BODY: Final = struct.Struct(f">BB{NONCE_BYTES}s?")
_PROOF_BODY: Final = struct.Struct(f">BB{KEY_BYTES}s{SIGNATURE_BYTES}s{MAC_BYTES}s")
_WELCOME_BODY: Final = struct.Struct(f">BBH{TOKEN_BYTES}s")
_OBSERVED_BODY: Final = struct.Struct(">BH")
_GONE_BODY: Final = struct.Struct(f">B{KEY_BYTES}s")
_DATAGRAM_KIND: Final = bytes((_DATAGRAM,))
_DATAGRAM_AT: Final = 1 + KEY_BYTES
_CODE_BYTES: Final = 32


@dataclass(frozen=True, slots=True)
class RelayChallenge:
    nonce: bytes
    wants_key: bool
    """Whether the client should prove that it knows a cluster secret, too."""


@dataclass(frozen=True, slots=True)
class Proof:
    """Proves the client's key for this relay and, unless the MAC is all zero, that it knows the cluster
    secret."""

    endpoint_id: bytes
    signature: bytes
    mac: bytes
    name: str
    """The relay's host and port, as the client dialled it."""


@dataclass(frozen=True, slots=True)
class Welcome:
    """The client is accepted. If it sends the token to the UDP port, the relay reports the address it came
    from."""

    udp_port: int
    """0 if there is none."""
    token: bytes


@dataclass(frozen=True, slots=True)
class Datagram:
    peer: bytes
    """From a client: the receiver. From the relay: the sender."""
    payload: bytes


@dataclass(frozen=True, slots=True)
class Gone:
    peer: bytes


@dataclass(frozen=True, slots=True)
class Observed:
    host: str
    port: int


@dataclass(frozen=True, slots=True)
class Refused:
    code: str
    reason: str


Frame = RelayChallenge | Proof | Welcome | Datagram | Gone | Observed | Refused


def encode_datagram(peer: bytes, payload: bytes) -> bytes:
    """As `encode_frame` for a `Datagram`, without creating one."""
    return _DATAGRAM_KIND + peer + payload


def encode_frame(frame: Frame) -> bytes:
    match frame:
        case RelayChallenge(nonce, wants_key):
            return _CHALLENGE_BODY.pack(_CHALLENGE, VERSION, nonce, wants_key)
        case Proof(endpoint_id, signature, mac, name):
            octets = name.encode()
            invariant(len(octets) <= limits.RELAY_NAME_BYTES, "a relay's name is short")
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
            octets = code.encode()[:_CODE_BYTES]
            # The reason may quote what a client sent, which needn't be valid text.
            text = reason.encode("utf-8", "replace")[: limits.RELAY_FRAME_BYTES // 2]
            return bytes((_REFUSED, len(octets))) + octets + text


def decode_frame(data_untrusted: bytes) -> Frame:
    """Raises `RelayError` (`malformed`, `too_large`, `version`)."""
    if not data_untrusted:
        raise RelayError("malformed", "an empty frame")
    if len(data_untrusted) > limits.RELAY_FRAME_BYTES:
        raise RelayError("too_large", f"a frame of {len(data_untrusted)} bytes")
    kind = data_untrusted[0]
    if kind == _DATAGRAM:
        size = len(data_untrusted) - _DATAGRAM_AT
        if size < 1:
            raise RelayError("malformed", "a datagram without a payload")
        if size > limits.RELAY_DATAGRAM_BYTES:
            raise RelayError("too_large", f"a datagram of {size} bytes, over {limits.RELAY_DATAGRAM_BYTES}")
        return Datagram(data_untrusted[1:_DATAGRAM_AT], data_untrusted[_DATAGRAM_AT:])
    if kind in (_CHALLENGE, _PROOF, _WELCOME) and len(data_untrusted) > 1 and data_untrusted[1] != VERSION:
        raise RelayError("version", f"the other side speaks relay version {data_untrusted[1]}, not {VERSION}")
    try:
        if kind == _CHALLENGE:
            return RelayChallenge(*_CHALLENGE_BODY.unpack(data_untrusted)[2:])
        if kind == _PROOF:
            head, name = data_untrusted[: _PROOF_BODY.size], data_untrusted[_PROOF_BODY.size :]
            if len(name) > limits.RELAY_NAME_BYTES:
                raise RelayError("malformed", "a relay's name is never so long")
            _, _, endpoint_id, signature, mac = _PROOF_BODY.unpack(head)
            return Proof(endpoint_id, signature, mac, name.decode())
        if kind == _WELCOME:
            return Welcome(*_WELCOME_BODY.unpack(data_untrusted)[2:])
        if kind == _OBSERVED:
            _, port = _OBSERVED_BODY.unpack(data_untrusted[: _OBSERVED_BODY.size])
            return Observed(str(ip_address(data_untrusted[_OBSERVED_BODY.size :].decode())), port)
        if kind == _GONE:
            return Gone(_GONE_BODY.unpack(data_untrusted)[1])
        if kind == _REFUSED:
            end = 2 + data_untrusted[1]
            if len(data_untrusted) < end:
                raise RelayError("malformed", "a refusal that is cut off")
            return Refused(data_untrusted[2:end].decode(), data_untrusted[end:].decode("utf-8", "replace"))
    except (struct.error, IndexError, ValueError):  # UnicodeDecodeError is one
        raise RelayError("malformed", f"not a frame of kind {kind}") from None
    raise RelayError("malformed", f"no frame is of kind {kind}")


COOKIE_CONTEXT: Final = "aspen 2026 relay access v1"
PATH: Final = "/relay"
REMOVED: Final = "this endpoint id was removed from the cluster"
_SIGNED: Final = b"aspen 2026 relay proof v1\0"
_SCHEMES: Final = {"http": "ws", "https": "wss", "ws": "ws", "wss": "wss"}
_PORT: Final = re.compile(r":\d{1,5}\Z")
_PORTS: Final = {"ws": 80, "wss": 443}


@dataclass(frozen=True, slots=True)
class RelayAccess:
    """A relay's access rules."""

    open: bool = False
    endpoint_ids: Collection[EndpointId] = ()
    """Clients that needn't know a cluster secret."""
    authenticators: Sequence[Authenticator] = ()
    """For the accepted cluster secrets. The sequence may change."""
    names: Collection[str] = ()
    """The relay's configured names, `host` or `host:port`. If there are any, it has no others."""
    refuses: Callable[[EndpointId], bool] = lambda endpoint_id: False
    """Endpoint ids that are refused whatever they prove."""

    @property
    def wants_key(self) -> bool:
        """Whether clients should prove that they know a cluster secret."""
        return not self.open and bool(self.authenticators)

    def check(self, proof_untrusted: Proof, nonce: bytes, own_names: Collection[str]) -> EndpointId:
        """Check a client's proof. Returns its endpoint id. Raises `RelayError`.

        `own_names` are the relay's names if none are configured.
        """
        proof = proof_untrusted
        if not is_called(proof.name, self.names or own_names):
            raise RelayError(
                "wrong_name",
                f"the client asks for the relay {proof.name!r}, which isn't a name of this one: "
                "set it (--name, or iroh.relay_server_url of a node)",
            )
        signed = _signed(nonce, proof.name)
        # Check the MAC first, if it decides: then only a holder of the secret can make this relay verify a
        # signature.
        if not self.open and proof.endpoint_id not in self.endpoint_ids:
            proven = _proven(proof.endpoint_id, signed, proof.signature)
            if not any([hmac.compare_digest(mac(proven), proof.mac) for mac in self.authenticators]):
                reason = "the client is on no list of this relay, and knows none of its secrets"
                raise RelayError("not_allowed", reason)
        if not verify(proof.endpoint_id, signed, proof.signature):
            raise RelayError("wrong_key", "the client does not hold the key of its endpoint id")
        if self.refuses(proof.endpoint_id):
            raise RelayError("not_allowed", REMOVED)
        return proof.endpoint_id


def prove(
    identity: Identity, challenge: RelayChallenge, name: str, authenticators: Sequence[Authenticator]
) -> Proof:
    """The answer to a relay's challenge. Uses the first of the authenticators."""
    signed = _signed(challenge.nonce, name)
    signature = identity.sign(signed)
    mac = NO_MAC
    if challenge.wants_key and len(authenticators) > 0:
        mac = authenticators[0](_proven(identity.endpoint_id, signed, signature))
    return Proof(identity.endpoint_id, signature, mac, name)


@dataclass(frozen=True, slots=True)
class RelayUrl:
    websocket: str
    """The URL that clients connect to."""
    name: str
    """Host and port, in the form of the Host header."""


def parse_relay_url(setting: str, text: str) -> RelayUrl:
    """Read `https://host[:port][/path]`; without a path it is `/relay`. Raises `ConfigError`."""
    try:
        parts = urlsplit(text)
        port = parts.port
    except ValueError:
        raise ConfigError(f"{setting}: {text!r} is not a URL") from None
    host = (parts.hostname or "").lower()
    scheme = _SCHEMES.get(parts.scheme)
    if scheme is None or not host or len(text) > limits.RELAY_URL_CHARS or not text.isascii():
        raise ConfigError(f"{setting}: {text!r} is not the URL of a relay, like https://relay.example.com")
    if parts.username is not None or parts.query or parts.fragment:
        raise ConfigError(f"{setting}: the URL of a relay has no user, query or fragment")
    name = f"[{host}]" if ":" in host else host
    if port is not None and port != _PORTS[scheme]:
        name += f":{port}"
    if len(name) > limits.RELAY_NAME_BYTES:
        raise ConfigError(f"{setting}: the relay's host name is too long")
    path = parts.path if parts.path not in ("", "/") else PATH
    return RelayUrl(f"{scheme}://{name}{path}", name)


def is_called(name_untrusted: str, names: Collection[str]) -> bool:
    """Whether `name_untrusted` is one of the relay's names. A name without a port matches all ports, and
    clients omit the default port of their scheme. A wildcard (`*.example.com`) matches nothing: other hosts
    may use it too."""
    host, port = _parts(name_untrusted)
    ports = {"", port} if port else {"", *map(str, _PORTS.values())}
    return host != "" and any(own == host and own_port in ports for own, own_port in map(_parts, names))


def _parts(name: str) -> tuple[str, str]:
    """Host and port (empty if there is none). Addresses are in a normal form, for comparison."""
    found = _PORT.search(name) if name.startswith("[") or name.count(":") == 1 else None
    host, port = (name, "") if found is None else (name[: found.start()], found.group()[1:])
    host = host.lower().strip("[]").rstrip(".")
    try:
        address = ip_address(host)
    except ValueError:
        return host, port
    mapped = address.ipv4_mapped if address.version == 6 else None
    return str(mapped or address), port


def _signed(nonce: bytes, name: str) -> bytes:
    return _SIGNED + bytes((VERSION,)) + nonce + name.encode()


def _proven(endpoint_id: EndpointId, signed: bytes, signature: bytes) -> bytes:
    return endpoint_id + signature + signed


DROPS: Final = ("gone", "queue", "rate")


class RelayLimits(NamedTuple):
    """All but the first are for each client."""

    clients: int = limits.RELAY_CLIENTS
    queue_bytes: int = limits.RELAY_QUEUE_BYTES
    datagrams: Rate = Rate(limits.RELAY_DATAGRAMS_PER_S, limits.RELAY_DATAGRAMS_BURST)
    bytes_: Rate = Rate(limits.RELAY_BYTES_PER_S, limits.RELAY_BYTES_BURST)


class DroppingQueue:
    """Frames for one receiver, limited in bytes. When it is full, the oldest are dropped."""

    __slots__ = ("_frames", "_max_bytes", "size")

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._frames: deque[bytes] = deque()
        self.size = 0
        """In bytes."""

    def __len__(self) -> int:
        return len(self._frames)

    def push(self, frame: bytes) -> int:
        """Returns the number of frames that were dropped."""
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
    endpoint_id: EndpointId
    queue: DroppingQueue
    wake: Callable[[], None]
    """Called when there is something in the queue, or the session has ended."""
    ended: RelayError | None = None

    def end(self, why: RelayError) -> None:
        """Let the connection be closed with this reason."""
        self.ended = why
        self.wake()


class Hub:
    def __init__(self, bounds: RelayLimits) -> None:
        self.limits = bounds
        self._sessions: dict[EndpointId, RelaySession] = {}
        self._datagrams = RateLimiter(bounds.datagrams, bounds.clients)
        self._bytes = RateLimiter(bounds.bytes_, bounds.clients)
        self.entered = 0
        """Clients accepted since the start."""
        self.forwarded = 0
        self.forwarded_bytes = 0
        self.dropped: Counter[str] = Counter()
        """Dropped datagrams by reason, one of `DROPS`."""

    def __len__(self) -> int:
        return len(self._sessions)

    @property
    def sessions(self) -> list[RelaySession]:
        return list(self._sessions.values())

    @property
    def queued_bytes(self) -> int:
        return sum(session.queue.size for session in self._sessions.values())

    def enter(self, endpoint_id: EndpointId, wake: Callable[[], None]) -> RelaySession:
        """Add an authenticated client. An older connection with the same key is closed.

        Raises `RelayError` (`full`).
        """
        older = self._sessions.get(endpoint_id)
        if older is None and len(self._sessions) >= self.limits.clients:
            raise RelayError("full", f"this relay has {self.limits.clients} clients already")
        queue = DroppingQueue(self.limits.queue_bytes)
        session = self._sessions[endpoint_id] = RelaySession(endpoint_id, queue, wake)
        self.entered += 1
        if older is not None:
            older.end(RelayError("replaced", "a newer connection with the same key took this one's place"))
        return session

    def leave(self, session: RelaySession) -> None:
        session.queue.clear()
        if self._sessions.get(session.endpoint_id) is session:
            del self._sessions[session.endpoint_id]

    def forward(self, session: RelaySession, datagram: Datagram, now_s: float) -> None:
        """Queue a client's datagram for its receiver, or drop it."""
        size = len(datagram.payload)
        sender = session.endpoint_id
        if self._datagrams.take(sender, now_s) or self._bytes.take(sender, now_s, size):
            self.dropped["rate"] += 1
            return
        target = self._sessions.get(datagram.peer)
        if target is None or target.ended is not None:
            self.dropped["gone"] += 1
            self.give(session, encode_frame(Gone(datagram.peer)))
            return
        self.give(target, encode_datagram(sender, datagram.payload))
        self.forwarded += 1
        self.forwarded_bytes += size

    def give(self, session: RelaySession, frame: bytes) -> None:
        """Queue an encoded frame for a client."""
        self.dropped["queue"] += session.queue.push(frame)
        session.wake()
