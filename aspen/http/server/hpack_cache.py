"""Decodes the header blocks of HTTP/2 requests with `hpack`, and remembers the results.

Decoding costs more than the rest of a DoH query, and the same blocks keep arriving: from one client that
sends its queries by POST, or from many clients of one kind that ask for a popular name.

The meaning of a block depends only on the connection's dynamic table (RFC 7541 §2.3.2). A result is therefore
filed under the table's content, and only if the block has left the table as it was.
"""

from __future__ import annotations

from itertools import count
from typing import Any, Final

import hpack

from aspen.base import limits

# This many decoded header blocks are cached, each with at most this size and this number of fields.
HTTP2_CACHED_BLOCKS: Final = 4_096
_HTTP2_CACHED_BLOCK_BYTES: Final = 256
_HTTP2_CACHED_FIELDS: Final = 16

Field = tuple[bytes, bytes]

_UNKNOWN: Final = 0
_NEW_NUMBERS: Final = count(1)
_TABLE_NUMBERS: Final[dict[object, int]] = {}
"""Stands for each content of a table by a number, which is quicker to look up. No number is used again."""
_DECODED: Final[dict[tuple[int, bytes], list[Field]]] = {}


class HeaderDecoder:
    """The decoder of one connection."""

    def __init__(self) -> None:
        self._decoder: Any = hpack.Decoder(limits.HTTP2_HEADER_LIST_BYTES)
        self._table_number = _UNKNOWN

    def decode(self, block_untrusted: bytes) -> list[Field]:
        """Return the fields, which must not be modified. Raises the errors of `hpack.Decoder.decode`."""
        known = _DECODED.get((self._table_number, block_untrusted))
        if known is not None:
            return known
        before = self._table_content()
        fields: list[Field] = self._decoder.decode(block_untrusted, True)
        if self._table_content() != before:
            self._table_number = _UNKNOWN
        elif len(block_untrusted) <= _HTTP2_CACHED_BLOCK_BYTES and len(fields) <= _HTTP2_CACHED_FIELDS:
            self._table_number = self._table_number or _number_of(before)
            if len(_DECODED) >= HTTP2_CACHED_BLOCKS:
                _DECODED.clear()
            _DECODED[self._table_number, block_untrusted] = fields
        return fields

    def _table_content(self) -> tuple[object, ...]:
        table = self._decoder.header_table
        return (table.maxsize, *table.dynamic_entries)


def _number_of(table_content: object) -> int:
    if table_content not in _TABLE_NUMBERS:
        if len(_TABLE_NUMBERS) >= limits.HTTP_HEAD_CACHE_SIZE:
            _TABLE_NUMBERS.clear()
        _TABLE_NUMBERS[table_content] = next(_NEW_NUMBERS)
    return _TABLE_NUMBERS[table_content]
