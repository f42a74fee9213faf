"""Reads what the Dockerfile, the Compose files and Kubernetes objects give to a container."""

import base64
import re
import shlex
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

import yaml

from tests.support import REPOSITORY, SUPPORT

DOCKERFILE = REPOSITORY / "deploy/docker/Dockerfile"
INSTRUCTIONS = re.findall(r"^([A-Z]+) (.*)", re.sub(r"\\\n\s*", " ", DOCKERFILE.read_text()), re.MULTILINE)
IMAGE = dict(INSTRUCTIONS)
IMAGE_VARIABLES = dict(part.split("=", 1) for part in shlex.split(IMAGE["ENV"]))

Objects = dict[tuple[str, str], dict[str, Any]]
"""Kubernetes objects by kind and name."""

_INNERMOST_VARIABLE = re.compile(r"\$\{(\w+)(?::([-?])([^${}]*))?\}")


class Container(NamedTuple):
    variables: dict[str, str]
    files: dict[str, str]
    """The contents of the mounted secrets, by path."""
    directory: str = IMAGE["WORKDIR"]


def fake_engines(state: Path) -> str:
    """Return shell code that replaces `docker`, `kubectl` and `helm` with engines.py."""
    (state / "exec").mkdir(parents=True, exist_ok=True)
    variables = [f"ENGINE_STATE={state}", f"PYTHONPATH={REPOSITORY}"]
    engines = shlex.join(["env", *variables, sys.executable, str(SUPPORT / "packaging/engines.py")])
    return "".join(f'{name}() {{ {engines} {name} "$@"; }}\n' for name in ("docker", "kubectl", "helm"))


def compose_services(folder: Path, environment: Mapping[str, str]) -> dict[str, dict[str, Any]]:
    """Return the services of a Compose project, with its files merged and its variables interpolated."""
    env_file = folder / ".env"
    lines = env_file.read_text().splitlines() if env_file.exists() else []
    variables = dict(line.split("=", 1) for line in lines) | dict(environment)
    project: dict[str, Any] = {}
    for name in variables.get("COMPOSE_FILE", "compose.yaml").split(":"):
        project = _merge(project, _interpolate(yaml.safe_load((folder / name).read_text()), variables))
    for service in project["services"].values():
        secrets = service.get("secrets", ())
        service["secrets"] = {name: folder / project["secrets"][name]["file"] for name in secrets}
    return project["services"]


def _interpolate(value: Any, variables: Mapping[str, str]) -> Any:
    def substitute(match: re.Match[str]) -> str:
        name, operator, argument = match.groups()
        assert variables.get(name) or operator == "-", f"required variable {name} is missing a value"
        return variables.get(name) or argument

    if isinstance(value, dict):
        return {key: _interpolate(item, variables) for key, item in value.items()}
    if isinstance(value, list):
        return [_interpolate(item, variables) for item in value]
    if isinstance(value, str):
        while _INNERMOST_VARIABLE.search(value):
            value = _INNERMOST_VARIABLE.sub(substitute, value)
        return value.replace("$$", "$")
    return value


def _merge(base: Any, override: Any) -> Any:
    if isinstance(base, dict):
        return base | {key: _merge(base.get(key), item) for key, item in override.items()}
    if isinstance(base, list):
        return base + override
    return override


def compose_container(service: dict[str, Any]) -> Container:
    files = {f"/run/secrets/{name}": file.read_text() for name, file in service["secrets"].items()}
    directory = service.get("working_dir", IMAGE["WORKDIR"])
    return Container(IMAGE_VARIABLES | service["environment"], files, directory)


def by_kind_and_name(manifests: str) -> Objects:
    return {(one["kind"], one["metadata"]["name"]): one for one in yaml.safe_load_all(manifests) if one}


def kubernetes_objects(state: Path) -> Objects:
    """Return the objects that the fake `kubectl` and `helm` have created."""
    return by_kind_and_name((state / "objects.yaml").read_text())


def secret_value(objects: Objects, name: str, key: str) -> str:
    return base64.b64decode(objects["Secret", name]["data"][key]).decode()


def pod_container(pod: dict[str, Any], objects: Objects) -> Container:
    """Return the only container of a pod's spec."""
    (container,) = pod["containers"]
    variables = dict(IMAGE_VARIABLES)
    for variable in container["env"]:
        if "valueFrom" in variable:
            variables[variable["name"]] = secret_value(objects, **variable["valueFrom"]["secretKeyRef"])
        else:
            variables[variable["name"]] = variable["value"]

    mount_paths = {mount["name"]: mount["mountPath"] for mount in container["volumeMounts"]}
    files = {}
    for volume in (volume for volume in pod["volumes"] if "secret" in volume):
        name = volume["secret"]["secretName"]
        all_items = [{"key": key, "path": key} for key in objects["Secret", name]["data"]]
        for item in volume["secret"].get("items", all_items):
            files[f"{mount_paths[volume['name']]}/{item['path']}"] = secret_value(objects, name, item["key"])
    return Container(variables, files, container.get("workingDir", IMAGE["WORKDIR"]))
