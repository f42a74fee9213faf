"""The client side of joining a cluster with a ticket.

Before the node starts, a `JoinClient` asks the nodes listed in the ticket to add it to the cluster (see
`aspen.peers.discovery.core.join`). The result is written to disk (`aspen.config.joined`), so after a crash at
any point the same command can simply be run again. The node then starts as a learner, and `Membership`
requests its promotion once it has caught up and the cluster needs another voter.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

import msgspec
import structlog

from aspen.base.dial_outcomes import Outcome
from aspen.base.limits import JOIN_RETRY_MS, JOIN_SERVE_MS, JOIN_TIMEOUT_MS, NET_DIAL_MS
from aspen.base.z32 import encode_key
from aspen.config import ClusterBootstrapConfig, format_address
from aspen.config.joined import Joined
from aspen.config.received import Received
from aspen.config.shared import local_sources
from aspen.errors import ConfigError, InputError, JoinError, TicketError
from aspen.identity import ClusterSecret, verify
from aspen.node.peer_addresses import published_addresses
from aspen.node.peering import PROTOCOL_VERSION, Peering
from aspen.peers.address_book import describe_failures
from aspen.peers.channel import Channel, Service
from aspen.peers.discovery.core import join as protocol
from aspen.peers.discovery.core.gossip import TOPIC_CONTEXT
from aspen.peers.discovery.core.join import Admitted, JoinRequest, SignedTicket, Ticket
from aspen.peers.endpoint import ALPN_JOIN, ALPN_TICKET
from aspen.peers.handshake import INCARNATION_BYTES, AuthenticatedPeer, Hello
from aspen.raft.core.roster import NO_CLUSTER

log = structlog.get_logger("aspen.join")

# A joining node inherits the settings of the member that admits it. It therefore asks the other members only
# when the ticket's issuer has failed, or has had this long.
_JOIN_ISSUER_HEAD_START_MS: Final = 3_000

_ANY_NODE_ID: Final = 0
_WRONG_SECRET: Final = "wrong_cookie"  # noqa: S105  the error code for a wrong cluster secret

Report = Callable[[str], None]
"""A callback that receives each progress message."""

_OPENING_SETTINGS: Final = frozenset(
    {
        "dns_server.alias_outside",
        "dns_server.enable_dht_fallback",
        "dns_server.enable_dht_publish",
        "dns_server.forward_for",
        "dns_server.kv_prefix",
        "dns_server.resolvers",
        "dns_server.store_dht_results",
    }
)
"""The settings that make a node reveal more, or ask other servers. Only a setup ticket turns them on.

