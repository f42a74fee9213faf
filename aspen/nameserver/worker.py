"""The UDP worker, a process that does nothing but answer DNS queries (`python -m aspen.nameserver.worker`).

The node process binds the sockets and starts the worker, which exits when the node process does. `Worker.run`
is a blocking loop that receives a batch of datagrams, and has `UdpAnswers` answer it from the replica.

The worker learns of changes through the status page, a small file that both processes map into memory. It
tells the reply cache which pkarr packets have changed. The cache finds changed zones by itself.

One read transaction serves many queries. It is released after every change, and once per second.
"""

from __future__ import annotations

import gc
import os
import random
import select
import signal
import socket
import struct
import sys
import time
from collections.abc import Iterator, Sequence
from itertools import repeat
from pathlib import Path
from typing import Final, NoReturn

from aspen.base.linux import set_parent_death_signal

if __name__ == "__main__":
    # Have the kernel kill this process when its parent dies. Do this before the imports, which take up to a
    # second. Otherwise, a node killed during that time would leave this worker holding the port.
    set_parent_death_signal(signal.SIGKILL)
    # Keep structlog from importing rich for colored tracebacks, which would cost 4 MB per worker.
    sys.modules["rich"] = None  # type: ignore[assignment]
    gc.disable()  # The imports create little garbage, and `main` collects it once.

import msgspec
import structlog

from aspen.base.limits import DNS_TICK_MS
from aspen.base.telemetry.descriptors import close_inherited
from aspen.base.telemetry.logs import configure, set_node_id
from aspen.config import LogFormat, LogLevel
from aspen.dns.answer.cluster_records import MemberRecords, PacketSource
from aspen.dns.answer.lookup import AnswerContext, DnsSettings
from aspen.dns.answer.settings import Staleness
from aspen.dns.cache.responder import Responder
from aspen.dns.dnssec.online import OnlineSigning
from aspen.errors import AspenError, StorageError, invariant
from aspen.nameserver.cookie_secret import read_cookie_maker
from aspen.nameserver.datagrams import Datagrams
from aspen.nameserver.dht_fallback import ForwardingPacketSource
from aspen.nameserver.forward import forward_to_node, is_node_behind
from aspen.nameserver.members_file import read_nodes
from aspen.nameserver.origin_keys import ReceivedKeys, signed_online
from aspen.nameserver.pacing import Pacer
from aspen.nameserver.query_sampler import QuerySampler
from aspen.nameserver.query_samples import WorkerChannel
from aspen.nameserver.registry_reader import RegistryReader
from aspen.nameserver.settings_file import read_settings
from aspen.nameserver.udp_answers import COUNTER_COUNT, UdpAnswers, WorkerMetric
from aspen.state.kv.reader import LmdbKvSource
from aspen.state.packets.overdue import OverduePackets
from aspen.state.packets.table import LmdbPackets, LmdbRecords, PacketClock, SnapshotRecords
from aspen.state.settings import LmdbSettings
from aspen.state.store.environment import Store
from aspen.state.store.status_page import CHANGES, EPOCH, HEARTBEAT_COUNTER, NOTICES, StatusPage
from aspen.state.zones.reader import SharedSnapshotZones
from aspen.state.zones.view_reader import ViewReader

log = structlog.get_logger("aspen.dns.worker")

# A UDP worker reads the packets behind its cached replies again after this time.
_DNS_CACHE_LIFE_MS: Final = 5_000

_TICK_S: Final = DNS_TICK_MS / 1_000
_CACHE_LIFE_TICKS: Final = _DNS_CACHE_LIFE_MS // DNS_TICK_MS
_WAIT_MS: Final = DNS_TICK_MS // 2
"""Waiting for a query times out, so that `_tick` also runs when none arrive."""
_TIMEVAL: Final = struct.Struct("@ll")  # Seconds and microseconds.
_NEVER_READ: Final = -1
"""The initial value of a version number. It matches no real version, which forces the first load."""
# The counters occupy the indexes 0 to COUNTER_COUNT - 1, and the heartbeat must come after them.
invariant(COUNTER_COUNT - 1 < HEARTBEAT_COUNTER, "a worker's counters fit in its block of the status page")


class WorkerOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The worker's configuration, passed as JSON in its only command-line argument."""

    index: int
    descriptors: tuple[int, ...]
    """The inherited file descriptors of the bound UDP sockets, one for each address."""
    forward_descriptor: int
    """The inherited file descriptor of the socket pair that connects the worker to the node process."""
    samples_descriptor: int = -1
    """The inherited file descriptor for samples of the queries, or -1 if none are taken."""
    parent_pid: int
    data_dir: str
    status_descriptor: int
    settings: DnsSettings
    log_format: LogFormat = LogFormat.AUTO
    log_level: LogLevel = LogLevel.INFO

    @property
    def inherited_descriptors(self) -> list[int]:
        shared = self.status_descriptor, self.forward_descriptor, self.samples_descriptor
        return [descriptor for descriptor in (*self.descriptors, *shared) if descriptor >= 0]


def _only_socket(sock: socket.socket, proxy_from: Sequence[str]) -> Iterator[Datagrams]:
    """Yield the buffers of one socket forever. `receive` itself waits, which saves a system call."""
    sock.setblocking(True)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, _TIMEVAL.pack(0, _WAIT_MS * 1_000))
    return repeat(Datagrams(sock, proxy_from))


def _readable_sockets(sockets: Sequence[socket.socket], proxy_from: Sequence[str]) -> Iterator[Datagrams]:
    """Yield the buffers of each readable socket in turn, so that a flood at one can't starve the others.

    After a timeout or a signal, yield those of the first socket, to give the caller's loop a turn.
    """
    poller = select.poll()
    buffers = {}
    for index, sock in enumerate(sockets):
        sock.setblocking(False)
        poller.register(sock, select.POLLIN)
        buffers[sock.fileno()] = Datagrams(sock, proxy_from, index)
    first = buffers[sockets[0].fileno()]
    # Python restarts `poll` after a signal. The pipe is never read, because the only signal ends the worker.
    signal_reader, signal_writer = os.pipe2(os.O_NONBLOCK)
    signal.set_wakeup_fd(signal_writer)
    poller.register(signal_reader, select.POLLIN)
    while True:
        events = poller.poll(_WAIT_MS)
        if not events:
            yield first
        for descriptor, _ in events:
            yield buffers.get(descriptor, first)


