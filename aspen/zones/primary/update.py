"""Dynamic updates (RFC 2136): reads the message, checks the permission, proposes one command, and returns the
outcome as RCODE.

The message is that of a query with its sections renamed: zone, prerequisites, changes, additional data. What
the class, TTL and RDATA of a record say there is a table (§2.4, §2.5). What can be judged without the zone is
judged here (§3.1.1, §3.2.4's FORMERR, §3.4.1's prescan); the rest when the command is applied (`ZoneUpdate`).

NOERROR means that a majority has stored the update. If the outcome is unknown, the answer is SERVFAIL, also
to a retransmission.
"""

from __future__ import annotations

import asyncio
import hashlib
import struct
from collections import OrderedDict
from collections.abc import Callable
from typing import Final, NamedTuple

import structlog

from aspen import limits
from aspen.dns.answer.respond import DnsTransport
from aspen.dns.text.presentation import RDATA
from aspen.dns.wire.message import (
    AAAA,
    ANY,
    CLASS_ANY,
    CLASS_IN,
    CLASS_NONE,
    DNSSEC_OK,
    EDE_NOT_READY,
    EDE_OTHER,
    EDE_PROHIBITED,
    OPT,
    SOA,
    A,
    Edns,
    Rcode,
    RecordView,
    bare_reply,
    is_data_type,
    rdata_of,
    read_record,
    section_counts,
)
from aspen.dns.wire.name import HEADER_BYTES, name_to_text, read_name, relative_to
from aspen.dns.zones.entry_checks import check_entry
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.update_rules import permits
from aspen.dns.zones.zone_file import record_text
from aspen.errors import CommandError, DnsWireError, OutcomeUnknown, ProposalError, ZoneError, ZoneRuleError
from aspen.state.zones.commands import (
    Author,
    ChangeKind,
    Prerequisite,
    PrerequisiteKind,
    RecordUpdate,
    Way,
    ZoneUpdate,
)
from aspen.zones.edit.alias_edit import AliasEdit, ends_alias
from aspen.zones.edit.changes import ZoneChanges
from aspen.zones.edit.proposing import NotApplied, Terms
from aspen.zones.primary.request import NOT_OURS, DnsRequest, Failure, Refusals

log = structlog.get_logger("aspen.dns.updates")

_QUESTION_FIXED_BYTES: Final = 4
_PREREQUISITES: Final = {
    CLASS_ANY: (PrerequisiteKind.NAME_IN_USE, PrerequisiteKind.RRSET_EXISTS),
    CLASS_NONE: (PrerequisiteKind.NAME_NOT_IN_USE, PrerequisiteKind.RRSET_ABSENT),
}


class UpdateZone(NamedTuple):
    """The zone section of an UPDATE message, and the records of the next two."""

    apex: bytes
    """Folded wire name."""
    zclass: int
    end: int
    """The section, as the client spelled it, is `message[HEADER_BYTES:end]`."""
    edns: Edns | None
    prerequisites: list[RecordView]
    changes: list[RecordView]


def parse_update_zone(message_untrusted: bytes) -> UpdateZone:
    """Read the zone section (§3.1.1), and look for an OPT record. Raises `DnsWireError` with FORMERR."""
    message = message_untrusted
    zones, prerequisites, changes, additional = section_counts(message)
    if zones != 1:
        raise DnsWireError("an update names one zone")
    name, offset = read_name(message, HEADER_BYTES)
    end = offset + _QUESTION_FIXED_BYTES
    if end > len(message):
        raise DnsWireError("the zone section runs past the end of the message")
    ztype, zclass = struct.unpack_from(">HH", message, offset)
    if ztype != SOA:
        raise DnsWireError("the type in the zone section is SOA")
    offset, edns, records = end, None, []
    plain = prerequisites + changes
    for index in range(plain + additional):
        record = read_record(message, offset)
        offset = record.rdata_end
        if index < plain:
            records.append(record)
        elif record.rrtype == OPT:
            if edns is not None:
                raise DnsWireError("two OPT records")
            edns = Edns(record.rrclass, record.ttl >> 16 & 0xFF, bool(record.ttl & DNSSEC_OK))
    if offset != len(message):
        raise DnsWireError("bytes after the end of the message")
    return UpdateZone(name.lower(), zclass, end, edns, records[:prerequisites], records[prerequisites:])


