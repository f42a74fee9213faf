"""What the pipeline says about a reply, so that a cache can reuse it without knowing the rules of DNS."""

from __future__ import annotations

from enum import Enum
from functools import lru_cache
from typing import Final

from aspen.base.limits import ZONE_ACLS_CACHED
from aspen.base.native import mypyc_attr
from aspen.base.networks import Networks

FOREVER_S: Final = 1 << 60
_intersection: Final = lru_cache(ZONE_ACLS_CACHED)(Networks.intersection)
"""Lets the replies that span the same zones share one result."""


class Reach(Enum):
    """The names that get the same reply, if everything else about their queries is the same."""

    NONE = 0
    """The reply must not be reused."""
    NAME = 1
    """Only the queried name."""
    MISSING = 2
    """All missing names with the same closest encloser. This is NXDOMAIN, a wildcard match or a referral."""
    GAP = 3
    """Those of them that are in the same gap of the zone's NSEC or NSEC3 chain."""
    NO_DATA = 4
    """All siblings that exist, but have neither the queried type nor an NS or CNAME record."""
    STORED = 5
    """All siblings that have the queried type but no NS or CNAME record, each with its own stored RRset."""
    PACKETS = 6
    """All pkarr names of the same origin, each with its own precomputed answer, unless that is an alias."""


@mypyc_attr(acyclic=True, free_list_len=1)
class Validity:
    """The conditions under which a reply holds. The pipeline narrows them as it goes."""

    def __init__(self) -> None:
        self.reach = Reach.NAME
        self.apexes: list[bytes] = []
        """The zones and pkarr origins that were read. The root stands for a name that is in none of them."""
        self.reads_settings = False
        """True if the reply depends on the cluster's settings, such as its ALIAS records."""
        self.clients: Networks | None = None
        """The clients that the ACLs of all those zones admit, or None if there are no ACLs."""
        self.until_s = FOREVER_S
        """The Unix time from which one of the reply's signatures must not be served."""
        self.turns = 0
        """The number of orders in which the reply's records are served, or 0 if they don't rotate."""
        self.turn = 0
        """Which of those orders the reply has."""
        self.copies_case = False
        """True if a record has a literal copy of a part of the queried name, in the client's letter case."""

    def widen(self, reach: Reach) -> None:
        if self.reach is not Reach.NONE:
            self.reach = reach

    def limit_to_name(self) -> None:
        self.widen(Reach.NAME)

    def forbid_reuse(self) -> None:
        self.reach = Reach.NONE

    def add_apex(self, apex: bytes) -> None:
        if apex not in self.apexes:
            self.apexes.append(apex)

    def limit_to_clients(self, clients: Networks) -> None:
        if self.clients is None:
            self.clients = clients
        elif self.clients is not clients:
            self.clients = _intersection(self.clients, clients)

    def expire_at(self, until_s: int) -> None:
        self.until_s = min(self.until_s, until_s)
