"""Import the fixtures that the support modules define."""

from tests.support.cli.fixtures import fill_disk  # noqa: F401