def parse_update(message_untrusted: bytes, zone: UpdateZone) -> ZoneUpdate:
    """Read prerequisites and changes. Raises `DnsWireError` carrying FORMERR or NOTZONE."""
    message = message_untrusted
    wanted: list[Prerequisite] = []
    valued: dict[tuple[bytes, int], list[bytes]] = {}
    for record in zone.prerequisites:
        owner = _owner(record, zone)
        if record.ttl:
            raise DnsWireError("a prerequisite has no TTL")
        if record.rrclass == CLASS_IN:
            _check_data_type(record.rrtype)
            valued.setdefault((owner, record.rrtype), []).append(rdata_of(message, record))
        else:
            wanted.append(_prerequisite(record, owner))
    wanted += (
        Prerequisite(PrerequisiteKind.RRSET_IS, owner, rrtype, tuple(rdatas))
        for (owner, rrtype), rdatas in valued.items()
    )
    changes = tuple(_change(message, record, _owner(record, zone)) for record in zone.changes)
    return ZoneUpdate(zone.apex, tuple(wanted), changes)


def _prerequisite(record: RecordView, owner: bytes) -> Prerequisite:
    """RFC 2136 §2.4.1, §2.4.3 to §2.4.5."""
    if record.rdata_end != record.rdata_start:
        raise DnsWireError("a prerequisite of this class has no RDATA")
    kinds = _PREREQUISITES.get(record.rrclass)
    if kinds is None:
        raise DnsWireError(f"class {record.rrclass} in a prerequisite")
    of_name, of_rrset = kinds
    if record.rrtype == ANY:
        return Prerequisite(of_name, owner)
    _check_data_type(record.rrtype)
    return Prerequisite(of_rrset, owner, record.rrtype)


def _change(message: bytes, record: RecordView, owner: bytes) -> RecordUpdate:
    """RFC 2136 §2.5, §3.4.1.3."""
    rrtype = record.rrtype
    if record.rrclass == CLASS_IN:
        _check_data_type(rrtype)
        return RecordUpdate(ChangeKind.ADD, owner, rrtype, record.ttl, rdata_of(message, record))
    if record.ttl:
        raise DnsWireError("a deletion has no TTL")
    if record.rrclass == CLASS_NONE:
        _check_data_type(rrtype)
        return RecordUpdate(ChangeKind.DELETE_RECORD, owner, rrtype, rdata=rdata_of(message, record))
    if record.rrclass != CLASS_ANY:
        raise DnsWireError(f"class {record.rrclass} in an update")
    if record.rdata_end != record.rdata_start:
        raise DnsWireError("the deletion of an RRset has no RDATA")
    if rrtype == ANY:
        return RecordUpdate(ChangeKind.DELETE_NAME, owner)
    _check_data_type(rrtype)
    return RecordUpdate(ChangeKind.DELETE_RRSET, owner, rrtype)


def _owner(record: RecordView, zone: UpdateZone) -> bytes:
    owner = record.owner.lower()
    if relative_to(owner, zone.apex) is None:
        raise DnsWireError("a name outside the zone", Rcode.NOTZONE)
    return owner


def _check_data_type(rrtype: int) -> None:
    if not is_data_type(rrtype):
        raise DnsWireError(f"type {rrtype} is no type of data")


