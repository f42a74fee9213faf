"""Names and records as people type them. How they are read is printed.

Labels that aren't ASCII become A-labels (IDNA 2008, mapped by UTS 46). A name with an escape (`\\252`) stays
as it is.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple

import typer

from aspen.errors import InputError

ROUTE_53_STAR: Final = r"\052"
"""The octal escape of `*`. In DNS, escapes are decimal, and this is the digit 4 (RFC 1035 §5.1)."""
_DOTS: Final = re.compile("[.\u3002\uff0e\uff61]")
_DOT: Final = re.compile(r"(?<!\\)(?:\\\\)*\.")
"""A dot that isn't escaped."""
_TTL: Final = re.compile(r"\d+(?:[wdhms]\d*)*", re.IGNORECASE | re.ASCII)
_WORD: Final = re.compile(r'"(?:[^"\\]|\\.)*"|\S+')
_NAMES_AT: Final[Mapping[str, tuple[int, ...]]] = {
    **dict.fromkeys(("ALIAS", "CNAME", "DNAME", "NS", "PTR"), (0,)),
    **dict.fromkeys(("AFSDB", "HTTPS", "KX", "LP", "MX", "RT", "SVCB"), (1,)),
    **dict.fromkeys(("RP", "SOA"), (0, 1)),
    "SRV": (3,),
    "NAPTR": (5,),
}
"""Which fields of a type's data are names."""
_WITH_MAILBOX: Final = ("RP", "SOA")
_URL: Final = re.compile(r"[a-z][a-z0-9+.-]*://([^/:?#]+)", re.IGNORECASE)
_ADDRESS: Final = re.compile(r"[\d.]+|[\da-f:.]*:[\da-f:.]*", re.IGNORECASE | re.ASCII)
_NETWORK: Final = re.compile(f"(?:{_ADDRESS.pattern})/\\d+", re.IGNORECASE | re.ASCII)
_NOT_IN_NAMES: Final = re.compile(r'[@:,;<>"]')
_NOT_IN_ZONES: Final = re.compile(r'[\s@,;:"()<>*]|(?<!\d)/|/(?!\d)|^[\d.]+$')
"""A slash is between digits (RFC 2317)."""


def ascii_name(text: str) -> str:
    """The name in the form that DNS uses. Raises `InputError`."""
    if text.isascii() or "\\" in text:
        return text
    import idna  # only rare names need it

    try:
        text.encode()
        labels = (
            label if label.isascii() else idna.encode(label, uts46=True).decode()
            for label in _DOTS.split(text)
        )
        name = ".".join(labels)
    except idna.IDNAError as error:
        raise InputError(f"{text!r} can't be a name in DNS: {error}") from None
    except UnicodeEncodeError:
        raise InputError(f"{text!r} is not UTF-8 text") from None
    print(f"{text} is written {name} in DNS", file=sys.stderr)
    return name


def ascii_data(rrtype: str, data: str) -> str:
    """A record's data with its names in ASCII, and mail addresses as names. Raises `InputError`."""
    for found in _names(rrtype, data):
        is_mailbox = rrtype.upper() in _WITH_MAILBOX and re.search(r"[^\\]@", found[0])
        name = mailbox_argument(found[0]) if is_mailbox else ascii_name(found[0])
        data = data[: found.start()] + name + data[found.end() :]
    return data


def _names(rrtype: str, data: str) -> list[re.Match[str]]:
    """The names in a record's data, the last one first."""
    words = [] if data.lstrip().startswith("\\#") else list(_WORD.finditer(data))
    return [words[at] for at in reversed(_NAMES_AT.get(rrtype.upper(), ())) if at < len(words)]


class TypedNames:
    """Completes names without a final dot as people mean them, and calls `note` to say how.

    One label is below the zone. Several are below it if that name exists there; else they are a full name.
    Raises `InputError` for URLs, lists and addresses.
    """

    def __init__(self, zone: str, exists: Callable[[str], bool], note: Callable[[str], None]) -> None:
        self._zone = zone
        self._exists = exists
        self._note = note
        self._said = set[str]()

    def name(self, name: str) -> str:
        dots = [dot.end() for dot in _DOT.finditer(name)]
        if name == "@" or name.startswith('"') or len(name) in dots:
            return name
        if (wrong := _NOT_IN_NAMES.search(name)) and "\\" not in name:
            raise InputError(f"{name!r} is no domain name because of {wrong[0]!r}")
        full = self.below(name)
        if dots and not (self._exists(full) or self._exists("*" + full[dots[0] - 1 :])):
            if not name.strip("0123456789."):
                raise InputError(f"{name!r} is an address: write the name of a host that has it")
            full = name + "."
        if name not in self._said:
            self._said.add(name)
            self._note(f"{name} is read as {full}")
        return full

    def owner(self, name: str) -> str:
        """An owner is in the zone in any case."""
        in_full = f".{name}".lower().endswith(f".{self._zone.strip('.')}".lower())
        return self.name(name) if in_full else name

    def data(self, rrtype: str, data: str) -> str:
        """A record's data with its names completed."""
        for found in _names(rrtype, data):
            data = data[: found.start()] + self.name(found[0]) + data[found.end() :]
        return data

    def below(self, name: str) -> str:
        return f"{name}.{self._zone.strip('.')}".rstrip(".") + "."


