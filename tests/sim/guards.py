"""Mutations generated from the source of `aspen/raft/core`. Each one disables a single condition.

| Source construct | Mutations |
|---|---|
| the condition of an `if`, a conditional expression or a filter | always true, always false |
| any other comparison | always true, always false |
| the condition of a `while` | always false |
| the condition of an `invariant` | always true |
| each operand of an `and` | always true |
| each operand of an `or` | always false |
| `min` or `max` of two values | always the first, always the second |

The condition is still evaluated, so its side effects remain. A mutation permanently replaces the code of the
enclosing function, so apply it only in a short-lived process.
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
    """One mutation. Its name contains no line number, so it survives changes to other code."""

    module: str
    name: str
    line: int
    place: int
    """The index of the expression in its module, in the order of `_parse`."""
    becomes: bool | int
    """The condition's fixed value or, for `min` and `max`, the position of the argument that is kept."""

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
    """Start counting how often each mutation would change a value, by module, position and replacement.

    A check in which a mutation changes no value can't detect that mutation.
    """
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
    """Return the module's expressions, each with its enclosing class or function."""
    tree = ast.parse((CORE / f"{module}.py").read_text())
    return [(top, *each) for top in tree.body for each in _expressions(ast.Module([top], []))]


def _expressions(node: ast.AST, scope: str = "") -> Iterator[tuple[str, ast.expr, _Changes]]:
    """Find each mutable expression of a function, with the function's name and the replacement."""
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
    if isinstance(node, ast.BoolOp):  # mutating its operands is more precise
        return tuple(each for each in changes if each is not isinstance(node.op, ast.And))
    return changes


def _calls(node: ast.AST, *names: str) -> bool:
    return isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id in names


# --- changing the code ------------------------------------------------------------------------


def _pick(values: list[ast.expr], position: int) -> ast.expr:
    return ast.Subscript(ast.Tuple(values, ast.Load()), ast.Constant(position), ast.Load())


def _rewrite(module: str, changes: dict[int, Callable[[Any], ast.expr]]) -> None:
    """Recompile the module's functions with the expressions at the given positions replaced."""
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
    """Return the functions in each file of the core. Raises `LookupError` if the core is compiled."""
    found: dict[str, list[FunctionType]] = {str(path): [] for path in CORE.glob("*.py")}
    for path in CORE.glob("[a-z]*.py"):
        if importlib.import_module(f"aspen.raft.core.{path.stem}").__file__ != str(path):
            raise LookupError(f"{path.stem} is compiled; mutations need the source")
    for each in gc.get_objects():
        is_function = type(each) is FunctionType and each.__name__ != "__annotate__"
        if is_function and each.__code__.co_filename in found:
            found[each.__code__.co_filename].append(each)
    return found
