"""Import the fixtures that the support modules define."""

from tests.support.driver.fixtures import leader, lone, members  # noqa: F401
