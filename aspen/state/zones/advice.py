"""The advice for the command line with which the `reason` of a `ZoneResult` can end.

Results travel between members of different versions, so they can't gain a field for the summary. The code
that words a result and the code that turns it into an error share these endings instead.
"""

from __future__ import annotations

from typing import Final

from aspen.errors import Message

PROMOTE_FIRST: Final = ", or run `aspen zone promote` first"
SECURE_FIRST: Final = ": run `aspen zone secure` first"
UNSECURE_FIRST: Final = ": run `aspen zone unsecure` first"
WITH_PRESIGNED: Final = " with --presigned"


def result_message(reason: str) -> Message:
    """Return the message for the `reason` of a result."""
    for advice in (PROMOTE_FIRST, SECURE_FIRST, UNSECURE_FIRST, WITH_PRESIGNED):
        if reason.endswith(advice):
            return Message(reason, summary=reason.removesuffix(advice))
    return Message.of(reason)
