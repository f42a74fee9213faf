"""The server side of joining: admits new nodes to the cluster (see `aspen.peers.discovery.core.join`).

There are two protocols. Clients on `ALPN_JOIN` have proven that they know the cluster secret. Clients on
`ALPN_TICKET` present a signed ticket instead, and are untrusted until it has been checked. The server
therefore limits their number, gives them a short deadline, and pauses after too many invalid tickets.

Any member can handle a request, because `aspen.raft.shell.control` forwards membership changes to the leader.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

import msgspec
import structlog
from prometheus_client.metrics_core import Metric

from aspen.base import limits
from aspen.base.ratelimit import RateLimiter
from aspen.base.telemetry.metrics import counters
from aspen.base.z32 import encode_key
from aspen.cluster.level import PROCESSES, Process
from aspen.errors import ControlPlaneError, InputError, Overloaded, ProposalError, TicketError
from aspen.identity import verify
from aspen.node.base import NodeBase, Part
from aspen.node.join import gossip_topics
from aspen.node.network import Network
from aspen.peers.channel import Service
from aspen.peers.discovery.core import bootstrap, join
from aspen.peers.discovery.core.gossip import per_minute
from aspen.peers.endpoint import ALPN_BOOTSTRAP, ALPN_JOIN, ALPN_TICKET
from aspen.peers.handshake import AuthenticatedPeer
from aspen.peers.streams import FrameStream
from aspen.raft.core.roster import Roster
from aspen.state.commands import encode_command

log = structlog.get_logger("aspen.join")

# At most this many rejected requests are logged per minute. All of them are counted.
_JOIN_LOGGED_PER_MINUTE: Final = 12

# At most this many clients may be connected at once to join with a ticket.
JOIN_TICKET_CLIENTS: Final = 16

# A client must send its request within this time after connecting.
JOIN_REQUEST_TIMEOUT_MS: Final = 5_000

# After this many invalid tickets per minute, further attempts are throttled.
JOIN_REFUSED_PER_MINUTE: Final = 60

# A joining node inherits at most this much JSON. Only a very long list of keys or networks exceeds it.
JOIN_INHERITED_BYTES: Final = 262_144


_NODE_ID_ATTEMPTS: Final = 8
"""How many times to try to claim a free node ID, when other nodes are joining concurrently."""
_ALL_CLIENTS: Final = ""
"""The key of the single rate-limiting bucket that all clients share."""


@dataclass(slots=True)
class _TicketClient:
    """A client with a ticket. Times are on the event loop's clock."""

    requests_until: float
    """The time after which the client may send no more requests."""
    deadline: asyncio.TimerHandle
    """Disconnects the client if it is too slow to send a request or to read the response."""


