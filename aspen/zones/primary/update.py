"""Dynamic updates (RFC 2136): parses the message, checks permissions, and proposes a single command.

An UPDATE message has the layout of a query, with the sections renamed to zone, prerequisite, update and
additional. A record's class, TTL and RDATA encode the operation (§2.4, §2.5). This module makes the checks
that don't need the zone's contents (§3.1.1, the FORMERR cases of §3.2.4, and the prescan of §3.4.1). The
state machine makes the others when it applies the `ZoneUpdate` command.

NOERROR means that a quorum has stored the update. If the outcome is unknown, the response is SERVFAIL, and
retransmissions get the same response.
"""

from __future__ import annotations

import asyncio
import hashlib
import struct
from collections import OrderedDict
from collections.abc import Callable
from typing import Final, NamedTuple

import structlog

from aspen.dns.answer.respond import DnsTransport
from aspen.dns.text.presentation import RDATA
from aspen.dns.wire.message import (
    ANY,
    CLASS_ANY,
    CLASS_IN,
    CLASS_NONE,
    CNAME,
    DNSSEC_OK,
    EDE_NOT_READY,
    EDE_OTHER,
    EDE_PROHIBITED,
    OPT,
    SOA,
    Edns,
    Rcode,
    WireRecord,
    bare_reply,
    is_data_type,
    read_record,
    section_counts,
    uncompressed_rdata,
)
from aspen.dns.wire.name import HEADER_BYTES, name_to_text, read_name, relative_to
from aspen.dns.zones.entry_checks import check_entry
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.update_rules import UpdatePolicy
from aspen.dns.zones.variant_name import ZoneName
from aspen.dns.zones.zone_file import record_text
from aspen.errors import (
    CommandError,
    DnsWireError,
    NotLeader,
    OutcomeUnknown,
    ProposalError,
    ZoneError,
    ZoneRuleError,
)
from aspen.operations.zone_data import ChangeChannel
from aspen.state.audit.actor import acting_as
from aspen.state.audit.commands import Actor
from aspen.state.ports import Consistency
from aspen.state.zones.commands import (
    Author,
    ChangeKind,
    Prerequisite,
    PrerequisiteKind,
    RecordUpdate,
    ZoneUpdate,
)
from aspen.state.zones.variant_reader import zones_in_view
from aspen.state.zones.view_reader import ViewReader
from aspen.zones.draft.draft import ZoneDraft
from aspen.zones.draft.proposing import NotApplied
from aspen.zones.edit.commit import ZoneCommitter
from aspen.zones.primary.request import NOT_AUTHORITATIVE, DnsRequest, Outcome, RefusalLog
from aspen.zones.primary.update_access import find_forbidden_name, narrow_name_deletions, policy_for
from aspen.zones.privacy import check_update

log = structlog.get_logger("aspen.dns.updates")

# A refused record is truncated to this length in the response and in the log.
_DNS_REFUSED_RECORD_CHARS: Final = 120
# A node remembers this many updates, so that it doesn't apply a retransmission again.
DNS_UPDATES_REMEMBERED: Final = 4_096
# An unsigned update is remembered only briefly. It is identified only by its sender and content, so a
# deliberate repetition would look like a retransmission.
_DNS_UPDATES_UNSIGNED_MS: Final = 15_000

# A signed update is remembered for as long as its signature can be valid, which is twice `TSIG_FUDGE_S`.
DNS_UPDATES_REMEMBERED_MS: Final = 600_000


_QUESTION_FIXED_BYTES: Final = 4
_EDNS_VERSION_SHIFT: Final = 16
"""The position of the version byte in the TTL field of an OPT record (RFC 6891 §6.1.3)."""
_PREREQUISITES: Final = {
    CLASS_ANY: (PrerequisiteKind.NAME_IN_USE, PrerequisiteKind.RRSET_EXISTS),
    CLASS_NONE: (PrerequisiteKind.NAME_NOT_IN_USE, PrerequisiteKind.RRSET_ABSENT),
}
"""Maps a prerequisite's class to two meanings: one for the type ANY, and one for all other types."""


class UpdateSections(NamedTuple):
    """The zone section of an UPDATE message, and the records of its prerequisite and update sections."""

    apex: bytes
    """The zone's name in lower-cased wire format."""
    zclass: int
    end: int
    """The offset at which the zone section ends. Replies echo the section, in the client's letter case."""
    edns: Edns | None
    prerequisites: list[WireRecord]
    changes: list[WireRecord]


