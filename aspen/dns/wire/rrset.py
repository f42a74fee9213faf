"""The RRset: all records with the same owner and type (RFC 2181 §5)."""

from __future__ import annotations

from typing import NamedTuple


class RRset(NamedTuple):
    """The TTL and data of an RRset. The owner and type are stored by its container."""

    ttl: int
    """The TTL in seconds."""
    rdatas: tuple[bytes, ...]
    """At least one RDATA, uncompressed, in its original case, unique and in canonical order (RFC 4034
    §6.3)."""
