"""Reads what comes from outside: files of any size, texts in any encoding, messages that may be invalid."""

from __future__ import annotations

import codecs
import errno
import os
import pwd
from pathlib import Path
from typing import Final

import msgspec

# Text that isn't UTF-8 raises `UnicodeDecodeError` before version 0.23, and input that is nested too deeply
# `RecursionError`.
UNDECODABLE: Final = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)
"""What msgspec's decoders raise for invalid input, MessagePack and JSON."""


def read_bounded(file: Path, limit: int) -> bytes:
    """The bytes of a file. Raises `OSError`, also if the file is longer than `limit`."""
    with file.open("rb") as opened:
        data = opened.read(limit + 1)
    if len(data) > limit:
        raise OSError(errno.EFBIG, f"it is longer than {limit} bytes", str(file))
    return data


def reason(error: OSError) -> str:
    """Why a file can't be read: with the user, if it is a matter of rights."""
    if not isinstance(error, PermissionError):
        return str(error.strerror)
    try:
        return f"{error.strerror} for the user {pwd.getpwuid(os.geteuid()).pw_name}"
    except KeyError:
        return f"{error.strerror} for user {os.geteuid()}"


def decode_text(data: bytes) -> str:
    """Decode UTF-8, or UTF-16 if there is a byte-order mark, as editors on Windows write it. The mark is
    removed.

    Raises `UnicodeDecodeError`.
    """
    utf16 = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    return data.decode("utf-16" if utf16 else "utf-8-sig")


def sync_directory(path: Path) -> None:
    """fsync a directory, so that a file just created or renamed in it survives a power cut."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def replace_file(path: Path, content: bytes) -> None:
    """Write a file of mode 0600 atomically. It is on disk when this returns. Raises `OSError`."""
    aside = path.with_name(path.name + ".new")
    aside.unlink(missing_ok=True)
    create_file(aside, content)
    os.replace(aside, path)
    sync_directory(path.parent)


def create_file(path: Path, content: bytes) -> None:
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())
