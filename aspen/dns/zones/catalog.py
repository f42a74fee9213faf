"""Parses a catalog zone (RFC 9432, schema version 2) into its members.

    version.CATALOG          TXT "2"
    LABEL.zones.CATALOG      PTR MEMBER
    coo.LABEL.zones.CATALOG  PTR NEW-CATALOG

BIND's access rules are custom properties, of one member or of all:

    allow-query.ext.LABEL.zones.CATALOG  APL NETWORKS
    allow-query.ext.CATALOG              APL NETWORKS

All other records are ignored, as the RFC permits. That includes `group` and the other custom properties.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from aspen.base.limits import CATALOG_MEMBERS, CATALOG_RECORDS
from aspen.base.networks import NO_CLIENT
from aspen.dns.wire.message import PTR, TXT
from aspen.dns.wire.name import name_to_text, split_labels
from aspen.dns.zones.apl import APL, query_acl_from_apl
from aspen.dns.zones.zone import Node
from aspen.errors import InputError, ZoneError

_SUPPORTED_VERSION: Final = b"\x012"  # The TXT data "2".
_ALL_MEMBERS: Final = b""
"""Takes the place of a member's label for a property of the whole catalog."""


class QueryRule(NamedTuple):
    """An `allow-query` property."""

    acl: tuple[str, ...]
    error: str = ""
    """Why the property can't be used. The ACL then admits nobody."""


class Catalog(NamedTuple):
    labels: dict[bytes, bytes]
    """The label of each member zone, keyed by apex."""
    new_owners: dict[bytes, bytes]
    """The catalog that may take a member over (`coo`, change of ownership), keyed by the member's label."""
    query_rules: dict[bytes, QueryRule]
    """The `allow-query` properties, keyed by label."""
    has_transfer_rules: bool = False
    """True if there is an `allow-transfer` property."""

    def query_rule(self, label: bytes) -> QueryRule | None:
        return self.query_rules.get(label) or self.query_rules.get(_ALL_MEMBERS)


class CatalogParser:
    """Collects the members of a catalog. Its methods raise `ZoneError.RuleBroken` for a broken one."""

    def __init__(self, apex: bytes) -> None:
        self._apex = apex
        self._record_count = 0
        self._has_version = False
        self._catalog = Catalog(labels={}, new_owners={}, query_rules={})

    def feed(self, owner: bytes, node: Node) -> None:
        """Process the records of one name."""
        self._record_count += sum(len(rrset.rdatas) for rrset in node.values())
        if self._record_count > CATALOG_RECORDS:
            raise _broken(f"it has more than {CATALOG_RECORDS} records")
        relative = owner[: len(owner) - len(self._apex)] + b"\0"
        match split_labels(relative):
            case [b"version"] if TXT in node:
                if node[TXT].rdatas != (_SUPPORTED_VERSION,):
                    raise _broken(
                        f'{name_to_text(owner)} must have exactly one TXT record, with the text "2"'
                    )
                self._has_version = True
            case [label, b"zones"] if PTR in node:
                self._add_member(_single_target(owner, node), label)
            case [b"coo", label, b"zones"] if PTR in node:
                self._catalog.new_owners[label] = _single_target(owner, node)
            case [b"allow-query", b"ext"]:
                self._add_query_rule(_ALL_MEMBERS, node)
            case [b"allow-query", b"ext", label, b"zones"]:
                self._add_query_rule(label, node)
            case [b"allow-transfer", b"ext", *_] if APL in node:
                self._catalog = self._catalog._replace(has_transfer_rules=True)

    def _add_query_rule(self, label: bytes, node: Node) -> None:
        if APL not in node:
            return
        rdata, *others = node[APL].rdatas
        try:
            if others:
                raise InputError("it has more than one APL record")
            rule = QueryRule(query_acl_from_apl(rdata))
        except InputError as error:
            rule = QueryRule((NO_CLIENT,), f"the catalog's allow-query admits nobody, because {error}")
        self._catalog.query_rules[label] = rule

    def _add_member(self, apex: bytes, label: bytes) -> None:
        labels = self._catalog.labels
        if apex in labels:
            raise _broken(f"it lists {name_to_text(apex)} more than once")
        if len(labels) == CATALOG_MEMBERS:
            raise _broken(f"it has more than {CATALOG_MEMBERS} members")
        labels[apex] = label

    def finish(self) -> Catalog:
        if not self._has_version:
            raise _broken("it has no TXT record at the name `version`")
        return self._catalog


def _single_target(owner: bytes, node: Node) -> bytes:
    rdatas = node[PTR].rdatas
    if len(rdatas) > 1:
        raise _broken(f"{name_to_text(owner)} has more than one PTR record")
    return rdatas[0].lower()


def _broken(reason: str) -> ZoneError:
    return ZoneError.RuleBroken(f"not a usable catalog zone: {reason}", rule="catalog")
