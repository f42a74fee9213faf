"""Import the fixtures that the support modules define."""

from tests.support.dns.fixtures import member, tsig_node  # noqa: F401
from tests.support.http.fixtures import empty_node, nodes  # noqa: F401
