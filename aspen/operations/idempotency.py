"""Declares the headers of idempotent writes, and how to ask for them. See `http/idempotency.py`."""

from __future__ import annotations

from typing import Final

import msgspec

from aspen.operations import Operation, Parameter, Permission

KEY: Final = Parameter(
    "Idempotency-Key",
    "Makes the request safe to retry. Requests with the same key within ten minutes are applied only once.",
    where="header",
)
AUTOMATIC: Final = "Aspen-Automatic-Key"
"""The header that marks the first attempt with a key that the client could do without."""
REPLAYED: Final = "Aspen-Replayed"
REPLAYED_HEADERS: Final = {REPLAYED: "`true` if an earlier request with this idempotency key was applied."}
ALREADY_APPLIED: Final = "already_applied"
"""The error code for a repeat of a write whose response can't be reproduced."""
POSSIBLY_INCOMPLETE: Final = "possibly_incomplete"
"""The error code for a repeat that can neither confirm nor safely complete all parts of a write."""


class IdempotencySupport(msgspec.Struct, frozen=True):
    enabled: bool
    """Always true."""


SUPPORT: Final = Operation(
    "GET /v1/idempotency",
    "Check whether writes to zones and settings honor `Idempotency-Key`",
    "The answer, which holds for every member.",
    answer=IdempotencySupport,
    right=Permission.ANY_TOKEN,
    tag="cluster",
)
