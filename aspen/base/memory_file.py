"""Files that exist only in memory. Portable builds of Python may lack `os.memfd_create`."""

from __future__ import annotations

import ctypes
import os
from typing import BinaryIO, Final

_MFD_CLOEXEC: Final = 1


def memory_file(name: str, content: bytes) -> BinaryIO:
    """Return an open file with this content, which is never written to disk (see memfd_create(2))."""
    descriptor = ctypes.CDLL(None, use_errno=True).memfd_create(name.encode(), _MFD_CLOEXEC)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    file = os.fdopen(descriptor, "w+b")
    try:
        file.write(content)
        file.seek(0)
    except OSError:
        file.close()
        raise
    return file
