"""Import the fixtures that the support modules define."""

from tests.support.cli.fixtures import _running_node, closed, fake_node  # noqa: F401
from tests.support.http.fixtures import empty_node, nodes  # noqa: F401
