"""The reply cache: finds the entry for a query, and files the pipeline's replies.

Theory of operation
-------------------

A query consists of a name and a *shape*, which is everything else that the reply depends on: the type, a few
flags, the size limit, the client's views, and whether it is inside. An entry is a reply without its ID and
question, which are copied from each query::

    ID (query) + flags and counts (entry) + question (query) + records and OPT record (entry)

Owners that repeat the queried name are pointers to the question, so they follow its letter case. Stored names
keep their own case, so in the entries for mixed-case queries they never point to the question. If the records
of the answer rotate, one entry serves all of their orders.

With each reply, the pipeline says how far it reaches (`Reach`). A query looks for an entry in two places:

1. Under its lower-cased name. This needs no read.
2. Under its group (see `groups`), such as the missing names below `example.`, which takes one read. Random
   names thus share an entry. Its key includes the length of the name, because that determines the offsets in
   compression pointers. For names that exist, the entry may be a frame for their stored records (see
   `frames`). Their replies are then also filed under their names, if there is room.

An entry is used only if its ACLs admit the client, its signatures are still valid, its data is unchanged (see
`dependencies`), and the reply fits. In every other case the pipeline answers, so only it ever refuses a
client or decides what to leave out.
"""

from __future__ import annotations

from typing import Final

from aspen.base.native import i64, mypyc_attr
from aspen.base.z32 import KEY_CHARS, decode_key
from aspen.dns.answer.lookup import AnswerContext, find_in_packet, find_zone_of_key
from aspen.dns.answer.packet_answers import Outcome
from aspen.dns.answer.validity import Reach, Validity
from aspen.dns.cache.dependencies import Both, Changes, Dependency, OnPacket, OnSettings, Reads
from aspen.dns.cache.entries import READ_OVERHEAD_BYTES, ZONE_OVERHEAD_BYTES, Entries, Entry
from aspen.dns.cache.frames import Frame, Nsec3Frame, cut_nsec3_frame, signed_zone
from aspen.dns.cache.groups import Group, NameGroups
from aspen.dns.dnssec.nsec3 import hash_name
from aspen.dns.wire.message import AAAA, ID_BYTES, SRV, A, Query, read_record, section_counts
from aspen.dns.wire.name import HEADER_BYTES, OCTETS, split_labels
from aspen.dns.zones.zone import SignedZone
from aspen.errors import IdentityError

# A larger reply is not cached.
DNS_CACHE_ENTRY_BYTES: Final = 16_384

# The key of a single name is the name and the shape. Other keys start with a byte that no name starts with.
_MISSING: Final = b"M"
_NO_DATA: Final = b"N"
_STORED: Final = b"S"
_PACKETS: Final = b"P"
_ROTATING_TYPES: Final = (A, AAAA, SRV)


@mypyc_attr(acyclic=True, free_list_len=1)
class Lookup:
    """A query that has no entry under its own name, on its way through the cache."""

    def __init__(
        self, query: Query, shape: bytes, name_key: bytes, client: bytes, groups: NameGroups
    ) -> None:
        self.query = query
        self.shape = shape
        self.name_key = name_key
        self.client = client
        self.groups = groups
        self.is_hit = True
        """False if the reply's records had to be read from the replica."""
        self.group: Group | None = None
        self.group_key = b""
        self.gap_key = b""


