"""A client for the service registry, and the health checks that it can run for an instance."""

from __future__ import annotations

import os
import re
import secrets
import signal
import socket
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from typing import Any, Final
from urllib.parse import urlsplit

from msgspec.structs import asdict, replace

from aspen.client.calls import KvCalls, check_client
from aspen.errors import ClientError, ClientNotFound, ClientOutcomeUnknown, ClientUnavailable, InputError
from aspen.limits import CLIENT_REQUEST_MS, DNS_LABEL_BYTES, SERVICE_OUTPUT_CHARS, SERVICE_TTL_MS
from aspen.operations import END_IF_STALLED, checks, services
from aspen.operations.checks import CheckConfig, CheckList, CheckRemoved, CheckStatus, CheckWritten
from aspen.operations.registry import (
    OWNER,
    STANDBY,
    DrainBody,
    ListedInstance,
    ServiceDrained,
    ServiceInstance,
    ServiceInstances,
    ServiceList,
    ServiceRegistered,
    ServiceRemoved,
    check_label,
    service_key,
    validate_instance,
)

_RENEWALS_PER_TTL: Final = 3
"""How many times an instance is renewed within its TTL."""
_RETRIES_PER_RENEWAL: Final = 10
"""The delay before retrying a failed renewal is the renewal interval divided by this number."""

Check = Callable[[], Awaitable[str | bool | None]]
"""A health check. It passes with None or True, and fails with a description, False or an exception."""


