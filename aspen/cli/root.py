"""The top-level commands of `aspen`, and the last resort for errors that a command doesn't report."""

from __future__ import annotations

import io
import os
import sys
from functools import partial
from importlib import import_module
from typing import Annotated, Any, Final

import typer

from aspen.cli.command import Group, build_command, option
from aspen.cli.common import NodeOptions
from aspen.cli.failures import Exit
from aspen.cli.installed_token import find_installed_token

COMMANDS: Final = {
    "dev": "dev.commands:dev",
    "setup": "setup.commands:setup",
    "node": "node.run:app",
    "cluster": "cluster.commands:app",
    "problems": "problems:problems",
    "health": "cluster.health:health",
    "peers": "cluster.health:peers",
    "doctor": "doctor.commands:doctor",
    "config": "config:app",
    "zone": "zone.commands:app",
    "record": "record:app",
    "search": "search:search",
    "view": "view:app",
    "forward": "forward:app",
    "migrate": "migrate:app",
    "export": "apply:export",
    "apply": "apply:apply",
    "dig": "dig.commands:dig",
    "queries": "queries:app",
    "kv": "kv.commands:app",
    "service": "service:app",
    "token": "token:app",
    "grant": "grant:app",
    "notifications": "notifications:app",
    "audit": "audit:audit",
    "pkarr": "pkarr:app",
    "relay": "relay:relay",
}
"""Maps each top-level command to `module:attribute` in this package. Modules are imported on demand."""

app = Group(
    "Aspen: a Raft-replicated DNS and pkarr server.\n\n"
    "For help on a command, run `aspen help COMMAND` or add -h. The options --addr, --token and --json may "
    "come before or after the command. Durations take a unit, as in 500ms, 10s, 5m, 1h30m or 2d.",
    sections={
        "Run nodes": ["dev", "setup", "node", "cluster", "config", "relay"],
        "Serve DNS": ["zone", "record", "search", "view", "forward", "pkarr", "migrate", "export", "apply"],
        "Coordinate applications": ["kv", "service"],
        "Control access": ["token", "grant", "audit"],
        "Diagnose problems": [
            "problems",
            "doctor",
            "health",
            "peers",
            "dig",
            "queries",
            "notifications",
            "version",
        ],
    },
    completion=True,
)


def _build(target: Any) -> Any:
    """Build a runnable command from a group or a function."""
    return typer.main.get_command(target) if isinstance(target, Group) else build_command(target)


def _load_command(name: str) -> Any:
    module, _, attribute = COMMANDS[name].partition(":")
    return _build(getattr(import_module(f"aspen.cli.{module}"), attribute))


app.factories |= {name: partial(_load_command, name) for name in COMMANDS}
NodeOptions.find_default_token = find_installed_token


@app.command()
def version() -> None:
    """Print the version, and whether the performance-critical modules are compiled to native code."""
    from aspen.build import describe

    print(describe())


def _print_version(requested: bool) -> None:
    if requested:
        from aspen.build import version

        print(f"aspen {version()}")
        raise typer.Exit


@app.callback()
def _options(
    _show_version: Annotated[
        bool, option("--version", "Print the version.", callback=_print_version, is_eager=True)
    ] = False,
) -> None:
    """Declare the global options."""


TRACEBACK_VARIABLE: Final = "ASPEN_TRACEBACK"
_BAD_RESPONSE_ERRORS: Final = (AttributeError, LookupError, TypeError)
"""Exceptions that typically result from a JSON response with an unexpected shape."""


def run_command(target: Any, name: str) -> None:
    """Run the command. Unexpected errors are printed in one line, unless `TRACEBACK_VARIABLE` is set."""
    command = _build(target)
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):  # The terminal's encoding may lack some characters.
            stream.reconfigure(errors="backslashreplace")
    try:
        try:
            command.main(prog_name=name)
        finally:
            sys.stdout.flush()
    except OSError as error:  # Writing to standard output failed.
        if not isinstance(error, BrokenPipeError):  # A broken pipe is normal, as in `aspen … | head -1`.
            print(f"aspen: {error.filename or 'input or output'}: {error.strerror or error}", file=sys.stderr)
        sys.stdout = io.StringIO()  # Otherwise Python flushes again at exit and prints a second error.
        sys.exit(Exit.FAILED)
    except Exception as error:
        if os.environ.get(TRACEBACK_VARIABLE):
            raise
        from aspen.base.telemetry.logs import redact

        print(f"aspen: unexpected {type(error).__name__}: {redact(str(error))}", file=sys.stderr)
        cause = "This is a bug in Aspen"
        if isinstance(error, _BAD_RESPONSE_ERRORS):
            cause += ", unless the server is not an Aspen node or runs a different version"
        print(f"  {cause}. Set {TRACEBACK_VARIABLE}=1 to get a traceback for a bug report.", file=sys.stderr)
        sys.exit(Exit.FAILED)
