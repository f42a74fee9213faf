"""Fixtures of helper modules."""

from tests.support.discovery.whole_nodes import impatient, nodes  # noqa: F401
from tests.support.net.peers import no_such_host, nowhere, stack  # noqa: F401  fixtures
