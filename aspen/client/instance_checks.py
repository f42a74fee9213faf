"""Runs the health checks of an instance that registers itself.

Each check repeats in a task of its own, so a slow one delays neither the others nor the instance's renewal.
"""

from __future__ import annotations

import asyncio
import os
import re
import signal
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing, suppress
from dataclasses import KW_ONLY, dataclass
from functools import partial
from typing import Final

from aspen.base import limits
from aspen.client.probes import HttpOptions, Probes, describe_error, describe_status, describe_timeout
from aspen.errors import InputError
from aspen.operations.check_grammar import ParsedCheck, parse_check
from aspen.operations.registry import ServiceInstance

_WARNING_EXIT_CODE: Final = 1
_WARNING_STATUS: Final = 429
_URL_CREDENTIALS: Final = re.compile(r"(?<=://)[^/?#]*@")

CheckFunction = Callable[[], Awaitable[str | bool | None] | str | bool | None]
"""It passes with None or True, and fails with a description, False or an exception."""


@dataclass(frozen=True)
class HealthCheck:
    """A health check with options of its own. For those that are None, `Services.keep` has defaults."""

    check: str | CheckFunction
    """`tcp`, `tcp:PORT`, `tcp://HOST:PORT`, an HTTP or HTTPS URL, a shell command, or a function."""
    _: KW_ONLY
    timeout_ms: float | None = None
    """The time that a run may take. It may exceed the interval and the instance's TTL."""
    insecure: bool = False
    """True to accept any certificate."""
    every_ms: float | None = None
    """The interval between two runs."""
    failures: int | None = None
    """The number of consecutive failures after which the check counts as failing."""
    successes: int | None = None
    """The number of consecutive successes after which it counts as passing again."""
    name: str = ""
    """Names the check in the instance's `output`, in place of its URL or its position in the list."""


@dataclass(frozen=True, kw_only=True)
class ConsulCheck(HealthCheck):
    """A check with the further options that Consul's definitions have."""

    http: HttpOptions
    warnings_pass: bool
    """True if the status 429 and the exit code 1 pass."""


Checks = str | CheckFunction | HealthCheck | Sequence[str | CheckFunction | HealthCheck] | None


def list_checks(checks: Checks) -> list[HealthCheck]:
    """Return the argument `check` of `Services.keep` in its most general form."""
    if checks is None:
        return []
    several = checks if isinstance(checks, Sequence) and not isinstance(checks, str) else [checks]
    return [check if isinstance(check, HealthCheck) else HealthCheck(check) for check in several]


class CheckRunner:
    """What the checks of all instances in a process share."""

    def __init__(self) -> None:
        self._probes = Probes()
        self._command_slots = asyncio.Semaphore(limits.CHECK_COMMANDS)

    def bind(
        self, check: HealthCheck, instance: ServiceInstance, timeout_s: float, name: str = ""
    ) -> Callable[[], Awaitable[str | None]]:
        """Return a function that runs a check, and returns its failure or None. Raises `InputError`.

        `name` stands for a function or a command, whose text may have secrets.
        """
        run: Callable[[], Awaitable[str | None]]
        if callable(check.check):
            run = partial(_run_function, check.check, timeout_s)
        elif not isinstance(check.check, str):
            raise InputError(f"a check must be a str or a function, not {type(check.check).__name__}")
        elif (parsed := parse_check(check.check, instance.port)).kind == "command":
            run = partial(self._run_command, check, parsed.text, timeout_s)
        else:
            run = partial(self._probe, check, parsed, instance.addresses[0], timeout_s)
            name = _URL_CREDENTIALS.sub("", parsed.text)
        name = check.name or name

        async def run_and_name() -> str | None:
            failure = await run()
            if failure is None:
                return None
            described = f"{name}: {failure}" if name else failure
            return described.encode(errors="backslashreplace").decode()  # JSON has no lone surrogates.

        return run_and_name

    async def _probe(
        self, check: HealthCheck, parsed: ParsedCheck, own_address: str, timeout_s: float
    ) -> str | None:
        try:
            failure = await self._probes.run(
                parsed,
                timeout_s,
                address="" if parsed.host else own_address,
                insecure=check.insecure,
                options=check.http if isinstance(check, ConsulCheck) else HttpOptions(follow_redirects=True),
            )
        except OSError as error:
            return describe_error(error)
        return None if _warnings_pass(check) and failure == describe_status(_WARNING_STATUS) else failure

    async def _run_command(self, check: HealthCheck, command: str, timeout_s: float) -> str | None:
        passing_codes = (0, _WARNING_EXIT_CODE) if _warnings_pass(check) else (0,)
        async with self._command_slots:
            return await _run_function(partial(_run_in_shell, command, passing_codes), timeout_s)


def _warnings_pass(check: HealthCheck) -> bool:
    return isinstance(check, ConsulCheck) and check.warnings_pass


@dataclass
class Verdict:
    """Turns the results of one check into its state. The first result takes effect immediately."""

    failures: int
    successes: int
    failure: str | None = None
    """The reason why the check counts as failing, or None if it counts as passing."""
    has_result: bool = False
    _streak: int = 0
    """The number of consecutive results that contradict the state."""

    def record(self, failure: str | None) -> None:
        self._streak += 1
        agrees = (failure is None) == (self.failure is None)
        threshold = self.successes if failure is None else self.failures
        if agrees or self._streak >= threshold or not self.has_result:
            self.failure = failure
            self._streak = 0
        self.has_result = True

    @property
    def has_failures(self) -> bool:
        return self.failure is not None or self._streak > 0

    def discard_failures(self) -> None:
        """Count as passing again. If the check was failing, one more failure confirms that."""
        self._streak = 0 if self.failure is None else self.failures - 1
        self.failure = None


