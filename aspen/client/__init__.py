"""Clients of a cluster, over the HTTP interface of its nodes.

`Client` talks to a whole cluster, `NodeClient` to one node and never sends anything twice; `SyncClient` is
for programs without an event loop. `coordination` has locks, elections and barriers. The
package shares nothing with the server but errors, limits and the declarations of operations.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from aspen.client.exports import *  # noqa: F403  type checkers see what `__getattr__` gives


def __getattr__(name: str) -> Any:
    """The first name asked for imports all: who needs `aspen.client.plain` alone doesn't wait for aiohttp."""
    names = import_module("aspen.client.exports")
    globals().update({name: value for name, value in vars(names).items() if not name.startswith("_")})
    if name not in globals():
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return globals()[name]
