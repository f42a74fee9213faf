"""Joins or bootstraps a cluster when a node starts for the first time.

`join_or_bootstrap` runs before the node starts, and records the outcome in `joined.toml`.

`AutoCluster` implements `auto_cluster`, in which nodes that share only the cluster secret bootstrap a cluster
together. The protocol is in `aspen.peers.discovery.core.bootstrap`; this module runs it on the node's QUIC
port. Nodes find each other through the usual sources (`aspen.peers.discovery.sources`), and pass on the
addresses that they know.

One node proposes the initial membership, and the others promise to wait for that proposal. A node persists
its promise in `<data_dir>/founding.json`, so it can be restarted at any time.

`ClusterSearch` keeps a node with `init` that has lost its data from creating a second cluster beside its own.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Final

import msgspec
import structlog

from aspen.base import limits
from aspen.base.files import DECODE_ERRORS, read_bounded, replace_file
from aspen.base.tasks import Tasks
from aspen.base.telemetry.logs import register_secrets
from aspen.base.z32 import encode_key
from aspen.cluster.rejoin import find_archived_data
from aspen.cluster.replacement import was_replaced
from aspen.config import ClusterBootstrapConfig, parse_peer
from aspen.config.joined import JOINED_FILE, Joined, read_joined, with_joined, write_joined
from aspen.config.received import Received, write_received
from aspen.errors import ConfigError, InputError
from aspen.identity import ClusterSecrets, Identity
from aspen.node.join import (
    Admission,
    JoinClient,
    Report,
    check_ticket,
    clusterless_hello_factory,
    format_peer,
    gossip_topics,
    without_repeats,
)
from aspen.node.joining_http import JoiningHttp
from aspen.node.peering import Peering
from aspen.peers.address_book import AddressBook
from aspen.peers.channel import Service
from aspen.peers.discovery.core.bootstrap import (
    BootstrapCore,
    BootstrapRecord,
    ClusterExists,
    Decided,
    decode,
    encode,
)
from aspen.peers.discovery.core.gossip import Peer
from aspen.peers.discovery.core.join import Ticket
from aspen.peers.discovery.sources import Sources, create_dht_client
from aspen.peers.endpoint import ALPN_BOOTSTRAP, Endpoint
from aspen.peers.handshake import AuthenticatedPeer
from aspen.raft.core.roster import NO_CLUSTER, Roster
from aspen.raft.shell.consensus import Consensus
from aspen.raft.shell.storage import RaftStorage
from aspen.state.settings import LmdbSettings
from aspen.state.store.environment import Store
from aspen.transport.quic.udp import SocketAddress, host_and_port

log = structlog.get_logger("aspen.join")

# A new node with `init` and no `peers` first looks for an existing cluster for this long. Members call a
# missing node more often than that.
INIT_SEARCH_MS: Final = 3_000

# A node that is waiting for a cluster repeats its messages at this interval.
BOOTSTRAP_TICK_MS: Final = 500


RECORD_FILE: Final = "founding.json"
_REFUSAL_FILE: Final = "init-refused"
_LEARNED_SOURCE: Final = "told"
"""The address book's name for addresses passed on by other nodes."""
_STUCK_AFTER_MS: Final = 3 * limits.BOOTSTRAP_PROPOSAL_TIMEOUT_MS
"""How long to wait for the outcome of an accepted proposal before telling the operator how to start over."""


