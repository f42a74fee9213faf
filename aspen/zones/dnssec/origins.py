"""Keeps the chain of trust intact while pkarr origins come and go.

A signed zone denies every name that it doesn't delegate. So a new origin below one is signed and delegated,
whether it comes from the shared settings or from a member's own. `aspen.zones.edit.delegations` writes the
delegation. A zone that becomes an origin, or stops being one, keeps its keys (see `signers`).
"""

from __future__ import annotations

from collections.abc import Collection
from typing import ClassVar, Final

from aspen.dns.wire.name import name_to_text, relative_to
from aspen.dns.zones.variants import dname_above
from aspen.errors import CannotSign, InputError, ZoneError, with_advice
from aspen.nameserver.origin_keys import signed_origins
from aspen.state.idempotency.attempt import part_of
from aspen.state.zones.reader import LmdbZone
from aspen.zones.dnssec.chain_checks import log_standstill
from aspen.zones.dnssec.maintenance import KeyRollovers
from aspen.zones.dnssec.signers import OriginSigner, Signers
from aspen.zones.signing.delegation import (
    child_ds_records,
    is_signed_here,
    local_parent,
    member_origins,
    signed_origin_above,
)
from aspen.zones.signing.placement import delegates, parent_records

# At this interval, it checks whether the members' origins have changed.
_DNSSEC_ORIGINS_MS: Final = 1_000


class OriginChains:
    """A periodic leader task. The node that changes the shared origins runs it too, to finish at once."""

    name: Final = "delegation of origins"
    interval_ms: ClassVar[int] = _DNSSEC_ORIGINS_MS

    def __init__(self, signers: Signers, rollovers: KeyRollovers) -> None:
        self._signers = signers
        self._rollovers = rollovers
        self._changes = signers.changes
        self._zones = signers.changes.zones
        self._followed: frozenset[bytes] | None = None

    async def run(self, now_ms: int, led_for_ms: int) -> bool:
        """`KeyRollovers` also repairs the delegations, but only every minute."""
        if member_origins(self._zones) != self._followed:
            await self.follow()
        return False

    async def follow(self) -> None:
        """Sign and delegate the new origins, and remove the delegations of former ones."""
        origins = member_origins(self._zones)
        delegations = self._changes.delegations
        new = [OriginSigner(self._signers, apex) for apex in origins if self._is_denied(apex)]
        names = [name for name in await delegations.children(()) if not self._zones.has(name)]
        with part_of(None):  # These commands are safe to repeat.
            for signer in new:
                if not self._has_children(signer.apex, origins):  # It couldn't delegate them.
                    await signer.sign_new()
            await delegations.repair(name for name in names if self._has_ancestor(name))
            for signer in new:
                await self._add_ds(signer)
            for apex in signed_origins(self._changes.signing.keys.settings) - origins:
                if apex not in self._signers.origins and self._is_denied(apex):
                    await OriginSigner(self._signers, apex).unsign()
        self._followed = origins

    async def _add_ds(self, signer: OriginSigner) -> None:
        try:
            await self._rollovers.advance(signer, int(self._changes.now_s()))
        except (CannotSign, ZoneError) as error:
            log_standstill(signer.name, str(error))

    def _is_denied(self, origin: bytes) -> bool:
        """Return True if an origin has no zone, and a parent that Aspen signs doesn't delegate it."""
        parent = None if self._zones.has(origin) else local_parent(self._zones, origin)
        if parent is None:
            return False
        with parent:
            return is_signed_here(self._zones, parent.apex) and not delegates(parent, origin)

    def _has_ancestor(self, name: bytes) -> bool:
        return self._zones.find_apex(name, None) is not None

    def _has_children(self, origin: bytes, origins: Collection[bytes]) -> bool:
        return any(relative_to(name, origin) for name in (*origins, *self._zones.below(origin)))

    # --- refusing what can't work -------------------------------------------------------------

    def check_change(self, old: Collection[bytes], new: Collection[bytes]) -> None:
        """Raise `InputError` if a change of the origins would leave names unsigned or bogus."""
        for origin in sorted({*new} - {*old}):
            if obstacle := self._obstacle(origin, new):
                problem, remedy = obstacle
                summary = f"validators would reject names below the origin {name_to_text(origin)}, because"
                raise InputError(with_advice(f"{summary} {problem}", f": {remedy}"))

    def _obstacle(self, origin: bytes, origins: Collection[bytes]) -> tuple[str, str] | None:
        """Return why validators would reject the names of a new origin, and the remedy."""
        info = self._zones.info(origin)
        if info is not None:
            if info.presigned is not None or self._signers.get(origin).is_shared():
                return "another server signs that zone", "choose a name that is delegated from it"
            return None
        if above := signed_origin_above(self._zones, origin, origins):
            name = name_to_text(above)
            remedy = f"run `aspen zone create {name} --ns <server>` first"
            return f"the signed origin {name} has no zone to hold its delegation", remedy
        parent = local_parent(self._zones, origin)
        if parent is None:
            return None
        with parent:
            is_signed = parent.signatures_id or is_signed_here(self._zones, parent.apex)
            return self._obstacle_in(parent, origin) if is_signed else None

    def _obstacle_in(self, parent: LmdbZone, origin: bytes) -> tuple[str, str] | None:
        name = name_to_text(origin)
        zone = f"the signed zone {name_to_text(parent.apex)}"
        if delegates(parent, origin):
            if child_ds_records(parent, origin) and not OriginSigner(self._signers, origin).is_signed():
                return f"{zone} has a DS record for it", "delete that record first"
            return None
        if not is_signed_here(self._zones, parent.apex):
            return f"{zone} doesn't delegate it", "add NS records for it on the server that signs the zone"
        if dname_above(parent.apex, origin, parent.node) or any(parent_records(parent, origin)):
            return f"{zone} has records there", "delete them, or choose another name"
        if self._zones.below(origin):
            return (
                "it has no zone to delegate those below it",
                f"run `aspen zone create {name} --ns <server>` first",
            )
        return None
