"""Fixtures of helper modules."""

from stations import no_such_host, nowhere  # noqa: F401  fixtures
from whole_nodes import nodes  # noqa: F401