class AutoCluster:
    def __init__(self, peering: Peering, report: Report, publish: Report) -> None:
        """`publish` is as for `JoinClient`. Raises `ConfigError` if `founding.json` is damaged."""
        config = peering.config
        self._peering = peering
        self._own_id = peering.endpoint.own_id
        self._report = report
        self._publish = publish
        self._report_if_changed = without_repeats(report)
        self._file = config.data_path / RECORD_FILE
        self._record = _read_record(self._file)
        archive = find_archived_data(config.data_path)
        self._is_rejoining = archive is not None
        """Whether this node was removed from a cluster, which it must now rejoin."""
        joined = None if archive is None else read_joined(archive)
        # A rejoining node must never bootstrap a new cluster. Nodes only bootstrap together if they expect
        # the same cluster size, so it claims the maximum size, which the others aren't expected to use.
        self._cluster_size = limits.RAFT_MEMBERS if self._is_rejoining else config.auto_cluster
        self._core = BootstrapCore(self._own_id, self._cluster_size, config.node_id, self._record)
        self._book = peering.book
        if joined is not None:
            peering.add_peers(map(parse_peer, joined.peers))
        self._has_outcome = asyncio.Event()

    async def run(self) -> Admission:
        """Wait until a cluster exists, and return this node's membership. Raises `JoinError`."""
        service = Service(
            alpn=ALPN_BOOTSTRAP,
            hello=clusterless_hello_factory(),
            admit=lambda _: None,  # Accept every node that knows the cluster secret.
            on_frame=self._on_frame,
        )
        self._channel = self._peering.endpoint.serve(service)
        await self._run_protocol()
        outcome = self._core.outcome
        if isinstance(outcome, ClusterExists):
            self._report(f"found the existing cluster {outcome.cluster_id.hex()}: requesting to join")
            client = JoinClient(self._peering, self._report, self._publish)
            return await client.join(outcome.cluster_id, sorted(outcome.members))
        assert outcome is not None
        return Admission(self._build_membership(outcome))

    async def _run_protocol(self) -> None:
        """Drive the protocol and report progress until it has an outcome."""
        promised_at_ms = 0
        while not self._has_outcome.is_set():
            now_ms = _now_ms()
            peers = [Peer(peer_id, self._shareable_addresses(peer_id)) for peer_id in self._book.peers()]
            self._core.tick(now_ms, peers)
            self._flush()
            proposer_id = self._core.promised_to
            if proposer_id is None:
                promised_at_ms = 0
            elif not promised_at_ms:
                promised_at_ms = now_ms
            if proposer_id is not None and now_ms - promised_at_ms > _STUCK_AFTER_MS:
                self._publish("the node that proposed the cluster doesn't respond (see this node's log)")
                self._report_if_changed(
                    f"waiting for {encode_key(proposer_id)}, whose proposal this node has accepted. If that "
                    "node is permanently lost and no cluster was created, stop all nodes and delete "
                    f"{self._file}"
                )
            elif not self._has_outcome.is_set():
                progress = self._describe_search()
                self._publish(progress)
                self._report_if_changed(progress)
            with suppress(TimeoutError):
                await asyncio.wait_for(self._has_outcome.wait(), BOOTSTRAP_TICK_MS / 1000)

    def _describe_search(self) -> str:
        if self._is_rejoining:
            return "looking for the cluster that this node was removed from"
        conflict = f" ({self._core.conflict})" if self._core.conflict else ""
        return f"found {self._core.waiting_count} of {self._cluster_size} nodes{conflict}"

    def _shareable_addresses(self, endpoint_id: bytes) -> tuple[tuple[str, int], ...]:
        """Return a peer's valid addresses. Other nodes would reject a message with an invalid one."""
        addresses = self._book.addresses(endpoint_id)
        return tuple((host, port) for host, port in addresses if 0 < len(host) <= limits.HOST_CHARS and port)

    def _on_frame(self, peer: AuthenticatedPeer, frame_untrusted: bytes) -> None:
        try:
            message = decode(frame_untrusted)
        except InputError as error:
            log.info("bootstrap_message_invalid", endpoint_id=encode_key(peer.endpoint_id), reason=str(error))
            return
        self._core.receive(peer.endpoint_id, message, _now_ms())
        self._flush()

    def _flush(self) -> None:
        """Persist the protocol's state, and only then send the messages that depend on it."""
        core = self._core
        if core.record != self._record:
            replace_file(self._file, msgspec.json.encode(core.record))
            self._record = core.record
        for contact in core.learned_contacts.values():
            if contact.endpoint_id != self._own_id:
                for address in contact.addresses:
                    self._book.add(contact.endpoint_id, address, _LEARNED_SOURCE)
        core.learned_contacts.clear()
        for recipient, message in core.drain():
            self._channel.send(recipient, [encode(message)])
        if core.outcome is not None:
            self._has_outcome.set()

    def _build_membership(self, decided: Decided) -> Joined:
        node_ids = {member.endpoint_id: member.node_id for member in decided.seats}
        node_id = node_ids.pop(self._own_id)
        self._report(
            f"bootstrapping a cluster of {len(decided.seats)} as node {node_id}"
            if decided.is_proposer
            else f"node {node_id} of the new cluster {decided.cluster_id.hex()}"
        )
        return Joined(
            cluster_id=decided.cluster_id.hex(),
            node_id=node_id,
            peers=tuple(
                format_peer(peer_node_id, key, self._book.addresses(key))
                for key, peer_node_id in node_ids.items()
            ),
            init=decided.is_proposer,
        )


