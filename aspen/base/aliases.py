"""Helpers that keep the former names of JSON fields, schemas and keyword arguments working.

A renamed JSON field exists twice in its struct, so responses carry both names. The old field is annotated
with `DEPRECATED`, which marks it in the OpenAPI document and hides it from the manual.

Renamed settings are listed in `aspen.config.values`, and renamed options in `aspen.cli.command`.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import wraps
from typing import Any, Final, TypeVar, cast

import msgspec
from msgspec.structs import force_setattr

F = TypeVar("F", bound=Callable[..., Any])
S = TypeVar("S", bound=msgspec.Struct)

DEPRECATED: Final = msgspec.Meta(extra_json_schema={"deprecated": True})


def fill_old_fields(response: msgspec.Struct, **old_to_new: str) -> None:
    """Copy each renamed field of a response to its old name. Call this from `__post_init__`.

    For example, `fill_old_fields(self, old_name="new_name")` copies `self.new_name` to `self.old_name`.
    """
    for old, new in old_to_new.items():
        force_setattr(response, old, getattr(response, new))


def accept_old_fields(request: msgspec.Struct, **old_to_new: str) -> None:
    """Copy each optional field that a request sent under its old name to the new name.

    Call this from `__post_init__`. Raises `ValueError` if both names were sent with different values;
    msgspec reports that as a validation error.
    """
    for old, new in old_to_new.items():
        value = getattr(request, old)
        if value is None:
            continue
        if getattr(request, new) not in (None, value):
            raise ValueError(f"`{old}` is the old name of `{new}`, but they have different values")
        force_setattr(request, new, value)


def schema_name(released: str) -> Callable[[type[S]], type[S]]:
    """Return a decorator that keeps the name of a renamed struct's schema in the OpenAPI document.

    Generated clients name their classes after the schemas. msgspec takes a schema's name from `__name__`, so
    only `__qualname__` has the struct's name in the source.
    """

    def decorate(struct: type[S]) -> type[S]:
        struct.__name__ = released
        return struct

    return decorate


def renamed_keyword(old: str, new: str) -> Callable[[F], F]:
    """Return a decorator that lets callers pass the optional keyword argument `new` as `old`.

    The decorated function raises `TypeError` if it gets both keywords with different values.
    """

    def rename(keywords: dict[str, Any]) -> dict[str, Any]:
        value = keywords.pop(old, None)
        if value is not None:
            if keywords.get(new) not in (None, value):
                raise TypeError(f"{old} is the old name of {new}, but they have different values")
            keywords[new] = value
        return keywords

    def decorate(function: F) -> F:
        def call(*arguments: Any, **keywords: Any) -> Any:
            return function(*arguments, **rename(keywords))

        async def call_async(*arguments: Any, **keywords: Any) -> Any:
            return await function(*arguments, **rename(keywords))

        wrapper = wraps(function)(call_async if inspect.iscoroutinefunction(function) else call)
        # The compatibility tests read this attribute to verify that released keywords are still accepted.
        vars(wrapper)["old_keywords"] = (old,)
        return cast(F, wrapper)

    return decorate
