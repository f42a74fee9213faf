"""Fast path for DNSSEC queries for pkarr names, under origins that use online signing.

A signed reply is specific to one public key, so it can't be assembled from a shared template as in
`aspen.dns.answer.templates`. Instead, replies are cached by public key and *query shape*, which is the query
without its ID and key. The general pipeline answers the first such query. Later ones reuse that reply, with
their own question spliced in, until the packet changes or the signatures are due for renewal.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from aspen.base.networks import UNKNOWN_ADDRESS
from aspen.base.z32 import KEY_CHARS, decode_key
from aspen.dns.answer.lookup import AnswerContext, get_answer_block
from aspen.dns.answer.packet_answers import ANSWER_BLOCK_VERSION, find_answer
from aspen.dns.answer.respond import DnsTransport, answer
from aspen.dns.wire.message import ID_BYTES
from aspen.dns.wire.name import HEADER_BYTES
from aspen.errors import IdentityError
from aspen.limits import DNSSEC_ONLINE_REPLIES, DNSSEC_ONLINE_STEP_S

# The position of the type in a record whose owner name is a compression pointer.
_TYPE_START: Final = 2
_TYPE_END: Final = 4


class _QueryShape(NamedTuple):
    """The parsed fields of queries that differ only in their ID and public key."""

    relative_name: bytes
    """The lower-cased labels before the key."""
    qtype: int
    trailer_bytes: int
    """The length of the query after its question section."""


class _CachedReply(NamedTuple):
    public_key: bytes
    block: bytes | None
    """The packet's precomputed answers when the reply was built, or None if the key had no packet."""
    expires_s: int
    header: bytes
    """The reply's header, without the ID."""
    sections: bytes
    """The part of the reply after the question."""


class SignedReplyCache:
    """A cache of signed replies for pkarr names, by query shape and public key."""

    def __init__(self, context: AnswerContext) -> None:
        self._context = context
        self._shapes: dict[bytes, _QueryShape] = {}
        self._replies: dict[tuple[bytes, bytes], _CachedReply] = {}
        self.last_public_key = b""
        """The public key of the packet that the last reply came from."""

    def clear(self) -> None:
        self._shapes.clear()
        self._replies.clear()

    def add_shape(self, shape: bytes, relative_name: bytes, qtype: int, trailer_bytes: int) -> None:
        """Start answering queries of a shape, which is the query without its ID and public key.

        The RDATA of `qtype` must not contain names.
        """
        self._shapes[shape] = _QueryShape(relative_name, qtype, trailer_bytes)

    def answer(self, shape: bytes, query: bytes, key_offset: int) -> bytes | None:
        """Return the reply without its ID, or None if the pipeline must answer the query."""
        key_label = query[key_offset + 1 : key_offset + 1 + KEY_CHARS].lower()
        cached = self._replies.get((shape, key_label))
        context = self._context
        # A cached reply normally expires within one signing interval. A later expiry means that the clock was
        # set back after the reply was signed. Its signatures may not be valid yet, so it isn't used.
        if cached is not None and 0 < cached.expires_s - context.status.now_s <= DNSSEC_ONLINE_STEP_S:
            block = get_answer_block(context, cached.public_key)
            if block == cached.block:
                self.last_public_key = cached.public_key
                question = query[HEADER_BYTES : len(query) - self._shapes[shape].trailer_bytes]
                return cached.header + question + cached.sections
        fields = self._shapes.get(shape)
        if fields is None:
            return None
        return self._answer_and_cache(shape, query, key_label, fields)

    def _answer_and_cache(
        self, shape: bytes, query: bytes, key_label: bytes, fields: _QueryShape
    ) -> bytes | None:
        context = self._context
        try:
            public_key = decode_key(key_label)
        except IdentityError:
            return None  # The label has the length of a key but isn't one.
        block = get_answer_block(context, public_key)
        if block is not None:
            if block[0] != ANSWER_BLOCK_VERSION:
                return None  # The packet is stored as a zone.
            stored = find_answer(block, fields.relative_name, fields.qtype)
            first_type = stored.records[_TYPE_START:_TYPE_END]
            if stored.record_count and first_type != fields.qtype.to_bytes(2, "big"):
                return None  # The name is an alias.
        reply = answer(query, context, DnsTransport.UDP, UNKNOWN_ADDRESS)
        if reply is None:
            return None
        self.last_public_key = public_key
        message = reply.message
        if reply.is_cacheable:  # False if the reply couldn't be signed.
            if len(self._replies) >= DNSSEC_ONLINE_REPLIES:
                self._replies.clear()
            header = message[ID_BYTES:HEADER_BYTES]
            sections = message[len(query) - fields.trailer_bytes :]
            self._replies[shape, key_label] = _CachedReply(
                public_key, block, context.online.renewal_due_s, header, sections
            )
        return message[ID_BYTES:]
