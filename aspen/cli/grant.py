"""`aspen grant`: manage the permissions of single sign-on users and groups."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

from aspen.cli.command import Group, IfAbsent, argument, option
from aspen.cli.common import Nodes, WritingNodes, warn
from aspen.cli.failures import already_exists
from aspen.cli.names import resource_argument

if TYPE_CHECKING:
    from aspen.client import responses

app = Group("Manage the permissions of users and groups that sign in through a single sign-on proxy.")

Subject = Annotated[str, argument("SUBJECT", "user:NAME or group:NAME, as the proxy sends the name.")]
_RESOURCES = (
    "zone:NAME, zone-only:NAME (without variants), zone:* (all zones), keys:PREFIX, packets, cluster "
    "or queries (those of the readable zones)"
)
_COLUMNS = ("subject", "reads", "writes", "admin")


@app.command("set", example="aspen grant set group:web --write zone:example.com --read cluster")
def set_grant(
    nodes: WritingNodes,
    subject: Subject,
    read: Annotated[
        list[str] | None,
        option("RESOURCE", f"Grant read access to {_RESOURCES}. Repeatable.", parser=resource_argument),
    ] = None,
    write: Annotated[
        list[str] | None,
        option("RESOURCE", "Grant read and write access. Same values as --read.", parser=resource_argument),
    ] = None,
    admin: Annotated[bool, option("--admin", "Grant full access, as with the admin token.")] = False,
    if_absent: IfAbsent = False,
) -> None:
    """Set the permissions of a user or group, replacing its earlier grant."""
    if if_absent and any(each["subject"] == subject for each in nodes.call(lambda client: client.grants())):
        raise already_exists(f"a grant for {subject}", "aspen grant set")
    grant = nodes.call(
        lambda client: client.grant_put(subject, read=read or [], write=write or [], admin=admin)
    )
    nodes.show_table(grant, _COLUMNS, [_row(grant)])
    _print_warnings([grant])


@app.command("list")
def list_grants(nodes: Nodes) -> None:
    """List the users and groups that have permissions."""
    grants = nodes.call(lambda client: client.grants())
    nodes.show_table({"grants": grants}, _COLUMNS, [_row(grant) for grant in grants])
    _print_warnings(grants)


@app.command()
def revoke(nodes: WritingNodes, subject: Subject) -> None:
    """Revoke the grant of a user or group. Exits 3 if it has none."""
    revoked = nodes.call(lambda client: client.grant_delete(subject))
    nodes.show(revoked, f"revoked the grant of {subject}")


def _print_warnings(grants: list[responses.Grant]) -> None:
    for grant in grants:
        for warning in grant.get("warnings", ()):
            warn(warning)


def _row(grant: responses.Grant) -> tuple[str, ...]:
    reads = " ".join(grant["read"])
    writes = " ".join(grant["write"])
    return grant["subject"], reads, writes, "yes" if grant["admin"] else ""
