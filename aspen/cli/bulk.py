"""The commands that change many records at once: `record paste`, `record replace-address` and `zone copy`."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from aspen.base.limits import PASTE_BYTES
from aspen.cli.command import argument, option
from aspen.cli.common import json_text, printable
from aspen.cli.dry_run import DryRunNodes
from aspen.cli.failures import Exit
from aspen.cli.findings import finding_as_warning, format_diagnostic, mistakes_of, print_warnings
from aspen.cli.names import zone_argument
from aspen.cli.ptr import Ptr, Publish, exit_if_ptr_failed, print_ptr_results
from aspen.cli.table import pluralize
from aspen.errors import ClientError, InputError

if TYPE_CHECKING:
    from aspen.client import responses


def paste(
    nodes: DryRunNodes,
    zone: Annotated[str, argument("ZONE", "Name of the zone.", parser=zone_argument)],
    file: Annotated[Path, argument("FILE", "The records, one per line, or - for standard input.")],
    replace: Annotated[
        bool, option("--replace", "Replace the records that have the same name and type.")
    ] = False,
    ptr: Ptr = False,
    publish: Publish = False,
) -> None:
    """Add many records to an existing zone, atomically.

    Each line has the form NAME [TTL] [IN] TYPE DATA, as in a zone file or in the output of dig. A hosts file,
    CSV with a header, and Route 53's JSON work too.
    """
    text = _read_text(file)
    file_name = "standard input" if str(file) == "-" else str(file)
    try:
        result = nodes.call(
            lambda client: client.zones.paste(zone, text, replace=replace, ptr=ptr, publish=publish)
        )
    except ClientError as error:
        if nodes.as_json or not error.mistakes:
            raise
        lines = [format_diagnostic(mistake, file_name) for mistake in mistakes_of(error)]
        print("aspen: nothing was added:", *map(printable, lines), sep="\n  ", file=sys.stderr)
        raise SystemExit(Exit.FAILED) from None
    for note in result.get("notes", ()):
        nodes.note(printable(note))
    changed = f"{result['zone']} changed, serial {result['serial']}"
    nodes.show(result, changed if result["changed"] else "nothing to change")
    if not nodes.as_json:
        print_warnings(result.get("warnings", ()), file_name)
        print_ptr_results(result.get("ptr", ()), dry_run=nodes.dry_run)
    exit_if_ptr_failed(result.get("ptr", ()))


def _read_text(file: Path) -> bytes:
    if str(file) == "-":
        text = sys.stdin.buffer.read(PASTE_BYTES + 1)
    else:
        with file.open("rb") as stream:
            text = stream.read(PASTE_BYTES + 1)
    if len(text) > PASTE_BYTES:
        raise InputError(f"the text is longer than {PASTE_BYTES} bytes: split it, or use `aspen zone import`")
    return text


def copy(
    nodes: DryRunNodes,
    source: Annotated[str, argument("SOURCE", "The zone to copy.", parser=zone_argument)],
    name: Annotated[str, argument("ZONE", "Name of the new zone.", parser=zone_argument)],
    keep_targets: Annotated[
        bool, option("--keep-targets", "Let CNAME, MX and similar records keep pointing into SOURCE.")
    ] = False,
    publish: Publish = False,
) -> None:
    """Create a zone with the records of another. The copy has the same name servers, and is unsigned."""
    result = nodes.call(
        lambda client: client.zones.copy(source, name, keep_targets=keep_targets, publish=publish)
    )
    nodes.show(result, f"copied {result['changed']} records to {result['zone']}")
    if not nodes.as_json:
        print_warnings(result.get("warnings", ()))


def replace_address(
    nodes: DryRunNodes,
    old: Annotated[str, argument("OLD", "The IP address to replace.")],
    new: Annotated[str, argument("NEW", "The new address, of the same IP version.")],
    zone: Annotated[
        list[str] | None, option("--zone ZONE", "Search only this zone. Repeatable.", parser=zone_argument)
    ] = None,
    ptr: Ptr = False,
    publish: Publish = False,
    yes: Annotated[bool, option("--yes", "Don't show the diff and ask first.")] = False,
) -> None:
    """Replace an address in the A or AAAA records of all zones.

    Each zone changes atomically. Exits 1 if a zone that has the address can't be changed, and 3 if no A or
    AAAA record has it.
    """

    def send(*, dry_run: bool, expected: dict[str, str] | None = None) -> responses.AddressReplaced:
        return nodes.call(
            lambda client: client.zones.replace_address(
                old, new, zones=zone or (), expected=expected, ptr=ptr, publish=publish, dry_run=dry_run
            )
        )

    is_preview = nodes.dry_run or not yes
    report = send(dry_run=is_preview)
    ready = {each["zone"]: each["digest"] for each in report["zones"] if each["status"] == "ready"}
    if ready and not nodes.dry_run:
        if not nodes.as_json:
            _print_report(report, is_preview=True, has_ptr=ptr)
            sys.stdout.flush()
        nodes.confirm(f"This changes {pluralize(len(ready), 'zone')}.", "Replace the address?", "--yes")
        report = send(dry_run=False, expected=ready)
        is_preview = False
    if nodes.as_json:
        print(json_text(report))
    else:
        _print_report(report, is_preview=is_preview, has_ptr=ptr)
        print(_summary(report, is_preview=is_preview))
    if not report["zones"]:
        raise SystemExit(Exit.NOT_FOUND)
    if not report["complete"]:
        raise SystemExit(Exit.FAILED)
    exit_if_ptr_failed(report["ptr"])


def _print_report(report: responses.AddressReplaced, *, is_preview: bool, has_ptr: bool) -> None:
    for zone in report["zones"]:
        if zone["status"] == "ready":
            print(f"{zone['zone']}:", *_diff_lines(report, zone), sep="\n")
            print_warnings(map(finding_as_warning, zone["warnings"]))
        elif zone["status"] == "done":
            records = pluralize(len(zone["records"]), "record")
            print(f"{zone['zone']} changed, serial {zone['serial']}: {records}")
        else:
            outcome = "may not have been changed" if zone["status"] == "unknown" else "not changed"
            print(printable(f"{zone['zone']} {outcome}: {zone['reason']}"), file=sys.stderr)
    for mention in report["mentions"]:
        print(printable(f"warning: {_describe_mention(mention)}"), file=sys.stderr)
    if report["more_mentions"]:
        print("warning: more records mention the address", file=sys.stderr)
    if has_ptr:
        offers: list[responses.PtrOffer] = [
            {**offer, "status": "done"} if offer["status"] == "ready" else offer for offer in report["ptr"]
        ]
        print_ptr_results(offers, dry_run=is_preview)
        for variant in report["variants_without_ptr"]:
            advice = "set its PTR records in the reverse zone's variant"
            print(f"warning: --ptr doesn't apply to the variant {variant}: {advice}", file=sys.stderr)
    elif is_preview and any(offer["status"] == "ready" for offer in report["ptr"]):
        print("note: --ptr would change the PTR records too", file=sys.stderr)


def _describe_mention(mention: responses.AddressMention) -> str:
    record = f"{mention['name']} {mention['type']} {mention['data']}"
    if mention["inherited"]:
        return f"{mention['zone']} inherits `{record}`: change it in the zone, or override it in the variant"
    return f"`{record}` has the address too, and is left as it is"


def _diff_lines(report: responses.AddressReplaced, zone: responses.ZoneReplacement) -> Iterator[str]:
    for record in zone["records"]:
        start = f"{'; disabled: ' if record['disabled'] else ''}{record['name']} {record['ttl']} IN"
        yield f"-{start} {record['type']} {report['old']}"
        yield f"+{start} {record['type']} {report['new']}"


def _summary(report: responses.AddressReplaced, *, is_preview: bool) -> str:
    if not report["zones"]:
        has_inherited = any(mention["inherited"] for mention in report["mentions"])
        subject = "apart from inherited ones, no A or AAAA record" if has_inherited else "no A or AAAA record"
        return f"{subject} has {report['old']}; searched {pluralize(report['searched'], 'zone')}"
    changed = sum(zone["status"] in ("ready", "done") for zone in report["zones"])
    share = f"{changed} of {pluralize(len(report['zones']), 'zone')} with {report['old']}"
    return f"nothing was changed: {share} can be changed" if is_preview else f"changed {share}"
