"""Installs the npm packages that tests use, in `build/npm`.

A test installs a package when it needs it. Running this module installs them all in advance.
"""

import subprocess
from pathlib import Path

import pytest

from tests.support import REPOSITORY
from tests.support.network_namespace import machine_network
from tests.support.programs import require

AXE = "axe-core@4.14.2"
IROH = "@number0/iroh@1.2.0"
PKARR = "pkarr@1.3.0"
INSTALL_S = 120


def installed(package: str) -> Path:
    """Return a directory in which `package` (`name@version`) is installed, or skip the test."""
    require("npm", "node")
    folder = REPOSITORY / "build/npm" / package.lstrip("@").replace("@", "-").replace("/", "-")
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


if __name__ == "__main__":
    for package in (AXE, IROH, PKARR):
        installed(package)
