"""Detects the character encoding of a zone file (UTF-8 or UTF-16), and normalizes its line endings."""

from __future__ import annotations

import codecs
import io
import re
from typing import Final

from aspen.errors import InputError

_BOM_BYTES: Final = 3
_UTF16_BOMS: Final = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)
_ESCAPED_BYTE: Final = re.compile(r"[\udc80-\udcff]")
"""Matches what `surrogateescape` makes of a byte that isn't valid UTF-8."""

_RAW_FORMAT_PREFIX: Final = b"\0\0\0"
"""The start of a file in BIND's raw format, which BIND uses for secondary zones by default."""
_BINARY_FORMATS: Final = {
    b"PK\x03\x04": "a spreadsheet (.xlsx or .ods) or another ZIP archive; save it as CSV, or unpack it",
    b"\xd0\xcf\x11\xe0": "a spreadsheet (.xls) or another Office document; save it as CSV",
    b"\x1f\x8b\x08": "compressed with gzip; unpack it",
    b"SQLite format 3\0": "an SQLite database; export its records as CSV",
}
"""Describes the files that start with each signature."""


class ZoneFileDecoder:
    """Decodes a zone file incrementally, converting all line endings to `\\n`.

    Bytes that are not valid UTF-8 are preserved with `surrogateescape`, because strings may contain any byte.
    """

    def __init__(self) -> None:
        self._head = b""
        self._decoder: io.IncrementalNewlineDecoder | None = None

    def decode(self, data_untrusted: bytes, final: bool = False) -> str:
        """Decode the next chunk. Raises `InputError` if the file is not text."""
        if self._decoder is None:
            self._head += data_untrusted
            if len(self._head) < _BOM_BYTES and not final:
                return ""
            data_untrusted = self._head
            self._head = b""
            self._decoder = io.IncrementalNewlineDecoder(_choose_decoder(data_untrusted), translate=True)
        try:
            return self._decoder.decode(data_untrusted, final)
        except UnicodeDecodeError as error:
            raise InputError(
                f"the file has a UTF-16 byte-order mark but is not valid UTF-16: {error.reason}"
            ) from None


def _choose_decoder(head: bytes) -> codecs.IncrementalDecoder:
    if head.startswith(_UTF16_BOMS):
        return codecs.getincrementaldecoder("utf-16")()
    if head.startswith(_RAW_FORMAT_PREFIX):
        raise InputError(
            "the file is in BIND's raw format; "
            "convert it with `named-compilezone -f raw -F text -o NEW ZONE FILE`"
        )
    for signature, description in _BINARY_FORMATS.items():
        if head.startswith(signature):
            raise InputError(f"the file is not text: it is {description}")
    # In UTF-16, every second byte of ASCII text is zero. Assume UTF-16 if over a third of the bytes are zero.
    if head.count(0) > len(head) / 3:
        raise InputError("the file looks like UTF-16 without a byte-order mark; save it as UTF-8")
    if b"\0" in head:
        raise InputError("the file is not text: it contains a NUL byte")
    return codecs.getincrementaldecoder("utf-8-sig")("surrogateescape")


def has_invalid_utf8(text: str) -> bool:
    """Return True if decoded text contains bytes that weren't valid UTF-8."""
    return _ESCAPED_BYTE.search(text) is not None


def read_as_windows_1252(text: str) -> str:
    """Decode text again, in the most common encoding of files that aren't UTF-8."""
    data = text.encode(errors="surrogateescape")
    try:
        return data.decode("cp1252")
    except UnicodeDecodeError:  # Windows-1252 leaves five bytes undefined, whereas Latin-1 has them all.
        return data.decode("latin-1")
