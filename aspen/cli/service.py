"""`aspen service`: services that machines register, in DNS while their checks pass."""

from __future__ import annotations

import sys
from contextlib import suppress
from typing import TYPE_CHECKING, Annotated

from aspen.cli.command import Group, argument, option
from aspen.cli.common import Consistency, Nodes
from aspen.errors import ClientNotFound, InputError
from aspen.limits import SERVICE_TTL_MS, SERVICE_WAIT_MS

if TYPE_CHECKING:
    from aspen.client.calls import KvCalls
    from aspen.client.services import Services
    from aspen.operations.registry import ListedInstance, ServiceInstances

app = Group("Services: instances that are in DNS while their checks pass.")

Name = Annotated[str, argument("SERVICE", "The service: a-z, 0-9 and -.")]
Id = Annotated[str, argument("ID", "The instance.")]


@app.command(example="aspen service register web --address 192.0.2.7 --port 80 --check http://192.0.2.7/")
def register(
    nodes: Nodes,
    service: Name,
    address: Annotated[list[str], option("IP", "An address of the instance; repeat it for more.")],
    port: Annotated[int, option(help="Its port; 0 for none.", min=0, max=65_535)] = 0,
    instance_id: Annotated[
        str | None,
        option(
            "--id ID",
            "Its name, which one process has at a time (default: made of this machine and process).",
        ),
    ] = None,
    tag: Annotated[list[str] | None, option("TAG", "A tag; repeat it for more.")] = None,
    weight: Annotated[int, option(help="Weight of its SRV record.", min=0, max=65_535)] = 1,
    check: Annotated[
        str | None,
        option("CHECK", "tcp, tcp://HOST:PORT, http://…, https://… or a command that must exit 0."),
    ] = None,
    ttl: Annotated[
        float,
        option(
            "SECONDS",
            "The instance ends after this time without this command. The check runs three times in it, "
            "and has a sixth of it each time.",
            min=1,
            max=86_400,
        ),
    ] = SERVICE_TTL_MS / 1_000,
    dns_ttl: Annotated[int, option("SECONDS", "TTL in DNS.", min=0, max=86_400)] = 5,
    failures: Annotated[int, option("N", "It leaves DNS after so many failed checks in a row.", min=1)] = 1,
    successes: Annotated[int, option("N", "It returns after so many successful ones in a row.", min=1)] = 1,
) -> None:
    """Keep an instance registered until this command is interrupted (Ctrl-C, SIGTERM).

    If another process has the --id, it waits until that ends or has missed a renewal."""
    import asyncio
    import signal

    from aspen.client.services import check_of, process_label
    from aspen.operations.registry import ServiceInstance, checked, service_key

    name = instance_id or process_label()
    service_key(service, name)
    instance = checked(ServiceInstance(tuple(address), port, tuple(tag or ()), weight, ttl_s=dns_ttl))
    checks = None if check is None else check_of(check, instance)

    def tell(text: str, **fields: object) -> None:
        nodes.show({"service": service, "id": name, **fields}, f"{service} {name}: {text}")
        sys.stdout.flush()

    def show(now: ListedInstance) -> None:
        failing = "drained" if now.drained else f"its check fails: {now.output}"
        state = "in DNS" if now.passing else f"but {failing}"
        drained = {"drained": True} if now.drained else {}
        tell(f"registered, {state}", passing=now.passing, output=now.output, **drained)

    async def action(client: KvCalls) -> None:
        hung_up = asyncio.Event()

        def end(number: int) -> None:
            if number == signal.SIGHUP and instance_id is not None:
                hung_up.set()
            keeping.cancel()

        keeping = asyncio.ensure_future(
            _services(client).keep(
                service,
                name,
                instance,
                checks,
                ttl_ms=round(ttl * 1_000),
                failures=failures,
                successes=successes,
                hands_over=hung_up.is_set,
                on_change=show,
                on_wait=lambda reason: tell(f"waits: {reason}", registered=False, reason=reason),
            )
        )
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:  # nohup(1)
                asyncio.get_running_loop().add_signal_handler(number, end, number)
        await asyncio.wait([keeping])
        if not keeping.cancelled():
            keeping.result()
        if instance_id is None:
            with suppress(ClientNotFound):
                await _services(client).undrain(service, name)  # no other process will have this name

    nodes.talk_kv(action)