class JoinServer(Part):
    def __init__(self, node: NodeBase, network: Network) -> None:
        super().__init__(node)
        self._consensus = node.consensus
        self._network = network
        self._results: Counter[str] = Counter()
        """Request counts by result: `admitted`, or the error code."""
        self._serving: set[bytes] = set()
        """The endpoint IDs of clients with a request in progress."""
        self._ticket_clients: dict[bytes, _TicketClient] = {}
        """Ticket clients that are connected, or were until recently."""
        self._add_member_lock = asyncio.Lock()
        self._invalid_ticket_limiter = RateLimiter(per_minute(JOIN_REFUSED_PER_MINUTE))
        self._log_limiter = RateLimiter(per_minute(_JOIN_LOGGED_PER_MINUTE))
        self._paused_until_s = 0.0
        serve = network.endpoint.serve
        hello = network.hello
        serve_with_secret = partial(self._serve, by_ticket=False)
        serve(Service(alpn=ALPN_JOIN, hello=hello, admit=self._admit, on_stream=serve_with_secret))
        serve(
            Service(
                alpn=ALPN_BOOTSTRAP, hello=hello, admit=lambda peer: None, on_frame=self._on_bootstrap_frame
            )
        )
        ticket_service = Service(
            alpn=ALPN_TICKET,
            hello=hello,
            admit=self._admit_ticket,
            needs_secret=False,
            on_connected=lambda peer: self._start_deadline(peer.endpoint_id),
            on_stream=partial(self._serve, by_ticket=True),
        )
        serve(ticket_service)

    def metrics(self) -> Iterator[Metric]:
        help_text = "Requests to join the cluster, by result."
        yield counters("aspen_join_requests", help_text, "result", self._results)

    # --- admission --------------------------------------------------------------------------------

    def _admit(self, _peer: AuthenticatedPeer) -> str | None:
        """Return the reason to reject a connection, or None. Only a member can admit other nodes."""
        return None if self._consensus.roster.members else "not_admitted"

    def _admit_ticket(self, peer: AuthenticatedPeer) -> str | None:
        if self._network.endpoint.channel(ALPN_TICKET).accepted_peers >= JOIN_TICKET_CLIENTS:
            return "too_many"
        return self._admit(peer)

    def _start_deadline(self, endpoint_id: bytes) -> None:
        """Start the request deadline of a ticket client that has just connected."""
        loop = asyncio.get_running_loop()
        if (client := self._ticket_clients.get(endpoint_id)) is not None:
            client.deadline.cancel()
        deadline = loop.call_later(JOIN_REQUEST_TIMEOUT_MS / 1000, self._disconnect, endpoint_id)
        self._ticket_clients[endpoint_id] = _TicketClient(
            loop.time() + limits.JOIN_TIMEOUT_MS / 1000, deadline
        )

    def _extend_deadline(self, endpoint_id: bytes) -> None:
        """Give a client time to read the response and to retry. Retries are allowed until
        `requests_until`."""
        loop = asyncio.get_running_loop()
        if (client := self._ticket_clients.get(endpoint_id)) is not None:
            client.deadline.cancel()
            remaining_s = min(JOIN_REQUEST_TIMEOUT_MS / 1000, client.requests_until - loop.time())
            wait_s = max(limits.JOIN_RETRY_MS / 1000, remaining_s)
            client.deadline = loop.call_later(wait_s, self._disconnect, endpoint_id)

    def _disconnect(self, endpoint_id: bytes) -> None:
        """Disconnect a client whose deadline has passed, unless its request is being handled."""
        if endpoint_id not in self._serving:
            del self._ticket_clients[endpoint_id]
            self._network.endpoint.channel(ALPN_TICKET).recheck(
                lambda peer: "timeout" if peer.endpoint_id == endpoint_id else None
            )

    def _on_bootstrap_frame(self, peer: AuthenticatedPeer, frame_untrusted: bytes) -> None:
        """Tell a bootstrapping node that this cluster already exists (`discovery.core.bootstrap`)."""
        roster = self._consensus.roster
        endpoint = self._network.endpoint
        if not roster.members:
            return
        members = tuple(
            bootstrap.MemberEntry(member.node_id, member.endpoint_id) for member in roster.members
        )
        try:
            message = bootstrap.decode(frame_untrusted)
        except InputError:
            return
        if isinstance(message, bootstrap.Presence | bootstrap.Promise):
            reply = bootstrap.encode(bootstrap.InCluster(roster.cluster_id, members))
            endpoint.channel(ALPN_BOOTSTRAP).send(peer.endpoint_id, [reply])

    # --- request handling -------------------------------------------------------------------------

    async def _serve(self, peer: AuthenticatedPeer, stream: FrameStream, *, by_ticket: bool) -> None:
        if peer.endpoint_id in self._serving:
            raise ConnectionError("the client already has a request in progress")
        client = self._ticket_clients.get(peer.endpoint_id)
        if by_ticket and (client is None or asyncio.get_running_loop().time() >= client.requests_until):
            raise ConnectionError("the client's deadline has passed")
        self._serving.add(peer.endpoint_id)
        try:
            frame = await asyncio.wait_for(stream.receive(), JOIN_REQUEST_TIMEOUT_MS / 1000)
            if frame is None:
                raise ConnectionError("the client sent no request")
            request = join.decode_request(frame)
            async with asyncio.timeout(limits.JOIN_SERVE_MS / 1000):
                answer = await self._handle_request(peer.endpoint_id, request, by_ticket)
        except InputError as error:
            answer = join.Declined("malformed", str(error))
        except TimeoutError:
            answer = join.Declined(join.OUTCOME_UNKNOWN, "this member could not handle the request in time")
        finally:
            self._serving.discard(peer.endpoint_id)
            self._extend_deadline(peer.endpoint_id)
        self._record_result(peer, answer, by_ticket)
        await stream.send(join.encode(answer))

    def _record_result(self, peer: AuthenticatedPeer, answer: join.JoinResponse, by_ticket: bool) -> None:
        code = answer.code if isinstance(answer, join.Declined) else "admitted"
        self._results[code] += 1
        credential = "ticket" if by_ticket else "cookie"  # The log calls the cluster secret "cookie".
        fields = {"by": credential, "endpoint_id": encode_key(peer.endpoint_id)}
        if isinstance(answer, join.Admitted):
            log.info("join_admitted", node_id=answer.node_id, **fields)
            return
        # `take` returns the time to wait, which is 0 while the rate is within the limit.
        is_rate_limited = self._log_limiter.take(_ALL_CLIENTS, time.monotonic()) > 0
        if not is_rate_limited:
            log.warning("join_rejected", code=code, reason=answer.reason, **fields)

    async def _handle_request(
        self, endpoint_id: bytes, request: join.JoinRequest, by_ticket: bool
    ) -> join.JoinResponse:
        ticket = None
        try:
            if by_ticket:
                ticket = await self._check_ticket(request)
            else:
                await self._consensus.read_barrier()
            async with self._add_member_lock:
                return await self._add_member(endpoint_id, request, ticket)
        except TicketError as error:
            return join.Declined(error.code, str(error))
        except ProposalError as error:
            return join.Declined("unavailable", str(error))

    async def _check_ticket(self, request: join.JoinRequest) -> join.SignedTicket:
        """Validate the request's ticket. Raises `TicketError`, `NoLeader` or `Overloaded`."""
        now_s = time.monotonic()
        if now_s < self._paused_until_s:
            raise Overloaded("this member has recently received too many invalid tickets")
        consensus = self._consensus
        try:
            ticket = join.check_signed_ticket(
                request.ticket, consensus.cluster_id, verify, int(self.node.now_s())
            )
            if ticket.ticket.topic != gossip_topics(self.node.config)[0]:  # Or it would undo a rotation.
                raise TicketError("expired", "the ticket is for another cluster secret; create a new one")
            if ticket.is_setup:
                self._admin_token_for(ticket)
            await consensus.read_barrier()  # The issuer may have become a member only a moment ago.
            members = {member.endpoint_id for member in consensus.roster.members}
            join.check_ticket_members(ticket, members, consensus.roster.has_removed)
        except TicketError:
            pause_s = self._invalid_ticket_limiter.take(_ALL_CLIENTS, now_s)
            self._paused_until_s = now_s + pause_s
            raise
        return ticket

    def _admin_token_for(self, ticket: join.SignedTicket) -> str:
        """Return the token that a setup ticket was issued for. Raises `TicketError` if it has changed."""
        identity = self.node.identity
        config = self.node.config
        if ticket.issuer != identity.endpoint_id:
            raise TicketError("forged", "only the member that issued a setup ticket accepts it")
        if ticket.nonce != join.setup_nonce(identity.sign, ticket.issued_at_s, config.admin_tokens):
            reason = "the ticket wasn't issued for the current admin token"
            raise TicketError("expired", f"{reason}; create a new one with `aspen cluster ticket --setup`")
        return config.admin_token or ""

    async def _add_member(
        self, endpoint_id: bytes, request: join.JoinRequest, ticket: join.SignedTicket | None
    ) -> join.JoinResponse:
        last_error = ""
        for _ in range(_NODE_ID_ATTEMPTS):
            roster = self._consensus.roster
            node_id = _choose_node_id(roster, endpoint_id, request.node_id)
            if isinstance(node_id, join.Declined):
                return node_id
            try:
                await self._consensus.control.add_learner(
                    node_id, endpoint_id, request.addresses, limits.JOIN_SERVE_MS
                )
            except ControlPlaneError.InvalidRequest as error:
                last_error = str(error)
                await self._consensus.read_barrier()  # Another node may have claimed the ID, so retry.
                continue
            except ControlPlaneError.OutcomeUnknown as error:
                return join.Declined(join.OUTCOME_UNKNOWN, str(error))
            except ControlPlaneError as error:
                return join.Declined("unavailable", str(error))
            try:
                await self._record_wants_vote(node_id, request)
            except ProposalError as error:
                return join.Declined(join.OUTCOME_UNKNOWN, str(error))
            return self._build_admission(node_id, ticket)
        return join.Declined("unavailable", last_error)

    async def _record_wants_vote(self, node_id: int, request: join.JoinRequest) -> None:
        """Record that the new learner wants to be promoted.

        The learner publishes this itself once it has caught up. Recording it now lets the leader remove the
        learner automatically even if it dies before then (see `aspen.cluster.replacement`).
        """
        if request.wants_vote:
            command = PROCESSES.put(node_id, Process(wants_vote=True))
            await self._consensus.propose(encode_command(command), repeat_if_lost=True)

    def _build_admission(self, node_id: int, ticket: join.SignedTicket | None) -> join.Admitted:
        roster = self._consensus.roster
        book = self.node.address_book
        members = tuple(
            join.JoinMember(
                member.node_id,
                member.endpoint_id,
                tuple(book.addresses(member.endpoint_id)) or member.addresses,
            )
            for member in roster.members
        )
        config = self.node.config
        cluster_secret = "" if ticket is None else config.cluster_secret
        admin_token = self._admin_token_for(ticket) if ticket is not None and ticket.is_setup else ""
        live_config = self.node.live_config
        return join.Admitted(
            roster.cluster_id,
            node_id,
            cluster_secret,
            members,
            admin_token,
            own_settings=_within_limit(live_config.unshared_values()),
            shared_settings=dict(live_config.shared_values),
        )


