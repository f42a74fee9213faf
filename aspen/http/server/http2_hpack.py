"""Header compression for HTTP/2 (HPACK, RFC 7541). It does no I/O.

Requests may use all of HPACK. Responses use neither a dynamic table nor Huffman coding, so encoding is
stateless.

The `hpack` library supplies only the two tables of the RFC's appendices. Its decoder isn't compiled, and
takes longer than answering the DNS query in a DoH request.
"""

from __future__ import annotations

from typing import Final

from hpack.huffman_constants import REQUEST_CODES, REQUEST_CODES_LENGTH
from hpack.table import HeaderTable

Field = tuple[bytes, bytes]

TABLE_BYTES: Final = 4_096
"""The initial limit on a dynamic table. The server never advertises a different one."""
FIELD_OVERHEAD_BYTES: Final = 32
"""Added per field when computing the size of a table or a header list (§4.1)."""
NO_DYNAMIC_TABLE: Final = b"\x20"
"""The instruction that sets the size of the dynamic table to 0 (§6.3)."""

# The highest bit that is set in an instruction's first byte gives its kind (§6). An integer starts below it.
_INDEXED: Final = 0x80
_LITERAL_WITH_INDEXING: Final = 0x40
_SIZE_UPDATE: Final = 0x20

_IS_HUFFMAN: Final = 0x80
_HAS_MORE: Final = 0x80
_MAX_INTEGER_BITS: Final = 35  # Five bytes after the prefix can hold any 32-bit number.
_STATIC_TABLE: Final[list[Field]] = list(HeaderTable.STATIC_TABLE)

_LITERAL_FIELD: Final = b"\x00"
_LITERAL_STATUS: Final = b"\x08"
_INDEXED_STATUS: Final = {200: b"\x88", 204: b"\x89", 304: b"\x8b", 400: b"\x8c", 404: b"\x8d", 500: b"\x8e"}
_BYTES: Final = [bytes([value]) for value in range(256)]

_EOS: Final = 256
_MAX_PADDING_BITS: Final = 7


class InvalidHeaderBlock(Exception):
    """A decoding error. The dynamic table is out of sync afterwards, so the connection must end."""


class HeaderListTooLarge(InvalidHeaderBlock):
    """The decoded fields exceed the decoder's limit."""


class HeaderDecoder:
    """Decodes the header blocks of one connection, in the order of their arrival."""

    def __init__(self, max_list_bytes: int) -> None:
        self._max_list_bytes = max_list_bytes
        self._table: list[Field] = []
        """The dynamic table, newest entry first."""
        self._table_bytes = 0
        self._max_table_bytes = TABLE_BYTES

    def decode(self, block_untrusted: bytes) -> list[Field]:
        """Raises `InvalidHeaderBlock`."""
        reader = _BlockReader(block_untrusted)
        fields: list[Field] = []
        list_bytes = 0
        while not reader.is_at_end():
            kind = reader.peek()
            if kind & _INDEXED:
                field = self._look_up(reader.read_integer(prefix_bits=7))
            elif kind & _LITERAL_WITH_INDEXING:
                field = self._read_literal(reader, prefix_bits=6)
                self._insert(field)
            elif kind & _SIZE_UPDATE:
                if fields:
                    raise InvalidHeaderBlock("a table size update follows a field")
                self._resize(reader.read_integer(prefix_bits=5))
                continue
            else:  # "Without indexing" and "never indexed" differ only for a proxy.
                field = self._read_literal(reader, prefix_bits=4)
            list_bytes += _field_bytes(field)
            if list_bytes > self._max_list_bytes:
                raise HeaderListTooLarge(f"the fields exceed {self._max_list_bytes} bytes")
            fields.append(field)
        return fields

    def _read_literal(self, reader: _BlockReader, prefix_bits: int) -> Field:
        name_index = reader.read_integer(prefix_bits)
        name = self._look_up(name_index)[0] if name_index else reader.read_string()
        return name, reader.read_string()

    def _look_up(self, index: int) -> Field:
        """Indices start at 1, and the dynamic table follows the static one (§2.3.3)."""
        if not 1 <= index <= len(_STATIC_TABLE) + len(self._table):
            raise InvalidHeaderBlock(f"no field has the index {index}")
        if index <= len(_STATIC_TABLE):
            return _STATIC_TABLE[index - 1]
        return self._table[index - 1 - len(_STATIC_TABLE)]

    def _insert(self, field: Field) -> None:
        """A field that is larger than the table evicts every entry, including itself (§4.4)."""
        self._table.insert(0, field)
        self._table_bytes += _field_bytes(field)
        self._evict()

    def _resize(self, max_bytes: int) -> None:
        if max_bytes > TABLE_BYTES:
            raise InvalidHeaderBlock(f"the table can't exceed {TABLE_BYTES} bytes")
        self._max_table_bytes = max_bytes
        self._evict()

    def _evict(self) -> None:
        while self._table_bytes > self._max_table_bytes:
            self._table_bytes -= _field_bytes(self._table.pop())


