import pytest

from tests.support.cli.fixtures import _running_node, closed, fake_node, fill_disk  # noqa: F401


@pytest.fixture(autouse=True)
def _isolated(empty_folder_and_environment):
    """Keep the commands away from the files and settings of whoever runs the tests."""
