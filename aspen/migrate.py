"""Moves a whole name server into a cluster, and compares zones with other servers.

`read_bind`, `read_powerdns` and `read_axfr` return a `ServerDescription` without changing anything. `migrate`
applies a description through a client, and compares the result with the old server::

    server = await read_bind(Path("/etc/bind/named.conf"))
    async with NodeClient("http://127.0.0.1:8080", token=token) as client:
        report = await migrate(client, server)
"""

from aspen.tools.migrate.apply import migrate
from aspen.tools.migrate.axfr import read_axfr
from aspen.tools.migrate.bind import read_bind
from aspen.tools.migrate.comparison import Comparison, compare_zone
from aspen.tools.migrate.core.description import (
    ForwardDescription,
    KeyDescription,
    ServerDescription,
    ViewDescription,
    ZoneDescription,
)
from aspen.tools.migrate.core.findings import Consequence, Finding
from aspen.tools.migrate.powerdns import read_powerdns
from aspen.tools.migrate.report import ForwardReport, KeyReport, MigrationReport, ViewReport, ZoneReport

__all__ = [
    "Comparison",
    "Consequence",
    "Finding",
    "ForwardDescription",
    "ForwardReport",
    "KeyDescription",
    "KeyReport",
    "MigrationReport",
    "ServerDescription",
    "ViewDescription",
    "ViewReport",
    "ZoneDescription",
    "ZoneReport",
    "compare_zone",
    "migrate",
    "read_axfr",
    "read_bind",
    "read_powerdns",
]