def _field_bytes(field: Field) -> int:
    name, value = field
    return len(name) + len(value) + FIELD_OVERHEAD_BYTES


class _BlockReader:
    """Reads the integers and strings of a header block (§5)."""

    def __init__(self, block_untrusted: bytes) -> None:
        self._block = block_untrusted
        self._position = 0

    def is_at_end(self) -> bool:
        return self._position == len(self._block)

    def peek(self) -> int:
        if self.is_at_end():
            raise InvalidHeaderBlock("the block ends within an instruction")
        return self._block[self._position]

    def _read_byte(self) -> int:
        byte = self.peek()
        self._position += 1
        return byte

    def read_integer(self, prefix_bits: int) -> int:
        full_prefix = (1 << prefix_bits) - 1
        number = self._read_byte() & full_prefix
        if number < full_prefix:
            return number
        for shift in range(0, _MAX_INTEGER_BITS, 7):
            byte = self._read_byte()
            number += (byte & 0x7F) << shift
            if not byte & _HAS_MORE:
                return number
        raise InvalidHeaderBlock("an integer is too long")

    def read_string(self) -> bytes:
        is_huffman = self.peek() & _IS_HUFFMAN
        length = self.read_integer(prefix_bits=7)
        end = self._position + length
        if end > len(self._block):
            raise InvalidHeaderBlock("a string runs past the end of the block")
        string = self._block[self._position : end]
        self._position = end
        return _decode_huffman(string) if is_huffman else string


class _HuffmanState:
    """A state of the machine that decodes four bits at a time. It stands for the bits of an unfinished code.

    Both lists are indexed by the next four bits. They finish at most one code, because the shortest has five.
    """

    def __init__(self, *, is_padding: bool) -> None:
        self.is_padding = is_padding
        """Whether a string may end in this state."""
        self.successors: list[_HuffmanState] = []
        self.symbols: list[int | None] = []


def _build_huffman_machine() -> _HuffmanState:
    """Return the initial state. Bit strings are written as text here, such as "0110"."""
    symbols = {
        format(code, f"0{REQUEST_CODES_LENGTH[symbol]}b"): symbol for symbol, code in enumerate(REQUEST_CODES)
    }
    prefixes = {bits[:length] for bits in symbols for length in range(len(bits))}
    states = {
        bits: _HuffmanState(is_padding="0" not in bits and len(bits) <= _MAX_PADDING_BITS)
        for bits in prefixes
    }
    nibbles = [format(value, "04b") for value in range(16)]
    for prefix, state in states.items():
        for nibble in nibbles:
            unfinished = prefix
            finished: int | None = None
            for bit in nibble:
                unfinished += bit
                if unfinished in symbols:
                    finished = symbols[unfinished]
                    unfinished = ""
            state.successors.append(states[unfinished])
            state.symbols.append(finished)
    return states[""]


_HUFFMAN_START: Final = _build_huffman_machine()


def _decode_huffman(encoded_untrusted: bytes) -> bytes:
    state = _HUFFMAN_START
    decoded: list[int] = []
    for position in range(2 * len(encoded_untrusted)):
        byte = encoded_untrusted[position >> 1]
        nibble = byte & 0x0F if position & 1 else byte >> 4
        symbol = state.symbols[nibble]
        state = state.successors[nibble]
        if symbol is not None:
            if symbol == _EOS:
                raise InvalidHeaderBlock("a string contains the EOS symbol")
            decoded.append(symbol)
    if not state.is_padding:
        raise InvalidHeaderBlock("a string has invalid padding")
    return bytes(decoded)


def encode_headers(status: int, fields: list[Field]) -> bytes:
    """Encode fields as literals without indexing or Huffman coding (§6.2.2).

    The result is about as large as in HTTP/1.1.
    """
    # A status that is not in HPACK's static table is sent as a literal of three digits.
    parts = [_INDEXED_STATUS.get(status) or _LITERAL_STATUS + b"\x03%d" % status]
    for name, value in fields:
        parts += (_LITERAL_FIELD, _encode_length(len(name)), name, _encode_length(len(value)), value)
    return b"".join(parts)


def _encode_length(length: int) -> bytes:
    """Encode an integer with a 7-bit prefix (§5.1)."""
    if length < 0x7F:
        return _BYTES[length]
    encoded = bytearray([0x7F])
    length -= 0x7F
    while length > 0x7F:
        encoded.append(0x80 | length & 0x7F)
        length >>= 7
    encoded.append(length)
    return bytes(encoded)
