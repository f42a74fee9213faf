"""`aspen kv lock`: holds a `Semaphore` of the Python client, usually while a command runs.

The command must have ended by the time the lease can expire. Each renewal therefore moves the job's deadline.
As fractions of the TTL since the last successful renewal was sent, the schedule is:

    0           1/3                        0.75        0.9        1
    renewed     renew, with retries ...    SIGTERM     SIGKILL    the lease may expire

A waiter has run nothing yet. If it loses its lease, it can safely take a new one and queue again.
"""

from __future__ import annotations

import asyncio
import logging
import os
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from aspen.base.tasks import Tasks
from aspen.cli.common import ClusterNodes, warn
from aspen.cli.failures import Exit, ExitCodeError
from aspen.cli.kv.job import Job, Supervisor, check_executable
from aspen.client import Client, Semaphore, Session
from aspen.client.services import process_label
from aspen.errors import ClientError, ClientNotFound, ClientOutcomeUnknown, ClientUnavailable

# If the lease isn't renewed, the command gets SIGTERM and then SIGKILL after these fractions of the TTL. The
# rest of the TTL is a margin for scheduling delays and for clocks that run at different rates.
_LOCK_TERMINATE_FRACTION: Final = 0.75
_LOCK_KILL_FRACTION: Final = 0.9
# `aspen kv lock` tries to revoke its lease for at least this long, even if the lease may have expired.
_LOCK_RELEASE_MIN_MS: Final = 1_000
# A waiter that has lost its place in the queue waits this long before each attempt to queue again.
_LOCK_REQUEUE_DELAY_MS: Final = 250
assert _LOCK_TERMINATE_FRACTION < _LOCK_KILL_FRACTION < 1


_NOT_RENEWED: Final = "its lease could not be renewed in time"
_MIN_LEASE_LEFT_AT_START: Final = 0.5
"""The command starts only while this fraction of the TTL is left. Otherwise, it might be stopped at once."""


