"""What a systemd unit gives its node: environment, flags, working directory, and the rights of a user."""

from __future__ import annotations

import os
import pwd
import re
import shlex
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

from aspen.base.files import reason
from aspen.cli.command import command_of
from aspen.errors import AspenError

_SYSTEMCTL_S: Final = 10
_SETTINGS: Final = "ExecStart,Environment,EnvironmentFiles,User,WorkingDirectory"
_FOLDERS: Final = (
    "/etc/systemd/system",
    "/run/systemd/system",
    "/usr/local/lib/systemd/system",
    "/usr/lib/systemd/system",
)


class Unit(NamedTuple):
    """The settings in the unit that starts a node."""

    name: str
    environment: dict[str, str]
    flags: dict[str, Any]
    user: str = ""
    folder: str = ""


def unit_of(config_file: Path | None) -> Unit | None:
    """The unit that starts a node with this file, if there is one. Raises `AspenError` if the unit's
    environment files can't be read."""
    if config_file is None:
        return None
    for name in ("aspen.service", f"aspen@{config_file.resolve().stem}.service"):
        told = _shown(name) or _written(name)
        # systemctl shows `{ path=/usr/bin/aspen ; argv[]=/usr/bin/aspen node run … ; ignore_errors=no ; … }`
        command = "".join(told.get("ExecStart", [])).rpartition("argv[]=")[2].partition(" ;")[0].split()
        if "run" in command:
            file, flags = _given(command[command.index("run") + 1 :])
            if file is not None and file.resolve() == config_file.resolve():
                of_node = ("".join(told.get(setting, [])) for setting in ("User", "WorkingDirectory"))
                return Unit(name, _environment(name, told), flags, *of_node)
    return None


@contextmanager
def as_node_of(unit: Unit | None) -> Iterator[None]:
    """Relative paths lead from the unit's working directory from here on. Inside, root has no more rights to
    files than the unit's user."""
    with suppress(OSError):  # not created yet
        os.chdir(unit.folder if unit is not None else "")
    try:
        user = pwd.getpwnam(unit.user if unit is not None and os.geteuid() == 0 else "")
    except KeyError:  # not created yet
        yield
        return
    groups = os.getgroups()
    os.initgroups(user.pw_name, user.pw_gid)
    os.setegid(user.pw_gid)
    os.seteuid(user.pw_uid)
    try:
        yield
    finally:
        os.seteuid(0)
        os.setegid(0)
        os.setgroups(groups)


def _shown(unit: str) -> dict[str, list[str]]:
    """Setting → its values, from systemd; empty if it doesn't run."""
    command = ["systemctl", "show", f"--property={_SETTINGS}", "--", unit]
    try:
        done = subprocess.run(  # noqa: S603  constant command, no shell
            command, capture_output=True, text=True, timeout=_SYSTEMCTL_S, check=False
        )
    except (OSError, subprocess.TimeoutExpired):
        return {}
    return _values(done.stdout)


def _written(unit: str) -> dict[str, list[str]]:
    """The same from the unit's files, for an image or a container in which systemd doesn't run."""
    instance = unit.partition("@")[2].removesuffix(".service")
    template = re.sub("@.*[.]", "@.", unit)
    units = [file for folder in _FOLDERS if (file := Path(folder, template)).is_file()]
    more = {f.name: f for folder in reversed(_FOLDERS) for f in Path(folder).glob(f"{template}.d/*.conf")}
    texts = [file.read_text("utf-8") for file in (*units[:1], *(more[name] for name in sorted(more)))]
    return _values("\n".join(texts).replace("\\\n", " ").replace("%i", instance))


def _values(text: str) -> dict[str, list[str]]:
    told: dict[str, list[str]] = {}
    for setting, value in re.findall(r"^(\w+)=(.*)", text, re.MULTILINE):
        told[setting] = [*told.get(setting, []), value] if value else []  # an empty one undoes those before
    return told


def _environment(unit: str, told: dict[str, list[str]]) -> dict[str, str]:
    assignments = shlex.split(" ".join(told.get("Environment", [])))
    environment = {name: value for name, _, value in (each.partition("=") for each in assignments)}
    for value in (*told.get("EnvironmentFiles", []), *told.get("EnvironmentFile", [])):
        # As systemctl shows `/etc/aspen/aspen.env (ignore_errors=yes)`, or a unit has `-/etc/aspen/aspen.env`
        file = value.partition(" (")[0].removeprefix("-")
        try:
            environment |= _assignments(Path(file).read_text("utf-8"))
        except FileNotFoundError:
            if not value.startswith("-") and "ignore_errors=yes" not in value:
                raise AspenError(f"{unit} can't start without its environment file {file}") from None
        except OSError as error:
            raise AspenError(f"{unit} also reads {file} ({reason(error)}): run the command as root") from None
    return environment


def _assignments(text: str) -> Iterator[tuple[str, str]]:
    """See systemd.exec(5), `EnvironmentFile=`. Unlike in a shell, `#` and blanks may be part of a value."""
    for line in text.replace("\\\n", "").splitlines():
        name, equals, value = (part.strip() for part in line.partition("="))
        if equals and not name.startswith(("#", ";")):
            quoted = value.startswith(("'", '"'))
            yield name, "".join(shlex.split(value)) if quoted else re.sub(r"\\(.)", r"\1", value)


def _given(arguments: list[str]) -> tuple[Path | None, dict[str, Any]]:
    """The configuration file and the settings in the flags of `aspen node run`."""
    from aspen.cli.node import run

    command = command_of(run.run)
    with command.make_context("run", [], resilient_parsing=True) as context:
        # As texts: typer refuses a --data-dir that this user can't read.
        options, _others, _order = command.make_parser(context).parse_args(arguments)
    return Path(options["config"]) if "config" in options else None, run.flags_of(options)
