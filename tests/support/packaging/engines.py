"""Fake `docker` and `kubectl` commands, run as `engines.py docker …`, for machines without the real ones.

They accept only the commands and options used in docs/how-to/containers.md. Like the real tools, they fail on
missing files, services, pods, images, required Compose variables and secrets. `exec` runs its command
locally. The objects created so far are recorded in the file that `ENGINE_STATE` names.
"""

import os
import re
import sys
from pathlib import Path

import yaml

STATE = Path(os.environ["ENGINE_STATE"])


def record(what: str) -> None:
    with STATE.open("a") as state:
        print(what, file=state)


def require(what: str) -> None:
    assert what in STATE.read_text().splitlines(), f"there is no {what}"


def services() -> dict[str, dict]:
    """Return the services in ./compose.yaml, and check that its required variables are set."""
    text = Path("compose.yaml").read_text()
    for name in re.findall(r"\$\{(\w+):\?", text):
        assert os.environ.get(name), f"required variable {name} is missing a value"
    return yaml.safe_load(text)["services"]


match sys.argv[1:]:
    case ["docker", "build", "--file", file, "--build-arg", _, "--tag", tag, context]:
        for sources in re.findall(r"^COPY (?!--from)(.+) \S+$", Path(file).read_text(), re.MULTILINE):
            assert all(Path(context, source).exists() for source in sources.split()), sources
        record(f"image {tag}")
    case ["docker", "compose", "up", "--wait"]:
        for name, service in services().items():
            require(f"image {service['image']}")
            record(f"container {name}")
    case ["docker", "compose", "exec", name, *command] if name in services():
        require(f"container {name}")
        os.execvp(command[0], command)
    case ["kubectl", "create", "secret", "generic", name, *literal]:
        key = re.fullmatch(r"--from-literal[ =]([^=]+)=.+", " ".join(literal))[1]
        record(f"secret {name} {key}")
    case ["kubectl", "apply", "--filename", file]:
        for manifest in yaml.safe_load_all(Path(file).read_text()):
            for secret in re.findall(r"'secretKeyRef': (\{.*?\})", str(manifest)):
                require("secret {name} {key}".format(**yaml.safe_load(secret)))
            record(f"{manifest['kind'].lower()}/{manifest['metadata']['name']}")
            for number in range(manifest["spec"].get("replicas", 0)):
                record(f"pod {manifest['metadata']['name']}-{number}")
    case ["kubectl", "rollout", "status", name]:
        require(name)
    case ["kubectl", "exec", pod, "--", *command]:
        require(f"pod {pod}")
        os.execvp(command[0], command)
    case typed:
        sys.exit(f"{typed}: not a command of the documentation")
