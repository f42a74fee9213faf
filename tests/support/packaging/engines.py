"""Fake `docker`, `kubectl` and `helm` commands, run as `engines.py docker …`.

They accept only the commands and options used in the container guides. Like the real tools, they fail on
missing files, services, pods, images, required Compose variables and secrets. They start nothing, and only
record what they were asked to create in the directory that `ENGINE_STATE` names:

    created             a line for each image, container, pod and other object
    objects.yaml        the Kubernetes objects; a later one replaces an earlier one of the same name
    exec/NAME           written by the test: a script that runs its arguments in that container

`helm` renders the chart with the real Helm, and then applies the result.
"""

import base64
import os
import re
import subprocess
import sys
from pathlib import Path

import yaml

from tests.support.packaging.containers import compose_services, kubernetes_objects

STATE = Path(os.environ["ENGINE_STATE"])


def record(what: str) -> None:
    with (STATE / "created").open("a") as created:
        print(what, file=created)


def require(what: str) -> None:
    assert what in (STATE / "created").read_text().splitlines(), f"there is no {what}"


def services() -> dict[str, dict]:
    return compose_services(Path.cwd(), os.environ)


def execute(container: str, command: list[str]) -> None:
    del os.environ["PYTHONPATH"]  # It would make `aspen` run the source instead of the installed wheel.
    os.execvp("bash", ["bash", STATE / "exec" / container, *command])


def apply(manifests: list[dict]) -> None:
    with (STATE / "objects.yaml").open("a") as objects:
        yaml.safe_dump_all(manifests, objects, explicit_start=True)
    known = kubernetes_objects(STATE)
    for manifest in manifests:
        name = manifest["metadata"]["name"]
        for secret in map(yaml.safe_load, re.findall(r"'secretKeyRef': (\{.*?\})", str(manifest))):
            assert secret["key"] in known["Secret", secret["name"]]["data"], secret
        record(f"{manifest['kind'].lower()}/{name}")
        for number in range(manifest.get("spec", {}).get("replicas", 0)):
            record(f"pod {name}-{number}")


def create_secret(name: str, values: dict[str, str]) -> None:
    data = {key: base64.b64encode(value.encode()).decode() for key, value in values.items()}
    apply([{"kind": "Secret", "metadata": {"name": name}, "data": data}])


def render(release: str, chart: str, options: list[str]) -> list[dict]:
    command = ["helm", "template", release, chart, "--namespace", "default", *options]
    return [manifest for manifest in yaml.safe_load_all(subprocess.check_output(command)) if manifest]


match sys.argv[1:]:
    case ["docker", "build", "--file", file, "--build-arg", _, "--tag", tag, context]:
        for sources in re.findall(r"^COPY (?!--from)(.+) \S+$", Path(file).read_text(), re.MULTILINE):
            required = [source for source in sources.split() if "*" not in source]  # a pattern needn't match
            assert required, sources
            assert all(Path(context, source).exists() for source in required), sources
        record(f"image {tag}")
    case ["docker", "compose", "up", "--wait"]:
        for name, service in services().items():
            require(f"image {service['image']}")
            if "profiles" not in service:
                record(f"container {name}")
    case ["docker", "compose", "exec", "-T", name, *command] | ["docker", "compose", "exec", name, *command]:
        assert name in services(), name
        require(f"container {name}")
        execute(name, command)
    case ["docker", "compose", "run", "--rm", name]:
        execute(name, services()[name]["entrypoint"])
    case ["kubectl", "create", "secret", "generic", name, *literals]:
        pairs = (re.fullmatch(r"--from-literal=([^=]+)=(.+)", literal).groups() for literal in literals)
        create_secret(name, dict(pairs))
    case ["kubectl", "create", "secret", "tls", name, certificate, key]:
        files = {"tls.crt": certificate.removeprefix("--cert="), "tls.key": key.removeprefix("--key=")}
        create_secret(name, {key: Path(file).read_text() for key, file in files.items()})
    case ["kubectl", "get", "secret", name, "--output", path]:
        key = re.fullmatch(r"jsonpath=\{\.data\.((?:[\w-]|\\\.)+)\}", path)[1].replace("\\", "")
        print(kubernetes_objects(STATE)["Secret", name]["data"][key], end="")
    case ["kubectl", "apply", "--filename", file]:
        apply(list(yaml.safe_load_all(Path(file).read_text())))
    case ["kubectl", "rollout", "status", name]:
        require(name)
    case ["kubectl", "exec", pod, "--", *command]:
        require(f"pod {pod}")
        execute(pod, command)
    case ["helm", "install", release, chart, *options]:
        apply(render(release, chart, options))
        (STATE / "helm-options").write_text("\n".join(options))
    case ["helm", "upgrade", release, chart, *given]:
        reused = (STATE / "helm-options").read_text().splitlines() if "--reuse-values" in given else []
        options = [*reused, *(option for option in given if option != "--reuse-values")]
        # Without a cluster to look them up in, Helm generates new Secrets.
        apply([manifest for manifest in render(release, chart, options) if manifest["kind"] != "Secret"])
    case typed:
        sys.exit(f"{typed}: not a command of the documentation")
