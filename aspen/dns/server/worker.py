"""A UDP worker: a process that only answers DNS queries (`python -m aspen.dns.server.worker`).

`Worker.run` is a blocking loop: receive datagrams, drop outdated data, answer, send. `UdpAnswers` makes the
answers from the replica, which is opened read-only. The status page tells the worker what the node has
changed. After a change of a packet, the cached replies for its key are dropped; after any other change that
concerns DNS, all are.

A read transaction is kept for many queries: until the node has changed something that concerns DNS, or for a
second.

The node process binds the socket and starts the worker, which ends with it.
"""

from __future__ import annotations

import ctypes
import gc
import os
import signal
import socket
import struct
import sys
import time
from pathlib import Path
from typing import Final, NoReturn

if __name__ == "__main__":
    if sys.platform == "linux":
        # The kernel ends this process with its parent. Ask before the imports: they take up to a second,
        # in which the worker of a killed node would keep the port.
        PR_SET_PDEATHSIG: Final = 1
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGTERM)
    # structlog loads it, if it is there, to print errors in colour: 4 MB in each worker.
    sys.modules["rich"] = None  # type: ignore[assignment]

import msgspec
import structlog

from aspen.config import LogFormat, LogLevel
from aspen.dns.answer.cluster_records import LiveNodes, PacketSource
from aspen.dns.answer.lookup import DnsSettings, View
from aspen.dns.answer.settings import Staleness
from aspen.dns.dnssec.online import OnlineSigning
from aspen.dns.server.cookie_secret import read_cookie_maker
from aspen.dns.server.datagrams import Datagrams
from aspen.dns.server.external_source import RaisingRecords
from aspen.dns.server.forward import pass_on
from aspen.dns.server.members_file import read_nodes
from aspen.dns.server.origin_keys import ReceivedKeys, signed_origins
from aspen.dns.server.query_samples import QuerySampler
from aspen.dns.server.registry_reader import RegistryReader
from aspen.dns.server.udp_answers import COUNTERS, UdpAnswers, WorkerMetric
from aspen.errors import AspenError, StorageError, invariant
from aspen.limits import DNS_CACHE_LIFE_MS, DNS_TICK_MS
from aspen.state.kv.reader import LmdbTexts
from aspen.state.packets.overdue import OverduePackets
from aspen.state.packets.table import LmdbPackets, LmdbRecords, PacketClock, SnapshotRecords
from aspen.state.settings import LmdbSettings
from aspen.state.store.environment import Store
from aspen.state.store.status_page import CHANGES, EPOCH, PULSE, StatusPage
from aspen.state.zones.reader import MomentZones
from aspen.telemetry.logs import configure

log = structlog.get_logger("aspen.dns.worker")

_TICK_S: Final = DNS_TICK_MS / 1_000
_TIMEVAL: Final = struct.Struct("@ll")
invariant(COUNTERS <= PULSE, "the counters of a worker fit into its part of the status page")


class WorkerOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The worker's only argument, as JSON."""

    index: int
    descriptor: int
    """The bound UDP socket, inherited."""
    forward_descriptor: int
    """The worker's end of its pair with the node process, inherited."""
    samples_descriptor: int = -1
    """Where samples of answers go, inherited; none if negative."""
    parent_pid: int
    data_dir: str
    status_page: str
    settings: DnsSettings
    log_format: LogFormat = LogFormat.AUTO
    log_level: LogLevel = LogLevel.INFO


