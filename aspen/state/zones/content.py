"""The on-disk format of zone records. The `rrsets` table has one entry for each name that has records::

    content id u64 ‖ owner  →  RRset, RRset, …  by ascending type
    RRset: type u16 ‖ TTL u32 ‖ count u16 ‖ count × (length u16 ‖ RDATA)

A *content* is one complete set of a zone's records. An import writes a new content alongside the active one.
A *node* is all RRsets of one name.

`owner` is relative to the apex. Its labels are stored in reverse order, separated by a zero octet, so keys
sort in canonical order (RFC 4034 §6.1) and a name is followed directly by its descendants. Inside a label,
the octet 0x00 is escaped as 0x01 0x01, and the octet 0x01 as 0x01 0x02. This escaping preserves the order.

If Aspen signs a zone with NSEC3, the ID of its DNSSEC content has the bit `WITH_NSEC3`. The NSEC3 records and
their signatures are then stored under the same ID without that bit, so that a hash has only hashes as its
neighbors. `Content` hides this split, and both halves are created, retained and deleted together.

`Content` buffers the changes of one command in memory, so that they can be validated before they are written.
"""

from __future__ import annotations

import struct
from bisect import bisect_left
from collections.abc import Iterable, Iterator
from typing import Any, Final

from aspen.base.limits import DNS_UDP_EDNS_BYTES
from aspen.base.limits.format import ZONE_NODE_BYTES
from aspen.dns.dnssec.records import join_dnssec, split_dnssec
from aspen.dns.wire.message import CNAME, DNAME, NS, SOA, read_u16, read_u32
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.rules import below_dname_error, check_node
from aspen.dns.zones.zone import NO_DATA, NOT_ENCODED, EncodedRRset, Node, soa_serial
from aspen.errors import ZoneRuleError
from aspen.state.store.environment import Txn, pairs_under

WITH_NSEC3: Final = 1 << 48
_U64: Final = struct.Struct(">Q")
_RRSET: Final = struct.Struct(">HIH")
_TTL_OFFSET: Final = 2
_COUNT_OFFSET: Final = 6
_RRSET_BYTES: Final = 8
_LENGTH_BYTES: Final = 2
_new_tuple: Final = tuple.__new__
_SEPARATOR: Final = b"\0"
_ESCAPED_OCTETS: Final = bytes.maketrans(b"\0\1", b"..")
_QNAME_POINTER: Final = b"\xc0\x0c"  # A compression pointer to the name in the question section.
_CLASS_IN: Final = b"\x00\x01"
_EMPTY_NODE: Final[Node] = {}
_END_OF_WALK: Final = b"", b""
"""The (key, value) pair that stands in for the next pair of an exhausted iterator."""


def content_prefix(content_id: int) -> bytes:
    return _U64.pack(content_id)


def nsec3_half(content_id: int) -> int:
    """Return the ID under which a content keeps its NSEC3 records apart, or 0 if it doesn't."""
    return content_id - WITH_NSEC3 if content_id & WITH_NSEC3 else 0


def name_key(relative: bytes) -> bytes:
    """Encode a lower-cased relative name as a key. The apex is `b""`."""
    key = b""
    offset = 0
    while offset < len(relative):
        end = offset + 1 + relative[offset]
        label = _escaped(relative[offset + 1 : end])
        key = b"%b%b%b" % (label, _SEPARATOR, key) if offset else label
        offset = end
    return key


def _escaped(label: bytes) -> bytes:
    if label.translate(_ESCAPED_OCTETS) == label:  # In compiled code, this is the fastest search for them.
        return label
    return label.replace(b"\1", b"\1\2").replace(b"\0", b"\1\1")


def key_to_name(key: bytes) -> bytes:
    """Decode a key into a relative name. This is the inverse of `name_key`."""
    if not key:
        return b""
    if key.isalnum():
        return len(key).to_bytes(1, "big") + key
    labels = key.split(_SEPARATOR)
    if 1 in key:
        labels = [label.replace(b"\1\1", b"\0").replace(b"\1\2", b"\1") for label in labels]
    name = b""
    for label in labels:
        name = len(label).to_bytes(1, "big") + label + name
    return name


def encode_node(node: Node) -> bytes:
    pieces = []
    for rrtype in sorted(node):
        rrset = node[rrtype]
        pieces.append(_RRSET.pack(rrtype, rrset.ttl, len(rrset.rdatas)))
        for rdata in rrset.rdatas:
            pieces.append(len(rdata).to_bytes(2, "big"))
            pieces.append(rdata)
    return b"".join(pieces)


