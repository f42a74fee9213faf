"""Registered services over HTTP, and health checks that keep an instance registered."""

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

from aspen.base.happy_eyeballs import DIAL_NEXT_S
from aspen.client.calls import KvCalls
from aspen.errors import ClientError, ClientNotFound, ClientOutcomeUnknown, ClientUnavailable, InputError
from aspen.limits import DNS_LABEL_BYTES, SERVICE_OUTPUT_CHARS, SERVICE_TTL_MS
from aspen.operations import services
from aspen.operations.registry import (
    OWNER,
    DrainBody,
    ListedInstance,
    ServiceDrained,
    ServiceInstance,
    ServiceInstances,
    ServiceList,
    ServiceRegistered,
    ServiceRemoved,
    checked,
    service_key,
)

_BEATS: Final = 3
"""How often an instance is registered within its time to live."""
_TRIES: Final = 10
"""How often it is tried in that third of the time, if no node answers or another process has the instance."""

Check = Callable[[], Awaitable[str | None]]
"""Returns None if all is well, else what is wrong."""


class Services:
    """Calls over a `Client` or `NodeClient`, which must be open. Raises kinds of `ClientError`."""

    def __init__(self, client: KvCalls) -> None:
        self._client = client

    async def list_all(self, consistency: str = "consistent") -> ServiceList:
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
    ) -> ServiceInstances:
        """The instances of a service. With `after`, the revision of an earlier answer, wait up to `wait_ms`
        for a change."""
        query: dict[str, Any] = {"consistency": consistency, "passing": passing, "tag": tag}
        if after is not None:
            query |= {"after": after, "wait_ms": wait_ms, "timeout_ms": wait_ms + SERVICE_TTL_MS}
        return await self._client.perform(services.SHOW, ServiceInstances, service, **query)

    async def register(
        self,
        service: str,
        instance_id: str,
        instance: ServiceInstance,
        *,
        ttl_ms: int = SERVICE_TTL_MS,
        owner: str = "",
        timeout_ms: int | None = None,
    ) -> ServiceRegistered:
        """Register an instance, or renew it. It ends after `ttl_ms` without another call. With an `owner`,
        raises `ClientError` with code `taken` while another one renews it."""
        service_key(service, instance_id)
        return await self._client.perform(
            services.REGISTER,
            ServiceRegistered,
            service,
            instance_id,
            body=checked(instance),
            headers=_by(owner),
            timeout_ms=timeout_ms,
            ttl_ms=ttl_ms,
        )

    async def remove(self, service: str, instance_id: str, *, owner: str = "") -> ServiceRemoved:
        """Raises `ClientNotFound` if there is no such instance, or not of this `owner`."""
        return await self._client.perform(
            services.REMOVE, ServiceRemoved, service, instance_id, headers=_by(owner)
        )

    async def drain(self, service: str, instance_id: str) -> int:
        """Keep an instance out of DNS until `undrain`, whoever renews it or registers it again; return the
        revision. Raises `ClientNotFound` if there is no such instance."""
        return await self._set_drained(service, instance_id, DrainBody(drained=True))

    async def undrain(self, service: str, instance_id: str) -> int:
        """Raises `ClientNotFound` if the instance isn't drained."""
        return await self._set_drained(service, instance_id, DrainBody(drained=False))

    async def _set_drained(self, service: str, instance_id: str, body: DrainBody) -> int:
        service_key(service, instance_id)
        done = await self._client.perform(services.DRAIN, ServiceDrained, service, instance_id, body=body)
        return done.revision

    async def keep(
        self,
        service: str,
        instance_id: str,
        instance: ServiceInstance,
        check: Check | None = None,
        *,
        ttl_ms: int = SERVICE_TTL_MS,
        failures: int = 1,
        successes: int = 1,
        hands_over: Callable[[], bool] = bool,
        on_change: Callable[[ListedInstance], None] = lambda _: None,
        on_wait: Callable[[str], None] = lambda _: None,
    ) -> None:
        """Keep an instance registered until this task is cancelled; then remove it. If it `hands_over`, leave
        the instance to the next process, which can take it at once.

        `check` runs three times within `ttl_ms`, for a sixth of it at most. After so many `failures` in a row
        the instance leaves DNS, but stays registered; after so many `successes` it returns. `on_change` is
        called with what was registered first, and whenever that changes.

        If another process keeps an instance of this id, wait until that ends or has missed a renewal, and
        tell `on_wait` the reason.
        """
        import asyncio  # slow to import, and other calls need no event loop

        owner, pause_s = process_label(), ttl_ms / 1_000 / _BEATS
        registered: ListedInstance | None = None
        current, streak = instance, max(failures, successes)  # the first check decides alone
        waits, next_s, timeout_ms = False, 0.0, None
        loop = asyncio.get_running_loop()
        try:
            while True:
                if loop.time() >= next_s:
                    next_s = loop.time() + pause_s
                    output = None if check is None else await check_within(check, pause_s / 2)
                    passes = output is None
                    streak += 1
                    if passes == current.passing or streak >= (successes if passes else failures):
                        current, streak = replace(instance, passing=passes, output=output or ""), 0
                wait_s = pause_s / _TRIES
                try:
                    done = await self.register(
                        service, instance_id, current, ttl_ms=ttl_ms, owner=owner, timeout_ms=timeout_ms
                    )
                except (ClientUnavailable, ClientOutcomeUnknown):
                    if timeout_ms is None:  # the first try; later, the lease covers an election
                        raise
                except ClientError as error:
                    if error.code != "taken":
                        raise
                    if not waits:
                        on_wait(str(error))
                    waits, registered = True, None
                else:
                    found = replace(current, passing=current.passing and not done.drained)
                    listed = ListedInstance(**asdict(found), id=instance_id, drained=done.drained)
                    if listed != registered:
                        on_change(listed)
                    waits, registered = False, listed
                    wait_s, next_s = max(next_s - loop.time(), 0), 0.0
                timeout_ms = round(pause_s * 1_000)  # a silent node must leave time for another one
                await asyncio.sleep(wait_s)
        finally:
            if registered is not None:
                if hands_over():
                    await self.register(
                        service, instance_id, current, ttl_ms=ttl_ms, timeout_ms=round(pause_s * 1_000)
                    )
                else:
                    with suppress(ClientNotFound):  # somebody else has removed it
                        await self.remove(service, instance_id, owner=owner)


