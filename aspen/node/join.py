"""A new node joins by a ticket.

Before the node starts, a `JoinClient` asks the nodes in the ticket to add it to the cluster
(`aspen.discovery.core.join`). It writes the answer to disk (`aspen.config.joined`), so the same command
repairs a crash at any point. The node then starts as a learner, and `Membership` asks for its vote
once it has caught up and a vote is free.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from functools import lru_cache
from typing import Final

import msgspec
import structlog

from aspen.base.z32 import encode_key
from aspen.config import ClusterBootstrapConfig, RelayMode, format_address
from aspen.config.joined import Joined
from aspen.discovery.core import join as protocol
from aspen.discovery.core.gossip import TOPIC_CONTEXT
from aspen.discovery.core.join import Admitted, JoinRequest, SignedTicket, Ticket
from aspen.errors import ConfigError, InputError, JoinError, TicketError
from aspen.identity import Address, ClusterSecret, ClusterSecrets, Identity, verify
from aspen.limits import JOIN_PAUSE_MS, JOIN_SERVE_MS, JOIN_TRY_MS, NET_DIAL_MS
from aspen.nat_relay.client import RelayPool
from aspen.nat_relay.core import COOKIE_CONTEXT, RelayUrl, parse_relay_url
from aspen.net.address_book import AddressBook
from aspen.net.channel import Channel, Service
from aspen.net.endpoint import ALPN_JOIN, ALPN_TICKET, Endpoint
from aspen.net.handshake import INCARNATION_BYTES, AuthenticatedPeer, Hello
from aspen.net.local_addresses import reachable_addresses
from aspen.raft.core.roster import NO_CLUSTER

log = structlog.get_logger("aspen.join")

PROTOCOL_VERSION: Final = 1
"""Version of the protocol between nodes. Nodes with different versions refuse each other."""

Report = Callable[[str], None]
"""Called with each line of progress."""


@asynccontextmanager
async def one_service(
    config: ClusterBootstrapConfig, identity: Identity, service: Service, book: AddressBook
) -> AsyncIterator[tuple[Channel, tuple[str, int]]]:
    """Serve one protocol on the node's QUIC port. Yields its channel and the bound address.

    Raises `ConfigError` if it can't be bound.
    """
    cookies = ClusterSecrets.of(config.all_cluster_secrets) if config.cluster_secret else None
    relays = RelayPool(identity, () if cookies is None else cookies.authenticators(COOKIE_CONTEXT))
    async with AsyncExitStack() as opened:
        opened.push_async_callback(relays.stop)
        if config.iroh.relay_mode is not RelayMode.DISABLED:
            relays.use(configured_relays(config))  # this node knows no announced ones yet
        # It is starting: members dial a node as soon as they have added it.
        endpoint = Endpoint(
            identity=identity, cookies=cookies, address_book=book, relays=relays, is_starting=True
        )
        channel = endpoint.serve(service)
        bound = await bind_quic(endpoint, config)
        opened.push_async_callback(endpoint.close)
        relays.deliver_to(endpoint)
        yield channel, bound


async def bind_quic(endpoint: Endpoint, config: ClusterBootstrapConfig) -> Address:
    try:
        return await endpoint.start(config.quic_host, config.quic_port)
    except OSError as error:
        raise ConfigError(f"QUIC can't bind {config.quic_host}:{config.quic_port}: {error}") from None


def new_hello() -> Callable[[], Hello]:
    """That of a node which belongs to no cluster."""
    hello = Hello(PROTOCOL_VERSION, NO_CLUSTER, 0, os.urandom(INCARNATION_BYTES))
    return lambda: hello


def without_repeats(report: Report) -> Report:
    """Leaves out a line that is the same as the one before."""
    return lru_cache(maxsize=1)(report)


def topics_of(config: ClusterBootstrapConfig) -> list[bytes]:
    return [ClusterSecret(text).derive(TOPIC_CONTEXT) for text in config.all_cluster_secrets]


def configured_relays(config: ClusterBootstrapConfig) -> list[RelayUrl]:
    """`relay_url`, then `relay_urls`. Raises `ConfigError`."""
    iroh = config.iroh
    first = [] if iroh.relay_url is None else [parse_relay_url("iroh.relay_url", iroh.relay_url)]
    return [*first, *(parse_relay_url("iroh.relay_urls", url) for url in iroh.relay_urls)]


class JoinClient:
    def __init__(self, config: ClusterBootstrapConfig, identity: Identity, report: Report) -> None:
        self._config = config
        self._identity = identity
        self._report = report
        self._asking = asyncio.Lock()
        self._unanswered = False
        """Whether a member was asked and its result is unknown: it may have added this node."""
        self._in_the_way: dict[bytes, str] = {}
        """Node → why it didn't add this one, last."""

    async def join(self, text_untrusted: str) -> tuple[Joined, int]:
        """Join a ticket's cluster. Returns the node's membership, and the port in its address. Raises
        `JoinError`."""
        ticket, shown = self._read(text_untrusted)
        book = AddressBook()
        for node in ticket.nodes:
            for address in node.addresses:
                book.add(node.endpoint_id, address, "ticket")
        nodes = [node.endpoint_id for node in ticket.nodes if node.endpoint_id != self._identity.endpoint_id]
        self._report(
            f"asking the cluster {ticket.cluster_id.hex()}, at {len(nodes)} of its nodes, "
            f"with {'the ticket' if shown else 'the cluster secret'}"
        )
        service = self._service(ticket.cluster_id, by_ticket=bool(shown))
        async with one_service(self._config, self._identity, service, book) as (channel, bound):
            wants_vote = not self._config.learner
            request = JoinRequest(shown, self._config.node_id, reachable_addresses(bound), wants_vote)
            admitted = await self._admission_under_free_id(channel, nodes, request)
        self._report(f"let in as node {admitted.node_id}")
        others = [member for member in admitted.members if member.endpoint_id != self._identity.endpoint_id]
        joined = Joined(
            cluster_id=admitted.cluster_id.hex(),
            node_id=admitted.node_id,
            cookie=admitted.cookie,
            peers=tuple(as_peer(member.node_id, member.endpoint_id, member.addresses) for member in others),
            learner=self._config.learner,
        )
        return joined, bound[1]

    def _read(self, text_untrusted: str) -> tuple[Ticket, str]:
        """The ticket, and the text to send: empty if this node knows the cluster secret."""
        config = self._config
        try:
            read = protocol.parse_ticket(text_untrusted)
            ticket = read.ticket if isinstance(read, SignedTicket) else read
            if config.cluster_secret:
                if ticket.topic not in topics_of(config):
                    raise TicketError("foreign", "it is of a cluster with another secret than this node's")
                return ticket, ""
            if not isinstance(read, SignedTicket):
                raise ConfigError(
                    "a plain ticket only tells where the cluster is: set ASPEN_CLUSTER_SECRET, "
                    "or use a signed ticket (aspen cluster ticket --signed)"
                )
            read.check(verify, int(time.time()))
        except TicketError as error:
            raise JoinError(error.code, f"ticket: {error}") from None
        return ticket, text_untrusted

    def _service(self, cluster_id: bytes, *, by_ticket: bool) -> Service:
        def admit(peer: AuthenticatedPeer) -> str | None:
            if peer.cluster_id == cluster_id:
                return None
            self._in_the_way[peer.endpoint_id] = "it belongs to no cluster, or to another than the ticket's"
            return "foreign_cluster"

        return Service(
            alpn=ALPN_TICKET if by_ticket else ALPN_JOIN,
            hello=new_hello(),
            admit=admit,
            needs_secret=not by_ticket,
            on_refused=self._refused,
        )

    def _refused(self, endpoint_id: bytes, code: str) -> None:
        self._in_the_way[endpoint_id] = code

    async def _admission_under_free_id(
        self, channel: Channel, nodes: Sequence[bytes], request: JoinRequest
    ) -> Admitted:
        """With `auto_cluster`, `node_id` is only a preference: a machine is replaced by starting another one
        with the same command, while the lost one still holds that id."""
        try:
            return await self._admission(channel, nodes, request)
        except JoinError as error:
            if error.code != "node_id_taken" or not (self._config.auto_cluster and request.node_id):
                raise
        self._report(f"node id {request.node_id} is taken: asking for a free one")
        return await self._admission(channel, nodes, msgspec.structs.replace(request, node_id=0))

    async def _admission(self, channel: Channel, nodes: Sequence[bytes], request: JoinRequest) -> Admitted:
        """Ask all nodes until one adds this node, or gives a reason that holds for all."""
        deadline = time.monotonic() + JOIN_TRY_MS / 1000
        while nodes:
            tries = [asyncio.create_task(self._try(channel, node, request)) for node in nodes]
            try:
                for done in asyncio.as_completed(tries):
                    if (admitted := await done) is not None:
                        return admitted
            finally:
                for each in tries:
                    each.cancel()
                await asyncio.gather(*tries, return_exceptions=True)
            if time.monotonic() >= deadline:
                break
            await asyncio.sleep(JOIN_PAUSE_MS / 1000)
        said = "; ".join(f"{encode_key(node)[:8]}…: {text}" for node, text in self._in_the_way.items())
        raise JoinError(
            "unanswered" if self._unanswered else "unreachable",
            f"none of the {len(nodes)} nodes that the ticket names let this one in ({said or 'none to ask'})",
        )

    async def _try(self, channel: Channel, node: bytes, request: JoinRequest) -> Admitted | None:
        """Ask one node. All are dialled at the same time, and asked one after the other."""
        try:
            stream = await channel.open_stream(node)
        except ConnectionError as error:
            if self._in_the_way.get(node) == "wrong_cookie":
                reason = "the cluster has another secret than this node (ASPEN_CLUSTER_SECRET)"
                raise JoinError("wrong_cookie", reason) from None
            self._in_the_way.setdefault(node, str(error))
            return None
        try:
            async with self._asking:
                await stream.send(protocol.encode(request))
                frame = await asyncio.wait_for(stream.receive(), (JOIN_SERVE_MS + NET_DIAL_MS) / 1000)
            if frame is None:
                raise ConnectionError("it closed the stream without an answer")
            answer = protocol.decode_answer(frame)
        except (ConnectionError, TimeoutError, InputError) as error:
            self._in_the_way[node] = str(error) or "it did not answer in time"
            self._unanswered = True
            return None
        finally:
            stream.close()
        if isinstance(answer, Admitted):
            return answer
        if answer.code in protocol.FINAL_CODES:
            raise JoinError(answer.code, answer.reason)
        self._unanswered |= answer.code == protocol.OUTCOME_UNKNOWN
        self._in_the_way[node] = answer.reason
        self._report(f"node {encode_key(node)[:8]}… can't let this one in now: {answer.reason}")
        return None


def as_peer(node_id: int, endpoint_id: bytes, addresses: Sequence[tuple[str, int]]) -> str:
    """In the form of the setting `peers`."""
    return "@".join([str(node_id), encode_key(endpoint_id), *map(format_address, addresses[:1])])
