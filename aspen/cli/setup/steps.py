"""Carries out a plan: writes the files, creates or joins the cluster, starts the service, and tries it.

The command may be killed at any point. So every file is replaced atomically, and every step is either
idempotent, or skipped if its result exists. `plan` reads the progress from those results.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import NamedTuple

import msgspec

from aspen.cli.common import DEFAULT_ADDR, Nodes, warn
from aspen.cli.ports import check_port, listen_ports
from aspen.cli.setup import relay, verification
from aspen.cli.setup.files import is_from_setup
from aspen.cli.setup.machine import BACKUP_TIMER, SERVICE, Machine, read_text, systemctl
from aspen.cli.setup.membership import create_cluster, join_cluster, store_secrets
from aspen.cli.setup.plan import Plan, how_to_start_over
from aspen.cli.setup.questions import Questions, parse_origin
from aspen.cli.setup.restore import restore_cluster
from aspen.client import NodeClient
from aspen.client.responses import ClusterStatus
from aspen.cluster.offline import discard_unfinished_restore
from aspen.config import CertMode, ClusterBootstrapConfig, HttpsConfig, format_address
from aspen.config.listen_addresses import advertised_address
from aspen.errors import AspenError, ConfigError

Report = Callable[[str], None]


class RunningNode(NamedTuple):
    status: ClusterStatus
    dashboard: str
    fingerprint: str | None
    ticket: str | None
    """A ticket for further machines. Only the run that creates the cluster has one."""
    relay: relay.Relay | None


def run(machine: Machine, plan: Plan, questions: Questions, report: Report) -> RunningNode | None:
    """Return None if there is no service, and the operator has yet to start the node."""
    machine.create_directories()
    with machine.locked():
        asyncio.run(_prepare(machine, plan, report))
        if machine.has_service:
            _start_service(report)
        node = None
        if machine.has_service or machine.is_node_running():
            config = machine.config()
            nodes = Nodes(addr=[_admin_url(config)], token=config.admin_token)
            node = nodes.call_async(lambda client: _verify(client, machine, plan, questions, report))
        elif questions.has_cluster_flags and plan.new_cluster is None:
            warn("the cluster already exists, so it keeps its settings: see `aspen config list`")
        machine.restoring_file.unlink(missing_ok=True)
        return node


async def _prepare(machine: Machine, plan: Plan, report: Report) -> None:
    """Do everything that precedes the start of the service."""
    old_text = read_text(machine.config_file)
    if plan.new_cluster is not None or not plan.is_member or plan.config_text != old_text:
        machine.stop_node()
    if plan.new_cluster is not None:
        machine.write(machine.pending_file, msgspec.json.encode(plan.new_cluster).decode())
    else:
        machine.pending_file.unlink(missing_ok=True)
    if not plan.is_restore:
        machine.restoring_file.unlink(missing_ok=True)
    if plan.config_text != old_text:
        if old_text and not is_from_setup(old_text):  # It sets nothing, but it may have somebody's comments.
            machine.write(machine.config_file.with_suffix(".toml.orig"), old_text)
        machine.write(machine.config_file, plan.config_text)
        report(f"Wrote {machine.config_file}.")
    if not plan.is_repeated:
        machine.share_environment_file()
    _provide_certificate(machine, report)
    if not machine.is_node_running():
        machine.stop_node()  # systemd may be about to start it, and it would then compete for the ports.
        _check_ports(machine)

    if plan.new_cluster is not None:
        await create_cluster(machine, plan.new_cluster)
        machine.pending_file.unlink()
        admitted = "Only relay tokens and allowed keys" if plan.new_cluster.acme else "Only allowed keys"
        publishers = "Anybody" if plan.new_cluster.open_publishing else admitted
        report(f"Created a cluster. {publishers} may publish pkarr records under {plan.new_cluster.origin}.")
    elif plan.backup is not None:
        store_secrets(machine, plan.cluster_secret)
        if machine.restoring_file.exists():
            discard_unfinished_restore(machine.data_dir)
        machine.write(machine.restoring_file, plan.backup.digest)
        restore_cluster(machine, plan.backup)
        report(f"Restored {plan.backup.describe()}.")
    elif plan.ticket is not None and not plan.is_member:
        addresses = (address for node in plan.ticket.ticket.nodes for address in node.addresses)
        report(f"Joining the cluster at {', '.join(map(format_address, addresses))}.")
        await join_cluster(machine, plan.ticket, report)
    else:
        if plan.is_restore:
            report("An interrupted run has already restored the backup.")
        store_secrets(machine, plan.cluster_secret)  # A node may have only the cluster secret.

    config = machine.config()
    config.validate()
    if _admin_url(config) != DEFAULT_ADDR and "ASPEN_ADDR" not in machine.variables():
        machine.add_variables({"ASPEN_ADDR": _admin_url(config)})  # The backups need it.
    if not machine.has_service and "ASPEN_DATA_DIR" not in machine.variables():
        machine.add_variables({"ASPEN_DATA_DIR": str(machine.data_dir)})  # Commands can't ask a unit for it.


def _manages_certificate(machine: Machine, https: HttpsConfig) -> bool:
    return https.mode is CertMode.MANUAL and https.cert_file == str(machine.certificate_file)


def _provide_certificate(machine: Machine, report: Report) -> None:
    https = machine.config().dns_server.https_config
    if https is None or not _manages_certificate(machine, https):
        return
    if machine.provide_certificate(https.domains, time.time()):
        names = ", ".join(https.domains)
        report(f"Created a certificate for {names}. `aspen cluster certificates` prints it for clients.")


def _check_ports(machine: Machine) -> None:
    findings = map(check_port, listen_ports(machine.config()))
    if problems := [f"{each.message}: {each.hint}" for each in findings if each.level == "problem"]:
        remedy = f"The settings are in {machine.config_file}. Afterwards, run this command again."
        raise ConfigError("\n  ".join(["the node can't use its ports:", *problems, remedy]))


def _start_service(report: Report) -> None:
    systemctl("enable", SERVICE, BACKUP_TIMER)
    systemctl("start", SERVICE, BACKUP_TIMER)
    report(f"{SERVICE} is running, and {BACKUP_TIMER} takes a backup every night.")


async def _verify(
    client: NodeClient, machine: Machine, plan: Plan, questions: Questions, report: Report
) -> RunningNode:
    config = machine.config()
    cluster_id = "" if plan.ticket is None else plan.ticket.ticket.cluster_id.hex()
    must_vote = not config.learner and not config.auto_cluster  # A spare doesn't vote either.
    status = await verification.wait_for_member(client, cluster_id=cluster_id, as_voter=must_vote)
    if verification.is_outsider(status, cluster_id):
        raise AspenError(
            "this node was removed, or its data is from an earlier cluster. To join as a new member, "
            + how_to_start_over(machine)
        )
    if questions.has_cluster_flags:
        await _check_cluster_flags(client, questions)
    await _warn_about_publishing(client, status["node_id"])
    dashboard, fingerprint = await _verify_dashboard(client, machine)
    ticket = (await client.ticket(setup=True))["ticket"] if plan.is_first_node else None
    status = await client.status()  # By now, a new node has heard from the other members.
    pkarr_relay = None
    if (dns := status["dns"]) and (origins := dns["origins"]):
        report(verification.query_origin((_connectable(dns["host"]), dns["port"]), origins[0]))
        # This comes last, so that no failure loses the token that it may create.
        is_new = plan.new_cluster is not None
        pkarr_relay = await relay.inspect(client, origins, _own_hosts(config), is_new=is_new)
    return RunningNode(status, dashboard, fingerprint, ticket, pkarr_relay)


def _own_hosts(config: ClusterBootstrapConfig) -> set[str]:
    return {*config.https_hosts, *(host for host, _port in config.advertised_addresses(config.quic_port))}


async def _verify_dashboard(client: NodeClient, machine: Machine) -> tuple[str, str | None]:
    """Return the dashboard's URL, and the fingerprint of its certificate."""
    config = machine.config()
    https = config.dns_server.https_config
    if https is None or config.admin_addresses:  # The file has been edited.
        return f"{_admin_url(config)}/", None
    listener = advertised_address([(_connectable(host), https.port) for host in config.https_hosts])
    if _manages_certificate(machine, https):  # A running node needs a few seconds to notice a new one.
        expected = read_text(machine.certificate_file)
        await verification.wait_for_member(client, as_voter=False, certificate_pem=expected)
    pem = verification.served_certificate(listener)
    host, _port = next(iter(config.advertised_addresses(https.port)), listener)
    return f"https://{format_address((host, https.port))}/", verification.fingerprint(pem)


