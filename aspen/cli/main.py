"""The `aspen` and `aspen-node` commands. `PLACES` names the module of each command."""

from __future__ import annotations

import io
import os
import sys
from functools import partial
from importlib import import_module
from typing import Annotated, Any, Final

import typer

from aspen.cli.command import Group, command_of, option
from aspen.cli.failures import Exit

PLACES: Final = {
    "dev": "dev.commands:dev",
    "node": "node.run:app",
    "cluster": "cluster.commands:app",
    "health": "cluster.health:health",
    "peers": "cluster.health:peers",
    "doctor": "doctor.commands:doctor",
    "config": "config:app",
    "zone": "zone.commands:app",
    "record": "record:app",
    "dig": "dig:dig",
    "kv": "kv:app",
    "service": "service:app",
    "token": "token:app",
    "pkarr": "pkarr:app",
    "relay": "relay:relay",
}
"""Command → module in this package, and the function or group in it."""


app = Group("Aspen: a Raft-replicated DNS and pkarr server.", completion=True)


def _found(name: str) -> Any:
    module, _, attribute = PLACES[name].partition(":")
    found = getattr(import_module(f"aspen.cli.{module}"), attribute)
    return typer.main.get_command(found) if isinstance(found, Group) else command_of(found)


app.makers |= {name: partial(_found, name) for name in PLACES}


@app.command()
def version() -> None:
    """Print the version, and whether the modules that answer queries are compiled."""
    from aspen.build import describe

    print(describe())


def _version(wanted: bool) -> None:
    if wanted:
        from aspen.build import version

        print(f"aspen {version()}")
        raise typer.Exit


@app.callback()
def _options(
    _shown: Annotated[
        bool, option("--version", "Print the version.", callback=_version, is_eager=True)
    ] = False,
) -> None:
    """Options before any command."""


TRACEBACK_VARIABLE: Final = "ASPEN_TRACEBACK"
_MISREAD: Final = (AttributeError, LookupError, TypeError)
"""Errors that JSON raises which isn't a node's answer."""


def main() -> None:
    _run(typer.main.get_command(app), "aspen")


def node_main() -> None:
    from aspen.cli.node.run import run

    _run(command_of(run), "aspen-node")


def _run(command: Any, name: str) -> None:
    """Run the command. Unexpected errors are printed in one line, unless `TRACEBACK_VARIABLE` is set."""
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):  # a terminal may not have every character
            stream.reconfigure(errors="backslashreplace")
    try:
        try:
            command.main(prog_name=name)
        finally:
            sys.stdout.flush()
    except OSError as error:  # where results are written to
        if not isinstance(error, BrokenPipeError):  # as after `| head -1`
            print(f"aspen: {error.filename or 'input or output'}: {error.strerror or error}", file=sys.stderr)
        sys.stdout = io.StringIO()  # Python would try to write the rest at the end, and complain
        sys.exit(Exit.FAILED)
    except Exception as error:
        if os.environ.get(TRACEBACK_VARIABLE):
            raise
        from aspen.telemetry.logs import redact

        print(f"aspen: unexpected {type(error).__name__}: {redact(str(error))}", file=sys.stderr)
        cause = "This is a defect of Aspen"
        if isinstance(error, _MISREAD):
            cause += ", unless the server that answered is no Aspen node, or one of another version"
        print(f"  {cause}. Set {TRACEBACK_VARIABLE}=1 to see the traceback, for a report.", file=sys.stderr)
        sys.exit(Exit.FAILED)


if __name__ == "__main__":
    main()