class Worker:
    """The state and main loop of a worker process."""

    def __init__(self, options: WorkerOptions) -> None:
        self._options = options
        self._settings = options.settings
        self._settings_version = 0
        self._is_stopping = False
        self._ticks = 0
        self._status_page = StatusPage.open(options.status_descriptor)
        set_node_id(self._status_page.node_id)
        self._counters = self._status_page.worker(options.index)
        self._published_totals = [0] * COUNTER_COUNT
        self._epoch = _NEVER_READ
        """The version of the open store, which changes when the node process replaces the store."""
        self._seen_changes = 0
        """The value of the status page's change counter when the cache was last invalidated."""
        self._store: Store | None = None
        self._readers: tuple[SnapshotRecords | SharedSnapshotZones | ViewReader, ...] = ()
        """Readers that keep a read transaction open."""
        self._context: AnswerContext
        self._members = MemberRecords()
        self._members_version = _NEVER_READ
        self._answers: UdpAnswers
        self._node_socket = socket.socket(fileno=options.forward_descriptor)
        self._online = OnlineSigning()
        self._signing_keys = ReceivedKeys(self._online, self._node_socket)
        self._refresh()
        self._reload_members()
        self._sockets = [socket.socket(fileno=descriptor) for descriptor in options.descriptors]
        if len(self._sockets) == 1:
            self._turns = _only_socket(self._sockets[0], options.settings.proxy_from)
        else:
            self._turns = _readable_sockets(self._sockets, options.settings.proxy_from)
        self._sampler: QuerySampler | None = None
        if options.samples_descriptor >= 0:
            self._samples = WorkerChannel(socket.socket(fileno=options.samples_descriptor))
            self._sampler = QuerySampler(
                options.settings,
                self._samples.send,
                self._answers.view_table,
                random.random,
                time.monotonic(),
            )

    def stop(self, _signal: int, _frame: object) -> None:
        self._is_stopping = True

    def run(self) -> None:
        """Answer queries until `stop` is called. A batch that has been received is always answered."""
        answers = self._answers
        shared_counters = self._status_page.words
        sampler = self._sampler
        pacer = Pacer(len(self._sockets))
        notices = _NEVER_READ
        is_waiting_for_data = self._context.status.staleness is Staleness.NO_DATA
        self._counters.add(HEARTBEAT_COUNTER, 1)  # The first heartbeat signals that the worker is ready.
        next_tick_s = time.monotonic() + _TICK_S
        try:
            for datagrams in self._turns:
                if self._is_stopping:
                    break
                sizes = datagrams.receive()
                if is_waiting_for_data and self._status_page.dns_staleness != Staleness.NO_DATA.value:
                    is_waiting_for_data = False
                    self._tick()  # The node already reports that it is ready, so start answering now.
                if shared_counters[CHANGES] != self._seen_changes:
                    self._refresh()
                # This comes last, so that a worker that has seen the initial sync end has the settings too.
                if shared_counters[NOTICES] != notices:
                    notices = shared_counters[NOTICES]
                    self._read_notices()
                for slot in answers.serve(datagrams, sizes):
                    if forward_to_node(self._node_socket, datagrams.copy_for_forwarding(slot, sizes[slot])):
                        answers.event_counts[WorkerMetric.FORWARDED] += 1
                now_s = time.monotonic()
                if sampler is not None:
                    sampler.sample_batch(datagrams, len(sizes), now_s)
                if now_s >= next_tick_s:
                    next_tick_s = now_s + _TICK_S
                    self._tick()
                if pause_s := pacer.pause_s(len(sizes), answers.upstream_count, now_s):
                    time.sleep(pause_s)
        finally:
            self._publish_counters()
            if self._store is not None:
                self._store.close()

    def _read_notices(self) -> None:
        """Take over the status, the filters of the query watches, and the settings if they have changed."""
        self._read_status()
        if self._status_page.epoch != self._epoch:  # A quarantine must not end on the damaged store.
            self._refresh()
        if self._sampler is not None:
            self._sampler.set_filters(self._samples.read_filters())
        version = self._status_page.settings_version
        if version == self._settings_version:
            return
        assert self._store is not None  # The constructor has opened it.
        self._settings_version = version
        self._settings = read_settings(Path(self._options.data_dir))
        self._context = self._context.with_settings(self._settings, LmdbKvSource(self._store))
        self._answers.responder.use_context(self._context)
        self._answers.follow_settings(self._settings.rrl)
        self._update_signing_keys()

    def _refresh(self) -> None:
        """Invalidate cached data that the node process has changed."""
        # Read the list of changes first, and only then start new read transactions. In the opposite order, a
        # change could be marked as seen although the transactions don't include it, and old replies would
        # stay in the cache.
        page = self._status_page
        self._seen_changes, key_prefixes = page.changes_since(self._seen_changes)
        self._release_readers()
        epoch = int(page.words[EPOCH])
        if epoch != self._epoch:
            self._reopen()
            self._epoch = epoch
        # `changes_since` returns None if the change wasn't limited to a few known packets.
        elif key_prefixes is None:
            self._answers.event_counts[WorkerMetric.FLUSHED] += 1
            self._answers.responder.changes.expire()
            self._context.reload_origins()
            self._answers.use_cookies(read_cookie_maker(self._cluster_settings))
            self._update_signing_keys()
        else:
            self._answers.event_counts[WorkerMetric.PACKET_INVALIDATIONS] += len(key_prefixes)
            self._answers.responder.changes.note_packets(key_prefixes)

    def _release_readers(self) -> None:
        """End the read transactions. The next query starts new ones."""
        for reader in self._readers:
            reader.release()

    def _reopen(self) -> None:
        """Open the store's current LMDB environment.

        If that fails, keep using the previous one. Raises `StorageError` if there is no previous one.
        """
        old_store = self._store
        options = self._options
        try:
            store = Store.open(Path(options.data_dir), read_only=True)
        except StorageError as error:
            if old_store is None:
                raise
            # The store was replaced again. That changes the epoch, which triggers another attempt.
            log.warning("store_not_reopened", worker=options.index, error=str(error))
            return
        self._store = store
        self._cluster_settings = LmdbSettings(store)
        zones = SharedSnapshotZones(store)
        views = ViewReader(zones, is_shared=True)
        settings = self._settings
        clock = PacketClock(self._status_page.wall_ms, lambda: self._status_page.packet_cutoff_ms)
        records: PacketSource
        self._readers = (zones, views)
        if settings.packet_ttl_strict:
            records = LmdbRecords(store, clock, strict_ttl=True)
        else:
            records = SnapshotRecords(store, clock)
            self._readers = (zones, views, records)
        if settings.use_dht_fallback:
            records = ForwardingPacketSource(
                records, OverduePackets(LmdbPackets(store), clock.wall_ms).claim_refresh
            )
        kv_store = LmdbKvSource(store)
        registry = RegistryReader(kv_store)
        self._context = AnswerContext.build(
            records, settings, zones, self._members, kv_store, self._online, registry, views
        )
        self._read_status()
        responder = Responder(self._context, is_notified=True, extra_bytes=registry.reply_bytes)
        if old_store is None:
            self._answers = UdpAnswers(
                responder,
                policy=settings.cookies,
                is_node_behind=lambda: is_node_behind(self._node_socket),
                rrl=settings.rrl,
                processes=self._status_page.worker_count,
                forwards=True,
            )
        else:
            self._answers.responder = responder
            old_store.close()
        self._answers.use_cookies(read_cookie_maker(self._cluster_settings))
        self._update_signing_keys()

    def _update_signing_keys(self) -> None:
        """Check which pkarr origins are signed, and receive any new signing keys."""
        self._signing_keys.update(signed_online(self._cluster_settings, self._context.origins))

    def _tick(self) -> None:
        """Do the periodic work. This runs once per second."""
        set_node_id(self._status_page.node_id)
        self._release_readers()
        if self._store is not None:
            self._store.idle_reads.tick()
        self._publish_counters()
        self._answers.tick()
        self._ticks += 1
        if self._options.settings.packet_ttl_strict or self._ticks % _CACHE_LIFE_TICKS == 0:
            self._answers.responder.changes.expire()  # Nobody reports the packets that expire.
        if self._sampler is not None:
            self._samples.send_backlog()
        self._reload_members()
        self._update_signing_keys()
        self._read_status()
        if os.getppid() != self._options.parent_pid:  # The node process has died.
            raise SystemExit(0)

    def _read_status(self) -> None:
        """Copy the replica's status from the status page."""
        status = self._context.status
        status.now_s = self._status_page.wall_ms() // 1_000
        status.staleness = Staleness(self._status_page.dns_staleness)
        status.is_behind = bool(self._status_page.dns_behind)

    def _reload_members(self) -> None:
        """Reload the list of cluster members if the node process has changed it."""
        version = self._status_page.members_version
        if version != self._members_version:
            self._members_version = version
            self._members.replace(read_nodes(Path(self._options.data_dir)))

    def _publish_counters(self) -> None:
        """Add the new counts to the status page, and send a heartbeat."""
        totals = self._answers.totals()
        for counter, total in enumerate(totals):
            self._counters.add(counter, total - self._published_totals[counter])
        self._counters.add(HEARTBEAT_COUNTER, 1)
        self._published_totals = totals


def _stop(_signal: int, _frame: object) -> NoReturn:
    raise SystemExit(0)


def main() -> None:
    options = msgspec.json.decode(sys.argv[1], type=WorkerOptions)
    close_inherited(keep=options.inherited_descriptors)
    signal.signal(signal.SIGTERM, _stop)
    # Ctrl-C goes to the whole process group. Leave it to the parent to stop the workers.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    if os.getppid() != options.parent_pid:  # The parent died before its death signal was set.
        raise SystemExit(0)
    configure(options.log_format, options.log_level)
    try:
        worker = Worker(options)
        # Disable the garbage collector. All existing objects are permanent, and the loop creates no cycles.
        gc.collect()
        gc.freeze()
        gc.disable()
        signal.signal(signal.SIGTERM, worker.stop)
        worker.run()
    except AspenError as error:
        log.error("worker_cannot_go_on", worker=options.index, error=str(error))
        raise SystemExit(1) from None


if __name__ == "__main__":
    main()
