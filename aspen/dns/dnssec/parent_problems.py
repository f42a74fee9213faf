"""The phrases with which a rollover records why it is waiting for the parent zone.

`Rollover.waits_for` holds a server's name, a space and a phrase. Nothing else about the problem is stored,
and other versions read it too, so these phrases are part of the stored format and must not be reworded.
"""

from __future__ import annotations

from typing import Final

from aspen.operations.zone_data import ParentProblem

UNKNOWN_SERVERS: Final = "its servers"
"""Takes the place of the server's name if the parent zone's servers can't be found."""
RESOLVER: Final = "the resolver"
NO_ADDRESS: Final = "has no address"
NO_ANSWER: Final = "doesn't answer"
NOT_SERVING: Final = "doesn't serve"
NOT_SIGNED: Final = f"{NOT_SERVING} the signed parent zone, but an unsigned one"
NO_DS: Final = "doesn't have it"
FOREIGN_DS: Final = "has the DS of another key"
OBSOLETE_DS: Final = "still has the DS"

_PROBLEMS: Final[dict[str, ParentProblem]] = {
    NO_ADDRESS: "unreachable",
    NO_ANSWER: "unreachable",
    NOT_SERVING: "unreachable",
    NO_DS: "no-ds",
    FOREIGN_DS: "foreign-ds",
    OBSOLETE_DS: "obsolete-ds",
    # Earlier versions stored these phrases.
    "has that of another key": "foreign-ds",
    "still has that of key": "obsolete-ds",
}


def decode_parent_problem(waits_for: str) -> tuple[ParentProblem, str]:
    """Return the problem and the server that has it. Both are empty if `waits_for` names no such problem."""
    if waits_for.startswith(UNKNOWN_SERVERS):
        return "no-servers", ""
    server = RESOLVER if waits_for.startswith(f"{RESOLVER} ") else waits_for.partition(" ")[0]
    for phrase, problem in _PROBLEMS.items():
        if waits_for.startswith(f"{server} {phrase}"):
            return problem, server
    return "", ""


def is_unreachable(waits_for: str) -> bool:
    """Return True if the server that a rollover waits for can't be found or asked."""
    problem, _server = decode_parent_problem(waits_for)
    return problem in ("no-servers", "unreachable")
