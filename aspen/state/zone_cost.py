"""Limits how much of a zone one command may rewrite, so that no command blocks the cluster's writes for long.

All records of a name are stored in one value (see `aspen.state.zones.content`), which is always read and
written as a whole. So a few changes to each of many large names add up to a lot of work.

The limit is checked only when a command is proposed. Once a command is in the log, every member must apply
it, even a member whose version has a different limit.
"""

from __future__ import annotations

from itertools import accumulate
from typing import Final

from aspen.base.limits import ZONE_DIFF_COMMAND_RECORDS, ZONE_EDIT_CHANGES
from aspen.errors import CommandTooLarge
from aspen.state.commands import Command
from aspen.state.store.environment import TableStore
from aspen.state.zones import commands as zones
from aspen.state.zones.change import Wrapper, unwrap
from aspen.state.zones.content import stored_sizes
from aspen.state.zones.tables import StageInfo, ZoneInfo, ZoneTables

# Maximum total size of the stored records of all names that one command changes.
ZONE_REWRITTEN_BYTES: Final = 8 * 1_048_576


def check_diff_size(records: int) -> None:
    """Raise `CommandTooLarge` if one diff can't remove and add this many records."""
    if records > ZONE_DIFF_COMMAND_RECORDS:
        raise CommandTooLarge(
            f"with its signatures, this change has more than {ZONE_DIFF_COMMAND_RECORDS} records: "
            "change fewer records at a time"
        )


def check_zone_cost(store: TableStore, command: Command) -> None:
    """Raise `CommandTooLarge` if a command has too many records, or touches names that store too much data.

    The stored sizes are taken from the local replica.
    """
    if isinstance(command, Wrapper):
        command = unwrap(command).command
    if isinstance(command, zones.ZoneUpdate | zones.ZoneEdit):
        if len(command.changes) > ZONE_EDIT_CHANGES:
            raise CommandTooLarge(f"a command can have at most {ZONE_EDIT_CHANGES} changes")
        owners = {change.owner for change in command.changes}
    elif isinstance(command, zones.ZoneSignedDiff | zones.ZoneRefresh):
        check_diff_size(len(command.removed) + len(command.added))
        owners = {record.owner for records in (command.removed, command.added) for record in records}
    elif isinstance(command, zones.ZoneStage | zones.ZoneChunk):
        owners = {record.owner for record in command.records}
    else:
        return
    with store.read() as txn:
        tables = ZoneTables(store, txn)
        if isinstance(command, zones.ZoneStage | zones.ZoneChunk):
            target: StageInfo | ZoneInfo | None = tables.stage(command.stage_id)
        else:
            target = tables.info(command.apex)
        if target is None:
            return
        for size in accumulate(stored_sizes(txn, tables.rrsets, target.content_id, command.apex, owners)):
            # A change to a single name is always allowed, because it can't be split any further.
            if size > ZONE_REWRITTEN_BYTES and len(owners) > 1:
                raise CommandTooLarge(
                    f"the names in this change have more than {ZONE_REWRITTEN_BYTES} bytes of records: "
                    "change fewer names at a time"
                )
