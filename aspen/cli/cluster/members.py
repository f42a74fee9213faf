"""Helpers for commands that change the cluster membership.

They resolve a member argument to a node ID, ask for confirmation before a risky removal, and report what a
slow change is waiting for.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, Annotated

from aspen import limits
from aspen.cli.command import argument, option
from aspen.cli.common import Nodes
from aspen.cli.durations import duration
from aspen.errors import ClientError, ClientNotFound, InputError
from aspen.operations.member_names import add_member_names

if TYPE_CHECKING:
    from aspen.client.calls import MemberAction, MemberRequest, NodeCalls
    from aspen.client.responses import ClusterStatus, MemberStatus

MEMBER_IDENTIFIERS = "node id, name or address"
MemberArgument = Annotated[str, argument("NODE", f"A member's {MEMBER_IDENTIFIERS}.")]
Yes = Annotated[bool, option("--yes", "Remove healthy members without asking, even if others have failed.")]
Timeout = Annotated[
    float | None,
    option(
        "DURATION",
        f"Give up after this time, leaving the membership unchanged. [{limits.CONTROL_MS // 1000}s]",
        parser=duration(maximum=limits.CONTROL_MAX_MS // 1000),
    ),
]


def timeout_to_ms(timeout: float | None, default_ms: int = limits.CONTROL_MS) -> int:
    return default_ms if timeout is None else round(timeout * 1000)


def describe_members(members: Sequence[MemberStatus]) -> str:
    """Format members as `node 2 (db-2, 192.0.2.2:7300), node 3 (…)`."""
    descriptions = []
    for member in members:
        details = filter(None, (member.get("name"), *member["addresses"]))
        descriptions.append(f"node {member['node_id']} ({', '.join(details)})")
    return ", ".join(descriptions)


class Members:
    """The cluster's members, as reported by the node at --addr."""

    def __init__(self, nodes: Nodes) -> None:
        self._nodes = nodes
        self._update(nodes.call(lambda client: client.status()))

    def _update(self, status: ClusterStatus) -> None:
        self.all: list[MemberStatus] = status.get("members", [])
        self._leader_id = status.get("leader_id") or 0
        self.names: dict[int, str] = {member["node_id"]: member.get("name", "") for member in self.all}

    def node_id(self, text: str) -> int:
        """Resolve a member argument to a node ID. Raises `AspenError` if it is unknown or ambiguous."""
        if text.isascii() and text.isdigit():
            if 0 < int(text) <= limits.RAFT_NODE_ID:
                return int(text)
            raise InputError(f"{text} is not a node ID: IDs start at 1")
        matches = [member for member in self.all if text.lower() in _identifiers(member)]
        if not matches:
            members = describe_members(self.all)
            reason = f"{text!r} is not a member. Members: {members}"
            raise ClientNotFound(status=0, code="unknown_node", reason=reason)
        if len(matches) > 1:
            unreachable = [member for member in matches if not _is_reachable(member)]
            hint = f"; {_describe_state(unreachable, 'unreachable')}" if unreachable else ""
            raise InputError(f"{text!r} could be {describe_members(matches)}: use the node ID{hint}")
        return matches[0]["node_id"]

    def confirm_removal(self, removed: Collection[int], *, yes: bool) -> None:
        """Ask for confirmation if healthy members would be removed while a remaining member has failed."""
        leaving = [m for m in self.all if m["node_id"] in removed]
        staying = [m for m in self.all if m["node_id"] not in removed]
        healthy = [m for m in leaving if _is_healthy(m)]
        failed = {
            "unreachable": [m for m in staying if not _is_reachable(m)],
            "unable to write to disk": [m for m in staying if m.get("disk_fault")],
            "damaged": [m for m in staying if m.get("diverged")],
        }
        failures = [_describe_state(members, state) for state, members in failed.items() if members]
        if failures and healthy and not yes:
            facts = f"{_describe_state(healthy, 'healthy')}, {', '.join(failures)}."
            self._nodes.confirm(facts, f"Remove {describe_members(healthy)}?", "--yes")

    def change(self, action: MemberAction, request: MemberRequest, timeout: float | None) -> ClusterStatus:
        """Request a membership change and return the resulting cluster status.

        The first attempt has a short timeout, so that the user gets feedback early. If that attempt fails,
        the command prints what the change is waiting for, and retries with the remaining time.
        """
        timeout_ms = timeout_to_ms(timeout)
        first_attempt_ms = min(timeout_ms, limits.CONTROL_PROGRESS_MS)

        # Waiting helps a change of membership, but not a transfer to a member that is down.
        is_futile = action == "transfer-leader" and any(
            member["node_id"] == dict(request)["node_id"] and not _is_reachable(member) for member in self.all
        )

        async def request_change(client: NodeCalls) -> ClusterStatus:
            try:
                try:
                    return await client.control(action, request, timeout_ms=first_attempt_ms)
                except ClientError as error:
                    has_time_left = first_attempt_ms < timeout_ms
                    is_retryable = error.code in ("failed", "timeout") and not is_futile
                    if not (has_time_left and is_retryable):
                        raise
                    # Drop the prefix "the membership is unchanged: " or "nothing was changed: ".
                    reason = add_member_names(str(error).rpartition("changed: ")[2], self.names)
                    self._nodes.note(f"waiting up to {(timeout_ms - first_attempt_ms) / 1000:g} s: {reason}")
                return await client.control(action, request, timeout_ms=timeout_ms - first_attempt_ms)
            except ClientError as error:
                if error.status:  # The status is 0 if the node did not respond.
                    await self._annotate_error(client, error)
                raise

        return self._nodes.call(request_change)

    async def _annotate_error(self, client: NodeCalls, error: ClientError) -> None:
        """Add the members' names to the error message, and mention any change of leader."""
        old_leader_id = self._leader_id
        try:
            self._update(await client.status())
        except ClientError:
            pass  # The original error is more useful.
        message = str(error)
        leader_changed = old_leader_id and self._leader_id and self._leader_id != old_leader_id
        if leader_changed:
            message += f"; the leader changed from node {old_leader_id} to node {self._leader_id}"
        error.args = (add_member_names(message, self.names),)


def _is_reachable(member: MemberStatus) -> bool:
    # All versions send `heard`, which is the old name of the field `reachable`.
    return member.get("heard", True)


def _is_healthy(member: MemberStatus) -> bool:
    return _is_reachable(member) and not member.get("disk_fault") and not member.get("diverged")


def _describe_state(members: Sequence[MemberStatus], state: str) -> str:
    return f"{describe_members(members)} {'is' if len(members) == 1 else 'are'} {state}"


def _identifiers(member: MemberStatus) -> set[str]:
    """Return every string by which an argument may refer to the member."""
    addresses = {str(address).lower() for address in member["addresses"]}
    hosts = {address.rpartition(":")[0].strip("[]") for address in addresses}
    return {str(member.get("name", "")).lower(), member["endpoint_id"], *addresses, *hosts} - {""}
