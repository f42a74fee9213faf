"""Converts between the model's `Content` and zone files or JSON."""

from collections.abc import Iterable
from typing import Any

import dns.rdatatype

from tests.zones.zone_model.model import WHOLE_NAME, Change, Content, rrset

SOA = "@ 300 IN SOA ns1 hostmaster 1 3600 600 86400 0"
"""With a negative TTL of zero, an ALIAS loses its last addresses as soon as its target does."""


def absolute(name: str, zone: str) -> str:
    return f"{zone}." if name == "@" else f"{name}.{zone}."


def relative(name: str, zone: str) -> str:
    return "@" if name == f"{zone}." else name.removesuffix(f".{zone}.")


def write_file(content: Content) -> str:
    lines = [SOA] if ("@", "NS") in content.records else ["$TTL 300"]
    for (name, rrtype), (ttl, data) in content.records.items():
        lines += [f"{name} {ttl} IN {rrtype} {each}" for each in sorted(data)]
        if comment := content.comments.get((name, rrtype)):
            lines[-1] += f" ; {comment}"
    for name, rrtypes in content.hidden.items():
        for rrtype in sorted(rrtypes):
            mark = "0" if rrtype == WHOLE_NAME else f"2 {dns.rdatatype.from_text(rrtype):04x}"
            lines.append(rf"{name} 0 IN TYPE65411 \# {mark}")
    return "\n".join(lines) + "\n"


def read_export(text: str, zone: str) -> Content:
    content = Content()
    for line in text.splitlines():
        if line.startswith(("$", ";aspen-view ")):
            continue
        record, _, comment = line.removeprefix(";aspen ").partition(" ; ")
        if record.startswith(";aspen-comment "):
            _, name, rrtype = record.split()
        else:
            name, ttl, _, rrtype, data = record.split(maxsplit=4)
            key = (relative(name, zone), rrtype)
            content.records[key] = rrset(int(ttl), data, *content.records.get(key, rrset(0)).data)
        if comment:
            content.comments[relative(name, zone), rrtype] = comment.partition(" ;aspen ")[0]
    del content.records["@", "SOA"]
    return content


def read_rrsets(rrsets: Iterable[dict[str, Any]], zone: str) -> Content:
    content = Content()
    for each in rrsets:
        key = (relative(each["name"], zone), each["type"])
        if each["data"]:
            assert key not in content.records, f"{key} is listed twice"
            content.records[key] = rrset(each["ttl"], *each["data"])
        if each.get("comments"):
            (comment,) = each["comments"]
            content.comments[key] = comment["content"]
    content.remove("@", "SOA")
    return content


def comments_field(change: Change) -> dict[str, Any]:
    if change.comment is None:
        return {}
    return {"comments": [{"content": change.comment}] if change.comment else []}


def change_json(change: Change) -> dict[str, Any]:
    fields = {name: value for name, value in change._asdict().items() if value and name != "comment"}
    return fields | comments_field(change)
