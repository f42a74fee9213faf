"""Finds the code that a function can reach, from the syntax trees of the package.

A definition (function, class or constant) is reachable if reachable code names it. A method is reachable if
its class is, and reachable code reads an attribute with the method's name from any object. This finds too
much rather than too little, and includes the branches that no test takes.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[2]
FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)


class Definition(NamedTuple):
    module: str
    name: str
    """A top-level name, or `Class.method`."""

    def __str__(self) -> str:
        return f"{self.module}.{self.name}"


def source_of(module: str) -> Path | None:
    base = ROOT.joinpath(*module.split("."))
    candidates = (base.with_suffix(".py"), base / "__init__.py")
    return next((path for path in candidates if path.is_file()), None)


class Module:
    """The top-level names of one module, and what it imports."""

    def __init__(self, name: str, source: str) -> None:
        self.name = name
        self.code: dict[str, list[ast.AST]] = {}
        self.imports: dict[str, str] = {}
        tree = ast.parse(source)
        for statement in tree.body:
            self._define(statement)
        for node in ast.walk(tree):
            if isinstance(node, ast.ImportFrom):
                assert node.level == 0, f"{name} has a relative import"
                for alias in node.names:
                    self.imports[alias.asname or alias.name] = f"{node.module}.{alias.name}"
            elif isinstance(node, ast.Import):
                for alias in node.names:
                    package = alias.name.partition(".")[0]
                    self.imports[alias.asname or package] = alias.name if alias.asname else package

    def _define(self, statement: ast.stmt) -> None:
        if isinstance(statement, FUNCTIONS):
            self.code.setdefault(statement.name, []).append(statement)
        elif isinstance(statement, ast.ClassDef):
            self.code[statement.name] = [*statement.bases, *statement.keywords, *statement.decorator_list]
            for member in statement.body:
                name = statement.name
                if isinstance(member, FUNCTIONS) and not member.name.startswith("__"):
                    name = f"{statement.name}.{member.name}"
                self.code.setdefault(name, []).append(member)
        else:
            for node in ast.walk(statement):
                if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
                    self.code.setdefault(node.id, []).append(statement)

    def methods(self, class_name: str) -> Iterator[Definition]:
        return (Definition(self.name, name) for name in self.code if name.startswith(f"{class_name}."))

    def references(self, name: str) -> Iterator[Definition]:
        """Yield the definitions in the package that the code of `name` mentions."""
        for node in self.nodes(name):
            if isinstance(node, ast.Name) and node.id in self.code:
                yield Definition(self.name, node.id)
            elif isinstance(node, ast.Name | ast.Attribute):
                first, dot, rest = ast.unparse(node).partition(".")
                if first in self.imports and (found := resolve(self.imports[first] + dot + rest)):
                    yield found

    def nodes(self, name: str) -> Iterator[ast.AST]:
        return (node for code in self.code.get(name, ()) for node in ast.walk(code))


@cache
def load(name: str) -> Module | None:
    path = source_of(name)
    return None if path is None else Module(name, path.read_text())


def resolve(dotted: str) -> Definition | None:
    """Return where a dotted name is defined, or None if that is outside the package."""
    module_name, _, name = dotted.rpartition(".")
    module = load(module_name) if module_name.startswith("aspen") else None
    if module is None:
        return None
    if name in module.code:
        return Definition(module_name, name)
    if name in module.imports:
        return resolve(module.imports[name])
    # A name that a module gets by `import *` counts as its own.
    return Definition(module_name, name) if "*" in module.imports and name.isupper() else None


def reachable_from(*roots: Definition) -> dict[Definition, Definition | None]:
    """Map each reachable definition to one that mentions it; the roots map to None."""
    reached: dict[Definition, Definition | None] = dict.fromkeys(roots)
    pending = list(roots)
    attributes: set[str] = set()
    methods: dict[Definition, Definition] = {}
    while pending:
        current = pending.pop(0)
        module = load(current.module)
        assert module is not None
        attributes.update(node.attr for node in module.nodes(current.name) if isinstance(node, ast.Attribute))
        methods.update(dict.fromkeys(module.methods(current.name), current))
        found = dict.fromkeys(module.references(current.name), current)
        for method, owner in methods.items():
            if method.name.partition(".")[2] in attributes:
                found[method] = owner
        for definition, source in found.items():
            if definition not in reached:
                reached[definition] = source
                pending.append(definition)
    return reached


def path_to(definition: Definition, reached: dict[Definition, Definition | None]) -> str:
    """Describe how `definition` is reached, for the message of a failed test."""
    source = reached[definition]
    return str(definition) if source is None else f"{path_to(source, reached)} > {definition}"
