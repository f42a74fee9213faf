"""`aspen migrate`: move a whole name server into the cluster. `aspen.migrate` does the work."""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

from aspen.base.files import read_text
from aspen.base.limits import TSIG_FILE_BYTES
from aspen.cli.command import Group, argument, option
from aspen.cli.common import Nodes, print_table, printable, read_stdin
from aspen.cli.dry_run import DryRun
from aspen.cli.failures import Exit
from aspen.cli.migrate_findings import action_lines, remark_lines, verdict
from aspen.cli.migrate_iroh import iroh_dns_server
from aspen.cli.names import zone_argument
from aspen.cli.ptr import Publish
from aspen.cli.zone.compare import KeyFile, difference_lines
from aspen.cli.zone.options import ZoneSettings
from aspen.errors import InputError, ZoneError

if TYPE_CHECKING:
    from aspen.client import NodeClient
    from aspen.migrate import MigrationReport, ServerDescription, ViewReport, ZoneReport
    from aspen.tools.migrate.core.description import Progress

# The maximum size of a file that lists zones.
_MIGRATE_ZONE_LIST_BYTES: Final = 16 << 20

app = Group("Move a whole BIND, PowerDNS, Knot, NSD or iroh-dns-server into the cluster.")

_API_KEY_VARIABLE: Final = "PDNS_API_KEY"
_ZONE_NAME: Final = re.compile(r"[\w./\\-]+")
"""Rules out the quotes, brackets and separators of other programs' output, which DNS names could contain."""

Server = Annotated[
    str | None,
    option("ADDRESS", "DNS address of the old server: ADDRESS[:PORT]. By default, its configuration tells."),
]
Zones = Annotated[
    list[str] | None, option("--zone ZONE", "Move only this zone. Repeatable.", parser=zone_argument)
]
KeyDirectory = Annotated[
    Path | None, option("DIR", "Look for private DNSSEC keys (*.private, *.pem) in this directory.")
]
Replace = Annotated[
    bool, option("--replace", "Also overwrite zones that have their own data in the cluster.")
]


@app.command()
def bind(
    nodes: Nodes,
    named_conf: Annotated[Path, argument("FILE", "BIND's configuration, such as /etc/bind/named.conf.")],
    root: Annotated[
        Path | None, option("DIR", "Root directory of BIND's chroot or container. FILE is looked up in it.")
    ] = None,
    server: Server = None,
    view: Annotated[
        str | None, option("NAME", "Move only this view, as plain zones for its clients.")
    ] = None,
    zone: Zones = None,
    key_dir: KeyDirectory = None,
    replace: Replace = False,
    publish: Publish = False,
    dry_run: DryRun = False,
) -> None:
    """Move a BIND server's zones, views, DNSSEC keys, TSIG keys, access rules and secondaries.

    Run it on BIND's machine, as a user who can read its files. BIND keeps running and is not changed. The
    command reports what it can't carry over, and ends by comparing every record of every view with BIND. It
    is safe to repeat. Exits 1 if clients would notice a difference, also in a dry run.
    """
    from aspen.migrate import read_bind

    def read(progress: Progress) -> Awaitable[ServerDescription]:
        return read_bind(
            named_conf,
            root=root,
            server=server,
            view=view,
            zones=zone or (),
            key_directory=key_dir,
            progress=progress,
        )

    _run(nodes, read, replace=replace, publish=publish, dry_run=dry_run)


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
    publish: Publish = False,
    dry_run: DryRun = False,
) -> None:
    """Move a PowerDNS server's zones, comments, DNSSEC keys, TSIG keys, access rules and secondaries.

    It reads the HTTP API, so it works with every backend. PowerDNS keeps running and is not changed. The
    command reports what it can't carry over, and ends by comparing every record with PowerDNS. It is safe to
    repeat. Exits 1 if clients would notice a difference, also in a dry run.
    """
    from aspen.migrate import read_powerdns

    api_key = _read_api_key(api_key_file)

    def read(progress: Progress) -> Awaitable[ServerDescription]:
        return read_powerdns(url, api_key, server=server, zones=zone or (), progress=progress)

    _run(nodes, read, replace=replace, publish=publish, dry_run=dry_run)


@app.command()
def axfr(
    nodes: Nodes,
    settings: ZoneSettings,
    server: Annotated[str, argument("SERVER", "The old server: HOST[:PORT].")],
    catalog: Annotated[
        str | None, option("ZONE", "Move the members of this catalog zone.", parser=zone_argument)
    ] = None,
    zone_list: Annotated[
        Path | None, option("FILE", "Move the zones in this file, one on each line. - is standard input.")
    ] = None,
    zone: Annotated[
        list[str] | None, option("--zone ZONE", "Move this zone. Repeatable.", parser=zone_argument)
    ] = None,
    key_file: KeyFile = None,
    key_dir: KeyDirectory = None,
    replace: Replace = False,
    publish: Publish = False,
    dry_run: DryRun = False,
) -> None:
    """Move the zones of Knot, NSD or any other server by zone transfer, as primary zones.

    A transfer doesn't reveal access rules or secondaries, so give them as options. They apply to every zone.
    The command ends by comparing every record with the old server. It is safe to repeat. Exits 1 if clients
    would notice a difference, also in a dry run.
    """
    from aspen.migrate import read_axfr
    from aspen.tools.migrate.key_files import read_tsig_key

    key = None if key_file is None else read_tsig_key(key_file)
    zones = [*(zone or ()), *(_read_zone_list(zone_list) if zone_list else ())]

    def read(progress: Progress) -> Awaitable[ServerDescription]:
        return read_axfr(
            server,
            zones=zones,
            catalog=catalog,
            key=key,
            key_directory=key_dir,
            settings=settings.values,
            progress=progress,
        )

    _run(nodes, read, replace=replace, publish=publish, dry_run=dry_run)


