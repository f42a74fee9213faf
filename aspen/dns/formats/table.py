"""Reads CSV with a header, as spreadsheets save it. The header also shows which delimiter the file uses."""

from __future__ import annotations

import csv
import re
from collections.abc import Generator, Iterator
from itertools import islice
from typing import Final, NamedTuple

from aspen.base.limits import ZONE_FILE_ENTRY_BYTES
from aspen.dns.formats import cloudflare, hosts
from aspen.dns.formats.rows import Item, Notice, Row, absolute, address_type, numbered_lines
from aspen.dns.text.reverse import is_reverse
from aspen.dns.text.tokens import parse_ttl
from aspen.errors import InputError, MasterFileError

# The header of a table must be among this many first lines, and be no longer than this.
_TABLE_HEADER_LINES: Final = 30
_TABLE_HEADER_BYTES: Final = 2_048

_DELIMITERS: Final = ",;\t|"
_HEADINGS: Final = {
    "name": (
        "fqdn",
        "hostname",
        "dnsname",
        "name",
        "host",
        "subdomain",
        "record",
        "owner",
        "domain",
        "domainname",
    ),
    "zone": ("zone", "zonename", "domain", "domainname"),
    "type": ("type", "rrtype", "rtype"),
    "ttl": ("ttl", "ttlseconds", "timetolive"),
    "priority": ("priority", "prio", "preference", "pref", "mxpriority", "mxpref"),
    "weight": ("weight",),
    "port": ("port",),
    "comment": ("comment", "comments", "note", "notes", "description", "remark"),
    "disabled": ("disabled",),
    "enabled": ("enabled", "active", "status"),
    "proxied": ("proxied", "proxystatus", "proxy"),
}
"""The headings of each field. If a table has several of them, the earliest in this list is used."""
_DATA_HEADING: Final = re.compile(
    r"values?|r?data|content|target|answer|pointsto|destination|cname|address|ip(?:v[46])?(?:addr|address)?"
)
"""A table may have several columns of data, such as one for IPv4 and one for IPv6."""
_NUMBER_FIELDS: Final = {
    **dict.fromkeys(("MX", "KX", "HTTPS", "SVCB"), ("priority",)),
    "SRV": ("priority", "weight", "port"),
    "URI": ("priority", "weight"),
}
"""The numbers at the start of a type's data, which may have their own columns."""
_TEXT_TYPES: Final = ("TXT", "SPF")
_NO_VALUE: Final = frozenset({"", "-", "n/a", "na", "null", "none"})
_YES: Final = frozenset({"true", "t", "yes", "y", "1", "on", "x"})
_NO: Final = frozenset({"false", "f", "no", "n", "0", "off"})
_STATES: Final = {
    "enabled": {"enabled": True, "active": True, "disabled": False, "inactive": False},
    "disabled": {"disabled": True, "enabled": False},
    "proxied": {"proxied": True, "dns only": False},
}
_DURATION: Final = re.compile(r"(\d+) ?(sec|second|min|minute|hr|hour|day|week)s?")
_ZERO_DECIMALS: Final = re.compile(r"[.,]00?\Z")
"""Matches the end of `300.0`. Three zeros could be a group of thousands instead."""


class Header(NamedTuple):
    line: int
    delimiter: str
    headings: list[str]
    columns: dict[str, int]
    """The position of each field that the table has."""
    data_columns: list[int]


def find_header(text: str) -> Header | None:
    """Find the line that has headings for at least the name and the data."""
    for number, line in islice(numbered_lines(text), _TABLE_HEADER_LINES):
        if len(line) > _TABLE_HEADER_BYTES or line.startswith("; "):
            continue
        for delimiter in _DELIMITERS:
            cells = next(csv.reader([line], delimiter=delimiter, skipinitialspace=True))
            keys = [_heading_key(cell) for cell in cells]
            columns = _find_columns(keys)
            data_columns = [column for column, key in enumerate(keys) if _DATA_HEADING.fullmatch(key)]
            if "name" in columns and data_columns:
                return Header(number, delimiter, [cell.strip() for cell in cells], columns, data_columns)
    return None


def _heading_key(heading: str) -> str:
    """Simplify a heading such as `Record type`, `TTL (seconds)` or `Value/Route traffic to`."""
    first_choice = heading.lower().partition("/")[0]
    key = re.sub(r"\((?:s|sec|seconds|optional|required)\)|[\W_]", "", first_choice)
    return key.removeprefix("record") or key


