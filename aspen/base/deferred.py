"""Keeps a library from loading the modules that it imports but rarely uses.

A short command spends most of its time on imports. Aspen's own modules import what they rarely need inside
their functions, but `http.client`, for example, imports `ssl` even for plain HTTP.
"""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from types import ModuleType


class _Placeholder(ModuleType):
    """Forwards each attribute lookup to the module of the same name, which the first lookup imports."""

    def __getattr__(self, attribute: str) -> object:
        self.withdraw()
        return getattr(import_module(self.__name__), attribute)

    def withdraw(self) -> None:
        if sys.modules.get(self.__name__) is self:
            del sys.modules[self.__name__]


@contextmanager
def deferring(*names: str) -> Iterator[None]:
    """Inside the block, make `import NAME` yield a placeholder, unless the module is already loaded.

    Imports after the block get the real modules. A module that a library uses while it is being imported is
    simply loaded then, so a name that stops being useful does no harm. If a module is missing, the error
    comes at its first use.
    """
    placeholders = [_Placeholder(name) for name in names]
    for placeholder in placeholders:
        sys.modules.setdefault(placeholder.__name__, placeholder)
    try:
        yield
    finally:
        for placeholder in placeholders:
            placeholder.withdraw()