class InstanceHealth:
    """The combined state of an instance's checks. The constructor raises `InputError` for an invalid one."""

    def __init__(
        self,
        runner: CheckRunner,
        instance: ServiceInstance,
        checks: Sequence[HealthCheck],
        *,
        interval_s: float,
        failures: int,
        successes: int,
    ) -> None:
        self._verdicts: list[Verdict] = []
        self._loops: list[Callable[[], Awaitable[None]]] = []
        self._tasks: list[asyncio.Future[None]] = []
        self._has_changed = asyncio.Event()
        for number, check in enumerate(checks, 1):
            options = (check.timeout_ms, check.every_ms, check.failures, check.successes)
            if any(option is not None and not option > 0 for option in options):
                raise InputError("a check's timeout_ms, every_ms, failures and successes must be positive")
            every_s = check.every_ms / 1_000 if check.every_ms else interval_s
            timeout_s = check.timeout_ms / 1_000 if check.timeout_ms else every_s / 2
            run = runner.bind(check, instance, timeout_s, f"check {number}" if len(checks) > 1 else "")
            verdict = Verdict(check.failures or failures, check.successes or successes)
            self._verdicts.append(verdict)
            self._loops.append(partial(self._repeat, run, verdict, every_s))

    def start(self) -> None:
        self._tasks = [asyncio.ensure_future(repeat()) for repeat in self._loops]

    async def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    @property
    def has_failures(self) -> bool:
        """True if a check has failed, even if too seldom to count."""
        return any(verdict.has_failures for verdict in self._verdicts)

    async def check_again(self) -> None:
        """Discard the failures so far, and run all checks now."""
        await self.stop()
        for verdict in self._verdicts:
            verdict.discard_failures()
        self.start()

    async def failure(self) -> str | None:
        """Wait until every check has run once. Return the reasons of those that fail, or None if all pass."""
        self._has_changed.clear()
        while not all(verdict.has_result for verdict in self._verdicts):
            await self._has_changed.wait()
            self._has_changed.clear()
        failures = [verdict.failure for verdict in self._verdicts if verdict.failure is not None]
        return "; ".join(failures) if failures else None

    async def wait_for_change(self, until_s: float) -> None:
        """Wait until `failure` has a new result, or until the event loop's clock reaches `until_s`."""
        with suppress(TimeoutError):
            async with asyncio.timeout_at(until_s):
                await self._has_changed.wait()

    async def _repeat(
        self, run: Callable[[], Awaitable[str | None]], verdict: Verdict, every_s: float
    ) -> None:
        loop = asyncio.get_running_loop()
        while True:
            due_s = loop.time() + every_s
            try:
                failure = await run()
            except Exception as error:  # If this task ended, its last verdict would stand forever.
                failure = _describe_exception(error)
            before = (verdict.has_result, verdict.failure)
            verdict.record(failure)
            if before != (verdict.has_result, verdict.failure):
                self._has_changed.set()
            await asyncio.sleep(due_s - loop.time())


async def _run_function(check: CheckFunction, timeout_s: float) -> str | None:
    """Run a function as a check. Return None if it passes, and otherwise a description of the failure."""
    task = asyncio.current_task()
    try:
        async with asyncio.timeout(timeout_s) as timeout:
            outcome = check()
            result: object = await outcome if isinstance(outcome, Awaitable) else outcome
    except (Exception, asyncio.CancelledError) as error:
        # A check also gets `CancelledError` if something that it awaits is cancelled, which is a failure.
        if task is not None and task.cancelling():
            raise asyncio.CancelledError from error
        return describe_timeout(timeout_s) if timeout.expired() else _describe_exception(error)
    if result is None or result is True:
        return None
    if result is False:
        return "the check returned False"
    if isinstance(result, str):
        return result
    return f"the check must return None, a bool or a str, not {type(result).__name__}"


def _describe_exception(error: BaseException) -> str:
    return f"{type(error).__name__}: {error}".removesuffix(": ")


async def _run_in_shell(command: str, passing_codes: Sequence[int]) -> str | None:
    # Create the output pipe manually, so that it can be closed here. asyncio would keep its own pipe open for
    # as long as any descendant of the shell holds the other end.
    loop = asyncio.get_running_loop()
    reader = asyncio.StreamReader()
    output = b""
    read_fd, write_fd = os.pipe()
    with (
        os.fdopen(read_fd, "rb", buffering=0) as read_end,
        os.fdopen(write_fd, "wb", buffering=0) as write_end,
    ):
        pipe, _ = await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), read_end)
        with closing(pipe):
            process = await asyncio.create_subprocess_shell(
                command,
                stdin=asyncio.subprocess.DEVNULL,
                stdout=write_end,
                stderr=write_end,
                start_new_session=True,
            )
            write_end.close()
            try:
                while chunk := await reader.read(4_096):
                    output = (output + chunk)[-limits.SERVICE_OUTPUT_CHARS :]  # Keep only its end.
                exit_code = await process.wait()
            finally:
                # Kill the whole process group: the shell's children may outlive it.
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                await process.wait()
    if exit_code in passing_codes:
        return None
    return output.decode("utf-8", "replace").strip() or f"exit code {exit_code}"