def parse_update_zone(message_untrusted: bytes) -> UpdateSections:
    """Parse the zone section (§3.1.1) and the OPT record, if any. Raises `DnsWireError` with FORMERR."""
    message = message_untrusted
    zone_count, prerequisite_count, change_count, additional_count = section_counts(message)
    if zone_count != 1:
        raise DnsWireError("an update must name exactly one zone")
    name, offset = read_name(message, HEADER_BYTES)
    end = offset + _QUESTION_FIXED_BYTES
    if end > len(message):
        raise DnsWireError("the zone section runs past the end of the message")
    ztype, zclass = struct.unpack_from(">HH", message, offset)
    if ztype != SOA:
        raise DnsWireError("the type in the zone section must be SOA")
    offset = end
    edns = None
    records = []
    record_count = prerequisite_count + change_count
    for index in range(record_count + additional_count):
        record = read_record(message, offset)
        offset = record.rdata_end
        if index < record_count:
            records.append(record)
        elif record.rrtype == OPT:
            if edns is not None:
                raise DnsWireError("two OPT records")
            version = (record.ttl >> _EDNS_VERSION_SHIFT) & 0xFF
            edns = Edns(record.rrclass, version, bool(record.ttl & DNSSEC_OK))
    if offset != len(message):
        raise DnsWireError("bytes after the end of the message")
    return UpdateSections(
        name.lower(), zclass, end, edns, records[:prerequisite_count], records[prerequisite_count:]
    )


def parse_update(message_untrusted: bytes, sections: UpdateSections) -> ZoneUpdate:
    """Parse the prerequisites and changes into a command. Raises `DnsWireError` with FORMERR or NOTZONE."""
    message = message_untrusted
    prerequisites: list[Prerequisite] = []
    expected_rdatas: dict[tuple[bytes, int], list[bytes]] = {}
    for record in sections.prerequisites:
        owner = _checked_owner(record, sections)
        if record.ttl:
            raise DnsWireError("a prerequisite must have a TTL of 0")
        if record.rrclass == CLASS_IN:
            _check_data_type(record.rrtype)
            expected_rdatas.setdefault((owner, record.rrtype), []).append(uncompressed_rdata(message, record))
        else:
            prerequisites.append(_parse_prerequisite(record, owner))
    prerequisites += (
        Prerequisite(PrerequisiteKind.RRSET_IS, owner, rrtype, tuple(rdatas))
        for (owner, rrtype), rdatas in expected_rdatas.items()
    )
    changes = tuple(
        _parse_change(message, record, _checked_owner(record, sections)) for record in sections.changes
    )
    return ZoneUpdate(sections.apex, tuple(prerequisites), changes)


def _parse_prerequisite(record: WireRecord, owner: bytes) -> Prerequisite:
    """Parse a prerequisite that doesn't depend on RDATA (RFC 2136 §2.4.1 and §2.4.3 to §2.4.5)."""
    if record.rdata_end != record.rdata_start:
        raise DnsWireError("a prerequisite of this class must have no RDATA")
    kinds = _PREREQUISITES.get(record.rrclass)
    if kinds is None:
        raise DnsWireError(f"class {record.rrclass} in a prerequisite")
    name_kind, rrset_kind = kinds
    if record.rrtype == ANY:
        return Prerequisite(name_kind, owner)
    _check_data_type(record.rrtype)
    return Prerequisite(rrset_kind, owner, record.rrtype)


def _parse_change(message: bytes, record: WireRecord, owner: bytes) -> RecordUpdate:
    """Parse a record of the update section (RFC 2136 §2.5, §3.4.1.3)."""
    rrtype = record.rrtype
    if record.rrclass == CLASS_IN:
        _check_data_type(rrtype)
        return RecordUpdate(ChangeKind.ADD, owner, rrtype, record.ttl, uncompressed_rdata(message, record))
    if record.ttl:
        raise DnsWireError("a deletion must have a TTL of 0")
    if record.rrclass == CLASS_NONE:
        _check_data_type(rrtype)
        return RecordUpdate(
            ChangeKind.DELETE_RECORD, owner, rrtype, rdata=uncompressed_rdata(message, record)
        )
    if record.rrclass != CLASS_ANY:
        raise DnsWireError(f"class {record.rrclass} in an update")
    if record.rdata_end != record.rdata_start:
        raise DnsWireError("the deletion of an RRset must have no RDATA")
    if rrtype == ANY:
        return RecordUpdate(ChangeKind.DELETE_NAME, owner)
    _check_data_type(rrtype)
    return RecordUpdate(ChangeKind.DELETE_RRSET, owner, rrtype)


def _checked_owner(record: WireRecord, sections: UpdateSections) -> bytes:
    owner = record.owner.lower()
    if relative_to(owner, sections.apex) is None:
        raise DnsWireError("a name outside the zone", Rcode.NOTZONE)
    return owner


