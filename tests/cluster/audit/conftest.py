"""Import the fixtures that the support modules define."""

from tests.support.http.fixtures import empty_node, nodes  # noqa: F401
