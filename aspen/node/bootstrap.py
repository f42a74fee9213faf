"""How a node joins or founds a cluster at its first start, and how nodes that know only the cluster secret
found one (`auto_cluster`, the shell of `aspen.discovery.core.bootstrap`).

`enter` runs before the node starts and writes `joined.toml`.

`AutoCluster` has a protocol of its own on the node's QUIC port. It finds other nodes by multicast DNS,
`bootstrap_nodes`, the addresses of `peers`, and what other nodes tell. Promises are stored in
`<data_dir>/founding.json`, so the node may be restarted at any time.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Final

import msgspec
import structlog

from aspen import limits
from aspen.base.files import UNDECODABLE, read_bounded, replace_file
from aspen.base.tasks import running
from aspen.base.z32 import encode_key
from aspen.cluster.rejoin import former_data
from aspen.cluster.replacement import was_replaced
from aspen.config import ClusterBootstrapConfig, parse_peer
from aspen.config.joined import JOINED_FILE, Joined, read_joined, with_joined, write_joined
from aspen.discovery.core.bootstrap import Decided, Founding, FoundingRecord, TooLate, decode, encode
from aspen.discovery.core.gossip import Peer
from aspen.discovery.core.join import Ticket
from aspen.discovery.lookups import Bootstrap, Look, keep_looking
from aspen.discovery.mdns import Mdns
from aspen.errors import ConfigError, InputError, JoinError
from aspen.identity import Identity
from aspen.net.address_book import AddressBook
from aspen.net.channel import Service
from aspen.net.endpoint import ALPN_FOUND
from aspen.net.handshake import AuthenticatedPeer
from aspen.net.probe_key import probe_key
from aspen.node.join import JoinClient, Report, as_peer, new_hello, one_service, topics_of, without_repeats
from aspen.raft.core.roster import NO_CLUSTER, Roster
from aspen.raft.node.cluster import Consensus
from aspen.raft.node.storage import RaftStorage
from aspen.state.settings import LmdbSettings
from aspen.state.store.environment import Store
from aspen.telemetry.logs import never_show

log = structlog.get_logger("aspen.join")

RECORD_FILE: Final = "founding.json"
_TOLD: Final = "told"


class AutoCluster:
    def __init__(self, config: ClusterBootstrapConfig, identity: Identity, report: Report) -> None:
        """Raises `ConfigError` if `founding.json` is damaged."""
        self._config = config
        self._identity = identity
        self._report, self._say = report, without_repeats(report)
        self._file = config.data_path / RECORD_FILE
        self._record = _read(self._file)
        former = former_data(config.data_path)
        self._returns = former is not None
        """Whether this node was removed from a cluster. It joins that one, and never founds another: no
        proposal has this size."""
        joined = None if former is None else read_joined(former)
        self._size = limits.RAFT_MEMBERS if self._returns else config.auto_cluster
        self._core = Founding(identity.endpoint_id, self._size, config.node_id, self._record)
        self._book = AddressBook()
        for peer in (*config.manual_peers, *map(parse_peer, joined.peers if joined else ())):
            if peer.address is not None:
                self._book.add(peer.endpoint_id, peer.address, "manual")
        self._topics = topics_of(config)
        self._settled = asyncio.Event()

    async def run(self) -> tuple[Joined, int]:
        """Wait until there is a cluster. Returns this node's part in it, and the port whose address others
        know. Raises `JoinError`, `ConfigError`."""
        service = Service(alpn=ALPN_FOUND, hello=new_hello(), admit=lambda _: None, on_frame=self._received)
        async with AsyncExitStack() as opened:
            serving = one_service(self._config, self._identity, service, self._book)
            self._channel, bound = await opened.enter_async_context(serving)
            if self._config.iroh.enable_mdns:
                mdns = Mdns(self._identity.endpoint_id, lambda: self._topics, self._book, lambda: bound)
                opened.push_async_callback(running(mdns.run(), "multicast DNS"))
            if self._config.bootstrap_places:
                opened.push_async_callback(running(self._keep_looking(), "lookups"))
            await self._wait()
        outcome = self._core.outcome
        if isinstance(outcome, TooLate):
            self._report(f"there is a cluster already, {outcome.cluster_id.hex()}: asking to be let in")
            client = JoinClient(self._config, self._identity, self._report)
            return await client.join(self._ticket(outcome).encode())
        assert outcome is not None
        return self._joined(outcome), bound[1]

    async def _keep_looking(self) -> None:
        """Ask the hosts of `bootstrap_nodes` for their keys until enough nodes are here."""

        def learn(endpoint_id: bytes, address: tuple[str, int], source: str) -> bool:
            self._book.add(endpoint_id, address, source)
            return True

        places, own_id = self._config.bootstrap_places, self._identity.endpoint_id
        bootstrap = Bootstrap(places, lambda address: probe_key(address, ALPN_FOUND), set, own_id, learn)
        sources: dict[str, Look] = {bootstrap.name: bootstrap.look}
        await keep_looking(sources, lambda: self._core.here < self._size, lambda: None)

    async def _wait(self) -> None:
        """Return when there is an outcome."""
        bound_since_ms = 0
        while not self._settled.is_set():
            now_ms = _now_ms()
            self._core.tick(now_ms, [Peer(each, self._tellable(each)) for each in self._book.peers()])
            self._pump()
            waits_for = self._core.waits_for
            bound_since_ms = (bound_since_ms or now_ms) if waits_for is not None else 0
            if waits_for is not None and now_ms - bound_since_ms > 3 * limits.FOUNDING_PATIENCE_MS:
                self._say(
                    f"waiting for {encode_key(waits_for)}, to whose proposal this node is bound; if that "
                    f"one is lost for good, and no cluster was founded, stop all and delete {self._file}"
                )
            elif self._returns:
                self._say("looking for the cluster that this node was removed from")
            elif not self._settled.is_set():
                way = f" ({self._core.in_the_way})" if self._core.in_the_way else ""
                self._say(f"{self._core.here} of {self._size} nodes are here{way}")
            with suppress(TimeoutError):
                await asyncio.wait_for(self._settled.wait(), limits.FOUNDING_TICK_MS / 1000)

    def _tellable(self, endpoint_id: bytes) -> tuple[tuple[str, int], ...]:
        """The addresses that others accept. Others would refuse a message that contains an invalid one."""
        addresses = self._book.addresses(endpoint_id)
        return tuple((host, port) for host, port in addresses if 0 < len(host) <= limits.HOST_CHARS and port)

    def _received(self, peer: AuthenticatedPeer, frame_untrusted: bytes) -> None:
        try:
            message = decode(frame_untrusted)
        except InputError as error:
            log.info("not about founding", endpoint_id=encode_key(peer.endpoint_id), reason=str(error))
            return
        self._core.receive(peer.endpoint_id, message, _now_ms())
        self._pump()

    def _pump(self) -> None:
        """Store the record first, then send messages that depend on it."""
        core = self._core
        if core.record != self._record:
            replace_file(self._file, msgspec.json.encode(core.record))
            self._record = core.record
        for contact in core.told.values():
            if contact.endpoint_id != self._identity.endpoint_id:
                for address in contact.addresses:
                    self._book.add(contact.endpoint_id, address, _TOLD)
        core.told.clear()
        for to, message in core.drain():
            self._channel.send(to, [encode(message)])
        if core.outcome is not None:
            self._settled.set()

    def _joined(self, decided: Decided) -> Joined:
        node_ids = {seat.endpoint_id: seat.node_id for seat in decided.seats}
        node_id = node_ids.pop(self._identity.endpoint_id)
        self._report(
            f"founding a cluster of {len(decided.seats)} as node {node_id}"
            if decided.founds
            else f"node {node_id} of the new cluster {decided.cluster_id.hex()}"
        )
        return Joined(
            cluster_id=decided.cluster_id.hex(),
            node_id=node_id,
            peers=tuple(as_peer(number, key, self._book.addresses(key)) for key, number in node_ids.items()),
            init=decided.founds,
        )

    def _ticket(self, late: TooLate) -> Ticket:
        """A ticket for the existing cluster, with the members whose addresses are known. Raises
        `JoinError`."""
        nodes = [
            Peer(endpoint_id, tuple(addresses))
            for endpoint_id in sorted(late.members)
            if (addresses := self._book.addresses(endpoint_id))
        ]
        if not nodes:
            raise JoinError("unreachable", f"no address is known of the cluster {late.cluster_id.hex()}")
        return Ticket(self._topics[0], late.cluster_id, tuple(nodes[: limits.TICKET_NODES]))


def _read(file: Path) -> FoundingRecord:
    try:
        return msgspec.json.decode(read_bounded(file, limits.STATE_FILE_BYTES), type=FoundingRecord)
    except FileNotFoundError:
        return FoundingRecord()
    except (OSError, *UNDECODABLE) as error:
        raise ConfigError(f"{file}: not what Aspen wrote there: {error}") from None


def _now_ms() -> int:
    return time.monotonic_ns() // 1_000_000


def log_report(line: str) -> None:
    log.info("joining", says=line)


async def enter(
    config: ClusterBootstrapConfig, identity: Identity, store: Store, report: Report
) -> ClusterBootstrapConfig:
    """Join or found a cluster, if the node is to. Returns the configuration to start with.

    Raises `JoinError`, and `ConfigError` if the ticket can't be used with these settings, or if `joined.toml`
    and the data are of different clusters.
    """
    storage = RaftStorage(store)
    _check_cluster(config.data_path, storage.roster)
    has_taken_part = storage.hard_state.term > 0 or storage.last_index() > 0
    is_new = read_joined(config.data_path) is None and not has_taken_part
    founds_alone = config.init and not config.node_id
    if not is_new and storage.node is not None and not config.node_id:  # settings of earlier versions had it
        return config.replace(node_id=storage.node.node_id, data_dir=config.data_path)
    if not is_new or not (config.ticket or config.auto_cluster or founds_alone):
        return config
    if founds_alone:
        joined, port = Joined(node_id=1, init=True), config.quic_port
    elif config.ticket:
        joined, port = await JoinClient(config, identity, report).join(config.ticket)
    else:
        joined, port = await AutoCluster(config, identity, report).run()
    never_show([joined.cookie])
    write_joined(config.data_path, joined)
    # The promise is fulfilled. If the log is lost later, this node must not act on the old record.
    (config.data_path / RECORD_FILE).unlink(missing_ok=True)
    if "node" in structlog.contextvars.get_contextvars():
        structlog.contextvars.bind_contextvars(node=joined.node_id)
    # The others know this port's address. It was free a moment ago.
    return with_joined(config).replace(quic_port=port)


def joined_cluster(data_dir: Path) -> bytes:
    """The cluster in `joined.toml`; `NO_CLUSTER` if there is none, or its id wasn't known yet."""
    joined = read_joined(data_dir)
    return bytes.fromhex(joined.cluster_id) if joined is not None and joined.cluster_id else NO_CLUSTER


def joins_anew(config: ClusterBootstrapConfig, consensus: Consensus) -> bool:
    """Whether this node, which was removed, joins as a new one by itself. Only if it was away at that time,
    or returned while the leader replaced it: else its own log has the removal, and somebody wants it out. And
    only if its settings let it in."""
    joined, roster, node_id = read_joined(config.data_path), consensus.roster, consensus.node_id
    is_there = roster.member(node_id) is not None
    return (
        bool(config.replace_after_secs)
        and (is_there or was_replaced(LmdbSettings(consensus.store), roster, node_id))
        and not (config.ticket or config.iroh.secret_key or joined is None or joined.cookie)
    )


def _check_cluster(data_dir: Path, roster: Roster) -> None:
    """Refuse to start if `joined.toml` and the data are of different clusters. Only the operator knows which
    is right."""
    joined, own = joined_cluster(data_dir), roster.cluster_id
    if NO_CLUSTER not in (joined, own) and joined not in (own, *roster.former_clusters):
        raise ConfigError(
            f"{data_dir / JOINED_FILE}: it is of the cluster {joined.hex()}, and the data beside it "
            f"of {own.hex()}: one of them was put there by mistake; put back the right one, or "
            "have the node join anew with an empty data directory"
        )
