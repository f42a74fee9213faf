"""How much of a zone a command rewrites, so that none holds the writers of a cluster for long.

All records of a name stand in one value (`aspen.state.zones.content`), which is read and written whole. So a
few changes at each of many large names are much work. The bound is checked where a command is proposed,
never where it is applied: what is in the log must be applied by all alike.
"""

from __future__ import annotations

from aspen.errors import CommandTooLarge
from aspen.limits import ZONE_EDIT_CHANGES, ZONE_REWRITTEN_BYTES, ZONE_STEP_RECORDS
from aspen.state.commands import Command
from aspen.state.store.environment import TableStore
from aspen.state.zones import commands as zones
from aspen.state.zones.content import content_prefix, name_key
from aspen.state.zones.tables import StageInfo, ZoneInfo, ZoneTables


def check_work(store: TableStore, command: Command) -> None:
    """Raises `CommandTooLarge` for a command of too many records, or that names records of too much size, by
    this replica."""
    if isinstance(command, zones.ZoneBy):
        command = command.command
    if isinstance(command, zones.ZoneUpdate | zones.ZoneEdit):
        if len(command.changes) > ZONE_EDIT_CHANGES:
            raise CommandTooLarge(f"at most {ZONE_EDIT_CHANGES} changes in one command")
        owners = {change.owner for change in command.changes}
    elif isinstance(command, zones.ZoneStep | zones.ZoneRefresh):
        if len(command.removed) + len(command.added) > ZONE_STEP_RECORDS:
            raise CommandTooLarge(
                f"with its signatures, this change has more than {ZONE_STEP_RECORDS} records: "
                "change fewer at a time"
            )
        owners = {record.owner for records in (command.removed, command.added) for record in records}
    elif isinstance(command, zones.ZoneStage | zones.ZoneChunk):
        owners = {record.owner for record in command.records}
    else:
        return
    with store.read() as txn:
        tables = ZoneTables(store, txn)
        if isinstance(command, zones.ZoneStage | zones.ZoneChunk):
            found: StageInfo | ZoneInfo | None = tables.stage(command.stage_id)
        else:
            found = tables.info(command.apex)
        if found is None:
            return
        prefix, end, size = content_prefix(found.content_id), -len(command.apex), 0
        for owner in owners:
            size += len(txn.get(prefix + name_key(owner[:end]), db=tables.rrsets) or b"")
            if size > ZONE_REWRITTEN_BYTES and len(owners) > 1:
                raise CommandTooLarge(
                    f"the names of this change hold more than {ZONE_REWRITTEN_BYTES} bytes of records: "
                    "change fewer names at a time"
                )
