"""Parses domain names and records as users type them on the command line.

Input is interpreted leniently: a URL stands for its host, a network for its reverse zone, and a name without
a trailing dot may be relative. Each such interpretation is reported on standard error.

Non-ASCII labels are converted to A-labels (IDNA 2008 with the UTS 46 mapping). A name that contains an escape
such as `\\252` is not converted.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

import typer

from aspen.cli.durations import duration
from aspen.errors import InputError

if TYPE_CHECKING:
    from ipaddress import IPv4Network, IPv6Network

ROUTE_53_STAR: Final = r"\052"
"""Route 53 writes `*` as this escape, in octal. In a standard zone file, escapes are decimal (RFC 1035 §5.1),
so the same escape means ASCII 52, the character `4`."""
_IDNA_DOTS: Final = re.compile("[.\u3002\uff0e\uff61]")
"""The label separators of IDNA: the ASCII, ideographic, fullwidth and halfwidth full stops."""
_UNESCAPED_DOT: Final = re.compile(r"(?<!\\)(?:\\\\)*\.")
"""A dot that isn't escaped."""
_TTL: Final = re.compile(r"\d+(?:[wdhms]\d*)*", re.IGNORECASE | re.ASCII)
"""A TTL in seconds or with units, such as `300` or `1h30m`."""
_TTL_MAX_S: Final = 2**32 - 1
_LISTED_ZONES: Final = 8
"""If a network needs more reverse zones than this, only the first and the last are named."""
_WORD: Final = re.compile(r'"(?:[^"\\]|\\.)*"|\S+')
"""A field of record data: a quoted string, or a run of non-space characters."""
_NAME_FIELDS: Final[Mapping[str, tuple[int, ...]]] = {
    **dict.fromkeys(("ALIAS", "CNAME", "DNAME", "NS", "PTR"), (0,)),
    **dict.fromkeys(("AFSDB", "HTTPS", "KX", "LP", "MX", "RT", "SVCB"), (1,)),
    **dict.fromkeys(("RP", "SOA"), (0, 1)),
    "SRV": (3,),
    "NAPTR": (5,),
}
"""Maps a record type to the indexes of the RDATA fields that are domain names."""
_TYPES_WITH_MAILBOX: Final = ("RP", "SOA")
_URL: Final = re.compile(r"[a-z][a-z0-9+.-]*://([^/:?#]+)", re.IGNORECASE)
"""The start of a URL. Group 1 is the host."""
_ADDRESS: Final = re.compile(r"[\d.]+|[\da-f:.]*:[\da-f:.]*", re.IGNORECASE | re.ASCII)
"""Text that looks like an IPv4 or IPv6 address. It is validated later."""
_NETWORK: Final = re.compile(f"(?:{_ADDRESS.pattern})/\\d+", re.IGNORECASE | re.ASCII)
"""Text that looks like a network in CIDR notation."""
_INVALID_IN_NAME: Final = re.compile(r'[@:,;<>"]')
_INVALID_IN_ZONE_NAME: Final = re.compile(r'[\s@,;:"()<>*]|(?<!\d)/|/(?!\d)|^[\d.]+$')
"""Matches a character that is invalid in a zone name, or a name of only digits and dots. A slash is allowed
between digits (RFC 2317)."""


def ascii_name(text: str) -> str:
    """Convert an internationalized name to A-labels. Raises `InputError` if it is invalid."""
    if text.isascii() or "\\" in text:
        return text
    import idna  # Rarely needed, so imported on demand.

    try:
        text.encode()  # Raises if the argument contained invalid UTF-8.
        labels = (
            label if label.isascii() else idna.encode(label, uts46=True).decode()
            for label in _IDNA_DOTS.split(text)
        )
        name = ".".join(labels)
    except idna.IDNAError as error:
        raise InputError(f"{text!r} is not a valid domain name: {error}") from None
    except UnicodeEncodeError:
        raise InputError(f"{text!r} is not UTF-8 text") from None
    print(f"{text} is written {name} in DNS", file=sys.stderr)
    return name


def ascii_data(rrtype: str, data: str) -> str:
    """Convert the names and email addresses in record data to ASCII domain names. Raises `InputError`."""
    for match in _find_names(rrtype, data):
        is_mailbox = rrtype.upper() in _TYPES_WITH_MAILBOX and re.search(r"[^\\]@", match[0])
        name = mailbox_argument(match[0]) if is_mailbox else ascii_name(match[0])
        data = data[: match.start()] + name + data[match.end() :]
    return data


