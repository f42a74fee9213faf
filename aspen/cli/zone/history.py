"""`aspen zone log` and `aspen zone undo`."""

from __future__ import annotations

import time
from typing import Annotated, Any

from aspen.cli.command import argument, option
from aspen.cli.common import Consistency, Nodes, printable
from aspen.cli.dry_run import Changing, record_lines
from aspen.cli.table import shortened
from aspen.cli.zone.options import Name
from aspen.errors import AspenError
from aspen.limits import HISTORY_PAGE, HISTORY_ROW_CHARS

Serial = Annotated[int | None, argument("[SERIAL]", "The serial of a change.", min=0, max=2**32 - 1)]


def log(
    nodes: Nodes,
    name: Name,
    serial: Serial = None,
    limit: Annotated[int, option("N", "Changes at most.", min=1)] = 20,
    consistency: Consistency = "consistent",
) -> None:
    """Show who changed a zone, when, and how: the newest changes, or all records of one.

    A deleted zone has its history, too. Exits 3 if there is no such zone or change.
    """
    changes: list[dict[str, Any]] = []
    page: dict[str, Any] = {"more": True}
    while page["more"] and len(changes) < limit:
        query = {"serial": serial, "limit": min(limit - len(changes), HISTORY_PAGE)}
        query["before"] = changes[-1]["number"] if changes else None
        page = nodes.ask_zones(lambda zones: zones.history(name, consistency, **query))  # noqa: B023  at once
        changes += page["changes"]
    if serial is not None:
        nodes.show(page, _described(changes[0]))
        return
    rows = [(str(each["serial"]), _time(each), each["by"], each["way"], _summary(each)) for each in changes]
    nodes.show_table({**page, "changes": changes}, ("serial", "time (UTC)", "by", "way", "changes"), rows)
    if page["more"]:
        nodes.note("There are earlier changes: --limit shows more.")


def undo(
    nodes: Changing,
    name: Name,
    serial: Serial = None,
    since: Annotated[bool, option("--since", "Undo all later changes, too.")] = False,
    yes: Annotated[bool, option("--yes", "Undo the newest change without asking.")] = False,
) -> None:
    """Undo a change, an import or the deletion of a zone, by a new change.

    Without SERIAL it shows the newest change and asks. It changes nothing if a later change has touched the
    same name and type. Exits 3 if there is no such zone or change.
    """
    which: dict[str, Any] = {"serial": serial, "since": since}
    if serial is None and not (yes or nodes.dry_run):
        changes = nodes.ask_zones(lambda zones: zones.history(name, limit=1))["changes"]
        if not changes:
            raise AspenError(f"the history of {name} has no change")
        deletes = "To undo it deletes the zone.\n" * (changes[0]["kind"] in ("created", "restored"))
        nodes.confirm(f"{_described(changes[0])}\n{deletes}This is the newest change.", "Undo it?", "--yes")
        which["number"] = changes[0]["number"]  # and not one that came meanwhile
    done = nodes.ask_zones(lambda zones: zones.undo(name, **which))
    change, zone = done["undone"], done["zone"]
    if change["kind"] == "deleted":
        lines = [f"restored {zone} and its {done['changed']} records, serial {done['serial']}"]
    elif change["kind"] in ("created", "restored"):
        lines = [f"deleted {zone} and its {done['changed']} records"]
    else:
        lines = _lines(change["added"], change["removed"]) if change["complete"] and not since else []
        undid = f"serial {change['serial']}{' and all later changes' * since}"
        lines.append(f"undid {undid}: {done['changed']} changed, serial {done['serial']}")
    nodes.show(done, "\n".join(lines))


def _time(change: dict[str, Any]) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(change["at_ms"] // 1_000))


def _lines(removed: list[dict[str, Any]], added: list[dict[str, Any]]) -> list[str]:
    return [*(f"-{line}" for line in record_lines(removed)), *(f"+{line}" for line in record_lines(added))]


def _whole(change: dict[str, Any]) -> str:
    """What happened to the whole zone; empty for a change of records."""
    return "" if change["kind"] == "changed" else f"{change['kind']} with {change['records']} records"


def _summary(change: dict[str, Any]) -> str:
    lines = _lines(change["removed"], change["added"])
    return _whole(change) or shortened(", ".join(lines), HISTORY_ROW_CHARS)


def _described(change: dict[str, Any]) -> str:
    head = f"serial {change['serial']}, {_time(change)} UTC, by {printable(change['by'])} ({change['way']})"
    lines = _lines(change["removed"], change["added"])
    more = ["… and more"] if lines and not change["complete"] else []
    return "\n".join([": ".join(filter(None, (head, _whole(change)))), *lines, *more])