def _find_columns(keys: list[str]) -> dict[str, int]:
    columns: dict[str, int] = {}
    for field, headings in _HEADINGS.items():
        for heading in headings:
            if heading in keys and keys.index(heading) not in columns.values():
                columns.setdefault(field, keys.index(heading))
    return columns


def read(text: str, zone: str) -> Iterator[Item]:
    header = find_header(text)
    if header is None:  # It was recognized before the encoding of the whole file was known.
        raise MasterFileError(0, "the table's header is not valid text: save the file as UTF-8")
    for number, line in islice(numbered_lines(text), header.line - 1):
        title = line.strip(f'{_DELIMITERS}" \n')
        if title and not title.lower().startswith(("sep=", "#")):
            yield Notice(number, "the lines above the header were skipped", title)
    has_full_names = yield from _has_full_names(text, header, zone)
    for number, cells in _split_rows(text, header):
        yield None
        try:
            if cells:
                yield from _TableRow(number, cells, header).read(zone, has_full_names)
        except InputError as error:
            yield MasterFileError(number, error.message)


def _split_rows(text: str, header: Header) -> Iterator[tuple[int, list[str]]]:
    """Yield the first line and the cells of each row. A row that isn't meant as a record has no cells."""
    row_line = header.line + 1
    row_bytes = 0

    def lines() -> Iterator[str]:
        nonlocal row_bytes
        for _, line in islice(numbered_lines(text), header.line, None):
            is_comment = not row_bytes and line.startswith("# ")
            row_bytes += len(line)
            if row_bytes > ZONE_FILE_ENTRY_BYTES:
                raise MasterFileError(row_line, f"a row is longer than {ZONE_FILE_ENTRY_BYTES} bytes")
            yield "\n" if is_comment else line.rstrip(" \n") + "\n"

    reader = csv.reader(lines(), delimiter=header.delimiter, skipinitialspace=True, strict=True)
    try:
        for row in reader:
            cells = [cell.strip() for cell in row]
            padding = [""] * (len(header.headings) - len(cells))
            yield row_line, cells + padding if any(cells) and cells != header.headings else []
            row_line = header.line + reader.line_num + 1
            row_bytes = 0
    except csv.Error as error:
        reason = f"the row is not valid CSV ({error}): quote a cell as a whole, and double the quotes in it"
        raise MasterFileError(row_line, reason) from None


def _has_full_names(text: str, header: Header, zone: str) -> Generator[None, None, bool]:
    """Return True if the table writes names in full, so that `example.net` in it is outside the zone."""
    has_full_name = False
    for _, cells in _split_rows(text, header):
        yield None
        name = cells[header.columns["name"]] if cells else ""
        if name and _ends_with_zone(name, zone):
            has_full_name = True
        elif name and "." not in name:
            return False
    return has_full_name


def _ends_with_zone(name: str, zone: str) -> bool:
    return f".{absolute(name)}".lower().endswith(f".{zone}".lower())