class TypedRecord(NamedTuple):
    owner: str
    ttl: int | None
    type: str
    data: str


def new_records(
    texts: Sequence[str], zone: str, note: Callable[[str], None]
) -> tuple[TypedNames, list[TypedRecord]]:
    """Records of master files for a zone that has no others yet, and what completes further names. Raises
    `InputError`."""
    owners = set[str]()
    names = TypedNames(zone, lambda name: name.lower() in owners, note)
    records = []
    for text in texts:
        count, ttl = before_type(text.split()[1:])
        words = text.split(None, count + 2)
        if len(words) != count + 3:
            raise InputError(f"a record is written: name [TTL] [IN] type data, not {text!r}")
        owner, *_, rrtype, data = words
        records.append(TypedRecord(names.owner(ascii_name(owner)), ttl, rrtype, ascii_data(rrtype, data)))
    for each in records:
        owners |= {each.owner.lower(), names.below(each.owner).lower()}
    return names, [each._replace(data=names.data(each.type, each.data)) for each in records]


def before_type(words: Sequence[str]) -> tuple[int, int | None]:
    """How many words of a record come before its type, and the TTL, if it is one of them."""
    ttl, count = None, 0
    for word in words:
        if ttl is None and _TTL.fullmatch(word):
            ttl = ttl_argument(word)
        elif word.upper() != "IN":
            break
        count += 1
    return count, ttl


def type_argument(text: str) -> str:
    """A type by Aspen's name for it."""
    return "ALIAS" if text.upper() == "ANAME" else text


def ttl_argument(text: str) -> int:
    """Seconds, or a time like `1h30m`."""
    from aspen.dns.text.tokens import parse_ttl

    try:
        return parse_ttl(text)
    except InputError as error:
        raise typer.BadParameter(str(error)) from None


def name_argument(text: str) -> str:
    """As `ascii_name`, for arguments. An empty one may come from a shell variable that isn't set."""
    name = text.strip()
    if not name:
        raise typer.BadParameter("it is empty: write '.' for the root, '@' for the zone's own name")
    name = name.removeprefix("@.") or name
    if name.startswith(ROUTE_53_STAR):
        name = name.replace(ROUTE_53_STAR, "*", 1)
    if name != text:
        print(f"{text!r} is read as {name}", file=sys.stderr)
    try:
        return ascii_name(name)
    except InputError as error:
        raise typer.BadParameter(str(error)) from None


def mailbox_argument(text: str) -> str:
    """A mail address as the name that an SOA has for it (RFC 1035 §8)."""
    user, at, host = text.strip().rpartition("@")
    if not at:
        return name_argument(text)
    if not (user and host):
        raise typer.BadParameter(f"{text!r} is no mail address")
    return re.sub(r"(?<!\\)\.", r"\.", user) + f".{zone_argument(host).rstrip('.')}."


def reverse_name(text: str) -> str:
    """The name that has the PTR records of an address. Other names stay as they are."""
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
    """The name of a zone. A network stands for its reverse zone, a URL for its host. What ends with a dot or
    has a backslash is a name in any case."""
    if text.endswith(".") or "\\" in text:
        return name_argument(text)
    name = text.strip()
    if url := _URL.match(name):
        name = url[1]
    elif _NETWORK.fullmatch(name):
        name = _reverse_zone(name)
    if wrong := _NOT_IN_ZONES.search(name):
        raise typer.BadParameter(f"{text!r} is no domain name because of {wrong[0]!r}")
    if name != text.strip():
        print(f"{text} is read as {name}", file=sys.stderr)
        return name
    return name_argument(text)


def rule_argument(text: str) -> str:
    """`NAME TYPE,TYPE`."""
    return " ".join(map(ascii_name, text.split()))


def resource_argument(text: str) -> str:
    """What a token may reach, with the name of a zone as `zone_argument` reads it."""
    kind, _, name = text.partition(":")
    if kind == "keys" and name.endswith("*"):
        raise typer.BadParameter(
            f"keys:PREFIX is for all keys that begin with it: leave off the * of {text!r}"
        )
    return f"zone:{zone_argument(name)}" if kind == "zone" and name not in ("", "*") else text


def _reverse_zone(text: str) -> str:
    import ipaddress  # only rare names need it

    try:
        network = ipaddress.ip_network(text)
    except ValueError as error:
        raise typer.BadParameter(str(error)) from None
    bits = 8 if network.version == 4 else 4
    if network.prefixlen % bits:
        raise typer.BadParameter(
            f"{text} has no reverse zone of its own, as its prefix is no multiple of {bits}: "
            "name the zone that the provider delegates (RFC 2317)"
        )
    labels = network.network_address.reverse_pointer.split(".")
    return ".".join(labels[(network.max_prefixlen - network.prefixlen) // bits :])
