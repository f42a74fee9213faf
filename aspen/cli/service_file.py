"""Keeps the instances of `aspen service register --file` registered, and follows reloads without a gap.

Every instance has a task that runs `Services.keep`, and all of them share one client. A reload leaves the
tasks of unchanged instances alone. It starts the new tasks first, and ends an obsolete one only when nothing
depends on it:

- A changed instance's new task becomes the successor of its old one (see `operations/registry.py`). Ending
  the old task then swaps the two registrations in one transaction.
- A removed instance stays until the new instances of its service are registered, so that a change of ID
  doesn't empty the service.
"""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from aspen.base.systemd import ServiceManager
from aspen.cli.common import Output, printable, warn
from aspen.cli.consul_files import Definition, Definitions, Key
from aspen.cli.service_status import Reporter
from aspen.client.services import Services
from aspen.errors import ClientError, ClientOutcomeUnknown, ClientUnavailable, InputError
from aspen.operations.registry import ListedInstance

# After an error, it tries to register an instance again at this interval.
_CHECK_FILE_RETRY_MS: Final = 2_000


@dataclass(eq=False)
class _Instance:
    key: Key
    definition: Definition
    task: asyncio.Task[None] = field(init=False)
    is_pending: bool = True
    """True until the cluster has answered a registration, even if with a refusal."""
    is_obsolete: bool = False


class FileRegistration:
    def __init__(
        self, services: Services, read: Callable[[], Definitions], output: Output, ttl_ms: int
    ) -> None:
        self._services = services
        self._read = read
        self._output = output
        self._ttl_ms = ttl_ms
        self._manager = ServiceManager.from_environment(os.environ, os.getpid())
        self._instances: set[_Instance] = set()
        self._stopped = asyncio.Event()
        self._error: BaseException | None = None
        self._hands_over = False
        self._has_registered = False
        self._failed_keys: set[Key] = set()

    async def run(self) -> None:
        """Run until a signal ends the process. Raises the error if no instance can be registered at first."""
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGHUP, self._reload)
        loop.add_signal_handler(signal.SIGUSR1, self._hand_over)
        for number in (signal.SIGINT, signal.SIGTERM):
            loop.add_signal_handler(number, self._stopped.set)
        self._apply(self._read())
        if not self._instances:
            raise InputError("the definitions have no service that can be registered")
        self._manager.notify_ready()
        await self._stopped.wait()
        for instance in self._instances:
            _end(instance)
        await asyncio.gather(*(instance.task for instance in self._instances), return_exceptions=True)
        if self._error is not None:
            raise self._error

    def _hand_over(self) -> None:
        self._hands_over = True
        self._stopped.set()

    def _reload(self) -> None:
        if self._stopped.is_set():
            return
        try:
            self._output.note(f"reloaded: {self._apply(self._read())}")
        except InputError as error:
            message = printable(f"the reload failed, so nothing has changed: {error}")
            warn(message)
            self._manager.set_status(message)

    def _apply(self, definitions: Definitions) -> str:
        """Make the running instances match the definitions, and return a summary."""
        current = {instance.key: instance for instance in self._instances if not instance.is_obsolete}
        for warning in definitions.warnings:
            warn(printable(warning))
        for key, reason in definitions.refused.items():
            warn(printable(f"{reason}; its previous definition stays in use" if key in current else reason))
        for key, instance in current.items():
            if key not in definitions.refused and definitions.accepted.get(key) != instance.definition:
                instance.is_obsolete = True
        for key, definition in definitions.accepted.items():
            if key not in current or current[key].is_obsolete:
                self._start(_Instance(key, definition))
        self._end_obsolete()
        summary = f"{len(definitions.accepted)} accepted, {len(definitions.refused)} refused"
        self._manager.set_status(f"Definitions: {summary}")
        return summary

    def _start(self, instance: _Instance) -> None:
        def on_done(task: asyncio.Task[None]) -> None:
            self._instances.remove(instance)
            if not task.cancelled() and task.exception() is not None:
                self._error = task.exception()
                self._stopped.set()

        instance.task = asyncio.create_task(self._keep(instance))
        instance.task.add_done_callback(on_done)
        self._instances.add(instance)

    def _end_obsolete(self) -> None:
        wanted = {instance.key: instance for instance in self._instances if not instance.is_obsolete}
        pending_services = {service for (service, _), instance in wanted.items() if instance.is_pending}
        for instance in self._instances:
            if instance.is_obsolete:
                successor = wanted.get(instance.key)
                is_needed = successor.is_pending if successor else instance.key[0] in pending_services
                if instance.is_pending or not is_needed:
                    _end(instance)

    def _settle(self, instance: _Instance) -> None:
        if instance.is_pending:
            instance.is_pending = False
            self._end_obsolete()

    async def _keep(self, instance: _Instance) -> None:
        """Keep an instance registered. An error affects only this instance, which is tried again."""
        reporter = Reporter(self._output, *instance.key)

        def on_change(listed: ListedInstance) -> None:
            self._has_registered = True
            self._settle(instance)
            reporter.on_change(listed)

        def on_wait(reason: str) -> None:
            self._has_registered = True
            if not any(other.key == instance.key for other in self._instances - {instance}):
                reporter.on_wait(reason)
            self._settle(instance)

        last_code = None
        while True:
            try:
                await self._services.keep(
                    *instance.key,
                    instance.definition.instance,
                    instance.definition.checks,
                    ttl_ms=self._ttl_ms,
                    hands_over=lambda: self._hands_over,
                    on_change=on_change,
                    on_wait=on_wait,
                )
            except ClientError as error:
                if instance.task.cancelling():
                    warn(
                        f"{' '.join(instance.key)}: it will expire, because the last request failed: {error}"
                    )
                    return
                self._failed_keys.add(instance.key)
                if not self._has_registered and len(self._failed_keys) >= len(self._instances):
                    raise  # The address or the token is probably wrong.
                if error.code != last_code:
                    warn(f"{' '.join(instance.key)}: not registered yet: {error}")
                last_code = error.code
                if not isinstance(error, ClientUnavailable | ClientOutcomeUnknown):
                    self._settle(instance)
            await asyncio.sleep(_CHECK_FILE_RETRY_MS / 1_000)


def _end(instance: _Instance) -> None:
    if not instance.task.cancelling():  # A second cancellation would interrupt the instance's removal.
        instance.task.cancel()
