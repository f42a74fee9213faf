"""Installs the npm packages that tests use, and keeps them in the user's cache directory."""

import os
import subprocess
from pathlib import Path

import pytest

from tests.support.network_namespace import machine_network
from tests.support.programs import require

INSTALL_S = 120


def installed(package: str) -> Path:
    """Return a directory in which `package` (`name@version`) is installed, or skip the test."""
    require("npm", "node")
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    folder = cache / "aspen-tests" / package.lstrip("@").replace("@", "-").replace("/", "-")
    marker = folder / "installed"
    if not marker.exists():
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "package.json").write_text('{"private": true}')
        command = ["npm", "install", "--prefix", str(folder), "--no-audit", "--no-fund", "--ignore-scripts"]
        command.append(package)
        try:
            with machine_network():
                subprocess.run(command, cwd=folder, check=True, capture_output=True, timeout=INSTALL_S)
        except subprocess.CalledProcessError, subprocess.TimeoutExpired:
            pytest.skip(f"npm can't install {package} (offline?)")
        marker.touch()
    return folder
