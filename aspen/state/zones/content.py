"""The records of zones on disk: table `rrsets`, one pair for each name that has records.

::

    content id u64 ‖ owner  →  RRset, RRset, …  by ascending type
    RRset: type u16 ‖ TTL u32 ‖ count u16 ‖ count × (length u16 ‖ RDATA)

A *content* is one zone's records; an import writes another content beside the one in use. `owner`
is relative to the apex, its labels from the root down with a zero octet between them, so keys
stand in canonical order (RFC 4034 §6.1) and what is below a name follows it. Octets 0 and 1 inside
a label are escaped as 1 1 and 1 2, which keeps the order.

`Content` gathers the changes of one command and writes them in the end, or doesn't.
"""

from __future__ import annotations

import struct
from bisect import bisect_left
from collections.abc import Iterable, Iterator
from typing import Any, Final

from aspen.dns.wire.message import CNAME, DNAME, NS, SOA
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.rules import check_node, dname_above
from aspen.dns.zones.zone import NO_DATA, Node, Ready, soa_serial
from aspen.errors import ZoneRuleError
from aspen.limits import DNS_UDP_EDNS_BYTES
from aspen.limits.format import ZONE_NODE_BYTES
from aspen.state.store.environment import Txn, pairs_under

_U64: Final = struct.Struct(">Q")
_RRSET: Final = struct.Struct(">HIH")
_RRSET_BYTES: Final = 8
_new_tuple: Final = tuple.__new__
_SEPARATOR: Final = b"\0"
_QUESTIONED: Final = b"\xc0\x0c"  # an owner: a pointer to the question's name
_CLASS_IN: Final = b"\x00\x01"
_ABSENT: Final[Node] = {}
_END: Final = b"", b""


def content_prefix(content_id: int) -> bytes:
    return _U64.pack(content_id)


def name_key(relative: bytes) -> bytes:
    """The key of a relative name (folded; `b""` is the apex)."""
    label = relative[1:]
    if label.isalnum() and len(label) == relative[0]:
        return label  # as nearly always: in the middle of every query
    labels = []
    offset = 0
    while offset < len(relative):
        end = offset + 1 + relative[offset]
        labels.append(relative[offset + 1 : end])
        offset = end
    labels.reverse()
    if b"\0" in relative or b"\1" in relative:  # as content, or as a length
        labels = [label.replace(b"\1", b"\1\2").replace(b"\0", b"\1\1") for label in labels]
    return _SEPARATOR.join(labels)


def name_of_key(key: bytes) -> bytes:
    """The relative name that a key stands for."""
    if not key:
        return b""
    labels = key.split(_SEPARATOR)
    if b"\1" in key:
        labels = [label.replace(b"\1\1", b"\0").replace(b"\1\2", b"\1") for label in labels]
    return b"".join(bytes((len(label),)) + label for label in reversed(labels))


def encode_node(node: Node) -> bytes:
    pieces = []
    for rrtype in sorted(node):
        rrset = node[rrtype]
        pieces.append(_RRSET.pack(rrtype, rrset.ttl, len(rrset.rdatas)))
        pieces += [len(rdata).to_bytes(2, "big") + rdata for rdata in rrset.rdatas]
    return b"".join(pieces)


def decode_node(value: bytes) -> dict[int, RRset]:
    node: dict[int, RRset] = {}
    offset, end = 0, len(value)
    while offset < end:
        rrtype, ttl, count = _RRSET.unpack_from(value, offset)
        offset += _RRSET_BYTES
        rdatas = []
        for _ in range(count):
            start = offset + 2
            offset = start + (value[offset] << 8 | value[offset + 1])
            rdatas.append(value[start:offset])
        # As `RRset(ttl, …)`, which takes twice as long: in the middle of every query.
        node[rrtype] = _new_tuple(RRset, (ttl, tuple(rdatas)))
    return node


def find_rrsig(value: bytes, rrtype: int) -> bytes:
    """The signature for a type in an encoded node of DNSSEC records, which begins with the RRSIGs; empty if
    there is none or several."""
    covered = rrtype.to_bytes(2, "big")
    offset = _RRSET.size
    for left in range(value[offset - 2] << 8 | value[offset - 1], 0, -1):
        start = offset + 2
        offset = start + (value[offset] << 8 | value[offset + 1])
        if value.startswith(covered, start):
            return b"" if left > 1 and value.startswith(covered, offset + 2) else value[start:offset]
    return b""


