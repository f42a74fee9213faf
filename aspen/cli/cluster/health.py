"""`aspen health` and `aspen peers`: how a node is, and which nodes it knows."""

from __future__ import annotations

from typing import Any

from aspen.cli.cluster.members import Members
from aspen.cli.common import Nodes, print_json, print_table
from aspen.cli.failures import Exit


def health(nodes: Nodes) -> None:
    """Show the health of a node, check by check.

    Exits 1 if the node is unhealthy. A degraded node serves, but needs attention soon; then the code is 0.
    """
    told = nodes.ask(lambda client: client.health())
    nodes.show(told, lambda: _print(told))
    if told["status"] == "unhealthy":
        raise SystemExit(Exit.FAILED)


def _print(told: dict[str, Any]) -> None:
    print(f"{told['status']}, {'ready' if told['ready'] else 'not ready'}")
    rows = [(check["name"], check["status"], check["reason"] or "–") for check in told["checks"]]
    print_table(None, ("check", "status", "reason"), rows)


_COLUMNS = ("node", "endpoint id", "path", "RTT ms", "last announced", "addresses", "transport", "name")
_SHORT_CHARS = 12


def peers(nodes: Nodes) -> None:
    """Show the other nodes that a node knows.

    The table shows how the node reaches them. After each address stands its source. `connected` and `inbound`
    are proven by a connection, others are not.
    """
    told = nodes.ask(lambda client: client.peers())
    if nodes.as_json:
        print_json(told)
        return
    names = Members(nodes).names
    rows = [(*_row(peer), names.get(peer["node_id"]) or "–") for peer in told["peers"]]
    whole = {"addresses"} if all(peer["member"] for peer in told["peers"]) else {"endpoint id", "addresses"}
    print_table(f"{len(rows)} peers; gossip with {told['neighbours']}", _COLUMNS, rows, whole=whole)
    if told["refused"]:
        refused = ", ".join(f"{reason} {count}" for reason, count in told["refused"].items())
        print(f"announcements refused: {refused}")


def transport_of(peer: dict[str, Any]) -> str:
    """What carries most of the messages to a peer."""
    by_tcp = any(connection.get("tcp") for connection in peer["connections"])  # older nodes don't say
    return "TCP" if by_tcp else "QUIC" if peer["connections"] else "–"


def _row(peer: dict[str, Any]) -> tuple[str, ...]:
    rtts = [connection["rtt_ms"] for connection in peer["connections"]]
    announced = peer["announced_ms_ago"]
    addresses = " ".join(f"{known['address']} ({', '.join(known['sources'])})" for known in peer["addresses"])
    return (
        (str(peer["node_id"]) if peer["node_id"] else "?") + ("" if peer["member"] else " (no member)"),
        # A member is identified by its node id, any other node only by its whole endpoint id.
        peer["endpoint_id"][:_SHORT_CHARS] + "…" if peer["member"] else peer["endpoint_id"],
        peer["path"],
        f"{min(rtts):.1f}" if rtts else "-",
        f"{announced / 1000:.0f} s ago" if announced >= 0 else "-",
        addresses or "-",
        transport_of(peer),
    )
