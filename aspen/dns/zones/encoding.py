"""The text of a master file: with a byte-order mark, in UTF-16, with the line ends of any system. Pure."""

from __future__ import annotations

import codecs
import io
from typing import Final

from aspen.errors import InputError

_MARK_BYTES: Final = 3
_UTF16_MARKS: Final = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)

_RAW: Final = b"\0\0\0"
"""How BIND's secondaries begin their files, unless their `masterfile-format` is text."""


class MasterText:
    """Decodes a file that comes in pieces; its lines end in `\\n`.

    Octets that are no UTF-8 come through as they are (`surrogateescape`): in strings they have a meaning.
    """

    def __init__(self) -> None:
        self._begin = b""
        self._decoder: io.IncrementalNewlineDecoder | None = None

    def decode(self, data_untrusted: bytes, final: bool = False) -> str:
        """Raises `InputError` for a file that isn't text."""
        if self._decoder is None:
            self._begin += data_untrusted
            if len(self._begin) < _MARK_BYTES and not final:
                return ""
            data_untrusted, self._begin = self._begin, b""
            self._decoder = io.IncrementalNewlineDecoder(_decoder(data_untrusted), translate=True)
        try:
            return self._decoder.decode(data_untrusted, final)
        except UnicodeDecodeError as error:
            raise InputError(f"the file begins like UTF-16, and isn't: {error.reason}") from None


def _decoder(begin: bytes) -> codecs.IncrementalDecoder:
    if begin.startswith(_UTF16_MARKS):
        return codecs.getincrementaldecoder("utf-16")()
    if begin.startswith(_RAW):
        raise InputError(
            "the file is in BIND's raw format: "
            "`named-compilezone -f raw -F text -o NEW ZONE FILE` writes it as text"
        )
    if 3 * begin.count(0) > len(begin):
        raise InputError("the file looks like UTF-16 without a byte-order mark: save it as UTF-8")
    if 0 in begin:
        raise InputError("the file has a NUL octet, so it isn't text")
    return codecs.getincrementaldecoder("utf-8-sig")("surrogateescape")
