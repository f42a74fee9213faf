"""Prepares the data directory of a new member, before its service starts for the first time.

The service's files therefore need neither `init` nor a ticket. A member that later loses its data refuses to
start, instead of creating a second cluster.
"""

from __future__ import annotations

import secrets
from contextlib import AsyncExitStack
from typing import Final

from msgspec.structs import replace

from aspen.base.networks import PRIVATE_NETWORK_LIST
from aspen.base.systemd import NO_SOCKETS
from aspen.cli.common import warn
from aspen.cli.setup.files import SECRET_VARIABLE, TOKEN_VARIABLE
from aspen.cli.setup.machine import Machine
from aspen.cli.setup.questions import ClusterChoices
from aspen.cli.setup.relay import ACME_DOMAINS
from aspen.cli.setup.verification import wait_for_member
from aspen.client import NodeClient
from aspen.cluster.early_start import EarlyStart
from aspen.config import ClusterBootstrapConfig, format_address
from aspen.errors import AspenError, JoinError
from aspen.node.bootstrap import find_cluster, log_report, record_admission
from aspen.node.identity import load_node_identity
from aspen.node.join import Report
from aspen.node.joining_http import JoiningHttp
from aspen.node.node import start_node
from aspen.peers.discovery.core.join import SignedTicket
from aspen.raft.shell.storage import RaftStorage

_RRL_RATE: Final = 200
"""Resolvers cache, so they stay far below this many similar responses per second."""


def missing_secrets(config: ClusterBootstrapConfig) -> list[str]:
    values = {SECRET_VARIABLE: config.cluster_secret, TOKEN_VARIABLE: config.admin_token}
    return [name for name, value in values.items() if not value]


def store_secrets(machine: Machine, cluster_secret: str = "", admin_token: str = "") -> None:
    """Add the secrets that the machine lacks. One that isn't given is generated."""
    given = {SECRET_VARIABLE: cluster_secret, TOKEN_VARIABLE: admin_token}
    if missing := missing_secrets(machine.config()):
        machine.add_variables({name: given[name] or secrets.token_hex(32) for name in missing})


async def create_cluster(machine: Machine, choices: ClusterChoices) -> None:
    """Run a node that serves no clients, just long enough to create the cluster and store its settings."""
    store_secrets(machine)
    private = {"http_addr": "127.0.0.1:0", "admin_addr": "", "http_workers": 0, "iroh.enable_mdns": False}
    config = machine.config({"init": True, "dns_server.enable": False, **private})
    config.validate()
    config.dns_server.https_config = None
    with machine.as_service_user():
        async with await start_node(config, NO_SOCKETS, log_report, None) as node:
            url = f"http://{format_address(node.http.address)}"
            async with NodeClient(url, token=config.admin_token) as client:
                await wait_for_member(client)
                await client.set_config(
                    {
                        "dns_server.origins": [choices.origin],
                        "dns_server.rrl_rate": _RRL_RATE,
                        "dns_server.rrl_exempt": list(PRIVATE_NETWORK_LIST),
                        "pkarr.open_publishing": choices.open_publishing,
                        **({ACME_DOMAINS: [choices.origin]} if choices.acme else {}),
                    }
                )


async def join_cluster(machine: Machine, ticket: SignedTicket, report: Report) -> None:
    """Have the ticket's issuer add this node as a learner. With the same identity key, this is idempotent."""
    # A node that knows the cluster secret wouldn't present its ticket, and so wouldn't get the admin token.
    config = machine.config().replace(ticket=ticket.encode(), cluster_secret="")
    config.validate()
    async with AsyncExitStack() as resources:
        with machine.as_service_user():
            early_start = EarlyStart(config, NO_SOCKETS)
            resources.push_async_callback(early_start.close)
            if RaftStorage(early_start.store).last_index():
                raise AspenError(f"{machine.data_dir} has another node's data: move it away first")
            identity = load_node_identity(config, early_start.store)
        try:
            admission, _port = await find_cluster(
                config, identity, log_report, JoiningHttp(config, NO_SOCKETS)
            )
        except JoinError as error:
            raise _with_remedy(error) from None

        # The secrets come first, because a node that has recorded its admission doesn't ask again.
        store_secrets(machine, admission.joined.cookie, admission.admin_token)
        without_secret = admission._replace(joined=replace(admission.joined, cookie=""))
        with machine.as_service_user():
            record_admission(config.data_path, without_secret)

    if inherited := sorted(admission.settings.inherited):
        report(f"Inherited {', '.join(inherited)} from the ticket's issuer: see `aspen config list`.")
    if not admission.admin_token:
        warn("the ticket's issuer has no admin token, so this node's token works only here")
    elif admission.admin_token != machine.config().admin_token:
        warn(f"the admin token in {machine.environment_file} was kept, but it differs from the cluster's")


def _with_remedy(error: JoinError) -> JoinError:
    if error.code not in ("unreachable", "unanswered"):
        return error
    return JoinError(
        error.code,
        f"{error}\n"
        "  Check that this member is running and has a quorum, and that its UDP port is open. Then run this "
        "command again.\n"
        "  If it is behind NAT, run `aspen setup --public-address ADDRESS` there, and get a new ticket with "
        "`aspen cluster ticket --setup`.",
    )