class Updates:
    """Carries out each update once. `now_s` returns seconds since 1970."""

    def __init__(self, changes: ZoneChanges, now_s: Callable[[], float], refusals: Refusals) -> None:
        self._changes = changes
        self._now_s = now_s
        self._refusals = refusals
        self._known: OrderedDict[bytes, tuple[float, asyncio.Task[Failure]]] = OrderedDict()

    async def answer(self, asked: DnsRequest) -> bytes:
        """The reply. Raises `DnsWireError` if the zone section is invalid."""
        message = asked.message
        zone = parse_update_zone(message)
        if zone.edns is not None and zone.edns.version:
            return bare_reply(message, zone.end, zone.edns, Rcode.BADVERS)
        try:
            failure = self._refusal(asked, zone) or await self._once(asked, zone)
        except DnsWireError as error:
            failure = Failure(Rcode(error.rcode))
        return failure.reply(message, zone.end, zone.edns)

    def _refusal(self, asked: DnsRequest, zone: UpdateZone) -> Failure | None:
        """The permission comes first, so that others learn nothing from prerequisites (§3.1, §3.3)."""
        info = self._changes.zones.info(zone.apex) if zone.zclass == CLASS_IN else None
        if info is None or not info.settings.enabled:
            return NOT_OURS
        if not asked.allowed(info.settings.update_acl, info.settings.update_keys):
            self._refusals.note("update_refused", zone=name_to_text(zone.apex), client=asked.client_text)
            return Failure(Rcode.REFUSED, EDE_PROHIBITED)
        return None

    async def _once(self, asked: DnsRequest, zone: UpdateZone) -> Failure:
        """Carry out an update once, even if the datagram is retransmitted. Retransmissions get the same
        result.

        A signed message is recognized by its MAC, whatever address it comes from. So a recorded one isn't
        carried out again by this node while its signature is valid.
        """
        if asked.signer is not None:
            origin, lifetime_ms = asked.signer.mac, limits.DNS_UPDATES_REMEMBERED_MS
        elif asked.transport is DnsTransport.UDP:
            origin, lifetime_ms = repr(asked.client).encode(), limits.DNS_UPDATES_UNSIGNED_MS
        else:
            return await self._propose(asked, zone)
        known_as = hashlib.sha256(origin + b"\0" + asked.message).digest()
        now_s = self._now_s()
        while self._known:
            oldest, (until_s, _) = next(iter(self._known.items()))
            if until_s > now_s and len(self._known) < limits.DNS_UPDATES_REMEMBERED:
                break
            del self._known[oldest]
        known = self._known.get(known_as)
        if known is None or known[0] < now_s:
            task = asyncio.create_task(self._propose(asked, zone))
            known = self._known[known_as] = (now_s + lifetime_ms / 1_000, task)
        # What was begun is finished, also if this client goes away meanwhile.
        return await asyncio.shield(known[1])

    async def _propose(self, asked: DnsRequest, zone: UpdateZone) -> Failure:
        command = parse_update(asked.message, zone)
        apex, client = name_to_text(zone.apex), asked.client_text
        if asked.signer is not None and (rules := asked.signer.key.only):
            touched = [(each.owner, each.rrtype) for each in command.changes]
            if ended := {each.owner for each in command.changes if ends_alias(each)}:
                ended &= AliasEdit(self._changes.zones, zone.apex).before.keys()
                touched += [(owner, rrtype) for owner in ended for rrtype in (A, AAAA)]
            if forbidden := [owner for owner, rrtype in touched if not permits(rules, owner, rrtype)]:
                name, key = name_to_text(forbidden[0]), name_to_text(asked.signer.key.name)
                self._refusals.note("update_refused", zone=apex, client=client, key=key)
                return Failure(Rcode.REFUSED, EDE_PROHIBITED, f"the key {key} may not change this at {name}")
        if (refusal := _refused_record(command, client)) is not None:
            return refusal
        who = f"key {name_to_text(asked.signer.key.name)}" if asked.signer else client.rsplit(":", 1)[0]
        try:
            result = await self._changes.make(command, Terms(Author(who, Way.UPDATE)))
        except OutcomeUnknown:
            log.warning("update_outcome_unknown", zone=apex)
            return Failure(Rcode.SERVFAIL, EDE_OTHER, "it is not known whether the update was made")
        except ProposalError as error:
            return Failure(Rcode.SERVFAIL, EDE_NOT_READY, f"nothing was changed: {error.code}")
        except NotApplied:
            return Failure(Rcode.SERVFAIL)
        except (CommandError, ZoneError.Limit) as error:
            return Failure(Rcode.REFUSED, EDE_OTHER, str(error))
        log.info("zone_updated", zone=apex, client=client, serial=result.serial, status=result.status.value)
        return Failure(Rcode(result.rcode), EDE_OTHER if result.reason else None, result.reason)


def _refused_record(update: ZoneUpdate, client: str) -> Failure | None:
    """Log and refuse the first record that may not be added. Any stored record may be deleted."""
    for change in update.changes:
        if change.kind is ChangeKind.ADD:
            record = ZoneRecord(change.owner, change.rrtype, change.ttl, change.rdata)
            try:
                check_entry(record, update.apex, changes=True)
            except ZoneRuleError as error:
                text, most = record_text(record), limits.DNS_REFUSED_RECORD_CHARS
                shown = text if len(text) <= most else text[:most] + "…"
                zone, rule, reason = name_to_text(update.apex), error.rule, error.reason
                log.info(
                    "update_record_refused", zone=zone, client=client, record=shown, rule=rule, reason=reason
                )
                rcode = Rcode.FORMERR if error.rule == RDATA else Rcode.REFUSED
                return Failure(rcode, EDE_OTHER, f"{shown}: {error.reason}")
    return None
