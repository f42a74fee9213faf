"""Keeps each comment at the position of its record.

In PowerDNS, comments belong to the RRset. PowerDNS-Admin nevertheless shows one beside each record: it sends
two lists of the same length, and pairs them by position when it reads them back. Aspen doesn't store the
order of records, so each comment remembers its record instead (see `StoredComment`).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from aspen.dns.text.presentation import format_rdata
from aspen.dns.text.tokens import parse_name
from aspen.dns.wire.message import ALIAS
from aspen.dns.wire.name import ROOT
from aspen.dns.zones.annotation import StoredComment, read_annotation, record_id
from aspen.operations.zone_data import Comment
from aspen.operations.zone_types import UserRRset
from aspen.state.zones.reader import LmdbZone
from aspen.zones.user_zone import read_user_type


def align_comments(
    zone: LmdbZone, rrset: UserRRset, contents: Mapping[str, str]
) -> tuple[Sequence[str], Sequence[Comment]]:
    """Return the data of an RRset's records, and its comments, in matching order.

    `contents` maps the data of each record that is listed to its text in the response.
    """
    if not rrset.comments or len(rrset.comments) == len(contents) == 1:
        return list(contents), rrset.comments
    paired: dict[str, Comment] = {}
    general = []
    surplus = []  # Their record is deleted, isn't listed, or already has a comment.
    for stored, data in _read_comments(zone, rrset):
        if data is not None and data in contents and data not in paired:
            paired[data] = stored.comment
        elif stored.record_id:
            surplus.append(stored.comment)
        else:
            general.append(stored.comment)
    unpaired = [data for data in contents if data not in paired]
    if not paired:
        if len(general) == len(unpaired):
            # Earlier versions stored only the comments' order, and PowerDNS-Admin sorts its records as text.
            unpaired.sort(key=lambda data: contents[data])
        return unpaired, rrset.comments
    # Blank comments keep the surplus ones away from records that they aren't about.
    blanks = [Comment("") for _ in unpaired[len(general) :]] if surplus else []
    return [*paired, *unpaired], [*paired.values(), *general, *blanks, *surplus]


def _read_comments(zone: LmdbZone, rrset: UserRRset) -> Iterator[tuple[StoredComment, str | None]]:
    """Yield each comment of an RRset with the data of its record, if it has one."""
    rrtype = read_user_type(rrset.type)
    node = zone.annotated_node(parse_name(rrset.name, ROOT))
    annotation = read_annotation(node, rrtype)
    rdatas = list(annotation.disabled)
    if rrtype == ALIAS:  # An ALIAS that is in effect isn't stored with the zone's records.
        rdatas += [parse_name(target, ROOT) for target in rrset.data]
    elif rrtype in node:
        rdatas += node[rrtype].rdatas
    data_by_id = {record_id(rdata): format_rdata(rrtype, rdata) for rdata in rdatas}
    for stored in annotation.comments:
        yield stored, data_by_id.get(stored.record_id)
