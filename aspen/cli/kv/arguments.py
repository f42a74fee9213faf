"""Reads those command lines of `aspen kv` that need more than typer's parser.

`lock` and `watch` end with another command, as does `aspen service watch`. For the other subcommands, etcdctl
and consul accept arguments that Aspen doesn't, and the error should name the right command. The hints for
unknown options are in `cli/spellings.py`.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator, Mapping
from typing import Annotated, Any, ClassVar, Final

from aspen.cli.command import Command, argument, declared_options, is_option, option
from aspen.cli.common import warn
from aspen.cli.durations import duration

_WATCH_DURATION: Final = duration(minimum=0.001, maximum=365 * 86_400)

WatchedCommand = Annotated[list[str] | None, argument("-- COMMAND", "Run this for each change.")]
WatchCount = Annotated[int | None, option(help="Exit after this many changes.", min=1)]
WatchTimeout = Annotated[
    float | None,
    option(
        "DURATION",
        "Stop COMMAND if it runs for longer than this. That counts as a failure, with exit code 124.",
        parser=_WATCH_DURATION,
    ),
]
WatchDebounce = Annotated[
    float | None,
    option(
        "DURATION",
        "Merge a burst of changes: run COMMAND for the last one, once nothing has changed for this long.",
        parser=_WATCH_DURATION,
    ),
]


class _KvCommand(Command):
    hints: ClassVar[Mapping[int, str]] = {}
    """Maps a number of arguments that only another tool accepts to the error message."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        _, after_dashes = _split_at_dashes(args)
        hint = self.hints.get(len([*self.argument_indexes(args), *after_dashes]))
        if hint is not None and not self.has_help_or_unknown_option(args):
            self.reject(ctx, hint)
        return super().parse_args(ctx, args)

    def has_help_or_unknown_option(self, args: list[str]) -> bool:
        """Such an option has its own response. It may also take a value, which is then not an argument."""
        known = {name.lstrip("-") for name in declared_options(self)} - {"help"}
        own_args, _ = _split_at_dashes(args)
        return not _option_names(own_args) <= known

    def argument_indexes(self, args: list[str]) -> Iterator[int]:
        """Yield the positions of the words before `--` that are neither options nor their values."""
        options = declared_options(self)
        words = enumerate(args)
        for index, word in words:
            if word == "--":
                return
            if not is_option(word):
                yield index
            elif options.get(word) or options.get(f"-{word}"):
                next(words, None)

    def prefix_flag_indexes(self, args: list[str]) -> list[int]:
        """Return the positions at which --prefix is followed by another option, or by nothing."""
        options = declared_options(self)
        indexes = []
        for index, word in enumerate(args):
            if word in ("--prefix", "-prefix"):
                next_name = args[index + 1].partition("=")[0] if index + 1 < len(args) else None
                if next_name is None or next_name in options or f"-{next_name}" in options:
                    indexes.append(index)
        return indexes

    def reject(self, ctx: Any, message: str) -> None:
        if not ctx.resilient_parsing:  # Shell completion must not fail.
            ctx.fail(message)


def _option_names(args: list[str]) -> set[str]:
    """Return the names of the options among `args`, without dashes."""
    return {word.partition("=")[0].lstrip("-") for word in args if is_option(word)}


def _split_at_dashes(args: list[str]) -> tuple[list[str], list[str]]:
    if "--" not in args:
        return args, []
    index = args.index("--")
    return args[:index], args[index + 1 :]


class GetCommand(_KvCommand):
    hints: ClassVar = {2: "Expected one KEY. To read a range, use `aspen kv scan --start KEY --end KEY`."}


class PutCommand(_KvCommand):
    hints: ClassVar = {
        1: "Missing argument VALUE. To read standard input, use `aspen kv put KEY -`. "
        "For an empty value, pass ''."
    }


class DeleteCommand(_KvCommand):
    hints: ClassVar = {2: "Expected one KEY. To delete several keys, use `aspen kv delete --prefix PREFIX`."}