@app.command()
async def remove(nodes: Nodes, service: Name, instance_id: Id) -> None:
    """Remove an instance. Exits 3 if there is none. A running `register` adds it again."""
    removed = await _services(nodes.kv).remove(service, instance_id)
    nodes.show({"service": service, "id": instance_id, "revision": removed.revision}, "removed")


@app.command()
async def drain(nodes: Nodes, service: Name, instance_id: Id) -> None:
    """Take an instance out of DNS until `undrain`, also if its process starts again. Exits 3 if there is
    none."""
    revision = await _services(nodes.kv).drain(service, instance_id)
    nodes.show({"service": service, "id": instance_id, "revision": revision}, "drained")


@app.command()
async def undrain(nodes: Nodes, service: Name, instance_id: Id) -> None:
    """Put a drained instance back into DNS, if its check passes. Exits 3 if it isn't drained."""
    revision = await _services(nodes.kv).undrain(service, instance_id)
    nodes.show({"service": service, "id": instance_id, "revision": revision}, "not drained any more")


@app.command("list")
async def list_(
    nodes: Nodes,
    service: Annotated[str | None, argument("SERVICE", "Show its instances.")] = None,
    passing: Annotated[bool, option("--passing", "Only instances whose checks pass.")] = False,
    tag: Annotated[str | None, option("TAG", "Only instances with this tag.")] = None,
    consistency: Consistency = "consistent",
) -> None:
    """List all services, or the instances of one. Exits 3 if it has none."""
    import msgspec

    if service is None:
        if passing or tag is not None:
            raise InputError("--passing and --tag need a service")
        found = await _services(nodes.kv).list_all(consistency)
        rows = [(s.name, f"{s.passing} of {s.instances}", " ".join(s.tags)) for s in found.services]
        nodes.show_table(msgspec.to_builtins(found), ("service", "passing", "tags"), rows)
        return
    shown = await _services(nodes.kv).instances(service, passing=passing, tag=tag, consistency=consistency)
    if not shown.instances:
        raise ClientNotFound(200, "not_found", f"no such instance of {service}")
    _show_instances(nodes, shown)


@app.command()
def watch(nodes: Nodes, service: Name) -> None:
    """Print the instances of a service, and again after every change, until interrupted. Drained ones are
    left out."""
    import msgspec

    async def action(client: KvCalls) -> None:
        after: int | None = None
        last: tuple[object, ...] | None = None
        while True:
            found = await _services(client).instances(service, after=after, wait_ms=SERVICE_WAIT_MS // 10)
            after = found.revision
            kept = tuple(each for each in found.instances if not each.drained)
            found = msgspec.structs.replace(found, instances=kept)
            if found.instances != last:
                last = found.instances
                _show_instances(nodes, found)
                sys.stdout.flush()

    nodes.talk_kv(action)


def _services(client: KvCalls) -> Services:
    from aspen.client.services import Services

    return Services(client)


def _show_instances(nodes: Nodes, found: ServiceInstances) -> None:
    import msgspec

    rows = [
        (each.id, " ".join(each.addresses), str(each.port or ""), _state(each), " ".join(each.tags))
        for each in found.instances
    ]
    nodes.show_table(msgspec.to_builtins(found), ("id", "addresses", "port", "check", "tags"), rows)


def _state(each: ListedInstance) -> str:
    check = "passing" if each.passing else f"failing: {each.output}"
    if not each.drained:
        return check
    return f"drained, {check}" if each.output else "drained"
