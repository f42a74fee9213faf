"""The NAT relay client, and the pool of relays that a node uses.

A NAT relay forwards QUIC datagrams, over WebSocket, between nodes that cannot reach each other directly. A
node stays connected to all its relays, so that peers can reach it through any of them. Each dial chooses one
relay. A relay is tried last if it recently reported that the peer is not connected to it.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections import OrderedDict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final, NoReturn

import aiohttp
import structlog

from aspen.base import limits
from aspen.base.internal_errors import log_internal_error
from aspen.base.ratelimit import keep_latest
from aspen.base.tasks import Tasks, start_task
from aspen.errors import RelayError
from aspen.identity import Authenticator, EndpointId, Identity
from aspen.peers.endpoint import Endpoint
from aspen.peers.nat_relay import core
from aspen.transport.quic.udp import Relays

log = structlog.get_logger("aspen.relay")

# After a NAT relay reports that a peer isn't connected to it, dials to that peer prefer other relays for this
# long.
_RELAY_PEER_ABSENT_MS: Final = 10_000
# A client remembers such reports for at most this many peers.
_RELAY_ABSENT_PEERS: Final = 1_024

# The backoff for reconnecting to a NAT relay stays in this range. The maximum is kept low, so that a client
# reconnects before its relayed QUIC connections time out.
_RELAY_RECONNECT_MIN_MS: Final = 100
RELAY_RECONNECT_MAX_MS: Final = 3_000


Receive = Callable[[bytes, bytes], None]
"""A callback that takes the sender's endpoint ID and the datagram."""

# On shutdown, the client checks this many times, at this interval, whether its queue has drained.
_DRAIN_CHECKS: Final = 20
_DRAIN_INTERVAL_S: Final = 0.01
_MAX_BACKOFF_EXPONENT: Final = 16

# These refusals are likely to recur, so they are retried with the maximum backoff.
_PERSISTENT_REFUSALS: Final = frozenset({"version", "wrong_name", "wrong_key", "not_allowed", "replaced"})


@dataclass(eq=False, repr=False)
class RelayClient:
    """Maintains the connection to one NAT relay. `send` drops datagrams while it is disconnected."""

    url: core.RelayUrl
    _identity: Identity
    _authenticators: Sequence[Authenticator]
    """Used to prove the cluster secret if the relay requires it."""
    _on_datagram: Receive
    _on_absent: Callable[[bytes], None]
    """Called when the relay reports that a peer is not connected to it."""
    _on_connected: Callable[[], None]

    def __post_init__(self) -> None:
        self.connected = False
        self.last_error = ""
        """The reason why the last attempt failed or the connection was lost."""
        self.ip_address = ""
        """The address at which the relay was last reached."""
        self.probe: tuple[tuple[str, int], bytes] | None = None
        """The relay's UDP address, and the datagram to send there to learn this node's public address."""
        self.observed: tuple[str, int] | None = None
        """This node's public address, as last reported by the relay."""
        self._queue = core.DroppingQueue(limits.RELAY_QUEUE_BYTES)
        self._wakeup = asyncio.Event()
        self._tasks = Tasks()

    def start(self) -> None:
        self._tasks.start(self._stay_connected(), "relay client")

    async def stop(self) -> None:
        """Wait briefly for queued datagrams to be sent, and then disconnect."""
        for _ in range(_DRAIN_CHECKS):
            if not (self.connected and self._queue):
                break
            await asyncio.sleep(_DRAIN_INTERVAL_S)
        await self._tasks.stop()

    def send(self, peer: bytes, datagram: bytes) -> None:
        """Queue a datagram without blocking. If the queue is full, the oldest datagrams are dropped."""
        if self.connected:
            self._queue.push(core.encode_datagram(peer, datagram))
            self._wakeup.set()

    async def _stay_connected(self) -> None:
        failures = 0
        async with aiohttp.ClientSession() as session:
            while True:
                code = "unreachable"
                try:
                    await self._connect(session)
                except RelayError as error:
                    code = error.code
                    last_error = str(error)
                except (aiohttp.ClientError, OSError, TimeoutError) as error:
                    last_error = str(error) or type(error).__name__
                except Exception as error:
                    log_internal_error(log, "relay_client_failed", relay=self.url.websocket)
                    last_error = type(error).__name__
                was_connected = self.connected
                self.connected = False
                self.probe = None
                if was_connected:
                    failures = 0
                if was_connected or last_error != self.last_error:
                    log.warning("relay_unavailable", relay=self.url.websocket, code=code, reason=last_error)
                self.last_error = last_error
                await asyncio.sleep(self._backoff_s(failures, code))
                failures += 1

    def _backoff_s(self, failures: int, code: str) -> float:
        """Return an exponential backoff with full jitter, so that clients do not reconnect in lockstep."""
        ceiling_ms = RELAY_RECONNECT_MAX_MS
        if code not in _PERSISTENT_REFUSALS:
            exponent = min(failures, _MAX_BACKOFF_EXPONENT)
            ceiling_ms = min(ceiling_ms, _RELAY_RECONNECT_MIN_MS << exponent)
        return (_RELAY_RECONNECT_MIN_MS + ceiling_ms * random.random()) / 1000  # noqa: S311  jitter

    async def _connect(self, session: aiohttp.ClientSession) -> NoReturn:
        """Connect and receive frames until the connection fails. This always ends by raising."""
        socket, welcome = await _authenticate(session, self.url, self._identity, self._authenticators)
        stop_writing = start_task(self._write(socket), "relay client writer")
        try:
            peername = socket.get_extra_info("peername")
            self.ip_address = "" if peername is None else str(peername[0])
            if welcome.udp_port and peername is not None:
                probe_address = (self.ip_address, welcome.udp_port)
                self.probe = (probe_address, core.PROBE_MAGIC + welcome.token)
            self._queue.clear()
            self.connected = True
            self.last_error = ""
            log.info("relay_connected", relay=self.url.websocket)
            self._on_connected()
            while True:
                match await _receive_frame(socket):
                    case core.Datagram(peer, payload):
                        self._on_datagram(peer, payload)
                    case core.Gone(peer):
                        self._on_absent(peer)
                    case core.Observed(host, port):
                        self.observed = host, port
                    case _:
                        raise RelayError("malformed", "the relay sent an unexpected frame")
        finally:
            await stop_writing()
            await socket.close()

    async def _write(self, socket: aiohttp.ClientWebSocketResponse) -> None:
        while True:
            if (frame := self._queue.pop()) is not None:
                await socket.send_bytes(frame)
            else:
                self._wakeup.clear()
                await self._wakeup.wait()