def _check_data_type(rrtype: int) -> None:
    if not is_data_type(rrtype):
        raise DnsWireError(f"type {rrtype} is not a data type")


class _RecentUpdate(NamedTuple):
    """An update that is remembered so that a retransmission can be recognized."""

    expires_s: float
    task: asyncio.Task[Outcome]


class Updates:
    """Handles UPDATE messages and deduplicates retransmissions. `now_s` returns Unix time."""

    def __init__(
        self, changes: ZoneCommitter, views: ViewReader, now_s: Callable[[], float], refusals: RefusalLog
    ) -> None:
        self._changes = changes
        self._views = views
        self._now_s = now_s
        self._refusals = refusals
        self._recent: OrderedDict[bytes, _RecentUpdate] = OrderedDict()

    async def answer(self, request: DnsRequest) -> bytes:
        """Process an update and return the reply. Raises `DnsWireError` if the zone section is invalid."""
        message = request.message
        sections = parse_update_zone(message)
        # A reply echoes the request up to `sections.end`, which is the end of the zone section.
        if sections.edns is not None and sections.edns.version != 0:
            return bare_reply(message, sections.end, sections.edns, Rcode.BADVERS)
        try:
            outcome = await self._process(request, sections)
        except DnsWireError as error:
            outcome = Outcome(Rcode(error.rcode))
        return outcome.reply(message, sections.end, sections.edns)

    async def _process(self, request: DnsRequest, sections: UpdateSections) -> Outcome:
        """Apply the update if the client may update the zone.

        Access is checked first, so that other clients can't probe the zone with prerequisites (§3.1, §3.3).
        """
        info = self._changes.zones.info(sections.apex) if sections.zclass == CLASS_IN else None
        if info is None or not info.settings.enabled:
            return NOT_AUTHORITATIVE
        if not info.settings.exists_in((self._views.transfer_view(request.address, request.key_name),)):
            return NOT_AUTHORITATIVE
        policy = policy_for(request, sections.apex, info.settings)
        if policy is None:
            self._refusals.record(
                "update_refused", zone=name_to_text(sections.apex), client=request.client_text
            )
            return Outcome(Rcode.REFUSED, EDE_PROHIBITED)
        return await self._apply_once(request, sections, policy)

    async def _apply_once(
        self, request: DnsRequest, sections: UpdateSections, policy: UpdatePolicy
    ) -> Outcome:
        """Apply an update at most once. Retransmissions get the same result as the original.

        A signed message is recognized by its MAC, regardless of its source address. This also keeps the node
        from applying a replayed message again while its signature is valid.
        """
        if request.signer is not None:
            sender = request.signer.mac
            lifetime_ms = DNS_UPDATES_REMEMBERED_MS  # For as long as the signature can be valid.
        elif request.transport is DnsTransport.UDP:
            sender = repr(request.client).encode()
            lifetime_ms = _DNS_UPDATES_UNSIGNED_MS  # Short, because a client may repeat it on purpose.
        else:
            return await self._propose(request, sections, policy)
        digest = hashlib.sha256(sender + b"\0" + request.message).digest()
        now_s = self._now_s()
        # Evict the oldest entries while they are expired or the table is at its maximum size.
        while self._recent:
            oldest, (until_s, _) = next(iter(self._recent.items()))
            if until_s > now_s and len(self._recent) < DNS_UPDATES_REMEMBERED:
                break
            del self._recent[oldest]
        recent = self._recent.get(digest)
        if recent is None or recent.expires_s < now_s:
            task = asyncio.create_task(self._propose(request, sections, policy))
            recent = _RecentUpdate(now_s + lifetime_ms / 1_000, task)
            self._recent[digest] = recent
        # Finish the update even if this client disconnects.
        return await asyncio.shield(recent.task)

    async def _propose(self, request: DnsRequest, sections: UpdateSections, policy: UpdatePolicy) -> Outcome:
        command = parse_update(request.message, sections)
        try:
            view = await self._select_view(request, sections.apex)
        except ProposalError as error:
            return _not_ready(error)
        name = ZoneName(sections.apex, view)
        zones = zones_in_view(self._changes.zones, view)
        apex = str(name)
        client = request.client_text
        if not policy.is_unrestricted:
            try:
                command = await narrow_name_deletions(self._changes.proposer, zones, command, policy)
            except ProposalError as error:
                return _not_ready(error)
            forbidden = find_forbidden_name(zones, command, policy)
            if forbidden is not None:
                key = name_to_text(policy.key_name)
                self._refusals.record("update_refused", zone=apex, client=client, key=key)
                reason = f"the key {key} may not make this change at {name_to_text(forbidden)}"
                return Outcome(Rcode.REFUSED, EDE_PROHIBITED, reason)
        refusal = _check_added_records(command, client) or self._check_privacy(request, command)
        if refusal is not None:
            return refusal
        changes = [change for change in command.changes if not _is_always_ignored(change, command.apex)]
        if len(changes) < len(command.changes):
            reason = "a CNAME can't be at the zone apex, and an SOA record can't be anywhere else"
            self._refusals.record("update_record_ignored", zone=apex, client=client, reason=reason)
        if request.signer:
            author_name = f"key {name_to_text(request.signer.key.name)}"
        else:
            author_name = client.rsplit(":", 1)[0]  # The address without the port.

        async def build(draft: ZoneDraft) -> None:
            draft.prerequisites = command.prerequisites
            draft.add_updates(changes)

        author = Author(author_name, ChangeChannel.UPDATE)
        try:
            with acting_as(Actor(author.who, author.way.value)):
                result = await self._changes.try_commit(name, build, author)
        except OutcomeUnknown:
            log.warning("update_outcome_unknown", zone=apex)
            return Outcome(Rcode.SERVFAIL, EDE_OTHER, "it is not known whether the update was applied")
        except ProposalError as error:
            return _not_ready(error)
        except NotApplied:
            return Outcome(Rcode.SERVFAIL)
        except (CommandError, ZoneError.Limit, ZoneError.NotFound, ZoneError.RuleBroken) as error:
            return Outcome(Rcode.REFUSED, EDE_OTHER, str(error))
        log.info("zone_updated", zone=apex, client=client, serial=result.serial, status=result.status.value)
        return Outcome(Rcode(result.rcode), EDE_OTHER if result.reason else None, result.reason)

    def _check_privacy(self, request: DnsRequest, update: ZoneUpdate) -> Outcome | None:
        """Networks select no view for an update, so one from a view's network may reach other clients."""
        view = self._views.network_view(request.address)
        if not view or self._views.transfer_view(request.address, request.key_name):
            return None
        remedy = f"add the sender to the view with --key or --secondary of `aspen view set {view}`"
        try:
            check_update(self._changes.zones, update.apex, view, update.changes, remedy)
        except ZoneError as error:
            zone = name_to_text(update.apex)
            self._refusals.record(
                "update_not_private", zone=zone, client=request.client_text, reason=str(error)
            )
            return Outcome(Rcode.REFUSED, EDE_PROHIBITED, error.message.summary)
        return None

    async def _select_view(self, request: DnsRequest, apex: bytes) -> str:
        """Return the view that an update changes, or an empty string for the zone itself.

        The update creates the zone's variant if there is none, so its names never become public. For the same
        reason, a replica that lags must first learn whether the key has just been added to a view, which may
        be the cluster's first.

        A zone that exists only in that view needs no variant.
        """
        proposer = self._changes.proposer
        try:
            await proposer.barrier(Consistency.LEADER)  # The leader's lease saves a round trip.
        except NotLeader:
            await proposer.barrier(Consistency.CONSISTENT)
        view = self._views.transfer_view(request.address, request.key_name)
        info = self._changes.zones.info(apex)
        if info is not None and info.settings.views == (view,) and info.variant(view) is None:
            return ""
        return view


