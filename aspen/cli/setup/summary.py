"""Prints the result of `aspen setup`, or what a dry run would do."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import msgspec

from aspen.cli.common import Output
from aspen.cli.setup.files import SECRET_VARIABLE, TOKEN_VARIABLE
from aspen.cli.setup.machine import BACKUP_TIMER, SERVICE, Machine, read_text
from aspen.cli.setup.membership import missing_secrets
from aspen.cli.setup.plan import Plan
from aspen.cli.setup.relay import Relay
from aspen.cli.setup.steps import RunningNode
from aspen.cli.setup.verification import voter_ids
from aspen.client.responses import ClusterStatus

_DELEGATION_TTL_S: Final = 3_600
_ENDPOINT: Final = """\
  let pkarr: url::Url = "{url}".parse()?;
  let builder = Endpoint::builder(presets::Minimal)
      .address_lookup(PkarrPublisher::builder(pkarr.clone()))
      .address_lookup(PkarrResolver::builder(pkarr))
      .address_lookup(DnsAddressLookup::builder("{origin}".to_string()))
      .relay_mode(default_relay_mode());"""


def show_plan(output: Output, machine: Machine, plan: Plan) -> None:
    files = {}
    if plan.config_text != read_text(machine.config_file):
        files[str(machine.config_file)] = plan.config_text
    if missing := missing_secrets(machine.config()):
        source = "generated" if plan.ticket is None else "from the cluster"
        sources = {SECRET_VARIABLE: "as given"} if plan.cluster_secret else {}
        assignments = (f"{name}=<{sources.get(name, source)}>\n" for name in missing)
        files[str(machine.environment_file)] = "".join(assignments)
    if not machine.certificate_file.exists() and str(machine.certificate_file) in plan.config_text:
        files |= {str(file): "<generated>\n" for file in (machine.certificate_file, machine.key_file)}
    units = [SERVICE, BACKUP_TIMER] if machine.has_service else []

    lines = [f"==> {name} <==\n{text}" for name, text in files.items()]
    if (cluster := plan.new_cluster) is not None:
        publishing = "open" if cluster.open_publishing else "closed"
        lines.append(f"Would create a cluster with the origin {cluster.origin} and {publishing} publishing.")
        if cluster.acme:
            lines.append(f"Would serve https://{cluster.origin}/pkarr with a certificate from Let's Encrypt.")
    elif plan.backup is not None:
        lines.append(f"Would create a cluster from {plan.backup.describe()}.")
    elif not plan.is_member:
        lines.append("Would join the ticket's cluster.")
    if units:
        lines.append(f"Would enable and start {' and '.join(units)}.")
    lines.append("Nothing was changed.")
    document = {
        "files": files,
        "new_cluster": msgspec.to_builtins(cluster),
        "restore": plan.backup and str(plan.backup.file),
        "units": units,
    }
    output.show(document, "\n".join(lines))


def show_result(output: Output, machine: Machine, plan: Plan, node: RunningNode | None) -> None:
    """`node` is None if the operator has yet to start it."""
    config = machine.config()
    token = None if plan.is_repeated else config.admin_token
    relay = None if node is None else node.relay
    document = {
        "node_id": config.node_id,
        "token": token,
        "dashboard": node and node.dashboard,
        "fingerprint": node and node.fingerprint,
        "ticket": node and node.ticket,
        "voters": node and len(voter_ids(node.status)),
        "relay_url": relay and _relay_url(relay),
        "delegation": relay and [record._asdict() for record in relay.delegation],
        "run_command": None if machine.has_service else machine.run_command(),
    }
    lines = _how_to_run(machine) if node is None else _describe(machine, plan, node, token)
    output.show(document, "\n".join(["", *lines]))


def _how_to_run(machine: Machine) -> Iterator[str]:
    yield f"systemd doesn't manage {SERVICE} on this machine, so run the node with this command:"
    yield f"\n  {machine.run_command()}\n"
    yield "Once it is running, `aspen setup` checks it, and prints the dashboard's URL."
    yield from _describe_backups(machine)


def _describe(machine: Machine, plan: Plan, node: RunningNode, token: str | None) -> Iterator[str]:
    yield f"Dashboard:    {node.dashboard}"
    if node.fingerprint is not None:
        yield f"Fingerprint:  {node.fingerprint}"
    yield f"Token:        {token or f'see {TOKEN_VARIABLE} in {machine.environment_file}'}"
    if node.relay is not None:
        yield from _describe_relay(node.relay, shows_endpoint=plan.ticket is None)
    yield ""
    yield from _describe_backups(machine)
    yield from _describe_members(node.status)
    if node.ticket is not None:
        yield "\nRun this on each further machine. The ticket gives full access for a day, so keep it secret."
        yield f"\n  aspen setup --join {node.ticket}"
    else:
        yield "\nTo add a machine, pass the output of `aspen cluster ticket --setup` to `aspen setup --join`."


def _relay_url(relay: Relay) -> str:
    return f"{relay.url}/{relay.token or '<token>'}" if relay.is_private else relay.url


def _describe_relay(relay: Relay, *, shows_endpoint: bool) -> Iterator[str]:
    yield f"Relay:        {_relay_url(relay)}"
    if relay.token is not None:
        yield "              The URL lets its holders publish, and isn't shown again."
    elif relay.is_private:
        yield "              Use an existing token, or run `aspen token create NAME --write relay`."
    if relay.delegation:
        yield "\nThe parent zone needs exactly these records. The certificate then follows by itself.\n"
        width = max(len(record.name) for record in relay.delegation)
        for name, rrtype, value in relay.delegation:
            yield f"  {name:{width}}  {_DELEGATION_TTL_S}  {rrtype:4}  {value}"
    if shows_endpoint:
        yield "\nBuild iroh endpoints like this:\n"
        yield _ENDPOINT.format(url=_relay_url(relay), origin=relay.origin)


def _describe_backups(machine: Machine) -> Iterator[str]:
    if not machine.has_service:
        yield "No backups are scheduled. Run `aspen cluster backup` from cron."
    yield f"Keep the cluster secret from {machine.environment_file} in a safe place. A restore needs it."


def _describe_members(status: ClusterStatus) -> Iterator[str]:
    match len(voter_ids(status)):
        case 1:
            yield "The cluster has one member. Add two more, because two members tolerate no failure."
        case 2:
            yield "The cluster has two members, which tolerate no failure. Add a third."
        case count:
            yield f"The cluster has {count} voters, and works while {count // 2 + 1} of them are up."
    for member in status["members"]:
        if not member["reachable"]:
            node_id = member["node_id"]
            yield (
                f"Node {node_id} at {', '.join(member['addresses'])} hasn't responded yet. "
                f"If it is gone for good, run `aspen cluster remove {node_id}`."
            )
