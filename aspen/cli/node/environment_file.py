"""Reads `aspen.env`, the file from which systemd takes a node's environment."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator, MutableMapping
from contextlib import suppress
from pathlib import Path

from aspen.base.files import read_text
from aspen.base.limits import CONFIG_FILE_BYTES
from aspen.errors import AspenError


class EnvironmentFile:
    """The file from which systemd took a running node's environment: `aspen.env` beside `aspen.toml`.

    systemd reads it only at startup, so the node itself follows later edits. It can't ask where a variable
    came from. It therefore follows only those that had the file's value, or were in neither place.
    """

    def __init__(self, config_file: Path, environment: MutableMapping[str, str]) -> None:
        self._path = config_file.with_suffix(".env")
        self._environment = environment
        self._variables: dict[str, str] | None = None
        with suppress(OSError, AspenError):  # systemd reads the file as root.
            self._variables = self._read()

    def _read(self) -> dict[str, str]:
        try:
            text = read_text(self._path, CONFIG_FILE_BYTES)
        except FileNotFoundError:
            return {}
        return {name: value for name, value in parse_environment_file(text) if name.startswith("ASPEN_")}

    def refresh(self) -> list[str]:
        """Copy the file's changes into the environment. Return a warning about each that can't be copied."""
        before = self._variables
        if before is None:
            return [f"the node couldn't read {self._path} at startup, so changes to it need a restart"]
        try:
            after = self._read()
        except (OSError, AspenError) as error:
            return [f"changes to {self._path} are not applied: {error}"]
        warnings = []
        for name in sorted(before.keys() | after.keys()):
            if before.get(name) == after.get(name):
                continue
            if self._environment.get(name) != before.get(name):
                warnings.append(f"{name} has changed in {self._path}, but the node has it from elsewhere")
            elif name in after:
                self._environment[name] = after[name]
            else:
                del self._environment[name]
        self._variables = after
        return warnings


def parse_environment_file(text: str) -> Iterator[tuple[str, str]]:
    """Parse an `EnvironmentFile=` (systemd.exec(5)). Unlike in a shell, values may contain `#` and spaces."""
    for line in text.replace("\\\n", "").splitlines():
        name, equals, value = (part.strip() for part in line.partition("="))
        if equals and not name.startswith(("#", ";")):
            if value.startswith(("'", '"')):
                yield name, _unquote(name, value)
            else:
                yield name, re.sub(r"\\(.)", r"\1", value)  # Remove backslash escapes.


def _unquote(name: str, value: str) -> str:
    try:
        return "".join(shlex.split(value))
    except ValueError:
        raise AspenError(f"the value of {name} in the environment file has no closing quote") from None
