"""`aspen service register`: keeps one instance registered, or all that Consul's definitions describe."""

from __future__ import annotations

from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

from aspen.base.limits import SERVICE_TTL_MS
from aspen.cli.command import argument, option
from aspen.cli.common import KvNodes
from aspen.cli.durations import duration
from aspen.cli.service_status import Reporter
from aspen.errors import ClientNotFound, InputError

if TYPE_CHECKING:
    from aspen.client.calls import KvCalls

_DEFAULT_WEIGHT: Final = 1


def register(
    nodes: KvNodes,
    service: Annotated[str | None, argument("SERVICE", "Name of the service. Omit it with --file.")] = None,
    file: Annotated[
        Path | None,
        option("PATH", "Register all services in this file or directory of Consul's JSON definitions."),
    ] = None,
    address: Annotated[
        list[str] | None, option("IP", "IP address of the instance. Repeatable. [this machine's address]")
    ] = None,
    port: Annotated[int, option(help="Port of the instance. 0 means none.", min=0, max=65_535)] = 0,
    instance_id: Annotated[
        str | None,
        option(
            "--id ID",
            "Instance ID. Only one process can use an ID at a time. [derived from the host and process]",
        ),
    ] = None,
    tag: Annotated[list[str] | None, option("TAG", "Tag of the instance. Repeatable.")] = None,
    weight: Annotated[int, option(help="Weight of the SRV record.", min=0, max=65_535)] = _DEFAULT_WEIGHT,
    check: Annotated[
        list[str] | None,
        option(
            "CHECK",
            "Health check: tcp, tcp:PORT, tcp://HOST:PORT, http://…, https://… or a command that exits 0. "
            "Repeatable: all must pass.",
        ),
    ] = None,
    timeout: Annotated[
        float | None,
        option(
            "DURATION",
            "Time that a check may take. Defaults to one sixth of --ttl.",
            parser=duration(minimum=0.001, maximum=86_400),
        ),
    ] = None,
    insecure: Annotated[bool, option("--insecure", "Accept any TLS certificate in a check.")] = False,
    ttl: Annotated[
        float,
        option(
            "DURATION",
            "The registration expires this long after the last renewal. A --check runs three times per TTL.",
            parser=duration(minimum=1, maximum=86_400),
        ),
    ] = SERVICE_TTL_MS / 1_000,
    dns_ttl: Annotated[
        int, option("DURATION", "TTL of the DNS records.", parser=duration(maximum=86_400, whole=True))
    ] = 5,
    failures: Annotated[
        int, option("N", "Remove the instance from DNS after N consecutive failures of a check.", min=1)
    ] = 1,
    successes: Annotated[
        int, option("N", "Return the instance to DNS after N consecutive successes of that check.", min=1)
    ] = 1,
) -> None:
    """Register instances and keep them registered until interrupted (Ctrl-C or SIGTERM).

    If another process is using the same ID, the command waits until that process exits or misses a renewal.

    With --file, SIGHUP reloads the definitions, and SIGUSR1 exits but leaves the instances registered for the
    next process. With --id, SIGHUP does the latter.
    """
    import asyncio
    import signal

    from aspen.client.instance_checks import HealthCheck
    from aspen.client.services import Services, process_label
    from aspen.operations.check_grammar import parse_check
    from aspen.operations.registry import ServiceInstance, service_key, validate_instance
    from aspen.peers.local_addresses import machine_address

    ttl_ms = round(ttl * 1_000)
    if file is not None:
        from aspen.cli.consul_files import Definitions, read_definitions
        from aspen.cli.service_file import FileRegistration

        given = {
            "SERVICE": service,
            "--port": port,
            "--id": instance_id,
            "--tag": tag,
            "--weight": weight != _DEFAULT_WEIGHT,
            "--check": check,
            "--timeout": timeout,
            "--insecure": insecure,
            "--failures": failures > 1,
            "--successes": successes > 1,
        }
        if misplaced := [name for name, value in given.items() if value]:
            raise InputError(f"with --file, the definitions take the place of {', '.join(misplaced)}")
        addresses = validate_instance(ServiceInstance(address)).addresses if address else ()

        def read() -> Definitions:
            return read_definitions(file, addresses, cache(machine_address), dns_ttl)

        nodes.call_async(lambda client: FileRegistration(Services(client), read, nodes, ttl_ms).run())
        return

    if service is None:
        raise InputError("give the name of a service, or --file PATH")
    name = instance_id or process_label()
    service_key(service, name)  # Raises if the service name or the instance ID is invalid.
    instance = validate_instance(
        ServiceInstance(address or [machine_address()], port, tag or (), weight, ttl_s=dns_ttl)
    )
    kinds = {parse_check(text, port).kind for text in check or ()}
    if timeout is not None and not kinds:
        raise InputError("--timeout needs a --check")
    if insecure and not kinds & {"http", "https"}:  # An HTTP server may redirect to HTTPS.
        raise InputError("--insecure needs a --check with an HTTPS URL")
    timeout_ms = None if timeout is None else timeout * 1_000
    checks = [HealthCheck(text, timeout_ms=timeout_ms, insecure=insecure) for text in check or ()]
    reporter = Reporter(nodes, service, name)

    async def action(client: KvCalls) -> None:
        # On SIGHUP, an instance with a fixed --id stays registered, so that the next process can take it
        # over.
        keep_for_successor = asyncio.Event()

        def on_signal(number: int) -> None:
            if number == signal.SIGHUP and instance_id is not None:
                keep_for_successor.set()
            registration.cancel()

        registration = asyncio.ensure_future(
            Services(client).keep(
                service,
                name,
                instance,
                checks,
                ttl_ms=ttl_ms,
                failures=failures,
                successes=successes,
                hands_over=keep_for_successor.is_set,
                on_change=reporter.on_change,
                on_wait=reporter.on_wait,
            )
        )
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            is_under_nohup = number == signal.SIGHUP and signal.getsignal(number) == signal.SIG_IGN
            if not is_under_nohup:
                asyncio.get_running_loop().add_signal_handler(number, on_signal, number)
        await asyncio.wait([registration])
        if not registration.cancelled():
            registration.result()  # Raises the task's exception, if any.
        if instance_id is None:
            # `drain` stores a marker that outlives the instance. A generated ID is never used again, so
            # delete its marker if there is one.
            with suppress(ClientNotFound):
                await Services(client).undrain(service, name)

    nodes.call_async(action)
