"""The catalog zone as one client gets it, without the members that the client may not see.

The stored catalog lists all zones. Beside the PTR record of a private member, it has an *access mark*: a TXT
record with a digest of the settings that decide who gets the member. No client receives the marks. They raise
the catalog's serial whenever a client's copy may have changed, and they show which diffs aren't the same for
everybody. A secondary that needs such a diff gets a full transfer instead.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from aspen.dns.wire.message import PTR, TXT
from aspen.dns.zones.zone import Node
from aspen.state.zones.reader import LmdbZone
from aspen.state.zones.tables import ZoneDifference

ZONES_LABEL: Final = b"\x05zones"
ACCESS_MARK: Final = TXT
ACCESS_MARK_PREFIX: Final = b"private "


def is_member_name(owner: bytes, catalog: bytes) -> bool:
    return owner[1 + owner[0] :] == ZONES_LABEL + catalog


def has_access_marks(zone: LmdbZone) -> bool:
    """Return True if a zone has the records of a catalog with private members."""
    for owner, node in zone.walk(ZONES_LABEL + zone.apex):
        if PTR not in node or not is_member_name(owner, zone.apex):
            return False
        if ACCESS_MARK in node and node[ACCESS_MARK].rdatas[0][1:].startswith(ACCESS_MARK_PREFIX):
            return True
    return False


class CatalogCopy(LmdbZone):
    """It shares the transaction of the catalog's reader."""

    def __init__(self, catalog: LmdbZone, is_listed: Callable[[bytes], bool]) -> None:
        """`is_listed` receives the apex of a private member."""
        super().__init__(catalog._store, catalog._txn, catalog.apex, catalog._info)
        self.is_catalog = True
        self._stored = catalog
        self._is_listed = is_listed

    @property
    def edition(self) -> object:
        return self._stored.edition, self.is_catalog

    def node(self, owner: bytes) -> Node | None:
        if owner == ZONES_LABEL + self.apex:  # Its absence would show that there are no private members.
            return self._stored.node(owner) or {}
        return self._shown(owner, self._stored.node(owner))

    def walk_served(self) -> Iterator[tuple[bytes, Node]]:
        return ((owner, self._shown(owner, node) or {}) for owner, node in self._stored.walk_served())

    def differences(self, serial: int) -> Iterator[ZoneDifference] | None:
        for difference in self._stored.differences(serial) or ():
            for record in (*difference.removed, *difference.added):
                if record.rrtype == ACCESS_MARK and is_member_name(record.owner, self.apex):
                    return None
        return self._stored.differences(serial)

    def _shown(self, owner: bytes, node: Node | None) -> Node | None:
        if node is None or PTR not in node or not is_member_name(owner, self.apex):
            return node
        if ACCESS_MARK in node and not self._is_listed(node[PTR].rdatas[0].lower()):
            return None
        return {rrtype: rrset for rrtype, rrset in node.items() if rrtype != ACCESS_MARK}
