"""Import the fixtures that the support modules define."""

from tests.support.http.fixtures import nodes  # noqa: F401
