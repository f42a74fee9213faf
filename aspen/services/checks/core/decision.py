"""Decides which addresses of a service are in DNS. docs/explanation/health-checks.md explains the rules.

The decision has two steps. First, each address gets the state for which a majority of all voters have voted,
or else keeps its state. Second, the states determine the service's mode and the addresses to serve.

`decide` is idempotent: given its own result and the same votes, it returns that result again. The leader
writes only differences, so it writes nothing while the votes stay the same.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Set
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from aspen.base import limits
from aspen.operations.checks import (
    CHECK_OWNER,
    PENDING_OUTPUT,
    STANDBY_OUTPUT,
    AddressState,
    CheckChange,
    Mode,
)
from aspen.operations.registry import OwnedInstance
from aspen.services.checks.core.config import ServiceCheck, Target
from aspen.services.checks.core.verdicts import Votes


class AddressRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    address: str
    state: AddressState = "pending"
    since_ms: int = 0
    in_dns: bool = False
    last_failure: str = ""


class Decision(msgspec.Struct, frozen=True, omit_defaults=True):
    """The stored outcome of a service's check."""

    mode: Mode = "pending"
    addresses: dict[str, AddressRecord] = {}
    """The addresses by ID. A removed address stays here for as long as it is still served."""
    retired: tuple[str, ...] = ()
    """The IDs of removed addresses whose instances have yet to be deleted."""
    changes: tuple[CheckChange, ...] = ()
    """The most recent changes, newest first."""


class Registrations(NamedTuple):
    """What the service registry contributes to the decision."""

    ids: Set[str] = frozenset()
    """The IDs of all instances of the service."""
    drained: Set[str] = frozenset()
    families: Set[int] = frozenset()
    """The address families of the instances that have registered themselves."""
    passing_families: Set[int] = frozenset()
    """The address families of those among them that pass and aren't drained."""


class _Selection(NamedTuple):
    mode: Mode
    served: Set[str]
    """The IDs of the addresses that are in DNS."""


def decide(
    check: ServiceCheck, previous: Decision, votes: Votes, registrations: Registrations, now_ms: int
) -> Decision:
    records = {
        target.id: _count_votes(target, previous.addresses.get(target.id), votes, now_ms)
        for target in check.targets.values()
    }
    selection = _select(check, records, votes, registrations)
    if selection is None:
        was_served = {address_id for address_id, record in previous.addresses.items() if record.in_dns}
        selection = _Selection(previous.mode, was_served - registrations.drained)
        for address_id in sorted(selection.served - records.keys()):
            records[address_id] = previous.addresses[address_id]

    changes = []
    for address_id, record in records.items():
        updated = replace(record, in_dns=address_id in selection.served)
        records[address_id] = updated
        before = previous.addresses.get(address_id, AddressRecord(record.address))
        if (updated.state, updated.in_dns) != (before.state, before.in_dns):
            reason = _explain(before, updated, selection.mode, is_drained=address_id in registrations.drained)
            changes.append(_change(address_id, updated, reason, now_ms))
    for address_id, record in previous.addresses.items():
        if address_id not in records:
            changes.append(
                _change(address_id, replace(record, in_dns=False), "removed from the list", now_ms)
            )

    removed = {*previous.addresses, *previous.retired} - records.keys()
    retired = tuple(sorted(address_id for address_id in removed if address_id in registrations.ids))
    return Decision(selection.mode, records, retired, (*changes, *previous.changes)[: limits.CHECK_CHANGES])


def _count_votes(target: Target, previous: AddressRecord | None, votes: Votes, now_ms: int) -> AddressRecord:
    record = previous or AddressRecord(target.address)
    state = votes.agreed_state(target.probe_id)
    if state is None or state == record.state:
        return record
    last_failure = votes.failure(target.probe_id) if state == "failing" else record.last_failure
    return replace(record, state=state, since_ms=now_ms, last_failure=last_failure)


def _select(
    check: ServiceCheck, records: Mapping[str, AddressRecord], votes: Votes, registrations: Registrations
) -> _Selection | None:
    """Select the addresses to serve. Return None if the answers must stay as they are for now."""
    by_state: dict[AddressState, list[Target]] = {"pending": [], "passing": [], "failing": []}
    for target in check.targets.values():
        if target.id not in registrations.drained:
            by_state[records[target.id].state].append(target)
    primaries = [target for target in by_state["passing"] if not target.is_backup]
    backups = [target for target in by_state["passing"] if target.is_backup]
    working_families = _families(primaries) | registrations.passing_families
    backup_families = _families(backups)

    # A new address may be about to pass. If its family depends on it, acting now would cause a brief
    # failover or an empty answer.
    for target in by_state["pending"]:
        is_covered = target.family in working_families or (
            target.is_backup and target.family in backup_families
        )
        if not is_covered and not votes.is_complete(target.probe_id):
            return None

    all_primaries = [target for target in check.targets.values() if not target.is_backup]
    lost_families = (_families(all_primaries) | registrations.families) - working_families
    if backups and (lost_families & backup_families or not working_families):
        # The backups take over both families, except one for which none of them passes.
        remaining = [target for target in primaries if target.family not in backup_families]
        return _Selection("backup", _ids(backups + remaining))
    if working_families:
        return _Selection("primary", _ids(primaries))
    if by_state["pending"] and not by_state["failing"]:
        return None  # The voters can't decide on any address.
    if check.config.when_all_fail == "none":
        return _Selection("all_failing", frozenset())
    return _Selection("all_failing", _ids(target for target in by_state["failing"] if not target.is_backup))


def _families(targets: Iterable[Target]) -> Set[int]:
    return {target.family for target in targets}


def _ids(targets: Iterable[Target]) -> Set[str]:
    return {target.id for target in targets}


def _change(address_id: str, record: AddressRecord, reason: str, now_ms: int) -> CheckChange:
    return CheckChange(now_ms, address_id, record.address, record.state, record.in_dns, reason)


def _explain(before: AddressRecord, after: AddressRecord, mode: Mode, *, is_drained: bool) -> str:
    if after.state != before.state:
        return after.last_failure if after.state == "failing" else "the check passes"
    if is_drained:
        return "drained"
    if mode == "backup":
        return "the backups are in use"
    if mode == "all_failing":
        return "all addresses fail"
    return "the primary addresses are in use"


def build_instance(check: ServiceCheck, target: Target, record: AddressRecord) -> OwnedInstance:
    """Return the instance that represents an address. For such an instance, `passing` means "in DNS".

    `registry.check_result` and `dashboard/services/services.js` derive the address's state from the output.
    """
    output = ""
    if record.state == "pending":
        output = PENDING_OUTPUT
    elif record.state == "failing":
        output = record.last_failure
    elif not record.in_dns:
        output = STANDBY_OUTPUT
    return OwnedInstance(
        addresses=(record.address,),
        port=check.config.port,
        tags=("backup",) if target.is_backup else (),
        passing=record.in_dns,
        output=output,
        ttl_s=check.config.ttl_s,
        owner=CHECK_OWNER,
    )
