"""Wraps zone and setting commands in `Audited` before they are proposed."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, get_args

from aspen.cluster.audit.settings import SettingNotes
from aspen.cluster.audit.signing_keys import SIGNING_PREFIXES, SigningKeyNotes
from aspen.cluster.audit.zone_notes import zone_notes
from aspen.state.audit.actor import AUTOMATIC, current_actor
from aspen.state.audit.commands import Actor, Audited, Note
from aspen.state.commands import Command
from aspen.state.setting_kinds import Declaration
from aspen.state.settings import LmdbSettings, SettingCommand, SettingDelete, SettingPut, SettingsSwap
from aspen.state.store.environment import TableStore
from aspen.state.zones import commands as zones
from aspen.state.zones.change import ZoneChange, apex_of, unwrap
from aspen.state.zones.tables import ZoneTables
from aspen.zones.signing.incremental import Encryptor

AUDITED_TYPES: Final = frozenset(get_args(zones.ZoneCommand | SettingCommand))
"""The command types that `Auditor.wrap` accepts."""

Housekeeping = (
    zones.ZoneStage
    | zones.ZoneChunk
    | zones.ZoneAbandon
    | zones.ZoneCollect
    | zones.ZoneTrimHistory
    | zones.ZoneSecondaryStatus
    | zones.ZoneConfirm
)
"""The zone commands that change neither the records that are served nor any setting."""


class Auditor:
    def __init__(
        self,
        store: TableStore,
        declarations: Sequence[Declaration[Any]],
        encryptor: Encryptor,
        read_barrier: Callable[[], Awaitable[None]],
    ) -> None:
        self._store = store
        self._settings = LmdbSettings(store)
        self._setting_notes = SettingNotes(declarations)
        self._signing_keys = SigningKeyNotes(store, encryptor)
        self._read_barrier = read_barrier

    async def wrap(self, command: Any) -> Command:
        """Return the command to propose in place of one of the `AUDITED_TYPES`. Raises `ProposalError`."""
        if isinstance(command, SettingPut | SettingDelete):
            return await self._wrap_setting(command)
        if isinstance(command, SettingsSwap):
            return self._wrap_swap(command)
        return await self._wrap_zone_command(command)

    async def _wrap_setting(self, command: SettingPut | SettingDelete) -> Command:
        actor = current_actor()
        name = command.name
        is_signing = name.startswith(SIGNING_PREFIXES)
        is_recorded = is_signing or self._setting_notes.is_recorded(name, is_requested=actor != AUTOMATIC)
        if not is_recorded:
            return command
        if is_signing:
            notes = self._signing_keys.for_setting(command)
        else:
            await self._read_barrier()  # The old value may have just been written through another node.
            new_value = command.value if isinstance(command, SettingPut) else None
            notes = (self._setting_notes.describe(name, self._settings.get(name), new_value),)
        return Audited(command, actor, notes=notes) if notes else command

    def _wrap_swap(self, command: SettingsSwap) -> Command:
        """The old values need no read barrier, because the command has no effect if they are outdated."""
        notes = [
            self._setting_notes.describe(name, self._settings.get(name), value)
            for name, value in command.values
            if self._setting_notes.is_recorded(name, is_requested=True)
        ]
        return Audited(command, current_actor(), notes=tuple(notes)) if notes else command

    async def _wrap_zone_command(self, command: zones.ZoneCommand) -> Command:
        change = unwrap(command)
        inner = change.command
        if isinstance(inner, Housekeeping) or _confirms_serial(command):
            return command
        actor = _actor_of(change)
        notes: list[Note] = []
        if isinstance(inner, zones.ZoneSignedDiff | zones.ZoneSign) and inner.keys:
            notes += self._signing_keys.for_zone(inner.apex, inner.zone_id, inner.keys)
        with self._store.read() as txn:
            notes = [*zone_notes(self._store, txn, change), *notes]
            tables = ZoneTables(self._store, txn)
            apexes = dict.fromkeys(filter(None, (apex_of(tables, inner), apex_of(tables, change.requested))))
        return Audited(command, actor, tuple(apexes), tuple(notes))


def _confirms_serial(command: zones.ZoneCommand) -> bool:
    """Return True for the refresh of a secondary zone that was up to date."""
    return isinstance(command, zones.ZoneRefresh) and not (
        command.content or command.removed or command.added
    )


def _actor_of(change: ZoneChange) -> Actor:
    if change.author is not None:
        return Actor(change.author.who, change.author.way.value)
    # A change of records that has no author is automatic, even if it follows from a request.
    command = change.command
    is_signed_edit = isinstance(command, zones.ZoneSignedDiff) and not (command.keys or command.child)
    if is_signed_edit or isinstance(command, zones.ZoneUpdate | zones.ZoneEdit):
        return AUTOMATIC
    return current_actor()
