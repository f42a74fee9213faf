"""Runs a voter's probes, each in a task of its own."""

from __future__ import annotations

import asyncio
import errno
import socket
import ssl
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

import structlog

from aspen.base import limits
from aspen.base.internal_errors import log_internal_error
from aspen.base.tasks import Tasks
from aspen.client.probes import Probes, describe_error
from aspen.operations.checks import AddressState
from aspen.services.checks.core.config import ServiceCheck, Target, address_family, is_local
from aspen.services.checks.core.contact import ContactFilter
from aspen.services.checks.core.verdicts import Ballot, ProbeResult, VerdictTracker
from aspen.services.checks.store import CheckStore

log = structlog.get_logger("aspen.checks")

# Probes that are due within the same period of this length start together.
_CHECK_BATCH_MS: Final = 200
# A voter without a route to an address looks up the routes to this many of the service's other addresses, to
# find out whether it lacks the whole address family.
_CHECK_ROUTE_LOOKUPS: Final = 4

# The reason for a failure is truncated to this length.
CHECK_OUTPUT_CHARS: Final = 100


_LOCAL_ERRORS: Final = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM})
"""These errors say that this node is short of resources, and nothing about the address."""
_DENIALS: Final = frozenset({errno.EACCES, errno.EPERM})
_ROUTING_ERRORS: Final = frozenset({errno.ENETUNREACH, errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT})


@dataclass(slots=True)
class _RunningProbe:
    target: Target
    counted: VerdictTracker
    """The verdict for the ballot, from the results that count."""
    observed: VerdictTracker
    """The verdict from all results, which a node without a quorum shows to the operator."""
    task: asyncio.Task[None] = field(init=False)
    discarded_since_ms: int | None = None
    """The time since which no result has counted, or None if the last one has."""


