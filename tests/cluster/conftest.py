"""Import the fixtures that the support modules define."""

from tests.cluster.disks import disks  # noqa: F401
from tests.support.discovery.whole_nodes import fast_replacement, nodes  # noqa: F401
from tests.support.driver.fixtures import leader, lone, members  # noqa: F401
