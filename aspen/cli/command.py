"""Functions as commands of typer, with options that several commands share.

A parameter whose class is a kind of `Options` stands for the options that its constructor takes. What a
command raises is `reported`. A command that is `async def` runs without an event loop: it may wait only for
`Nodes.kv`.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Final, Literal, TypeVar, get_args, get_origin

import typer
from typer.core import TyperCommand, TyperGroup

from aspen.cli.failures import EXIT_CODES, reported
from aspen.errors import InputError

_PLAIN: Final[dict[str, Any]] = {
    "rich_markup_mode": None,  # plain help: square brackets stay, and rich isn't loaded for it
    "pretty_exceptions_enable": False,  # a traceback with local variables could show a secret
}

RENAMED_OPTIONS: Final = {
    "cookie_file": "cluster_secret_file",
    "look": "check_parent",
    "once": "idempotency_key",
}
"""Maps the old name of an option to its current name. A command with the current option also accepts the old
one, which --help doesn't show."""

F = TypeVar("F", bound=Callable[..., object])


def option(usage: str = "", help: str | None = None, **settings: Any) -> Any:
    """Declares an option as --help shows it. `usage` is `--from ADDRESS`, `--all` for a flag, or `ADDRESS` if
    the option has its parameter's name. The settings are those of typer."""
    names = [word for word in usage.split() if word.startswith("-")]
    value = " ".join(usage.split()[len(names) :])
    return typer.Option(*names, metavar=value or None, help=help, **settings)


def argument(usage: str, help: str, **settings: Any) -> Any:
    return typer.Argument(metavar=usage, help=help, **settings)


class Options:
    """Options that several commands share: the parameters of the constructor."""


class Group(typer.Typer):
    """`also` has further names of commands, with their arguments."""

    def __init__(
        self, summary: str = "", also: Mapping[str, Sequence[str]] | None = None, *, completion: bool = False
    ) -> None:
        self.makers: dict[str, Callable[[], Any]] = {}
        """Name → function that makes the command."""
        super().__init__(
            help=f"{summary}\n\n{EXIT_CODES}",
            cls=type("GroupCommand", (_GroupCommand,), {"makers": self.makers, "also": also or {}}),
            no_args_is_help=True,
            add_completion=completion,
            **_PLAIN,
        )
        self.callback()(lambda: None)

    def command(self, name: str | None = None, **settings: Any) -> Callable[[F], F]:
        """Settings are those of `command_of`."""

        def register(function: F) -> F:
            known_as = name or function.__name__.replace("_", "-")
            self.makers[known_as] = partial(command_of, function, known_as, **settings)
            return function

        return register

    def add_group(self, name: str, group: Group) -> None:
        self.makers[name] = partial(typer.main.get_command, group)


class _Commands(Mapping[str, Any]):
    """Makes a command when it is used. Importing and making all takes longer than a short command."""

    def __init__(self, makers: Mapping[str, Callable[[], Any]]) -> None:
        self._makers = makers
        self._made: dict[str, Any] = {}

    def __getitem__(self, name: str) -> Any:
        if name not in self._made:
            self._made[name] = self._makers[name]()
            self._made[name].name = name
        return self._made[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._makers)

    def __len__(self) -> int:
        return len(self._makers)


def command_of(
    function: Callable[..., object], name: str | None = None, *, example: str = "", **settings: Any
) -> Any:
    """The function as a command that can be run. --help ends with the example and exit codes; typer has the
    other settings."""
    first, dot, _ = " ".join((function.__doc__ or "").partition("\n\n")[0].split()).partition(". ")
    told = {
        "short_help": first + dot.strip(),  # typer would cut it to one line
        "epilog": f"Example: {example}\n\n{EXIT_CODES}" if example else EXIT_CODES,
    }
    alone = typer.Typer(add_completion=False, **_PLAIN)
    alone.command(name, cls=_Command, **{**told, **settings})(_with_options(function))
    return typer.main.get_command(alone)


def _with_options(function: Callable[..., object]) -> Callable[..., None]:
    """The function as typer takes it: with the options that its `Options` stand for, after its own."""
    signature = inspect.signature(function, eval_str=True)
    own: list[inspect.Parameter] = []
    shared: dict[str, Mapping[str, inspect.Parameter]] = {}
    for name, parameter in signature.parameters.items():
        if isinstance(parameter.annotation, type) and issubclass(parameter.annotation, Options):
            shared[name] = inspect.signature(parameter.annotation, eval_str=True).parameters
        else:
            own.append(parameter)

    old_options = _old_options(signature.parameters)

    def command(**given: Any) -> None:
        with reported(as_json=given.get("as_json", False)):
            for old_option in old_options:
                _merge_old_option(given, old_option.name)
            made = {
                name: signature.parameters[name].annotation(**{each: given.pop(each) for each in options})
                for name, options in shared.items()
            }
            if inspect.isawaitable(call := function(**made, **given)):
                from aspen.client.plain import finish

                finish(call)

    parameters = [*own, *old_options, *(each for options in shared.values() for each in options.values())]
    keyword = inspect.Parameter.KEYWORD_ONLY
    command.__signature__ = signature.replace(parameters=[each.replace(kind=keyword) for each in parameters])  # type: ignore[attr-defined]
    command.__annotations__ = {each.name: each.annotation for each in parameters}
    command.__name__, command.__doc__ = function.__name__, function.__doc__
    return command


