"""Recognizes the formats other than zone files, including those that Aspen can't read.

Some texts fit two formats: `192.0.2.1 ns ns1` is a line of a hosts file, and also an NS record. Such a text
is a zone file, so the result of `recognize` counts only for a text that the zone file parser rejects.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from aspen.base.decoding import NotText, TextDecoder
from aspen.base.limits import FORMAT_DETECTION_BYTES, ZONE_TTL_DEFAULT_S
from aspen.dns.formats import hosts, route53_json, table, tinydns
from aspen.dns.formats.rows import Format, Item
from aspen.dns.formats.zone_reader import ZoneFileReader
from aspen.dns.wire.name import ROOT
from aspen.errors import MasterFileError, Message

_ZONE_FILE_START: Final = re.compile(rb"(?:\s*+;.*+)*+\s*+(?:\$[A-Z]|[\w@.-]++[ \t][\w \t]*\bSOA\s)")
_DIRECTIVE: Final = re.compile(r"^\$(?:ORIGIN|TTL|GENERATE|INCLUDE)", re.IGNORECASE | re.MULTILINE)
_JSON_START: Final = re.compile(r'\s*(?:\{|\[\s*[\[\]{"])')
_COMMENT_STARTS: Final = ("#", ";", "//", "/*", "* ", "*/", "!")
_TYPE: Final = "(?:A|AAAA|CAA|CNAME|MX|NS|PTR|SOA|SRV|TXT)"
_USE_SUPPORTED: Final = "use a zone file, a hosts file, CSV with a header, or Route 53's JSON"
_ADD_HEADER: Final = (
    "separate the cells with commas or tabs, and name them in a first line such as `type,name,value`"
)
_UNSUPPORTED: Final = (
    (
        r"server:\s|local-(?:data|zone|data-ptr):",
        "a configuration of Unbound or NSD",
        "use the records between the quotes of its local-data lines, or the zone files that it names",
    ),
    (
        r'(?:options|logging)\s*\{|(?:zone|view|acl|key|include)\s+(?:"|[\w.-]+\s*\{)',
        "BIND's named.conf",
        "import the zone files that it names, or migrate the whole server",
    ),
    (r"ResourceRecordSets:|RESOURCERECORDSETS\t", "a Route 53 listing as YAML or text", "export it as JSON"),
    (r"---\n|\? |(?:- )?[\w'\"*.@-]+:\s", "YAML, such as an octoDNS zone", _USE_SUPPORTED),
    (r"\[dns\]", "Pi-hole's pihole.toml", "use its hosts/custom.list and dnsmasq.conf"),
    (r'(?:resource|provider) "|terraform \{', "a Terraform configuration", _USE_SUPPORTED),
    (r"D\(|var \w+ *= *New", "a DNSControl configuration", _USE_SUPPORTED),
    (r"```", "Markdown", "remove the lines of backticks around the text"),
    (r"<[?!a-zA-Z]", "XML or HTML", _USE_SUPPORTED),
    (
        r"\[Adblock|\|\||(?:[\w-]+\.[\w.-]+\n){3}",
        "a block list or another list of bare names",
        "a zone needs an address for each name",
    ),
    (
        rf'{_TYPE}[ \t]+(?!(?:{_TYPE}|IN|\d+)\s)\S+[ \t]+\S|(?:[^\s,;]*[,;] ?){{0,4}}"?{_TYPE}"?[,;]',
        "a table without a header",
        _ADD_HEADER,
    ),
    (
        r"(?:[^\s,;]+[,;] ?)?[\d.]{7,15}[,;]|[^\s,;]+[,;] ?[\d.]{7,15}\n",
        "a table without a header",
        "name the columns in a first line such as `name,address`",
    ),
    (
        r"(?i:(?:type|name|host) +(?:type|name|host|ttl) )|[^\s,;]+(?:[,;] ?[^\s,;]+){2}",
        "a table with an unknown header",
        _ADD_HEADER,
    ),
)
"""For each format: a pattern for its start without comments and indentation, its name, and advice."""


def starts_like_zone_file(data_untrusted: bytes) -> bool:
    """Return True if the first entry is a directive or an SOA record, which rules out all other formats."""
    return _ZONE_FILE_START.match(data_untrusted, 0, FORMAT_DETECTION_BYTES) is not None


def starts_like_table(text: str) -> bool:
    """Return True if a header that no zone file could have precedes all directives, which are then cells."""
    start = _DIRECTIVE.split(text, maxsplit=1)[0]
    header = table.find_header(start)
    if header is None:
        return False
    errors: list[MasterFileError] = []
    reader = ZoneFileReader(ROOT, ZONE_TTL_DEFAULT_S, errors.append)
    reader.aliases = []
    lines = start.encode(errors="replace").splitlines(keepends=True)[: header.line]
    has_records = bool(list(reader.feed(b"".join(lines))))
    return not has_records and any(error.line == header.line for error in errors)


def recognize(data_untrusted: bytes) -> Format | None:
    """Return the format that the start of a file resembles. If it is unsupported, its reader says so."""
    try:
        text = TextDecoder(keep_bytes=True).decode(data_untrusted[:FORMAT_DETECTION_BYTES])
    except NotText:
        return None  # The zone file parser reports this.
    if starts_like_zone_file(data_untrusted):
        return None
    if _DIRECTIVE.search(text):
        return _recognize_table(text) if starts_like_table(text) else None
    stripped = [line.strip() for line in text.split("\n")]
    lines = [line for line in stripped if line and not line.startswith(_COMMENT_STARTS)]
    if not lines:  # With semicolons and an empty first column, a table looks like comments.
        return _recognize_table(text)
    first_line = stripped.index(lines[0]) + 1
    content = "\n".join(lines) + "\n"
    if _JSON_START.match(content):
        if route53_json.has_record_sets(text):
            return Format("Route 53's JSON", route53_json.read)
        return _unsupported(first_line, "JSON without Route 53's record sets", _USE_SUPPORTED)
    if hosts.is_hosts_line(lines[0]):
        return Format("a hosts file", hosts.read)
    if hosts.is_dnsmasq(lines):
        return Format("a dnsmasq configuration", hosts.read)
    return _recognize_table(text) or _recognize_unsupported(first_line, content)


def _recognize_table(text: str) -> Format | None:
    return None if table.find_header(text) is None else Format("CSV", table.read)


def _recognize_unsupported(line: int, content: str) -> Format | None:
    for pattern, name, advice in _UNSUPPORTED:
        if re.match(pattern, content):
            return _unsupported(line, name, advice)
    return _refusing(line, "tinydns data", tinydns.REFUSAL) if tinydns.is_data_line(content) else None


def _unsupported(line: int, name: str, advice: str) -> Format:
    return _refusing(line, name, f"this looks like {name}, which Aspen can't read: {advice}")


def _refusing(line: int, name: str, reason: str | Message) -> Format:
    def read(_text: str, _zone: str) -> Iterator[Item]:
        yield MasterFileError(line, reason)

    return Format(name, read)
