"""Records outside a message: the RRset of an owner and a type (RFC 2181 §5)."""

from __future__ import annotations

from typing import NamedTuple


class RRset(NamedTuple):
    ttl: int
    """Seconds."""
    rdatas: tuple[bytes, ...]
    """Uncompressed RDATA, case kept, in canonical order (RFC 4034 §6.3), no duplicates; never empty."""