def _old_options(parameters: Mapping[str, inspect.Parameter]) -> list[inspect.Parameter]:
    """Return a hidden parameter for the old name of each renamed option among `parameters`."""
    hidden = []
    for old, new in RENAMED_OPTIONS.items():
        if new in parameters and old not in parameters:
            value_type = get_args(parameters[new].annotation)[0]
            annotation = Annotated[value_type, option(_flag(old), hidden=True)]  # type: ignore[valid-type]
            hidden.append(parameters[new].replace(name=old, annotation=annotation))
    return hidden


def _merge_old_option(values: dict[str, Any], old: str) -> None:
    """Move the value of an old option to its current name. Raises `InputError` if the two disagree."""
    new = RENAMED_OPTIONS[old]
    value = values.pop(old)
    if value is None or value is False:
        return
    if isinstance(value, list):
        values[new] = [*(values[new] or ()), *value]
    elif values[new] in (None, False, value):
        values[new] = value
    else:
        raise InputError(f"{_flag(old)} is the old name of {_flag(new)}, but they have different values")


def _flag(parameter_name: str) -> str:
    return "--" + parameter_name.replace("_", "-")


# --- values ----------------------------------------------------------------------------------------


def _quick(parameters: list[Any], callback: Callable[..., Any] | None) -> list[Any]:
    """Have plain values converted here. typer does it with pydantic, whose import takes as long as a short
    command, so it gets only what is wrong, for the message."""
    known = {} if callback is None else inspect.signature(callback, eval_str=True).parameters
    for each in parameters:
        kind, about = get_args(known[each.name].annotation) if each.name in known else (str, None)
        each.process_value = partial(_value, each, _plain(kind), about)
    return parameters


def _value(parameter: Any, kind: Any, about: Any, ctx: Any, given: Any) -> Any:
    value = None if given == () else given
    try:
        if value is None and parameter.required:
            raise ValueError
        value = _converted(kind, about, value)
    except ValueError:
        return type(parameter).process_value(parameter, ctx, given)
    return value if parameter.callback is None else parameter.callback(ctx, parameter, value)


def _plain(kind: Any) -> Any:
    """The type of a single value that isn't None."""
    parts = [part for part in get_args(kind) if part is not type(None)]
    return kind if get_origin(kind) is Literal or not parts else _plain(parts[0])


def _converted(kind: Any, about: Any, given: Any) -> Any:
    """Raises `ValueError`."""
    if isinstance(given, tuple | list):
        return [_converted(kind, about, each) for each in given]
    if not isinstance(given, str):  # a flag, or what isn't given
        return given
    if about is not None and about.parser is not None:
        return about.parser(given)
    if get_origin(kind) is Literal:
        return get_args(kind)[get_args(kind).index(given)]
    if kind not in (str, int, float, Path):
        raise ValueError
    value = kind(given)
    if kind is float and math.isnan(value):  # which older versions of typer take
        raise typer.BadParameter(f"{given!r} is not a number")
    if kind in (int, float):
        least = -math.inf if about.min is None else about.min
        if not least <= value <= (math.inf if about.max is None else about.max):
            raise ValueError
    return value


class _Command(TyperCommand):
    """With `ignore_unknown_options`, only words with one dash are data; with `allow_extra_args`, all are."""

    def get_params(self, ctx: Any) -> list[Any]:
        return _quick(super().get_params(ctx), self.callback)

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        if ctx.ignore_unknown_options and not ctx.allow_extra_args:
            known = {name for each in self.get_params(ctx) for name in (*each.opts, *each.secondary_opts)}
            given = {word.partition("=")[0] for word in args if word.startswith("--")}
            ctx.ignore_unknown_options = given <= known
        return super().parse_args(ctx, args)


class _GroupCommand(TyperGroup):
    makers: Mapping[str, Callable[[], Any]]
    also: Mapping[str, Sequence[str]]

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        self.commands = _Commands(self.makers)  # type: ignore[assignment]  # read-only

    def get_params(self, ctx: Any) -> list[Any]:
        return _quick(super().get_params(ctx), self.callback)

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        return super().resolve_command(ctx, [*self.also.get(args[0], args[:1]), *args[1:]])
