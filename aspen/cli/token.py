"""`aspen token`: manage API tokens with limited permissions."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Annotated

from aspen.base.limits import HTTP_CONTROL_BYTES
from aspen.cli.command import Group, argument, option
from aspen.cli.common import Nodes, WritingNodes, read_stdin
from aspen.cli.durations import days_to_seconds, duration
from aspen.cli.names import resource_argument, rule_argument
from aspen.errors import ConfigError

if TYPE_CHECKING:
    from aspen.client import requests, responses

app = Group("Manage API tokens with limited permissions.\n\nPass one in --token or ASPEN_TOKEN.")

Name = Annotated[str, argument("NAME", "Name of the token. May contain a-z, 0-9, - and _.")]
_COLUMNS = ("token", "reads", "writes", "until", "only")
_RESOURCES = (
    "zone:NAME, zone-only:NAME (without variants), zone:* (all zones), keys:PREFIX, packets, cluster, "
    "queries (those of the readable zones) or relay (alone, for the URL of a private pkarr relay)"
)
Read = Annotated[
    list[str] | None,
    option("RESOURCE", f"Grant read access to {_RESOURCES}. Repeatable.", parser=resource_argument),
]
Write = Annotated[
    list[str] | None,
    option("RESOURCE", "Grant read and write access. Same values as --read.", parser=resource_argument),
]
Only = Annotated[
    list[str] | None,
    option(
        "'NAME TYPE'",
        "Restrict writes in the --write zones to matching records, such as '_acme-challenge.* TXT' "
        "or 'home.example.com A,AAAA'. Repeatable. '' removes the rules.",
        parser=rule_argument,
    ),
]
SecretStdin = Annotated[
    bool, option("--secret-stdin", "Read a random secret from standard input. The token is NAME.SECRET.")
]
_DAYS = option(
    "DURATION",
    "Lifetime of the token, in days or with a unit, as in 12h. 0 means forever.",
    parser=duration("d", maximum=3_650),
)


@app.command(example="aspen token create deploy --write zone:example.com --read keys:config/")
def create(
    nodes: Nodes,
    name: Name,
    read: Read = None,
    write: Write = None,
    days: Annotated[float, _DAYS] = 0,
    only: Only = None,
    secret_stdin: SecretStdin = False,
) -> None:
    """Create a token and print it. It cannot be shown again."""
    request: requests.NewToken = {
        "read": read or [],
        "write": write or [],
        "only": [rule for rule in only or () if rule],
        "expires_in_s": days_to_seconds(days),
    }
    if secret_stdin:
        request["secret"] = read_stdin(HTTP_CONTROL_BYTES)
    created = nodes.call(lambda client: client.token_put(name, request))
    token = f"{name}.SECRET" if secret_stdin else created["token"]
    nodes.show(created, f"created {name}: the token is {token}" if secret_stdin else token)
    if "relay" in (*created["read"], *created["write"]):
        # Standard error often goes to a log, so the note doesn't repeat the token.
        nodes.note(
            "Give clients the relay URL https://NAME/pkarr/TOKEN, with the relay's host and this token."
        )


@app.command("set", example="aspen token set deploy --write zone:example.com --write zone:example.net")
def set_token(
    nodes: WritingNodes,
    name: Name,
    read: Read = None,
    write: Write = None,
    days: Annotated[float | None, _DAYS] = None,
    only: Only = None,
    secret_stdin: SecretStdin = False,
) -> None:
    """Change a token's permissions, lifetime or secret. Exits 3 if it does not exist.

    With --read or --write, all permissions are replaced. The rules of --only stay until you replace them.
    """
    change: requests.TokenChange = {}
    if read or write:
        change = {"read": read or [], "write": write or []}
    if only:
        change["only"] = [rule for rule in only if rule]
    if days is not None:
        change["expires_in_s"] = days_to_seconds(days)
    if secret_stdin:
        change["secret"] = read_stdin(HTTP_CONTROL_BYTES)
    if not change:
        raise ConfigError("nothing to change: use --read, --write, --only, --days or --secret-stdin")
    changed = nodes.call(lambda client: client.token_change(name, change))
    nodes.show_table(changed, _COLUMNS, [_row(changed)])


@app.command("list")
def list_tokens(nodes: Nodes) -> None:
    """List the tokens and their permissions. Secrets are not shown."""
    tokens = nodes.call(lambda client: client.tokens())
    rows = [_row(token) for token in tokens]
    nodes.show_table({"tokens": tokens}, _COLUMNS, rows)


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
