"""Annotations: data that belongs to an RRset, but never appears in DNS answers or transfers.

An RRset's annotation holds its comments, its disabled records, and the text in which a client sent a record.
An RRset can have an annotation without having any records.

Code that copies, compares or reverts records treats an encoded annotation as one more record of the same
name. Its type is the annotated type plus `ANNOTATION`, and its TTL is 0. Zone readers return such records
only from the methods that say so, and the state machine never decodes them.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable, Iterator, Sequence
from heapq import merge
from itertools import groupby
from typing import Annotated, Final

import msgspec

from aspen.dns.wire.message import ALIAS, CNAME
from aspen.dns.wire.rdata import canonical_rdata
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.zone import Node, canonical_order
from aspen.errors import InputError
from aspen.operations.zone_data import MAX_TIMESTAMP_S, Comment

ANNOTATION: Final = ALIAS << 1
"""The flag that turns a record type into the type of its annotation."""
FINGERPRINT_BYTES: Final = 16
_RECORD_ID_BYTES: Final = 8
_DETAILS_MARKER: Final = ";aspen {"
"""In a zone file, this starts the JSON object with the parts of a comment that plain text can't express."""


class StoredComment(msgspec.Struct, frozen=True, array_like=True):
    comment: Comment
    record_id: bytes = b""
    """Identifies the record that the comment came with, so that it can be shown beside it again."""


class Annotation(msgspec.Struct, array_like=True):
    """The annotation of one RRset."""

    comments: list[StoredComment] = []
    disabled: list[bytes] = []
    """The RDATA of the disabled records."""
    ttl: int = 0
    """The TTL of the disabled records. While the RRset has served records, their TTL applies instead."""
    texts: dict[bytes, str] = {}
    """The text in which a client sent a record, by `record_id`."""

    @classmethod
    def decode(cls, rrset: RRset | None) -> Annotation:
        """Decode an annotation from its record. None gives an empty annotation."""
        return cls() if rrset is None else _DECODER.decode(rrset.rdatas[0])

    def encode(self) -> bytes:
        """Return the data of the annotation's record, which is empty if the annotation is."""
        if not (self.comments or self.disabled or self.texts):
            return b""
        ttl = self.ttl if self.disabled else 0
        texts = dict(sorted(self.texts.items()))
        return msgspec.msgpack.encode(Annotation(self.comments, sorted(self.disabled), ttl, texts))

    def set_comments(self, comments: Sequence[Comment], rdatas: Sequence[bytes] = ()) -> None:
        """Replace the comments. They are about `rdatas`, or else about the same records as before."""
        if rdatas:
            record_ids = dict(enumerate(map(record_id, rdatas)))
        else:
            record_ids = _inherited_record_ids(self.comments, comments)
        self.comments = [
            StoredComment(comment, record_ids.get(position, b"")) for position, comment in enumerate(comments)
        ]

    def follow_edited_record(self, before: set[bytes], after: set[bytes]) -> None:
        """If one record has replaced another, give it that one's comments. A sole comment needs no help."""
        removed = before - after
        added = after - before
        if len(self.comments) > 1 and len(removed) == len(added) == 1:
            old_id = record_id(removed.pop())
            new_id = record_id(added.pop())
            self.comments = [
                StoredComment(stored.comment, new_id) if stored.record_id == old_id else stored
                for stored in self.comments
            ]

    def prune(self, rrtype: int, served: Iterable[bytes]) -> None:
        """Drop the disabled records that are served, and the texts of records that no longer exist.

        Dynamic updates change records without changing their annotations, so readers must call this too.
        """
        if not (self.disabled or self.texts):
            return
        served = tuple(served)
        served_keys = {record_key(rrtype, rdata) for rdata in served}
        disabled = {record_key(rrtype, rdata): rdata for rdata in self.disabled}
        self.disabled = [rdata for key, rdata in disabled.items() if key not in served_keys]
        existing = set(map(record_id, (*served, *self.disabled)))
        self.texts = {key: text for key, text in self.texts.items() if key in existing}


_DECODER: Final = msgspec.msgpack.Decoder(Annotation)


def _inherited_record_ids(old: Sequence[StoredComment], new: Sequence[Comment]) -> dict[int, bytes]:
    """Match new comments with the old ones that they continue, and return their record IDs by position.

    A comment continues one with the same content, preferably at the same position. The rest may be reworded.
    """
    record_ids: dict[int, bytes] = {}
    unmatched: dict[str, list[int]] = {}
    for position, stored in enumerate(old):
        if len(old) == len(new) and stored.comment.content == new[position].content:
            record_ids[position] = stored.record_id
        else:
            unmatched.setdefault(stored.comment.content, []).append(position)
    for position, comment in enumerate(new):
        if position not in record_ids and unmatched.get(comment.content):
            record_ids[position] = old[unmatched[comment.content].pop(0)].record_id
    added = [position for position in range(len(new)) if position not in record_ids]
    removed = sorted(position for positions in unmatched.values() for position in positions)
    record_ids.update(_reworded([old[position] for position in removed], added))
    return record_ids