class ReplyCache:
    def __init__(self, context: AnswerContext, changes: Changes) -> None:
        self.entries = Entries()
        self.now_s = 0
        self._changes = changes
        self._origins = context.origins
        self._packets = context.packets
        self._read_packet = context.packets.packet_answers
        labels = [label for origin in context.origins for label in split_labels(origin)]
        self._has_plain_origins = all(len(label) != KEY_CHARS for label in labels)
        """False if an origin has a label that could be taken for a public key."""

    # --- finding ------------------------------------------------------------------------------

    def get(self, key: bytes, client: bytes) -> Entry | None:
        """Return a valid entry. Raises the errors of `PacketSource`."""
        entry = self.entries.by_key.get(key)
        if entry is None or self.now_s >= entry.until_s:
            return None
        # The ACL comes first, so that a denied client causes no DHT lookup.
        if entry.clients is not None and client not in entry.clients:
            return None
        changes = self._changes
        if entry.checked_at < max(changes.zones_at, changes.any_packet_at):
            if not entry.dependency.holds(changes):
                return None
            if not entry.dependency.is_volatile():
                entry.checked_at = changes.now
        entry.used_at_s = self.now_s
        return entry

    def find_by_group(self, lookup: Lookup) -> Entry | None:
        """Like `get`, but for the entry that a name shares with others."""
        name = lookup.query.name
        offset: i64 = 0
        while length := name[offset]:
            end = offset + 1 + length
            if length == KEY_CHARS and (origin := name[end:]) in self._origins:
                return self._find_in_packet(lookup, origin, offset) if self._has_plain_origins else None
            offset = end
        group = lookup.groups.find(name, lookup.query.qtype)
        if group is None:
            return None
        lookup.group = group
        if group.reach is Reach.MISSING:
            return self._find_missing(lookup, group)
        return self._find_existing(lookup, group)

    def _find_missing(self, lookup: Lookup, group: Group) -> Entry | None:
        lookup.group_key = _group_key(_MISSING, group.encloser, lookup)
        entry = self.get(lookup.group_key, lookup.client)
        signed = signed_zone(group, lookup.query)
        if signed is None:
            return entry
        if isinstance(entry, Nsec3Frame):
            lookup.is_hit = False
            entry = entry.with_link(signed, group, self.now_s)
        if entry is not None:
            return entry
        lookup.gap_key = lookup.group_key + _gap(signed, group)
        return self.get(lookup.gap_key, lookup.client)

    def _find_existing(self, lookup: Lookup, group: Group) -> Entry | None:
        if group.reach is Reach.STORED:
            lookup.group_key = b"%b%b%b" % (_STORED, group.encloser, lookup.shape)
        else:
            lookup.group_key = _group_key(_NO_DATA, group.encloser, lookup)
        shared = self.get(lookup.group_key, lookup.client)
        if shared is None:
            return None
        lookup.is_hit = False
        if isinstance(shared, Frame):
            entry = shared.with_rrset(group, lookup.query, self.now_s)
        else:
            entry = shared.copy()
        if entry is not None and self.entries.admits(lookup.name_key):
            self._put(lookup.name_key, entry)
        return entry

    def _find_in_packet(self, lookup: Lookup, origin: bytes, key_offset: i64) -> Entry | None:
        name = lookup.query.name
        origin_offset = key_offset + 1 + KEY_CHARS
        lookup.group_key = b"%b%b%b" % (_PACKETS, origin, lookup.shape)
        frame = self.get(lookup.group_key, lookup.client)
        if not isinstance(frame, Frame):
            return None
        try:
            public_key = decode_key(name[key_offset + 1 : origin_offset])
        except IdentityError:
            return None
        published = self._read_packet(public_key)
        context = lookup.groups.context
        block = context.members.blocks.get(public_key) if published is None else published
        if block is None and find_zone_of_key(context, origin, name[key_offset:]) is not None:
            return None
        answer = find_in_packet(block, name[:key_offset], lookup.query.qtype)
        if answer is None or answer.outcome is Outcome.CNAME:
            return None
        lookup.is_hit = False
        if answer.outcome is Outcome.SUCCESS:
            entry = frame.with_answer(answer.record_count, answer.records)
        else:
            entry = frame.with_denial(
                answer, self._origins[origin].negative_authority(HEADER_BYTES + origin_offset)
            )
        if answer.outcome is not Outcome.NXDOMAIN and self.entries.admits(lookup.name_key):
            on_packet = OnPacket(self._packets, public_key, published, self._changes.now)
            entry.dependency = Both(entry.dependency, on_packet)
            entry.size += READ_OVERHEAD_BYTES
            self._put(lookup.name_key, entry)
        return entry

    # --- filing -------------------------------------------------------------------------------

    def file(self, lookup: Lookup, reply: bytes, validity: Validity, reads: Reads) -> None:
        """Keep the pipeline's reply to a query that had no entry."""
        reach = validity.reach
        if reach is Reach.NONE or len(reply) > DNS_CACHE_ENTRY_BYTES:
            return
        group = lookup.group
        key = lookup.name_key
        if reach is Reach.GAP and lookup.gap_key:
            key = lookup.gap_key
        elif group is not None and reach is group.reach and reach is not Reach.STORED:
            key = lookup.group_key
        admits_entry = self.entries.admits(key)
        # A frame is admitted by its own key, because the names that need it may never repeat.
        admits_frame = reach in (Reach.STORED, Reach.PACKETS, Reach.GAP) and self.entries.admits(
            lookup.group_key
        )
        if not admits_entry and not admits_frame:
            return
        header = reply[ID_BYTES:HEADER_BYTES]
        sections = reply[lookup.query.question_end :]
        entry = Entry(header, sections, _on_zones(lookup, validity), validity.clients, validity.until_s)
        if admits_frame and (frame := _cut_frame(lookup, entry, reply, reach)) is not None:
            self._put(lookup.group_key, frame)
        if not admits_entry:
            return
        if validity.reads_settings:
            entry.dependency = Both(entry.dependency, OnSettings(self._changes.now))
        for dependency in reads.values():
            entry.dependency = Both(entry.dependency, dependency)
        entry.size += READ_OVERHEAD_BYTES * (len(reads) + validity.reads_settings)
        entry.size += ZONE_OVERHEAD_BYTES * (len(validity.apexes) - 1)
        if validity.turns:
            entry.rotate(validity.turns, validity.turn, _rotating_bounds(reply, lookup.query.question_end))
        self._put(key, entry)

    def _put(self, key: bytes, entry: Entry) -> None:
        self.entries.put(key, entry, self.now_s)