class Prober:
    def __init__(
        self,
        store: CheckStore,
        monotonic_ms: Callable[[], int],
        wall_ms: Callable[[], int],
        *,
        allow_local: bool,
    ) -> None:
        self.contact: ContactFilter[tuple[_RunningProbe, ProbeResult]] = ContactFilter(0)
        self.results: Counter[str] = Counter()
        """The number of probes that this node has run, by result."""
        self._store = store
        self._monotonic_ms = monotonic_ms
        self._wall_ms = wall_ms
        self._allow_local = allow_local
        self._tasks = Tasks()
        self._checks: Mapping[str, ServiceCheck] = {}
        self._running: dict[str, _RunningProbe] = {}
        self._owners: dict[str, ServiceCheck] = {}
        """For each probe, one of the checks that need it."""
        self._next_start_s = 0.0
        self._to_repeat: set[str] = set()
        """The probes whose last result was discarded. They run again as soon as there is contact."""
        self._probes = Probes()

    def wake(self) -> None:
        """Start tracking the contact, which nobody does while the cluster has no checks."""
        self.contact = ContactFilter(self._monotonic_ms())

    async def stop(self) -> None:
        await self._tasks.stop()

    def ballot(self) -> Ballot | None:
        """Return this node's verdicts, or None if it has nothing to probe."""
        if not self._running:
            return None
        verdicts = ((probe_id, running.counted.current) for probe_id, running in self._running.items())
        return {probe_id: verdict for probe_id, verdict in verdicts if verdict is not None}

    def observations(self) -> Ballot:
        """Return the verdicts that this node would have if all results counted."""
        verdicts = ((probe_id, running.observed.current) for probe_id, running in self._running.items())
        return {probe_id: verdict for probe_id, verdict in verdicts if verdict is not None}

    def is_starved(self) -> bool:
        """Return True if gaps in the contact have kept a probe's results from counting for too long."""
        latest_ms = self._monotonic_ms() - limits.WORK_OVERDUE_MS
        times_ms = (running.discarded_since_ms for running in self._running.values())
        return any(since_ms is not None and since_ms <= latest_ms for since_ms in times_ms)

    def count_results(self, contact_ms: int | None, max_silence_ms: float) -> None:
        """Count or discard the recent results, given the time of the last contact with a quorum."""
        now_ms = self._monotonic_ms()
        if self.contact.observe(contact_ms, now_ms, max_silence_ms) and self._running:
            log.info("check_verdicts_discarded", probes=len(self._running))
            checks = self._checks
            self.configure({})
            self.configure(checks)
        for (running, result), counts in self.contact.release():
            probe_id = running.target.probe_id
            if self._running.get(probe_id) is not running:
                continue
            if counts or running.counted.is_confirmed_by(result):
                self._record(running, result)
                self._to_repeat.discard(probe_id)
                running.discarded_since_ms = None
            else:
                self._to_repeat.add(probe_id)
                running.discarded_since_ms = running.discarded_since_ms or now_ms
        if self.contact.has_contact:
            for running in filter(None, map(self._running.get, self._to_repeat)):
                running.task.cancel()
                self._start(running)
            self._to_repeat.clear()

    def _record(self, running: _RunningProbe, result: ProbeResult) -> None:
        log_at_level = log.debug if running.counted.current is None else log.info
        if running.counted.record(result, self._wall_ms()):
            log_at_level(
                "check_verdict_changed",
                address=running.target.probe.address,
                port=running.target.probe.endpoint.port,
                verdict=result.verdict,
                reason=result.output,
            )

    def configure(self, checks: Mapping[str, ServiceCheck]) -> None:
        """Start the probes that `checks` need, and stop all others."""
        if checks == self._checks:
            return
        owners: dict[str, ServiceCheck] = {}
        # Small services start first, so that a long list of addresses doesn't delay their first probes.
        for check in sorted(checks.values(), key=lambda check: len(check.targets)):
            records = self._store.decision(check.service).value.addresses
            for target in check.targets.values():
                owners.setdefault(target.probe_id, check)
                if target.probe_id not in self._running:
                    record = records.get(target.id)
                    agreed: AddressState = "pending" if record is None else record.state
                    running = _RunningProbe(
                        target, VerdictTracker(target.probe, agreed), VerdictTracker(target.probe, agreed)
                    )
                    self._start(running)
                    self._running[target.probe_id] = running
        for probe_id in self._running.keys() - owners.keys():
            self._running.pop(probe_id).task.cancel()
            self._to_repeat.discard(probe_id)
        self._owners = owners
        self._checks = checks

    def _start(self, running: _RunningProbe) -> None:
        running.task = self._tasks.start(self._repeat(running, self._reserve_start()), "probe")

    def _reserve_start(self) -> float:
        """Return the time for a new probe's first run. Spacing these out also spreads all later runs.

        Probes start in small batches, because waking the process costs more than a TCP probe does.
        """
        now_s = asyncio.get_running_loop().time()
        longest_backlog_s = len(self._running) / limits.CHECK_PROBES_PER_S
        start_s = min(max(now_s, self._next_start_s), now_s + longest_backlog_s)
        self._next_start_s = start_s + 1 / limits.CHECK_PROBES_PER_S
        batch_s = _CHECK_BATCH_MS / 1_000
        return start_s - start_s % batch_s

    async def _repeat(self, running: _RunningProbe, due_s: float) -> None:
        target = running.target
        loop = asyncio.get_running_loop()
        interval_s = target.probe.every_ms / 1_000
        while True:
            await asyncio.sleep(due_s - loop.time())
            started_ms = self._monotonic_ms()
            try:
                result = await self._run(target)
            except Exception:
                # If this task ended, its last verdict would stay in the ballot forever.
                log_internal_error(log, "check_probe_failed", address=target.probe.address)
                result = ProbeResult("abstaining", "internal error: see the node's log")
            self.results[result.verdict] += 1
            result = result._replace(output=result.output[:CHECK_OUTPUT_CHARS])
            running.observed.record(result, self._wall_ms())
            self.contact.hold((running, result), started_ms, self._monotonic_ms())
            # Skip the runs that a stall has caused this task to miss, but stay in the same phase.
            missed_runs = max((loop.time() - due_s) // interval_s - 1, 0)
            due_s += (1 + missed_runs) * interval_s

    async def _run(self, target: Target) -> ProbeResult:
        probe = target.probe
        if not self._allow_local and is_local(probe.address):
            return ProbeResult("abstaining", "this node doesn't have the setting check_local")
        try:
            failure = await self._probes.run(
                self._owners[target.probe_id].parsed,
                probe.timeout_ms / 1_000,
                address=probe.address,
                insecure=probe.insecure,
                contains=probe.contains,
            )
        except OSError as error:
            return self._classify(target, error)
        return ProbeResult("passing") if failure is None else ProbeResult("failing", failure)

    def _classify(self, target: Target, error: OSError) -> ProbeResult:
        reason = describe_error(error)
        if isinstance(error, ssl.SSLError):  # Its code is not an errno.
            return ProbeResult("failing", reason)
        if error.errno in _LOCAL_ERRORS or (error.errno in _DENIALS and _is_denied_here(target)):
            return ProbeResult("abstaining", f"this node can't open a connection: {reason}")
        family = address_family(target.probe.address)
        if error.errno in _ROUTING_ERRORS and not any(map(_has_route, self._route_samples(target))):
            return ProbeResult("abstaining", f"this node has no IPv{family} route to the service")
        return ProbeResult("failing", reason)

    def _route_samples(self, target: Target) -> Sequence[str]:
        """Return a probe's address, and some others of the same service and family.

        A missing route to one address is a failure like any other, since routes to a dead site are often
        withdrawn. Only a node that has no route to any of them abstains.
        """
        address = target.probe.address
        targets = self._owners[target.probe_id].targets.values()
        # The backups come last, and are the most likely to be on another network.
        others = (other.probe.address for other in reversed(list(targets)))
        same_family = (other for other in others if address_family(other) == address_family(address))
        return [address, *islice(same_family, _CHECK_ROUTE_LOOKUPS)]


def _is_denied_here(target: Target) -> bool:
    """Return True if this node's own kernel forbids a probe's connection, as SELinux may.

    The rejection by a server's IPv6 firewall has the same error code, but is a failure of that server. It
    arrives only after `connect` has returned.
    """
    probe = target.probe
    family = socket.AF_INET if address_family(probe.address) == 4 else socket.AF_INET6
    try:
        with socket.socket(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as sock:
            sock.connect((probe.address, probe.endpoint.port))
    except OSError as error:
        return error.errno in _DENIALS
    return False


def _has_route(address: str) -> bool:
    """Ask the kernel for a route to an address. Connecting a UDP socket sends no packet."""
    family = socket.AF_INET if address_family(address) == 4 else socket.AF_INET6
    discard_port = 9
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as sock:
            sock.connect((address, discard_port))
    except OSError:
        return False
    return True
