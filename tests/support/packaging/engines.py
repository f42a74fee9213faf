"""Stand-ins for `docker` and `kubectl`, which don't run where this is tested: `engines.py docker …`.

They know the commands and options that docs/how-to/containers.md uses and no others, and refuse what the
real ones would refuse: files, services, pods and images that aren't there, variables that compose requires, a
secret that the pods miss. `exec` runs its command here; what was made so far is kept in the file
`ENGINE_STATE`.
"""

import os
import re
import sys
from pathlib import Path

import yaml

STATE = Path(os.environ["ENGINE_STATE"])


def made(what: str) -> None:
    with STATE.open("a") as state:
        print(what, file=state)


def need(what: str) -> None:
    assert what in STATE.read_text().splitlines(), f"there is no {what}"


def services() -> dict[str, dict]:
    """Of compose.yaml in this folder; each command reads it, and wants its variables."""
    text = Path("compose.yaml").read_text()
    for name in re.findall(r"\$\{(\w+):\?", text):
        assert os.environ.get(name), f"required variable {name} is missing a value"
    return yaml.safe_load(text)["services"]


match sys.argv[1:]:
    case ["docker", "build", "--file", file, "--build-arg", _, "--tag", tag, context]:
        for sources in re.findall(r"^COPY (?!--from)(.+) \S+$", Path(file).read_text(), re.MULTILINE):
            assert all(Path(context, source).exists() for source in sources.split()), sources
        made(f"image {tag}")
    case ["docker", "compose", "up", "--wait"]:
        for name, service in services().items():
            need(f"image {service['image']}")
            made(f"container {name}")
    case ["docker", "compose", "exec", name, *command] if name in services():
        need(f"container {name}")
        os.execvp(command[0], command)
    case ["kubectl", "create", "secret", "generic", name, *literal]:
        key = re.fullmatch(r"--from-literal[ =]([^=]+)=.+", " ".join(literal))[1]
        made(f"secret {name} {key}")
    case ["kubectl", "apply", "--filename", file]:
        for one in yaml.safe_load_all(Path(file).read_text()):
            for secret in re.findall(r"'secretKeyRef': (\{.*?\})", str(one)):
                need("secret {name} {key}".format(**yaml.safe_load(secret)))
            made(f"{one['kind'].lower()}/{one['metadata']['name']}")
            for number in range(one["spec"].get("replicas", 0)):
                made(f"pod {one['metadata']['name']}-{number}")
    case ["kubectl", "rollout", "status", name]:
        need(name)
    case ["kubectl", "exec", pod, "--", *command]:
        need(f"pod {pod}")
        os.execvp(command[0], command)
    case typed:
        sys.exit(f"{typed}: not a command of the documentation")
