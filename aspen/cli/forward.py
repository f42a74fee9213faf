"""`aspen forward`: send the queries for certain domains to their own servers."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Annotated

from aspen.base import limits
from aspen.cli.command import Group, IfAbsent, argument, option
from aspen.cli.common import Nodes, WritingNodes, warn
from aspen.cli.failures import already_exists
from aspen.cli.names import domains_argument
from aspen.errors import ClientError, ClientNotFound, InputError

if TYPE_CHECKING:
    from aspen.client import responses
    from aspen.client.zones import NodeZones

app = Group(
    "Forward certain domains to their own servers.\n\n"
    "Rules apply to the clients in dns_server.forward_for. Among zones and rules, the longest suffix wins.",
)

Domain = Annotated[
    str,
    argument("DOMAIN", "A domain, such as ad.corp.example, or a network for its reverse zones."),
]


@app.command(name="set")
def set_forward(
    nodes: WritingNodes,
    suffix: Domain,
    servers: Annotated[
        list[str], option("--to ADDRESS", "A server, as ADDRESS[:PORT]. Repeatable, in order of preference.")
    ],
    view: Annotated[
        str, option("--view VIEW", "Only this view's clients have the rule.", show_default=False)
    ] = "",
    if_absent: IfAbsent = False,
) -> None:
    """Forward a domain and all names under it.

    A domain can have one rule for each view, and one for all clients. Setting a rule replaces its servers.
    A network such as 10.32.0.0/20 gets a rule for each of its reverse zones.
    """
    addresses = " ".join(servers).replace(",", " ").split()
    suffixes = domains_argument(suffix)

    async def set_all(zones: NodeZones) -> list[responses.ForwardDetails]:
        if len(suffixes) > 1 or if_absent:
            await _check_new_rules(zones, suffixes, view, if_absent)
        return [await zones.set_forward(each, addresses, view=view) for each in suffixes]

    rules = nodes.call(lambda client: set_all(client.zones))
    _show_rules(nodes, "forwarding", rules, as_list=len(suffixes) > 1)
    for warning in dict.fromkeys(warning for rule in rules for warning in rule["warnings"]):
        warn(warning)


async def _check_new_rules(zones: NodeZones, suffixes: Sequence[str], view: str, if_absent: bool) -> None:
    """Refuse the rules before any of them is stored, unless all of them can be."""
    existing = {(rule["suffix"], rule["view"]) for rule in await zones.forwards()}
    wanted = {(f"{suffix.lower().removesuffix('.')}.", view.lower()) for suffix in suffixes}
    if if_absent and (taken := existing & wanted):
        raise already_exists(f"a rule for {min(taken)[0]}", "aspen forward set")
    if len(existing | wanted) > limits.FORWARD_RULE_COUNT:
        raise InputError(
            f"the network needs {len(wanted - existing)} more rules, but the cluster has {len(existing)} "
            f"and can have at most {limits.FORWARD_RULE_COUNT}"
        )


@app.command(name="list")
def list_forwards(nodes: Nodes) -> None:
    """List all rules, and warn about those that have no effect."""
    rules = nodes.call(lambda client: client.zones.forwards())
    rows = [(rule["suffix"], rule["view"] or "–", ", ".join(rule["servers"])) for rule in rules]
    nodes.show_table({"rules": rules}, ("domain", "view", "servers"), rows)
    for rule in rules:
        for warning in rule["warnings"]:
            warn(f"{_describe(rule)}: {warning}")


@app.command()
def delete(
    nodes: WritingNodes,
    suffix: Domain,
    view: Annotated[
        str | None,
        option("--view VIEW", "The rule's view, or '' for all clients, if the domain has several rules."),
    ] = None,
) -> None:
    """Delete a rule, or the rules of a network. Exits 3 if there is none."""
    suffixes = domains_argument(suffix)
    if len(suffixes) > 1:
        rules = nodes.call(lambda client: _delete_network(client.zones, suffixes, view))
    else:
        rules = [nodes.call(lambda client: client.zones.delete_forward(suffixes[0], view=view))]
    _show_rules(nodes, "deleted the rule that forwarded", rules, as_list=len(suffixes) > 1)


async def _delete_network(
    zones: NodeZones, suffixes: Sequence[str], view: str | None
) -> list[responses.ForwardRule]:
    """Delete the rules of a network. Some may be missing, as they are after an interrupted command."""
    views = {rule["view"] for rule in await zones.forwards() if rule["suffix"].removesuffix(".") in suffixes}
    if view is None and len(views) > 1:
        reason = "the network has rules for different clients: name the view, or '' for all clients"
        raise ClientError(409, "forward_conflict", reason)
    deleted = []
    for suffix in suffixes:
        with suppress(ClientNotFound):
            deleted.append(await zones.delete_forward(suffix, view=view))
    if not deleted:
        raise ClientNotFound(
            404, "not_found", "none of the network's reverse zones has such a forwarding rule"
        )
    return deleted


def _show_rules(nodes: Nodes, action: str, rules: Sequence[responses.ForwardRule], *, as_list: bool) -> None:
    lines = (f"{action} {_describe(rule)} to {', '.join(rule['servers'])}" for rule in rules)
    nodes.show({"rules": rules} if as_list else rules[0], "\n".join(lines))


def _describe(rule: responses.ForwardRule) -> str:
    clients = f"the view {rule['view']}" if rule["view"] else "all clients"
    return f"{rule['suffix']} for {clients}"
