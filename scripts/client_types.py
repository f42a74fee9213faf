"""Generates the `TypedDict`s that describe the JSON bodies of the HTTP API to clients.

The msgspec structs in `aspen.operations` are the only definition of these bodies. For zones and the cluster,
a client returns plain dictionaries instead, which also keep the fields of a newer node. It uses the other
structs directly, except to build a transaction.

`make pages` writes the modules to `aspen/client`. `make lint` writes them to the directory that it passes to
this script, and has mypy read those instead. It therefore checks the clients against the current structs.
"""

from __future__ import annotations

import json
import keyword
import sys
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

import msgspec
from msgspec import inspect

from aspen.operations import Operation, admin, bulk, forwards, grants, kv, reverse, views, zones

_WITHOUT_CLIENT: Final = (admin.METRICS_HISTORY, admin.TARGETS)
OPERATIONS: Final = (
    *(
        declared
        for module in (zones, bulk, reverse, views, forwards, admin, grants)
        for declared in vars(module).values()
        if isinstance(declared, Operation) and declared not in _WITHOUT_CLIENT
    ),
    *zones.DRY_RUNS.values(),
)

_SCALARS: Final = {
    inspect.AnyType: "Any",
    inspect.BoolType: "bool",
    inspect.FloatType: "float",
    inspect.IntType: "int",
    inspect.NoneType: "None",
    inspect.StrType: "str",
}


class _Module:
    """Translates structs to the source of one module, in which each class follows those that it uses."""

    def __init__(self, *, is_request: bool) -> None:
        self._is_request = is_request
        self._structs: dict[str, type] = {}
        self._classes: list[str] = []

    def source(self, bodies: Iterable[object]) -> str:
        for body in bodies:
            if body is not None and not isinstance(body, Mapping):  # A mapping declares a raw body.
                self._annotation(inspect.type_info(body))
        subject = "requests" if self._is_request else "responses"
        header = [
            f'"""The {subject} that clients handle as dictionaries. `make pages` generates this module."""',
            "",
            *(["from collections.abc import Mapping, Sequence"] if self._is_request else []),
            "from typing import Any, Literal, NotRequired, TypedDict",
        ]
        return "\n\n\n".join(["\n".join(header), *self._classes]) + "\n"

    def _annotation(self, kind: inspect.Type) -> str:
        match kind:
            case inspect.Metadata():
                return self._annotation(kind.type)
            case inspect.StructType(array_like=False, tag=None):
                return self._define(kind)
            case inspect.UnionType():
                return " | ".join(map(self._annotation, kind.types))
            case inspect.CollectionType():
                container = "Sequence" if self._is_request else "list"
                return f"{container}[{self._annotation(kind.item_type)}]"
            case inspect.DictType():
                container = "Mapping" if self._is_request else "dict"
                return f"{container}[str, {self._annotation(kind.value_type)}]"
            case inspect.LiteralType():
                return f"Literal{json.dumps(sorted(kind.values))}"
            case inspect.EnumType():
                return f"Literal{json.dumps([member.value for member in kind.cls])}"
            case inspect.BytesType():  # The client encodes bytes as base64, but doesn't decode them.
                return "bytes | str" if self._is_request else "str"
        return _SCALARS[type(kind)]

    def _define(self, struct: inspect.StructType) -> str:
        """Add the class for a struct unless it exists already, and return its name."""
        name = struct.cls.__qualname__.removeprefix("_")
        if name not in self._structs:
            self._structs[name] = struct.cls
            fields = {field.encode_name: self._field_type(struct.cls, field) for field in struct.fields}
            self._classes.append(_typed_dict(name, fields))
        if self._structs[name] is not struct.cls:
            raise TypeError(f"two structs are named {name}")
        return name

    def _field_type(self, struct: type[msgspec.Struct], field: inspect.Field) -> str:
        annotation = self._annotation(field.type)
        omits_default = struct.__struct_config__.omit_defaults
        if not self._is_request and omits_default and field.default is None:
            annotation = annotation.removesuffix(" | None")
        # `msgspec.inspect` reports the default `UNSET` as no default at all.
        is_unset = field.default is field.default_factory is msgspec.NODEFAULT
        if not field.required and (self._is_request or omits_default or is_unset):
            annotation = f"NotRequired[{annotation}]"
        return annotation


def _typed_dict(name: str, fields: Mapping[str, str]) -> str:
    """Return the source of a `TypedDict`. A key such as `is` needs the functional syntax."""
    if any(map(keyword.iskeyword, fields)):
        items = [f'        "{key}": {annotation},' for key, annotation in fields.items()]
        return "\n".join([f"{name} = TypedDict(", f'    "{name}",', "    {", *items, "    },", ")"])
    attributes = [f"    {key}: {annotation}" for key, annotation in fields.items()]
    return "\n".join([f"class {name}(TypedDict):", *attributes])


def modules() -> dict[str, str]:
    """Return the source of each generated module by its file name."""
    requests = [operation.body.kind for operation in (*OPERATIONS, kv.TXN) if operation.body is not None]
    responses = [operation.answer for operation in OPERATIONS]
    return {
        "requests.py": _Module(is_request=True).source(requests),
        "responses.py": _Module(is_request=False).source(responses),
    }


def main() -> None:
    directory = Path(sys.argv[1])
    directory.mkdir(parents=True, exist_ok=True)
    for name, source in modules().items():
        (directory / name).write_text(source, "utf-8")


if __name__ == "__main__":
    main()