class LockHolder:
    """Acquires a lock, runs a command or waits for a signal, and releases the lock."""

    def __init__(
        self, nodes: ClusterNodes, name: str, limit: int, ttl_s: float, timeout_s: float | None
    ) -> None:
        self._nodes = nodes
        self._name = name
        self._limit = limit
        self._ttl_s = ttl_s
        self._timeout_s = timeout_s
        self._supervisor = Supervisor()
        self._exit_code: int | None = None
        logging.getLogger("aspen.client.session").disabled = True  # The command reports a loss itself.

    def _create_session(self, client: Client) -> None:
        self._session = Session(client, round(self._ttl_s * 1_000))
        self._lock = Semaphore(self._session, os.fsencode(self._name), self._limit, process_label())

    def run(self, command: Sequence[str]) -> int:
        """Return the exit code of the command. Without a command, hold the lock until interrupted."""
        if command:
            check_executable(command)
        exit_code = self._supervisor.run(self._nodes, lambda client: self._run(client, command))
        # Interrupting the release doesn't change the command's result.
        return exit_code if self._exit_code is None else self._exit_code

    async def _run(self, client: Client, command: Sequence[str]) -> int:
        self._create_session(client)
        try:
            await self._acquire(client)
            self._exit_code = await (self._run_job(command) if command else self._hold())
            return self._exit_code
        finally:
            self._supervisor.is_cleaning_up = True
            await self._release()

    async def _acquire(self, client: Client) -> None:
        try:
            # This timeout also covers the grant. With 0, the requests have their usual timeouts.
            async with asyncio.timeout(self._timeout_s or None) as timer:
                await self._session.start()  # This isn't retried, because the address may be wrong.
                while not await self._wait_in_queue():
                    await self._replace_session(client, timer)
        except TimeoutError:
            raise self._timeout_error() from None
        except ClientOutcomeUnknown as error:
            # Whatever was written expires with the lease. What matters is that the command has not run.
            raise ClientUnavailable(error.status, "unavailable", str(error)) from None

    async def _wait_in_queue(self) -> bool:
        """Return True once the lock is held, or False if this process has to queue again."""
        session = self._session
        try:
            await self._lock.acquire(timeout_ms=0 if self._timeout_s == 0 else None)
            while session.expires_at - time.monotonic() < _MIN_LEASE_LEFT_AT_START * self._ttl_s:
                await session.wait_renewed()
        except (ClientUnavailable, ClientOutcomeUnknown) as error:
            if self._timeout_s == 0:
                raise
            self._nodes.note(f"aspen: {error}; queueing again for the lock {self._name!r}")
            await session.abandon()
            return False
        return True

    async def _replace_session(self, client: Client, timer: asyncio.Timeout) -> None:
        """Start a new session as soon as the cluster is available."""
        while not timer.expired():  # A request that times out at the same moment hides the cancellation.
            await asyncio.sleep(_LOCK_REQUEUE_DELAY_MS / 1_000)
            # `ClientNotFound` means that the grant was so slow that the new lease has already expired.
            with suppress(ClientUnavailable, ClientOutcomeUnknown, ClientNotFound):
                if self._session.lease:
                    # A new leader extends the old lease, whose key would hold up the queue for another TTL.
                    await self._session.revoke()
                self._create_session(client)
                await self._session.start()
                return
        raise TimeoutError

    def _timeout_error(self) -> ClientUnavailable | ExitCodeError:
        if self._timeout_s and not self._session.valid:
            return ClientUnavailable(
                0, "unreachable", f"no node granted a lease within {self._timeout_s:g} s"
            )
        holders = "another process holds it" if self._limit == 1 else "other processes hold it"
        waited = f" within {self._timeout_s:g} s" if self._timeout_s else f": {holders}"
        reason = f"could not acquire the lock {self._name!r}{waited}"
        return ExitCodeError(Exit.COMPARE_FAILED, reason, code="lock_held")

    async def _hold(self) -> int:
        lock = self._lock
        key = os.fsdecode(lock.key or b"")
        document = {"name": self._name, "key": key, "lease": self._session.lease, "token": lock.token}
        self._nodes.show(document, lock.token)
        sys.stdout.flush()
        try:
            async with lock.while_held():
                await asyncio.Event().wait()
        except asyncio.CancelledError:  # A signal is the normal way to release the lock.
            pass
        except ClientError as error:
            cause = self._cause_of_loss(error) if self._session.valid else _NOT_RENEWED
            raise self._lost_error(cause) from None
        return Exit.OK

    async def _run_job(self, command: Sequence[str]) -> int:
        variables = {
            "ASPEN_LOCK_NAME": self._name,
            "ASPEN_LOCK_TOKEN": str(self._lock.token),
            "ASPEN_LOCK_KEY": os.fsdecode(self._lock.key or b""),
            "ASPEN_LOCK_LEASE": str(self._session.lease),
        }
        grace_s = (_LOCK_KILL_FRACTION - _LOCK_TERMINATE_FRACTION) * self._ttl_s
        async with Job(
            self._supervisor, command, variables, grace_s=grace_s, deadline=self._deadline()
        ) as job:
            tasks = Tasks()
            tasks.start(self._extend_deadline(job))
            try:
                async with self._lock.while_held():
                    exit_code = await job.wait()
                    cause = _NOT_RENEWED if job.is_overdue else None
            except ClientError as error:
                cause = _NOT_RENEWED if job.is_overdue else self._cause_of_loss(error)
            finally:
                await tasks.stop()
        if cause is not None:
            raise self._lost_error(cause, consequence=", and stopped the command")
        return exit_code

    def _cause_of_loss(self, error: ClientError) -> str:
        if error.code == "lock_lost":
            return "its key or lease was deleted"
        return str(error)  # For example, the token has expired or was revoked.

    def _deadline(self) -> float:
        return self._session.expires_at - (1 - _LOCK_TERMINATE_FRACTION) * self._ttl_s

    async def _extend_deadline(self, job: Job) -> None:
        with suppress(ClientUnavailable):  # The session was lost, which `Lock.while_held` reports.
            while True:
                job.set_deadline(self._deadline())
                await self._session.wait_renewed()

    def _lost_error(self, cause: str, *, consequence: str = "") -> ExitCodeError:
        reason = f"lost the lock {self._name!r}{consequence}: {cause}"
        return ExitCodeError(Exit.OUTCOME_UNKNOWN, reason, code="lock_lost")

    async def _release(self) -> None:
        """Revoke the lease, which also deletes the lock's key."""
        session = self._session
        if not session.lease:
            return
        # There is little point in trying for longer than the lease lasts.
        give_up_at = max(session.expires_at, time.monotonic() + _LOCK_RELEASE_MIN_MS / 1_000)
        try:
            async with asyncio.timeout_at(give_up_at):
                await session.revoke()
        except ClientError, TimeoutError:
            warn(f"could not revoke lease {session.lease}, so the lock stays queued or held until it expires")