class Worker:
    def __init__(self, options: WorkerOptions) -> None:
        self._options = options
        self._page = StatusPage.open(Path(options.status_page))
        self._counters = self._page.worker(options.index)
        self._published = [0] * COUNTERS
        self._epoch = -1
        self._changes = 0
        self._store: Store | None = None
        self._moments: tuple[SnapshotRecords | MomentZones, ...] = ()
        """Readers that keep a read transaction open."""
        self._view: View
        self._live = LiveNodes()
        self._members = -1
        self._answers: UdpAnswers
        self._node = socket.socket(fileno=options.forward_descriptor)
        self._online = OnlineSigning()
        self._keys = ReceivedKeys(self._online, self._node)
        self._refresh()
        self._read_nodes()
        self._socket = socket.socket(fileno=options.descriptor)
        self._socket.setblocking(True)
        # `receive` returns after this time, so that `_tick` runs without queries, too.
        timeout = _TIMEVAL.pack(0, int(_TICK_S * 1e6 / 2))
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, timeout)
        self._datagrams = Datagrams(self._socket)
        self._sampler: QuerySampler | None = None
        if options.samples_descriptor >= 0:
            samples = socket.socket(fileno=options.samples_descriptor)
            self._sampler = QuerySampler(samples, options.settings.log_every)

    def run(self) -> NoReturn:
        """Answer until a signal raises `SystemExit`."""
        datagrams, answers, words = self._datagrams, self._answers, self._page.words
        sampler = self._sampler
        awaits_data = self._view.status.staleness is Staleness.NO_DATA
        self._counters.add(PULSE, 1)  # the worker answers from now on
        tick_at_s = time.monotonic() + _TICK_S
        try:
            while True:
                sizes = datagrams.receive()
                if awaits_data and self._page.dns_staleness != Staleness.NO_DATA.value:
                    awaits_data = False
                    self._tick()  # the node reports itself ready already, so don't wait for the next one
                if words[CHANGES] != self._changes:
                    self._refresh()
                for slot in answers.serve(datagrams, sizes):
                    passed_on = pass_on(self._node, datagrams.forwarded(slot, sizes[slot]))
                    answers.tally[WorkerMetric.FORWARDED] += passed_on
                if sampler is not None:
                    sampler.take(datagrams, len(sizes))
                now_s = time.monotonic()
                if now_s >= tick_at_s:
                    tick_at_s = now_s + _TICK_S
                    self._tick()
        finally:
            self._publish()
            if self._store is not None:
                self._store.close()

    def _refresh(self) -> None:
        """Drop what the node has changed, and read it again."""
        # Read the status page before the data: cached replies may be newer than its changes, but never older.
        page = self._page
        self._changes, marks = page.changes_since(self._changes)
        self._release()
        epoch = int(page.words[EPOCH])
        if epoch != self._epoch:
            self._reopen()
            self._epoch = epoch
        elif marks is None:
            self._answers.tally[WorkerMetric.FLUSHED] += 1
            self._answers.look_again(origins=self._view.renew())
            self._answers.use_cookies(read_cookie_maker(self._replicated))
            self._look_at_keys()
        else:
            self._answers.tally[WorkerMetric.FORGOTTEN] += len(marks)
            self._answers.cache.forget(marks)

    def _release(self) -> None:
        """End the read transactions. The next query begins new ones."""
        for moment in self._moments:
            moment.release()

    def _reopen(self) -> None:
        """Open the current environment of the store. Raises `StorageError` if the first one can't be
        opened."""
        before, options = self._store, self._options
        try:
            self._store = store = Store.open(Path(options.data_dir), read_only=True)
        except StorageError as error:
            if before is None:
                raise
            # It was replaced meanwhile. The epoch changes again, and so this is called again.
            log.warning("store_not_reopened", worker=options.index, error=str(error))
            return
        self._replicated = LmdbSettings(store)
        zones = MomentZones(store)
        settings = options.settings
        clock = PacketClock(self._page.wall_ms, lambda: self._page.packet_cutoff_ms)
        records: PacketSource
        self._moments = (zones,)
        if settings.packet_ttl_strict:
            records = LmdbRecords(store, clock, strict_ttl=True)
        else:
            records = moment = SnapshotRecords(store, clock)
            self._moments = (zones, moment)
        if settings.ask_elsewhere:
            records = RaisingRecords(records, OverduePackets(LmdbPackets(store), clock.wall_ms).is_due)
        texts = LmdbTexts(store)
        registry = RegistryReader(texts)
        self._view = View.build(records, settings, zones, self._live, texts, self._online, registry)
        self._view.status.staleness = Staleness(self._page.dns_staleness)
        self._view.status.now_s = self._page.wall_ms() // 1_000
        if before is None:
            self._answers = UdpAnswers(
                self._view,
                policy=settings.cookies,
                rrl=settings.rrl,
                processes=self._page.worker_count,
                forwards=True,
                cache_life_ms=DNS_TICK_MS if settings.packet_ttl_strict else DNS_CACHE_LIFE_MS,
            )
        else:
            self._answers.replace_view(self._view)
            before.close()
        self._answers.use_cookies(read_cookie_maker(self._replicated))
        self._look_at_keys()

    def _look_at_keys(self) -> None:
        """Look which origins are signed, and for their keys."""
        signed = signed_origins(self._replicated).intersection(self._view.origins)
        if self._keys.look(signed):
            self._answers.replace_view(self._view)

    def _tick(self) -> None:
        """Periodic work, every second."""
        self._release()
        self._publish()
        self._answers.tick()
        if self._sampler is not None:
            self._sampler.tick()
        self._read_nodes()
        self._look_at_keys()
        self._view.status.now_s = self._page.wall_ms() // 1_000
        staleness = Staleness(self._page.dns_staleness)
        if staleness is not self._view.status.staleness:
            self._view.status.staleness = staleness
            self._answers.replace_view(self._view)
        if os.getppid() != self._options.parent_pid:
            raise SystemExit(0)

    def _read_nodes(self) -> None:
        """Read the list of the cluster's nodes, if the node process has changed it."""
        members = self._page.members
        if members != self._members:
            self._members = members
            if self._live.replace(read_nodes(Path(self._options.data_dir))):
                self._answers.replace_view(self._view)

    def _publish(self) -> None:
        totals = self._answers.totals()
        for counter, total in enumerate(totals):
            self._counters.add(counter, total - self._published[counter])
        self._counters.add(PULSE, 1)
        self._published = totals


def _stop(_signal: int, _frame: object) -> NoReturn:
    raise SystemExit(0)


def main() -> None:
    options = msgspec.json.decode(sys.argv[1], type=WorkerOptions)
    signal.signal(signal.SIGTERM, _stop)
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C reaches the whole group; the parent decides
    if os.getppid() != options.parent_pid:  # it ended before the kernel was asked
        raise SystemExit(0)
    configure(options.log_format, options.log_level)
    try:
        worker = Worker(options)
        # All objects so far live as long as the process, and the loop makes no reference cycles.
        gc.collect()
        gc.freeze()
        gc.disable()
        worker.run()
    except AspenError as error:
        log.error("worker_cannot_go_on", worker=options.index, error=str(error))
        raise SystemExit(1) from None


if __name__ == "__main__":
    main()
