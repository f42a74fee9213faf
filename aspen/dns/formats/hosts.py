"""Reads hosts files and dnsmasq's options for local names. Pi-hole's local DNS lists use both.

A name with one label is relative to the zone, unless it is the zone's own name. Any other is a full name.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from aspen.dns.formats.rows import Item, Notice, Row, absolute, address_type, numbered_lines
from aspen.dns.text.reverse import Address, is_reverse, name_in_zone, parse_address, reverse_name
from aspen.dns.text.tokens import parse_ttl
from aspen.errors import InputError, MasterFileError

_ADDRESS: Final = re.compile(r"\d+(?:\.\d+){3}|[\da-fA-F]*:[\da-fA-F]*:[\da-fA-F:.]*(?:%\S+)?")
"""Matches text that is meant as an address, although it may not be a valid one."""
_RECORD_FIELDS: Final = re.compile(r"(?:\d+ |IN )*+(?:A|AAAA|CNAME|PTR|ptr|TXT) ")
"""Matches what follows the owner in a pasted record, whose owner may be an address too."""
_OPTION: Final = re.compile(r"(?=.*[=-]|dnssec$)([a-z][a-z\d-]*)\s*(?:=\s*(.*))?")
"""Matches an option of dnsmasq. A plain word is more likely a host name that has lost its address."""
_OPTION_COMMENT: Final = re.compile(r"\s#")
_OTHER_RECORD_OPTIONS: Final = frozenset(
    {"caa-record", "dhcp-host", "dns-rr", "mx-host", "naptr-record", "ptr-record", "srv-host", "txt-record"}
)
_TYPICAL_OPTIONS: Final = _OTHER_RECORD_OPTIONS | {
    "address",
    "host-record",
    "cname",
    "addn-hosts",
    "dhcp-range",
}
_SYSTEM_NAME: Final = re.compile(r"broadcasthost|ip(?:v?6)-(?:localnet|mcastprefix|all[a-z]+)")
_BLOCKED: Final = "the entries of a block list were skipped, because Aspen doesn't block names"
_LOCAL: Final = "entries that apply only to the machine itself were skipped"


def is_hosts_line(line: str) -> bool:
    address, *names = line.split()
    return bool(names and _ADDRESS.fullmatch(address) and not _RECORD_FIELDS.match(" ".join(names)))


def is_dnsmasq(lines: list[str]) -> bool:
    options = {line.partition("=")[0].rstrip() for line in lines if "=" in line}
    return bool(_OPTION.fullmatch(lines[0].partition("#")[0]) and options & _TYPICAL_OPTIONS)


def read(text: str, zone: str) -> Iterator[Item]:
    reverse_names: set[str] = set()
    for number, line in numbered_lines(text):
        yield None
        try:
            for item in _read_line(number, line.strip(), zone):
                if isinstance(item, Row) and item.type == "PTR":
                    if item.name in reverse_names:
                        continue  # As in dnsmasq, an address maps back only to its first name.
                    reverse_names.add(item.name)
                yield item
        except InputError as error:
            yield MasterFileError(number, error.message)


def _read_line(number: int, line: str, zone: str) -> Iterator[Item]:
    if not line or line.startswith("#"):
        return
    # In an option, `#` starts a comment only after a space, because it is also a value.
    entry, *comments = _OPTION_COMMENT.split(line, maxsplit=1)
    if option := _OPTION.fullmatch(entry.rstrip()):
        items = _read_option(number, option[1], (option[2] or "").replace('"', ""), zone)
    else:
        entry, *comments = line.split("#", maxsplit=1)
        items = _read_hosts_entry(number, entry, zone)
    comment = "".join(comments).strip()
    for item in items:
        yield item._replace(comment=comment) if isinstance(item, Row) else item


def _read_hosts_entry(number: int, entry: str, zone: str) -> Iterator[Item]:
    if not is_hosts_line(entry):
        raise InputError("each line of a hosts file must have an IP address, followed by host names")
    first, *names = entry.split()
    address_text, _, interface = first.partition("%")
    address = _parse_address(address_text)
    if address.is_loopback or interface or _SYSTEM_NAME.fullmatch(names[0]):
        yield from (Notice(number, _LOCAL, name) for name in names)
    else:
        yield from _host_rows(number, names, address, zone)


def _host_rows(
    number: int, names: list[str], address: Address, zone: str, ttl: int | None = None
) -> Iterator[Item]:
    if address.is_unspecified:
        yield from (Notice(number, _BLOCKED, name) for name in names)
    elif not is_reverse(zone):
        for name in names:
            yield Row(number, _name_in(zone, name), address_type(str(address)), str(address), ttl)
    else:
        name = next((name for name in names if "." in name), names[0])
        yield reverse_row(Row(number, name, address_type(str(address)), str(address), ttl), zone)


def reverse_row(host: Row, zone: str) -> Row | Notice:
    """Turn a host's address record into its PTR record in a reverse zone. Raises `InputError`."""
    address = _parse_address(host.data)
    if "." not in host.name:
        return Notice(host.line, "hosts without a full name got no PTR record", host.name or host.data)
    owner = name_in_zone(address, zone) or reverse_name(address)
    return host._replace(name=owner, type="PTR", data=_host_name(host.name))


