"""Says why a zone changes, if its command doesn't: a copy is an ordinary import, and an undo an edit.

The purpose is a note in the same `Audited` command, so it is stored right after the entries that it explains.
"""

from __future__ import annotations

from typing import Final

from aspen.dns.zones.variant_name import ZoneName
from aspen.state.audit.commands import Note
from aspen.state.zones.commands import Author

PURPOSE: Final = "purpose"
"""The topic of these notes."""
COPY: Final = "copy"
UNDO: Final = "undo"


def copy_of(source: ZoneName, apex: bytes) -> Note:
    return Note(PURPOSE, COPY, str(source), apex)


def undo_of(apex: bytes, number: int, *, since: bool) -> Note:
    return Note(PURPOSE, UNDO, f"change {number} and all later ones" if since else f"change {number}", apex)


class _AuthorWithPurpose(Author, frozen=True, dict=True):
    """Carries the note to the `Auditor`, through whichever task proposes the change.

    The note isn't a field, because the encoding of an author is part of the replicated format.
    """

    def __eq__(self, other: object) -> bool:
        """Changes of equal authors may share a command, which can have only one purpose."""
        return self is other

    def __hash__(self) -> int:
        return id(self)


def with_purpose(author: Author, purpose: Note) -> Author:
    extended = _AuthorWithPurpose(author.who, author.way)
    vars(extended)[PURPOSE] = purpose
    return extended


def purpose_of(author: Author | None) -> Note | None:
    return vars(author)[PURPOSE] if isinstance(author, _AuthorWithPurpose) else None
