"""Tokens with limited rights: what a token allows.

A resource is `zone:example.com`, `zone:*`, `keys:<prefix>`, `packets` or `cluster`. A token that may write
one may read it, too. Each operation declares what it needs (`aspen.operations.Right`).

A token with rules (`update_rules`) may write no zone as a whole, so `need` refuses it. Only `need_records`
lets it change records.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Final

import msgspec

from aspen.dns.wire.message import AAAA, ANY, A
from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.record_input import apex_from_text, read_type
from aspen.dns.zones.update_rules import checked_rule, permits
from aspen.errors import HttpError, InputError, ZoneError
from aspen.http.key_ranges import one_key, range_of
from aspen.http.server.request import query_of, unquote
from aspen.http.server.routing import Caller, Route
from aspen.http.server.service import Request
from aspen.limits import KV_KEY_BYTES, TOKEN_RESOURCES, TSIG_KEY_RULES
from aspen.operations import Right
from aspen.operations.registry import PREFIX as SERVICES
from aspen.state.kv.reader import KvRange, under

ALL_ZONES: Final = "zone:*"
_READING: Final = frozenset({"GET", "HEAD"})


class Rights(msgspec.Struct, frozen=True):
    """The resources that a token may read, and those that it may also write."""

    read: tuple[str, ...] = ()
    write: tuple[str, ...] = ()
    edit: tuple[str, ...] = ()
    """The zones in which it may change what `only` permits. They aren't in `write`, because earlier versions
    ignore both of these fields: there the token has no right to these zones."""
    only: tuple[str, ...] = ()


def checked_rights(read: Sequence[str], write: Sequence[str], only: Sequence[str]) -> Rights:
    """The rights, with zones and rules in their usual form. Raises `InputError`."""
    if not 1 <= len(read) + len(write) <= TOKEN_RESOURCES:
        raise InputError(f"a token has rights for 1 to {TOKEN_RESOURCES} resources")
    if len(only) > TSIG_KEY_RULES:
        raise InputError(f"a token has at most {TSIG_KEY_RULES} rules")
    read, write = (tuple(dict.fromkeys(map(_resource, each))) for each in (read, write))
    edit = tuple(each for each in write if only and each.startswith("zone:"))
    if only and not edit:
        raise InputError("`only` limits changes of zones: let the token write zone:NAME or zone:*")
    whole = tuple(each for each in write if each not in edit)
    return Rights(tuple(read), whole, edit, tuple(map(checked_rule, only)))


def _resource(text: str) -> str:
    kind, separator, name = text.partition(":")
    if text in ("packets", "cluster", ALL_ZONES):
        return text
    if kind == "keys" and separator and len(text) <= KV_KEY_BYTES:
        return text
    if kind == "zone" and name:
        try:
            return zone_resource(apex_from_text(name))
        except ZoneError as error:
            raise InputError(f"{text[:100]!r}: {error}") from None
    raise InputError(f"{text[:100]!r} is none of zone:NAME, zone:*, keys:PREFIX, packets, cluster")


def zone_resource(apex: bytes) -> str:
    return f"zone:{name_to_text(apex).removesuffix('.') or '.'}"


class Access(Caller):
    """What one token allows. Its checks raise `HttpError` 403."""

    is_limited = True

    def __init__(self, name: str, rights: Rights, is_valid: Callable[[], bool]) -> None:
        super().__init__(name, is_valid)
        self.rights = rights
        readable = frozenset(rights.write + rights.edit + rights.read)
        self._allowed = {True: frozenset(rights.write), False: readable}
        """The resources, by whether the request writes."""

    def check(self, route: Route, request: Request, in_path: Sequence[str]) -> None:
        write = request.method not in _READING
        rights = {each.name: each.right for each in route.operation.parameters if each.right}
        given = query_of(request, dict.fromkeys(rights, bytes), ignore_others=True)
        match next((rights[name] for name in given), route.operation.right):
            case Right.ANY_TOKEN:
                pass
            case Right.KEY:
                self.need_keys(route.path_values(in_path), write=write)
            case Right.KEY_RANGE:
                self._need_ranges([range_of(route.query(request))], write=write)
            case Right.ANY_KEYS:
                self._need_any("keys", write=write)
            case Right.SERVICE:
                service = unquote(in_path[0].partition("/")[0]) + b"/" if any(in_path) else b""
                self._need_ranges([under(SERVICES + service)], write=write)
            case Right.ZONE:
                self.need(zone_resource(route.path_values(in_path)[0]), write=write)
            case Right.RECORDS:
                self.need_records(route.path_values(in_path)[0], ())
            case Right.ANY_ZONE:
                self._need_any("zone", write=write)
            case Right.POWERDNS:
                self._need_any("zone", write=False)
            case Right.ALL_ZONES:
                self.need(ALL_ZONES, write=write)
            case Right.PACKETS:
                self.need("packets", write=write)
            case Right.CLUSTER if not write:
                self.need("cluster", write=False)
            case _:
                raise self._refusal("use this route")

    def need(self, resource: str, *, write: bool) -> None:
        if not _includes(self._allowed[write], resource):
            limited = _includes(self.rights.edit, resource)
            raise self._refusal(f"{_verb(write)} {resource}" + limited * " as a whole, only some records")

    def need_records(self, apex: bytes, changed: Iterable[tuple[bytes, str | None]]) -> None:
        if not _includes(self.rights.edit, zone_resource(apex)):
            self.need(zone_resource(apex), write=True)
            return
        for owner, kind in changed:
            if not all(permits(self.rights.only, owner, rrtype) for rrtype in _types(kind)):
                raise self._refusal(f"change {kind or 'all types'} at {name_to_text(owner)}")

    def need_keys(self, keys: Iterable[bytes], *, write: bool) -> None:
        self._need_ranges(map(one_key, keys), write=write)

    def _need_ranges(self, ranges: Iterable[KvRange], *, write: bool) -> None:
        allowed = [under(each[5:].encode()) for each in self._allowed[write] if each.startswith("keys:")]
        for wanted in ranges:
            if not any(_contains(each, wanted) for each in allowed):
                raise self._refusal(f"{_verb(write)} keys from {wanted.start[:100]!r} on")

    def _need_any(self, kind: str, *, write: bool) -> None:
        """Check that there is a right for some resource of this kind, `keys` or `zone`."""
        if not any(each.startswith(f"{kind}:") for each in self._allowed[write]):
            raise self._refusal(f"{_verb(write)} any {kind}")

    def _refusal(self, what: str) -> HttpError:
        return HttpError(403, "no_right", f"the token {self.name} may not {what}")


def _includes(allowed: Collection[str], resource: str) -> bool:
    return resource in allowed or (resource.startswith("zone:") and ALL_ZONES in allowed)


def _types(kind: str | None) -> tuple[int, ...]:
    """Those that a change touches. Only a rule without types permits ANY."""
    if kind is None:
        return (ANY,)
    return (A, AAAA) if kind.upper() == "ALIAS" else (read_type(kind),)


def _contains(allowed: KvRange, wanted: KvRange) -> bool:
    if wanted.start < allowed.start:
        return False
    return allowed.end is None or (wanted.end is not None and wanted.end <= allowed.end)


def _verb(write: bool) -> str:
    return "write" if write else "read"
