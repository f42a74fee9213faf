"""`aspen zone import` sends a master file, and the files that it includes, to a node, or asks the node to
transfer the zone from another server; `secondary` and `promote` are for replicated copies of such zones."""

from __future__ import annotations

import shutil
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import IO, TYPE_CHECKING, Annotated, Any

from aspen.cli.command import argument, option
from aspen.cli.common import Nodes, json_text, progress
from aspen.cli.dry_run import Changing
from aspen.cli.failures import Exit
from aspen.cli.findings import of_change, remark_line, warn
from aspen.cli.zone.includes import MasterFiles
from aspen.cli.zone.options import Name
from aspen.errors import ClientError, InputError
from aspen.limits import CLIENT_PROGRESS_MS, ZONE_CHECK_UNASKED

if TYPE_CHECKING:
    from aspen.client.zones import NodeZones


def import_zone(
    nodes: Changing,
    name: Name,
    file: Annotated[Path | None, argument("FILE", "A master file; - is standard input.")] = None,
    source: Annotated[
        str | None,
        option(
            "--from ADDRESS",
            "Transfer the zone from this server instead: ADDRESS, ADDRESS:PORT; then #KEY to sign.",
        ),
    ] = None,
    replace: Annotated[
        bool | None,
        option(
            "--replace/--no-replace",
            "Replace a zone that exists without asking, or never. By default the command asks if the "
            "zone would lose more than a third of its records.",
        ),
    ] = None,
    include: Annotated[
        list[Path] | None, option("FOLDER", "Read included files from this folder, too. Repeatable.")
    ] = None,
    drop_dnssec: Annotated[
        bool,
        option("--drop-dnssec", "Leave out keys and signatures, to sign the zone here with the same key."),
    ] = False,
    presigned: Annotated[
        bool,
        option("--presigned", "Serve the zone as another server has signed it. Its signatures are verified."),
    ] = False,
) -> None:
    """Import a zone from a master file or another server. It is replaced in one step, or not at all.

    Included files are read from the folder of FILE and below, from beside it, and from those of --include.
    """
    how = {"replace": replace is not False, "drop_dnssec": drop_dnssec, "presigned": presigned}
    if source is not None and file is None:
        _show(nodes, _import(nodes, name, replace, lambda zones: zones.transfer(name, source, **how)))
        return
    if file is None or source is not None:
        raise InputError("name either a FILE or a server with --from")
    with _opened(file) as (opened, lines):
        files = MasterFiles(file, include or ())

        async def pieces() -> AsyncIterator[bytes]:
            opened.seek(0)  # another node may have been asked before
            files.begin()
            for piece in files.pieces(opened):
                yield piece

        done = _import(nodes, name, replace, lambda zones: zones.bring_in(name, pieces(), **how), lines)
    for remark in (*done.get("mistakes", ()), *done.get("warnings", ())):
        if remark["line"]:
            remark["reason"] = files.not_included.get(remark["line"], remark["reason"])
            place, remark["line"] = files.where(remark["line"])
            remark["file"] = str(place)
    if files.has_octal_star:
        reason = r"`\052` is the digit 4 in a master file: write `*` for a wildcard of Route 53"
        done.setdefault("warnings", []).append({"line": 0, "reason": reason, "rule": "doubt"})
    if "mistakes" in done:
        done["reason"] = remark_line(done["mistakes"][0])
    _show(nodes, done)


def _import(
    nodes: Changing,
    name: str,
    replace: bool | None,
    send: Callable[[NodeZones], Coroutine[Any, Any, dict[str, Any]]],
    lines: int | None = None,
) -> dict[str, Any]:
    """Import. If the user hasn't said whether to `replace` a zone, a dry run first finds what it loses."""

    def run(on: Nodes) -> dict[str, Any]:
        return on.talk_zones(lambda zones: _watched(zones, name, send(zones), lines))

    if replace is not None or nodes.dry_run:
        return run(nodes)
    trial = Changing(True, nodes.as_json, nodes.addrs, nodes.token)
    try:
        nodes.ask_zones(lambda zones: zones.show(name))
        if "mistakes" in (refused := run(trial)):
            return refused
    except ClientError as error:
        if error.code == "no_such_zone":
            return run(nodes)
        if error.code != "no_dry_run":
            raise
        with tempfile.NamedTemporaryFile(prefix="aspen-", suffix=".zone", delete=False) as kept:
            kept.write(nodes.talk_zones(lambda zones: zones.export(name)))
        reason = f"{error}, so nothing asks before records are lost: {kept.name} has the zone as it was"
        print(f"warning: {reason}", file=sys.stderr)
        return run(nodes)
    if 3 * (lost := trial.found["lost"]) > (records := trial.found["records"]):
        facts = f"The import takes away {lost} of the {records} records of {name}; --dry-run shows which."
        nodes.confirm(facts, "Replace the zone?", "--replace")
    return run(nodes)


