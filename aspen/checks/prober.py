"""Runs a voter's probes, each in a task of its own."""

from __future__ import annotations

import asyncio
import errno
import os
import socket
import ssl
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from itertools import islice
from typing import Final, NamedTuple

import aiohttp
import structlog
from aiohttp.http import HttpProcessingError

from aspen import __version__, limits
from aspen.base.tasks import Tasks
from aspen.checks.core.config import Probe, ServiceCheck, Target, address_family, is_local
from aspen.checks.core.verdicts import Ballot, ProbeResult, VerdictTracker
from aspen.checks.store import CheckStore
from aspen.client.probes import describe_timeout, probe_http, probe_tcp
from aspen.identity import format_address

log = structlog.get_logger("aspen.checks")

_LOCAL_ERRORS: Final = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM})
"""These errors say that this node is short of resources, and nothing about the address."""
_ROUTING_ERRORS: Final = frozenset({errno.ENETUNREACH, errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT})


class _RunningProbe(NamedTuple):
    task: asyncio.Task[None]
    tracker: VerdictTracker


class Prober:
    def __init__(self, store: CheckStore, wall_ms: Callable[[], int], *, allow_local: bool) -> None:
        self.results: Counter[str] = Counter()
        """The number of probes that this node has run, by result."""
        self._store = store
        self._wall_ms = wall_ms
        self._allow_local = allow_local
        self._tasks = Tasks()
        self._checks: Mapping[str, ServiceCheck] = {}
        self._running: dict[str, _RunningProbe] = {}
        self._owners: dict[str, ServiceCheck] = {}
        """For each probe, one of the checks that need it."""
        self._next_start_s = 0.0
        self._tls: ssl.SSLContext | None = None
        self._tls_lock = asyncio.Lock()

    async def stop(self) -> None:
        await self._tasks.stop()

    def ballot(self) -> Ballot | None:
        """Return this node's verdicts, or None if it has nothing to probe."""
        if not self._running:
            return None
        verdicts = ((probe_id, running.tracker.current) for probe_id, running in self._running.items())
        return {probe_id: verdict for probe_id, verdict in verdicts if verdict is not None}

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
                    tracker = VerdictTracker(target.probe, "pending" if record is None else record.state)
                    task = self._tasks.start(self._repeat(target, tracker, self._reserve_start()), "probe")
                    self._running[target.probe_id] = _RunningProbe(task, tracker)
        for probe_id in self._running.keys() - owners.keys():
            self._running.pop(probe_id).task.cancel()
        self._owners = owners
        self._checks = checks

    def _reserve_start(self) -> float:
        """Return the time for a new probe's first run. Spacing these out also spreads all later runs.

        Probes start in small batches, because waking the process costs more than a TCP probe does.
        """
        now_s = asyncio.get_running_loop().time()
        longest_backlog_s = len(self._running) / limits.CHECK_PROBES_PER_S
        start_s = min(max(now_s, self._next_start_s), now_s + longest_backlog_s)
        self._next_start_s = start_s + 1 / limits.CHECK_PROBES_PER_S
        batch_s = limits.CHECK_BATCH_MS / 1_000
        return start_s - start_s % batch_s

    async def _repeat(self, target: Target, tracker: VerdictTracker, due_s: float) -> None:
        loop = asyncio.get_running_loop()
        interval_s = target.probe.every_ms / 1_000
        while True:
            await asyncio.sleep(due_s - loop.time())
            try:
                result = await self._run(target)
            except Exception:
                # If this task ended, its last verdict would stay in the ballot forever.
                log.exception("check_probe_failed", address=target.probe.address)
                result = ProbeResult("abstaining", "internal error: see the node's log")
            self.results[result.verdict] += 1
            result = result._replace(output=result.output[: limits.CHECK_OUTPUT_CHARS])
            is_first = tracker.current is None
            if tracker.record(result, self._wall_ms()):
                log_at_level = log.debug if is_first else log.info
                log_at_level(
                    "check_verdict_changed",
                    address=target.probe.address,
                    port=target.probe.endpoint.port,
                    verdict=result.verdict,
                    reason=result.output,
                )
            # Skip the runs that a stall has caused this task to miss, but stay in the same phase.
            missed_runs = max((loop.time() - due_s) // interval_s - 1, 0)
            due_s += (1 + missed_runs) * interval_s

    async def _run(self, target: Target) -> ProbeResult:
        probe = target.probe
        if not self._allow_local and is_local(probe.address):
            return ProbeResult("abstaining", "this node doesn't have the setting check_local")
        verifies = probe.endpoint.scheme == "https" and not probe.insecure
        tls = await self._tls_context() if verifies else False
        timeout_s = probe.timeout_ms / 1_000
        try:
            async with asyncio.timeout(timeout_s):
                failure = await _connect(probe, tls)
        except TimeoutError:
            failure = describe_timeout(timeout_s)
        except aiohttp.ClientConnectorCertificateError as error:
            detail = getattr(error.certificate_error, "verify_message", "verification failed")
            failure = f"invalid certificate: {detail}"
        except aiohttp.ClientSSLError:
            failure = "the TLS handshake failed"
        except OSError as error:
            return self._classify(target, error)
        except aiohttp.ServerDisconnectedError:
            failure = "the server closed the connection"
        except (aiohttp.ClientError, HttpProcessingError):
            failure = "invalid HTTP response"  # The error's own message would quote the response.
        return ProbeResult("passing") if failure is None else ProbeResult("failing", failure)

    async def _tls_context(self) -> ssl.SSLContext:
        async with self._tls_lock:
            if self._tls is None:
                # Loading the system's CA certificates takes too long for the event loop.
                self._tls = await asyncio.to_thread(ssl.create_default_context)
            return self._tls

    def _classify(self, target: Target, error: OSError) -> ProbeResult:
        # aiohttp wraps a TLS error after the handshake, and copies a code from it that is not an errno.
        cause = error.__cause__ or error
        if isinstance(cause, ssl.SSLError):
            detail = getattr(cause, "reason", None) or "unknown"
            return ProbeResult("failing", f"TLS error: {detail.lower().replace('_', ' ')}")
        reason = os.strerror(error.errno).lower() if error.errno else "the connection failed"
        if error.errno in _LOCAL_ERRORS:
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
        return [address, *islice(same_family, limits.CHECK_ROUTE_LOOKUPS)]


async def _connect(probe: Probe, tls: ssl.SSLContext | bool) -> str | None:
    """Run a probe. Return None if it passes, or else the reason."""
    endpoint = probe.endpoint
    if endpoint.scheme == "tcp":
        await probe_tcp(probe.address, endpoint.port)
        return None
    # The host in the check's URL is never resolved or connected to, even if it is an address.
    return await probe_http(
        f"{endpoint.scheme}://{format_address((probe.address, endpoint.port))}{endpoint.path}",
        follow_redirects=False,
        headers={
            "Host": endpoint.authority,
            "User-Agent": f"aspen-check/{__version__}",
            "Accept-Encoding": "identity",
            "Connection": "close",
        },
        tls=tls,
        server_name=endpoint.host if endpoint.scheme == "https" else None,
        contains=probe.contains,
    )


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