def _not_ready(error: ProposalError) -> Outcome:
    return Outcome(Rcode.SERVFAIL, EDE_NOT_READY, f"nothing was changed: {error.code}")


def _is_always_ignored(change: RecordUpdate, apex: bytes) -> bool:
    """Return True for an addition that §3.4.2.2 ignores, whatever the zone contains.

    A CNAME is ignored beside other data, which the apex always has, and an SOA record where there is none to
    replace. The state machine would refuse the whole update for these two, so they must not reach it.
    """
    return change.kind is ChangeKind.ADD and change.rrtype == (CNAME if change.owner == apex else SOA)


def _check_added_records(update: ZoneUpdate, client: str) -> Outcome | None:
    """Log and refuse the first added record that isn't allowed. Deletions are always allowed."""
    for change in update.changes:
        if change.kind is ChangeKind.ADD:
            record = ZoneRecord(change.owner, change.rrtype, change.ttl, change.rdata)
            try:
                check_entry(record, update.apex, is_edit=True)
            except ZoneRuleError as error:
                text = record_text(record)
                if len(text) > _DNS_REFUSED_RECORD_CHARS:
                    text = text[:_DNS_REFUSED_RECORD_CHARS] + "…"
                log.info(
                    "update_record_refused",
                    zone=name_to_text(update.apex),
                    client=client,
                    record=text,
                    rule=error.rule,
                    reason=error.reason,
                )
                rcode = Rcode.FORMERR if error.rule == RDATA else Rcode.REFUSED
                return Outcome(rcode, EDE_OTHER, f"{text}: {error.reason}")
    return None