def decode_node(value: bytes) -> dict[int, RRset]:
    node: dict[int, RRset] = {}
    offset = 0
    end = len(value)
    while offset < end:
        rrtype = read_u16(value, offset)
        ttl = read_u32(value, offset + _TTL_OFFSET)
        count = read_u16(value, offset + _COUNT_OFFSET)
        offset += _RRSET_BYTES
        rdatas = []
        for _ in range(count):
            start = offset + _LENGTH_BYTES
            offset = start + (value[offset] << 8 | value[offset + 1])
            rdatas.append(value[start:offset])
        # This runs for every query, and is twice as fast as calling `RRset(ttl, …)`.
        node[rrtype] = _new_tuple(RRset, (ttl, tuple(rdatas)))
    return node


def find_rrsig(value: bytes, rrtype: int) -> bytes:
    """Return the RRSIG that covers `rrtype`, or empty bytes if there is none or more than one.

    `value` is an encoded node of DNSSEC records. Its first RRset is the RRSIG RRset, which is sorted by the
    type covered.
    """
    covered = rrtype.to_bytes(2, "big")
    offset = _RRSET_BYTES
    count = value[_COUNT_OFFSET] << 8 | value[_COUNT_OFFSET + 1]
    for remaining in range(count, 0, -1):
        start = offset + _LENGTH_BYTES
        offset = start + (value[offset] << 8 | value[offset + 1])
        if value.startswith(covered, start):
            has_another = remaining > 1 and value.startswith(covered, offset + _LENGTH_BYTES)
            return b"" if has_another else value[start:offset]
    return b""


def slice_nsec3(value: bytes) -> list[bytes]:
    """Return the fields for `SignedZone.encoded_nsec3`, without decoding the node of an NSEC3 record."""
    rrsigs = []
    offset = _RRSET_BYTES
    for _ in range(value[_COUNT_OFFSET] << 8 | value[_COUNT_OFFSET + 1]):
        start = offset
        offset += _LENGTH_BYTES + (value[offset] << 8 | value[offset + 1])
        rrsigs.append(value[start:offset])
    if offset == len(value) or value[offset + _COUNT_OFFSET] << 8 | value[offset + _COUNT_OFFSET + 1] != 1:
        return []
    ttl = value[offset + _TTL_OFFSET : offset + _COUNT_OFFSET]
    records = [ttl + value[offset + _RRSET_BYTES :]]
    for rrsig in rrsigs:
        records.append(ttl + rrsig)
    return records


def encode_answer_rrset(value: bytes, rrtype: int) -> EncodedRRset:
    """Convert one RRset of an encoded node directly to wire format, for `ZoneReader.ready`."""
    result = NO_DATA
    offset = 0
    end = len(value)
    while offset < end:
        stored_type = value[offset] << 8 | value[offset + 1]
        if stored_type in (NS, CNAME):
            return NOT_ENCODED
        header = b""  # The owner, type, class and TTL. It stays empty for an RRset that is skipped.
        if stored_type == rrtype:
            type_field = value[offset : offset + _TTL_OFFSET]
            ttl_field = value[offset + _TTL_OFFSET : offset + _COUNT_OFFSET]
            header = b"%b%b%b%b" % (_QNAME_POINTER, type_field, _CLASS_IN, ttl_field)
        count = value[offset + _COUNT_OFFSET] << 8 | value[offset + _COUNT_OFFSET + 1]
        records = b""
        offset += _RRSET_BYTES
        for _ in range(count):
            start = offset
            offset += _LENGTH_BYTES + (value[offset] << 8 | value[offset + 1])
            if header:
                records = b"%b%b%b" % (records, header, value[start:offset])
                if len(records) > DNS_UDP_EDNS_BYTES:
                    return NOT_ENCODED
        if header:
            result = count, records
    return result


def read_node(txn: Txn, table: Any, prefix: bytes, relative: bytes) -> Node | None:
    """Return a name's node, an empty node for an empty non-terminal, or None if the name doesn't exist."""
    key = prefix + name_key(relative)
    value = txn.get(key, None, table)
    if value is not None:
        return decode_node(value)
    is_empty_non_terminal = bool(relative) and has_descendants(txn, table, key)
    return {} if is_empty_non_terminal else None


def stored_sizes(txn: Txn, table: Any, content_id: int, apex: bytes, owners: set[bytes]) -> Iterator[int]:
    """Yield the encoded size of each of these names that has records."""
    prefix = content_prefix(content_id)
    for owner in owners:
        value = txn.get(prefix + name_key(owner[: -len(apex)]), None, table)
        if value is not None:
            yield len(value)


def has_descendants(txn: Txn, table: Any, key: bytes) -> bool:
    """Return True if the name with this key has descendants. The key must not be the apex's."""
    cursor = txn.cursor(table)
    return bool(cursor.set_range(key + _SEPARATOR)) and is_descendant_key(cursor.key(), key)


def is_descendant_key(key: bytes, ancestor_key: bytes) -> bool:
    return key.startswith(ancestor_key + _SEPARATOR)