def ready_records(value: bytes, rrtype: int) -> Ready | None:
    """`ZoneReader.ready` from an encoded node."""
    found = NO_DATA
    at, end = 0, len(value)
    while at < end:
        kind = value[at] << 8 | value[at + 1]
        if kind in (NS, CNAME):
            return None
        head = b""
        if kind == rrtype:
            head = _QUESTIONED + value[at : at + 2] + _CLASS_IN + value[at + 2 : at + 6]
        count, records = value[at + 6] << 8 | value[at + 7], b""
        at += _RRSET_BYTES
        for _ in range(count):
            start = at
            at += 2 + (value[at] << 8 | value[at + 1])
            if head:
                records += head + value[start:at]
                if len(records) > DNS_UDP_EDNS_BYTES:
                    return None
        if head:
            found = count, records
    return found


def read_node(txn: Txn, table: Any, prefix: bytes, relative: bytes) -> Node | None:
    """The node of a relative name in the content of that prefix: empty for an empty non-terminal."""
    key = prefix + name_key(relative)
    value = txn.get(key, None, table)
    if value is not None:
        return decode_node(value)
    return {} if relative and has_below(txn, table, key) else None


def has_below(txn: Txn, table: Any, key: bytes) -> bool:
    """Whether there are names below that of a key, which isn't the apex."""
    below = key + _SEPARATOR
    cursor = txn.cursor(table)
    return bool(cursor.set_range(below) and cursor.key().startswith(below))


def walk_content(
    txn: Txn, table: Any, content_id: int, after: bytes | None = None
) -> Iterator[tuple[bytes, Node]]:
    """(relative name, node) of every name that has records, in canonical order; after a relative name,
    or from the apex on."""
    prefix = content_prefix(content_id)
    cursor = txn.cursor(db=table)
    found = cursor.set_range(prefix if after is None else prefix + name_key(after) + _SEPARATOR)
    while found:
        key, value = cursor.item()
        if not key.startswith(prefix):
            return
        yield name_of_key(key[len(prefix) :]), decode_node(value)
        found = cursor.next()


def changed_names(one: Txn, other: Txn, table: Any, content_id: int) -> Iterator[bytes]:
    """Relative names whose records in a content differ between two read transactions."""
    prefix = content_prefix(content_id)
    walks = [pairs_under(txn, table, prefix) for txn in (one, other)]
    pairs = [next(walk, _END) for walk in walks]
    while keys := [key for key, _ in pairs if key]:
        first = min(keys)
        if pairs[0] != pairs[1]:
            yield name_of_key(first[len(prefix) :])
        for at, walk in enumerate(walks):
            if pairs[at][0] == first:
                pairs[at] = next(walk, _END)


