"""Prints the manual page aspen(1), which is generated from the help texts of the commands.

    manual_page.py DOC_DIR    DOC_DIR is the directory in which the full manual is installed

`deploy/install.sh` runs this script with the Python of the installed program, so it may import only Aspen and
its runtime dependencies. The output uses the macros of man(7).
"""

from __future__ import annotations

import inspect
import os
import re
import sys
import time
from collections.abc import Iterator
from typing import Any, Final

import typer

from aspen.build import version
from aspen.cli.failures import EXIT_CODES
from aspen.cli.main import TRACEBACK_VARIABLE, app

DESCRIPTION: Final = """\
Aspen is a highly available authoritative DNS server whose nodes replicate their data with Raft. The same
cluster is also a pkarr relay, a service registry and a key-value store.

The aspen command runs nodes and manages them. aspen-node is the same as `aspen node run`."""

ENVIRONMENT: Final = {
    "ASPEN_ADDR": "The HTTP address of the node to contact. Separate several addresses with commas.",
    "ASPEN_ADMIN_TOKEN": "The bearer token for the admin routes.",
    "ASPEN_CLUSTER_SECRET": "The secret with which the nodes of a cluster authenticate each other.",
    TRACEBACK_VARIABLE: "If set, an unexpected error prints a traceback.",
}

FILES: Final = {
    "/etc/aspen/aspen.toml": "The settings of aspen.service.",
    "/etc/aspen/aspen.env": "The secrets of aspen.service.",
    "/var/lib/aspen": "The data directory of aspen.service.",
}

ROFF_ESCAPES: Final = {"\\": r"\e", "-": r"\-", "'": r"\(aq", '"': r"\(dq", "~": r"\(ti", "^": r"\(ha"}
"""Characters that roff would interpret, or replace with typographic ones that a shell doesn't accept."""

PREFORMATTED: Final = "\b\n"
"""Marks a paragraph of a help text that must not be wrapped."""


def documented_commands(context: Any = None) -> Iterator[Any]:
    """Yield the contexts of `aspen` and of all its documented subcommands, in alphabetical order."""
    if context is None:
        context = _context(typer.main.get_command(app), "aspen", parent=None)
    yield context
    for name, child in sorted(getattr(context.command, "commands", {}).items()):
        if not child.hidden:
            yield from documented_commands(_context(child, name, parent=context))


def _context(command: Any, name: str, parent: Any) -> Any:
    return command.context_class(command, info_name=name, parent=parent, **command.context_settings)


def manual_page(doc_dir: str) -> str:
    root, *commands = documented_commands()
    # SOURCE_DATE_EPOCH is the convention for the date of a reproducible build.
    build_time = float(os.environ.get("SOURCE_DATE_EPOCH") or time.time())
    date = time.strftime("%Y-%m-%d", time.gmtime(build_time))
    lines = [
        f'.TH ASPEN 1 {date} "Aspen {version()}" "Aspen Manual"',
        ".nh",  # Hyphenation would break options and paths.
        ".ad l",
        ".SH NAME",
        r"aspen, aspen-node \- replicated DNS server, pkarr relay and key-value store",
        ".SH SYNOPSIS",
        *_usage(root),
        ".SH DESCRIPTION",
        *_paragraphs(DESCRIPTION),
        ".SH OPTIONS",
        *_parameters(root),
        ".SH COMMANDS",
        *(line for context in commands for line in _command(context)),
        ".SH EXIT STATUS",
        *_definitions(_exit_codes()),
        ".SH ENVIRONMENT",
        *_definitions(ENVIRONMENT),
        ".SH FILES",
        *_definitions(FILES),
        ".SH SEE ALSO",
        ".BR dig (1),",
        ".BR systemctl (1)",
        *_paragraphs(f"The full manual starts at {doc_dir}/index.md."),
    ]
    return "\n".join(lines) + "\n"


def _command(context: Any) -> Iterator[str]:
    yield f".SS {_escape(context.command_path)}"
    yield from _usage(context)
    yield from _paragraphs(context.command.help or "")
    # A group has no options other than --help.
    if not hasattr(context.command, "commands"):
        yield from _parameters(context)
    yield from _paragraphs(context.command.epilog or "")


def _usage(context: Any) -> Iterator[str]:
    yield f".B {_escape(context.command_path)}"
    yield _escape(" ".join(context.command.collect_usage_pieces(context)))


def _parameters(context: Any) -> Iterator[str]:
    """Describe the arguments and options of a command. Hidden ones have no help record."""
    records = (parameter.get_help_record(context) for parameter in context.command.get_params(context))
    yield from _definitions(dict(record for record in records if record))


def _exit_codes() -> dict[str, str]:
    """Split the sentence "Exit codes: 0 success, 1 failed…" into a description of each code."""
    items = re.findall(r"(\d+) (.+?)(?:, (?=\d)|\.$)", EXIT_CODES)
    return {code: f"{meaning.capitalize()}." for code, meaning in items}


def _definitions(descriptions: dict[str, str]) -> Iterator[str]:
    for term, description in descriptions.items():
        yield ".TP"
        yield rf"\fB{_escape(term)}\fR"
        yield _escape(" ".join(description.split()))


def _paragraphs(text: str) -> Iterator[str]:
    """Format a help text. The exit codes are left out, because they have their own section."""
    for paragraph in inspect.cleandoc(text).split("\n\n"):
        if not paragraph or paragraph == EXIT_CODES:
            continue
        yield ".PP"
        if paragraph.startswith(PREFORMATTED):
            yield ".nf"
            yield from map(_escape, paragraph.removeprefix(PREFORMATTED).splitlines())
            yield ".fi"
        else:
            yield _escape(" ".join(paragraph.split()))


def _escape(text: str) -> str:
    """Convert one line of text to roff, in which `code` is bold."""
    escaped = "".join(map(_escape_character, text))
    escaped = re.sub(r"`([^`]+)`", r"\\fB\1\\fR", escaped)
    if escaped.startswith("."):  # The line would be taken for a request.
        return rf"\&{escaped}"
    return escaped


def _escape_character(character: str) -> str:
    if not character.isascii():
        return rf"\[u{ord(character):04X}]"
    return ROFF_ESCAPES.get(character, character)


if __name__ == "__main__":
    sys.stdout.write(manual_page(doc_dir=sys.argv[1]))
