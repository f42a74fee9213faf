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
from collections import Counter, defaultdict
from collections.abc import Iterator
from typing import Any, Final

import typer

from aspen.build import version
from aspen.cli.failures import EXIT_CODES
from aspen.cli.root import TRACEBACK_VARIABLE, app

DESCRIPTION: Final = """\
Aspen is a highly available authoritative DNS server whose nodes replicate their data with Raft. The same
cluster is also a pkarr relay, a service registry and a key-value store.

The aspen command runs nodes and manages them. aspen-node is the same as `aspen node run`."""

ENVIRONMENT: Final = {
    "ASPEN_ADDR": "The HTTP address of the node to contact. Separate several addresses with commas.",
    "ASPEN_TOKEN": "The bearer token for the admin routes.",
    "ASPEN_CLUSTER_SECRET": "The secret with which the nodes of a cluster authenticate each other.",
    TRACEBACK_VARIABLE: "If set, an unexpected error prints a traceback.",
}

FILES: Final = {
    "/etc/aspen/aspen.toml": "The settings of aspen.service.",
    "/etc/aspen/aspen.env": "The secrets of aspen.service.",
    "/var/lib/aspen": "The data directory of aspen.service.",
    "/etc/aspen-register.d": "The definitions that aspen-register.service registers.",
    "/etc/aspen/register.env": "The address and the token of aspen-register.service.",
}

ROFF_ESCAPES: Final = {"\\": r"\e", "-": r"\-", "'": r"\(aq", '"': r"\(dq", "~": r"\(ti", "^": r"\(ha"}
"""Characters that roff would interpret, or replace with typographic ones that a shell doesn't accept."""

PREFORMATTED: Final = "\b\n"
"""Marks a paragraph of a help text that must not be wrapped."""

COMMON_OPTIONS: Final = "Common options"
USUAL_OPTIONS: Final = ("--addr", "--json", "--token")
COMMON_OPTIONS_INTRO: Final = (
    "Every command takes `--help`. It also takes `--addr`, `--json` and `--token`, unless its description "
    "says otherwise. Each command lists which of the other common options it takes. An argument that many "
    "commands of a group share is described with that group, as `ZONE` is with `aspen zone`."
)
MIN_COMMON_USES: Final = 10
"""An option that this many commands take is described under `COMMON_OPTIONS`."""
SETTINGS_COMMAND: Final = "aspen zone configure"
MIN_GROUP_SIZE: Final = 5
"""Commands that share a group of this many options with `SETTINGS_COMMAND` refer to it for them."""
MIN_ARGUMENT_USES: Final = 5
"""An argument that this many commands of a top-level group take is described with that group."""

HelpRecord = tuple[str, str]
"""The syntax and the description of an option or argument, as `--help` prints them."""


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


class SharedOptions:
    """Decides where shared options and arguments are described, both here and in the reference page.

    Two options are the same only if their whole help is, including the default. An option that only a few
    commands share stays with each of them, because a reference would be no shorter than its description.
    """

    def __init__(self, contexts: list[Any]) -> None:
        users = defaultdict(list)
        argument_uses: Counter[tuple[str, HelpRecord]] = Counter()
        for context in contexts:
            for parameter, record in _help_records(context).items():
                if parameter.param_type_name == "option":
                    users[record].append(context.command_path)
                else:
                    argument_uses[_group(context), record] += 1
        self._group_arguments = [key for key, uses in argument_uses.items() if uses >= MIN_ARGUMENT_USES]

        self.common: dict[str, str] = {}
        """Maps the syntax of each common option to its description."""
        self._headings: dict[HelpRecord, str] = {}
        for record, commands in sorted(users.items()):
            if len(commands) >= MIN_COMMON_USES:
                syntax, description = record
                self.common[syntax] = description
                self._headings[record] = COMMON_OPTIONS
            elif SETTINGS_COMMAND in commands and list(users.values()).count(commands) >= MIN_GROUP_SIZE:
                self._headings[record] = SETTINGS_COMMAND

    def own(self, context: Any) -> list[HelpRecord]:
        """Return the arguments and options that are described with the command or group."""
        return [record for group, record in self._group_arguments if group == context.command_path] + [
            record
            for record in _help_records(context).values()
            if self._headings.get(record) in (None, context.command_path)
            and (_group(context), record) not in self._group_arguments
        ]

    def references(self, context: Any) -> dict[str, list[str]]:
        """Return the names of the command's other options by the heading that describes them.

        `--help` and the `USUAL_OPTIONS` are left out.
        """
        names = defaultdict(list)
        for parameter, record in _help_records(context).items():
            heading = self._headings.get(record)
            name = parameter.opts[0]
            if heading not in (None, context.command_path) and name not in ("--help", "-h", *USUAL_OPTIONS):
                names[heading].append(name)
        return {heading: sorted(names[heading]) for heading in names}


def missing_options_note(context: Any) -> str:
    """Return a sentence that names the `USUAL_OPTIONS` that a command lacks, or "" if there are none."""
    names = {name for parameter in _help_records(context) for name in parameter.opts}
    missing = [f"`{name}`" for name in USUAL_OPTIONS if name not in names]
    if not missing or hasattr(context.command, "commands"):
        return ""
    *others, last = missing
    listed = f"{', '.join(others)} or {last}" if others else last
    return f"This command doesn't take {listed}."


def _group(context: Any) -> str:
    """Return the top-level group of a command, such as `aspen zone`."""
    return " ".join(context.command_path.split()[:2])


def _help_records(context: Any) -> dict[Any, HelpRecord]:
    """Return the help of a command's arguments and options. Hidden ones have none."""
    records = {}
    for parameter in context.command.get_params(context):
        if record := parameter.get_help_record(context):
            syntax, description = record
            if parameter.param_type_name == "argument":
                # Users don't need the Python type, and the usage line shows which arguments are required.
                syntax = syntax.partition(" <")[0]
                description = description.removesuffix("[required]").strip()
            records[parameter] = syntax, description
    return records


def manual_page(doc_dir: str) -> str:
    root, *commands = documented_commands()
    options = SharedOptions([root, *commands])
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
        *_parameters(root, options),
        f".SS {COMMON_OPTIONS}",
        *_paragraphs(COMMON_OPTIONS_INTRO),
        *_definitions(options.common),
        ".SH COMMANDS",
        *(line for context in commands for line in _command(context, options)),
        ".SH EXIT STATUS",
        *_definitions(exit_codes()),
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


def _command(context: Any, options: SharedOptions) -> Iterator[str]:
    yield f".SS {_escape(context.command_path)}"
    yield from _usage(context)
    yield from _paragraphs(context.command.help or "")
    yield from _parameters(context, options)
    yield from _paragraphs(context.command.epilog or "")


def _usage(context: Any) -> Iterator[str]:
    yield f".B {_escape(context.command_path)}"
    yield _escape(" ".join(context.command.collect_usage_pieces(context)))


def _parameters(context: Any, options: SharedOptions) -> Iterator[str]:
    yield from _definitions(dict(options.own(context)))
    for heading, names in options.references(context).items():
        label = heading if heading == COMMON_OPTIONS else f"Options as for `{heading}`"
        yield from _paragraphs(f"{label}: `{', '.join(names)}`.")
    yield from _paragraphs(missing_options_note(context))


def exit_codes() -> dict[str, str]:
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
