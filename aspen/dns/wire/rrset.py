"""The RRset: all records with the same owner and type (RFC 2181 §5)."""

from __future__ import annotations

from typing import NamedTuple


class RRset(NamedTuple):
    """The TTL and data of an RRset. The owner and type are stored by its container."""

    ttl: int
    """The TTL in seconds."""
    rdatas: tuple[bytes, ...]
    """The distinct RDATA values, of which there is at least one.

    They are uncompressed, in their original letter case, and in canonical order (RFC 4034 §6.3).
    """