async def check_access(url: core.RelayUrl, authenticators: Sequence[Authenticator]) -> None:
    """Check that a NAT relay accepts the cluster secret, by connecting with a throwaway identity key.

    Raises `RelayError`, `aiohttp.ClientError` or `OSError` (including `TimeoutError`).
    """
    async with aiohttp.ClientSession() as session:
        socket, _ = await _authenticate(session, url, Identity.generate(), authenticators)
        await socket.close()


async def _authenticate(
    session: aiohttp.ClientSession,
    url: core.RelayUrl,
    identity: Identity,
    authenticators: Sequence[Authenticator],
) -> tuple[aiohttp.ClientWebSocketResponse, core.Welcome]:
    """Connect and authenticate. Raises the same exceptions as `check_access`."""
    async with asyncio.timeout(limits.RELAY_HANDSHAKE_MS / 1000):
        socket = await session.ws_connect(
            url.websocket, heartbeat=limits.RELAY_HEARTBEAT_MS / 1000, max_msg_size=limits.RELAY_FRAME_BYTES
        )
        try:
            challenge = await _receive_frame(socket)
            if not isinstance(challenge, core.RelayChallenge):
                raise RelayError("malformed", "the server at this URL is not a NAT relay")
            proof = core.prove(identity, challenge, url.name, authenticators)
            await socket.send_bytes(core.encode_frame(proof))
            welcome = await _receive_frame(socket)
            if not isinstance(welcome, core.Welcome):
                raise RelayError("malformed", "the relay did not respond to the proof with a welcome frame")
        except BaseException:
            await socket.close()
            raise
    return socket, welcome


async def _receive_frame(socket: aiohttp.ClientWebSocketResponse) -> core.Frame:
    """Return the next frame.

    Raises `RelayError` for a refusal or a malformed frame, and `ConnectionError` if the connection closes.
    """
    message = await socket.receive()
    if message.type is not aiohttp.WSMsgType.BINARY:
        raise ConnectionError("the relay closed the connection")
    frame = core.decode_frame(message.data)
    if isinstance(frame, core.Refused):
        raise RelayError(frame.code, frame.reason)
    return frame


