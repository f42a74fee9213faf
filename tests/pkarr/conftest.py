"""Import the fixtures that the support modules define."""

from tests.support.http.fixtures import client, nodes, start  # noqa: F401