class Services:
    """Registers and looks up service instances through an open `Client` or `NodeClient`.

    Failures raise subclasses of `ClientError`.
    """

    def __init__(self, client: KvCalls) -> None:
        check_client(client)
        self._client = client

    async def list_all(self, consistency: str = "consistent") -> ServiceList:
        """Return all registered services."""
        return await self._client.perform(services.LIST, ServiceList, consistency=consistency)

    async def instances(
        self,
        service: str,
        *,
        passing: bool = False,
        tag: str | None = None,
        after: int | None = None,
        wait_ms: int = 0,
        consistency: str = "consistent",
        end_if_stalled: bool = False,
    ) -> ServiceInstances:
        """Return the instances of a service, optionally only those that are `passing` or have a `tag`.

        `passing` means "in DNS". The result of an instance's check is its `health`.

        To long-poll, pass the revision of an earlier response as `after`. The call then waits up to `wait_ms`
        for a change. If the node stalls, a `Client` moves to another. A `NodeClient` keeps waiting, unless
        `end_if_stalled` makes it raise `ClientUnavailable`.
        """
        query: dict[str, Any] = {"consistency": consistency, "passing": passing, "tag": tag}
        if after is not None:
            # The request must outlast the wait. `SERVICE_TTL_MS` serves as the safety margin.
            query |= {"after": after, "wait_ms": wait_ms, "timeout_ms": wait_ms + SERVICE_TTL_MS}
        headers = {END_IF_STALLED.name: "true"} if end_if_stalled else None
        return await self._client.perform(services.SHOW, ServiceInstances, service, headers=headers, **query)

    async def register(
        self,
        service: str,
        instance_id: str,
        instance: ServiceInstance,
        *,
        ttl_ms: float = SERVICE_TTL_MS,
        owner: str = "",
        standby: bool = False,
        timeout_ms: int | None = None,
    ) -> ServiceRegistered:
        """Register or renew an instance. It expires after `ttl_ms` unless it is registered again.

        If you pass an `owner`, this raises `ClientError` with code `taken` while a different owner is
        renewing the instance. With `standby`, the rejected registration is then kept for `ttl_ms` as the
        instance's successor, and takes effect as soon as that owner removes the instance.
        """
        service_key(service, instance_id)  # validates both names
        headers = _owner_header(owner)
        if standby:
            headers[STANDBY] = "true"
        return await self._client.perform(
            services.REGISTER,
            ServiceRegistered,
            service,
            instance_id,
            body=validate_instance(instance),
            headers=headers,
            timeout_ms=timeout_ms,
            ttl_ms=ttl_ms,
        )

    async def remove(self, service: str, instance_id: str, *, owner: str = "") -> ServiceRemoved:
        """Remove an instance. Raises `ClientNotFound` if it doesn't exist or doesn't belong to `owner`.

        After a failover, that error can also mean that the first attempt has removed it.
        """
        return await self._client.perform(
            services.REMOVE, ServiceRemoved, service, instance_id, headers=_owner_header(owner)
        )

    async def drain(self, service: str, instance_id: str) -> int:
        """Exclude an instance from DNS until `undrain`, even if it is renewed or registered again.

        Returns the revision of the change. Raises `ClientNotFound` if the instance doesn't exist.
        """
        return await self._set_drained(service, instance_id, DrainBody(drained=True))

    async def undrain(self, service: str, instance_id: str) -> int:
        """Undo `drain` and return the revision. Raises `ClientNotFound` if the instance isn't drained."""
        return await self._set_drained(service, instance_id, DrainBody(drained=False))

    async def _set_drained(self, service: str, instance_id: str, body: DrainBody) -> int:
        service_key(service, instance_id)  # validates both names
        result = await self._client.perform(services.DRAIN, ServiceDrained, service, instance_id, body=body)
        return result.revision

    async def check(self, service: str, config: CheckConfig, *, dry_run: bool = False) -> CheckWritten:
        """Have the voters check a list of addresses, and serve those that pass as instances of `service`.

        This replaces the service's previous list, and returns before the first probe. Like the other methods
        for health-checked addresses, it needs the admin token.
        """
        check_label("service", service)
        return await self._client.perform(checks.PUT, CheckWritten, service, body=config, dry_run=dry_run)

    async def uncheck(self, service: str, *, dry_run: bool = False) -> CheckRemoved:
        """Stop checking a service's addresses, and remove them. Raises `ClientNotFound` if it has none."""
        check_label("service", service)
        return await self._client.perform(checks.REMOVE, CheckRemoved, service, dry_run=dry_run)

    async def check_status(
        self, service: str, *, wait_ms: int = 0, consistency: str = "consistent"
    ) -> CheckStatus:
        """Return the state of a service's checked addresses. Raises `ClientNotFound` if it has none.

        The call waits up to `wait_ms` for the status to be `settled`.
        """
        check_label("service", service)
        query: dict[str, Any] = {"consistency": consistency}
        if wait_ms:
            query |= {"wait_ms": wait_ms, "timeout_ms": wait_ms + CLIENT_REQUEST_MS}
        return await self._client.perform(checks.SHOW, CheckStatus, service, **query)

    async def list_checks(self, consistency: str = "consistent") -> CheckList:
        """Return a summary of each service that has checked addresses."""
        return await self._client.perform(checks.LIST, CheckList, consistency=consistency)

    async def keep(
        self,
        service: str,
        instance_id: str,
        instance: ServiceInstance,
        check: Check | None = None,
        *,
        ttl_ms: float = SERVICE_TTL_MS,
        failures: int = 1,
        successes: int = 1,
        hands_over: Callable[[], bool] = lambda: False,
        on_change: Callable[[ListedInstance], None] = lambda _: None,
        on_wait: Callable[[str], None] = lambda _: None,
    ) -> None:
        """Keep an instance registered until the task is cancelled, and then remove it.

        `check` passes if it returns None or True. It fails if it returns False or a description of the
        failure, or raises an exception. The description or the exception becomes the instance's `output`.

        `check` runs three times per `ttl_ms`, and each run times out after `ttl_ms / 6`. After `failures`
        consecutive failures, the instance is excluded from DNS but stays registered. It is included again
        after `successes` consecutive successes.

        If the first registration fails, its error is raised. Later outages of the cluster are outlasted.

        `on_change` is called after the first registration and whenever the instance's state changes.

        If another process owns an instance with this ID, `on_wait` is called with the reason, and this method
        waits until that process stops or misses a renewal. The instance stays in DNS during the handover.

        `hands_over` is called when the task is cancelled. If it returns True, the instance is not removed. It
        stays registered without an owner, so that a successor process can take it over immediately.
        """
        import asyncio  # This import is slow, and the other methods don't need it.

        owner = process_label()
        interval_s = ttl_ms / 1_000 / _RENEWALS_PER_TTL
        registered: ListedInstance | None = None
        current = instance
        # The number of consecutive checks that contradict `current.passing`. It starts at the threshold, so
        # that the first check takes effect immediately.
        streak = max(failures, successes)
        is_waiting_for_owner = False
        is_first_attempt = True
        next_check_at = 0.0
        timeout_ms = None
        loop = asyncio.get_running_loop()
        try:
            while True:
                if loop.time() >= next_check_at:
                    next_check_at = loop.time() + interval_s
                    output = None if check is None else await check_with_timeout(check, interval_s / 2)
                    passes = output is None
                    streak += 1
                    threshold = successes if passes else failures
                    if passes == current.passing or streak >= threshold:
                        current = replace(instance, passing=passes, output=output or "")
                        streak = 0
                wait_s = interval_s / _RETRIES_PER_RENEWAL
                try:
                    result = await self.register(
                        service,
                        instance_id,
                        current,
                        ttl_ms=ttl_ms,
                        owner=owner,
                        standby=True,
                        timeout_ms=timeout_ms,
                    )
                except (ClientUnavailable, ClientOutcomeUnknown):
                    # If the first attempt fails, report that. After that, keep retrying: the registration's
                    # TTL is long enough to outlast a leader election.
                    if is_first_attempt:
                        raise
                    if not passes and registered is not None and registered.passing:
                        # The same outage may have failed the check, so repeat that once the cluster is back.
                        await self._wait_for_cluster(service, interval_s)
                        next_check_at = 0.0
                        streak = streak - 1 if current.passing else successes
                except ClientError as error:
                    if error.code != "taken":
                        raise
                    if not is_waiting_for_owner:
                        on_wait(str(error))
                    is_waiting_for_owner = True
                    registered = None
                else:
                    effective = replace(current, passing=current.passing and not result.drained)
                    # `ListedInstance` is the instance as other clients see it.
                    listed = ListedInstance(
                        **asdict(effective),
                        id=instance_id,
                        drained=result.drained,
                        health="passing" if current.passing else "failing",
                    )
                    if listed != registered:
                        on_change(listed)
                    is_waiting_for_owner = False
                    registered = listed
                    wait_s = max(next_check_at - loop.time(), 0)
                    next_check_at = 0.0  # Force a check after the sleep, even if the timer fires a bit early.
                is_first_attempt = False
                # Limit later requests to one interval, which leaves time to fail over if a node hangs.
                timeout_ms = round(interval_s * 1_000)
                await asyncio.sleep(wait_s)
        finally:
            if registered is not None and hands_over():
                # Register once more, without an owner.
                await self.register(
                    service, instance_id, current, ttl_ms=ttl_ms, timeout_ms=round(interval_s * 1_000)
                )
            elif registered is not None or is_waiting_for_owner:
                with suppress(ClientNotFound):  # It has already been removed, or wasn't the successor.
                    await self.remove(service, instance_id, owner=owner)

    async def _wait_for_cluster(self, service: str, interval_s: float) -> None:
        """Return once a node answers a consistent read, even if it denies it."""
        import asyncio

        while True:
            try:
                async with asyncio.timeout(interval_s):
                    await self.instances(service)
            except (ClientUnavailable, ClientOutcomeUnknown, TimeoutError):
                await asyncio.sleep(interval_s / _RETRIES_PER_RENEWAL)
            except ClientError:
                return
            else:
                return


