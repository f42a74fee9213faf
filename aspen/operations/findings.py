"""The type of every warning about a zone."""

from __future__ import annotations

from typing import Final, Literal

import msgspec

from aspen.errors import Message

Level = Literal["problem", "warning"]


class Fix(msgspec.Struct, frozen=True):
    """A change to the RRset of a finding that would resolve the finding."""

    label: str
    """What the change does, as a short imperative."""
    remove: tuple[str, ...]
    """The data of the records to remove."""
    add: tuple[str, ...] = ()


class ZoneFinding(msgspec.Struct, frozen=True, omit_defaults=True):
    """A problem or warning about a name, or about its records of one type."""

    level: Level
    name: str
    """The fully qualified owner name."""
    type: str
    """The record type, or empty if the finding concerns the name as a whole."""
    rule: str
    """A short, machine-readable identifier of the check."""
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

    def __post_init__(self) -> None:
        msgspec.structs.force_setattr(self, "summary", self.summary or self.reason)

    @property
    def message(self) -> Message:
        """Both texts, each starting with `data` if there is any."""
        return Message(self.reason, f"{self.data}: {self.summary}" if self.data else self.summary)


ALIAS_DIFFERS: Final = "alias-differs"
"""The rule of a warning that the zone's ALIAS records end up different from the file's."""
ANNOTATIONS_DIFFER: Final = "comments-differ"
"""The rule of a warning that comments or disabled records were skipped, kept or removed."""


class ImportRemark(msgspec.Struct, frozen=True, omit_defaults=True):
    """An error or a warning about an imported zone."""

    line: int
    """The line number, or 0 if the remark is about the whole file."""
    reason: str
    rule: str = ""
    record: str = ""
    summary: str = ""
    """`reason` without the advice for the command line."""
    zone: str = ""
    """The zone or variant that the warning is about, if it isn't the imported one."""

    def __post_init__(self) -> None:
        msgspec.structs.force_setattr(self, "summary", self.summary or self.reason)

    @classmethod
    def of(cls, line: int, message: str | Message, rule: str = "", record: str = "") -> ImportRemark:
        reason, summary = Message.of(message)
        return cls(line, reason, rule, record, summary)

    @property
    def message(self) -> Message:
        return Message(self.reason, self.summary)


class AclWarning(msgspec.Struct, frozen=True):
    """A warning about a setting that probably allows more than the operator intended."""

    setting: str
    """It is empty for a finding of the zone check."""
    rule: str
    """`open-updates`, `address-or-key`, or the rule of a finding."""
    reason: str
    summary: str = ""
    """`reason` without the names that the settings have in the API and on the command line."""