def entry_before(txn: Txn, table: Any, prefix: bytes, key: bytes) -> tuple[bytes, bytes]:
    """Return the stored key and value before a name key. Both are empty if the content is.

    As in a denial chain, the last entry precedes the first.
    """
    cursor = txn.cursor(table)
    stored_key, value = _step_back(cursor, prefix + key)
    if not stored_key.startswith(prefix):
        stored_key, value = _step_back(cursor, content_prefix(_U64.unpack(prefix)[0] + 1))
        if not stored_key.startswith(prefix):
            return b"", b""
    return stored_key, value


def _step_back(cursor: Any, key: bytes) -> tuple[bytes, bytes]:
    has_entry = cursor.prev() if cursor.set_range(key) else cursor.last()
    return cursor.item() if has_entry else (b"", b"")


def is_between(start: bytes, key: bytes, end: bytes) -> bool:
    """Return True if a key lies strictly between two others in a ring."""
    return start < key < end if start < end else key > start or key < end


def walk_content(
    txn: Txn, table: Any, content_id: int, after: bytes | None = None
) -> Iterator[tuple[bytes, Node]]:
    """Yield (relative name, node) pairs in canonical order, starting at the apex or after `after`."""
    prefix = content_prefix(content_id)
    cursor = txn.cursor(db=table)
    has_entry = cursor.set_range(prefix if after is None else prefix + name_key(after) + _SEPARATOR)
    while has_entry:
        key, value = cursor.item()
        if not key.startswith(prefix):
            return
        yield key_to_name(key[len(prefix) :]), decode_node(value)
        has_entry = cursor.next()


def changed_names(first_txn: Txn, second_txn: Txn, table: Any, content_id: int) -> Iterator[bytes]:
    """Yield the relative names whose records differ between two read transactions."""
    prefix = content_prefix(content_id)
    walks = [pairs_under(txn, table, prefix) for txn in (first_txn, second_txn)]
    # Advance through both sorted walks together, as in a merge join.
    pairs = [next(walk, _END_OF_WALK) for walk in walks]
    while keys := [key for key, _ in pairs if key]:
        smallest = min(keys)
        if pairs[0] != pairs[1]:
            yield key_to_name(smallest[len(prefix) :])
        for index, walk in enumerate(walks):
            if pairs[index][0] == smallest:
                pairs[index] = next(walk, _END_OF_WALK)


