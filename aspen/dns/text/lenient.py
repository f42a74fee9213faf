"""Reads names, addresses and networks as people type them on the command line and in the dashboard.

A URL stands for its host, a network for its reverse zones, an address for its reverse name, and a name
without a trailing dot may be relative. Each such interpretation is reported through a `note` callback.

Non-ASCII labels are converted to A-labels (IDNA 2008 with the UTS 46 mapping). A name that contains an escape
such as `\\252` is not converted.

The dashboard uses these rules through `POST /v1/parse`. The command line calls them directly. All functions
raise `InputError` for invalid input.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Final

from aspen.errors import InputError

Note = Callable[[str], None]

ROUTE_53_STAR: Final = r"\052"
"""Route 53 writes `*` as this escape, in octal. In a standard zone file, escapes are decimal (RFC 1035 §5.1),
so the same escape means ASCII 52, the character `4`."""
_IDNA_DOTS: Final = re.compile("[.\u3002\uff0e\uff61]")
"""The label separators of IDNA: the ASCII, ideographic, fullwidth and halfwidth full stops."""
_UNESCAPED_DOT: Final = re.compile(r"(?<!\\)(?:\\\\)*\.")
"""A dot that isn't escaped."""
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
_ADDRESS: Final = re.compile(r"[\d.]+|[\da-f.]*:[\da-f:.]*", re.IGNORECASE | re.ASCII)
"""Text that looks like an IPv4 or IPv6 address. It is validated later."""
_NETWORK: Final = re.compile(f"(?:{_ADDRESS.pattern})/[\\d.]*\\d", re.IGNORECASE | re.ASCII)
"""Text that looks like a network, with a prefix length or a netmask."""
_PUBLIC_KEY: Final = re.compile(r"[13-9a-km-uw-z]{51}[yo]\.?", re.IGNORECASE | re.ASCII)
"""A pkarr key in z-base-32, whose last character holds a single bit."""
_INVALID_IN_NAME: Final = re.compile(r'[@:,;<>"]')
_INVALID_IN_ZONE_NAME: Final = re.compile(r'[\s@,;:"()<>*]|(?<!\d)/|/(?!\d)')
"""A character that is invalid in a zone name. A slash is allowed between digits (RFC 2317)."""
_LISTED_ZONES: Final = 8
"""If a network has more reverse zones than this, an error names only the first and the last."""

# Most commands need neither `idna` nor the module `reverse`, so they are imported on demand.


def ascii_name(text: str, note: Note) -> str:
    """Convert an internationalized name to A-labels."""
    if text.isascii() or "\\" in text:
        return text
    import idna

    try:
        text.encode()  # Raises if the text came from invalid UTF-8.
        labels = (
            label if label.isascii() else idna.encode(label, uts46=True).decode()
            for label in _IDNA_DOTS.split(text)
        )
        name = ".".join(labels)
    except idna.IDNAError as error:
        raise InputError(f"{text!r} is not a valid domain name: {error}") from None
    except UnicodeEncodeError:
        raise InputError(f"{text!r} is not UTF-8 text") from None
    note(f"{text} is written {name} in DNS")
    return name


def domain_name(text: str, note: Note) -> str:
    """Read a domain name. Reject an empty one, which often comes from an unset shell variable."""
    name = text.strip()
    if not name:
        raise InputError("the name is empty: use '.' for the root or '@' for the zone apex")
    name = name.removeprefix("@.") or name  # `@.example.com` means the apex of that zone.
    if name.startswith(ROUTE_53_STAR):
        name = name.replace(ROUTE_53_STAR, "*", 1)
    if name != text:
        note(f"{text!r} is read as {name}")
    return ascii_name(name, note)


def mailbox_name(text: str, note: Note) -> str:
    """Convert an email address to the domain name form used in SOA records (RFC 1035 §8)."""
    user, separator, host = text.strip().rpartition("@")
    if not separator:
        return domain_name(text, note)
    if not (user and host) or _INVALID_IN_NAME.search(user):
        raise InputError(f"{text!r} is not an email address")
    escaped_user = re.sub(r"(?<!\\)\.", r"\.", user)  # The local part must remain a single label.
    return f"{escaped_user}.{zone_name(host, note).rstrip('.')}."


def address_as_name(text: str, note: Note) -> str:
    """Convert an IP address to its reverse name. Return any other text unchanged."""
    if not _ADDRESS.fullmatch(text):
        return text
    from aspen.dns.text.reverse import parse_address, reverse_name

    address = parse_address(text)
    if address is None:
        return text
    name = reverse_name(address).removesuffix(".")
    note(f"{text} is read as {name}")
    return name


def is_network(text: str) -> bool:
    """Return True if a text is meant as a network, although it may not be a valid one."""
    return bool(_NETWORK.fullmatch(text.strip()))


