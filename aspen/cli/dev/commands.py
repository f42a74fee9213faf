"""`aspen dev`: run a local cluster, with one process per node."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated, Literal

import typer

from aspen.base.limits import RAFT_MEMBERS
from aspen.cli.command import option

Port = Annotated[int, option(help="Port of node 1. The other nodes count up from it.", min=1, max=65_535)]


def dev(
    ctx: typer.Context,
    nodes: Annotated[int, option(help="Number of nodes.", min=1, max=RAFT_MEMBERS)] = 1,
    profile: Annotated[
        Literal["default", "lan"], option(help="Raft timing profile. `lan` suits low-latency networks.")
    ] = "default",
    data_dir: Annotated[Path, option("DIR", "Directory for all data.")] = Path(".aspen-dev"),
    host: Annotated[
        str,
        option(
            "IP",
            "Also serve DNS and HTTP on this address, or on all with 0.0.0.0. The dashboard and the API then "
            "need a token, which is created in DIR/admin-token.",
        ),
    ] = "127.0.0.1",
    forward_for: Annotated[
        list[str] | None,
        option("NETWORK", "Forward these clients' queries for other names to --resolver. Repeatable."),
    ] = None,
    resolver: Annotated[
        list[str] | None, option("ADDRESS", "A recursive resolver, as IP[:PORT]. Repeatable.")
    ] = None,
    dns_port: Port = 5300,
    http_port: Port = 8080,
    quic_port: Port = 7300,
    log_format: Annotated[Literal["console", "json"], option(help="Log format of the nodes.")] = "console",
    log_level: Annotated[
        Literal["debug", "info", "warning", "error"], option(help="Log level of the nodes.")
    ] = "info",
) -> None:
    """Run a local cluster until Ctrl-C. The data is kept for the next run.

    Node i stores its data in DIR/node-<i>, and its process ID in node.pid in that directory. A node that
    exits is not restarted.

    A terminal shows only warnings, errors and changes of leader. For the whole log, pass --log-level info.
    """
    import asyncio

    from aspen.cli.dev.cluster import (
        DevCluster,
        forwarding_settings,
        listen_hosts,
        load_or_create_secret,
        lock_data_dir,
        prepare,
    )

    level_source = ctx.get_parameter_source("log_level")
    has_default_level = level_source is None or level_source.name == "DEFAULT"
    quiet = has_default_level and log_format == "console" and sys.stdout.isatty()
    hosts = listen_hosts(host)
    dns_addresses = [(address, dns_port + index) for address in hosts for index in range(nodes)]
    settings = forwarding_settings(forward_for or [], resolver or [], dns_addresses)
    settings |= {"profile": profile, "log_format": log_format, "log_level": log_level}
    with lock_data_dir(data_dir):
        dev_nodes = prepare(data_dir, nodes, hosts, (dns_port, http_port, quic_port), settings)
        secret = load_or_create_secret(data_dir)
        cluster = DevCluster(dev_nodes, data_dir, secret, label_lines=log_format != "json", quiet=quiet)
        code = asyncio.run(cluster.run())
    if code:
        raise SystemExit(code)