class Content:
    """A view of one content that buffers the changes of the current command.

    `put` changes a node in memory, `check` validates it, and `flush` writes all changed nodes.
    """

    def __init__(self, txn: Txn, table: Any, content_id: int, apex: bytes) -> None:
        self._txn = txn
        self._table = table
        self._prefix = content_prefix(content_id)
        self._nsec3_id = nsec3_half(content_id)
        self.apex = apex
        self._stored: dict[bytes, Node] = {}
        """A cache of the stored nodes, keyed by owner. A name without records has an empty node."""
        self._changed: dict[bytes, Node] = {}
        self._key_cache: dict[bytes, bytes] = {}
        # Indexes built by `check`. They are valid until the next `put`.
        self._changed_by_key: dict[bytes, Node] = {}
        self._keys_with_records: list[bytes] = []
        """The sorted keys of the changed names that have records."""
        self._without_dname: set[bytes] = set()
        """The keys of names that are known to have no DNAME at or above them."""

    def get(self, owner: bytes) -> Node:
        """Return the node of an absolute name, including buffered changes. It is empty if there is none."""
        changed = self._changed.get(owner)
        return self.stored(owner) if changed is None else changed

    def stored(self, owner: bytes) -> Node:
        """Return the stored node of an absolute name, ignoring buffered changes."""
        node = self._stored.get(owner)
        if node is None:
            node = self._read(self._key(owner))
            if self._nsec3_id:
                node = join_dnssec(node, self._read(self._nsec3_key(owner)))
            self._stored[owner] = node
        return node

    def _read(self, key: bytes) -> Node:
        value = self._txn.get(key, None, self._table)
        return _EMPTY_NODE if value is None else decode_node(value)

    def serial(self) -> int:
        """Return the SOA serial, including buffered changes."""
        return soa_serial(self.get(self.apex)[SOA].rdatas[0])

    def add_overlay(self, owner: bytes, node: Node) -> None:
        """Add RRsets to the cached copy of a stored node. Use this only on a view that is never flushed."""
        self._stored[owner] = {**self.stored(owner), **node}

    def put(self, owner: bytes, node: Node) -> None:
        self._changed[owner] = node
        self._changed_by_key.clear()

    def changed_owners(self) -> list[bytes]:
        """Return the owners whose records differ from the stored ones, in canonical order."""
        different = [owner for owner, node in self._changed.items() if node != self.stored(owner)]
        return sorted(different, key=self._key)

    def check(self, owner: bytes, *, complete: bool = True, lenient: bool = False) -> None:
        """Check the rules for a changed owner. Raises `ZoneRuleError`.

        Pass `complete=False` during an import, when the apex may still lack SOA and NS records. `lenient` has
        the same meaning as for `check_record`.
        """
        node = self.get(owner)
        if node or owner == self.apex:
            check_node(owner, node, self.apex, complete=complete, lenient=lenient)
        if not node:
            return
        if not self._changed_by_key:
            self._index_changes()
        rdata_bytes = sum(len(rdata) for rrtype in node for rdata in node[rrtype].rdatas)
        if rdata_bytes > ZONE_NODE_BYTES:
            raise ZoneRuleError("node-size", f"a name can have at most {ZONE_NODE_BYTES} bytes of records")
        # No records may exist below a DNAME. Lenient mode allows them as glue if the DNAME is at a zone cut.
        dname_owner = self._dname_above(owner)
        if dname_owner is not None and not (lenient and self._is_cut(dname_owner)):
            raise below_dname_error(owner, dname_owner)
        if DNAME in node and not (lenient and self._is_cut(owner)):
            below = self._any_below(owner)
            if below is not None:
                raise below_dname_error(below, owner)

    def flush(self) -> None:
        for owner, node in self._changed.items():
            if not node and not self.stored(owner):
                continue
            if self._nsec3_id:
                node, nsec3 = split_dnssec(node)
                self._write(self._nsec3_key(owner), nsec3)
            self._write(self._key(owner), node)

    def _write(self, key: bytes, node: Node) -> None:
        if node:
            self._txn.put(key, encode_node(node), db=self._table)
        else:
            self._txn.delete(key, db=self._table)

    def below(self, owner: bytes) -> Iterator[bytes]:
        """Yield the stored descendants of `owner` in canonical order, ignoring buffered changes."""
        prefix = self._key(owner) + (_SEPARATOR if self._relative(owner) else b"")
        for key, _ in pairs_under(self._txn, self._table, prefix):
            name = self._name(key)
            if name != owner:
                yield name

    def _nsec3_key(self, owner: bytes) -> bytes:
        return content_prefix(self._nsec3_id) + self._key(owner)[len(self._prefix) :]

    def _key(self, owner: bytes) -> bytes:
        key = self._key_cache.get(owner)
        if key is None:
            key = self._key_cache[owner] = self._prefix + name_key(self._relative(owner))
        return key

    def _relative(self, owner: bytes) -> bytes:
        return owner[: len(owner) - len(self.apex)]

    def _index_changes(self) -> None:
        self._changed_by_key = {self._key(owner): node for owner, node in self._changed.items()}
        self._keys_with_records = sorted(key for key, node in self._changed_by_key.items() if node)
        self._without_dname.clear()

    def _is_cut(self, owner: bytes) -> bool:
        """Return True if the name is a zone cut (a delegation), so that the records below it are glue."""
        return owner != self.apex and NS in self.get(owner)

    def _dname_above(self, owner: bytes) -> bytes | None:
        """Return the closest ancestor that has a DNAME, if any."""
        key = self._key(owner)
        prefix_bytes = len(self._prefix)
        visited: list[bytes] = []
        while len(key) > prefix_bytes:
            # Cut the key at its last separator to get the parent's key.
            key = key[: max(prefix_bytes, key.rfind(_SEPARATOR, prefix_bytes))]
            if key in self._without_dname:
                break  # Names share most of their ancestors, so check each ancestor only once.
            node = self._changed_by_key.get(key)
            if node is None:
                node = self._read(key)
            if DNAME in node:
                return self._name(key)
            visited.append(key)
        for key in visited:
            self._without_dname.add(key)
        return None

    def _any_below(self, owner: bytes) -> bytes | None:
        """Return any descendant that has records, or None."""
        prefix = self._key(owner) + (_SEPARATOR if self._relative(owner) else b"")
        # Search the buffered changes first, then the stored names. Descendants directly follow a name in key
        # order. The apex also matches its own prefix, so the first descendant may be the second match.
        index = bisect_left(self._keys_with_records, prefix)
        for key in self._keys_with_records[index : index + 2]:
            if key.startswith(prefix) and (name := self._name(key)) != owner:
                return name
        for key, _ in pairs_under(self._txn, self._table, prefix):
            is_deleted = key in self._changed_by_key and not self._changed_by_key[key]
            if not is_deleted and (name := self._name(key)) != owner:
                return name
        return None

    def _name(self, key: bytes) -> bytes:
        return key_to_name(key[len(self._prefix) :]) + self.apex


def count_records(nodes: Iterable[Node]) -> int:
    return sum(len(rrset.rdatas) for node in nodes for rrset in node.values())
