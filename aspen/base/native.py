"""mypyc's extensions for the hottest code, whose package only the compiler needs to have installed.

A class of which every query makes a short-lived instance is marked `acyclic=True, free_list_len=1`. The
garbage collector then ignores its instances, and each of them reuses the memory of the previous one.

Compiled code keeps an `i64` in a machine word, and doesn't check it for overflow.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from mypy_extensions import i64, mypyc_attr
else:
    i64 = int

    def mypyc_attr(**_options: object) -> object:
        return lambda cls: cls


__all__ = ["i64", "mypyc_attr"]
