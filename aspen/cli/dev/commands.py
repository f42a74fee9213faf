"""`aspen dev`: run a whole cluster on this machine to try things out. Each node is a process."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Literal

from aspen.cli.command import option
from aspen.limits import RAFT_MEMBERS

Port = Annotated[int, option(help="Port of node 1; each further node takes the next.", min=1, max=65_535)]


def dev(
    nodes: Annotated[int, option(help="Number of nodes.", min=1, max=RAFT_MEMBERS)] = 1,
    profile: Annotated[
        Literal["default", "lan"], option(help="lan: fast elections, for one machine or a quiet network.")
    ] = "default",
    data_dir: Annotated[Path, option("DIR", "Directory for all data.")] = Path(".aspen-dev"),
    dns_port: Port = 5300,
    http_port: Port = 8080,
    quic_port: Port = 7300,
    log_format: Annotated[Literal["console", "json"], option(help="Format of the nodes' logs.")] = "console",
    log_level: Annotated[
        Literal["debug", "info", "warning", "error"], option(help="Level of the nodes' logs.")
    ] = "info",
) -> None:
    """Run a cluster on this machine until Ctrl-C. The data is kept for the next run.

    Node i keeps its data, and its process id in node.pid, in DIR/node-<i>. A node that ends is reported, not
    restarted.
    """
    import asyncio

    from aspen.cli.dev.cluster import DevCluster, claim, cookie, prepare

    settings = {"profile": profile, "log_format": log_format, "log_level": log_level}
    with claim(data_dir):
        laid_out = prepare(data_dir, nodes, (dns_port, http_port, quic_port), settings)
        cluster = DevCluster(laid_out, data_dir, cookie(data_dir), prefix=log_format != "json")
        code = asyncio.run(cluster.run())
    if code:
        raise SystemExit(code)
