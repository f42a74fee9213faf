"""Supplies the names that releases up to 0.3.0 use, and that conda-forge's Python lacks.

Each release's tree has a copy of this file as `sitecustomize.py`, which Python runs when it starts.
"""

import ctypes
import os
import socket

MFD_CLOEXEC = 1


def memfd_create(name: str, flags: int = MFD_CLOEXEC) -> int:
    return ctypes.CDLL(None).memfd_create(name.encode(), flags)


vars(os).setdefault("MFD_CLOEXEC", MFD_CLOEXEC)
vars(os).setdefault("memfd_create", memfd_create)
vars(socket).setdefault("TCP_NOTSENT_LOWAT", 25)
