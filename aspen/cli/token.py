"""`aspen token`: manage API tokens with limited permissions."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Annotated

from aspen.cli.command import Group, argument, option
from aspen.cli.common import Nodes, WritingNodes
from aspen.cli.durations import days_to_seconds, duration
from aspen.cli.names import resource_argument, rule_argument

if TYPE_CHECKING:
    from aspen.client import requests, responses

app = Group("Manage API tokens with limited permissions.\n\nPass them with --token, like the admin token.")

Name = Annotated[str, argument("NAME", "Name of the token. May contain a-z, 0-9, - and _.")]
_RESOURCES = (
    "zone:NAME, zone-only:NAME (without variants), zone:* (all zones), keys:PREFIX, packets, cluster "
    "or queries (those of the readable zones)"
)


@app.command(example="aspen token create deploy --write zone:example.com --read keys:config/")
def create(
    nodes: Nodes,
    name: Name,
    read: Annotated[
        list[str] | None,
        option("RESOURCE", f"Grant read access to {_RESOURCES}. Repeatable.", parser=resource_argument),
    ] = None,
    write: Annotated[
        list[str] | None,
        option("RESOURCE", "Grant read and write access. Same values as --read.", parser=resource_argument),
    ] = None,
    days: Annotated[
        float,
        option(
            "DURATION",
            "Lifetime of the token, in days or with a unit, as in 12h. 0 means forever.",
            parser=duration("d", maximum=3_650),
        ),
    ] = 0,
    only: Annotated[
        list[str] | None,
        option(
            "'NAME TYPE'",
            "Restrict writes in the --write zones to matching records, such as '_acme-challenge.* TXT' "
            "or 'home.example.com A,AAAA'. Repeatable.",
            parser=rule_argument,
        ),
    ] = None,
) -> None:
    """Create a token and print it. It cannot be shown again."""
    request: requests.NewToken = {
        "read": read or [],
        "write": write or [],
        "expires_in_s": days_to_seconds(days),
    }
    if only:  # Older nodes reject this field.
        request["only"] = only
    created = nodes.call(lambda client: client.token_put(name, request))
    nodes.show(created, created["token"])


@app.command("list")
def list_tokens(nodes: Nodes) -> None:
    """List the tokens and their permissions. Secrets are not shown."""
    tokens = nodes.call(lambda client: client.tokens())
    rows = [_row(token) for token in tokens]
    nodes.show_table({"tokens": tokens}, ("token", "reads", "writes", "until", "only"), rows)


@app.command()
def revoke(nodes: WritingNodes, name: Name) -> None:
    """Revoke a token and close its open requests, such as watches. Exits 3 if it does not exist."""
    revoked = nodes.call(lambda client: client.token_delete(name))
    nodes.show(revoked, f"revoked {name}")


def _row(token: responses.TokenInfo) -> tuple[str, ...]:
    expiry = ""
    if expires_s := token.get("expires_s", 0):
        date = time.strftime("%Y-%m-%d", time.localtime(expires_s))
        expiry = date if expires_s > time.time() else f"{date} (expired)"
    reads = " ".join(token["read"])
    writes = " ".join(token["write"])
    return token["name"], reads, writes, expiry, "; ".join(token.get("only", ()))
