"""A zone command together with everything that is committed with it.

In the log, this takes up to two wrappers, as in `ZoneLayers(ZoneAttributed(ZoneSignedDiff(…)))`. They are a
released format. All other code works with the flat `ZoneChange`, and converts with `wrap` and `unwrap`.
"""

from __future__ import annotations

from typing import NamedTuple

from aspen.dns.zones.rules import ZoneRecord
from aspen.state.settings import SettingDelete, SettingPut
from aspen.state.zones.commands import (
    AliasLimit,
    AnnotationChanges,
    AttributableCommand,
    Author,
    DelegationEntry,
    Layer,
    VariantChanges,
    ZoneActivate,
    ZoneAttributed,
    ZoneCatalogMember,
    ZoneChunk,
    ZoneCommand,
    ZoneEdit,
    ZoneLayers,
    ZoneSign,
    ZoneSignedDiff,
)
from aspen.state.zones.tables import ZoneTables

Wrapper = ZoneLayers | ZoneAttributed | ZoneCatalogMember | ZoneSignedDiff
"""The zone commands that can contain another one."""
AliasChanges = tuple[SettingPut | SettingDelete, ...]


class ZoneChange(NamedTuple):
    command: ZoneCommand
    author: Author | None = None
    """None for a change that the cluster makes automatically. It isn't recorded in the history."""
    serial: int | None = None
    """If set, the change only applies if the zone has this serial. This needs an author."""
    aliases: AliasChanges = ()
    displaced: tuple[ZoneRecord, ...] = ()
    """The address records that new ALIAS records overwrite, which the history keeps for undo."""
    annotations: AnnotationChanges | None = None
    variants: tuple[VariantChanges, ...] = ()
    alias_limit: AliasLimit | None = None
    records_delegation: bool = False
    """See `DelegationEntry`."""

    @property
    def requested(self) -> ZoneCommand:
        """The command that the author asked for.

        Creating or deleting a child of a signed zone also changes the parent, so the child's command travels
        inside a diff for the parent.
        """
        command = self.command
        return command.child if isinstance(command, ZoneSignedDiff) and command.child is not None else command

    @property
    def is_only_annotations(self) -> bool:
        """True if nothing that is served changes. There is then nothing to sign, and no new serial."""
        is_empty_edit = isinstance(self.command, ZoneEdit) and not self.command.changes
        return is_empty_edit and self.annotations is not None and not self.aliases

    def wrap(self) -> ZoneCommand:
        """Return the command for the log, with only the wrappers that it needs."""
        command = self.command
        if self.author is not None and isinstance(command, AttributableCommand):
            command = ZoneAttributed(command, self.author, self.serial, self.aliases, self.displaced)
        layers: tuple[Layer, ...] = self.variants
        if self.records_delegation:
            layers = (*layers, DelegationEntry())
        if self.alias_limit is not None and isinstance(command, ZoneAttributed):
            layers = (*layers, self.alias_limit)
        if self.annotations is not None and isinstance(command, ZoneAttributed | ZoneChunk):
            return ZoneLayers(command, (self.annotations, *layers))
        if layers and isinstance(command, ZoneAttributed | ZoneEdit | ZoneSignedDiff | ZoneSign):
            return ZoneLayers(command, layers)
        return command


def unwrap(command: ZoneCommand) -> ZoneChange:
    annotations = None
    alias_limit = None
    records_delegation = False
    variants: tuple[VariantChanges, ...] = ()
    if isinstance(command, ZoneLayers):
        annotations = next((layer for layer in command.layers if isinstance(layer, AnnotationChanges)), None)
        variants = tuple(layer for layer in command.layers if isinstance(layer, VariantChanges))
        alias_limit = next((layer for layer in command.layers if isinstance(layer, AliasLimit)), None)
        records_delegation = DelegationEntry() in command.layers
        command = command.command
    if isinstance(command, ZoneAttributed):
        return ZoneChange(
            command.command,
            command.author,
            command.serial,
            command.aliases,
            command.displaced,
            annotations,
            variants,
            alias_limit,
            records_delegation,
        )
    if isinstance(command, ZoneCatalogMember):
        return ZoneChange(command.command, command.author)
    return ZoneChange(
        command,
        annotations=annotations,
        variants=variants,
        alias_limit=alias_limit,
        records_delegation=records_delegation,
    )


def exists_after(changes: AliasChanges) -> dict[str, bool]:
    """Map the setting of each changed alias to whether it exists afterwards."""
    return {change.name: isinstance(change, SettingPut) for change in changes}


def alias_bytes(changes: AliasChanges) -> int:
    value_bytes = sum(len(change.value) for change in changes if isinstance(change, SettingPut))
    return value_bytes + sum(len(change.name) for change in changes)


def apex_of(tables: ZoneTables, command: ZoneCommand) -> bytes | None:
    """Return the zone that an unwrapped command changes, or None if it names none or its import is lost."""
    subject = tables.stage(command.stage_id) if isinstance(command, ZoneActivate) else command
    return getattr(subject, "apex", None)
