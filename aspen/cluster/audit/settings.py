"""Describes changes to cluster settings for the audit log.

Settings hold secrets, so a value never enters the log as it is. Its owner declares a `Description`, which
picks the properties that are safe to show. Any other setting is recorded by its name alone, and only if
somebody has requested the change.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from aspen.base.files import DECODE_ERRORS
from aspen.cluster.audit.notes import build_note, property_lines
from aspen.errors import DnsWireError
from aspen.state.audit.commands import Note
from aspen.state.setting_kinds import RAW, Declaration, Description

OTHER_TOPIC: Final = "setting"
"""The topic of a setting that has no `Description`."""

_OTHER: Final = Declaration("", RAW)


class SettingNotes:
    def __init__(self, declarations: Sequence[Declaration[Any]]) -> None:
        self._declarations = declarations

    def is_recorded(self, setting: str, *, is_requested: bool) -> bool:
        declaration = self._find(setting)
        return declaration.audit is not None or (is_requested and not declaration.is_bookkeeping)

    def describe(self, setting: str, old: bytes | None, new: bytes | None) -> Note:
        """Describe the change of a setting from one value to another. None stands for no value."""
        if new is None:
            action = "deleted"
        elif old is None:
            action = "created"
        else:
            action = "changed"
        declaration = self._find(setting)
        audit = declaration.audit
        if audit is None:
            return Note(OTHER_TOPIC, action, setting)
        name = setting.removeprefix(declaration.prefix)
        try:
            old_value = None if old is None else declaration.codec.decode(old)
            new_value = None if new is None else declaration.codec.decode(new)
            old_lines = _lines(audit, old_value)
            new_lines = _lines(audit, new_value)
        except (*DECODE_ERRORS, DnsWireError):
            # A newer version has written the value in another format. That must not prevent the change.
            return Note(audit.topic, action, name)
        value = new_value or old_value
        apex = audit.apex(value) if audit.apex is not None and value else b""
        if action == "changed" and old_lines == new_lines and audit.hidden_change:
            new_lines.append(audit.hidden_change)
        return build_note(audit.topic, action, old_lines, new_lines, name="" if apex else name, apex=apex)

    def _find(self, setting: str) -> Declaration[Any]:
        return next((each for each in self._declarations if setting.startswith(each.prefix)), _OTHER)


def _lines(audit: Description[Any], value: object) -> list[str]:
    if value is None:
        return []
    described = audit.describe(value)
    return [described] if isinstance(described, str) else list(property_lines(described))
