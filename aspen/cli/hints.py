"""Resolves or explains an unknown command or option. This module is imported only if there is one.

Most unknown words are not typos, but the habits of another tool. They are looked up in `spellings.py` first.
"Did you mean" comes last and is strict, because a similar word often means the opposite: `set` and `get`,
or `deregister` and `register`.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Sequence
from difflib import SequenceMatcher
from typing import Any, Final

from aspen.cli.spellings import COMMAND_HINTS, GROUP_VERBS, OPTION_HINTS, SYNONYMS
from aspen.cli.table import printable

_TYPO_SIMILARITY: Final = 0.75
"""The least similarity of a typo to the intended word. One wrong letter in four is enough."""
_ABBREVIATION_MIN_CHARS: Final = 3
_CONNECTION_OPTIONS: Final = frozenset({"addr", "token", "consistency", "idempotency_key"})
_MAX_LISTED_OPTIONS: Final = 5


def synonyms_of(ctx: Any, verb: str) -> list[str]:
    """Return the group's commands that mean the same as `verb`, each with the options that it then needs."""
    row = next((row for row in SYNONYMS if verb in row), (verb,))
    own = GROUP_VERBS.get(" ".join([*_command_path(ctx), row[0]]))
    if own is not None:
        return [own] if own else []
    return [name for name in ctx.command.commands if name in row]


def unknown_command(ctx: Any, args: Sequence[str]) -> str:
    """Return the error message for a group whose arguments don't start with one of its commands."""
    name = args[0]
    commands = list(ctx.command.commands)
    hint = (
        command_hint(ctx, args)
        or _ambiguity_hint(ctx, name)
        or _subcommand_hint(ctx, name)
        or _typo_hint(name, commands)
        or f"The commands are: {', '.join(commands)}."
    )
    return f"No such command {name!r}. {hint}"


def unknown_option(ctx: Any, name: str) -> str:
    """Return the error message for an option that the command or group doesn't have."""
    visible = [
        flag
        for parameter in ctx.command.get_params(ctx)
        if parameter.param_type_name == "option" and not parameter.hidden
        for flag in (*parameter.opts, *parameter.secondary_opts)
    ]
    hint = _option_hint(ctx, name, visible) or _typo_hint(name, visible) or _position_hint(ctx, name)
    message = f"No such option: {printable(name)}"
    return f"{message}. {hint}" if hint else message


def extra_arguments(ctx: Any, words: Sequence[str]) -> str:
    """Return the error message for surplus arguments, which are often values that lack their option."""
    message = f"Got unexpected extra argument{'s' if len(words) > 1 else ''} ({printable(' '.join(words))})."
    flags = [
        parameter.opts[0]
        for parameter in ctx.command.get_params(ctx)
        if parameter.param_type_name == "option"
        and not (parameter.hidden or parameter.is_flag or parameter.name in _CONNECTION_OPTIONS)
    ]
    if not flags:
        return message
    if len(flags) > _MAX_LISTED_OPTIONS:
        return f"{message} A value may be missing its option."
    return f"{message} A value may be missing its option: {' or '.join(flags)}."


def command_hint(ctx: Any, args: Sequence[str]) -> str:
    """Return the hint for the longest spelling that the command line starts with, or an empty string."""
    path = _command_path(ctx)
    words = [*path, *(word.lower() for word in args if not word.startswith("-"))]
    for spelling in _longest_first(COMMAND_HINTS):
        covers_an_argument = len(spelling.split()) > len(path)
        if covers_an_argument and _starts_with(words, spelling):
            return COMMAND_HINTS[spelling]
    return ""


def _option_hint(ctx: Any, name: str, options: Collection[str]) -> str:
    """Return the most specific hint for an option.

    A hint that starts with "Use --option" is skipped for commands that lack that option.
    """
    path = _command_path(ctx)
    for command in _longest_first(OPTION_HINTS):
        if not _starts_with(path, command):
            continue
        for spelling, hint in OPTION_HINTS[command].items():
            replacement = re.match(r"Use (--[a-z-]+)", hint)
            applies = replacement is None or replacement[1] in options or _is_group(ctx.command)
            if name.lstrip("-") in spelling.split("|") and applies:
                return hint
    return ""


def _command_path(ctx: Any) -> list[str]:
    """Return the names of the command and its groups, without the name of the program."""
    _program, *path = str(ctx.command_path).split()
    return path


def _longest_first(spellings: Collection[str]) -> list[str]:
    return sorted(spellings, key=lambda spelling: len(spelling.split()), reverse=True)


def _starts_with(words: Sequence[str], spelling: str) -> bool:
    choices = [word.split("|") for word in spelling.split()]
    if len(words) < len(choices):
        return False
    return all(word in choice for word, choice in zip(words, choices, strict=False))


def _is_group(command: Any) -> bool:
    return hasattr(command, "commands")


def _ambiguity_hint(ctx: Any, verb: str) -> str:
    paths = [f"`{ctx.command_path} {name}`" for name in synonyms_of(ctx, verb)]
    return f"Use {' or '.join(paths)}, which are different commands." if paths else ""


def _subcommand_hint(ctx: Any, name: str) -> str:
    """Name the commands of this name in the groups below, for a user who has left out the group."""
    paths = [f"`{path}`" for path in _find_commands(ctx.command, ctx.command_path, name)]
    return f"Use {' or '.join(paths)}." if paths else ""


def _find_commands(group: Any, path: str, name: str) -> Iterator[str]:
    for child_name, child in group.commands.items():
        if child_name == name:
            yield f"{path} {name}"
        elif _is_group(child):
            yield from _find_commands(child, f"{path} {child_name}", name)


def _typo_hint(typed: str, names: Collection[str]) -> str:
    word = typed.lstrip("-").lower()
    matches = [name for name in names if _is_typo_of(word, name.lstrip("-"))]
    return f"Did you mean {' or '.join(map(repr, matches))}?" if matches else ""


def _is_typo_of(word: str, name: str) -> bool:
    """Report whether `word` is a misspelled or abbreviated `name`.

    The first letter must be right. This rules out opposites, which mostly differ in a prefix.
    """
    if word[:1] != name[:1]:
        return False
    is_abbreviation = len(word) >= _ABBREVIATION_MIN_CHARS and name.startswith(word)
    is_transposition = sorted(word) == sorted(name)
    return is_abbreviation or is_transposition or SequenceMatcher(a=word, b=name).ratio() >= _TYPO_SIMILARITY


def _position_hint(ctx: Any, name: str) -> str:
    if _is_group(ctx.command):
        return "Only --addr, --token and --json may come before the command."
    if name[1].isdigit():
        return "Put -- before an argument that starts with a dash."
    return ""
