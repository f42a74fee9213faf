"""Entry points of the `aspen` and `aspen-node` programs. They tune Python before they import anything big."""

import atexit
import gc
import os
from typing import Final

from aspen.base.deferred import deferring

_GC_THRESHOLD: Final = 100_000
"""Allocations between garbage collections. A short command makes fewer, so it never collects."""


def _prepare() -> None:
    # A Python that brings its own OpenSSL, as conda's does, would otherwise ignore the system's trust store.
    os.environ.setdefault("SSL_CERT_DIR", "/etc/ssl/certs")
    gc.set_threshold(_GC_THRESHOLD)
    atexit.register(gc.freeze)  # Otherwise, Python traverses all objects several times as it exits.
    with deferring("bz2", "ipaddress", "lzma", "shellingham", "subprocess", "textwrap", "tokenize"):
        import msgspec  # noqa: F401
        import typer  # noqa: F401


def main() -> None:
    _prepare()
    from aspen.cli.root import app, run_command

    run_command(app, "aspen")


def node_main() -> None:
    _prepare()
    from aspen.cli.node.run import run
    from aspen.cli.root import run_command

    run_command(run, "aspen-node")


if __name__ == "__main__":
    main()
