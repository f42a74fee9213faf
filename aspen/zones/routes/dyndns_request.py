"""Parses the parameters of a dyndns2 request.

Only the lack of a usable address makes a request fail. Any other parameter that is unknown or invalid is
skipped and reported. A router's parameters often can't be changed, and it stops updating after an error.
Routers also fill in the placeholder of a missing address family with zeros, a prefix or nothing at all, and
that must not keep the other family from being updated.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from ipaddress import ip_address
from typing import Final, NamedTuple
from urllib.parse import parse_qsl

from aspen.base import limits
from aspen.dns.text.tokens import parse_name
from aspen.dns.wire.message import AAAA, A
from aspen.dns.wire.name import ROOT
from aspen.errors import HttpError, InputError
from aspen.http.server.forwarded import Address
from aspen.http.server.request import bad_query, read_number
from aspen.operations import Parameter

PARAMETERS: Final = (
    Parameter("hostname", f"Up to {limits.DYNDNS_NAMES} comma-separated names. Defaults to the user name."),
    Parameter("myip", "Comma-separated IPv4 and IPv6 addresses. Defaults to the client's address."),
    Parameter(
        "myipv4", "IPv4 addresses. `preserve` keeps the current ones, and an empty value deletes them."
    ),
    Parameter("myipv6", "IPv6 addresses, with the same special values as `myipv4`."),
    Parameter("ip", "An alias of `myip`."),
    Parameter("ipv4", "An alias of `myipv4`."),
    Parameter("ipv6", "An alias of `myipv6`."),
    Parameter("offline", "`YES` deletes the addresses instead of setting them."),
    Parameter("wildcard", "`ON` makes `*.NAME` a CNAME for the name, and `OFF` deletes that CNAME."),
    Parameter("mx", "A host name that replaces the name's MX records."),
    Parameter("backmx", "`YES` makes the name its own primary MX, and `mx` the backup."),
    Parameter(
        "ttl",
        f"The TTL in seconds. Defaults to {limits.DYNDNS_TTL_S}, or the current one if lower.",
    ),
    Parameter("system", "`dyndns`, `statdns` or `custom`, which all mean the same."),
)

_SYSTEMS: Final = frozenset({"dyndns", "statdns", "custom"})
_NAMES: Final = frozenset(parameter.name for parameter in PARAMETERS)
_ANY_FAMILY: Final = ("myip", "ip")
_SINGLE_FAMILY: Final = {A: ("myipv4", "ipv4"), AAAA: ("myipv6", "ipv6")}
_RRTYPE_BY_VERSION: Final = {4: A, 6: AAAA}
_PRESERVE: Final = "preserve"
_NO_CHANGE: Final = frozenset({"", "nochg"})
_SWITCH_VALUES: Final = {
    **dict.fromkeys(("on", "yes", "true", "1"), True),
    **dict.fromkeys(("off", "no", "false", "0"), False),
}
_QUOTED_CHARS: Final = 40

_Form = Mapping[str, list[str]]
"""The values of each parameter, which may be repeated."""
RequestedAddresses = dict[int, list[Address]]
"""The requested addresses by record type. An empty list deletes the RRset, and a missing type keeps it."""


class DynDnsRequest(NamedTuple):
    """A parsed request. None means that the client wants no change, which it writes as `NOCHG`."""

    names: list[str]
    addresses: RequestedAddresses
    is_offline: bool
    wildcard: bool | None
    mx: bytes | None
    is_backup_mx: bool | None
    ttl: int | None
    ignored: tuple[str, ...]
    """The reason for each parameter that was skipped. It never contains the value, which may be a secret."""


def parse_request(form_untrusted: str, user: str, client: str) -> DynDnsRequest:
    """Parse form-encoded parameters. `client` is the client's address. Raises `HttpError` 400."""
    ignored: list[str] = []
    form = _parse_form(form_untrusted, ignored)

    def optional[T](name: str, parse: Callable[[str], T], expected: str) -> T | None:
        """Return a parameter's value, or None if it asks for no change or can't be used."""
        values = {value.lower() for value in form.get(name, ())} - _NO_CHANGE
        if len(values) > 1:
            ignored.append(f"{name} is given twice, with different values")
        elif values:
            try:
                return parse(values.pop())
            except HttpError, InputError, KeyError:
                ignored.append(f"{name} is not {expected}")
        return None

    def switch(name: str) -> bool | None:
        return optional(name, _SWITCH_VALUES.__getitem__, "YES, NO, ON, OFF or NOCHG")

    is_offline = bool(switch("offline"))
    addresses: RequestedAddresses = {} if is_offline else _requested_addresses(form, client, ignored)
    wildcard = switch("wildcard")
    mx = optional("mx", parse_host_name, "a fully qualified host name")
    is_backup_mx = switch("backmx")
    if is_backup_mx and mx is None:
        ignored.append("backmx needs mx")
    ttl = optional("ttl", _parse_ttl, "a valid number of seconds")
    if {value.lower() for value in form.get("system", ())} - _SYSTEMS - _NO_CHANGE:
        ignored.append("system is not dyndns, statdns or custom")
    return DynDnsRequest(
        names=_items(form, "hostname") if "hostname" in form else user.split(","),
        addresses=addresses,
        is_offline=is_offline,
        wildcard=wildcard,
        mx=mx,
        is_backup_mx=is_backup_mx,
        ttl=ttl,
        ignored=tuple(dict.fromkeys(ignored)),
    )


