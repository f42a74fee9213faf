"""What a migration has to tell the operator.

Each finding states its consequence for the old server's clients. Nothing else decides whether a migration is
a success, or where a finding appears in the report.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import StrEnum

import msgspec
from msgspec.structs import replace


class Consequence(StrEnum):
    """What happens if the operator ignores a finding and switches over. Reports use this order."""

    NOT_MOVED = "not_moved"
    """A zone, a key or a service of the old server is missing from the cluster."""
    WIDER_ACCESS = "wider_access"
    """Somebody can read or change more than before."""
    BOGUS = "bogus"
    """Validating resolvers reject the answers, at once or later."""
    REFUSED = "refused"
    """Requests that the old server served are refused."""
    DIFFERENT_ANSWERS = "different_answers"
    """Records are missing, different or out of date."""
    NOT_COMPARED = "not_compared"
    """The comparison failed, so there is no evidence that the records arrived."""
    UNCHECKED = "unchecked"
    """No difference is known, but only the operator can rule one out."""
    NOTE = "note"
    """Something changes for the operator, but not for clients."""
    LINT = "lint"
    """The data has a flaw that it had on the old server too."""

    @property
    def needs_action(self) -> bool:
        return self not in (Consequence.UNCHECKED, Consequence.NOTE, Consequence.LINT)


class Finding(msgspec.Struct, frozen=True):
    """One line of a report."""

    consequence: Consequence
    message: str
    subject: str = ""
    """A zone, key, view or forwarding rule. The report fills it in, and leaves it empty for the server."""

    def about(self, subject: str) -> Finding:
        return replace(self, subject=subject)

    def as_note(self) -> Finding:
        return replace(self, consequence=Consequence.NOTE)


def messages(findings: Iterable[Finding]) -> list[str]:
    return [finding.message for finding in findings]


def by_urgency(findings: Iterable[Finding]) -> list[Finding]:
    order = list(Consequence)
    return sorted(findings, key=lambda finding: order.index(finding.consequence))


def is_ok(findings: Iterable[Finding]) -> bool:
    """Return True if clients will notice no difference."""
    return not any(finding.consequence.needs_action for finding in findings)