def _find_names(rrtype: str, data: str) -> list[re.Match[str]]:
    """Find the domain names in record data, last first, so that replacing one does not shift the others."""
    if data.lstrip().startswith("\\#"):  # Generic record data (RFC 3597) is just hexadecimal digits.
        return []
    words = list(_WORD.finditer(data))
    indexes = _NAME_FIELDS.get(rrtype.upper(), ())
    return [words[index] for index in reversed(indexes) if index < len(words)]


class NameQualifier:
    """Qualifies names that lack a trailing dot, and reports each decision through `note`.

    A single label is relative to the zone. A name with several labels is ambiguous. It is taken as relative
    if the zone has that name or a wildcard that matches it, and as absolute otherwise. `exists` reports
    whether the zone has a name. URLs, lists and IP addresses raise `InputError`.
    """

    def __init__(self, zone: str, exists: Callable[[str], bool], note: Callable[[str], None]) -> None:
        self._zone = zone
        self._exists = exists
        self._note = note
        self._reported = set[str]()

    def qualify(self, name: str) -> str:
        dot_ends = [dot.end() for dot in _UNESCAPED_DOT.finditer(name)]
        has_trailing_dot = len(name) in dot_ends
        if name == "@" or name.startswith('"') or has_trailing_dot:
            return name
        if (bad_character := _INVALID_IN_NAME.search(name)) and "\\" not in name:
            raise InputError(f"{name!r} is not a domain name: it contains {bad_character[0]!r}")
        qualified = self.append_zone(name)
        if dot_ends:  # The name has several labels, so it may be absolute.
            wildcard = "*." + qualified[dot_ends[0] :]
            if not (self._exists(qualified) or self._exists(wildcard)):
                is_numeric = not name.strip("0123456789.")
                if is_numeric:
                    raise InputError(f"{name!r} is an IP address, but a host name is expected")
                qualified = name + "."
        if name not in self._reported:
            self._reported.add(name)
            self._note(f"{name} is read as {qualified}")
        return qualified

    def qualify_owner(self, name: str) -> str:
        """Qualify an owner name if it ends with the zone's name. Any other name is left relative."""
        ends_with_zone = f".{name}".lower().endswith(f".{self._zone.strip('.')}".lower())
        return self.qualify(name) if ends_with_zone else name

    def qualify_data(self, rrtype: str, data: str) -> str:
        """Qualify each domain name in record data."""
        for match in _find_names(rrtype, data):
            data = data[: match.start()] + self.qualify(match[0]) + data[match.end() :]
        return data

    def append_zone(self, name: str) -> str:
        return f"{name}.{self._zone.strip('.')}".rstrip(".") + "."


class ParsedRecord(NamedTuple):
    owner: str
    ttl: int | None
    type: str
    data: str


def parse_new_records(
    texts: Sequence[str], zone: str, note: Callable[[str], None]
) -> tuple[NameQualifier, list[ParsedRecord]]:
    """Parse records in zone file syntax for a new, empty zone. Raises `InputError`.

    Returns a `NameQualifier` and the records, with their names qualified. The qualifier treats the owner
    names of these records as the names that exist in the zone.
    """
    owners = set[str]()
    names = NameQualifier(zone, lambda name: name.lower() in owners, note)
    records = []
    for text in texts:
        optional_count, ttl = parse_ttl_and_class(text.split()[1:])
        field_count = optional_count + 3  # The owner, type and data are required.
        words = text.split(maxsplit=field_count - 1)
        if len(words) != field_count:
            raise InputError(f"expected a record of the form name [TTL] [IN] type data, not {text!r}")
        owner, *_, rrtype, data = words
        owner = names.qualify_owner(ascii_name(owner))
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


def name_argument(text: str) -> str:
    """Parse a domain name argument. Reject an empty one, which often comes from an unset shell variable."""
    name = text.strip()
    if not name:
        raise typer.BadParameter("the name is empty: use '.' for the root or '@' for the zone apex")
    name = name.removeprefix("@.") or name  # `@.example.com` means the apex of that zone.
    if name.startswith(ROUTE_53_STAR):
        name = name.replace(ROUTE_53_STAR, "*", 1)
    if name != text:
        print(f"{text!r} is read as {name}", file=sys.stderr)
    try:
        return ascii_name(name)
    except InputError as error:
        raise typer.BadParameter(str(error)) from None


