"""`aspen migrate iroh-dns-server`. `aspen.migrate.iroh` does the work."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from aspen.cli.command import argument, option
from aspen.cli.common import Nodes, printable
from aspen.cli.dry_run import DryRun
from aspen.cli.failures import Exit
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
    repeat. Exits 1 if a packet or a zone was not moved, or if the node doesn't serve one of the origins.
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
        nodes.note(_problem_list(translation.problems))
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
        raise SystemExit(Exit.FAILED)


def _indented(heading: str, items: list[str]) -> str:
    return "\n  ".join([heading, *map(printable, items)])


def _problem_list(problems: list[str]) -> str:
    return _indented("Not carried over, or to be checked:", problems)


def _report_lines(report: IrohReport) -> Iterator[str]:
    settings = [line for line in report.config.splitlines() if line]
    yield _indented("Equivalent settings for aspen.toml:", settings)
    yield _problem_list(report.problems)
    for zone in report.zones:
        result = "would be created" if report.dry_run and zone.result == "created" else zone.result
        yield _indented(f"Zone {zone.name} {result}.", zone.problems)
    for origin in report.unserved_origins:
        yield f'The node serves no packets under "{origin}": add it to dns_server.origins on every node.'
    yield from _packet_lines(report.packets, dry_run=report.dry_run)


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
