"""Python clients for Aspen's HTTP API.

- `Client` is a key-value client for a whole cluster. It retries requests and fails over between nodes.
- `NodeClient` talks to a single node and never retries. It also has the administrative operations.
- `SyncClient` is a blocking version of `Client`, for programs that don't use asyncio.
- `NodeZones` manages zones and records, and `Services` manages registered services.
- `Session`, `Lock`, `Semaphore`, `Election`, `Counter` and `Barrier` coordinate processes through keys.

All of them raise subclasses of `aspen.errors.ClientError`. The package imports nothing from the server except
errors, limits and the declarations of the HTTP operations.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    # Type checkers can't see the names that `__getattr__` loads, so import them here.
    from aspen.client.exports import *  # noqa: F403


def __getattr__(name: str) -> Any:
    """Import the public names on first use, so that importing `aspen.client.plain` doesn't load aiohttp."""
    exports = import_module("aspen.client.exports")
    globals().update({key: value for key, value in vars(exports).items() if not key.startswith("_")})
    if name not in globals():
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return globals()[name]
