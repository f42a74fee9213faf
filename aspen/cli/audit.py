"""`aspen audit`: shows who changed what."""

from __future__ import annotations

import time
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Annotated, Literal

import typer

from aspen.base.limits import HISTORY_ROW_CHARS
from aspen.cli.command import option
from aspen.cli.common import Consistency, Nodes, listing_limit, printable
from aspen.cli.durations import duration
from aspen.cli.table import truncate_on_terminal

if TYPE_CHECKING:
    from aspen.operations.audit import AuditEntry

_COLUMNS = ("number", "time (UTC)", "by", "source", "zone", "change")


def _parse_time_ms(text: str) -> int:
    """Parse a date, a time in ISO 8601 format (UTC by default), or an age such as `2h`."""
    try:
        moment = datetime.fromisoformat(text)
        time_s = moment.replace(tzinfo=moment.tzinfo or UTC).timestamp()
    except ValueError:
        try:
            time_s = time.time() - duration()(text)
        except typer.BadParameter:
            raise typer.BadParameter(
                f"{text!r} is neither a time nor an age (examples: 2026-03-01, 2026-03-01T14:30, 2h, 7d)"
            ) from None
    return round(max(0, time_s) * 1_000)


def audit(
    nodes: Nodes,
    by: Annotated[
        str | None, option("NAME", "Only changes by this user, token, TSIG key or address.")
    ] = None,
    zone: Annotated[
        str | None, option("ZONE", "Only changes to this zone and its variants, or to this variant.")
    ] = None,
    kind: Annotated[
        Literal["records", "zone", "settings", "dnssec", "access", "member"] | None,
        option(help="Only changes of this kind."),
    ] = None,
    source: Annotated[
        Literal["http", "powerdns", "dyndns", "update", "transfer", "python", "automatic", "offline"] | None,
        option(help="Only changes that came through this channel."),
    ] = None,
    since: Annotated[
        int | None,
        option(
            "TIME",
            "Only changes from this time on: an age such as 2h, or a time in UTC such as 2026-03-01T14:30.",
            parser=_parse_time_ms,
        ),
    ] = None,
    until: Annotated[
        int | None, option("TIME", "Only changes before this time.", parser=_parse_time_ms)
    ] = None,
    text: Annotated[str | None, option("TEXT", "Only entries that contain this text or IP address.")] = None,
    before: Annotated[int | None, option("N", "Only entries with a lower number.", min=1)] = None,
    limit: Annotated[int | None, option("N", "Maximum number of entries. [20 on a terminal]", min=1)] = None,
    diff: Annotated[bool, option("--diff", "Show everything that each change removed and added.")] = False,
    consistency: Consistency = "consistent",
) -> None:
    """Show the audit log: who changed records, zones, settings, DNSSEC keys, tokens and members.

    The newest entries come first. A token with limited permissions sees only changes to what it may read.
    """
    import msgspec

    page = nodes.call(
        lambda client: client.audit(
            by=by,
            zone=zone,
            kind=kind,
            source=source,
            since_ms=since,
            until_ms=until,
            text=text,
            before=before,
            limit=listing_limit(limit, on_terminal=20),
            consistency=consistency,
        )
    )
    document = msgspec.to_builtins(page)
    if diff and page.entries:
        nodes.show(document, "\n\n".join(map(_describe, page.entries)))
    else:
        nodes.show_table(document, _COLUMNS, [_row(entry) for entry in page.entries])
    if page.next_before is not None:
        nodes.note(f"There are earlier entries. Raise --limit, or continue with --before {page.next_before}.")


def _format_time(entry: AuditEntry) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(entry.at_ms // 1_000))


def _diff_lines(entry: AuditEntry) -> Iterator[str]:
    yield from (f"-{line}" for line in entry.removed)
    yield from (f"+{line}" for line in entry.added)
    if entry.omitted:
        yield f"… and {entry.omitted} more"


def _row(entry: AuditEntry) -> tuple[str, ...]:
    details = ", ".join(_diff_lines(entry))
    change = truncate_on_terminal(
        f"{entry.summary}: {details}" if details else entry.summary, HISTORY_ROW_CHARS
    )
    return str(entry.number), _format_time(entry), entry.by, entry.source, entry.zone, change


def _describe(entry: AuditEntry) -> str:
    head = f"{entry.number}: {_format_time(entry)} UTC, by {entry.by} ({entry.source})"
    subject = f"{entry.zone}: {entry.summary}" if entry.zone else entry.summary
    return "\n".join(map(printable, (head, subject, *_diff_lines(entry))))