def mailbox_argument(text: str) -> str:
    """Convert an email address to the domain name form used in SOA records (RFC 1035 §8)."""
    user, separator, host = text.strip().rpartition("@")
    if not separator:
        return name_argument(text)
    if not (user and host):
        raise typer.BadParameter(f"{text!r} is not an email address")
    escaped_user = re.sub(r"(?<!\\)\.", r"\.", user)  # The local part must remain a single label.
    return f"{escaped_user}.{zone_argument(host).rstrip('.')}."


def reverse_name(text: str) -> str:
    """Convert an IP address to its reverse lookup name. Return any other text unchanged."""
    if not _ADDRESS.fullmatch(text):
        return text
    import ipaddress

    try:
        name = ipaddress.ip_address(text).reverse_pointer
    except ValueError:
        return text
    print(f"{text} is read as {name}", file=sys.stderr)
    return name


def zone_argument(text: str) -> str:
    """Parse a zone name. A network stands for its reverse zone, and a URL for its host.

    Text that ends with a dot or contains a backslash is always treated as a domain name.
    """
    if text.endswith(".") or "\\" in text:
        return name_argument(text)
    name = text.strip()
    if url := _URL.match(name):
        name = url[1]
    elif _NETWORK.fullmatch(name):
        name = _reverse_zone(name)
    if bad_character := _INVALID_IN_ZONE_NAME.search(name):
        raise typer.BadParameter(f"{text!r} is not a domain name: it contains {bad_character[0]!r}")
    if name != text.strip():
        print(f"{text} is read as {name}", file=sys.stderr)
        return name
    return name_argument(text)


def rule_argument(text: str) -> str:
    """Convert the name in an --only rule, such as `www.example.com A,AAAA`, to ASCII."""
    return " ".join(map(ascii_name, text.split()))


def resource_argument(text: str) -> str:
    """Parse a resource in a token's permissions, applying `zone_argument` to a zone name."""
    kind, _, name = text.partition(":")
    if kind == "keys" and name.endswith("*"):
        raise typer.BadParameter(
            f"keys:PREFIX already matches all keys with that prefix: remove the * from {text!r}"
        )
    return f"zone:{zone_argument(name)}" if kind == "zone" and name not in ("", "*") else text


def _reverse_zone(text: str) -> str:
    import ipaddress  # Rarely needed, so imported on demand.

    try:
        network = ipaddress.ip_network(text)
    except ValueError as error:
        raise typer.BadParameter(str(error)) from None
    extra_bits = -network.prefixlen % _bits_per_label(network)
    if not extra_bits:
        return _reverse_zone_name(network)
    if network.version == 4 and network.prefixlen > 24:
        whole = network.supernet(new_prefix=24)
        raise typer.BadParameter(
            f"{text} is smaller than a /24, so it has no reverse zone of its own. In a private network, use "
            f"{whole}. Otherwise, use the name of the zone that your provider delegates (RFC 2317)."
        )
    subnets: Sequence[IPv4Network | IPv6Network] = list(network.subnets(prefixlen_diff=extra_bits))
    zones = [f"{subnet} ({_reverse_zone_name(subnet)})" for subnet in subnets]
    listed = ", ".join(zones) if len(zones) <= _LISTED_ZONES else f"from {zones[0]} to {zones[-1]}"
    raise typer.BadParameter(
        f"{text} spans {len(zones)} reverse zones, one for each /{subnets[0].prefixlen}. "
        f"Run the command for each of them: {listed}"
    )


def _bits_per_label(network: IPv4Network | IPv6Network) -> int:
    """Return how much of an address one label of a reverse name covers: an octet or a nibble."""
    return 8 if network.version == 4 else 4


def _reverse_zone_name(network: IPv4Network | IPv6Network) -> str:
    """Return the reverse zone of a network whose prefix ends at a label boundary."""
    labels = network.network_address.reverse_pointer.split(".")
    host_label_count = (network.max_prefixlen - network.prefixlen) // _bits_per_label(network)
    return ".".join(labels[host_label_count:])