def _read_option(number: int, option: str, value: str, zone: str) -> Iterator[Item]:
    if option == "address":
        yield from _read_address_option(number, value)
    elif option == "host-record":
        fields, ttl = _split_fields(value)
        names = [field for field in fields if not _ADDRESS.fullmatch(field)]
        addresses = [field for field in fields if _ADDRESS.fullmatch(field)]
        if not names or not addresses:
            raise InputError("expected host-record=NAME[,NAME…],ADDRESS[,ADDRESS][,TTL]")
        last_addresses = {address.version: address for address in map(_parse_address, addresses)}
        if len(last_addresses) < len(addresses):
            yield Notice(
                number, "as in dnsmasq, a host-record has only its last IPv4 and IPv6 address", names[0]
            )
        for address in last_addresses.values():
            yield from _host_rows(number, names, address, zone, ttl)
    elif option == "cname":
        fields, ttl = _split_fields(value)
        if len(fields) < 2:
            raise InputError("expected cname=NAME[,NAME…],TARGET[,TTL]")
        target = _name_in(zone, fields.pop())
        for name in fields:
            yield Row(number, _host_name(name), "CNAME", target, ttl)
    elif option in _OTHER_RECORD_OPTIONS:
        yield Notice(number, f"dnsmasq's {option} lines were skipped, so add their records yourself", value)
    else:
        yield Notice(number, "dnsmasq's other options were skipped", option)


def _read_address_option(number: int, value: str) -> Iterator[Item]:
    """Read `/DOMAIN/…/ADDRESS`, which answers for each domain and for all names below it."""
    if not value.startswith("/") or value.count("/") < 2:
        raise InputError("expected address=/DOMAIN/ADDRESS")
    _, *domains, address = value.split("/")
    is_blocked = address in ("", "#") or _parse_address(address).is_unspecified
    for domain in domains:
        if is_blocked:
            yield Notice(number, _BLOCKED, domain)
            continue
        name = absolute(domain.removeprefix("*.").removeprefix("."))
        if name in (".", "#.") or "*" in name:
            yield Notice(number, "patterns that a DNS wildcard can't express were skipped", f"/{domain}/")
            continue
        includes_domain = not domain.startswith("*.")
        if includes_domain:
            yield Row(number, name, address_type(address), address, is_fallback=True)
        yield Row(
            number,
            f"*.{name}",
            address_type(address),
            address,
            is_fallback=includes_domain,
            covers_subtree=True,
        )


def _split_fields(value: str) -> tuple[list[str], int | None]:
    """Split a list that may end with a TTL."""
    fields = [field.strip() for field in value.split(",") if field.strip()]
    ttl = parse_ttl(fields.pop()) if fields and fields[-1].isdigit() else None
    return fields, ttl


def _parse_address(text: str) -> Address:
    address = parse_address(text)
    if address is None:
        raise InputError(f"{text!r} is not a valid IP address")
    return address


def _name_in(zone: str, name: str) -> str:
    return zone if absolute(name).lower() == zone.lower() else _host_name(name)


def _host_name(name: str) -> str:
    if _ADDRESS.fullmatch(name):
        raise InputError(f"{name!r} is an IP address, but a host name is expected")
    return absolute(name) if "." in name else name