class Content:
    """One content, with the changes of the current command.

    `put` changes a node in memory, `check` checks the rules, and `flush` writes all changed nodes.
    """

    def __init__(self, txn: Txn, table: Any, content_id: int, apex: bytes) -> None:
        self._txn = txn
        self._table = table
        self._prefix = content_prefix(content_id)
        self.apex = apex
        self._stored: dict[bytes, Node] = {}
        """The stored nodes by owner; empty if there is none."""
        self._changed: dict[bytes, Node] = {}
        self._keys: dict[bytes, bytes] = {}
        # What `check` works out, until something changes again.
        self._changed_by_key: dict[bytes, Node] = {}
        self._keys_with_records: list[bytes] = []
        """Of the changed names, in order."""
        self._without_dname: set[bytes] = set()
        """Keys of names that have no DNAME, neither at themselves nor above."""

    def get(self, owner: bytes) -> Node:
        """The records of an owner (an absolute name in the zone), empty if it has none."""
        changed = self._changed.get(owner)
        return self.stored(owner) if changed is None else changed

    def stored(self, owner: bytes) -> Node:
        """The stored records of an owner, without the changes."""
        node = self._stored.get(owner)
        if node is None:
            value = self._txn.get(self._key(owner), db=self._table)
            node = self._stored[owner] = _ABSENT if value is None else decode_node(value)
        return node

    def serial(self) -> int:
        """The serial in the SOA, with the changes."""
        return soa_serial(self.get(self.apex)[SOA].rdatas[0])

    def lay_over(self, owner: bytes, node: Node) -> None:
        """Treat these RRsets as stored, too. For changes that are worked out, and never flushed."""
        self._stored[owner] = {**self.stored(owner), **node}

    def put(self, owner: bytes, node: Node) -> None:
        self._changed[owner] = node
        self._changed_by_key.clear()

    def changed(self) -> list[bytes]:
        """The owners whose records differ from what is stored, in canonical order."""
        different = [owner for owner, node in self._changed.items() if node != self.stored(owner)]
        return sorted(different, key=self._key)

    def check(self, owner: bytes, *, complete: bool = True, lenient: bool = False) -> None:
        """Check the rules for a changed owner. Raises `ZoneRuleError`.

        During an import, the content isn't `complete`: its apex may still lack SOA and NS. `lenient` as for
        `check_record`.
        """
        node = self.get(owner)
        if node or owner == self.apex:
            check_node(owner, node, self.apex, complete=complete, lenient=lenient)
        if not node:
            return
        if not self._changed_by_key:
            self._index_changes()
        if sum(sum(map(len, rrset.rdatas)) for rrset in node.values()) > ZONE_NODE_BYTES:
            raise ZoneRuleError("node-size", f"one name has at most {ZONE_NODE_BYTES} bytes of records")
        above = self._dname_above(owner)
        if above is not None and not (lenient and self._is_cut(above)):
            raise dname_above(owner, above)
        if DNAME in node and not (lenient and self._is_cut(owner)):
            below = self._any_below(owner)
            if below is not None:
                raise dname_above(below, owner)

    def flush(self) -> None:
        for owner, node in self._changed.items():
            if node:
                self._txn.put(self._key(owner), encode_node(node), db=self._table)
            elif self.stored(owner):
                self._txn.delete(self._key(owner), db=self._table)

    def below(self, owner: bytes) -> list[bytes]:
        """All names below an owner that have records, or had some before they were changed."""
        prefix = self._key(owner) + (_SEPARATOR if self._relative(owner) else b"")
        names = {each for each in self._changed if each != owner and self._key(each).startswith(prefix)}
        names.update(self._name(key) for key, _ in pairs_under(self._txn, self._table, prefix))
        return sorted(names - {owner}, key=self._key)

    def before(self, owner: bytes) -> bytes | None:
        """The stored name before this one in canonical order."""
        cursor = self._txn.cursor(db=self._table)
        found = cursor.prev() if cursor.set_range(self._key(owner)) else cursor.last()
        return self._name(cursor.key()) if found and cursor.key().startswith(self._prefix) else None

    def after(self, owner: bytes) -> bytes | None:
        """The stored name after this one in canonical order."""
        cursor, key = self._txn.cursor(db=self._table), self._key(owner)
        found = cursor.set_range(key)
        if found and cursor.key() == key:
            found = cursor.next()
        return self._name(cursor.key()) if found and cursor.key().startswith(self._prefix) else None

    def _key(self, owner: bytes) -> bytes:
        key = self._keys.get(owner)
        if key is None:
            key = self._keys[owner] = self._prefix + name_key(self._relative(owner))
        return key

    def _relative(self, owner: bytes) -> bytes:
        return owner[: len(owner) - len(self.apex)]

    def _index_changes(self) -> None:
        self._changed_by_key = {self._key(owner): node for owner, node in self._changed.items()}
        self._keys_with_records = sorted(key for key, node in self._changed_by_key.items() if node)
        self._without_dname.clear()

    def _is_cut(self, owner: bytes) -> bool:
        """Whether the name is delegated: what lies below it is glue."""
        return owner != self.apex and NS in self.get(owner)

    def _dname_above(self, owner: bytes) -> bytes | None:
        """The nearest name above that has a DNAME."""
        key, apex = self._key(owner), len(self._prefix)
        passed: list[bytes] = []
        while len(key) > apex:
            # What stands before the last separator is the key of the name above.
            key = key[: max(apex, key.rfind(_SEPARATOR, apex))]
            if key in self._without_dname:
                break  # names share most of what is above them: each is looked at once
            node = self._changed_by_key.get(key)
            if node is None:
                value = self._txn.get(key, db=self._table)
                node = _ABSENT if value is None else decode_node(value)
            if DNAME in node:
                return self._name(key)
            passed.append(key)
        self._without_dname.update(passed)
        return None

    def _any_below(self, owner: bytes) -> bytes | None:
        """A name below that has records."""
        prefix = self._key(owner) + (_SEPARATOR if self._relative(owner) else b"")
        # What is below a name follows it. The apex has no separator behind it, so its own key comes first.
        place = bisect_left(self._keys_with_records, prefix)
        for key in self._keys_with_records[place : place + 2]:
            if key.startswith(prefix) and (name := self._name(key)) != owner:
                return name
        for key, _ in pairs_under(self._txn, self._table, prefix):
            if self._changed_by_key.get(key, True) and (name := self._name(key)) != owner:
                return name
        return None

    def _name(self, key: bytes) -> bytes:
        return name_of_key(key[len(self._prefix) :]) + self.apex


def count_records(nodes: Iterable[Node]) -> int:
    return sum(len(rrset.rdatas) for node in nodes for rrset in node.values())
