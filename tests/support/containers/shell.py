"""The shell in which the container tests follow the manual, and the checks that they share."""

import json
import os
import re
import secrets
import shlex
import shutil
import subprocess
from pathlib import Path

from tests.support.cli.documented import ROOT, blocks
from tests.support.waiting import wait_until

DOCKER_GUIDE = "how-to/docker.md"
KUBERNETES_GUIDE = "how-to/kubernetes.md"
IMAGE_PYTHON = "/usr/local/lib/aspen/bin/python"
TIMEOUT_S = 900
_SHARED_NAME = re.compile(r"aspen(?=-single|_aspen-)|(?<=--tag )aspen|(?<=:8080 )aspen$", re.MULTILINE)
"""The manual's names of images, containers and volumes, which a contributor's daemon may already have."""


def documented(text: str) -> str:
    """Return the only block of the two guides that contains the text."""
    pages = (ROOT / "docs" / name for name in (DOCKER_GUIDE, KUBERNETES_GUIDE))
    (code,) = (block.code for page in pages for block in blocks(page) if text in block.code)
    return code


class Shell:
    """Runs commands beside a copy of `deploy`. Whatever they create in Docker is named after `name`."""

    def __init__(self, directory: Path) -> None:
        self.name = f"aspen-test-{secrets.token_hex(4)}"
        self.directory = directory
        self.environment = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith(("ASPEN_", "COMPOSE_", "HELM_"))
        }
        local_files = shutil.ignore_patterns(".env", "secrets", "*.override.*", "*.backup")
        shutil.copytree(ROOT / "deploy", directory / "deploy", ignore=local_files)
        for file in directory.glob("deploy/docker/compose*.yaml"):
            file.write_text(re.sub(r"\b(image|name): aspen\n", rf"\1: {self.name}\n", file.read_text()))

    def attempt(self, script: str) -> subprocess.CompletedProcess[str]:
        script = _SHARED_NAME.sub(self.name, script)
        return subprocess.run(
            ["bash", "-euo", "pipefail", "-c", script],
            cwd=self.directory,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
        )

    def run(self, script: str) -> str:
        result = self.attempt(script)
        assert result.returncode == 0, f"{script}\n{result.stdout}\n{result.stderr}"
        return result.stdout

    def build_next_image(self, tag: str) -> None:
        """Build an image that differs from the current one in the variable UPGRADED."""
        dockerfile = shlex.quote(f"FROM {self.name}\nENV UPGRADED=yes")
        self.run(f"docker build --tag={tag} - <<< {dockerfile}")


class Deployment:
    """A running cluster. `on_node` runs a command on a node, and `client_python` starts Python beside it."""

    def __init__(self, shell: Shell, on_node: str, client_python: str, client_arguments: str) -> None:
        self.shell = shell
        self.on_node = on_node
        self.client_python = client_python
        self.client_arguments = client_arguments

    def aspen(self, arguments: str) -> str:
        return self.shell.run(f"{self.on_node} aspen {arguments}")

    def add_data(self) -> None:
        """Add the record that client.py asks for."""
        self.aspen("zone create example.test --ns ns.example.net.")
        self.aspen("record set www.example.test A 192.0.2.80")

    def assert_has_data(self) -> None:
        assert "192.0.2.80" in self.aspen("zone export example.test")
        self.aspen("cluster check")

    def wait_for_voters(self, count: int) -> set[str]:
        """Wait for a leader and for exactly this many members, all reachable voters. Return their keys."""

        def voter_keys() -> set[str]:
            result = self.shell.attempt(f"{self.on_node} aspen cluster status --json")
            if result.returncode:
                return set()
            status = json.loads(result.stdout)
            states = [(member["role"], member["reachable"]) for member in status["members"]]
            if not status["leader_id"] or states != [("voter", True)] * count:
                return set()
            return {member["endpoint_id"] for member in status["members"]}

        return wait_until(voter_keys, f"the cluster has {count} voters", timeout_s=300, poll_s=3)
