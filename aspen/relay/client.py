"""The relays that a node uses, and the client of each (shell).

A node stays connected to all of them, so that peers can reach it through any. Each dial chooses a relay; one
that has just reported the peer as not connected comes last.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections import OrderedDict
from collections.abc import Callable, Sequence
from typing import Final, NoReturn

import aiohttp
import structlog

from aspen import limits
from aspen.errors import RelayError
from aspen.identity import Authenticator, EndpointId, Identity
from aspen.net.endpoint import Endpoint
from aspen.net.udp import Relays
from aspen.ratelimit import keep_latest
from aspen.relay import core
from aspen.tasks import Tasks, running

log = structlog.get_logger("aspen.relay")

Receive = Callable[[bytes, bytes], None]
"""Called with the sender's endpoint id and the datagram."""

_LAST_TURNS: Final = 20
_LAST_TURN_S: Final = 0.01

# Refusals that the next attempt will get too, so there is no hurry.
_LASTING: Final = frozenset({"version", "wrong_name", "wrong_key", "not_allowed", "replaced"})


class RelayClient:
    """A connection to one relay. `send` drops datagrams while there is none."""

    def __init__(
        self,
        url: core.RelayUrl,
        identity: Identity,
        authenticators: Sequence[Authenticator],
        receive: Receive,
        gone: Callable[[bytes], None],
        connected: Callable[[], None],
    ) -> None:
        """`authenticators` prove the cluster secret if the relay asks for it. `gone` is called with each peer
        that isn't connected to the relay, `connected` each time the relay has accepted this node."""
        self.url = url
        self.connected = False
        self.problem = ""
        """Why the last attempt failed, or the connection was lost."""
        self.probe: tuple[tuple[str, int], bytes] | None = None
        """UDP address of the relay, and the datagram to send there, so that it can report this node's
        address."""
        self.observed: tuple[str, int] | None = None
        """This node's address, as the relay reported it last."""
        self._identity = identity
        self._authenticators = authenticators
        self._receive = receive
        self._gone = gone
        self._on_connected = connected
        self._queue = core.DroppingQueue(limits.RELAY_QUEUE_BYTES)
        self._woken = asyncio.Event()
        self._tasks = Tasks()

    def start(self) -> None:
        self._tasks.start(self._stay_connected(), "relay client")

    async def stop(self) -> None:
        """Waits a moment for queued datagrams to be sent."""
        for _ in range(_LAST_TURNS):
            if not (self.connected and self._queue):
                break
            await asyncio.sleep(_LAST_TURN_S)
        await self._tasks.stop()

    def send(self, peer: bytes, datagram: bytes) -> None:
        """Never blocks. If the queue is full, the oldest datagrams are dropped."""
        if self.connected:
            self._queue.push(core.encode_datagram(peer, datagram))
            self._woken.set()

    async def _stay_connected(self) -> None:
        failures = 0
        async with aiohttp.ClientSession() as session:
            while True:
                code = "unreachable"
                try:
                    await self._connect(session)
                except RelayError as error:
                    code, problem = error.code, str(error)
                except (aiohttp.ClientError, OSError, TimeoutError) as error:
                    problem = str(error) or type(error).__name__
                except Exception as error:
                    log.exception("a relay's client failed", relay=self.url.websocket)
                    problem = type(error).__name__
                was_connected, self.connected = self.connected, False
                self.probe = None
                if was_connected:
                    failures = 0
                if was_connected or problem != self.problem:
                    log.warning("no relay", relay=self.url.websocket, code=code, reason=problem)
                self.problem = problem
                await asyncio.sleep(self._wait_s(failures, code))
                failures += 1

    def _wait_s(self, failures: int, code: str) -> float:
        """The delay grows exponentially with full jitter, so that a restarted relay's clients don't return in
        step."""
        ceiling = limits.RELAY_RECONNECT_MAX_MS
        if code not in _LASTING:
            ceiling = min(ceiling, limits.RELAY_RECONNECT_MIN_MS << min(failures, 16))
        return (limits.RELAY_RECONNECT_MIN_MS + ceiling * random.random()) / 1000  # noqa: S311  no secret

    async def _connect(self, session: aiohttp.ClientSession) -> NoReturn:
        """Connect, and raise when the connection is lost or can't be made."""
        socket, welcome = await _authenticate(session, self.url, self._identity, self._authenticators)
        stop_writing = running(self._write(socket), "relay client writer")
        try:
            peername = socket.get_extra_info("peername")
            if welcome.udp_port and peername is not None:
                self.probe = (str(peername[0]), welcome.udp_port), core.PROBE_MAGIC + welcome.token
            self._queue.clear()
            self.connected, self.problem = True, ""
            log.info("relay connected", relay=self.url.websocket)
            self._on_connected()
            while True:
                match await _next(socket):
                    case core.Datagram(peer, payload):
                        self._receive(peer, payload)
                    case core.Gone(peer):
                        self._gone(peer)
                    case core.Observed(host, port):
                        self.observed = host, port
                    case _:
                        raise RelayError("malformed", "the relay sent a frame that a client doesn't expect")
        finally:
            await stop_writing()
            await socket.close()

    async def _write(self, socket: aiohttp.ClientWebSocketResponse) -> None:
        while True:
            if (frame := self._queue.pop()) is not None:
                await socket.send_bytes(frame)
            else:
                self._woken.clear()
                await self._woken.wait()


