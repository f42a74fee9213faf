"""Turns the bytes of a file that a user has saved into text.

A file is UTF-8, unless a byte-order mark says that it is UTF-16. No other encoding is guessed. The mark is
removed, and every line ending becomes `\\n`.
"""

from __future__ import annotations

import io
from typing import Final

from aspen.errors import InputError

_NOT_UTF8: Final = "the text is not UTF-8: save it as UTF-8"
_BINARY_FORMATS: Final = {
    b"\0\0\0": "in BIND's raw format; convert it with `named-compilezone -f raw -F text -o NEW ZONE FILE`",
    b"PK\x03\x04": "a spreadsheet (.xlsx or .ods) or another ZIP archive; save it as CSV, or unpack it",
    b"\xd0\xcf\x11\xe0": "a spreadsheet (.xls) or another Office document; save it as CSV",
    b"\x1f\x8b\x08": "compressed with gzip; unpack it",
    b"SQLite format 3\0": "an SQLite database; export its records as CSV",
}
"""Describes the files that start with each signature."""
_SIGNATURE_BYTES: Final = max(map(len, _BINARY_FORMATS))


class NotText(InputError):
    """A file can't be decoded. The message never quotes it, because it may contain secrets."""

    def __init__(self, line: int, reason: str) -> None:
        super().__init__(f"line {line}: {reason}")
        self.line = line
        self.reason = reason


class TextDecoder:
    """Decodes one file, in chunks.

    `keep_bytes` is for formats whose strings may contain any byte, such as zone files. Bytes that aren't
    UTF-8 then become the surrogates from which `encode(errors="surrogateescape")` restores them.
    """

    def __init__(self, *, keep_bytes: bool = False) -> None:
        import webencodings  # Most commands read no file.

        errors = "surrogateescape" if keep_bytes else "strict"
        self._characters = webencodings.IncrementalDecoder("utf-8", errors)
        self._newlines = io.IncrementalNewlineDecoder(None, translate=True)
        self._head = b""
        self._line = 1

    def decode(self, data_untrusted: bytes, final: bool = False) -> str:
        """Decode the next chunk. Raises `NotText`."""
        self._head += data_untrusted[: _SIGNATURE_BYTES - len(self._head)]
        try:
            text = self._newlines.decode(self._characters.decode(data_untrusted, final), final)
        except UnicodeDecodeError as error:
            readable = error.object[: error.start].decode(error.encoding, "replace")
            raise self._refusal_after(self._newlines.decode(readable, final=True)) from None
        if "\0" in text:  # It is valid UTF-8, but only binary files and other encodings have it.
            raise self._refusal_after(text.partition("\0")[0])
        self._line += text.count("\n")
        return text

    def _refusal_after(self, readable: str) -> NotText:
        for signature, description in _BINARY_FORMATS.items():
            if self._head.startswith(signature):
                return NotText(1, f"the file is not text: it is {description}")
        return NotText(self._line + readable.count("\n"), _NOT_UTF8)


def decode_text(data_untrusted: bytes, *, keep_bytes: bool = False) -> str:
    """Decode a whole file, as `TextDecoder` does. Raises `NotText`."""
    return TextDecoder(keep_bytes=keep_bytes).decode(data_untrusted, final=True)
