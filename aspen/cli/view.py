"""`aspen view`: manage the groups of clients that can get different answers from a zone."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

from aspen.cli.command import Group, IfAbsent, argument, option
from aspen.cli.common import Nodes, WritingNodes, print_table, warn
from aspen.cli.failures import already_exists
from aspen.cli.names import view_argument, with_view
from aspen.cli.ptr import Publish

if TYPE_CHECKING:
    from aspen.client import responses

app = Group(
    "Manage views for split-horizon DNS.\n\n"
    "A view is a named set of clients. To change what they see, add ..VIEW to a zone or record name, as in "
    "`aspen record set www.example.com..internal A 10.0.0.5`.",
)

Name = Annotated[str, argument("VIEW", "Name of the view, such as internal.", parser=view_argument)]


@app.command(name="set")
def set_view(
    nodes: WritingNodes,
    name: Name,
    networks: Annotated[
        list[str] | None,
        option(
            "--network NET", "Clients in this network get the view's answers; !NET excludes one. Repeatable."
        ),
    ] = None,
    keys: Annotated[
        list[str] | None,
        option("--key KEY", "Queries, transfers and updates with this TSIG key use the view. Repeatable."),
    ] = None,
    secondaries: Annotated[
        list[str] | None,
        option("--secondary ADDRESS", "Transfers and updates from this address use the view. Repeatable."),
    ] = None,
    publish: Publish = False,
    if_absent: IfAbsent = False,
) -> None:
    """Create or change a view.

    Each option replaces its entire list, and '' clears it. Lists that are not given stay unchanged.

    If a client is in several views, the longest network wins. Networks never select the view of a zone
    transfer or a dynamic update.
    """
    if if_absent and any(view["name"] == name for view in nodes.call(lambda client: client.zones.views())):
        raise already_exists(f"the view {name}", "aspen view set")
    view = nodes.call(
        lambda client: client.zones.set_view(
            name,
            networks=_split(networks),
            keys=_split(keys),
            secondaries=_split(secondaries),
            publish=publish,
        )
    )
    nodes.show(view, f"view {view['name']}: {_describe_clients(view)}")
    for warning in view["warnings"]:
        warn(warning)


@app.command(name="list")
def list_views(nodes: Nodes) -> None:
    """List all views, with the number of zones that have a variant for each."""
    views = nodes.call(lambda client: client.zones.views())
    rows = [(view["name"], *_client_lists(view).values(), str(len(view["zones"]))) for view in views]
    nodes.show_table({"views": views}, ("view", "networks", "keys", "secondaries", "variants"), rows)


@app.command()
def show(nodes: Nodes, name: Name) -> None:
    """Show a view's clients and variants. Exits 3 if the view does not exist."""
    view = nodes.call(lambda client: client.zones.view(name))
    variants = ", ".join(with_view(zone, view["name"]) for zone in view["zones"])
    rows = [*_client_lists(view).items(), ("variants", variants or "–")]
    if private_zones := view.get("private_zones"):
        rows.append(("private zones", ", ".join(private_zones)))
    nodes.show(view, lambda: print_table(view["name"], ("setting", "value"), rows))


@app.command()
def delete(nodes: WritingNodes, name: Name, publish: Publish = False) -> None:
    """Delete a view. Delete its variants first, with `aspen zone delete`. Exits 3 if it does not exist."""
    result = nodes.call(lambda client: client.zones.delete_view(name, publish=publish))
    nodes.show(result, f"deleted view {result['name']}")


def _split(values: list[str] | None) -> list[str] | None:
    """Split option values at commas and spaces. None means that the option wasn't given."""
    return None if values is None else " ".join(values).replace(",", " ").split()


def _key_names(view: responses.ViewDetails) -> list[str]:
    return [key.removesuffix(".") for key in view["keys"]]


def _client_lists(view: responses.ViewDetails) -> dict[str, str]:
    lists = {"networks": view["networks"], "keys": _key_names(view), "secondaries": view["secondaries"]}
    return {title: ", ".join(entries) or "–" for title, entries in lists.items()}


def _describe_clients(view: responses.ViewDetails) -> str:
    clients = [
        *view["networks"],
        *(f"key {key}" for key in _key_names(view)),
        *(f"secondary {address}" for address in view["secondaries"]),
    ]
    return ", ".join(clients) or "no clients yet; add them with --network"