async def check_access(url: core.RelayUrl, authenticators: Sequence[Authenticator]) -> None:
    """Check that a relay accepts clients that know the cluster secret, with a new key.

    Raises `RelayError`, `aiohttp.ClientError`, `OSError` (`TimeoutError` too).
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
    """Connect and authenticate. Raises as `check_access`."""
    async with asyncio.timeout(limits.RELAY_HANDSHAKE_MS / 1000):
        socket = await session.ws_connect(
            url.websocket, heartbeat=limits.RELAY_HEARTBEAT_MS / 1000, max_msg_size=limits.RELAY_FRAME_BYTES
        )
        try:
            challenge = await _next(socket)
            if not isinstance(challenge, core.RelayChallenge):
                raise RelayError("malformed", "the server there is not a relay")
            await socket.send_bytes(
                core.encode_frame(core.prove(identity, challenge, url.name, authenticators))
            )
            welcome = await _next(socket)
            if not isinstance(welcome, core.Welcome):
                raise RelayError("malformed", "the relay's answer to the proof is not a welcome")
        except BaseException:
            await socket.close()
            raise
    return socket, welcome


async def _next(socket: aiohttp.ClientWebSocketResponse) -> core.Frame:
    """The relay's next frame. Raises `RelayError` if it is malformed or a refusal, `ConnectionError` at the
    end."""
    message = await socket.receive()
    if message.type is not aiohttp.WSMsgType.BINARY:
        raise ConnectionError("the relay closed the connection")
    frame = core.decode_frame(message.data)
    if isinstance(frame, core.Refused):
        raise RelayError(frame.code, frame.reason)
    return frame


class RelayPool(Relays):
    """A node's connections to its relays. Call `deliver_to` and `use`."""

    def __init__(self, identity: Identity, authenticators: Sequence[Authenticator]) -> None:
        self.receive: Callable[[str, EndpointId, bytes], None] = lambda relay, endpoint_id, datagram: None
        """Called with relay, sender and datagram."""
        self.changed: Callable[[], None] = lambda: None
        """Called when another relay is connected."""
        self.announced: Callable[[EndpointId], str | None] = lambda endpoint_id: None
        """Returns the relay that a peer has announced."""
        self._identity = identity
        self._authenticators = authenticators
        self._clients: dict[str, RelayClient] = {}
        self._own: tuple[str, LocalRelay] | None = None
        self._gone: OrderedDict[tuple[str, EndpointId], float] = OrderedDict()
        self._ending = Tasks()

    def deliver_to(self, endpoint: Endpoint) -> None:
        """Give received datagrams to an endpoint."""
        self.receive, self.changed = endpoint.relayed, endpoint.relays_changed

    def use(self, urls: Sequence[core.RelayUrl]) -> None:
        """Connect to the first `RELAY_URLS` of these, and disconnect from all others."""
        own = None if self._own is None else self._own[0]
        wanted = {url.websocket: url for url in urls if url.websocket != own}
        wanted = dict(list(wanted.items())[: limits.RELAY_URLS])
        for relay in self._clients.keys() - wanted.keys():
            self._ending.start(self._clients.pop(relay).stop())
        self._clients = {
            relay: self._clients.get(relay) or self._client(url) for relay, url in wanted.items()
        }

    def attach(self, url: core.RelayUrl, hub: core.Hub) -> None:
        """Use the relay in this process, which others know by `url`. Call again when that has changed."""
        relay = url.websocket
        if self._own is not None:
            if self._own[0] == relay:
                return
            self._own[1].stop()
        self._own = relay, LocalRelay(hub, self._identity.endpoint_id, self._receiver(relay))
        self.changed()

    async def stop(self) -> None:
        self.use(())
        if self._own is not None:
            self._own[1].stop()
            self._own = None
        await self._ending.wait()

    def status(self) -> dict[str, bool]:
        """By relay, whether it is connected."""
        return {relay: client.connected for relay, client in self._connections()}

    @property
    def connected(self) -> list[core.RelayUrl]:
        """Relays in other processes that this node is connected to."""
        return [client.url for client in self._clients.values() if client.connected]

    @property
    def probes(self) -> list[tuple[tuple[str, int], bytes]]:
        """Addresses, and datagrams to send there from the QUIC port, so that relays can report where they
        come from."""
        return [client.probe for client in self._clients.values() if client.probe is not None]

    @property
    def observed(self) -> list[tuple[str, int]]:
        """The addresses at which relays see this node's QUIC port."""
        seen = [client.observed for client in self._clients.values() if client.connected and client.observed]
        return list(dict.fromkeys(seen))

    @property
    def home(self) -> str | None:
        """The relay to announce: the first that is connected."""
        return next((relay for relay, client in self._connections() if client.connected), None)

    # --- for the endpoint -------------------------------------------------------------------------

    def ways_to(self, endpoint_id: EndpointId) -> Sequence[str]:
        announced = self.announced(endpoint_id)
        now = time.monotonic()
        ways = [
            (now < self._gone.get((relay, endpoint_id), 0.0), relay != announced, relay)
            for relay, client in self._connections()
            if client.connected
        ]
        return [relay for *_, relay in sorted(ways, key=lambda way: way[:2])]

    def send(self, relay: str, endpoint_id: EndpointId, datagram: bytes) -> None:
        client = self._own[1] if self._own is not None and self._own[0] == relay else self._clients.get(relay)
        if client is not None:
            client.send(endpoint_id, datagram)

    # --- internal ---------------------------------------------------------------------------------

    def _connections(self) -> list[tuple[str, RelayClient | LocalRelay]]:
        own = [] if self._own is None else [self._own]
        return [*own, *self._clients.items()]

    def _client(self, url: core.RelayUrl) -> RelayClient:
        relay = url.websocket
        client = RelayClient(
            url,
            self._identity,
            self._authenticators,
            self._receiver(relay),
            gone=lambda peer: self._note_gone(relay, peer),
            connected=lambda: self.changed(),
        )
        client.start()
        return client

    def _receiver(self, relay: str) -> Receive:
        def receive(peer: bytes, datagram: bytes) -> None:
            self._gone.pop((relay, peer), None)
            self.receive(relay, peer, datagram)

        return receive

    def _note_gone(self, relay: str, peer: EndpointId) -> None:
        until = time.monotonic() + limits.RELAY_GONE_MS / 1000
        keep_latest(self._gone, (relay, peer), until, limits.RELAY_GONE_PEERS)


class LocalRelay:
    """A connection to the relay in this process, without a WebSocket."""

    def __init__(self, hub: core.Hub, own_id: EndpointId, receive: Receive) -> None:
        self._hub = hub
        self._receive = receive
        self._loop = asyncio.get_running_loop()
        self._scheduled = False
        self._session: core.RelaySession = hub.enter(own_id, self._wake)

    @property
    def connected(self) -> bool:
        return self._session.ended is None

    def send(self, peer: bytes, datagram: bytes) -> None:
        self._hub.forward(self._session, core.Datagram(peer, datagram), time.monotonic())

    def stop(self) -> None:
        self._hub.leave(self._session)

    def _wake(self) -> None:
        if not self._scheduled:
            self._scheduled = True
            self._loop.call_soon(self._drain)

    def _drain(self) -> None:
        self._scheduled = False
        while (encoded := self._session.queue.pop()) is not None:
            frame = core.decode_frame(encoded)
            if isinstance(frame, core.Datagram):
                self._receive(frame.peer, frame.payload)
