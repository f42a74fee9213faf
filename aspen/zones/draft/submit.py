"""Proposes zone changes.

An import contract restricts who may use this module. Everybody else goes through `aspen.zones.edit.commit`.
"""

from __future__ import annotations

from aspen.errors import CommandError, CommandTooLarge, InvariantViolation, ZoneError
from aspen.state.commands import Rejected
from aspen.state.ports import Proposer, propose_setting
from aspen.state.zones.change import ZoneChange
from aspen.state.zones.commands import ZoneCommand, ZoneResult, ZoneStatus
from aspen.zones.draft.proposing import NotApplied


async def propose_zone(proposer: Proposer, command: ZoneCommand) -> ZoneResult:
    """Raises `ProposalError`, `CommandTooLarge`, or `ZoneError.Limit` for any other exceeded limit."""
    try:
        result = await proposer.propose(command)
    except CommandTooLarge:
        raise
    except CommandError as error:
        raise ZoneError.Limit(str(error)) from None
    if isinstance(result, Rejected):
        raise NotApplied(result.reason)
    if not isinstance(result, ZoneResult):
        raise InvariantViolation("a zone command returned a result of the wrong type")
    return result


async def propose_change(proposer: Proposer, change: ZoneChange) -> ZoneResult:
    """Raises as `propose_zone` does. A command without an author has no room for changes to aliases."""
    wrapped = change.wrap()
    result = await propose_zone(proposer, wrapped)
    if wrapped is change.command and result.status is ZoneStatus.DONE:
        for alias in change.aliases:
            await propose_setting(proposer, alias)
    return result
