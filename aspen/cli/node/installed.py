"""Reads the systemd unit of an installed node: its environment, flags, working directory and user.

`aspen config` and `aspen doctor` use this to see the same configuration as the service does.
"""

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

from aspen.base import systemd
from aspen.base.files import describe_os_error, read_text
from aspen.base.limits import CONFIG_FILE_BYTES
from aspen.cli.command import build_command
from aspen.cli.node.environment_file import parse_environment_file
from aspen.errors import AspenError

_ROOT_UID: Final = 0
_SYSTEMCTL_TIMEOUT_S: Final = 10
_PROPERTIES: Final = "ExecStart,Environment,EnvironmentFiles,User,WorkingDirectory,ActiveState,TriggeredBy"
_LISTEN_ADDRESS: Final = re.compile(r"(?:(?P<host>.+):)?(?P<port>[0-9]+)(?:%.+)?")
"""A port, with an optional address and interface (systemd.socket(5))."""


class Unit(NamedTuple):
    """The relevant settings of a systemd unit that runs a node."""

    name: str
    environment: dict[str, str]
    flags: dict[str, Any]
    user: str = ""
    working_dir: str = ""
    active_state: str = ""
    """The unit's state, such as `active` or `failed`. It is empty if systemd isn't running."""


def find_unit(config_file: Path | None) -> Unit | None:
    """Return the unit that runs a node with this configuration file, or None.

    Raises `AspenError` if the unit's environment files can't be read.
    """
    if config_file is None:
        return None
    for name in ("aspen.service", f"aspen@{config_file.resolve().stem}.service"):
        properties = _query_systemctl(name) or _read_unit_files(name)
        # systemctl shows `{ path=/usr/bin/aspen ; argv[]=/usr/bin/aspen node run … ; ignore_errors=no ; … }`
        exec_start = "".join(properties.get("ExecStart", []))
        command = exec_start.rpartition("argv[]=")[2].partition(" ;")[0].split()
        if "run" in command:
            file, flags = _parse_run_arguments(command[command.index("run") + 1 :])
            if file is not None and file.resolve() == config_file.resolve():
                user = "".join(properties.get("User", []))
                working_dir = "".join(properties.get("WorkingDirectory", []))
                active_state = "".join(properties.get("ActiveState", []))
                return Unit(name, _environment(name, properties), flags, user, working_dir, active_state)
    return None


def socket_addresses(unit: Unit) -> dict[str, list[tuple[str, int]]]:
    """Return the addresses of the sockets that systemd passes to a unit, by the name of their listener."""
    addresses: dict[str, list[tuple[str, int]]] = {}
    for properties in _socket_units(unit.name):
        name = properties.get("FileDescriptorName") or [""]
        for text in (*properties.get("ListenStream", ()), *properties.get("ListenDatagram", ())):
            if match := _LISTEN_ADDRESS.fullmatch(text.strip()):
                host = (match["host"] or "::").strip("[]")
                addresses.setdefault(name[-1], []).append((host, int(match["port"])))
    return addresses


def _socket_units(service: str) -> Iterator[dict[str, list[str]]]:
    """Yield the properties of a service's socket units: the requested, active and enabled ones."""
    requested = " ".join(_read_unit_files(service).get("Sockets", ())).split()
    triggers = " ".join(_query_systemctl(service).get("TriggeredBy", ())).split()
    active = [name for name in triggers if _query_systemctl(name).get("ActiveState") == ["active"]]
    enabled = [link.name for each in systemd.UNIT_DIRECTORIES for link in Path(each).glob("*.wants/*.socket")]
    for name in dict.fromkeys([*requested, *active, *enabled]):
        with suppress(PermissionError):  # Another service's units may be private.
            properties = _read_unit_files(name)
            services = properties.get("Service") or [name.removesuffix(".socket") + ".service"]
            if name in requested or services[-1] == service:
                yield properties


def is_listening(unit: Unit, host: str, port: int) -> bool:
    """Return True if the unit's node listens at this TCP address, and nobody else does.

    The kernel knows which user owns each socket. Neither the configuration nor the unit's state is proof: the
    file may have been edited since the node started, and any user can bind the port while the node is down.
    """
    from aspen.cli.ports import listener_owners

    trusted = set()
    with suppress(KeyError):  # The user does not exist yet.
        trusted.add(pwd.getpwnam(unit.user or "root").pw_uid)
    if unit.active_state in ("active", "reloading"):
        trusted.add(_ROOT_UID)  # systemd owns the sockets of socket units.
    owners = listener_owners(host, port)
    return bool(owners) and owners <= trusted