def zone_names(text: str, note: Note) -> list[str]:
    """Like `zone_name`, but accept a network that has several reverse zones."""
    if not is_network(text):
        return [zone_name(text, note)]
    from aspen.dns.text.reverse import parse_network, reverse_zones

    names = [name.removesuffix(".") for name in reverse_zones(parse_network(text))]
    note(f"{text} is read as {_join_names(names)}")
    return names


def zone_name(text: str, note: Note) -> str:
    """Read the name of a zone. A network stands for its reverse zone, and a URL for its host.

    Text that ends with a dot or contains a backslash is always treated as a domain name.
    """
    if text.endswith(".") or "\\" in text:
        return domain_name(text, note)
    name = text.strip()
    if url := _URL.match(name):
        name = url[1]
    elif is_network(name):
        name = _only_reverse_zone(name)
    if _ADDRESS.fullmatch(name):
        raise InputError(
            f"{text!r} is not a domain name. For a reverse zone, give a network, such as 192.0.2.0/24"
        )
    if bad_character := _INVALID_IN_ZONE_NAME.search(name):
        raise InputError(f"{text!r} is not a domain name: it contains {bad_character[0]!r}")
    if name == text.strip():
        return domain_name(text, note)
    note(f"{text} is read as {name}")
    return ascii_name(name, note)


def _only_reverse_zone(text: str) -> str:
    from aspen.dns.text.reverse import parse_network, reverse_zones

    zones = reverse_zones(parse_network(text))
    if len(zones) > 1:
        listed = _join_names([f"{network} ({name.removesuffix('.')})" for name, network in zones.items()])
        raise InputError(f"{text} spans {len(zones)} reverse zones. Choose one of them: {listed}")
    return next(iter(zones)).removesuffix(".")


def _join_names(names: list[str]) -> str:
    return ", ".join(names) if len(names) <= _LISTED_ZONES else f"the zones {names[0]} to {names[-1]}"


def ascii_data(rrtype: str, data: str, note: Note) -> str:
    """Convert the names and email addresses in record data to ASCII domain names."""
    for match in _find_names(rrtype, data):
        is_mailbox = rrtype.upper() in _TYPES_WITH_MAILBOX and re.search(r"[^\\]@", match[0])
        name = mailbox_name(match[0], note) if is_mailbox else ascii_name(match[0], note)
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

    A single label is relative to the zone. A name with several labels is ambiguous, and so is a public key in
    the records of a key. It is taken as relative if the zone has that name, or a wildcard that matches its
    several labels, and as absolute otherwise. `exists` reports whether the zone has a name. URLs, lists and
    IP addresses raise `InputError`.
    """

    def __init__(self, zone: str, exists: Callable[[str], bool], note: Note) -> None:
        self._zone = zone
        self._exists = exists
        self._note = note
        self._reported = set[str]()

    def read_record(self, name: str, rrtype: str, data: str) -> tuple[str, str]:
        """Apply all rules to one record, and return its owner and data. The owner may remain relative."""
        owner = self.qualify_owner(domain_name(name, self._note), rrtype)
        return owner, self.qualify_data(rrtype, ascii_data(rrtype, data, self._note))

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
        elif (
            _PUBLIC_KEY.fullmatch(name) and _PUBLIC_KEY.fullmatch(self._zone) and not self._exists(qualified)
        ):
            qualified = name + "."
        self._report(name, qualified)
        return qualified

    def qualify_owner(self, name: str, rrtype: str | None = None) -> str:
        """Qualify an owner name if it ends with the zone's name, or is an address in a reverse zone.

        Any other name is left relative.
        """
        if _ADDRESS.fullmatch(name) and (owner := self._reverse_owner(name, rrtype)):
            self._report(name, owner)
            return owner
        ends_with_zone = f".{name}".lower().endswith(f".{self._zone.strip('.')}".lower())
        return self.qualify(name) if ends_with_zone else name

    def _reverse_owner(self, name: str, rrtype: str | None) -> str | None:
        """Return the reverse name for which an owner stands, or None if it is an ordinary relative name."""
        from aspen.dns.text.reverse import address_of, name_in_zone, network_of, parse_address

        address = parse_address(name)
        network = network_of(self._zone)
        # In the zone `in-addr.arpa` itself, four numbers already are a reverse name.
        if address is None or network is None or address_of(self.append_zone(name)):
            return None
        owner = name_in_zone(address, self._zone)
        if owner is None and (rrtype or "").upper() == "PTR":
            raise InputError(f"{name} is not in {network}, the network of this zone")
        return owner

    def qualify_data(self, rrtype: str, data: str) -> str:
        """Qualify each domain name in record data."""
        for match in _find_names(rrtype, data):
            data = data[: match.start()] + self.qualify(match[0]) + data[match.end() :]
        return data

    def append_zone(self, name: str) -> str:
        return f"{name}.{self._zone.strip('.')}".rstrip(".") + "."

    def _report(self, name: str, qualified: str) -> None:
        if name not in self._reported:
            self._reported.add(name)
            self._note(f"{name} is read as {qualified}")
