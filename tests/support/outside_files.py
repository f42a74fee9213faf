"""Test files from other projects, which aren't part of this repository (see tests/README.md)."""

import os
from pathlib import Path

import pytest

VARIABLE = "ASPEN_TEST_FILES"


def outside_folder(name: str) -> tuple[Path, pytest.MarkDecorator]:
    """Return a folder of outside files, and a marker that skips a test if the folder is missing."""
    root = os.environ.get(VARIABLE, "")
    folder = Path(root, name).absolute()
    return folder, pytest.mark.skipif(not (root and folder.is_dir()), reason=f"needs ${VARIABLE}/{name}")