app.command("iroh-dns-server")(iroh_dns_server)


def _read_zone_list(file: Path) -> Iterator[str]:
    """Yield the zones in a file that may also have blank lines and `#` comments."""
    from aspen.dns.zones.record_input import apex_from_text

    for number, line in enumerate(_read_text(file, _MIGRATE_ZONE_LIST_BYTES).splitlines(), 1):
        words = line.partition("#")[0].split()
        if not words:
            continue
        if len(words) > 1 or not _ZONE_NAME.fullmatch(words[0]):
            raise InputError(f"{file}, line {number}: expected only the name of a zone")
        try:
            apex_from_text(words[0])
        except ZoneError as error:
            raise InputError(f"{file}, line {number}: {error}") from None
        yield words[0]


def _read_api_key(file: Path | None) -> str:
    """Read the key, which is never an argument, because other users of the machine could see it."""
    text = os.environ.get(_API_KEY_VARIABLE, "") if file is None else _read_text(file, TSIG_FILE_BYTES)
    if not text.strip():
        raise InputError(f"PowerDNS's API key is missing: set {_API_KEY_VARIABLE} or use --api-key-file")
    return text.strip()


def _read_text(file: Path, limit: int) -> str:
    return read_stdin(limit) if file == Path("-") else read_text(file, limit)


def _run(
    nodes: Nodes,
    read: Callable[[Progress], Awaitable[ServerDescription]],
    *,
    replace: bool,
    publish: bool,
    dry_run: bool,
) -> None:
    import msgspec

    from aspen.migrate import migrate

    def progress(step: str, position: int, total: int) -> None:
        nodes.note(f"[{position}/{total}] {printable(step)}")

    async def action(client: NodeClient) -> MigrationReport:
        await client.tsig_keys()  # Fail before the slow part if the node or the token is wrong.
        return await migrate(
            client, await read(progress), dry_run=dry_run, replace=replace, publish=publish, progress=progress
        )

    report = nodes.call_async(action)
    nodes.show(msgspec.to_builtins(report), lambda: _print_report(report))
    for line in ["Dry run: nothing was changed."] if report.dry_run else _comparison_lines(report):
        nodes.note(line)
    if not report.ok:
        nodes.note(verdict(report.findings))
        raise SystemExit(Exit.FAILED)


def _print_report(report: MigrationReport) -> None:
    _print_lines(action_lines(report.findings))
    _print_moved(report)
    _print_lines([*_difference_lines(report), *remark_lines(report.findings)])


def _print_moved(report: MigrationReport) -> None:
    rows = [(zone.name, zone.type, str(zone.records), zone.dnssec, _outcome(zone)) for zone in report.zones]
    print_table(None, ("zone", "type", "records", "DNSSEC", "result"), rows)
    if report.dry_run:
        _print_list("Settings:", [line for zone in report.zones for line in _setting_lines(zone)])
    _print_list("Views:", [_view_line(view) for view in report.views])
    rules = [f"{rule.subject} ({rule.result}): {', '.join(rule.servers)}" for rule in report.forwards]
    _print_list("Forwarding rules:", rules)
    key_counts = Counter(key.result for key in report.keys)
    print(f"TSIG keys: {', '.join(f'{count} {result}' for result, count in key_counts.items()) or 'none'}.")


def _print_lines(lines: Iterable[str]) -> None:
    for line in lines:
        print(line)


def _view_line(view: ViewReport) -> str:
    keys = (f"key {key}" for key in view.keys)
    secondaries = (f"secondary {address}" for address in view.secondaries)
    return f"{view.name} ({view.result}): {', '.join((*view.networks, *keys, *secondaries)) or 'no clients'}"


def _outcome(zone: ZoneReport) -> str:
    text = f"{zone.result} ({', '.join(zone.changes)})" if zone.result == "updated" else zone.result
    if zone.type == "variant" and zone.result != "failed":
        return (
            f"{text}, differing RRsets: {zone.differing_rrsets}"
            if zone.differing_rrsets
            else "same as the zone"
        )
    return text if zone.serial is None or zone.result == "failed" else f"{text}, serial {zone.serial}"


def _setting_lines(zone: ZoneReport) -> Iterator[str]:
    """Yield the lists that the zone would get, such as its ACLs and NOTIFY targets."""
    for name, value in {"primaries": list(zone.primaries), **zone.settings}.items():
        if isinstance(value, list) and value and zone.result != "failed":
            yield f"{zone.name} {name}: {', '.join(value)}"


def _print_list(heading: str, items: list[str]) -> None:
    if items:
        print(heading, *map(printable, items), sep="\n  ")


def _difference_lines(report: MigrationReport) -> Iterator[str]:
    for comparison in (zone.comparison for zone in report.zones):
        if comparison is not None and comparison.different:
            yield f"{comparison.zone} differs (- only at {report.server}, + only in Aspen):"
            yield from (f"  {line}" for line in difference_lines(comparison))


def _comparison_lines(report: MigrationReport) -> Iterator[str]:
    comparisons = [zone.comparison for zone in report.zones if zone.comparison is not None]
    if from_files := [comparison.zone for comparison in comparisons if comparison.method == "files"]:
        yield f"Compared with the files, because BIND doesn't serve them to us: {', '.join(from_files)}"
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
