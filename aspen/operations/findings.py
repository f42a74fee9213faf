"""The type of the problems and warnings about a zone's records, its settings or a file that is imported."""

from __future__ import annotations

from typing import Final, Literal

import msgspec

from aspen.errors import Message

Level = Literal["problem", "warning"]

ALIAS_DIFFERS: Final = "alias-differs"
"""The rule of a warning that the zone's ALIAS records end up different from the file's."""
ANNOTATIONS_DIFFER: Final = "comments-differ"
"""The rule of a warning that comments or disabled records were skipped, kept or removed."""


class Fix(msgspec.Struct, frozen=True):
    """A change to the RRset of a finding that would resolve the finding."""

    label: str
    """What the change does, as a short imperative."""
    remove: tuple[str, ...]
    """The data of the records to remove."""
    add: tuple[str, ...] = ()


class ZoneFinding(msgspec.Struct, frozen=True, omit_defaults=True):
    """A problem or warning about a name, its records of one type, a setting, or a line of a file."""

    level: Level
    name: str
    """The fully qualified owner name. It is empty for a file, and if `reason` has the name instead."""
    type: str
    """The record type, or empty if the finding concerns the name as a whole."""
    rule: str
    """A short, machine-readable identifier of the check. Some findings about a file have none."""
    reason: str
    fix: Fix | None = None
    summary: str = ""
    """`reason` without `data` and without the advice for the command line."""
    data: str = ""
    """The record's data, possibly shortened, if the finding concerns a single record."""
    target: str = ""
    """The name that the record points to, if the finding is that it doesn't exist or has no address."""
    zone: str = ""
    """The zone or variant, if a change to another one has caused the finding."""
    record: str = ""
    """The record or RRset, in a finding of an import or a paste."""
    line: int | None = None
    """The line of the file, or 0 for none. The findings of an import or a paste always have it."""
    setting: str | None = None
    """The zone setting, or empty for none. The warnings in a zone's details always have it."""

    def __post_init__(self) -> None:
        msgspec.structs.force_setattr(self, "summary", self.summary or self.reason)

    @property
    def rrset(self) -> str:
        """The name, followed by the type if there is one."""
        return f"{self.name} {self.type}".rstrip()

    @property
    def message(self) -> Message:
        """Both texts, each starting with `data` if there is any."""
        return Message(self.reason, f"{self.data}: {self.summary}" if self.data else self.summary)


def file_warning(line: int, message: str | Message, rule: str = "", record: str = "") -> ZoneFinding:
    """Return a warning about a line of a file, or about the whole file if `line` is 0."""
    reason, summary = Message.of(message)
    return ZoneFinding("warning", "", "", rule, reason, summary=summary, record=record, line=line)


def file_problem(line: int, message: str | Message, rule: str, record: str = "") -> ZoneFinding:
    """Like `file_warning`, for an error that makes the whole file fail."""
    return msgspec.structs.replace(file_warning(line, message, rule, record), level="problem")
