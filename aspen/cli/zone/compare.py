"""`aspen zone compare`: compare a zone's records with those of another server."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from aspen.cli.command import option
from aspen.cli.common import Nodes, printable, warn
from aspen.cli.failures import Exit
from aspen.cli.zone.options import Name

if TYPE_CHECKING:
    from aspen.migrate import Comparison

KeyFile = Annotated[
    Path | None,
    option("FILE", "Sign the requests with this TSIG key: BIND's `key` clause, or ALGORITHM:NAME:SECRET."),
]


def compare(
    nodes: Nodes,
    name: Name,
    server: Annotated[str, option("--with SERVER", "The other name server: HOST[:PORT].")],
    key_file: KeyFile = None,
) -> None:
    """Compare a zone's records with those of another server. Exits 1 if they differ.

    Signatures and the serial are ignored. The command transfers the zone from the other server. If that is
    refused, it queries each of the zone's RRsets instead, which can't reveal additional RRsets.
    """
    import msgspec

    from aspen.dns.answer.transfer import may_be_newer
    from aspen.migrate import compare_zone
    from aspen.tools.migrate.key_files import read_tsig_key

    key = None if key_file is None else read_tsig_key(key_file)
    comparison = nodes.call_async(lambda client: compare_zone(client, name, server, key=key))
    nodes.show(msgspec.to_builtins(comparison), lambda: print(*_report_lines(comparison), sep="\n"))
    ours = comparison.serial
    theirs = comparison.other_serial
    if ours is not None and theirs is not None and may_be_newer(theirs, ours):
        warn(
            f"{comparison.server} has the serial {theirs}, which is higher than the zone's {ours}. As a "
            "secondary, it would ignore changes, and so would its own secondaries"
        )
    if comparison.different:
        raise SystemExit(Exit.FAILED)


def difference_lines(comparison: Comparison) -> Iterator[str]:
    """Yield a line for each record that only the other server has (-), or only Aspen has (+)."""
    for record in comparison.differences:
        sign = "+" if record.only_in == "aspen" else "-"
        yield printable(f"{sign}{record.name} {record.ttl} IN {record.type} {record.data}")
    if omitted := comparison.different - len(comparison.differences):
        yield f"… and {omitted} more"


def _report_lines(comparison: Comparison) -> Iterator[str]:
    yield from difference_lines(comparison)
    if comparison.different:
        legend = f"- only at {comparison.server}, + only in Aspen"
        yield f"{comparison.matching} records match, {comparison.different} differ ({legend})"
    else:
        yield f"all {comparison.matching} records match those at {comparison.server}"
    if comparison.unchecked:
        yield f"{comparison.unchecked} more can't be compared"
    if comparison.method == "queries":
        yield "The server didn't allow a zone transfer, so it may have additional RRsets."
