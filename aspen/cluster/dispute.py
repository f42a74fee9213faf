"""Remembers that members disagree without a majority, so that a copy of one of them can't settle the matter.

A snapshot that is sent during such a *dispute* names the members that disagree. Its receiver has the sender's
hash, whether that is right or wrong, and so withholds its own reports until the others have settled it.
"""

from __future__ import annotations

from collections.abc import Mapping, Set
from pathlib import Path
from typing import Final

import msgspec
import structlog

from aspen.base.files import DECODE_ERRORS, read_bounded, replace_file
from aspen.base.limits import STATE_FILE_BYTES

log = structlog.get_logger("aspen.check")

DISPUTE_FILE: Final = "dispute"


class Dispute(msgspec.Struct, frozen=True):
    parties: frozenset[int] = frozenset()
    """The members whose hashes differed. It is empty if there is no dispute."""
    is_copy: bool = False
    """Whether this node's data comes from a snapshot that was made during the dispute."""

    def is_settled(self, digests: Mapping[int, bytes], eligible: Set[int]) -> bool:
        """Return True if the parties that are still `eligible` as witnesses agree in one check."""
        parties = self.parties & eligible
        if len(parties) <= 1:
            return True
        return parties <= digests.keys() and len({digests[node_id] for node_id in parties}) == 1


def read_dispute(folder: Path) -> Dispute:
    path = folder / DISPUTE_FILE
    try:
        return msgspec.json.decode(read_bounded(path, STATE_FILE_BYTES), type=Dispute)
    except FileNotFoundError:
        return Dispute()
    except (OSError, *DECODE_ERRORS) as error:
        log.warning("dispute_unreadable", path=str(path), error=str(error))
        return Dispute()


def write_dispute(folder: Path, dispute: Dispute) -> None:
    path = folder / DISPUTE_FILE
    try:
        if dispute.parties:
            replace_file(path, msgspec.json.encode(dispute))
        else:
            path.unlink(missing_ok=True)
    except OSError as error:
        log.warning("divergence_not_stored", path=str(path), error=error.strerror)
