"""Members in arguments and messages, and changes of the membership: with progress, and with a question before
a healthy member is removed while another one is silent."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, Annotated, Any

from aspen import limits
from aspen.cli.command import argument, option
from aspen.cli.common import Nodes
from aspen.errors import ClientError, ClientNotFound, InputError
from aspen.operations.member_names import with_names

if TYPE_CHECKING:
    from aspen.client.calls import NodeCalls

Member = dict[str, Any]
SPELLINGS = "node id, name or address"
MemberArgument = Annotated[str, argument("NODE", f"A member's {SPELLINGS}.")]
Yes = Annotated[bool, option("--yes", "Remove healthy members while others are silent.")]
Timeout = Annotated[
    float | None,
    option(
        "SECONDS",
        f"Give up after this time; then the members are unchanged. [{limits.CONTROL_MS // 1000}]",
        min=0,
        max=limits.CONTROL_MAX_MS // 1000,
    ),
]


def ms_of(timeout: float | None, default_ms: int = limits.CONTROL_MS) -> int:
    return default_ms if timeout is None else round(timeout * 1000)


def described(members: Sequence[Member]) -> str:
    """`node 2 (db-2, 192.0.2.2:7300), node 3 (…)`."""
    return ", ".join(
        f"node {member['node_id']} ({', '.join(filter(None, (member.get('name'), *member['addresses'])))})"
        for member in members
    )


class Members:
    """The members as the node sees them that is asked."""

    def __init__(self, nodes: Nodes) -> None:
        self._nodes = nodes
        self._take(nodes.ask(lambda client: client.status()))

    def _take(self, status: dict[str, Any]) -> None:
        self.all: list[Member] = status.get("members", [])
        self._leader_id = status.get("leader_id") or 0
        self.names: dict[int, str] = {member["node_id"]: member.get("name", "") for member in self.all}

    def node_id(self, text: str) -> int:
        """The node id of the member that an argument names. Raises `AspenError` if there isn't one."""
        if text.isascii() and text.isdigit():
            if 0 < int(text) <= limits.RAFT_NODE_ID:
                return int(text)
            raise InputError(f"{text} is not a node id: they start at 1")
        found = [member for member in self.all if text.lower() in _spellings(member)]
        if not found:
            who = described(self.all)
            raise ClientNotFound(0, "unknown_node", f"{text!r} is not a member. Members: {who}")
        if len(found) > 1:
            silent = [member for member in found if not member.get("heard", True)]
            hint = f"; {_are(silent, 'silent')}" if silent else ""
            raise InputError(f"{text!r} could be {described(found)}: use the node id{hint}")
        return int(found[0]["node_id"])

    def check_loss(self, removed: Collection[int], *, yes: bool) -> None:
        """Ask before healthy members are removed while others that stay have failed."""
        leaving = [m for m in self.all if m["node_id"] in removed]
        staying = [m for m in self.all if m["node_id"] not in removed]
        healthy = [m for m in leaving if _is_healthy(m)]
        failed = {
            "silent": [m for m in staying if not m.get("heard", True)],
            "unable to write to disk": [m for m in staying if m.get("disk_fault")],
            "damaged": [m for m in staying if m.get("diverged")],
        }
        failures = [_are(members, state) for state, members in failed.items() if members]
        if failures and healthy and not yes:
            facts = f"{_are(healthy, 'healthy')}, {', '.join(failures)}."
            self._nodes.confirm(facts, f"Remove {described(healthy)}?", "--yes")

    def change(self, action: str, request: dict[str, Any], timeout: float | None) -> dict[str, Any]:
        """Change the membership, and tell what it waits for. Returns the status after it."""
        timeout_ms = ms_of(timeout)
        look_ms = min(timeout_ms, limits.CONTROL_LOOK_MS)

        async def act(client: NodeCalls) -> dict[str, Any]:
            try:
                try:
                    return await client.control(action, request, timeout_ms=look_ms)
                except ClientError as error:
                    if look_ms == timeout_ms or error.code not in ("failed", "timeout"):
                        raise
                    reason = with_names(str(error).rpartition("changed: ")[2], self.names)
                    self._nodes.note(f"waiting up to {(timeout_ms - look_ms) / 1000:g} s: {reason}")
                return await client.control(action, request, timeout_ms=timeout_ms - look_ms)
            except ClientError as error:
                if error.status:
                    await self._explain(client, error)
                raise

        return self._nodes.ask(act)

    async def _explain(self, client: NodeCalls, error: ClientError) -> None:
        """Add the members' names to an error, and whether the leadership has moved."""
        before, moved = self._leader_id, ""
        try:
            self._take(await client.status())
        except ClientError:
            pass  # the first error tells more
        if before and self._leader_id not in (0, before):
            moved = f"; node {self._leader_id} leads instead of node {before}"
        error.args = (with_names(f"{error}{moved}", self.names),)


def _is_healthy(member: Member) -> bool:
    return member.get("heard", True) and not member.get("disk_fault") and not member.get("diverged")


def _are(members: Sequence[Member], state: str) -> str:
    return f"{described(members)} {'is' if len(members) == 1 else 'are'} {state}"


def _spellings(member: Member) -> set[str]:
    addresses = {str(address).lower() for address in member["addresses"]}
    hosts = {address.rpartition(":")[0].strip("[]") for address in addresses}
    return {str(member.get("name", "")).lower(), member["endpoint_id"], *addresses, *hosts} - {""}
