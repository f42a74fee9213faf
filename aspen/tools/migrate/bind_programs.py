"""Reads BIND's files with its own programs, `named-checkconf` and `named-compilezone`.

All functions block, and raise `ConfigError`.
"""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
from pathlib import Path, PurePath
from typing import Final, NamedTuple

from aspen.base.files import describe_os_error
from aspen.base.limits import MIGRATE_READ_MS
from aspen.errors import ConfigError
from aspen.tools.migrate.bind_staging import staging
from aspen.tools.migrate.core.bind import ZoneFiles
from aspen.tools.migrate.core.named_conf import Statement, parse_configuration
from aspen.tools.migrate.root import TOP, Root

_PROGRAM_DIRECTORIES: Final = ("/usr/sbin", "/usr/local/sbin")
_NO_CHECKS: Final = "-i none -k ignore -m ignore -M ignore -n ignore -r ignore -S ignore"
"""The options that make `named-compilezone` accept every zone that `named` can be configured to load."""
_KEYWORD: Final = re.compile(r"[a-z][a-z0-9-]*")
_QUOTED_INPUT: Final = re.compile(r" near '.*")
"""The part of BIND's error messages that quotes the configuration, and may therefore contain a secret."""
_SHOWN_LINES: Final = 3
_SHOWN_LINE_CHARS: Final = 400


class Installation(NamedTuple):
    """BIND's configuration, and where its files are."""

    root: Root
    base: PurePath
    """The directory in which BIND is assumed to have been started."""
    files: list[PurePath]
    """The main configuration file, followed by those that it includes."""
    configuration: Statement

    def locate(self, path: PurePath | str) -> Path:
        """Raises `OSError`."""
        return self.root.locate(self.base / path)


def read_installation(root: Root, named_conf: PurePath) -> Installation:
    base = named_conf.parent if root.is_ours else TOP
    options = () if root.is_ours else ("-c",)  # Don't load plugins, which were built for another system.
    with staging(root, base) as stage:
        file = str(stage.add_configuration(named_conf))
        # `named-checkconf` prints its warnings to standard output, before the configuration. They would
        # become part of the first statement, which might be an ACL. A run without `-p` prints only them.
        warnings = _run("named-checkconf", *options, file)
        printed = _run("named-checkconf", *options, "-p", file)
    configuration = parse_configuration(
        stage.restore(printed.removeprefix(warnings).decode(errors="replace"))
    )
    if not all(
        statement.words and _KEYWORD.fullmatch(statement.words[0]) for statement in configuration.block
    ):
        raise ConfigError("named-checkconf -p prints more than the configuration: fix its warnings first")
    if configuration.find("options") is None:
        raise ConfigError(
            f"{named_conf} has no `options` block. If it is only a part of the configuration, its zones "
            "would lose the access rules that they inherit: give the main file, or else add `options {};`"
        )
    return Installation(root, base, stage.files, configuration)


def compile_zone(bind: Installation, name: str, files: ZoneFiles) -> bytes:
    """Return a zone as BIND would load it, in zone file format."""
    if files.file is None:
        raise ConfigError("the zone has no file")
    with staging(bind.root, bind.base / files.directory) as stage:
        signed_file = bind.locate(f"{files.file}.signed")
        if files.inline_signing and not signed_file.exists():
            raise ConfigError(f"{signed_file} is missing: run `rndc sync`")
        if files.inline_signing is not False and signed_file.exists():
            return _compile(name, signed_file, "raw", bind.locate(f"{files.file}.signed.jnl"))
        is_text = files.file_format == "text"
        file = stage.add_zone_file(bind.base / files.file) if is_text else bind.locate(files.file)
        return _compile(name, file, files.file_format, bind.locate(files.journal))


def _compile(name: str, file: Path, file_format: str, journal: Path) -> bytes:
    source = ("-J", str(journal), "-f", file_format)
    output = ("-F", "text", "-s", "full", "-o", "-")
    return _run("named-compilezone", *_NO_CHECKS.split(), *source, *output, "--", name, str(file))


def read_version() -> tuple[int, int]:
    version = re.match(rb"(\d+)\.(\d+)", _run("named-checkconf", "-v"))
    if version is None:
        raise ConfigError("named-checkconf -v doesn't print a version")
    return int(version[1]), int(version[2])


def _run(program: str, *arguments: str) -> bytes:
    path = shutil.which(program, path=os.pathsep.join((*os.get_exec_path(), *_PROGRAM_DIRECTORIES)))
    if path is None:
        raise ConfigError(f"{program} is not installed; it is part of BIND (Debian: bind9-utils)")
    try:
        result = subprocess.run(  # noqa: S603
            [path, *arguments],
            cwd=TOP,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=MIGRATE_READ_MS / 1_000,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise ConfigError(f"{program} didn't finish within {MIGRATE_READ_MS // 1_000} seconds") from None
    except OSError as error:
        raise ConfigError(f"{program} can't run: {describe_os_error(error)}") from None
    if result.returncode < 0:
        raise ConfigError(
            f"{program} was ended by a signal ({signal.strsignal(-result.returncode)}): check whether "
            f"{arguments[-1]} is damaged or nested too deeply"
        )
    if result.returncode:
        lines = (result.stderr or result.stdout).splitlines()[:_SHOWN_LINES]
        reasons = (_QUOTED_INPUT.sub("", line.decode(errors="replace"))[:_SHOWN_LINE_CHARS] for line in lines)
        raise ConfigError(f"{program} failed: {'; '.join(reasons) or f'exit code {result.returncode}'}")
    return result.stdout