async def _check_cluster_flags(client: NodeClient, questions: Questions) -> None:
    """Refuse flags that contradict the existing cluster, whose settings a repeated run never changes."""
    shared = {setting.name: setting.value for setting in (await client.config()).settings}
    changes = []
    origins = shared["dns_server.origins"] or ()
    origin = next(iter(origins), "DOMAIN") if questions.origin is None else parse_origin(questions.origin)
    if questions.origin is not None and origin not in origins:
        changes.append(f"origins {origin}")
    acme_domains = shared.get(relay.ACME_DOMAINS) or ()
    if questions.acme and origin not in acme_domains:
        changes.append(f"acme_domains {','.join([*acme_domains, origin])}")
    elif questions.acme is False and acme_domains:
        changes.append("acme_domains ''")
    if questions.open_publishing not in (None, shared["pkarr.open_publishing"]):
        changes.append(f"open_publishing {str(questions.open_publishing).lower()}")
    if changes:
        raise AspenError(
            f"the cluster already exists. To change its settings, run `aspen config set {' '.join(changes)}`"
        )


async def _warn_about_publishing(client: NodeClient, node_id: int) -> None:
    """In a cluster that was set up by hand, this node may be the first to expose the pkarr relay."""
    states = {setting.name: setting.members for setting in (await client.config()).settings}
    if any(each.node_id == node_id and each.source == "default" for each in states["pkarr.open_publishing"]):
        warn(
            "unless the cluster has an allow list, anybody who reaches this node may publish pkarr records: "
            "to prevent that, run `aspen config set open_publishing false`"
        )


def _admin_url(config: ClusterBootstrapConfig) -> str:
    host, port = config.admin_listen or config.http_listen
    return f"http://{format_address((_connectable(host), port))}"


def _connectable(host: str) -> str:
    return "127.0.0.1" if host in ("0.0.0.0", "::") else host  # noqa: S104  compared, not bound
