"""Parses domain names and records as users type them on the command line.

The rules for names are in `aspen.dns.text.lenient`, which the dashboard shares. This module reports each of
their interpretations on standard error, and turns their errors into usage errors.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, NamedTuple

import typer

from aspen.cli.durations import duration
from aspen.dns.text import lenient
from aspen.dns.text.lenient import NameQualifier as NameQualifier
from aspen.dns.zones.variant_name import check_view_name, split_view
from aspen.errors import ClientError, InputError

_TTL: Final = re.compile(r"\d+(?:[wdhms]\d*)*", re.IGNORECASE | re.ASCII)
"""A TTL in seconds or with units, such as `300` or `1h30m`."""
_TTL_MAX_S: Final = 2**32 - 1


def _note(text: str) -> None:
    print(text, file=sys.stderr)


def _read_argument[T](rule: Callable[[str, lenient.Note], T], text: str) -> T:
    try:
        return rule(text, _note)
    except InputError as error:
        raise typer.BadParameter(str(error)) from None


def with_view(name: str, view: str) -> str:
    """Append `..VIEW` to a zone or record name, unless `view` is empty."""
    return f"{name.removesuffix('.')}..{view}" if view else name


def _split_view(text: str) -> tuple[str, str]:
    """Split off a valid view. Otherwise the text is a name with an empty label, which the node rejects."""
    try:
        return split_view(text)
    except InputError:
        return text, ""


def _keeping_view(rule: Callable[[str, lenient.Note], str], text: str, note: lenient.Note) -> str:
    """Apply a rule to the name in `NAME[..VIEW]`."""
    name, view = _split_view(text.strip())
    return with_view(rule(name, note), view) if view else rule(text, note)


def view_argument(text: str) -> str:
    """Parse the name of a view."""
    return _read_argument(lambda name, _: check_view_name(name), text)


def owner_argument(text: str) -> str:
    """Parse the name of a record, which may end with `..VIEW`."""
    return _read_argument(partial(_keeping_view, lenient.domain_name), text)


def name_argument(text: str) -> str:
    """Parse a domain name argument."""
    return _read_argument(lenient.domain_name, text)


def mailbox_argument(text: str) -> str:
    """Parse the contact of an SOA record, which may be an email address."""
    return _read_argument(lenient.mailbox_name, text)


def zone_argument(text: str) -> str:
    """Parse a zone name, or `ZONE..VIEW`. A network stands for its reverse zone, and a URL for its host."""
    return _read_argument(partial(_keeping_view, lenient.zone_name), text)


def domains_argument(text: str) -> list[str]:
    """Like `zone_argument`, but accept a network that has several reverse zones."""
    return _read_argument(lenient.zone_names, text) if lenient.is_network(text) else [zone_argument(text)]


def zones_argument(text: str) -> list[str]:
    """Parse the name of a new zone, or a network that has one or more reverse zones."""
    _, view = _split_view(text)
    if view:  # Scripts expect the same failure as for any other name that the node rejects.
        reason = (
            f"{text!r} has an empty label. If it names a variant, create that by its first change, such as "
            f"`aspen record set NAME..{view} TYPE DATA` or `aspen zone import {text} FILE`"
        )
        raise ClientError(422, "rule_broken", reason)
    return _read_argument(lenient.zone_names, text)


def reverse_name(text: str) -> str:
    """Convert an IP address to its reverse lookup name. Return any other text unchanged."""
    return lenient.address_as_name(text, _note)


def ascii_data(rrtype: str, data: str) -> str:
    """Convert the names and email addresses in record data to ASCII domain names. Raises `InputError`."""
    return lenient.ascii_data(rrtype, data, _note)


def rule_argument(text: str) -> str:
    """Convert the name in an --only rule, such as `www.example.com A,AAAA`, to ASCII."""
    return " ".join(lenient.ascii_name(word, _note) for word in text.split())


def resource_argument(text: str) -> str:
    """Parse a resource in a token's permissions, applying `zone_argument` to a zone name."""
    kind, _, name = text.partition(":")
    if kind == "keys" and name.endswith("*"):
        raise typer.BadParameter(
            f"keys:PREFIX already matches all keys with that prefix: remove the * from {text!r}"
        )
    names_zone = kind in ("zone", "zone-only") and name not in ("", "*")
    return f"{kind}:{zone_argument(name)}" if names_zone else text


class ParsedRecord(NamedTuple):
    owner: str
    ttl: int | None
    type: str
    data: str


def without_trivial_notes(note: Callable[[str], None]) -> Callable[[str], None]:
    """On a terminal, omit the notes of a `NameQualifier` about names that only gained their final dot."""

    def note_unless_trivial(text: str) -> None:
        name, *_, qualified = text.split()
        if qualified != f"{name}." or not sys.stdout.isatty():
            note(text)

    return note_unless_trivial


def parse_new_records(
    texts: Sequence[str], zone: str, note: Callable[[str], None]
) -> tuple[NameQualifier, list[ParsedRecord]]:
    """Parse records in zone file syntax for a new, empty zone. Raises `InputError`.

    Returns a `NameQualifier` and the records, with their names qualified. The qualifier treats the owner
    names of these records as the names that exist in the zone.
    """
    owners = set[str]()
    names = NameQualifier(zone, lambda name: name.lower() in owners, without_trivial_notes(note))
    records = []
    for text in texts:
        optional_count, ttl = parse_ttl_and_class(text.split()[1:])
        field_count = optional_count + 3  # The owner, type and data are required.
        words = text.split(maxsplit=field_count - 1)
        if len(words) != field_count:
            raise InputError(f"expected a record of the form name [TTL] [IN] type data, not {text!r}")
        owner, *_, rrtype, data = words
        owner = names.qualify_owner(lenient.ascii_name(owner, _note), rrtype)
        records.append(ParsedRecord(owner, ttl, rrtype, ascii_data(rrtype, data)))
    for record in records:
        owners |= {record.owner.lower(), names.append_zone(record.owner).lower()}
    return names, [record._replace(data=names.qualify_data(record.type, record.data)) for record in records]


def parse_ttl_and_class(words: Sequence[str]) -> tuple[int, int | None]:
    """Parse the optional TTL and class that precede a record's type.

    Returns how many words they take up, and the TTL or None.
    """
    ttl = None
    count = 0
    for word in words:
        if ttl is None and _TTL.fullmatch(word):
            ttl = ttl_argument(word)
        elif word.upper() != "IN":
            break
        count += 1
    return count, ttl


def type_argument(text: str) -> str:
    """Normalize a record type: ANAME is another name for ALIAS."""
    return "ALIAS" if text.upper() == "ANAME" else text


def ttl_argument(text: str) -> int:
    """Parse a TTL, given in seconds or with units, as in `1h30m`."""
    parse = duration(maximum=_TTL_MAX_S, whole=True)
    return int(parse(text))
