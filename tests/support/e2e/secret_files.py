"""Gives a node its secrets in files, and changes them while it runs."""

import os
import signal
from pathlib import Path

from tests.support.e2e.cluster import NodeProcess
from tests.support.waiting import wait_until


def give_secret_file(node: NodeProcess, setting: str, *lines: str) -> Path:
    """Put the secret in a file, and point to it from a TOML file, which overrides the environment."""
    secret = node.data_dir / setting
    write_secret(secret, *lines)
    toml = node.data_dir / "aspen.toml"
    toml.write_text(f'{setting} = "{secret}"\n')
    node.settings["ASPEN_CONFIG"] = str(toml)
    return secret


def write_secret(secret: Path, *lines: str) -> None:
    secret.touch(0o600)
    secret.write_text("\n".join(lines) + "\n")


def reload(node: NodeProcess, says: str = "configuration_reloaded") -> None:
    before = node.log().count(says)
    os.kill(node.pid, signal.SIGHUP)
    wait_until(lambda: node.log().count(says) > before, f"{node} logs {says}")
