"""The storage format of annotations (see `aspen.dns.zones.annotation`).

The annotations of a content are stored as a second content in the `rrsets` table, whose ID is that of the
first with the highest bit set. They are therefore staged, activated, retained, restored and deleted together
with their records, while DNS answers and transfers never read them.

Each annotation is an RRset with one record. The RRset has the annotated type, or type 0 for an ALIAS.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from aspen.base.limits.format import ZONE_NODE_BYTES
from aspen.dns.wire.message import ALIAS
from aspen.dns.wire.name import name_to_text, relative_to
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.annotation import ANNOTATION, annotated_type
from aspen.dns.zones.rules import ZoneRecord, check_apex
from aspen.dns.zones.zone import Node
from aspen.errors import ZoneRuleError
from aspen.state.zones.tables import AnnotationCounters, ZoneTables

_HIGHEST_BIT: Final = 1 << 63


def annotations_id(content_id: int) -> int:
    """Return the ID of the content that holds the annotations of another content."""
    return content_id | _HIGHEST_BIT


def as_annotations(stored: Node) -> Node:
    """Convert a stored node to one whose types are annotation types."""
    return {(stored_type or ALIAS) | ANNOTATION: rrset for stored_type, rrset in stored.items()}


class AnnotationUpdate:
    """Changes to the annotations of one content. They are buffered until `write` is called."""

    def __init__(
        self, tables: ZoneTables, content_id: int, apex: bytes, records: Iterable[ZoneRecord]
    ) -> None:
        """Each record replaces an annotation, or deletes it if its data is empty. Raises `ZoneRuleError`."""
        self._tables = tables
        self._content_id = content_id
        self._content = tables.content(annotations_id(content_id), apex)
        self.size = tables.annotation_counters(content_id).size
        """The total size of the content's annotations after the changes."""
        self.replaced: list[bytes] = []
        """The previous annotation for each record, or empty bytes if there was none."""
        self.removed: list[ZoneRecord] = []
        self.added: list[ZoneRecord] = []
        for record in records:
            self._put(record)
        for owner in self._content.changed_owners():
            if sum(len(rrset.rdatas[0]) for rrset in self._content.get(owner).values()) > ZONE_NODE_BYTES:
                reason = f"a name can have at most {ZONE_NODE_BYTES} bytes of comments and disabled records"
                raise ZoneRuleError("node-size", f"{name_to_text(owner)}: {reason}")

    def _put(self, record: ZoneRecord) -> None:
        owner = record.owner
        check_apex(owner)  # This checks only that the name is well-formed.
        if relative_to(owner, self._content.apex) is None:
            raise ZoneRuleError("out-of-zone", "the name is outside the zone")
        rrtype = annotated_type(record.rrtype)
        stored_type = 0 if rrtype == ALIAS else rrtype
        node = dict(self._content.get(owner))
        old = node.pop(stored_type).rdatas[0] if stored_type in node else b""
        self.replaced.append(old)
        if old == record.rdata:
            return
        if old:
            self.removed.append(record._replace(rdata=old))
            self.size -= len(owner) + len(old)
        if record.rdata:
            self.added.append(record)
            self.size += len(owner) + len(record.rdata)
            node[stored_type] = RRset(0, (record.rdata,))
        self._content.put(owner, node)

    def write(self, log_index: int) -> None:
        if self.removed or self.added:
            self._content.flush()
            revision = log_index + 1  # The index is 0 in a dry run, but revision 0 means "no annotations".
            self._tables.put_annotation_counters(self._content_id, AnnotationCounters(revision, self.size))
