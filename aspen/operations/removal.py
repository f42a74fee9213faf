"""Decides whether removing members needs confirmation. The CLI asks for it, and the API wants `force`.

Removing a healthy member while another has failed is usually a mistake, and lowers the failure tolerance.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final

Members = Sequence[Mapping[str, Any]]
"""Members as `GET /v1/cluster/status` lists them."""

NEEDS_FORCE: Final = "needs_force"


def removal_risk(members: Members, removed: Collection[int]) -> str:
    """Name the healthy members that would leave and the failed ones that would stay, or return ""."""
    healthy = [member for member in members if member["node_id"] in removed and _is_healthy(member)]
    staying = [member for member in members if member["node_id"] not in removed]
    failed = {
        "unreachable": [member for member in staying if not member["reachable"]],
        "unable to write to disk": [member for member in staying if member["disk_fault"]],
        "damaged": [member for member in staying if member["diverged"]],
    }
    failures = [describe_state(affected, state) for state, affected in failed.items() if affected]
    if not (healthy and failures):
        return ""
    return f"{describe_state(healthy, 'healthy')}, {', '.join(failures)}."


def _is_healthy(member: Mapping[str, Any]) -> bool:
    return member["reachable"] and not member["disk_fault"] and not member["diverged"]


def describe_members(members: Members) -> str:
    """Format members as `node 2 (db-2, 192.0.2.2:7300), node 3 (…)`."""
    descriptions = []
    for member in members:
        details = filter(None, (member["name"], *member["addresses"]))
        descriptions.append(f"node {member['node_id']} ({', '.join(details)})")
    return ", ".join(descriptions)


def describe_state(members: Members, state: str) -> str:
    return f"{describe_members(members)} {'is' if len(members) == 1 else 'are'} {state}"