def has_failed(unit: str) -> bool:
    """Return True if systemd is running and reports that the unit has failed."""
    return _query_systemctl(unit).get("ActiveState") == ["failed"]


@contextmanager
def as_unit_user(unit: Unit | None) -> Iterator[None]:
    """Change to the unit's working directory and, if running as root, switch to the unit's user.

    The user is restored when the block exits. The working directory is not.
    """
    if unit is None:
        yield
        return
    with suppress(OSError):  # The unit has no working directory, or it does not exist yet.
        os.chdir(unit.working_dir)
    if os.geteuid() != 0:
        yield
        return
    try:
        user = pwd.getpwnam(unit.user)
    except KeyError:  # The unit has no user, or the user does not exist yet.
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


def _query_systemctl(unit: str) -> dict[str, list[str]]:
    """Return the unit's properties according to `systemctl show`. Empty if systemd is not running."""
    command = ["systemctl", "show", f"--property={_PROPERTIES}", "--", unit]
    try:
        result = subprocess.run(  # noqa: S603  constant command, no shell
            command, capture_output=True, text=True, timeout=_SYSTEMCTL_TIMEOUT_S, check=False
        )
    except OSError, subprocess.TimeoutExpired:
        return {}
    return _parse_properties(result.stdout)


def _read_unit_files(unit: str) -> dict[str, list[str]]:
    """Return the unit's properties from its files, for an image or container without a running systemd."""
    instance = Path(unit).stem.partition("@")[2]
    template = re.sub("@.*[.]", "@.", unit)  # `aspen@a.service` is defined by `aspen@.service`.
    main_file = systemd.unit_file(template)
    files = [] if main_file is None else [main_file]
    # Drop-in files apply in the order of their names. If two directories have a file of the same name, the
    # directory that comes first in the list wins.
    drop_ins = {}
    for directory in reversed(systemd.UNIT_DIRECTORIES):
        for file in Path(directory).glob(f"{template}.d/*.conf"):
            drop_ins[file.name] = file
    files += [drop_ins[name] for name in sorted(drop_ins)]
    text = "\n".join(read_text(file, CONFIG_FILE_BYTES) for file in files)
    text = text.replace("\\\n", " ")  # Join continuation lines.
    return _parse_properties(text.replace("%i", instance))


def _parse_properties(text: str) -> dict[str, list[str]]:
    properties: dict[str, list[str]] = {}
    for setting, value in re.findall(r"^(\w+)=(.*)", text, re.MULTILINE):
        if value:
            properties.setdefault(setting, []).append(value)
        else:
            properties[setting] = []  # An empty assignment resets the list.
    return properties


def _environment(unit: str, properties: dict[str, list[str]]) -> dict[str, str]:
    assignments = shlex.split(" ".join(properties.get("Environment", [])))
    environment = {}
    for assignment in assignments:
        name, _, value = assignment.partition("=")
        environment[name] = value
    for value in (*properties.get("EnvironmentFiles", []), *properties.get("EnvironmentFile", [])):
        # An optional file appears as `/etc/aspen/aspen.env (ignore_errors=yes)` in the output of systemctl,
        # and as `-/etc/aspen/aspen.env` in a unit file.
        file = value.partition(" (")[0].removeprefix("-")
        try:
            environment |= parse_environment_file(read_text(Path(file), CONFIG_FILE_BYTES))
        except FileNotFoundError:
            is_optional = value.startswith("-") or "ignore_errors=yes" in value
            if not is_optional:
                raise AspenError(f"{unit} can't start without its environment file {file}") from None
        except OSError as error:
            raise AspenError(
                f"{unit} also reads {file} ({describe_os_error(error)}): run the command as root"
            ) from None
    return environment


def _parse_run_arguments(arguments: list[str]) -> tuple[Path | None, dict[str, Any]]:
    """Parse the arguments of `aspen node run`, and return the configuration file and the settings."""
    from aspen.cli.node import run

    command = build_command(run.run)
    with command.make_context("run", [], resilient_parsing=True) as context:
        # Parse without converting values, because typer rejects a --data-dir that this user can't read.
        options, _others, _order = command.make_parser(context).parse_args(arguments)
    config_file = Path(options["config"]) if "config" in options else None
    return config_file, run.settings_from_options(options)
