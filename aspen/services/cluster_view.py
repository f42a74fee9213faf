"""Which members a node hears, how many more failures the cluster tolerates, and the members' dashboards."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from types import MappingProxyType
from typing import NamedTuple

from aspen.config import format_address, is_loopback, parse_address
from aspen.member_names import with_names
from aspen.raft.core.roster import Roster


def dashboard_url(listener: bytes | None, hosts: Sequence[str]) -> str:
    """The URL of a member's dashboard for browsers on other machines; empty if they can't reach it.

    `listener` is the member's `DASHBOARD_SETTING`, `hosts` are those of its QUIC addresses.
    """
    if not listener or not hosts:
        return ""
    host, port = parse_address("dashboard", listener.decode())
    if host in ("0.0.0.0", "::"):  # noqa: S104  compared, not bound
        host = hosts[0]
    elif is_loopback(host) and not is_loopback(hosts[0]):
        return ""  # only browsers on that machine reach it
    return f"http://{format_address((host, port))}/ui/"


class Reach(NamedTuple):
    """The members, as this node hears them."""

    silent: tuple[int, ...] = ()
    """Members that this node doesn't hear."""
    voters: int = 0
    voters_heard: int = 0
    """Voters that this node hears, itself included."""
    spare: int = 0
    """How many of them can fail before writes stop. If it is negative, that many must come back first."""
    names: Mapping[int, str] = MappingProxyType({})
    """Node id → name of members."""

    def __str__(self) -> str:
        """A text for people; empty if nobody is silent."""
        if not self.silent:
            return ""
        who = ", ".join(map(str, self.silent))
        heard = (
            f"{self.voters_heard} of {self.voters} voters {'is' if self.voters_heard == 1 else 'are'} heard"
        )
        missed = f"node {who} is" if len(self.silent) == 1 else f"nodes {who} are"
        return with_names(f"{missed} silent: {heard}, {self.outlook}", self.names)

    @property
    def outlook(self) -> str:
        """What the number of voters means for writes."""
        if self.spare < 0:
            return (
                f"nothing can be written until {-self.spare} more {'is' if self.spare == -1 else 'are'} back"
            )
        if not self.spare:
            return "the next loss stops all writes"
        return f"writes continue after {self.spare} more {'loss' if self.spare == 1 else 'losses'}"


def reach_of(roster: Roster, heard: Collection[int], names: Mapping[int, str] | None = None) -> Reach:
    """`heard` are node ids, including this node's own."""
    conf = roster.conf_state
    voters = {*conf.voters, *conf.voters_outgoing}
    # While voters are being changed, the old and the new ones must each have a majority (Raft §6).
    groups = [set(group) for group in (conf.voters, conf.voters_outgoing) if group]
    spare = min((len(group & set(heard)) - (len(group) // 2 + 1) for group in groups), default=0)
    silent = tuple(member.node_id for member in roster.members if member.node_id not in heard)
    return Reach(silent, len(voters), len(voters & set(heard)), spare, names or {})
