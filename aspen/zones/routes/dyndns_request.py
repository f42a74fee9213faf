"""Parses the parameters of a dyndns2 request.

Every parameter either takes effect or makes the request fail. The exception is an unusable address next to a
usable one. Routers fill in the placeholder of a missing address family with zeros, a prefix or nothing at
all, and that must not keep the other family from being updated.
"""

from __future__ import annotations

from collections.abc import Mapping
from ipaddress import ip_address
from typing import Final, NamedTuple
from urllib.parse import parse_qsl

from aspen import limits
from aspen.dns.text.tokens import parse_name
from aspen.dns.wire.message import AAAA, A
from aspen.dns.wire.name import ROOT
from aspen.errors import InputError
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
    Parameter("ttl", f"The TTL of the records, in seconds. Defaults to {limits.DYNDNS_TTL_S}."),
    Parameter("system", "`dyndns`, `statdns` or `custom`, which all mean the same."),
)
SYSTEMS: Final = frozenset({"dyndns", "statdns", "custom"})

_NAMES: Final = frozenset(parameter.name for parameter in PARAMETERS)
_ANY_FAMILY: Final = ("myip", "ip")
_SINGLE_FAMILY: Final = {A: ("myipv4", "ipv4"), AAAA: ("myipv6", "ipv6")}
_RRTYPE_BY_VERSION: Final = {4: A, 6: AAAA}
_PRESERVE: Final = "preserve"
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
    system: str
    unusable: tuple[str, ...]
    """The parameters that contained an address that was skipped."""


def parse_request(form_untrusted: str, user: str, client: str) -> DynDnsRequest:
    """Parse form-encoded parameters. `client` is the client's address. Raises `HttpError` 400."""
    form = _parse_form(form_untrusted)
    is_offline = bool(_switch(form, "offline"))
    unusable: list[str] = []
    addresses: RequestedAddresses = {} if is_offline else _requested_addresses(form, client, unusable)
    mx_text = _single_value(form, "mx")
    is_backup_mx = _switch(form, "backmx")
    if is_backup_mx and not mx_text:
        raise bad_query("backmx needs mx")
    try:
        mx = parse_host_name(mx_text) if mx_text else None
    except InputError:
        raise bad_query("mx is not a fully qualified host name") from None
    ttl_text = _single_value(form, "ttl")
    return DynDnsRequest(
        names=_items(form, "hostname") if "hostname" in form else user.split(","),
        addresses=addresses,
        is_offline=is_offline,
        wildcard=_switch(form, "wildcard"),
        mx=mx,
        is_backup_mx=is_backup_mx,
        ttl=read_number("ttl", 0, limits.TTL_MAX_S, ttl_text.encode()) if ttl_text else None,
        system=_single_value(form, "system") or "dyndns",
        unusable=tuple(dict.fromkeys(unusable)),
    )


def parse_host_name(text: str) -> bytes:
    """Parse a fully qualified ASCII name. Raises `InputError`."""
    if "." not in text.strip(".") or not text.isascii():
        raise InputError("not a fully qualified ASCII name")
    return parse_name(text, ROOT).lower()


def _parse_form(form_untrusted: str) -> _Form:
    try:
        pairs = parse_qsl(form_untrusted, keep_blank_values=True, max_num_fields=limits.HTTP_QUERY_PARAMETERS)
    except ValueError:
        raise bad_query(f"more than {limits.HTTP_QUERY_PARAMETERS} parameters") from None
    form: dict[str, list[str]] = {}
    for name, value in pairs:
        if name in _NAMES:
            form.setdefault(name, []).append(value.strip())
        elif not name.isidentifier():  # Keep it out of the log: it may be a token in the wrong place.
            raise bad_query("the name of a parameter is malformed")
        elif value.lower() not in ("", "nochg"):
            raise bad_query(f"unknown parameter {name[:_QUOTED_CHARS]!a}")
    return form


def _items(form: _Form, *names: str) -> list[str]:
    """Return the comma-separated items in all values of these parameters."""
    values = [value for name in names for value in form.get(name, ())]
    return [item.strip() for value in values for item in value.split(",")]


def _single_value(form: _Form, name: str) -> str:
    """Return a parameter's lower-cased value, or "" if it asks for no change."""
    values = {value.lower() for value in form.get(name, ())} - {"", "nochg"}
    if len(values) > 1:
        raise bad_query(f"{name} is given twice, with different values")
    return values.pop() if values else ""


def _switch(form: _Form, name: str) -> bool | None:
    value = _single_value(form, name)
    if value and value not in _SWITCH_VALUES:
        raise bad_query(f"{name} must be YES, NO, ON, OFF or NOCHG")
    return _SWITCH_VALUES.get(value)


def _requested_addresses(form: _Form, client: str, unusable: list[str]) -> RequestedAddresses:
    """Determine the addresses to set. The parameters with unusable addresses are appended to `unusable`."""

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
        elif _PRESERVE in items:
            preserved.add(rrtype)
            requested.pop(rrtype, None)
        elif items and not any(items):
            requested[rrtype] = []
    if any(requested.values()):
        return requested
    if unusable:
        raise bad_query(f"{unusable[0]} contains no usable address")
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
