"""mypyc's decorator for compiled classes, which only the compiler needs to have installed.

A class of which every query makes a short-lived instance is marked `acyclic=True, free_list_len=1`. The
garbage collector then ignores its instances, and each of them reuses the memory of the previous one.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from mypy_extensions import mypyc_attr
else:

    def mypyc_attr(**_options: object) -> object:
        return lambda cls: cls


__all__ = ["mypyc_attr"]
