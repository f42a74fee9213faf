"""Finds the modules in which a test must replace a limit in order to override it."""

import re
import sys
from collections import defaultdict
from functools import cache
from importlib import import_module
from pathlib import Path
from types import ModuleType

import aspen
from aspen.base import limits


def home_of(name: str) -> str:
    """Return the name of the module that defines a limit, whether or not it has been imported."""
    if name in vars(limits):
        return limits.__name__
    homes = _definitions()[name]
    assert len(homes) == 1, f"exactly one module of Aspen must define {name}, but these do: {homes}"
    return homes[0]


def modules_with(name: str) -> list[ModuleType]:
    """Import the module that defines a limit, and return it with those that have imported the limit.

    A module that defines an unrelated constant with the same name is left out.
    """
    home = import_module(home_of(name))
    unrelated = set(_definitions()[name]) - {home.__name__}
    return [
        module
        for path, module in sys.modules.items()
        if path.startswith("aspen.") and path not in unrelated and name in vars(module)
    ]


@cache
def _definitions() -> defaultdict[str, list[str]]:
    """Map each constant to the modules outside `limits` that define it. The wheel contains the source too."""
    package = Path(aspen.__file__).parent
    found = defaultdict(list)
    for file in package.rglob("*.py"):
        module = ".".join(file.relative_to(package.parent).with_suffix("").parts).removesuffix(".__init__")
        if not module.startswith(limits.__name__):
            for name in re.findall(r"\n([A-Z_][A-Z0-9_]+)(?::| =) ", file.read_text("utf-8")):
                found[name].append(module)
    return found