class ClusterSearch:
    """Looks for a cluster that has this node's secret, by dialling whomever discovery finds or who calls.

    Members keep calling a missing node at its address. They expect its lost key, so their calls fail, and
    prove nothing. But a node calls from the port on which it listens, so it can be called back. The handshake
    then proves that it has the secret, and names its cluster.
    """

    def __init__(self, endpoint: Endpoint) -> None:
        self._endpoint = endpoint
        self._is_found = False
        self._callers: set[SocketAddress] = set()
        self._probes = Tasks()
        self._deadline_ms = _now_ms() + INIT_SEARCH_MS

    async def run(self) -> bool:
        """Return True if a cluster has appeared in time."""
        endpoint = self._endpoint
        channel = endpoint.serve(
            Service(alpn=ALPN_BOOTSTRAP, hello=clusterless_hello_factory(), admit=self._admit)
        )
        endpoint.on_caller = self._on_caller
        try:
            while not self._is_found and _now_ms() < self._deadline_ms:
                for endpoint_id in endpoint.address_book.peers():
                    channel.dial(endpoint_id)
                await asyncio.sleep(limits.NET_RECONNECT_MIN_MS / 1000)
        finally:
            endpoint.on_caller = lambda _: None
            await self._probes.stop()
        return self._is_found

    def _admit(self, peer: AuthenticatedPeer) -> None:
        self._is_found |= peer.cluster_id != NO_CLUSTER

    def _on_caller(self, address: SocketAddress) -> None:
        if address not in self._callers and len(self._callers) < limits.LOOKUP_PROBES:
            self._callers.add(address)
            self._deadline_ms = max(self._deadline_ms, _now_ms() + limits.NET_DIAL_MS)
            self._probes.start(self._learn_key(address))

    async def _learn_key(self, address: SocketAddress) -> None:
        if (endpoint_id := await self._endpoint.probe_key(address)) is not None:
            self._endpoint.address_book.add(endpoint_id, host_and_port(address), "inbound")


async def _refuse_second_cluster(config: ClusterBootstrapConfig, identity: Identity) -> None:
    """Raise `ConfigError` if a cluster with this node's secret turns up, or did at an earlier start.

    A supervisor may restart the node until, for once, no member calls. So the refusal is stored, together
    with the gossip topic, which stands for the secret.
    """
    iroh = config.iroh
    has_discovery = iroh.enable_mdns or iroh.bootstrap_nodes or iroh.dns_discovery is not None
    if not config.quic_port and not has_discovery:
        return  # No member knows where to call this node, and it can't find one.
    file = config.data_path / _REFUSAL_FILE
    topic = b"".join(gossip_topics(config))
    if not file.exists() or read_bounded(file, limits.STATE_FILE_BYTES) != topic:
        async with _discovering(config, identity, None, report=lambda _: None) as peering:
            if not await ClusterSearch(peering.endpoint).run():
                return
        replace_file(file, topic)
    raise ConfigError(
        "init would create a second cluster, because this node has found one with its cluster secret. If it "
        "was a member and has lost its data, remove init from its settings, run `aspen cluster remove` on a "
        "member, and join with a ticket from `aspen cluster ticket`. For a separate cluster, use another "
        f"cluster secret. If the other cluster is gone for good, delete {file}"
    )


def _read_record(file: Path) -> BootstrapRecord:
    try:
        return msgspec.json.decode(read_bounded(file, limits.STATE_FILE_BYTES), type=BootstrapRecord)
    except FileNotFoundError:
        return BootstrapRecord()
    except (OSError, *DECODE_ERRORS) as error:
        raise ConfigError(f"{file} is damaged: {error}") from None


def _now_ms() -> int:
    return time.monotonic_ns() // 1_000_000


def log_report(line: str) -> None:
    log.info("joining", says=line)


async def join_or_bootstrap(
    config: ClusterBootstrapConfig, identity: Identity, store: Store, report: Report, http: JoiningHttp
) -> ClusterBootstrapConfig:
    """Join or bootstrap a cluster if the node is configured to, and return the configuration to start with.

    If the node has to wait for other nodes, this starts `http`, which the caller must close.

    Raises `JoinError` if joining fails. Raises `ConfigError` if the ticket can't be used with these settings,
    if `joined.toml` and the data belong to different clusters, or if `init` would create a second cluster.
    """
    storage = RaftStorage(store)
    _check_cluster(config.data_path, storage.roster)
    has_raft_state = storage.hard_state.term > 0 or storage.last_index() > 0
    is_new = read_joined(config.data_path) is None and not has_raft_state
    bootstraps_alone = config.init and not config.node_id
    if not is_new and storage.node is not None and not config.node_id:
        # Earlier versions required the node ID in the settings. If it has been dropped, use the stored one.
        return config.replace(node_id=storage.node.node_id, data_dir=config.data_path)
    if is_new and config.init and not config.peers:  # With peers, a second cluster would have no quorum.
        await _refuse_second_cluster(config, identity)
    should_join_or_bootstrap = is_new and (config.ticket or config.auto_cluster or bootstraps_alone)
    if not should_join_or_bootstrap:
        return config
    if bootstraps_alone:
        admission = Admission(Joined(node_id=1, init=True))
        port = config.quic_port
    else:
        await http.start()
        admission, port = await find_cluster(config, identity, report, http)
        http.set_progress("it has been admitted, and is starting")
    record_admission(config.data_path, admission)
    # Keep the QUIC port that was bound for joining, because the other nodes already know it. It was released
    # only a moment ago, so it should still be free.
    return with_joined(config).replace(quic_port=port)


