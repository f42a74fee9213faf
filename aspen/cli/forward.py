"""`aspen forward`: send the queries for certain domains to their own servers."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

from aspen.cli.command import Group, argument, option
from aspen.cli.common import Nodes, WritingNodes, warn
from aspen.cli.names import zone_argument
from aspen.errors import InputError

if TYPE_CHECKING:
    from aspen.client import responses

app = Group(
    "Forward certain domains to their own servers.\n\n"
    "Rules apply to the clients in dns_server.forward_for. Among zones and rules, the longest suffix wins.",
    aliases={"add": ["set"], "create": ["set"]},
)

Domain = Annotated[
    str,
    argument(
        "DOMAIN",
        "A domain, such as ad.corp.example, or a network for its reverse zone.",
        parser=zone_argument,
    ),
]


@app.command(name="set")
def set_forward(
    nodes: WritingNodes,
    suffix: Domain,
    servers: Annotated[
        list[str], option("--to ADDRESS", "A server, as ADDRESS[:PORT]. Repeatable, in order of preference.")
    ],
    views: Annotated[
        list[str] | None, option("--view VIEW", "Only this view's clients have the rule.")
    ] = None,
) -> None:
    """Forward a domain and all names under it.

    A domain can have one rule for each view, and one for all clients. Setting a rule replaces its servers.
    """
    addresses = " ".join(servers).replace(",", " ").split()
    view = _single_view(views) or ""
    rule = nodes.call_zones(lambda zones: zones.set_forward(suffix, addresses, view=view))
    nodes.show(rule, f"forwarding {_describe(rule)} to {', '.join(rule['servers'])}")
    for warning in rule["warnings"]:
        warn(warning)


@app.command(name="list")
def list_forwards(nodes: Nodes) -> None:
    """List all rules, and warn about those that have no effect."""
    rules = nodes.call_zones(lambda zones: zones.forwards())
    rows = [(rule["suffix"], rule["view"] or "–", ", ".join(rule["servers"])) for rule in rules]
    nodes.show_table({"rules": rules}, ("domain", "view", "servers"), rows)
    for rule in rules:
        for warning in rule["warnings"]:
            warn(f"{_describe(rule)}: {warning}")


@app.command()
def delete(
    nodes: WritingNodes,
    suffix: Domain,
    views: Annotated[
        list[str] | None,
        option("--view VIEW", "The rule's view, or '' for all clients, if the domain has several rules."),
    ] = None,
) -> None:
    """Delete a rule. Exits 3 if it does not exist."""
    view = _single_view(views)
    rule = nodes.call_zones(lambda zones: zones.delete_forward(suffix, view=view))
    nodes.show(rule, f"deleted the rule that forwarded {_describe(rule)} to {', '.join(rule['servers'])}")


def _single_view(views: list[str] | None) -> str | None:
    """Reject a repeated --view. Zone commands accept one, so users would expect every value to count."""
    if views and len(views) > 1:
        raise InputError("each view has its own rule: run the command once for each --view")
    return views[0] if views else None


def _describe(rule: responses.ForwardRule) -> str:
    clients = f"the view {rule['view']}" if rule["view"] else "all clients"
    return f"{rule['suffix']} for {clients}"