def _show(nodes: Nodes, done: dict[str, Any]) -> None:
    _end_if_refused(done, nodes.as_json)
    name = None if done["changed"] <= ZONE_CHECK_UNASKED else "@"
    warnings = done.get("warnings", [])
    records = [record for each in warnings if (record := each.get("record", "").split())]
    told = {text for record in records for text in (record[0], f"{record[0]} {record[3]}")}
    found = nodes.ask_zones(lambda zones: of_change(zones, done["zone"], name))
    warnings += [each for each in found if each["record"] not in told]
    if warnings:
        done["warnings"] = warnings
    warn(warnings)
    nodes.show(done, f"imported {done['changed']} records into {done['zone']}, serial {done['serial']}")


def _end_if_refused(done: dict[str, Any], as_json: bool) -> None:
    """Show the mistakes of a zone that was refused, and end the command."""
    if "mistakes" not in done:
        return
    if as_json:
        print(json_text(done), file=sys.stderr)
        raise SystemExit(Exit.FAILED)
    count = len(done["mistakes"])
    print(f"aspen: nothing was imported: {count} mistake{'s' * (count > 1)}", file=sys.stderr)
    for mistake in done["mistakes"]:
        print("  " + remark_line(mistake), file=sys.stderr)
    raise SystemExit(Exit.FAILED)


@contextmanager
def _opened(file: Path) -> Iterator[tuple[IO[bytes], int]]:
    """The file, which can be read more than once, and the number of its lines."""
    is_input = str(file) == "-"
    with ExitStack() as stack:
        opened: IO[bytes] = sys.stdin.buffer if is_input else stack.enter_context(file.open("rb"))
        if is_input or not file.is_file():
            source, opened = opened, stack.enter_context(tempfile.TemporaryFile())
            shutil.copyfileobj(source, opened)
            opened.seek(0)
        yield opened, sum(piece.count(b"\n") for piece in iter(lambda: opened.read(1 << 20), b""))


async def _watched(
    zones: NodeZones, name: str, importing: Coroutine[Any, Any, dict[str, Any]], lines: int | None = None
) -> dict[str, Any]:
    """Wait for an import, and show how many records it has. `lines` is their likely number."""
    import asyncio

    sending = asyncio.ensure_future(importing)
    if sys.stderr.isatty():
        with progress("records:", lines) as advance:
            before = 0
            while not sending.done():
                await asyncio.wait((sending,), timeout=CLIENT_PROGRESS_MS / 1_000)
                try:
                    records = await zones.imported_so_far(name)
                except ClientError:
                    continue  # the import's own answer tells
                advance(records - before, records)
                before = records
    try:
        return await sending
    except ClientError as error:
        if not error.mistakes:
            raise
        return {"mistakes": error.mistakes, "error": error.code, "reason": str(error)}


def secondary(
    nodes: Changing,
    name: Name,
    primary: Annotated[
        list[str],
        option(
            "ADDRESS", "A server that has the zone (repeatable): ADDRESS, ADDRESS:PORT; then #KEY to sign."
        ),
    ],
    replace: Annotated[
        bool, option("--replace", "Replace a zone that is edited here. Its records are lost.")
    ] = False,
) -> None:
    """Serve a copy of another server's zone and keep it up to date.

    The cluster transfers it when a primary sends NOTIFY, and at the intervals in the SOA. If the zone follows
    servers already, it follows these instead.
    """
    done = nodes.talk_zones(
        lambda zones: _watched(zones, name, zones.make_secondary(name, primary, replace=replace))
    )
    _end_if_refused(done, nodes.as_json)
    nodes.show(done, f"{done['name']} follows {', '.join(primary)}, serial {done['serial']}")


def promote(nodes: Nodes, name: Name) -> None:
    """Make a zone that follows other servers an ordinary one, with the records it has."""
    done = nodes.ask_zones(lambda zones: zones.promote(name))
    nodes.show(done, f"{done['name']} follows no other server any more, serial {done['serial']}")


def standing(follows: dict[str, Any]) -> dict[str, str]:
    """What a zone follows, how old it is, and the last error, for people."""
    age_s = max(0, int(time.time() - follows["refreshed_at_ms"] / 1_000))
    rows = {"follows": ", ".join(follows["primaries"]), "refreshed": f"{age_s} s ago"}
    if follows["expired"]:
        rows["refreshed"] += ": expired, not served"
    if follows["error"]:
        rows["last error"] = follows["error"]
    return rows