def record_admission(data_dir: Path, admission: Admission) -> None:
    """Store what the node needs in order to start as a member. Raises `OSError`."""
    joined = admission.joined
    register_secrets([joined.cookie])  # `cookie` is the cluster secret, if it was received on joining.
    if admission.settings != Received():
        write_received(data_dir, admission.settings)  # Once `joined.toml` exists, the node won't ask again.
    write_joined(data_dir, joined)
    # Delete the bootstrap promise, so that the node doesn't act on it again if it later loses its log.
    (data_dir / RECORD_FILE).unlink(missing_ok=True)


async def find_cluster(
    config: ClusterBootstrapConfig, identity: Identity, report: Report, http: JoiningHttp
) -> tuple[Admission, int]:
    """Use the ticket or `auto_cluster`. Return this node's membership and the port that its peers know."""
    ticket, ticket_text = check_ticket(config, config.ticket) if config.ticket else (None, "")
    async with _discovering(config, identity, ticket, report) as peering:
        with http.showing(peering.failures):
            if ticket is None:
                admission = await AutoCluster(peering, report, http.set_progress).run()
            else:
                peering.add_ticket(ticket)
                client = JoinClient(peering, report, http.set_progress)
                members = [node.endpoint_id for node in ticket.nodes]
                admission = await client.join(ticket.cluster_id, members, ticket_text)
    _host, port = peering.endpoint.bound_address
    return admission, port


@asynccontextmanager
async def _discovering(
    config: ClusterBootstrapConfig, identity: Identity, ticket: Ticket | None, report: Report
) -> AsyncIterator[Peering]:
    """Open the QUIC port of a node that has no cluster yet, and look for the addresses of other nodes."""
    topics = gossip_topics(config) if ticket is None else [ticket.topic]
    expected = [node.endpoint_id for node in (config.manual_peers if ticket is None else ticket.nodes)]
    secrets = ClusterSecrets.of(config.all_cluster_secrets) if config.cluster_secret else None
    # Members dial this node for Raft as soon as they have added it, but it doesn't serve Raft yet.
    # With `is_starting`, the endpoint ignores those connections instead of rejecting them.
    peering = Peering(config, identity, secrets, AddressBook(), is_starting=True)
    async with AsyncExitStack() as resources:
        dht = None
        if config.iroh.enable_pkarr and config.iroh.enable_pkarr_dht:
            dht = create_dht_client(config)
            await dht.start()
            resources.push_async_callback(dht.close)
        await peering.start(resources, on_failure=lambda failure: report(str(failure)))
        sources = Sources(
            config=config,
            endpoint=peering.endpoint,
            dht=dht,
            topics=lambda: topics,
            expected_nodes=lambda: expected,
            is_alone=lambda: True,
        )
        await sources.start(resources)
        yield peering


def joined_cluster(data_dir: Path) -> bytes:
    """Return the cluster ID in `joined.toml`, or `NO_CLUSTER` if the file or the ID is missing."""
    joined = read_joined(data_dir)
    return bytes.fromhex(joined.cluster_id) if joined is not None and joined.cluster_id else NO_CLUSTER


def should_rejoin(config: ClusterBootstrapConfig, consensus: Consensus) -> bool:
    """Return True if this removed node should automatically rejoin as a new member.

    A node rejoins if it was removed while it was offline, or if it came back just as a spare replaced it. Any
    other removal is taken to be an operator's decision.
    """
    joined = read_joined(config.data_path)
    if not config.replace_after_secs or joined is None:
        return False
    # To rejoin, the node must generate a new identity key, so its key can't be fixed in the settings. It also
    # needs a configured cluster secret. `joined.cookie` is a secret that was received for a ticket instead.
    if config.iroh.secret_key or config.ticket or joined.cookie:
        return False
    roster = consensus.roster
    node_id = consensus.node_id
    was_removed_offline = roster.member(node_id) is not None  # Its own log doesn't contain the removal.
    return was_removed_offline or was_replaced(LmdbSettings(consensus.store), roster, node_id)


def _check_cluster(data_dir: Path, roster: Roster) -> None:
    """Fail if `joined.toml` and the data belong to different clusters. Only the operator can resolve that."""
    joined_id = joined_cluster(data_dir)
    stored_id = roster.cluster_id
    if NO_CLUSTER in (joined_id, stored_id):
        return
    if joined_id != stored_id and joined_id not in roster.former_clusters:
        raise ConfigError(
            f"{data_dir / JOINED_FILE} belongs to cluster {joined_id.hex()}, but the data in this directory "
            f"belongs to cluster {stored_id.hex()}: restore whichever was replaced by mistake, or "
            "join again with an empty data directory"
        )
