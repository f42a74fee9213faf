"""Import the fixtures that the support modules define."""

from tests.support.http.fixtures import client, empty_node, nodes, start  # noqa: F401