def _group_key(kind: bytes, encloser: bytes, lookup: Lookup) -> bytes:
    return b"%b%b%b%b" % (kind, encloser, lookup.shape, OCTETS[len(lookup.query.name)])


def _rotating_bounds(reply: bytes, question_end: int) -> tuple[int, ...]:
    """Locate the rotating RRset for `Entry.rotate`. The rest of an answer is aliases and signatures."""
    bounds: list[int] = []
    offset = question_end
    for _ in range(section_counts(reply)[1]):
        record = read_record(reply, offset)
        if record.rrtype in _ROTATING_TYPES:
            if not bounds:
                bounds.append(offset - question_end)
            bounds.append(record.rdata_end - question_end)
        offset = record.rdata_end
    return tuple(bounds)


def _gap(zone: SignedZone, group: Group) -> bytes:
    """Identify the link of the zone's chain that covers a missing name."""
    nsec3param = group.region.nsec3param
    if not nsec3param:
        return zone.gap(group.next_closer)
    link_hash, _ = zone.encoded_nsec3(hash_name(group.next_closer, nsec3param))
    return b"#" + link_hash


def _on_zones(lookup: Lookup, validity: Validity) -> Dependency:
    dependency: Dependency = lookup.groups.dependency(validity.apexes[0])
    for apex in validity.apexes[1:]:
        dependency = Both(dependency, lookup.groups.dependency(apex))
    return dependency


def _cut_frame(lookup: Lookup, entry: Entry, reply: bytes, reach: Reach) -> Frame | None:
    group = lookup.group
    if group is None:
        return Frame(entry, reply) if reach is Reach.PACKETS and lookup.group_key else None
    if reach is Reach.STORED and group.reach is Reach.STORED:
        return Frame(entry, reply)
    if reach is Reach.GAP and group.reach is Reach.MISSING:
        return cut_nsec3_frame(entry, reply, lookup.query, group)
    return None