class ScanCommand(_KvCommand):
    """Accepts --prefix also as a flag, as in `etcdctl get`. The argument is a prefix in any case."""

    hints: ClassVar = {2: "Expected one PREFIX. To read a range, use `aspen kv scan --start KEY --end KEY`."}

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        own_args, _ = _split_at_dashes(args)
        flags = self.prefix_flag_indexes(own_args)
        without_flags = [word for index, word in enumerate(args) if index not in flags]
        has_prefix = any(True for _ in self.argument_indexes(without_flags))
        return super().parse_args(ctx, without_flags if has_prefix else args)


class _CommandRunner(_KvCommand):
    """A command whose last arguments are another command.

    typer discards `--`, although its position matters here. So this class splits off the other command, and
    passes it to the function as its `command` parameter.
    """

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        own_args, command = self.split(ctx, args)
        remaining = super().parse_args(ctx, own_args)
        ctx.params["command"] = command
        return remaining

    def split(self, ctx: Any, args: list[str]) -> tuple[list[str], list[str]]:
        """Return this command's own words, and those of the command to run."""
        raise NotImplementedError


class LockCommand(_CommandRunner):
    """As in `etcdctl lock` and `consul lock`, the command may also follow the name without `--`."""

    def split(self, ctx: Any, args: list[str]) -> tuple[list[str], list[str]]:
        indexes = list(self.argument_indexes(args))
        if len(indexes) > 1:
            return args[: indexes[1]], args[indexes[1] :]
        own_args, rest = _split_at_dashes(args)
        if "--" in args and not rest:
            # This is typically an empty variable in a script, which must not hold the lock forever.
            self.reject(ctx, "Missing COMMAND after --.")
        if indexes or not rest:
            return own_args, rest
        name, *command = rest
        if not name.startswith("-"):
            self.reject(ctx, "Missing NAME before --. Use `aspen kv lock NAME -- COMMAND`.")
        return [*own_args, "--", name], command[1:] if command[:1] == ["--"] else command


class ServiceWatchCommand(_CommandRunner):
    def split(self, ctx: Any, args: list[str]) -> tuple[list[str], list[str]]:
        if len(list(self.argument_indexes(args))) > 1 and not self.has_help_or_unknown_option(args):
            advice = "For several, use `aspen kv watch --service NAME`."
            self.reject(ctx, f"Expected one SERVICE, and -- before a command. {advice}")
        return _split_at_dashes(args)


class WatchCommand(_CommandRunner):
    """Accepts --prefix both with a value and as a flag, which is how `etcdctl watch` has it."""

    def split(self, ctx: Any, args: list[str]) -> tuple[list[str], list[str]]:
        own_args, rest = _split_at_dashes(args)
        flags = self.prefix_flag_indexes(own_args)
        own_args = ["--key-is-prefix" if index in flags else word for index, word in enumerate(own_args)]
        key_count = len(list(self.argument_indexes(own_args)))
        if key_count > 1 and not self.has_help_or_unknown_option(own_args):
            self.reject(
                ctx,
                "A watch takes one KEY. For more, repeat --prefix PREFIX. "
                "To run a command, use `aspen kv watch KEY -- COMMAND`.",
            )
        if key_count == 1 and "service" in _option_names(own_args) and not (rest or flags):
            self.reject(ctx, "Put -- before a command. To watch a key beside a service, use --key KEY.")
        if key_count or _option_names(own_args) & {"key", "prefix", "service"} or not rest:
            return own_args, rest

        # No key has been named yet, so `--` only marks the end of the options.
        key, *after_key = rest
        advice = "To run a command for changes to all keys, put --prefix '' before the --."
        if after_key and after_key[0] != "--":
            self.reject(ctx, f"Missing KEY before --. {advice}")
        if not after_key and not ctx.resilient_parsing and shutil.which(key):
            warn(f"watching the key {key!r}. {advice}")
        return [*own_args, "--", key], after_key[1:]
