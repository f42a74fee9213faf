"""Configures checks and reports their status, for both the HTTP routes and the embedded API."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

import structlog

from aspen.base import limits
from aspen.errors import CheckError, InputError
from aspen.operations import registry
from aspen.operations.checks import (
    CheckConfig,
    CheckedAddress,
    CheckList,
    CheckRemoved,
    CheckStatus,
    CheckSummary,
    CheckWritten,
)
from aspen.services.checks.core.config import ServiceCheck, validate_config, validate_load
from aspen.services.checks.core.decision import AddressRecord
from aspen.services.checks.core.verdicts import Votes
from aspen.services.checks.leader import plan_update, read_registrations
from aspen.services.checks.store import CHECK_CONFIGS, CheckStore
from aspen.state.idempotency.attempt import skip_applied_change
from aspen.state.idempotency.continuation import Continuation
from aspen.state.kv.commands import KvDelete
from aspen.state.ports import Consistency, Proposer, propose_kv, propose_setting

log = structlog.get_logger("aspen.checks")

_DRAINED_IDS: Final = Continuation("drained addresses", list[str])

# The removal of a check waits at most this long for the voters to stop and the addresses to leave DNS.
CHECK_REMOVE_MS: Final = 2_000


@dataclass
class CheckAdmin:
    """Its methods raise `InputError`, `CheckError` and the errors of `Proposer.propose`."""

    store: CheckStore
    proposer: Proposer
    voters: Callable[[], Sequence[int]]
    current_votes: Callable[[], Votes]
    """Returns the votes that this node knows to be current."""
    origins: Sequence[str]
    """The pkarr origins, under which services have their DNS names."""
    allow_local: bool
    has_leader: bool = True
    """False in a plan, where nobody removes the instances of a deleted check."""
    _lock: asyncio.Lock = field(default_factory=asyncio.Lock, init=False)
    """Keeps concurrent requests to this node from exceeding the limits together."""

    async def put(self, service: str, config_untrusted: CheckConfig, *, dry_run: bool) -> CheckWritten:
        service = registry.parse_service(service)
        config = validate_config(config_untrusted, allow_local=self.allow_local)
        check = ServiceCheck(service, config)
        async with self._lock:
            await self.proposer.barrier(Consistency.CONSISTENT)
            checks = self.store.checks()
            validate_load({**checks, service: check}.values())
            previous = checks.get(service)
            gains_primaries = bool(config.addresses) and not self.store.has_primaries(service)
            registered = self.store.registered_ids(service)
            if gains_primaries and registered:
                raise _has_instances(service, registered)
            _require_room(check, registered)
            changed = previous is None or previous.config != config
            before = {} if previous is None else previous.targets
            if await self._resume(service):
                changed = True
            elif changed and not dry_run:
                removed_ids = before.keys() - check.targets.keys()
                self._save_drains(service, removed_ids)
                await propose_setting(self.proposer, CHECK_CONFIGS.put(service, config))
                if gains_primaries:
                    await self._yield_to_instances(service, previous)
                log.info("check_configured", service=service, addresses=len(check.targets))
                await self._remove_drains(service, removed_ids)
        return CheckWritten(
            service=service,
            config=config,
            changed=changed,
            dry_run=dry_run,
            added=tuple(target.address for target in check.targets.values() if target.id not in before),
            removed=tuple(target.address for target in before.values() if target.id not in check.targets),
            voters=tuple(self.voters()),
            failover_ms=check.failover_ms,
            names=self._names(service),
        )

    async def _yield_to_instances(self, service: str, previous: ServiceCheck | None) -> None:
        """Restore the previous check, and fail, if an instance has registered while the new one was written.

        No command can depend on both a setting and a range of keys, so each side looks for the other after
        its write. A registration that finds the check withdraws, and one that remains has therefore won.
        """
        await _poll(lambda: not self.store.registered_ids(service), CHECK_REMOVE_MS)
        if registered := self.store.registered_ids(service):
            undo = CHECK_CONFIGS.put(service, previous.config) if previous else CHECK_CONFIGS.delete(service)
            await propose_setting(self.proposer, undo)
            raise _has_instances(service, registered)

    async def remove(self, service: str, *, dry_run: bool) -> CheckRemoved:
        service = registry.parse_service(service)
        if await self._resume(service):  # The check is gone, and with it the list of addresses.
            return CheckRemoved(service, (), dry_run)
        await self.proposer.barrier(Consistency.CONSISTENT)
        check = self._require_check(service)
        if not dry_run:
            self._save_drains(service, check.targets)
            await propose_setting(self.proposer, CHECK_CONFIGS.delete(service))
            log.info("check_removed", service=service)
            await _poll(lambda: not self.has_leader or self._has_ended(check), CHECK_REMOVE_MS)
            await self._remove_drains(service, check.targets)
        return CheckRemoved(service, tuple(target.address for target in check.targets.values()), dry_run)

    def _drained(self, service: str, address_ids: Iterable[str]) -> list[str]:
        return [each for each in address_ids if self.store.kv.get(_drain_marker(service, each)) is not None]

    def _save_drains(self, service: str, address_ids: Iterable[str]) -> None:
        if drained := self._drained(service, address_ids):
            _DRAINED_IDS.save(drained)

    async def _resume(self, service: str) -> bool:
        """If an earlier attempt has changed the check, finish that request and return True."""
        if skip_applied_change() is None:
            return False
        if drained := _DRAINED_IDS.load():
            await self.proposer.barrier(Consistency.CONSISTENT)
            check = self.store.checks().get(service)
            if check is None:  # A drained instance must not return to DNS before the leader removes it.
                await _poll(lambda: not self.store.decision(service).revision, CHECK_REMOVE_MS)
            added_again = () if check is None else check.targets
            await self._remove_drains(service, (each for each in drained if each not in added_again))
        return True

    async def _remove_drains(self, service: str, address_ids: Iterable[str]) -> None:
        """Delete the drain markers of removed addresses, which would otherwise apply to a later check."""
        markers = tuple(_drain_marker(service, each) for each in self._drained(service, address_ids))
        for start in range(0, len(markers), limits.KV_BATCH_KEYS):
            await propose_kv(self.proposer, KvDelete(markers[start : start + limits.KV_BATCH_KEYS]))

    def _has_ended(self, check: ServiceCheck) -> bool:
        """Return True if a removed check's instances are gone, and the voters have stopped its probes."""
        if self.store.decision(check.service).revision:
            return False
        remaining = self.store.checks().values()
        shared = {target.probe_id for other in remaining for target in other.targets.values()}
        probe_ids = {target.probe_id for target in check.targets.values()} - shared
        return not any(map(self.store.votes(self.voters()).count, probe_ids))

    def summaries(self) -> CheckList:
        """Summarize all checks, as the local replica has them."""
        summaries = []
        for service, check in self.store.checks().items():
            decision = self.store.decision(service).value
            records = [
                record for address_id, record in decision.addresses.items() if address_id in check.targets
            ]
            summary = CheckSummary(
                service=service,
                check=check.config.check,
                mode=decision.mode,
                addresses=len(check.targets),
                passing=sum(record.state == "passing" for record in records),
                in_dns=sum(record.in_dns for record in records),
            )
            summaries.append(summary)
        return CheckList(tuple(summaries))

    async def status(self, service: str, wait_ms: int) -> CheckStatus:
        """Return a check's status in the local replica, after waiting up to `wait_ms` for it to settle."""
        service = registry.parse_service(service)
        if not 0 <= wait_ms <= limits.CHECK_WAIT_MS:
            raise InputError(f"wait_ms must be between 0 and {limits.CHECK_WAIT_MS}")
        if wait_ms:
            await _poll(lambda: self._is_settled(self._require_check(service)), wait_ms)
        check = self._require_check(service)
        # Test this first, so that the rest of the status is at least as recent.
        is_settled = self._is_settled(check)
        decision = self.store.decision(service).value
        votes = self.current_votes()
        drained = read_registrations(service, self.store.service_entries(service), set(check.targets)).drained
        addresses = []
        for target in check.targets.values():
            record = decision.addresses.get(target.id, AddressRecord(target.address))
            address = CheckedAddress(
                id=target.id,
                address=target.address,
                backup=target.is_backup,
                state=record.state,
                in_dns=record.in_dns and target.id not in drained,
                drained=target.id in drained,
                since_ms=record.since_ms,
                passes=votes.count(target.probe_id)["passing"],
                last_failure=votes.failure(target.probe_id) or record.last_failure,
                votes=votes.of(target.probe_id),
            )
            addresses.append(address)
        return CheckStatus(
            service=service,
            config=check.config,
            mode=decision.mode,
            settled=is_settled,
            voters=votes.voters,
            failover_ms=check.failover_ms,
            names=self._names(service),
            aliases=self.store.aliases_of(self._names(service)),
            addresses=tuple(addresses),
            changes=decision.changes,
        )

    def _is_settled(self, check: ServiceCheck) -> bool:
        votes = self.current_votes()
        if not all(votes.is_complete(target.probe_id) for target in check.targets.values()):
            return False
        previous = self.store.decision(check.service).value
        entries = self.store.service_entries(check.service)
        return not plan_update(check, previous, votes, entries, now_ms=0).writes

    def _require_check(self, service: str) -> ServiceCheck:
        check = self.store.checks().get(service)
        if check is None:
            raise CheckError.NotFound(f"{service} has no checked addresses")
        return check

    def _names(self, service: str) -> tuple[str, ...]:
        return tuple(f"{service}.service.{origin}".rstrip(".") + "." for origin in self.origins)


def _has_instances(service: str, registered: set[str]) -> CheckError:
    return CheckError.Taken(
        f"{service} has an instance {min(registered)} that registered itself, so it can only have checked "
        "backups: choose another service name"
    )


def _require_room(check: ServiceCheck, registered: set[str]) -> None:
    """Require that the addresses fit beside the service's instances that have registered themselves."""
    if taken := registered & check.targets.keys():
        reason = f"{check.service} has an instance {min(taken)} that registered itself: remove it first"
        raise CheckError.Taken(reason)
    if len(registered) + len(check.targets) > limits.SERVICE_INSTANCES:
        raise InputError(f"{check.service} would have more than {limits.SERVICE_INSTANCES} instances")


def _drain_marker(service: str, address_id: str) -> bytes:
    return registry.service_key(service, address_id) + registry.DRAINED


async def _poll(condition: Callable[[], bool], timeout_ms: int) -> None:
    """Wait until `condition` is true, or the time is up."""
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_ms / 1_000):
            while not condition():  # noqa: ASYNC110  It depends on settings, keys and the membership.
                await asyncio.sleep(limits.CHECK_POLL_MS / 2_000)
