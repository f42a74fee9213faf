"""The entries of a zone file (RFC 1035 §5), and a writer. The parser is in `aspen.dns.formats`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import lru_cache
from typing import Final, Literal, NamedTuple

from aspen.dns.text.presentation import format_rdata, type_name
from aspen.dns.wire.message import SOA
from aspen.dns.wire.name import name_to_text, relative_to
from aspen.dns.zones.annotation import ANNOTATION, annotated_type, comment_to_text, read_annotation, record_id
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone import Node
from aspen.operations.zone_data import Comment

ALIAS_PREFIX: Final = ";aspen "
"""The prefix of an exported ALIAS record, which makes it a comment for other servers."""
DISABLED_MARKER: Final = ";aspen-disabled"
COMMENT_MARKER: Final = ";aspen-comment"


class ZoneFileRecord(NamedTuple):
    """A record and its position in the zone file."""

    line: int
    """The number of the line on which the record starts, counting from 1."""
    record: ZoneRecord


class ZoneFileAnnotation(NamedTuple):
    """An entry that has comments, or that is a disabled record."""

    line: int
    record: ZoneRecord
    comments: tuple[Comment, ...]
    kind: Literal["served", "disabled", "comment"]
    """With "comment", the entry has only comments, and `record` has only an owner and a type."""


def write_zone_file(
    apex: bytes,
    nodes: Iterable[tuple[bytes, Node]],
    aliases: Iterable[tuple[bytes, int, str]] = (),
    marker: str = "",
) -> Iterator[str]:
    """Yield the lines of a zone file, including their newlines.

    `nodes` must be in canonical order, and may include annotations. The SOA record is written first, as
    parsers expect. `aliases` are `(owner, TTL, target)` tuples. `marker` comes from `export_marker`.
    """
    yield f"$ORIGIN {name_to_text(apex)}\n"
    if marker:
        yield marker
    for owner, node in nodes:
        name = owner_text(owner, apex)
        for rrtype in _types_in_order(node):
            if rrtype | ANNOTATION in node:
                yield from _annotated_lines(name, node, rrtype)
                continue
            rrset = node[rrtype]
            columns = _middle_columns(rrset.ttl, rrtype)
            for rdata in rrset.rdatas:
                yield f"{name}{columns}{format_rdata(rrtype, rdata)}\n"
    for owner, ttl, target in aliases:
        yield f"{ALIAS_PREFIX}{owner_text(owner, apex)}\t{ttl}\tIN\tALIAS\t{target}\n"


@lru_cache  # A zone has few combinations.
def _middle_columns(ttl: int, rrtype: int) -> str:
    return f"\t{ttl}\tIN\t{type_name(rrtype)}\t"


def _types_in_order(node: Node) -> list[int]:
    types = sorted(node)
    if any(rrtype & ANNOTATION for rrtype in types):
        types = sorted({annotated_type(rrtype) for rrtype in types})
    if SOA in types:
        types.remove(SOA)
        types.insert(0, SOA)
    return types


def _annotated_lines(name: str, node: Node, rrtype: int) -> Iterator[str]:
    """Yield the lines of an RRset that has an annotation."""
    annotation = read_annotation(node, rrtype)
    type_text = type_name(rrtype)
    start = name + _middle_columns(annotation.ttl, rrtype)
    served = node[rrtype].rdatas if rrtype in node else ()
    lines = {record_id(rdata): start + format_rdata(rrtype, rdata) for rdata in served}
    for rdata in annotation.disabled:
        lines[record_id(rdata)] = f"{DISABLED_MARKER} {start}{format_rdata(rrtype, rdata)}"
    # A comment that was imported from a record's line goes back there, and the others take the free lines.
    taken = {stored.record_id for stored in annotation.comments}
    free_lines = (key for key in lines if key not in taken)
    endings: dict[bytes, str] = {}
    remaining = []
    for stored in annotation.comments:
        text = comment_to_text(stored.comment)
        key = stored.record_id if stored.record_id in lines else next(free_lines, None)
        if key is None or key in endings:
            remaining.append(text)
        else:
            endings[key] = " " + text
    for key, line in lines.items():
        yield line + endings.get(key, "") + "\n"
    for text in remaining:
        yield f"{COMMENT_MARKER} {name}\t{type_text} {text}\n"


def owner_text(owner: bytes, apex: bytes) -> str:
    """Format an owner name relative to its zone, or as `@` for the apex."""
    relative = relative_to(owner, apex)
    if not relative:
        return "@"
    return name_to_text(relative + b"\0").removesuffix(".")


def record_text(record: ZoneRecord) -> str:
    """Format a record as dig does, but with spaces instead of tabs."""
    owner, rrtype, ttl, rdata = record
    return f"{name_to_text(owner)} {ttl} IN {type_name(rrtype)} {format_rdata(rrtype, rdata)}"