class RelayPool(Relays):
    """A node's connections to its NAT relays. Set it up by calling `deliver_to` and then `use`."""

    def __init__(self, identity: Identity, authenticators: Sequence[Authenticator]) -> None:
        self.receive: Callable[[str, EndpointId, bytes], None] = lambda relay, endpoint_id, datagram: None
        """Called with the relay's URL, the sender and the datagram."""
        self.on_relay_available: Callable[[], None] = lambda: None
        """Called when a relay becomes available."""
        self.get_announced_relay: Callable[[EndpointId], str | None] = lambda endpoint_id: None
        """Returns the URL of the relay that a peer has announced, if any."""
        self._identity = identity
        self._authenticators = authenticators
        self._clients: dict[str, RelayClient] = {}
        self._local: dict[str, LocalRelay] = {}
        """The relay that runs in this process, if there is one."""
        self._absent_until: OrderedDict[tuple[str, EndpointId], float] = OrderedDict()
        """For each relay and peer, the time until which the peer is assumed not to be connected to it."""
        self._stop_tasks = Tasks()

    def deliver_to(self, endpoint: Endpoint) -> None:
        """Deliver received datagrams to `endpoint`."""
        self.receive = endpoint.receive_relayed_datagram
        self.on_relay_available = endpoint.relays_changed

    def use(self, urls: Sequence[core.RelayUrl]) -> None:
        """Connect to the first `RELAY_URLS` relays in `urls`, and disconnect from all others."""
        # `_local` has at most one entry, the relay in this process, which needs no client.
        selected = {url.websocket: url for url in urls if url.websocket not in self._local}
        selected = dict(list(selected.items())[: limits.RELAY_URLS])
        for relay in self._clients.keys() - selected.keys():
            self._stop_tasks.start(self._clients.pop(relay).stop())
        self._clients = {
            relay: self._clients.get(relay) or self._start_client(selected[relay]) for relay in selected
        }

    def attach(self, url: core.RelayUrl, hub: core.Hub) -> None:
        """Use the relay in this process, whose public URL is `url`. Call this again if the URL changes."""
        if (relay := url.websocket) not in self._local:
            self._detach()
            self._local[relay] = LocalRelay(
                hub, self._identity.endpoint_id, partial(self._handle_datagram, relay)
            )
            self.on_relay_available()

    def _detach(self) -> None:
        if self._local:
            _, local_relay = self._local.popitem()
            local_relay.stop()

    async def stop(self) -> None:
        self.use(())
        self._detach()
        await self._stop_tasks.wait()

    def status(self) -> dict[str, bool]:
        """Return a mapping from each relay's URL to whether it is connected."""
        return {relay: client.connected for relay, client in self._connections()}

    @property
    def connected(self) -> list[core.RelayUrl]:
        """The remote relays that this node is connected to."""
        return [client.url for client in self._clients.values() if client.connected]

    @property
    def ip_addresses(self) -> set[str]:
        """The addresses of the remote relays that this node is connected to."""
        return {client.ip_address for client in self._clients.values() if client.connected}

    @property
    def probes(self) -> list[tuple[tuple[str, int], bytes]]:
        """The UDP probes, as (address, datagram) pairs.

        When a probe is sent from this node's QUIC port, the relay reports the port's public address.
        """
        return [client.probe for client in self._clients.values() if client.probe is not None]

    @property
    def observed_addresses(self) -> list[tuple[str, int]]:
        """The public addresses of this node's QUIC port, as seen by the relays."""
        seen = [client.observed for client in self._clients.values() if client.connected and client.observed]
        return list(dict.fromkeys(seen))

    @property
    def home_relay(self) -> str | None:
        """The relay that this node announces, which is the first connected one."""
        return next((relay for relay, client in self._connections() if client.connected), None)

    def candidate_relays(self, endpoint_id: EndpointId) -> Sequence[str]:
        announced = self.get_announced_relay(endpoint_id)
        now = time.monotonic()

        # False sorts first: prefer relays where the peer isn't absent, then the relay that it announced.
        def rank(relay: str) -> tuple[bool, bool]:
            is_absent = now < self._absent_until.get((relay, endpoint_id), 0.0)
            return is_absent, relay != announced

        return sorted((relay for relay, client in self._connections() if client.connected), key=rank)

    def send(self, relay: str, endpoint_id: EndpointId, datagram: bytes) -> None:
        if (client := self._local.get(relay) or self._clients.get(relay)) is not None:
            client.send(endpoint_id, datagram)

    def _connections(self) -> list[tuple[str, RelayClient | LocalRelay]]:
        return [*self._local.items(), *self._clients.items()]

    def _start_client(self, url: core.RelayUrl) -> RelayClient:
        receive = partial(self._handle_datagram, url.websocket)
        on_absent = partial(self._mark_absent, url.websocket)
        client = RelayClient(
            url, self._identity, self._authenticators, receive, on_absent, lambda: self.on_relay_available()
        )
        client.start()
        return client

    def _handle_datagram(self, relay: str, peer: bytes, datagram: bytes) -> None:
        self._absent_until.pop((relay, peer), None)
        self.receive(relay, peer, datagram)

    def _mark_absent(self, relay: str, peer: EndpointId) -> None:
        until = time.monotonic() + _RELAY_PEER_ABSENT_MS / 1000
        keep_latest(self._absent_until, (relay, peer), until, _RELAY_ABSENT_PEERS)


class LocalRelay:
    """A connection to the NAT relay in this process, which bypasses WebSocket."""

    def __init__(self, hub: core.Hub, own_id: EndpointId, receive: Receive) -> None:
        self._hub = hub
        self._on_datagram = receive
        self._loop = asyncio.get_running_loop()
        self._is_drain_scheduled = False
        self._session: core.RelaySession = hub.enter(own_id, self._schedule_drain)

    @property
    def connected(self) -> bool:
        return self._session.ended is None

    def send(self, peer: bytes, datagram: bytes) -> None:
        self._hub.forward(self._session, core.Datagram(peer, datagram), time.monotonic())

    def stop(self) -> None:
        self._hub.leave(self._session)

    def _schedule_drain(self) -> None:
        if not self._is_drain_scheduled:
            self._is_drain_scheduled = True
            self._loop.call_soon(self._drain)

    def _drain(self) -> None:
        self._is_drain_scheduled = False
        while (encoded := self._session.queue.pop()) is not None:
            frame = core.decode_frame(encoded)
            if isinstance(frame, core.Datagram):
                self._on_datagram(frame.peer, frame.payload)
