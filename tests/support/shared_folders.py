"""Folders that are slow to build, so all tests of a run share them, even across pytest's workers."""

import fcntl
import os
import shutil
from collections.abc import Callable
from pathlib import Path

RUN_FOLDER_VARIABLE = "ASPEN_TEST_RUN_FOLDER"
"""Names a directory that tests/conftest.py creates for the run, and deletes afterwards."""


def built_once(name: str, build: Callable[[Path], None]) -> Path:
    """Return the folder of this name, which must not be modified. The first caller fills it with `build`."""
    folder = Path(os.environ[RUN_FOLDER_VARIABLE], name)
    with open(f"{folder}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not folder.exists():
            folder.mkdir()
            try:
                build(folder)
            except BaseException:
                shutil.rmtree(folder)
                raise
    return folder
