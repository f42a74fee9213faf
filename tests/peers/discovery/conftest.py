"""Import the fixtures that the support modules define."""

from tests.support.discovery.whole_nodes import fast_replacement, nodes  # noqa: F401
from tests.support.net.peers import no_such_host, nowhere, stack  # noqa: F401
