"""Entry points of the `aspen` and `aspen-node` programs. They tune Python before they import anything big."""

import atexit
import gc
import os
import sys
from typing import Final

_GC_THRESHOLD: Final = 100_000
"""Allocations between garbage collections. A short command makes fewer, so it never collects."""

_SHORT_COMMANDS: Final = frozenset(
    {
        "--help",
        "audit",
        "dig",
        "forward",
        "grant",
        "health",
        "kv",
        "peers",
        "problems",
        "record",
        "search",
        "service",
        "status",
        "token",
        "version",
        "view",
        "zone",
    }
)
"""Words of the commands whose time goes mostly to imports, and which therefore import lazily. A command that
switches to another user can't, because that user may be unable to read Python's files."""

_LONG_COMMANDS: Final = frozenset({"dev", "lock", "node", "register", "relay", "watch"})
"""Words of the commands that may outlive an upgrade of the package, after which a lazy import would mix two
versions. They win wherever they are on the command line, because a false match only costs time."""

_LAZY_PACKAGES: Final = ("aspen.base", "aspen.cli", "aspen.client", "aspen.operations", "msgspec", "typer")


def _prepare() -> None:
    # A Python that brings its own OpenSSL, as conda's does, would otherwise ignore the system's trust store.
    os.environ.setdefault("SSL_CERT_DIR", "/etc/ssl/certs")
    gc.set_threshold(_GC_THRESHOLD)
    atexit.register(gc.freeze)  # Otherwise, Python traverses all objects several times as it exits.


def _may_be_lazy(importer: str | None, _imported: str, _names: tuple[str, ...] | None) -> bool:
    """Whether a module's imports may wait for their first use. Other modules may rely on side effects."""
    # These two keep a library from importing another, which works only while they are being imported.
    if importer is None or importer in ("aspen.client.connection", "aspen.base.telemetry.logs"):
        return False
    return importer.partition(".")[0] in sys.stdlib_module_names or importer.startswith(_LAZY_PACKAGES)


def main() -> None:
    _prepare()
    words = set(sys.argv[1:])
    if words & _SHORT_COMMANDS and not words & _LONG_COMMANDS:
        sys.set_lazy_imports_filter(_may_be_lazy)
        sys.set_lazy_imports("all")
    from aspen.cli.root import app, run_command

    run_command(app, "aspen")


def node_main() -> None:
    _prepare()
    from aspen.cli.node.run import run
    from aspen.cli.root import run_command

    run_command(run, "aspen-node")


if __name__ == "__main__":
    main()
