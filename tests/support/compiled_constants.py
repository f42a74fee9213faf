"""A pytest plugin that fails a test if it overrides a constant that a compiled module wouldn't see change.

mypyc inlines the value of a `Final` constant. An override would then work from source, but do nothing against
the wheel. A module also keeps the old value of a constant that it imports by name, or that it reads while it
is being imported. So a limit that tests change is annotated as `int`, and compiled code reads it only inside
functions: as `limits.NAME`, or as a global of its own module.

Aspen's modules check every assignment to a constant, which covers `set_limit`, `monkeypatch` and
`unittest.mock`. They do so from source too, except in tests that are marked `source`.
"""

import ast
import sys
import tomllib
from collections.abc import Iterator
from functools import cache
from importlib import import_module
from pathlib import Path
from types import ModuleType

import pytest

import aspen
from tests.support import REPOSITORY

Constant = tuple[str, str]
"""The name of a module, and the name of a constant in it."""


class _GuardedModule(ModuleType):
    allows_overrides = False

    def __setattr__(self, name: str, value: object) -> None:
        # After a failure, `unittest.mock` assigns the original value again.
        if name.isupper() and value is not getattr(self, name, None):
            check_override(self.__name__, name)
        super().__setattr__(name, value)


def pytest_collection_finish() -> None:
    for module_name in _compiled_modules():
        import_module(module_name)
    for module_name, module in sys.modules.items():
        if module_name.startswith("aspen."):
            module.__class__ = _GuardedModule


@pytest.hookimpl(tryfirst=True)  # before the fixtures
def pytest_runtest_setup(item: pytest.Item) -> None:
    _GuardedModule.allows_overrides = item.get_closest_marker("source") is not None


def check_override(module_name: str, name: str) -> None:
    """Fail the test if a compiled module would ignore a new value of this constant."""
    if not _GuardedModule.allows_overrides and (compiled := _module_that_ignores(module_name, name)):
        pytest.fail(
            f"Overriding {module_name}.{name} has no effect on the compiled module {compiled}. "
            "Remove `Final` and read it where it is used, or mark the test `source`."
        )


@cache
def _compiled_modules() -> list[str]:
    project = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())
    groups = project["tool"]["hatch"]["build"]["targets"]["wheel"]["hooks"]["custom"]["groups"]
    return [file.removesuffix(".py").replace("/", ".") for group in groups.values() for file in group]


@cache
def _module_that_ignores(module_name: str, name: str) -> str | None:
    for compiled in _compiled_modules():
        is_mentioned = name in _source(compiled)  # Parsing every module would take a second.
        if is_mentioned and (module_name, name) in _fixed_constants(import_module(compiled)):
            return compiled
    return None


def _fixed_constants(module: ModuleType) -> Iterator[Constant]:
    """Yield the constants that a compiled module inlines or copies."""
    for name in _final_names(module.__name__):
        yield module.__name__, name
    for node, is_in_function in _walk(ast.parse(_source(module.__name__))):
        match node:
            case ast.ImportFrom(module=str(origin), names=aliases) if origin.startswith("aspen."):
                for alias in aliases:
                    if alias.name.isupper():
                        yield origin, alias.name
                        yield module.__name__, alias.asname or alias.name
            case ast.Name(id=name, ctx=ast.Load()) if name.isupper() and not is_in_function:
                yield module.__name__, name
            case ast.Attribute(value=ast.Name(id=variable), attr=name) if name.isupper():
                owner = getattr(module, variable, None)
                is_aspens = isinstance(owner, ModuleType) and owner.__name__.startswith("aspen.")
                if is_aspens and (not is_in_function or name in _final_names(owner.__name__)):
                    yield owner.__name__, name


def _walk(node: ast.AST, is_in_function: bool = False) -> Iterator[tuple[ast.AST, bool]]:
    """Yield each node, and whether it is in a function's body. Decorators and default values are not."""
    yield node, is_in_function
    body = node.body if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) else ()
    for child in ast.iter_child_nodes(node):
        yield from _walk(child, is_in_function or child in body)


@cache
def _final_names(module_name: str) -> set[str]:
    """Return the names that a module declares as `Final`, including those that it imports with `*`."""
    names = set()
    for statement in ast.parse(_source(module_name)).body:
        match statement:
            case ast.AnnAssign(target=ast.Name(id=name)) if "Final" in ast.unparse(statement.annotation):
                names.add(name)
            case ast.ImportFrom(module=origin, names=[ast.alias(name="*")]):
                names |= _final_names(origin)
    return names


@cache
def _source(module_name: str) -> str:
    """Read a module's source, which the wheel contains too."""
    path = Path(aspen.__file__).parents[1].joinpath(*module_name.split("."))
    source = path / "__init__.py" if path.is_dir() else path.with_suffix(".py")
    return source.read_text(encoding="utf-8")