def process_label() -> str:
    """Return a unique label for this process, made of the host name, the PID and a random suffix."""
    short_name = socket.gethostname().partition(".")[0].lower()
    host = re.sub(r"[^a-z0-9]+", "-", short_name).strip("-") or "host"
    suffix = f"-{os.getpid()}-{secrets.token_hex(2)}"  # Host names are not necessarily unique.
    return host[: DNS_LABEL_BYTES - len(suffix)] + suffix


# --- health checks --------------------------------------------------------------------------------


def describe_timeout(timeout_s: float) -> str:
    return f"no answer within {timeout_s:g} s"


async def check_with_timeout(check: Check, timeout_s: float) -> str | None:
    """Run a health check. Return None if it passes, and otherwise a description of the failure."""
    import asyncio

    task = asyncio.current_task()
    try:
        async with asyncio.timeout(timeout_s) as timeout:
            result = await check()
    except (Exception, asyncio.CancelledError) as error:
        # A check also gets `CancelledError` if something that it awaits is cancelled, which is a failure.
        if task is not None and task.cancelling():
            raise asyncio.CancelledError from error
        if timeout.expired():
            return describe_timeout(timeout_s)
        result = f"{type(error).__name__}: {error}".removesuffix(": ")
    if result is None or result is True:
        return None
    if not isinstance(result, str):
        return "the check returned False" if result is False else _wrong_result(result)
    return result.encode(errors="backslashreplace").decode()  # JSON can't contain lone surrogates.


def _wrong_result(result: object) -> str:
    return f"the check must return None, a bool or a str, not {type(result).__name__}"


def parse_check(text: str, instance: ServiceInstance) -> Check:
    """Parse the description of a health check. Raises `InputError` if it is invalid.

    `text` is `tcp` (connect to the instance's own port), `tcp://HOST:PORT`, an HTTP or HTTPS URL, or a shell
    command.
    """
    if text == "tcp":
        if not instance.port:
            raise InputError("the tcp check needs a port")
        return lambda: _check_tcp(instance.addresses[0], instance.port)
    first_word = text.partition(" ")[0]
    if "://" not in first_word:
        return lambda: _check_command(text)
    with suppress(ValueError):
        parts = urlsplit(text)
        host = parts.hostname
        port = parts.port
        if host and parts.scheme in ("http", "https"):
            return _build_http_check(text)
        if host and port and parts.scheme == "tcp":
            return lambda: _check_tcp(host, port)
    raise InputError(f"a check must be tcp, tcp://HOST:PORT, http://…, https://… or a command, not {text!r}")


async def _check_tcp(host: str, port: int) -> str | None:
    from aspen.client.probes import probe_tcp  # This import is slow, and most commands run no probe.

    try:
        await probe_tcp(host, port)
    except OSError as error:
        return f"{host} port {port}: {error.strerror or error}"
    return None


def _build_http_check(url: str) -> Check:
    from aspen.client.probes import HttpProber, describe_error

    prober = HttpProber(follow_redirects=True)

    async def check() -> str | None:
        try:
            failure = await prober.probe(url)
        except OSError as error:
            failure = describe_error(error)
        return None if failure is None else f"{url}: {failure}"

    return check


async def _check_command(command: str) -> str | None:
    import asyncio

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
                    output = (output + chunk)[-SERVICE_OUTPUT_CHARS:]  # Keep only the end of the output.
                exit_code = await process.wait()
            finally:
                # Kill the whole process group: the shell's children may outlive it.
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                await process.wait()
    if exit_code == 0:
        return None
    return output.decode("utf-8", "replace").strip() or f"exit code {exit_code}"


def _owner_header(owner: str) -> dict[str, str]:
    return {OWNER: owner} if owner else {}
