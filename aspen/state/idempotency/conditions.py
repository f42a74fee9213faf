"""Applies a command only if an object hasn't changed since a client read it (see `aspen.http.conditions`).

What `subject_digest` covers is part of the replicated format.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from enum import IntEnum
from typing import Any, Final

import msgspec

from aspen.base.limits.format import SETTING_NAME_BYTES
from aspen.dns.wire.name import name_to_text
from aspen.errors import CommandError, ZoneError
from aspen.state.context import ApplyContext
from aspen.state.idempotency.commands import Idempotent, Step
from aspen.state.store.environment import TableStore, Txn, pairs_under
from aspen.state.zones.commands import ZoneDelete
from aspen.state.zones.history import HistoryTable, variant_history_name
from aspen.state.zones.tables import ZoneInfo, ZoneTables
from aspen.state.zones.validation import validate_zone_command

_DIGEST_BYTES: Final = 16


class Aspect(IntEnum):
    SETTING = 0
    ZONE = 1
    """A zone's settings and primaries."""
    RECORDS = 2
    """Like `ZONE`, and the history. Unlike the serial, that ignores signatures and ALIAS addresses."""
    SIGNING = 3


class Subject(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The part of the state that a condition refers to."""

    aspect: Aspect
    setting: str
    """The name of a setting. For a zone, this is a prefix that the zone's ID completes."""
    apex: bytes = b"\0"
    view: str = ""
    """Limits `RECORDS` to one variant."""


class Conditional(msgspec.Struct, frozen=True, tag=95, array_like=True, forbid_unknown_fields=True):
    """Apply a step only if the subject still has a digest."""

    subject: Subject
    digest: bytes
    step: Step | Idempotent


class ConditionalResult(msgspec.Struct, frozen=True):
    step_result: Any = None
    """None if the step wasn't applied."""
    changed_subject: bool = False


@dataclass(slots=True)
class Condition:
    """The condition of a running request."""

    subject: Subject
    digest: bytes
    description: str
    is_pending: bool = True
    """False once the request has changed the subject itself. Its later steps only complete that change."""

    def wrap(self, step: Step | Idempotent) -> Conditional:
        return Conditional(self.subject, self.digest, step)

    def unwrap(self, result: ConditionalResult) -> Any:
        """Return the result of a wrapped step, or raise `failure`."""
        if result.step_result is None:
            raise self.failure()
        if result.changed_subject:
            self.is_pending = False
        return result.step_result

    def failure(self) -> ZoneError:
        return ZoneError.ChangedSince(f"{self.description} was changed since it was read")


def validate_subject(subject: Subject) -> None:
    """Raise `CommandError` unless the subject can be looked up."""
    if not 1 <= len(subject.setting.encode()) <= SETTING_NAME_BYTES:
        raise CommandError(f"a setting's name must be 1 to {SETTING_NAME_BYTES} bytes")
    validate_zone_command(ZoneDelete(subject.apex))  # This command consists of only a zone's name.


def subject_digest(store: TableStore, txn: Txn, subject: Subject) -> bytes:
    """Return a hash of the subject's current state. A subject that doesn't exist has one too."""
    settings = store.tables["settings"]
    state: object = None
    if subject.aspect is Aspect.SETTING:
        state = txn.get(subject.setting.encode(), db=settings)
    elif (info := ZoneTables(store, txn).info(subject.apex)) is not None:
        setting = txn.get(f"{subject.setting}{info.zone_id}".encode(), db=settings)
        state = info.zone_id, setting, _zone_state(HistoryTable(store, txn), subject, info)
    if subject.aspect is Aspect.SIGNING:  # A pkarr origin has its keys under its name.
        prefix = f"{subject.setting}{name_to_text(subject.apex)}/".encode()[:SETTING_NAME_BYTES]
        state = state, list(pairs_under(txn, settings, prefix))
    return hashlib.sha256(msgspec.msgpack.encode(state)).digest()[:_DIGEST_BYTES]


def _zone_state(history: HistoryTable, subject: Subject, info: ZoneInfo) -> object:
    if subject.aspect is Aspect.SIGNING:
        return info.signatures_id
    if subject.aspect is Aspect.ZONE:
        return info.settings, info.primaries
    views = [variant.view for variant in info.variants if subject.view in ("", variant.view)]
    names = [variant_history_name(info.zone_id, view) for view in views]
    if not subject.view:
        names.append(subject.apex)
    return info.settings, info.primaries, [(name, history.span(name).end) for name in names]


def apply_conditional(
    handlers: Mapping[type, Callable[[ApplyContext, Any], Any]], context: ApplyContext, command: Conditional
) -> ConditionalResult:
    def is_unchanged() -> bool:
        return subject_digest(context.store, context.txn, command.subject) == command.digest

    if not is_unchanged():
        return ConditionalResult()
    result = handlers[type(command.step)](context, command.step)
    return ConditionalResult(result, changed_subject=not is_unchanged())
