"""Aspen: a Raft-replicated DNS and pkarr server."""

from typing import TYPE_CHECKING

__version__: str

if not TYPE_CHECKING:

    def __getattr__(name):
        """Compute `__version__` on demand, because it is slow and most commands don't need it."""
        if name != "__version__":
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from aspen.build import version

        return version()