def _reworded(removed: Sequence[StoredComment], added: Sequence[int]) -> Iterator[tuple[int, bytes]]:
    """If as many comments were added as removed, yield each new position with the old record ID.

    Blank comments need not count, because the dashboard drops them.
    """
    if len(removed) != len(added):
        removed = [stored for stored in removed if stored.comment.content]
    if len(removed) == len(added):
        yield from zip(added, (stored.record_id for stored in removed), strict=True)


def record_id(rdata: bytes) -> bytes:
    """Return a short hash by which an annotation refers to a record of its RRset."""
    return hashlib.blake2b(rdata, digest_size=_RECORD_ID_BYTES).digest()


def fingerprint(encoded: Iterable[bytes]) -> bytes:
    """Return a hash of a sequence of encoded annotations. This is part of the replicated format."""
    digest = hashlib.blake2b(digest_size=FINGERPRINT_BYTES)
    for data in encoded:
        digest.update(len(data).to_bytes(4, "big") + data)
    return digest.digest()


def record_key(rrtype: int, rdata: bytes) -> bytes:
    """Return a value that is equal for duplicate records. The type may be ALIAS."""
    return canonical_rdata(CNAME if rrtype == ALIAS else rrtype, rdata)


def is_annotation(rrtype: int) -> bool:
    return rrtype >= ANNOTATION


def annotated_type(rrtype: int) -> int:
    """Return the type of the RRset that an annotation belongs to. An ordinary type is returned as it is."""
    return rrtype & ~ANNOTATION


def read_annotation(node: Node, rrtype: int) -> Annotation:
    """Return the annotation of one RRset, from a node that has both records and annotations."""
    annotation = Annotation.decode(node.get(rrtype | ANNOTATION))
    served = node.get(rrtype)
    annotation.prune(rrtype, () if served is None else served.rdatas)
    if served is not None:
        annotation.ttl = served.ttl
    return annotation


def merge_nodes(*walks: Iterable[tuple[bytes, Node]]) -> Iterator[tuple[bytes, Node]]:
    """Merge sequences of (owner, node) that are in canonical order, combining the nodes of each owner."""
    pairs = merge(*walks, key=lambda pair: canonical_order(pair[0]))
    for owner, group in groupby(pairs, key=lambda pair: pair[0]):
        yield owner, {rrtype: rrset for _, node in group for rrtype, rrset in node.items()}


# --- comments in zone files -----------------------------------------------------------------------


class _Details(msgspec.Struct, forbid_unknown_fields=True, omit_defaults=True):
    content: str | None = None
    account: str = ""
    modified_at: Annotated[int, msgspec.Meta(ge=0, le=MAX_TIMESTAMP_S)] = 0


def comment_to_text(comment: Comment) -> str:
    """Format a comment for the end of a line in a zone file, starting with the semicolon."""
    content = comment.content
    details = _Details(account=comment.account, modified_at=comment.modified_at)
    is_one_line = content.replace("\t", " ").isprintable()
    is_plain = is_one_line and content == _trim(content) and _DETAILS_MARKER not in content
    if not (content and is_plain):
        details.content = content
    words = [";", content] if details.content is None else []
    if details != _Details():
        words.append(_DETAILS_MARKER.removesuffix("{") + _printable_json(details))
    return " ".join(words)


def _printable_json(details: _Details) -> str:
    """Encode JSON that is safe for terminals and editors. JSON itself only escapes ASCII controls."""
    text = msgspec.json.encode(details).decode()
    return "".join(each if each.isprintable() else json.dumps(each).strip('"') for each in text)


def comment_from_text(text_untrusted: str) -> Comment | None:
    """Parse a comment of a zone file, or return None if it is blank. Raises `InputError`."""
    plain, marker, json_tail = text_untrusted.partition(_DETAILS_MARKER)
    content = _trim(plain)
    if not marker:
        return Comment(content) if content else None
    try:
        details = msgspec.json.decode("{" + json_tail, type=_Details)
    except msgspec.DecodeError as error:
        raise InputError(f"the JSON after `;aspen` in the comment is invalid: {error}") from None
    if details.content is not None:
        content = details.content
    return Comment(content, details.account, details.modified_at)


def _trim(text: str) -> str:
    return text.lstrip(";").strip()
