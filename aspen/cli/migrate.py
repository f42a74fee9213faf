"""`aspen migrate`: move a whole BIND or PowerDNS server into the cluster. `aspen.migrate` does the work."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

from aspen.base.files import read_bounded
from aspen.cli.command import Group, argument, option
from aspen.cli.common import Nodes, print_table, printable, read_stdin
from aspen.cli.dry_run import DryRun
from aspen.cli.failures import Exit
from aspen.cli.names import zone_argument
from aspen.cli.zone.compare import difference_lines
from aspen.errors import InputError
from aspen.limits import TSIG_FILE_BYTES

if TYPE_CHECKING:
    from aspen.client import NodeClient
    from aspen.migrate import MigrationReport, ServerDescription, ZoneReport
    from aspen.migrate.core.description import Progress

app = Group("Move a whole BIND or PowerDNS server into the cluster.")

_API_KEY_VARIABLE: Final = "PDNS_API_KEY"

Server = Annotated[
    str | None,
    option("ADDRESS", "DNS address of the old server: ADDRESS[:PORT]. By default, its configuration tells."),
]
Zones = Annotated[
    list[str] | None, option("--zone ZONE", "Move only this zone. Repeatable.", parser=zone_argument)
]
Replace = Annotated[
    bool, option("--replace", "Also overwrite zones that have their own data in the cluster.")
]


@app.command()
def bind(
    nodes: Nodes,
    named_conf: Annotated[Path, argument("FILE", "BIND's configuration, such as /etc/bind/named.conf.")],
    server: Server = None,
    view: Annotated[str | None, option("NAME", "The view to move, if the server has several.")] = None,
    zone: Zones = None,
    replace: Replace = False,
    dry_run: DryRun = False,
) -> None:
    """Move a BIND server's zones, DNSSEC keys, TSIG keys, access rules and secondaries.

    Run it on BIND's machine, as a user who can read its files. BIND keeps running and is not changed. The
    command reports what it can't carry over, and ends by comparing every record with BIND. It is safe to
    repeat. Exits 1 if a zone or key was not moved, or if a zone differs or can't be compared.
    """
    from aspen.migrate import read_bind

    def read(progress: Progress) -> Awaitable[ServerDescription]:
        return read_bind(named_conf, server=server, view=view, zones=zone or (), progress=progress)

    _run(nodes, read, replace=replace, dry_run=dry_run)


@app.command()
def powerdns(
    nodes: Nodes,
    url: Annotated[str, argument("URL", "PowerDNS's web server, such as http://127.0.0.1:8081.")],
    api_key_file: Annotated[
        Path | None,
        option("FILE", f"File with the API key, or - for standard input. Default: ${_API_KEY_VARIABLE}."),
    ] = None,
    server: Server = None,
    zone: Zones = None,
    replace: Replace = False,
    dry_run: DryRun = False,
) -> None:
    """Move a PowerDNS server's zones, comments, DNSSEC keys, TSIG keys, access rules and secondaries.

    It reads the HTTP API, so it works with every backend. PowerDNS keeps running and is not changed. The
    command reports what it can't carry over, and ends by comparing every record with PowerDNS. It is safe to
    repeat. Exits 1 if a zone or key was not moved, or if a zone differs or can't be compared.
    """
    from aspen.migrate import read_powerdns

    api_key = _read_api_key(api_key_file)

    def read(progress: Progress) -> Awaitable[ServerDescription]:
        return read_powerdns(url, api_key, server=server, zones=zone or (), progress=progress)

    _run(nodes, read, replace=replace, dry_run=dry_run)


def _read_api_key(file: Path | None) -> str:
    """Read the key, which is never an argument, because other users of the machine could see it."""
    if file is None:
        text = os.environ.get(_API_KEY_VARIABLE, "")
    elif file == Path("-"):
        text = read_stdin(TSIG_FILE_BYTES)
    else:
        text = read_bounded(file, TSIG_FILE_BYTES).decode(errors="replace")
    if not text.strip():
        raise InputError(f"PowerDNS's API key is missing: set {_API_KEY_VARIABLE} or use --api-key-file")
    return text.strip()


def _run(
    nodes: Nodes, read: Callable[[Progress], Awaitable[ServerDescription]], *, replace: bool, dry_run: bool
) -> None:
    import msgspec

    from aspen.migrate import migrate

    def progress(step: str, position: int, total: int) -> None:
        nodes.note(f"[{position}/{total}] {printable(step)}")

    async def action(client: NodeClient) -> MigrationReport:
        await client.tsig_keys()  # Fail before the slow part if the node or the token is wrong.
        return await migrate(
            client, await read(progress), dry_run=dry_run, replace=replace, progress=progress
        )

    report = nodes.call_async(action)
    nodes.show(msgspec.to_builtins(report), lambda: _print_report(report))
    if not report.ok:
        raise SystemExit(Exit.FAILED)


def _print_report(report: MigrationReport) -> None:
    rows = [(zone.name, zone.type, str(zone.records), zone.dnssec, _outcome(zone)) for zone in report.zones]
    print_table(None, ("zone", "type", "records", "DNSSEC", "result"), rows)
    key_counts = Counter(key.result for key in report.keys)
    print(f"TSIG keys: {', '.join(f'{count} {result}' for result, count in key_counts.items()) or 'none'}.")
    problems = [
        *report.problems,
        *(f"key {key.name}: {problem}" for key in report.keys for problem in key.problems),
        *(f"{zone.name}: {problem}" for zone in report.zones for problem in zone.problems),
    ]
    _print_list("Not carried over, or to be checked:", problems)
    _print_list("Failed:", [f"{zone.name}: {zone.error}" for zone in report.zones if zone.error])
    if report.dry_run:
        print("Dry run: nothing was changed.")
    else:
        print(*_comparison_lines(report), sep="\n")


def _outcome(zone: ZoneReport) -> str:
    text = f"{zone.result} ({', '.join(zone.changes)})" if zone.result == "updated" else zone.result
    return text if zone.serial is None or zone.result == "failed" else f"{text}, serial {zone.serial}"


def _print_list(heading: str, items: list[str]) -> None:
    if items:
        print(heading, *map(printable, items), sep="\n  ")


def _comparison_lines(report: MigrationReport) -> Iterator[str]:
    comparisons = [zone.comparison for zone in report.zones if zone.comparison is not None]
    for comparison in comparisons:
        if comparison.different:
            yield f"{comparison.zone} differs (- only at {report.server}, + only in Aspen):"
            yield from (f"  {line}" for line in difference_lines(comparison))
    matching = sum(comparison.matching for comparison in comparisons)
    different = sum(comparison.different for comparison in comparisons)
    unchecked = sum(comparison.unchecked for comparison in comparisons)
    outcome = (
        f"{matching} records match, {different} differ" if different else f"all {matching} records match"
    )
    if unchecked:
        outcome += f"; {unchecked} more can't be compared"
    if comparisons:
        yield f"Compared {len(comparisons)} of {len(report.zones)} zones with {report.server}: {outcome}."
    else:
        yield f"No zone was compared with {report.server}."
