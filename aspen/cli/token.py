"""`aspen token`: admin tokens with limited rights."""

from __future__ import annotations

import time
from typing import Annotated, Any

from aspen.cli.command import Group, argument, option
from aspen.cli.common import Nodes
from aspen.cli.names import resource_argument, rule_argument

app = Group("Tokens that may read or write only some things. They are used like the admin token.")

Name = Annotated[str, argument("NAME", "The token's name: a-z, 0-9, - and _.")]
_RESOURCES = "zone:NAME, zone:* (all), keys:PREFIX, packets or cluster; repeat it for more."


@app.command(example="aspen token create deploy --write zone:example.com --read keys:config/")
def create(
    nodes: Nodes,
    name: Name,
    read: Annotated[
        list[str] | None, option("WHAT", f"May read: {_RESOURCES}", parser=resource_argument)
    ] = None,
    write: Annotated[
        list[str] | None, option("WHAT", "May read and write: as for --read.", parser=resource_argument)
    ] = None,
    days: Annotated[int, option(help="Valid for so many days; 0: for ever.", min=0, max=3_650)] = 0,
    only: Annotated[
        list[str] | None,
        option(
            "'NAME TYPE'",
            "In the zones of --write, it may change only these records, as in '_acme-challenge.* TXT' "
            "or 'home.example.com A,AAAA'; repeat it for more.",
            parser=rule_argument,
        ),
    ] = None,
) -> None:
    """Create a token and print it. It is shown only now."""
    new = {"read": read or [], "write": write or [], "expires_in_s": days * 86_400}
    if only:  # earlier versions refuse the field
        new["only"] = only
    created = nodes.ask(lambda client: client.token_put(name, new))
    nodes.show(created, created["token"])


@app.command("list")
def list_tokens(nodes: Nodes) -> None:
    """List the tokens with their rights, without their secrets."""
    tokens: list[dict[str, Any]] = nodes.ask(lambda client: client.tokens())
    rows = [_row(token) for token in tokens]
    nodes.show_table({"tokens": tokens}, ("token", "reads", "writes", "until", "only"), rows)


@app.command()
def revoke(nodes: Nodes, name: Name) -> None:
    """Revoke a token. Requests that it has opened, such as watches, end too. Exits 3 if there is none."""
    revoked = nodes.ask(lambda client: client.token_delete(name))
    nodes.show(revoked, f"revoked {name}")


def _row(token: dict[str, Any]) -> tuple[str, ...]:
    until = ""
    if expires_s := token.get("expires_s", 0):
        date = time.strftime("%Y-%m-%d", time.localtime(expires_s))
        until = date if expires_s > time.time() else f"{date} (expired)"
    reads, writes = " ".join(token["read"]), " ".join(token["write"])
    return token["name"], reads, writes, until, "; ".join(token.get("only", ()))
