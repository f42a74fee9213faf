"""A node beside the tests of commands."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from real_node import node_in_thread, url_of
from structlog.testing import capture_logs
from zone_node import ZoneNode, watched


@contextmanager
def OneNode() -> Iterator[ZoneNode]:  # noqa: N802
    """Its log is kept out of the output of commands, which run in the same process."""
    with capture_logs(), TemporaryDirectory() as folder, node_in_thread(Path(folder)) as beside:
        one = beside.run(watched(beside.node))
        one.url, one.dns = url_of(one.node), "{}:{}".format(*one.address)
        yield one
