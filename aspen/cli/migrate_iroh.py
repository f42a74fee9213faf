"""`aspen migrate iroh-dns-server`. `aspen.migrate.iroh` does the work."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from aspen.cli.command import argument, option
from aspen.cli.common import Nodes, printable
from aspen.cli.dry_run import DryRun
from aspen.cli.failures import Exit
from aspen.cli.migrate_findings import action_lines, remark_lines, verdict
from aspen.limits import MIGRATE_SHOWN_DIFFERENCES

if TYPE_CHECKING:
    from aspen.migrate.iroh.apply import IrohReport
    from aspen.migrate.iroh.packets import PacketReport


def iroh_dns_server(
    nodes: Nodes,
    config: Annotated[Path, argument("CONFIG", "iroh-dns-server's configuration file.")],
    data_dir: Annotated[
        Path | None,
        option("DIR", "The directory with signed-packets-1.db. By default, it is found as the server does."),
    ] = None,
    config_only: Annotated[
        bool, option("--config-only", "Only print the equivalent aspen.toml. This needs no node.")
    ] = False,
    dry_run: DryRun = False,
) -> None:
    """Translate iroh-dns-server's configuration, and move its packets and the records of its origins.

    Run it on a node, as a user who can read the old store. The store is only read, and its server may keep
    running. The command reports what it can't carry over, and ends by reading the packets back. It is safe to
    repeat. Exits 1 if clients would notice a difference, also in a dry run.
    """
    import msgspec

    from aspen.migrate.iroh.apply import migrate_iroh
    from aspen.migrate.iroh.config import read_server
    from aspen.migrate.iroh.settings import translate
    from aspen.migrate.iroh.store import read_payloads

    server = read_server(config, data_dir)
    if config_only:
        translation = translate(server)
        nodes.show(msgspec.to_builtins(translation), translation.config.rstrip())
        nodes.note(_indented("Not carried over, or to be checked:", translation.problems))
        return

    def progress(step: str, position: int, total: int) -> None:
        nodes.note(f"[{position}/{total}] {step}")

    nodes.note(f"Reading the store in {printable(str(server.data_dir))}")
    payloads = read_payloads(server.data_dir)
    report = nodes.call_async(
        lambda client: migrate_iroh(client, server, payloads, dry_run=dry_run, progress=progress)
    )
    nodes.show(msgspec.to_builtins(report), "\n".join(_report_lines(report)))
    if not report.ok:
        nodes.note(verdict(report.findings))
        raise SystemExit(Exit.FAILED)


def _indented(heading: str, items: list[str]) -> str:
    return "\n  ".join([heading, *map(printable, items)])


def _report_lines(report: IrohReport) -> Iterator[str]:
    yield from action_lines(report.findings)
    settings = [line for line in report.config.splitlines() if line]
    yield _indented("Equivalent settings for aspen.toml:", settings)
    for zone in report.zones:
        result = "would be created" if report.dry_run and zone.result == "created" else zone.result
        yield f"Zone {zone.name} {result}."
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