def process_label() -> str:
    """A label for this process alone, from which people see its machine and its number."""
    host = re.sub(r"[^a-z0-9]+", "-", socket.gethostname().partition(".")[0].lower()).strip("-") or "host"
    process = f"-{os.getpid()}-{secrets.token_hex(2)}"  # machines may have the same name
    return host[: DNS_LABEL_BYTES - len(process)] + process


# --- checks ---------------------------------------------------------------------------------------


async def check_within(check: Check, timeout_s: float) -> str | None:
    import asyncio

    try:
        async with asyncio.timeout(timeout_s):
            return await check()
    except TimeoutError:
        return f"no answer within {timeout_s:g} s"


def check_of(text: str, instance: ServiceInstance) -> Check:
    """The check that a text describes: `tcp` (the instance's own port), `tcp://HOST:PORT`, `http://…`,
    `https://…`, or a shell command. Raises `InputError`."""
    if text == "tcp":
        if not instance.port:
            raise InputError("the check tcp needs a port")
        return lambda: _connect(instance.addresses[0], instance.port)
    if "://" not in text.partition(" ")[0]:
        return lambda: _run(text)
    with suppress(ValueError):
        parts = urlsplit(text)
        host, port = parts.hostname, parts.port
        if host and parts.scheme in ("http", "https"):
            return lambda: _get(text)
        if host and port and parts.scheme == "tcp":
            return lambda: _connect(host, port)
    raise InputError(f"a check is tcp, tcp://HOST:PORT, http://…, https://… or a command, not {text!r}")


async def _connect(host: str, port: int) -> str | None:
    import asyncio

    try:
        _, writer = await asyncio.open_connection(host, port, happy_eyeballs_delay=DIAL_NEXT_S)
    except OSError as error:
        return f"{host} port {port}: {error.strerror or error}"
    writer.close()
    return None


async def _get(url: str) -> str | None:
    import aiohttp

    try:
        async with aiohttp.ClientSession() as session, session.get(url) as response:
            return None if 200 <= response.status < 300 else f"{url}: status {response.status}"
    except (aiohttp.ClientError, OSError, ValueError) as error:
        return f"{url}: {error or type(error).__name__}"


async def _run(command: str) -> str | None:
    import asyncio

    # A pipe of asyncio's would stay open for as long as any descendant of the shell has it.
    loop, printed, output = asyncio.get_running_loop(), asyncio.StreamReader(), b""
    reading, writing = os.pipe()
    with os.fdopen(reading, "rb", 0) as ours, os.fdopen(writing, "wb", 0) as theirs:
        pipe, _ = await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(printed), ours)
        with closing(pipe):
            process = await asyncio.create_subprocess_shell(
                command,
                stdin=asyncio.subprocess.DEVNULL,
                stdout=theirs,
                stderr=theirs,
                start_new_session=True,
            )
            theirs.close()
            try:
                while part := await printed.read(4_096):
                    output = (output + part)[-SERVICE_OUTPUT_CHARS:]
                code = await process.wait()
            finally:
                # With all that the shell has started, also if it has ended.
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                await process.wait()
    said = output.decode("utf-8", "replace").strip()
    return None if code == 0 else said or f"exit code {code}"


def _by(owner: str) -> dict[str, str]:
    return {OWNER: owner} if owner else {}
