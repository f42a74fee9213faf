"""Linux's constants and system calls that a build of Python may lack.

Python exposes a name only if it was in the headers and the C library at build time. Portable builds, such as
conda-forge's, use old ones, although the running kernel has the feature. Each fallback is the kernel's value.
"""

from __future__ import annotations

import ctypes
import os
import socket
import struct
import sys
import time
from typing import Final

CLOCK_BOOTTIME: Final[int] = getattr(
    time, "CLOCK_BOOTTIME", 7 if sys.platform == "linux" else time.CLOCK_MONOTONIC
)
IP_PKTINFO: Final[int] = getattr(socket, "IP_PKTINFO", 8)
TCP_NOTSENT_LOWAT: Final[int] = getattr(socket, "TCP_NOTSENT_LOWAT", 25)
TCP_USER_TIMEOUT: Final[int] = getattr(socket, "TCP_USER_TIMEOUT", 18)
_PR_SET_PDEATHSIG: Final = 1
_TIME_ERROR: Final = 5
_TIMEX_BYTES: Final = 256
"""More than the size of `struct timex` on any architecture."""
_TIMEX_START: Final = struct.Struct("@Illll")  # modes, offset, freq, maxerror, esterror
_NTPD_INITIAL_ERROR_US: Final = 16


def is_clock_synchronized() -> bool:
    """Return True if a time service has synchronized the system clock (see adjtimex(2)).

    Return False if a sandbox forbids the question. The kernel's flag alone proves nothing: up to version
    1.2.4, ntpsec declares the clock synchronized as soon as it starts. Until a server answers, it leaves the
    offset at 0 and the estimated error at a fixed value.
    """
    if sys.platform != "linux":
        return False
    timex = ctypes.create_string_buffer(_TIMEX_BYTES)  # With no mode bits set, the call only reads.
    if ctypes.CDLL(None).adjtimex(timex) in (-1, _TIME_ERROR):
        return False
    _, offset, _, _, estimated_error_us = _TIMEX_START.unpack_from(timex)
    return bool(offset != 0 or estimated_error_us != _NTPD_INITIAL_ERROR_US)


def set_parent_death_signal(signal_number: int) -> None:
    """Have the kernel send this process a signal when the thread that started it ends (see prctl(2)).

    Only SIGKILL also ends a process that is stopped or stuck. No signal comes if the parent is already dead.
    """
    if sys.platform != "linux":
        return
    if ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(signal_number)) != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