Every ticket passes on the other settings, so that a new member has the cluster's restrictions.
"""


class Admission(NamedTuple):
    """What a new node receives from its cluster."""

    joined: Joined
    admin_token: str = ""
    """The admin token of the member that issued a setup ticket, if it has one."""
    settings: Received = Received()


def clusterless_hello_factory() -> Callable[[], Hello]:
    """Return a function that supplies the handshake `Hello` of a node that has no cluster or node ID yet."""
    hello = Hello(PROTOCOL_VERSION, NO_CLUSTER, node_id=0, incarnation=os.urandom(INCARNATION_BYTES))
    return lambda: hello


def without_repeats(report: Report) -> Report:
    """Wrap `report` so that consecutive duplicate messages are dropped."""
    last_message: str | None = None

    def report_if_changed(message: str) -> None:
        nonlocal last_message
        if message != last_message:
            report(message)
            last_message = message

    return report_if_changed


def gossip_topics(config: ClusterBootstrapConfig) -> list[bytes]:
    return [ClusterSecret(text).derive(TOPIC_CONTEXT) for text in config.all_cluster_secrets]


def check_ticket(config: ClusterBootstrapConfig, text_untrusted: str) -> tuple[Ticket, str]:
    """Return the parsed ticket, and the text to send as a credential. Raises `JoinError` or `ConfigError`.

    The text is empty if this node authenticates with the cluster secret instead.
    """
    try:
        parsed = protocol.parse_ticket(text_untrusted)
        ticket = parsed.ticket if isinstance(parsed, SignedTicket) else parsed
        if config.cluster_secret:
            if ticket.topic not in gossip_topics(config):
                raise TicketError("foreign", "it is for a cluster with a different cluster secret")
            return ticket, ""
        if not isinstance(parsed, SignedTicket):
            raise ConfigError(
                "a plain ticket only locates the cluster: set ASPEN_CLUSTER_SECRET, "
                "or use a signed ticket (aspen cluster ticket --signed)"
            )
        parsed.check(verify, int(time.time()))
    except TicketError as error:
        raise JoinError(error.code, f"ticket: {error}") from None
    return ticket, text_untrusted


class JoinClient:
    """Asks the members of a cluster to admit this node."""

    def __init__(self, peering: Peering, report: Report, publish: Report) -> None:
        """`report` receives the details for the operator, and `publish` a summary that anyone may read."""
        self._peering = peering
        self._config = peering.config
        self._report = report
        self._publish = publish
        self._request_lock = asyncio.Lock()
        self._outcome_unknown = False
        """Whether any request went unanswered, in which case this node may already have been added."""
        self._failures: dict[bytes, str] = {}
        """The latest reason why each contacted node didn't admit this one."""

    async def join(self, cluster_id: bytes, members: Sequence[bytes], ticket_text: str = "") -> Admission:
        """Join through any of `members`, and return this node's membership. Raises `JoinError`.

        Without a signed ticket in `ticket_text`, this node authenticates with the cluster secret.
        """
        endpoint = self._peering.endpoint
        nodes = [member for member in members if member != endpoint.own_id]
        credential = "the ticket" if ticket_text else "the cluster secret"
        self._report(f"contacting {len(nodes)} node(s) of cluster {cluster_id.hex()}, using {credential}")
        self._publish(f"contacting {len(nodes)} of its members")
        channel = endpoint.serve(self._build_service(cluster_id, by_ticket=bool(ticket_text)))
        addresses = published_addresses(self._config, endpoint.bound_address)
        request = JoinRequest(
            ticket_text, self._config.node_id, addresses, wants_vote=not self._config.learner
        )
        admitted = await self._request_with_id_fallback(channel, nodes, request)
        self._report(f"admitted as node {admitted.node_id}")
        other_members = [member for member in admitted.members if member.endpoint_id != endpoint.own_id]
        verified = self._peering.book.verified  # A member behind NAT may not know the address that worked.
        joined = Joined(
            cluster_id=admitted.cluster_id.hex(),
            node_id=admitted.node_id,
            # `cookie` is the cluster secret, which is sent only in exchange for a signed ticket.
            cookie=admitted.cluster_secret,
            peers=tuple(
                format_peer(
                    member.node_id, member.endpoint_id, verified(member.endpoint_id) or member.addresses
                )
                for member in other_members
            ),
            learner=self._config.learner,
        )
        return Admission(joined, admitted.admin_token, self._received_settings(admitted))

    def _received_settings(self, admitted: Admitted) -> Received:
        """Inherit nothing that would outlive its removal from the configuration files of all members.

        That rules out the settings that this node has too, and all settings with `auto_cluster`, whose nodes
        have the same configuration.
        """
        ticket = protocol.parse_ticket(self._config.ticket) if self._config.ticket else None
        offered = {} if ticket is None else admitted.own_settings
        if not (isinstance(ticket, SignedTicket) and ticket.is_setup):
            offered = {
                name: value for name, value in offered.items() if not (value and name in _OPENING_SETTINGS)
            }
        local = local_sources(self._config)
        inherited = {name: value for name, value in offered.items() if name not in local}
        if inherited:
            self._report(f"inherited the settings {', '.join(sorted(inherited))}")
        return Received(inherited=inherited, shared=admitted.shared_settings)

    def _build_service(self, cluster_id: bytes, *, by_ticket: bool) -> Service:
        def admit(peer: AuthenticatedPeer) -> str | None:
            if peer.cluster_id == cluster_id:
                return None
            self._failures[peer.endpoint_id] = "it belongs to another cluster"
            return "foreign_cluster"

        return Service(
            alpn=ALPN_TICKET if by_ticket else ALPN_JOIN,
            hello=clusterless_hello_factory(),
            admit=admit,
            needs_secret=not by_ticket,
            on_refused=self._on_refused,
        )

    def _on_refused(self, endpoint_id: bytes, code: str) -> None:
        self._failures[endpoint_id] = code

    async def _request_with_id_fallback(
        self, channel: Channel, nodes: Sequence[bytes], request: JoinRequest
    ) -> Admitted:
        """Request admission. With `auto_cluster`, retry with any free node ID if the configured one is taken.

        This lets an operator replace a dead machine by running the same command on a new one, even though
        the dead machine is still a member with that ID.
        """
        try:
            return await self._request_from_any(channel, nodes, request)
        except JoinError as error:
            may_change_id = self._config.auto_cluster and request.node_id != _ANY_NODE_ID
            if error.code != "node_id_taken" or not may_change_id:
                raise
        self._report(f"node ID {request.node_id} is taken: requesting a free one")
        request = msgspec.structs.replace(request, node_id=_ANY_NODE_ID)
        return await self._request_from_any(channel, nodes, request)

    async def _request_from_any(
        self, channel: Channel, nodes: Sequence[bytes], request: JoinRequest
    ) -> Admitted:
        """Try all nodes until one admits this node, one returns a final error, or the deadline passes."""
        deadline = time.monotonic() + JOIN_TIMEOUT_MS / 1000
        while nodes:
            attempts = self._start_requests(channel, nodes, request)
            try:
                for done in asyncio.as_completed(attempts):
                    if (admitted := await done) is not None:
                        return admitted
            finally:
                for attempt in attempts:
                    attempt.cancel()
                await asyncio.gather(*attempts, return_exceptions=True)
            if self._config.ticket:
                self._mark_unlisted_hosts(nodes)
            if time.monotonic() >= deadline:
                break
            await asyncio.sleep(JOIN_RETRY_MS / 1000)
        reasons = "; ".join(f"{encode_key(node)[:8]}…: {text}" for node, text in self._failures.items())
        contacted = "node in the ticket" if self._config.ticket else "member of the cluster"
        message = f"no {contacted} admitted this node ({len(nodes)} tried: {reasons or 'none to contact'})"
        if failures := self._peering.failures():
            message += f": {describe_failures(failures)}"
        raise JoinError("unanswered" if self._outcome_unknown else "unreachable", message)

    def _start_requests(
        self, channel: Channel, nodes: Sequence[bytes], request: JoinRequest
    ) -> list[asyncio.Task[Admitted | None]]:
        """Ask all nodes. A signed ticket's issuer has a head start, so that its settings are inherited."""
        ticket = protocol.parse_ticket(self._config.ticket) if self._config.ticket else None
        if not isinstance(ticket, SignedTicket) or ticket.issuer not in nodes:
            return [asyncio.create_task(self._request_from(channel, node, request)) for node in nodes]
        first = asyncio.create_task(self._request_from(channel, ticket.issuer, request))

        async def request_later(node: bytes) -> Admitted | None:
            await asyncio.wait([first], timeout=_JOIN_ISSUER_HEAD_START_MS / 1000)
            return await self._request_from(channel, node, request)

        return [first, *(asyncio.create_task(request_later(node)) for node in nodes if node != ticket.issuer)]

    def _mark_unlisted_hosts(self, nodes: Sequence[bytes]) -> None:
        """Record why other bootstrap hosts aren't dialled: only the ticket's nodes are trusted with it."""
        book = self._peering.book
        for endpoint_id in set(book.peers()).difference(nodes):
            for entry in book.known(endpoint_id):
                if "bootstrap" in entry.sources:
                    book.record(endpoint_id, entry.address, Outcome.NOT_IN_TICKET)

    async def _request_from(self, channel: Channel, node: bytes, request: JoinRequest) -> Admitted | None:
        """Send the request to one node. Return None if it fails in a way that is worth retrying.

        Nodes are dialled concurrently, but a lock ensures that only one request is in flight.
        """
        try:
            stream = await channel.open_stream(node)
        except ConnectionError as error:
            if self._failures.get(node) == _WRONG_SECRET:
                reason = "this node's cluster secret doesn't match the cluster's (ASPEN_CLUSTER_SECRET)"
                raise JoinError(_WRONG_SECRET, reason) from None
            self._failures.setdefault(node, str(error))
            return None
        try:
            async with self._request_lock:
                await stream.send(protocol.encode(request))
                frame = await asyncio.wait_for(stream.receive(), (JOIN_SERVE_MS + NET_DIAL_MS) / 1000)
            if frame is None:
                raise ConnectionError("it closed the stream without a response")
            answer = protocol.decode_answer(frame)
        except (ConnectionError, TimeoutError, InputError) as error:
            self._failures[node] = str(error) or "it did not respond in time"
            self._outcome_unknown = True
            return None
        finally:
            stream.close()
        if isinstance(answer, Admitted):
            return answer
        if answer.code in protocol.FINAL_CODES:
            raise JoinError(answer.code, answer.reason)
        if answer.code == protocol.OUTCOME_UNKNOWN:
            self._outcome_unknown = True
        self._failures[node] = answer.reason
        self._publish("the cluster can't admit it right now, and may lack a quorum (see this node's log)")
        self._report(f"node {encode_key(node)[:8]}… can't admit this node right now: {answer.reason}")
        return None


def format_peer(node_id: int, endpoint_id: bytes, addresses: Sequence[tuple[str, int]]) -> str:
    """Format a peer as an entry of the `peers` setting: `node_id@endpoint_id`, plus `@address` if known."""
    return "@".join([str(node_id), encode_key(endpoint_id), *map(format_address, addresses[:1])])
