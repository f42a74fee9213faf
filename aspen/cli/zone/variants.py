"""`aspen zone diff`, and the text with which other commands describe a variant."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import TYPE_CHECKING, Annotated, Final

from aspen.cli.command import argument
from aspen.cli.common import Consistency, Nodes
from aspen.cli.names import with_view, zone_argument
from aspen.dns.zones.variant_name import split_view
from aspen.errors import InputError

if TYPE_CHECKING:
    from aspen.client import responses

IMPORT_SCOPES: Final = {
    "view": "The file has an SOA record, so it is the whole view: records that it lacks are hidden.",
    "differences": "The file has no SOA record, so it lists only differences: other records are inherited.",
}
"""Explains the `scope` in the result of an import into a variant."""


def diff(
    nodes: Nodes,
    name: Annotated[
        str, argument("ZONE..VIEW", "The variant, such as example.com..internal.", parser=zone_argument)
    ],
    consistency: Consistency = "consistent",
) -> None:
    """Show how a view differs from the zone. Exits 3 if the zone or view does not exist."""
    _, view = split_view(name)
    if not view:
        zone = nodes.call(lambda client: client.zones.show(name, consistency))
        variants = [with_view(zone["name"], each) for each in zone.get("variants", ())]
        if variants:
            raise InputError(f"name the variant to compare with the zone: {', '.join(variants)}")
        raise InputError(f"{zone['name']} has no variants. For its history, use `aspen zone log`")
    rrsets = nodes.call(lambda client: client.zones.differences(name, consistency))
    if rrsets or nodes.as_json:
        nodes.show_table({"records": rrsets}, ("name", "type", view, "zone"), [*map(_diff_row, rrsets)])
    else:
        nodes.note(f"{name} has the same records as the zone")


def _diff_row(rrset: responses.UserRRset) -> tuple[str, str, str, str]:
    is_inherited = rrset["state"] == "inherited"  # Only its comments or disabled records differ.
    zone_data = rrset["data"] if is_inherited else rrset.get("zone_data", ())
    in_view = _records_text(rrset["data"], rrset.get("disabled", ()))
    in_zone = _records_text(zone_data, rrset.get("zone_disabled", ()))
    if in_view and rrset.get("zone_ttl", rrset["ttl"]) != rrset["ttl"]:
        in_view += f" (TTL {rrset['ttl']})"
        in_zone += f" (TTL {rrset['zone_ttl']})"
    in_view = in_view or ("hidden" if rrset["state"] == "hidden" else "–")
    in_zone = in_zone or "–"
    comments = rrset.get("comments", ())
    zone_comments = rrset.get("zone_comments", ())
    if comments != zone_comments:
        in_view += _comments_text(comments)
        in_zone += _comments_text(zone_comments)
    return rrset["name"], rrset["type"], in_view, in_zone


def _records_text(served: Iterable[str], disabled: Iterable[str]) -> str:
    return ", ".join([*served, *(f"{data} (disabled)" for data in disabled)])


def _comments_text(comments: Iterable[responses.Comment]) -> str:
    return "".join(f" ; {comment['content']}" for comment in comments)


def describe_records(result: responses.ZoneDeleted | responses.Undone) -> str:
    """Say how many records were deleted or restored with a zone, and how many of them are in its variants."""
    counts = [f"{count} in the variant {view}" for view, count in result.get("variants", {}).items()]
    return f"{result['changed']} records" + (f" ({', '.join(counts)})" if counts else "")


def describe_checked_view(report: responses.ZoneChecked, address: str | None) -> str:
    """Say which view a zone check has examined. Return "" for an ordinary check of the zone itself."""
    if "view" not in report:
        return f"{address} sees {report['zone']} itself: no variant applies to it" if address else ""
    zone, _ = split_view(report["zone"])
    count = report.get("differing_names", 0)
    differences = "1 name differs" if count == 1 else f"{count} names differ"
    summary = f"{with_view(zone, report['view'])}, {differences}"
    return f"{address} is in {report['network']}: {summary}" if "network" in report else summary


def without_inherited_findings(
    report: responses.ZoneChecked, zone_report: responses.ZoneChecked
) -> responses.ZoneChecked:
    """Return the report on a variant without the findings that the report on its zone already lists."""
    listed = zone_report["findings"]
    inherited = Counter(finding["level"] for finding in report["findings"] if finding in listed)
    return report | {
        "findings": [finding for finding in report["findings"] if finding not in listed],
        "problems": report["problems"] - inherited["problem"],
        "warnings": report["warnings"] - inherited["warning"],
    }
