"""Finds the `named` processes on this machine, as far as `/proc` shows them to any user."""

from __future__ import annotations

import os
import re
from contextlib import suppress
from pathlib import Path, PurePath
from typing import Final, NamedTuple

_PROC: Final = Path("/proc")
_DEFAULT_CONFIGURATIONS: Final = ("/etc/named.conf", "/etc/bind/named.conf")
_INNERMOST_PID: Final = re.compile(r"^NSpid:.*\b(\d+)$", re.MULTILINE)


class NamedProcess(NamedTuple):
    folder: Path
    pid: str
    """The process ID as the process itself sees it, which is the one in its PID file."""
    chroot: Path | None
    configurations: tuple[PurePath, ...]
    """The file that it was started with, or else the defaults of the distributions."""
    shares_our_network: bool

    def has_root(self, directory: Path) -> bool:
        """Without `-t`, only privileged users and the owner of the process can tell."""
        with suppress(OSError):
            return (self.chroot or self.folder / "root").samefile(directory)
        return False


def named_processes() -> list[NamedProcess]:
    processes = []
    for folder in _PROC.glob("[0-9]*"):
        with suppress(OSError):  # The process has ended, or is hidden from us.
            if (folder / "comm").read_bytes().strip() in (b"named", b"named-pkcs11"):
                processes.append(_describe(folder))
    return processes


def _describe(folder: Path) -> NamedProcess:
    command_line = os.fsdecode((folder / "cmdline").read_bytes())
    innermost_pid = _INNERMOST_PID.search((folder / "status").read_text())
    chroot = _option(command_line, "t")
    configuration = _option(command_line, "c")
    return NamedProcess(
        folder,
        innermost_pid[1] if innermost_pid else folder.name,
        Path(chroot) if chroot else None,
        tuple(map(PurePath, (configuration,) if configuration else _DEFAULT_CONFIGURATIONS)),
        # Each network namespace has its own inode for this file. `ns/net` is only readable by the owner.
        (folder / "net/dev").samefile(_PROC / "thread-self/net/dev"),
    )


def _option(command_line: str, letter: str) -> str | None:
    """Return the value of an option, which may follow flags in the same argument, as in `-ft DIR`."""
    match = re.search(f"\0-[46fgs]*{letter}\0?([^\0]+)", command_line)
    return match[1] if match else None
