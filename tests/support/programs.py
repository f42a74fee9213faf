"""Finds the external programs that tests run, and skips a test whose program is missing."""

import os
import shutil

import pytest

SERVER_FOLDERS = "/usr/local/sbin:/usr/sbin"
"""Debian installs servers here, but only root has these folders on the PATH."""


def found(name: str) -> str | None:
    """Return the path of a program, or None if it isn't installed."""
    return shutil.which(name, path=f"{os.environ['PATH']}:{SERVER_FOLDERS}")


def program(name: str) -> str:
    """Return the path of a program, or skip the running test."""
    return found(name) or pytest.skip(f"needs {name}")


def require(*names: str) -> None:
    """Skip the running test unless all of these programs are installed."""
    for name in names:
        program(name)


def needs(*names: str) -> pytest.MarkDecorator:
    """Return a marker that skips a test unless all of these programs are installed."""
    missing = [name for name in names if not found(name)]
    return pytest.mark.skipif(bool(missing), reason=f"needs {', '.join(missing)}")
