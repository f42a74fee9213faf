"""Helpers for reading untrusted files and text, and for writing files atomically and durably."""

from __future__ import annotations

import errno
import os
import pwd
import shutil
from pathlib import Path
from typing import Final

import msgspec

from aspen.base.decoding import NotText, decode_text
from aspen.errors import InputError

# msgspec raises `UnicodeDecodeError` for invalid UTF-8 before version 0.23, and `RecursionError` for input
# that is nested too deeply.
DECODE_ERRORS: Final = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)
"""The exceptions that msgspec's MessagePack and JSON decoders raise for invalid input."""
_FILE_SYSTEM_ENTRIES: Final = frozenset({"lost+found", ".snapshot", ".snapshots", ".zfs"})
"""The directories that ext4, NFS servers, Btrfs tools and ZFS keep at the root of a volume."""


def read_bounded(file: Path, limit: int) -> bytes:
    """Return a file's contents. Raises `OSError` if it cannot be read or is longer than `limit` bytes."""
    with file.open("rb") as stream:
        data = stream.read(limit + 1)  # The extra byte reveals a file that is too long.
    if len(data) > limit:
        raise OSError(errno.EFBIG, f"it is longer than {limit} bytes", str(file))
    return data


def read_text(file: Path, limit: int) -> str:
    """Return the text of a file that a user has saved. Raises `InputError` or `OSError`."""
    try:
        return decode_text(read_bounded(file, limit))
    except NotText as error:
        raise InputError(f"{file}, {error}") from None


def describe_os_error(error: OSError) -> str:
    """Describe why a file cannot be read. For a permission error, include the current user."""
    if not isinstance(error, PermissionError):
        return str(error.strerror)
    try:
        return f"{error.strerror} for the user {pwd.getpwuid(os.geteuid()).pw_name}"
    except KeyError:
        return f"{error.strerror} for user {os.geteuid()}"


def describe_denied_access(path: Path) -> str:
    """Explain a `PermissionError` for a path in a data directory, and say how to fix it.

    If the path is missing or can't be seen, then the closest visible directory above it has denied access.
    """
    path = path.absolute()
    denied = next(each for each in (path, *path.parents) if os.path.exists(each))
    status = denied.stat()
    user = os.geteuid()
    problem = f"permission denied: Aspen runs as user {user}, but {denied}"
    if status.st_uid == user:
        return f"{problem} has mode {status.st_mode & 0o777:03o}: check that mode and any security policy"
    owner = f"{user}:{os.getegid()}"
    return (
        f"{problem} belongs to user {status.st_uid}: run Aspen as the owner of its data directory, "
        f"or give that directory to this user with `chown -R {owner}`"
    )


def directory_contents(directory: Path) -> set[str]:
    """Return the names in a directory, apart from those that even a new volume has. Raises `OSError`.

    A directory that doesn't exist counts as empty.
    """
    try:
        return set(os.listdir(directory)) - _FILE_SYSTEM_ENTRIES
    except FileNotFoundError:
        return set()


def sync_directory(path: Path) -> None:
    """Sync a directory, so that a file that was just created or renamed in it survives a power failure."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def link_or_copy(source: Path, target: Path) -> None:
    """Give a file a second name. The caller must sync the directory."""
    try:
        os.link(source, target)
    except OSError:  # Some file systems have no hard links.
        shutil.copy(source, target)
        with open(target, "rb") as file:
            os.fsync(file.fileno())


def replace_file(path: Path, content: bytes) -> None:
    """Atomically and durably replace a file, giving it mode 0600. Raises `OSError`."""
    temporary = path.with_name(path.name + ".new")
    temporary.unlink(missing_ok=True)
    create_file(temporary, content)
    os.replace(temporary, path)
    sync_directory(path.parent)


def create_file(path: Path, content: bytes) -> None:
    """Create a file with mode 0600 and sync its contents. Raises `FileExistsError` if it already exists."""
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())
