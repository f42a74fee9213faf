"""The handlers for a zone's DNSSEC keys, which PowerDNS calls cryptokeys, and the zone's DNSSEC fields.

Aspen keeps signing a zone until its parent has removed the DS record. Clients expect to see the effect of
their request at once, so this API reports such a zone as unsigned.
"""

from __future__ import annotations

from contextlib import suppress

from msgspec.structs import replace

from aspen.dns.dnssec.records import NSEC3PARAM
from aspen.dns.dnssec.rollover import Stage, ZoneKeys
from aspen.dns.text.presentation import format_rdata
from aspen.dns.wire.name import name_to_text
from aspen.errors import HttpError, InputError, SigningKeyUnusable
from aspen.http.ignored import IgnoredInputLog
from aspen.http.server.routing import Call, Handler
from aspen.operations import Operation
from aspen.operations.zone_data import PolicyChange
from aspen.state.idempotency.attempt import has_taken_effect
from aspen.zones.dnssec.admin import DnssecAdmin
from aspen.zones.powerdns import operations, representations
from aspen.zones.powerdns.requests import PowerDnsKey, PowerDnsZone, decode_body
from aspen.zones.signing.denial import check_nsec3_name, parse_nsec3param


class DnssecRoutes:
    """The caller of a handler must have checked that the zone exists and that the client may access it."""

    def __init__(self, dnssec_admin: DnssecAdmin, ignored_log: IgnoredInputLog) -> None:
        self._ignored_log = ignored_log
        self._dnssec_admin = dnssec_admin
        self._zones = dnssec_admin.changes.zones

    def handlers(self) -> dict[Operation, Handler]:
        return {
            operations.KEYS: self.keys,
            operations.ADD_KEY: self.add_key,
            operations.KEY: self.key,
            operations.CONFIRM_KEY: self.confirm_key,
            operations.DELETE_KEY: self.delete_key,
        }

    def _lasting_keys(self, apex: bytes) -> ZoneKeys | None:
        """Return a zone's keys, or None if it is unsigned or will be once the parent removes the DS."""
        keys = self._dnssec_admin.keys_of(apex)
        return None if keys is None or keys.ring.rollover_at(Stage.LEAVE) else keys

    def stays_signed(self, apex: bytes) -> bool:
        info = self._zones.info(apex)
        if info is None or not info.signatures_id:
            return False
        if info.presigned is None:
            with suppress(SigningKeyUnusable):  # The zone is signed even if this node can't read its keys.
                return self._lasting_keys(apex) is not None
        return True

    def nsec3param(self, apex: bytes) -> str:
        """Return the value of a zone's field `nsec3param`."""
        with self._zones.reading(apex) as zone:
            rdata = b"" if zone is None else zone.nsec3param
        return format_rdata(NSEC3PARAM, rdata).lower() if rdata and self.stays_signed(apex) else ""

    async def check_nsec3param(
        self, apex: bytes, requested: PowerDnsZone, ignored: list[str], *, is_secondary: bool
    ) -> PowerDnsZone:
        """Return a request that has `nsec3param` only if the zone must be signed with it.

        The zone may not exist yet. Raises `InputError` or `ZoneError.RuleBroken`.
        """
        is_signed = self.stays_signed(apex)
        will_be_signed = is_signed if requested.dnssec is None else requested.dnssec
        without_field = replace(requested, nsec3param=None)
        if not requested.changes_nsec3param(self.nsec3param(apex)):
            # An unsigned zone may have used NSEC3 before, so an empty value matters when signing starts.
            return requested if will_be_signed and not is_signed else without_field
        if requested.nsec3param:
            parse_nsec3param(requested.nsec3param)
        info = self._zones.info(apex)
        if is_secondary or (info is not None and info.presigned is not None):
            ignored.append("nsec3param: another server signs this zone")
            return without_field
        if not requested.nsec3param:
            return requested if will_be_signed else without_field
        if not will_be_signed:
            raise InputError('only a signed zone can use NSEC3: send `nsec3param` with `"dnssec": true`')
        check_nsec3_name(apex)
        return requested

    async def set_signing(self, apex: bytes, requested: PowerDnsZone, *, is_resumed: bool) -> None:
        """Apply the fields `dnssec` and `nsec3param` of a request that `check_nsec3param` has returned."""
        may_be_half_done = is_resumed and self._dnssec_admin.keys_of(apex) is not None
        if requested.nsec3param:
            await self._dnssec_admin.secure(apex, PolicyChange(nsec3param=requested.nsec3param))
        elif requested.nsec3param == "":
            await self._dnssec_admin.secure(apex, PolicyChange(denial="nsec"))
        elif requested.dnssec and (may_be_half_done or not self.stays_signed(apex)):
            await self._dnssec_admin.secure(apex)
        elif requested.dnssec is False and (may_be_half_done or self.stays_signed(apex)):
            await self._dnssec_admin.unsecure(apex, force=False)

    def _keys_by_tag(self, apex: bytes) -> dict[str, dict[str, object]]:
        return representations.cryptokeys(apex, self._lasting_keys(apex))

    async def keys(self, _call: Call, apex: bytes) -> object:
        return [*self._keys_by_tag(apex).values()]

    async def key(self, _call: Call, apex: bytes, tag: str) -> dict[str, object]:
        key = self._keys_by_tag(apex).get(tag)
        if key is None:
            raise HttpError(404, "not_found", "the zone has no such key")
        return key

    async def add_key(self, call: Call, apex: bytes, body: bytes) -> object:
        ignored: list[str] = []
        policy = decode_body(body, PowerDnsKey).policy(ignored)
        if self._keys_by_tag(apex) and not has_taken_effect():
            raise InputError("the zone is signed already: use `aspen zone rollover` to replace its keys")
        status = await self._dnssec_admin.secure(apex, policy)
        self._ignored_log.record(call.caller, ignored, zone=name_to_text(apex))
        return self._keys_by_tag(apex)[str(status.key_tag)]

    async def confirm_key(self, call: Call, apex: bytes, tag: str, body: bytes) -> None:
        key = await self.key(call, apex, tag)
        requested = decode_body(body, PowerDnsKey)
        keeps_active = requested.active in (None, key["active"])
        keeps_published = requested.published in (None, key["published"])
        if not (keeps_active and keeps_published):
            raise InputError("keys can't be switched individually: use `aspen zone rollover` or `unsecure`")

    async def delete_key(self, call: Call, apex: bytes, tag: str) -> None:
        if has_taken_effect() and tag not in self._keys_by_tag(apex):
            if not self.stays_signed(apex):  # Otherwise, somebody has signed the zone again.
                await self._dnssec_admin.unsecure(apex, force=False)
            return
        await self.key(call, apex, tag)
        key_types = sorted(str(key["keytype"]) for key in self._keys_by_tag(apex).values())
        # Outside a rollover, a zone has either one CSK, or one KSK and one ZSK.
        is_rolling_over = key_types not in (["csk"], ["ksk", "zsk"])
        if is_rolling_over:
            raise InputError(
                "a rollover removes its old key automatically; `aspen zone unsecure` stops signing"
            )
        await self._dnssec_admin.unsecure(apex, force=False)
