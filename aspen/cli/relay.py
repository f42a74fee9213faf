"""`aspen relay`: forward datagrams between nodes that can't reach each other."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

from aspen.cli.command import option
from aspen.errors import ConfigError, IdentityError
from aspen.limits import RELAY_BYTES_BURST, RELAY_BYTES_PER_S, RELAY_CLIENTS

if TYPE_CHECKING:
    from aspen.nat_relay.core import RelayAccess

_SECRET_VARIABLE = "ASPEN_CLUSTER_SECRET"  # noqa: S105  its name
_OLD_SECRET_VARIABLE = "ASPEN_COOKIE"  # noqa: S105  its name
_TOKEN_VARIABLE = "ASPEN_ADMIN_TOKEN"  # noqa: S105  its name
_DEFAULT_LISTEN = "127.0.0.1:3340"


def relay(
    listen: Annotated[str, option("HOST:PORT", "Address to listen on.")] = _DEFAULT_LISTEN,
    tls_cert: Annotated[Path | None, option("FILE", "Certificate chain (PEM), to listen with HTTPS.")] = None,
    tls_key: Annotated[Path | None, option("FILE", "Its private key (PEM).")] = None,
    cluster_secret_file: Annotated[
        list[Path] | None,
        option("FILE", "Accept nodes that know a cluster secret in this file, one per line. Repeatable."),
    ] = None,
    allow: Annotated[
        list[str] | None, option("ENDPOINT", "Accept the node with this endpoint id. Repeatable.")
    ] = None,
    open_: Annotated[bool, option("--open", "Accept every node that proves its endpoint id.")] = False,
    name: Annotated[
        list[str] | None,
        option(
            "HOST[:PORT]",
            "Name of this relay in the URL that nodes use. Repeatable. [the names in its "
            "certificate, and the address of the connection]",
        ),
    ] = None,
    admin_addr: Annotated[
        str | None,
        option(
            "HOST:PORT", "Address that serves /metrics. [--listen, if that is loopback or there is a token]"
        ),
    ] = None,
    admin_token_file: Annotated[
        Path | None,
        option("FILE", "File with the bearer tokens for /metrics, one per line; or set ASPEN_ADMIN_TOKEN."),
    ] = None,
    clients: Annotated[int | None, option(help="Most nodes that can be connected. [1024]", min=1)] = None,
    mib_per_s: Annotated[
        float | None, option(help="Most data per second from one node. [4]", min=0.01)
    ] = None,
    log_format: Annotated[Literal["auto", "console", "json"], option(help="Format of the log.")] = "auto",
) -> None:
    """Run a relay until Ctrl-C. It forwards encrypted datagrams and stores nothing.

    You must say who may use it: nodes that know the cluster secret (ASPEN_CLUSTER_SECRET or
    --cluster-secret-file), nodes named by --allow, or with --open all nodes.
    """
    import asyncio

    import uvloop

    from aspen.base.ratelimit import Rate
    from aspen.cli.node.addresses import ListenHost, wait_for_addresses
    from aspen.cli.node.run import stop_on_signals
    from aspen.config import LogFormat, LogLevel, parse_address
    from aspen.config.sources import read_secrets
    from aspen.nat_relay.core import RelayLimits
    from aspen.nat_relay.server import StandaloneRelay
    from aspen.telemetry import logs
    from aspen.telemetry.descriptors import raise_file_limit

    access = _access(cluster_secret_file, allow, open_, name)
    token = os.environ.get(_TOKEN_VARIABLE, "").strip()
    tokens = [token] if token else []
    if admin_token_file is not None:
        tokens = read_secrets("--admin-token-file", admin_token_file)
    logs.configure(LogFormat(log_format), LogLevel.INFO)
    logs.never_show(tokens)
    per_s = RELAY_BYTES_PER_S if mib_per_s is None else mib_per_s * 1_048_576
    limits = RelayLimits(clients=clients or RELAY_CLIENTS, bytes_=Rate(per_s, RELAY_BYTES_BURST))
    certificates = None
    if tls_cert is not None and tls_key is not None:
        from aspen.tls.certificates import Certificates, Files

        certificates = Certificates(Files(tls_cert, tls_key))
    elif tls_cert or tls_key:
        raise ConfigError("--tls-cert and --tls-key must be given together")
    address = parse_address("--listen", listen)
    admin = None if admin_addr is None else parse_address("--admin-addr", admin_addr)
    hosts = [ListenHost("--listen", address[0], binds_all=certificates is None)]
    if admin is not None:
        hosts.append(ListenHost("--admin-addr", admin[0], binds_all=True))

    async def serve() -> None:
        stop = asyncio.Event()
        remove_handlers = stop_on_signals(stop)
        await wait_for_addresses(hosts, stop)
        if stop.is_set():
            return
        server = StandaloneRelay(access, limits, certificates, tokens)
        await server.start(address, admin)
        if certificates is not None:
            certificates.start()
        await stop.wait()
        remove_handlers()  # a second signal ends the process at once
        await server.close()
        if certificates is not None:
            await certificates.stop()

    raise_file_limit()
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(serve())


def _access(
    secret_files: list[Path] | None, allow: list[str] | None, open_: bool, names: list[str] | None
) -> RelayAccess:
    """Raises `ConfigError`."""
    from aspen.config.sources import read_secrets
    from aspen.identity import ClusterSecrets, parse_endpoint_id
    from aspen.nat_relay.core import COOKIE_CONTEXT, RelayAccess
    from aspen.telemetry.logs import never_show

    texts = [text for path in secret_files or () for text in read_secrets("--cluster-secret-file", path)]
    from_environment = {os.environ.get(name, "") for name in (_SECRET_VARIABLE, _OLD_SECRET_VARIABLE)} - {""}
    if len(from_environment) > 1:
        raise ConfigError(
            f"{_OLD_SECRET_VARIABLE} is the old name of {_SECRET_VARIABLE}, but they have different values"
        )
    texts += from_environment
    never_show(texts)
    authenticators = ClusterSecrets.of(texts).authenticators(COOKIE_CONTEXT) if texts else ()
    try:
        endpoint_ids = frozenset(parse_endpoint_id(text) for text in allow or ())
    except IdentityError as error:
        raise ConfigError(f"--allow: {error}") from None
    if not (texts or endpoint_ids or open_):
        raise ConfigError(
            f"say who may use this relay: {_SECRET_VARIABLE} or --cluster-secret-file for the nodes of a "
            "cluster, --allow for single nodes, --open for all"
        )
    return RelayAccess(open_, endpoint_ids, authenticators, names or ())
