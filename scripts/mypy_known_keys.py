"""A mypy plugin that rejects `mapping.get("key")` if a `TypedDict` lacks the key.

By itself, mypy checks only `mapping["key"]`. Clients read optional fields with `get`, so they would silently
ignore a field that the server has renamed.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from mypy.errorcodes import TYPEDDICT_ITEM
from mypy.nodes import StrExpr
from mypy.plugin import MethodContext, Plugin
from mypy.plugins.default import DefaultPlugin
from mypy.types import Type, TypedDictType

Hook = Callable[[MethodContext], Type]


class KnownKeys(Plugin):
    def get_method_hook(self, fullname: str) -> Hook | None:
        if fullname != "typing.Mapping.get":
            return None
        # mypy calls only one hook for each method, so this one has to call the built-in one.
        return partial(_check_key, DefaultPlugin(self.options).get_method_hook(fullname))


def _check_key(built_in: Hook | None, call: MethodContext) -> Type:
    match call.type, call.args:
        case TypedDictType() as mapping, [[StrExpr() as key], *_] if key.value not in mapping.items:
            message = f'TypedDict "{mapping.fallback.type.name}" has no key "{key.value}"'
            call.api.fail(message, call.context, code=TYPEDDICT_ITEM)
    return call.default_return_type if built_in is None else built_in(call)


def plugin(_version: str) -> type[Plugin]:
    return KnownKeys
