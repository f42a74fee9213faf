"""A client for the service registry."""

from __future__ import annotations

import os
import re
import secrets
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import asdict, replace

from aspen.base.limits import CLIENT_REQUEST_MS, DNS_LABEL_BYTES, SERVICE_TTL_MS
from aspen.client.calls import KvCalls, check_client
from aspen.errors import ClientError, ClientNotFound, ClientOutcomeUnknown, ClientUnavailable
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
    parse_id,
    parse_service,
    service_key,
    validate_instance,
)

if TYPE_CHECKING:
    from aspen.client.instance_checks import CheckRunner, Checks

_RENEWALS_PER_TTL: Final = 3
"""How many times an instance is renewed within its TTL."""
_RETRIES_PER_RENEWAL: Final = 10
"""The delay before retrying a failed renewal is the renewal interval divided by this number."""


class Services:
    """Registers and looks up service instances through an open `Client` or `NodeClient`.

    Failures raise subclasses of `ClientError`.
    """

    def __init__(self, client: KvCalls) -> None:
        check_client(client)
        self._client = client
        self._runner: CheckRunner | None = None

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
        service = parse_service(service)
        return await self._client.perform(checks.PUT, CheckWritten, service, body=config, dry_run=dry_run)

    async def uncheck(self, service: str, *, dry_run: bool = False) -> CheckRemoved:
        """Stop checking a service's addresses, and remove them. Raises `ClientNotFound` if it has none."""
        service = parse_service(service)
        return await self._client.perform(checks.REMOVE, CheckRemoved, service, dry_run=dry_run)

    async def check_status(
        self, service: str, *, wait_ms: int = 0, consistency: str = "consistent"
    ) -> CheckStatus:
        """Return the state of a service's checked addresses. Raises `ClientNotFound` if it has none.

        The call waits up to `wait_ms` for the status to be `settled`.
        """
        service = parse_service(service)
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
        check: Checks = None,
        *,
        ttl_ms: float = SERVICE_TTL_MS,
        failures: int = 1,
        successes: int = 1,
        hands_over: Callable[[], bool] = lambda: False,
        on_change: Callable[[ListedInstance], None] = lambda _: None,
        on_wait: Callable[[str], None] = lambda _: None,
    ) -> None:
        """Keep an instance registered until the task is cancelled, and then remove it.

        `check` is a health check, or a list of checks that must all pass. Each is one of these:

        - A text, as for `aspen service register --check`, such as `"tcp"` or a URL.
        - An async function. It passes if it returns None or True. It fails if it returns False or a
          description of the failure, or raises an exception.
        - A `HealthCheck`, which gives either of them options such as `timeout_ms` and `insecure`.

        By default, a check runs three times per `ttl_ms`, and each run times out after half of its interval.
        After `failures` consecutive failures, the instance is excluded from DNS but stays registered, and its
        `output` says why. It is included again after `successes` consecutive successes.

        If the first registration fails, its error is raised. Later outages of the cluster are outlasted.

        `on_change` is called after the first registration and whenever the instance's state changes.

        If another process owns an instance with this ID, `on_wait` is called with the reason, and this method
        waits until that process stops or misses a renewal. The instance stays in DNS during the handover.

        `hands_over` is called when the task is cancelled. If it returns True, the instance is not removed. It
        stays registered without an owner, so that a successor process can take it over immediately.
        """
        # These imports are slow, and the other methods don't need them.
        import asyncio

        from aspen.client.instance_checks import CheckRunner, InstanceHealth, list_checks

        owner = process_label()
        instance_id = parse_id(instance_id)
        instance = validate_instance(instance)
        interval_s = ttl_ms / 1_000 / _RENEWALS_PER_TTL
        registered: ListedInstance | None = None
        current = instance
        self._runner = self._runner or CheckRunner()
        health = InstanceHealth(
            self._runner,
            instance,
            list_checks(check),
            interval_s=interval_s,
            failures=failures,
            successes=successes,
        )
        is_waiting_for_owner = False
        is_first_attempt = True
        timeout_ms = None
        loop = asyncio.get_running_loop()
        health.start()
        try:
            while True:
                failure = await health.failure()
                current = replace(instance, passing=failure is None, output=failure or "")
                renew_at_s = loop.time() + interval_s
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
                except ClientUnavailable, ClientOutcomeUnknown:
                    # If the first attempt fails, report that. After that, keep retrying: the registration's
                    # TTL is long enough to outlast a leader election.
                    if is_first_attempt:
                        raise
                    if health.has_failures and registered is not None and registered.passing:
                        # The same outage may have failed the check, so repeat that once the cluster is back.
                        await self._wait_for_cluster(service, interval_s)
                        await health.check_again()
                    renew_at_s = loop.time() + interval_s / _RETRIES_PER_RENEWAL
                except ClientError as error:
                    if error.code != "taken":
                        raise
                    if not is_waiting_for_owner:
                        on_wait(str(error))
                    is_waiting_for_owner = True
                    registered = None
                    renew_at_s = loop.time() + interval_s / _RETRIES_PER_RENEWAL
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
                is_first_attempt = False
                # Limit later requests to one interval, which leaves time to fail over if a node hangs.
                timeout_ms = round(interval_s * 1_000)
                await health.wait_for_change(renew_at_s)
        finally:
            await health.stop()
            if registered is not None and hands_over():
                # Register once more, without an owner.
                await self.register(
                    service, instance_id, current, ttl_ms=ttl_ms, timeout_ms=round(interval_s * 1_000)
                )
            # A successor may already have become the owner without knowing it, so a handover leaves it too.
            elif registered is not None or (is_waiting_for_owner and not hands_over()):
                with suppress(ClientNotFound):  # It has already been removed, or wasn't the successor.
                    await self.remove(service, instance_id, owner=owner)

    async def _wait_for_cluster(self, service: str, interval_s: float) -> None:
        """Return once a node answers a consistent read, even if it denies it."""
        import asyncio

        while True:
            try:
                async with asyncio.timeout(interval_s):
                    await self.instances(service)
            except ClientUnavailable, ClientOutcomeUnknown, TimeoutError:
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


def _owner_header(owner: str) -> dict[str, str]:
    return {OWNER: owner} if owner else {}