def _within_limit(values: dict[str, Any]) -> dict[str, Any]:
    """Leave out the largest settings if necessary, because their size must not make a join fail.

    Without one of the relay's lists of keys, the new node accepts packets only for the cluster's allow list.
    """
    kept = dict(sorted(values.items(), key=lambda item: len(msgspec.json.encode(item))))
    while len(msgspec.json.encode(kept)) > JOIN_INHERITED_BYTES:
        name, _value = kept.popitem()
        log.warning("setting_too_large_to_inherit", setting=name)
    if not {"pkarr.allowed_keys", "pkarr.denied_keys"}.isdisjoint(values.keys() - kept.keys()):
        kept["pkarr.open_publishing"] = False
    return kept


def _choose_node_id(roster: Roster, endpoint_id: bytes, requested_id: int) -> int | join.Declined:
    """Choose the ID for a joining node, or reject it. A `requested_id` of 0 means any free ID.

    A node that is already a learner keeps its ID.
    """
    member = roster.by_endpoint(endpoint_id)
    if member is not None:
        if member.node_id in roster.conf_state.voters:
            # A node only joins when its data directory is empty. This voter must therefore have lost its log
            # and its record of votes, and could vote twice in one term if it were admitted again.
            return join.Declined(
                "node_id_taken",
                f"this key already belongs to voter {member.node_id}, whose data is missing: remove that "
                "node from the cluster, then join with an empty data directory and a new identity key",
            )
        if requested_id in (0, member.node_id):
            return member.node_id
        return join.Declined(
            "node_id_taken",
            f"this key already belongs to node {member.node_id}: omit the node ID to return as that node, or "
            "join with a new identity key",
        )
    if roster.has_removed(endpoint_id):
        return join.Declined(
            "removed",
            "this node's key was removed from the cluster: delete its data directory, including "
            "identity.key, and join as a new node",
        )
    if roster.member(requested_id) is not None:
        reason = f"node ID {requested_id} belongs to another member: omit it, or choose another"
        return join.Declined("node_id_taken", reason)
    if len(roster.members) >= limits.RAFT_MEMBERS:
        return join.Declined("full", f"the cluster already has the maximum of {len(roster.members)} members")
    used = [member.node_id for member in roster.members] + [former.node_id for former in roster.removed]
    return requested_id or join.free_node_id(used)
