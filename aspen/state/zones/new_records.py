"""Adds the records of a new zone, or of an import's chunk, to a content, and checks the zone rules."""

from __future__ import annotations

from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.rules import ZoneRecord, check_record
from aspen.dns.zones.zone import Node
from aspen.errors import ZoneRuleError
from aspen.state.zones.content import Content
from aspen.state.zones.edit import with_records
from aspen.state.zones.refusal import NO_INDEX, RecordRefused


class _Additions:
    """The records that a command adds to one RRset."""

    def __init__(self, existing: RRset | None, ttl: int) -> None:
        self.existing = existing
        self.ttl = ttl if existing is None else existing.ttl
        self.rdatas: list[bytes] = []


class _PendingName:
    """The records that a command adds to one name."""

    def __init__(self, owner: bytes, old: Node) -> None:
        self._owner = owner
        self._node = {rrtype: old[rrtype] for rrtype in old}
        self._by_type: dict[int, _Additions] = {}

    def additions(self, rrtype: int, ttl: int) -> _Additions:
        additions = self._by_type.get(rrtype)
        if additions is None:
            additions = self._by_type[rrtype] = _Additions(self._node.get(rrtype), ttl)
        return additions

    def put_into(self, content: Content) -> int:
        """Put the merged node, and return the number of records by which it has grown."""
        added = 0
        for rrtype, additions in self._by_type.items():
            existing = additions.existing
            rrset = self._node[rrtype] = with_records(rrtype, additions.ttl, existing, additions.rdatas)
            added += len(rrset.rdatas) - (0 if existing is None else len(existing.rdatas))
        content.put(self._owner, self._node)
        return added


def add_records(
    content: Content, records: tuple[ZoneRecord, ...], *, complete: bool, other_ttls: list[int] | None = None
) -> int:
    """Add records to a new content, and return the number added, without duplicates. Raises `RecordRefused`.

    Pass `complete=False` if more records will follow, so that the apex may still lack SOA and NS records.

    `other_ttls` controls what happens if the records of an RRset have different TTLs. If it is None, they are
    rejected. If it is a list, the RRset gets the lowest TTL, and the indexes of the mismatched records are
    appended to the list. Passing a list also selects the `lenient` mode of `check_record`.
    """
    lenient = other_ttls is not None
    # The index of each owner's last record. Errors about the name as a whole are attributed to it.
    last_index: dict[bytes, int] = {}
    names: dict[bytes, _PendingName] = {}
    for index, record in enumerate(records):
        owner, rrtype, ttl, rdata = record
        try:
            check_record(record, content.apex, lenient=lenient)
        except ZoneRuleError as error:
            raise RecordRefused(index, error) from None
        last_index[owner] = index
        name = names.get(owner)
        if name is None:
            name = names[owner] = _PendingName(owner, content.get(owner))
        rrset = name.additions(rrtype, ttl)
        rrset.rdatas.append(rdata)
        if rrset.ttl != ttl:
            if other_ttls is None:
                reason = f"an RRset must have a single TTL (RFC 2181 §5.2), but has {rrset.ttl} and {ttl}"
                raise RecordRefused(index, ZoneRuleError("rrset-ttl", reason))
            other_ttls.append(index)
            rrset.ttl = min(rrset.ttl, ttl)
    added = 0
    for pending in names.values():
        added += pending.put_into(content)
    if complete:
        last_index.setdefault(content.apex, NO_INDEX)  # Check the apex even if no record belongs to it.
    check_names(content, last_index, complete=complete, lenient=lenient)
    return added


def check_names(content: Content, last_index: dict[bytes, int], *, complete: bool, lenient: bool) -> None:
    """Check the zone rules for each changed name. Raises `RecordRefused`.

    `last_index` maps each name to the index of its last record in the command. An error reports that index.
    """
    for owner, index in last_index.items():
        try:
            content.check(owner, complete=complete, lenient=lenient)
        except ZoneRuleError as error:
            raise RecordRefused(index, error) from None
