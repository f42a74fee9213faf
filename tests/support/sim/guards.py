"""Mutations that are generated from the source of `aspen/raft/core`: each takes one condition away.

| in the source | mutations |
|---|---|
| the condition of an `if`, of a conditional expression or of a filter | it is always true; always false |
| any other comparison | the same |
| the condition of a `while` | it is always false |
| the condition of an `invariant` | it is always true |
| each part of an `and`; of an `or` | it is always true; always false |
| `min` or `max` of two values | it is always the first; always the second |

A condition is still evaluated, so what it does besides deciding goes on. A mutation replaces the code of the
function that has it. Nothing undoes that: it is for a process that ends afterwards.
"""

import ast
import gc
import importlib
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from types import CodeType, FunctionType
from typing import Any, Final

import aspen.raft.core

CORE: Final = Path(aspen.raft.core.__file__).parent


@dataclass(frozen=True, slots=True)
class Guard:
    """One mutation. Its name has no line number, so that it lasts while other code changes."""

    module: str
    name: str
    line: int
    place: int
    """Which expression of the module, in the order of `_parse`."""
    becomes: bool | int
    """What the condition always is; for `min` and `max`, the position of the value that stays."""

    def put_in(self) -> None:
        def wrong(node: ast.expr) -> ast.expr:
            if isinstance(self.becomes, bool):
                return _pick([node, ast.Constant(self.becomes)], 1)
            return _pick(node.args, self.becomes)  # type: ignore[attr-defined]

        _rewrite(self.module, {self.place: wrong})


@cache
def guards() -> list[Guard]:
    found = []
    for module in sorted(path.stem for path in CORE.glob("*.py")):
        named: Counter[str] = Counter()
        for place, (_, function, node, changes) in enumerate(_parse(module)):
            for becomes in changes:
                result = becomes if isinstance(becomes, bool) else ast.unparse(node.args[becomes])  # type: ignore[attr-defined]
                name = f"{function}: ({ast.unparse(node)}) is {result}"
                named[name] += 1
                name += f" #{named[name]}" if named[name] > 1 else ""
                found.append(Guard(module, name, node.lineno, place, becomes))
    return found


def watch(modules: Sequence[str]) -> Counter[tuple[str, int, bool | int]]:
    """From now on, count how often each guard's mutation would change a value: by module, place, and what it
    becomes. A check that changes none can't find it."""
    changed: Counter[tuple[str, int, bool | int]] = Counter()

    def condition(module: str, place: int, value: object) -> object:
        changed[module, place, not value] += 1
        return value

    def bound(module: str, place: int, choose: Callable[..., Any], *values: Any) -> object:
        value = choose(values)
        changed.update((module, place, at) for at, each in enumerate(values) if each != value)
        return value

    def watched(guard: Guard) -> Callable[[Any], ast.expr]:
        where = [ast.Constant(guard.module), ast.Constant(guard.place)]
        if isinstance(guard.becomes, bool):
            return lambda node: ast.Call(ast.Name("_condition", ast.Load()), [*where, node], [])
        return lambda node: ast.Call(ast.Name("_bound", ast.Load()), [*where, node.func, *node.args], [])

    for module in modules:
        vars(importlib.import_module(f"aspen.raft.core.{module}")).update(_condition=condition, _bound=bound)
        _rewrite(module, {guard.place: watched(guard) for guard in guards() if guard.module == module})
    return changed


# --- finding the conditions -------------------------------------------------------------------

_Changes = tuple[bool | int, ...]
_BOTH: Final = (True, False)


@cache
def _parse(module: str) -> list[tuple[ast.stmt, str, ast.expr, _Changes]]:
    """The module's expressions, each with the class or function that has it."""
    tree = ast.parse((CORE / f"{module}.py").read_text())
    return [(top, *each) for top in tree.body for each in _expressions(ast.Module([top], []))]


def _expressions(node: ast.AST, scope: str = "") -> Iterator[tuple[str, ast.expr, _Changes]]:
    """Each expression of a function that is mutated, with the function's name and what it becomes."""
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.ClassDef):
            yield from _expressions(child, f"{child.name}.")
        elif isinstance(child, ast.FunctionDef):
            for expression, changes in _below(child):
                yield scope + child.name, expression, changes


def _below(node: ast.AST) -> Iterator[tuple[ast.expr, _Changes]]:
    for child in ast.iter_child_nodes(node):
        if changes := _changes(child, node):
            yield child, changes  # type: ignore[misc]
        yield from _below(child)


def _changes(node: ast.AST, parent: ast.AST) -> _Changes:
    if _calls(node, "min", "max") and len(node.args) == 2:  # type: ignore[attr-defined]
        return (0, 1)
    if isinstance(parent, ast.BoolOp):
        decides = isinstance(node, ast.expr) and not isinstance(node, ast.Constant)  # as in `a or None`
        return (isinstance(parent.op, ast.And),) if decides else ()
    changes: _Changes = ()
    if _calls(parent, "invariant") and node is parent.args[0]:  # type: ignore[attr-defined]
        changes = (True,)
    elif isinstance(parent, ast.While) and node is parent.test:
        changes = (False,)
    elif (
        node is getattr(parent, "test", None)
        or node in getattr(parent, "ifs", ())
        or (isinstance(node, ast.Compare) and not isinstance(parent, ast.UnaryOp))
    ):
        changes = _BOTH
    if isinstance(node, ast.BoolOp):  # the mutations of its parts are the smaller ones
        return tuple(each for each in changes if each is not isinstance(node.op, ast.And))
    return changes


def _calls(node: ast.AST, *names: str) -> bool:
    return isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id in names


# --- changing the code ------------------------------------------------------------------------


def _pick(values: list[ast.expr], position: int) -> ast.expr:
    return ast.Subscript(ast.Tuple(values, ast.Load()), ast.Constant(position), ast.Load())


def _rewrite(module: str, changes: dict[int, Callable[[Any], ast.expr]]) -> None:
    """Give the module's functions the code in which the expressions at these places are changed."""
    by_node = {_parse(module)[place][2]: change for place, change in changes.items()}
    tree = ast.Module(list({_parse(module)[place][0]: None for place in changes}), [])

    class Changer(ast.NodeTransformer):
        def visit(self, node: ast.AST) -> ast.AST:
            self.generic_visit(node)
            return ast.copy_location(by_node[node](node), node) if node in by_node else node

    path = str(CORE / f"{module}.py")
    compiled = compile(ast.fix_missing_locations(Changer().visit(tree)), path, "exec")
    codes = {(code.co_qualname, code.co_firstlineno): code for code in _codes(compiled)}
    for function in functions()[path]:
        code = function.__code__
        function.__code__ = codes.get((code.co_qualname, code.co_firstlineno), code)


def _codes(code: CodeType) -> Iterator[CodeType]:
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield constant
            yield from _codes(constant)


@cache
def functions() -> dict[str, list[FunctionType]]:
    """Those of each file of the core. Raises `LookupError` if the core is compiled."""
    found: dict[str, list[FunctionType]] = {str(path): [] for path in CORE.glob("*.py")}
    for path in CORE.glob("[a-z]*.py"):
        if importlib.import_module(f"aspen.raft.core.{path.stem}").__file__ != str(path):
            raise LookupError(f"{path.stem} is compiled; mutations need the source")
    for each in gc.get_objects():
        if type(each) is FunctionType and each.__code__.co_filename in found:
            found[each.__code__.co_filename].append(each)
    return found