def parse_host_name(text: str) -> bytes:
    """Parse a fully qualified ASCII name. Raises `InputError`."""
    if "." not in text.strip(".") or not text.isascii():
        raise InputError("not a fully qualified ASCII name")
    return parse_name(text, ROOT).lower()


def _parse_ttl(text: str) -> int:
    return read_number("ttl", 0, limits.TTL_MAX_S, text.encode())


def _parse_form(form_untrusted: str, ignored: list[str]) -> _Form:
    try:
        pairs = parse_qsl(form_untrusted, keep_blank_values=True, max_num_fields=limits.HTTP_QUERY_PARAMETERS)
    except ValueError:
        raise bad_query(f"more than {limits.HTTP_QUERY_PARAMETERS} parameters") from None
    form: dict[str, list[str]] = {}
    for name, value in pairs:
        if name in _NAMES:
            form.setdefault(name, []).append(value.strip())
        elif not name.isidentifier():  # Keep it out of the log: it may be a token in the wrong place.
            ignored.append("the name of a parameter is malformed")
        elif value.lower() not in _NO_CHANGE:
            ignored.append(f"unknown parameter {name[:_QUOTED_CHARS]!a}")
    return form


def _items(form: _Form, *names: str) -> list[str]:
    """Return the comma-separated items in all values of these parameters."""
    values = [value for name in names for value in form.get(name, ())]
    return [item.strip() for value in values for item in value.split(",")]


def _requested_addresses(form: _Form, client: str, ignored: list[str]) -> RequestedAddresses:
    """Determine the addresses to set. The reasons for skipping any are appended to `ignored`."""
    unusable: list[str] = []

    def parse(names: tuple[str, ...], rrtypes: tuple[int, ...]) -> list[Address]:
        addresses = []
        for name in names:
            for item in _items(form, name):
                address = _usable_address(item)
                if address is not None and _RRTYPE_BY_VERSION[address.version] in rrtypes:
                    addresses.append(address)
                elif item not in ("", _PRESERVE):
                    unusable.append(name)
        return list(dict.fromkeys(addresses))

    requested: RequestedAddresses = {}
    for address in parse(_ANY_FAMILY, (A, AAAA)):
        requested.setdefault(_RRTYPE_BY_VERSION[address.version], []).append(address)
    preserved = {A, AAAA} if _PRESERVE in _items(form, *_ANY_FAMILY) else set()
    for rrtype, names in _SINGLE_FAMILY.items():
        items = _items(form, *names)
        if addresses := parse(names, (rrtype,)):
            requested[rrtype] = addresses
        elif rrtype == A and A in requested and items and "myipv4" not in form:
            # Routers send an empty `ipv4` next to `myip`, and don't mean to withdraw that address.
            ignored.append("ipv4 has no address, so the one in myip is used")
        elif _PRESERVE in items:
            preserved.add(rrtype)
            requested.pop(rrtype, None)
        elif items and not any(items):
            requested[rrtype] = []
    ignored += (f"an unusable address in {name} was skipped" for name in unusable)
    if any(requested.values()):
        return requested
    # Some routers put other text in `ipv4`, and rely on their source address.
    if essential := [name for name in unusable if name != "ipv4"]:
        raise bad_query(f"{essential[0]} contains no usable address")
    # The request has no address, so use the client's, unless that family is to be preserved or deleted.
    client_address = _usable_address(client)
    if client_address is None:
        raise bad_query("the client's address is unknown: specify myip")
    if _RRTYPE_BY_VERSION[client_address.version] not in preserved:
        requested.setdefault(_RRTYPE_BY_VERSION[client_address.version], [client_address])
    if not requested:
        raise bad_query("there is no address to set: specify myip")
    return requested


def _usable_address(text: str) -> Address | None:
    """Return the address, or None for zeros, a prefix, an address with an interface, or any other text."""
    try:
        address = ip_address(text)
    except ValueError:
        return None
    return None if address.is_unspecified or "%" in text else address
