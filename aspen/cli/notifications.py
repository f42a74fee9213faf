"""`aspen notifications`: choose where the cluster reports its problems."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

from msgspec import to_builtins

from aspen.base import limits
from aspen.cli.command import Group, argument, option
from aspen.cli.common import Nodes, WritingNodes, read_stdin
from aspen.cli.failures import Exit
from aspen.errors import ClientNotFound

if TYPE_CHECKING:
    from aspen.client.calls import NodeCalls
    from aspen.operations.notifications import Destination

app = Group("Send problems and recoveries by mail, chat, push or webhook.")


@app.command(example="aspen notifications add ntfys://ntfy.example.com/dns --name phone")
def add(
    nodes: WritingNodes,
    url: Annotated[str, argument("URL", "An Apprise URL, or - to read it from standard input.")],
    name: Annotated[
        str | None, option("--name NAME", "The destination's name. By default, that of its service.")
    ] = None,
) -> None:
    """Add a destination. Its URL is a secret, and is never shown again."""
    if url == "-":
        url = read_stdin(limits.HTTP_CONTROL_BYTES)
    added = nodes.call(lambda client: client.notification_add(url, name=name or ""))
    nodes.show(to_builtins(added), f"sending notifications to {added.name} ({added.service})")
    nodes.note(f"Try it with `aspen notifications test {added.name}`.")


@app.command("list")
def list_destinations(nodes: Nodes) -> None:
    """List the destinations, and why any of them fails."""
    destinations = nodes.call(lambda client: client.notifications())
    rows = [(each.name, each.service, each.failure or "–") for each in destinations]
    nodes.show_table({"destinations": to_builtins(destinations)}, ("name", "service", "failure"), rows)


@app.command()
def remove(nodes: WritingNodes, name: Annotated[str, argument("NAME", "The destination's name.")]) -> None:
    """Remove a destination. Exits 3 if it doesn't exist."""
    nodes.call(lambda client: client.notification_remove(name))
    nodes.show({"name": name}, f"removed the destination {name}")


@app.command("test")
def send_test(
    nodes: Nodes,
    name: Annotated[
        str | None, argument("NAME", "The destination's name. By default, all are tested.")
    ] = None,
) -> None:
    """Send a test message from the node that you ask. Exits 1 if a delivery fails."""

    async def send_all(client: NodeCalls) -> list[Destination]:
        names = [each.name for each in await client.notifications()] if name is None else [name]
        if not names:
            raise ClientNotFound(
                404, "not_found", "there is no destination: run `aspen notifications add URL`"
            )
        return [await client.notification_test(each) for each in names]

    results = nodes.call(send_all)
    rows = [(each.name, each.service, each.failure or "delivered") for each in results]
    nodes.show_table({"destinations": to_builtins(results)}, ("name", "service", "result"), rows)
    if any(each.failure for each in results):
        raise SystemExit(Exit.FAILED)
