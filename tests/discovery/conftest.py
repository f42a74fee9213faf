"""Fixtures of helper modules."""

from stations import no_such_host, nowhere, stack  # noqa: F401  fixtures
from whole_nodes import impatient, nodes  # noqa: F401
