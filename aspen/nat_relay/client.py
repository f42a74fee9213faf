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
from dataclasses import dataclass
from functools import partial
from typing import Final, NoReturn

import aiohttp
import structlog

from aspen import limits
from aspen.base.ratelimit import keep_latest
from aspen.base.tasks import Tasks, running
from aspen.errors import RelayError
from aspen.identity import Authenticator, EndpointId, Identity
from aspen.nat_relay import core
from aspen.net.endpoint import Endpoint
from aspen.net.udp import Relays

log = structlog.get_logger("aspen.relay")

Receive = Callable[[bytes, bytes], None]
"""Called with the sender's endpoint id and the datagram."""

_LAST_TURNS: Final = 20
_LAST_TURN_S: Final = 0.01

# Refusals that the next attempt will get too, so there is no hurry.
_LASTING: Final = frozenset({"version", "wrong_name", "wrong_key", "not_allowed", "replaced"})


@dataclass(eq=False, repr=False)
class RelayClient:
    """A connection to one relay. `send` drops datagrams while there is none."""

    url: core.RelayUrl
    _identity: Identity
    _authenticators: Sequence[Authenticator]
    """They prove the cluster secret if the relay asks for it."""
    _receive: Receive
    _gone: Callable[[bytes], None]
    """Called with each peer that isn't connected to the relay."""
    _on_connected: Callable[[], None]

    def __post_init__(self) -> None:
        self.connected = False
        self.problem = ""
        """Why the last attempt failed, or the connection was lost."""
        self.probe: tuple[tuple[str, int], bytes] | None = None
        """See `RelayPool.probes`."""
        self.observed: tuple[str, int] | None = None
        """This node's address, as the relay reported it last."""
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
            proof = core.prove(identity, challenge, url.name, authenticators)
            await socket.send_bytes(core.encode_frame(proof))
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
        self._own: dict[str, LocalRelay] = {}
        """The relay in this process, if there is one."""
        self._gone: OrderedDict[tuple[str, EndpointId], float] = OrderedDict()
        self._ending = Tasks()

    def deliver_to(self, endpoint: Endpoint) -> None:
        """Give received datagrams to an endpoint."""
        self.receive, self.changed = endpoint.relayed, endpoint.relays_changed

    def use(self, urls: Sequence[core.RelayUrl]) -> None:
        """Connect to the first `RELAY_URLS` of these, and disconnect from all others."""
        wanted = {url.websocket: url for url in urls if url.websocket not in self._own}
        wanted = dict(list(wanted.items())[: limits.RELAY_URLS])
        for relay in self._clients.keys() - wanted.keys():
            self._ending.start(self._clients.pop(relay).stop())
        self._clients = {relay: self._clients.get(relay) or self._client(wanted[relay]) for relay in wanted}

    def attach(self, url: core.RelayUrl, hub: core.Hub) -> None:
        """Use the relay in this process, which others know by `url`. Call again when that has changed."""
        if (relay := url.websocket) not in self._own:
            self._detach()
            self._own[relay] = LocalRelay(hub, self._identity.endpoint_id, partial(self._received, relay))
            self.changed()

    def _detach(self) -> None:
        if self._own:
            self._own.popitem()[1].stop()

    async def stop(self) -> None:
        self.use(())
        self._detach()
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

    def ways_to(self, endpoint_id: EndpointId) -> Sequence[str]:
        announced, now = self.announced(endpoint_id), time.monotonic()
        ways = [relay for relay, client in self._connections() if client.connected]
        return sorted(ways, key=lambda way: (now < self._gone.get((way, endpoint_id), 0.0), way != announced))

    def send(self, relay: str, endpoint_id: EndpointId, datagram: bytes) -> None:
        if (client := self._own.get(relay) or self._clients.get(relay)) is not None:
            client.send(endpoint_id, datagram)

    def _connections(self) -> list[tuple[str, RelayClient | LocalRelay]]:
        return [*self._own.items(), *self._clients.items()]

    def _client(self, url: core.RelayUrl) -> RelayClient:
        receive, gone = partial(self._received, url.websocket), partial(self._note_gone, url.websocket)
        client = RelayClient(url, self._identity, self._authenticators, receive, gone, lambda: self.changed())
        client.start()
        return client

    def _received(self, relay: str, peer: bytes, datagram: bytes) -> None:
        self._gone.pop((relay, peer), None)
        self.receive(relay, peer, datagram)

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