class _TableRow:
    """Interprets the cells of one row. Its methods raise `InputError`."""

    def __init__(self, line: int, cells: list[str], header: Header) -> None:
        self._line = line
        self._cells = cells
        self._header = header
        self._notices: list[Notice] = []

    def read(self, zone: str, has_full_names: bool) -> Iterator[Item]:
        rrtype = self._cell("type").upper().removesuffix(" RECORD")
        self._check_other_cells(rrtype)
        needs_ptr = not rrtype and is_reverse(zone)
        if not (needs_ptr or self._cell("name") or "type" in self._header.columns):
            # In a list of hosts, this is an unused address.
            yield Notice(self._line, "rows without a name were skipped (the apex is @)", f"line {self._line}")
            return
        name = self._host_name() if needs_ptr else self._name(zone, has_full_names)
        ttl = self._ttl()
        is_disabled = self._flag("disabled") is True or self._flag("enabled") is False
        if self._flag("proxied"):
            self._note("records that Cloudflare proxied will now be served without the proxy", name)
        for value in self._values(rrtype):
            data = self._with_numbers(rrtype, value)
            row = Row(
                self._line, name, rrtype or address_type(value), data, ttl, self._cell("comment"), is_disabled
            )
            yield hosts.reverse_row(row, zone) if needs_ptr else row
        yield from self._notices

    def _note(self, reason: str, subject: str) -> None:
        self._notices.append(Notice(self._line, reason, subject))

    def _cell(self, field: str) -> str:
        column = self._header.columns.get(field)
        return "" if column is None else self._cells[column]

    def _setting(self, field: str) -> str:
        """Return the text of a number or a flag, which is empty if the cell has only a placeholder."""
        text = self._cell(field).lower()
        return "" if text in _NO_VALUE else _ZERO_DECIMALS.sub("", text)

    def _check_other_cells(self, rrtype: str) -> None:
        header = self._header
        surplus = self._cells[len(header.headings) :]
        # A delimiter in an unquoted text moves the rest of the text into the following columns.
        may_have_spilled = rrtype in _TEXT_TYPES and any(self._cells[header.data_columns[0] + 1 :])
        if any(surplus) or (surplus and may_have_spilled):
            raise InputError(
                f"the row has more cells than the header: quote any cell that contains {header.delimiter!r}"
            )
        used = {*header.columns.values(), *header.data_columns}
        for column, heading in enumerate(header.headings):
            if column not in used and self._cells[column]:
                self._note("some columns were ignored", heading or f"column {column + 1}")

    def _host_name(self) -> str:
        """Return the name for a PTR record. Only the table's own zone column can complete it."""
        name = self._cell("name")
        domain = self._cell("zone")
        if not name or not domain or name.endswith(".") or _ends_with_zone(name, absolute(domain)):
            return name
        return absolute(domain if name == "@" else f"{name}.{domain}")

    def _name(self, zone: str, has_full_names: bool) -> str:
        name = self._cell("name")
        origin = absolute(self._cell("zone") or zone)
        if not name:
            self._note("rows without a name were read as the zone's apex", f"line {self._line}")
        if name in ("", "@"):
            return origin
        if name.endswith(".") or _ends_with_zone(name, origin):
            return absolute(name)
        if origin.lower() != zone:
            return f"{name}.{origin}"
        last_label = name.rpartition(".")[2]
        may_be_full_name = "." in name and last_label[0].isalpha()
        if may_be_full_name and has_full_names:
            return absolute(name)
        if may_be_full_name or name.lower() in _NO_VALUE:
            self._note("some names were read as relative to the zone", f"{name}.{zone}")
        return name

    def _ttl(self) -> int | None:
        text = self._setting("ttl")
        if "proxied" in self._header.columns and text in ("auto", str(cloudflare.AUTOMATIC_TTL)):
            self._note(cloudflare.AUTOMATIC_TTL_WARNING, self._cell("name"))
            return cloudflare.SERVED_TTL
        if text in ("", "auto", "automatic", "default"):
            return None
        duration = _DURATION.fullmatch(text)
        return parse_ttl(duration[1] + duration[2][0] if duration else text)

    def _flag(self, field: str) -> bool | None:
        text = self._setting(field)
        if text in _YES or text in _NO:
            return text in _YES
        if text and text not in _STATES[field]:
            heading = self._header.headings[self._header.columns[field]]
            raise InputError(f"the column {heading!r} has {text!r}, but true or false is expected")
        return _STATES[field].get(text)

    def _values(self, rrtype: str) -> list[str]:
        """Return the data of each record. A cell may list several on separate lines."""
        cells = [self._cells[column] for column in self._header.data_columns if self._cells[column]]
        values = [line.strip() for cell in cells for line in cell.split("\n") if line.strip()]
        if not values:
            raise InputError("the row has no value")
        if rrtype and len(cells) > 1:
            raise InputError("the row has values in several columns, but only one type")
        if rrtype in _TEXT_TYPES and len(values) > 1:
            raise InputError("the text has a line break: remove it, or give each record its own row")
        if not rrtype and any(":" not in value and not value[0].isdigit() for value in values):
            raise InputError("the row needs a type, because its value is not an IP address")
        return values

    def _with_numbers(self, rrtype: str, value: str) -> str:
        """Put the numbers that have their own columns in front of a value, unless it has them already."""
        fields = _NUMBER_FIELDS.get(rrtype, ())
        for field in _NUMBER_FIELDS["SRV"]:
            if field not in fields and self._setting(field) not in ("", "0"):
                self._note(f"the {field} was ignored where the type has none", self._cell("name"))
        stated = [word for word in value.split()[: len(fields)] if word.isdigit()]
        missing = fields[: len(fields) - len(stated)]
        for field, number in zip(fields[len(missing) :], stated, strict=True):
            if self._setting(field) not in ("", "0", number):
                raise InputError(f"the {field} is {self._setting(field)}, but the value has {number}")
        for field in missing:
            if not self._setting(field):
                raise InputError(f"the {rrtype} record has no {field}")
        return " ".join([*map(self._setting, missing), value])
