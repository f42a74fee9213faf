"""Prints the result of `aspen setup`, or what a dry run would do."""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from aspen.cli.common import Output
from aspen.cli.setup.files import TOKEN_VARIABLE
from aspen.cli.setup.machine import BACKUP_TIMER, SERVICE, Machine, read_text
from aspen.cli.setup.membership import missing_secrets
from aspen.cli.setup.plan import Plan
from aspen.cli.setup.steps import RunningNode
from aspen.cli.setup.verification import voter_ids
from aspen.client.responses import ClusterStatus


def show_plan(output: Output, machine: Machine, plan: Plan) -> None:
    files = {}
    if plan.config_text != read_text(machine.config_file):
        files[str(machine.config_file)] = plan.config_text
    if missing := missing_secrets(machine.config()):
        source = "generated" if plan.ticket is None else "from the cluster"
        files[str(machine.environment_file)] = "".join(f"{name}=<{source}>\n" for name in missing)
    if not machine.certificate_file.exists() and str(machine.certificate_file) in plan.config_text:
        files |= {str(file): "<generated>\n" for file in (machine.certificate_file, machine.key_file)}
    units = [SERVICE, BACKUP_TIMER] if machine.has_service else []

    lines = [f"==> {name} <==\n{text}" for name, text in files.items()]
    if (cluster := plan.new_cluster) is not None:
        publishing = "open" if cluster.open_publishing else "closed"
        lines.append(f"Would create a cluster with the origin {cluster.origin} and {publishing} publishing.")
    elif not plan.is_member:
        lines.append("Would join the ticket's cluster.")
    if units:
        lines.append(f"Would enable and start {' and '.join(units)}.")
    lines.append("Nothing was changed.")
    document = {"files": files, "new_cluster": msgspec.to_builtins(cluster), "units": units}
    output.show(document, "\n".join(lines))


def show_result(output: Output, machine: Machine, plan: Plan, node: RunningNode | None) -> None:
    """`node` is None if the operator has yet to start it."""
    config = machine.config()
    token = None if plan.is_repeated else config.admin_token
    document = {
        "node_id": config.node_id,
        "token": token,
        "dashboard": node and node.dashboard,
        "fingerprint": node and node.fingerprint,
        "ticket": node and node.ticket,
        "voters": node and len(voter_ids(node.status)),
        "run_command": None if machine.has_service else machine.run_command(),
    }
    lines = _how_to_run(machine) if node is None else _describe(machine, node, token)
    output.show(document, "\n".join(["", *lines]))


def _how_to_run(machine: Machine) -> Iterator[str]:
    yield f"systemd doesn't manage {SERVICE} on this machine, so run the node with this command:"
    yield f"\n  {machine.run_command()}\n"
    yield "Once it is running, `aspen setup` checks it, and prints the dashboard's URL."
    yield from _describe_backups(machine)


def _describe(machine: Machine, node: RunningNode, token: str | None) -> Iterator[str]:
    yield f"Dashboard:    {node.dashboard}"
    if node.fingerprint is not None:
        yield f"Fingerprint:  {node.fingerprint}"
    yield f"Token:        {token or f'see {TOKEN_VARIABLE} in {machine.environment_file}'}\n"
    yield from _describe_backups(machine)
    yield from _describe_members(node.status)
    if node.ticket is not None:
        yield "\nRun this on each further machine. The ticket gives full access for a day, so keep it secret."
        yield f"\n  aspen setup --join {node.ticket}"
    else:
        yield "\nTo add a machine, pass the output of `aspen cluster ticket --setup` to `aspen setup --join`."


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
