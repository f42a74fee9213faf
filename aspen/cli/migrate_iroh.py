"""`aspen migrate iroh-dns-server`. `aspen.tools.migrate.iroh` does the work."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from aspen.base.limits import MIGRATE_SHOWN_DIFFERENCES
from aspen.cli.command import argument, option
from aspen.cli.common import Nodes, printable
from aspen.cli.dry_run import DryRun
from aspen.cli.failures import Exit
from aspen.cli.migrate_findings import action_lines, remark_lines, verdict
from aspen.errors import AspenError, InputError

if TYPE_CHECKING:
    from aspen.tools.migrate.iroh.apply import IrohReport
    from aspen.tools.migrate.iroh.config import IrohServer
    from aspen.tools.migrate.iroh.packets import PacketReport
    from aspen.tools.migrate.iroh.zones import OriginReport


def iroh_dns_server(
    nodes: Nodes,
    config: Annotated[Path, argument("CONFIG", "iroh-dns-server's configuration file.")],
    data_dir: Annotated[
        Path | None,
        option("DIR", "The directory with signed-packets-1.db. By default, it is found as the server does."),
    ] = None,
    config_only: Annotated[
        bool,
        option(
            "--config-only",
            "Only print the equivalent aspen.toml, and warn of what would fail. This needs no node.",
        ),
    ] = False,
    standby: Annotated[
        bool,
        option(
            "--standby",
            "Like --config-only, for a node that runs beside the old server, on spare loopback ports. "
            "Exits 1 if a later step would fail.",
        ),
    ] = False,
    cert_dir: Annotated[
        Path | None,
        option("DIR", "With --config-only or --standby, copy the old certificate here, for the node to use."),
    ] = None,
    dry_run: DryRun = False,
) -> None:
    """Translate iroh-dns-server's configuration, and move its packets and the records of its origins.

    Run it on a node, as a user who can read the old store. The store is only read, and its server may keep
    running. The command reports what it can't carry over, and ends by reading the packets back. It is safe to
    repeat. Exits 1 if clients would notice a difference, also in a dry run.
    """
    import msgspec

    from aspen.tools.migrate.iroh.apply import migrate_iroh
    from aspen.tools.migrate.iroh.config import read_server
    from aspen.tools.migrate.iroh.store import read_payloads

    if cert_dir is not None and (dry_run or not (config_only or standby)):
        raise InputError("--cert-dir needs --config-only or --standby, and can't be used with --dry-run")
    server = read_server(config, data_dir)
    nodes.note(f"Reading the store in {printable(str(server.data_dir))}")
    if config_only or standby:
        _prepare(nodes, server, cert_dir, standby=standby)
        return

    def progress(step: str, position: int, total: int) -> None:
        nodes.note(f"[{position}/{total}] {step}")

    try:
        payloads = read_payloads(server.data_dir)
    except InputError, OSError:
        _move_only_zones(nodes, server, dry_run=dry_run)
        raise
    report = nodes.call_async(
        lambda client: migrate_iroh(client, server, payloads, dry_run=dry_run, progress=progress)
    )
    nodes.show(msgspec.to_builtins(report), "\n".join(_report_lines(report)))
    if not report.ok:
        nodes.note(verdict(report.findings))
        raise SystemExit(Exit.FAILED)


def _move_only_zones(nodes: Nodes, server: IrohServer, *, dry_run: bool) -> None:
    """Endpoints publish their packets again, but only if the relay's name has an address."""
    from aspen.tools.migrate.iroh.zones import move_origins

    try:
        zones = nodes.call_async(lambda client: move_origins(client, server.config.dns, dry_run=dry_run))
    except AspenError as error:  # The store's error determines the exit code.
        nodes.note(f"Moving the zones failed: {printable(str(error))}")
    else:
        for zone in zones:
            nodes.note(_indented(_zone_line(zone, dry_run=dry_run), zone.problems))
    nodes.note("No packets were moved.")


def _prepare(nodes: Nodes, server: IrohServer, cert_dir: Path | None, *, standby: bool) -> None:
    import msgspec

    from aspen.tools.migrate.iroh.prepare import prepare

    preparation = prepare(server, cert_dir, standby=standby)
    nodes.show(msgspec.to_builtins(preparation), preparation.config.rstrip())
    nodes.note(_indented("Not carried over, or to be checked:", preparation.problems))
    if preparation.obstacles:
        nodes.note(_indented("Fix this before you switch over:", preparation.obstacles))
        if standby:  # Scripts rely on --config-only succeeding on a machine that has only the configuration.
            raise SystemExit(Exit.FAILED)


def _zone_line(zone: OriginReport, *, dry_run: bool) -> str:
    result = "would be created" if dry_run and zone.result == "created" else zone.result
    return f"Zone {zone.name} {result}."


def _indented(heading: str, items: list[str]) -> str:
    return "\n  ".join([heading, *map(printable, items)])


def _report_lines(report: IrohReport) -> Iterator[str]:
    yield from action_lines(report.findings)
    settings = [line for line in report.config.splitlines() if line]
    yield _indented("Equivalent settings for aspen.toml:", settings)
    yield from (_zone_line(zone, dry_run=report.dry_run) for zone in report.zones)
    yield from _packet_lines(report.packets, dry_run=report.dry_run)
    yield from remark_lines(report.findings)


def _packet_lines(packets: PacketReport, *, dry_run: bool) -> Iterator[str]:
    if packets.failures:
        lines = [f"{each.key}: {each.reason}" for each in packets.failures[:MIGRATE_SHOWN_DIFFERENCES]]
        if more := len(packets.failures) - len(lines):
            lines.append(f"and {more} more, which --json lists")
        yield _indented("Packets that can't be moved:", lines)
    counts = {
        "to copy" if dry_run else "copied": packets.copied,
        "unchanged": packets.unchanged,
        "superseded": packets.superseded,
        "unpublished": packets.unpublished,
        "expired": packets.expired,
        "failed": len(packets.failures),
    }
    outcomes = [f"{count} {outcome}" for outcome, count in counts.items() if count]
    yield f"Packets: {', '.join([f'{packets.total} in the store', *outcomes])}."
    if dry_run:
        yield "Dry run: nothing was changed."
    else:
        yield f"Read back {packets.verified} of {packets.copied + packets.unchanged} packets."
