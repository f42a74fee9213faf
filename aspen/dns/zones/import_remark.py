"""The form in which imports and other bulk changes report their errors and warnings."""

from __future__ import annotations

from typing import Final

import msgspec

from aspen.errors import Message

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
