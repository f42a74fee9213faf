"""Decides what `aspen setup` has left to do on a machine, or why it must refuse. This changes nothing."""

from __future__ import annotations

import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import msgspec

from aspen.base.files import DECODE_ERRORS
from aspen.cli.setup.files import Addresses, has_settings, is_from_setup, render_config
from aspen.cli.setup.machine import Machine, read_text
from aspen.cli.setup.questions import ClusterChoices, Questions, can_reach
from aspen.cli.setup.relay import ACME_DOMAINS, check_requirements
from aspen.cli.setup.restore import Backup, find_secret, read_backup
from aspen.cluster.offline import existing_data
from aspen.config import ClusterBootstrapConfig
from aspen.config.joined import read_joined
from aspen.config.listen_addresses import split_entries
from aspen.errors import AspenError, ConfigError, InputError, TicketError
from aspen.identity import verify
from aspen.node.join import gossip_topics
from aspen.peers.discovery.core.join import SETUP_PREFIX, SignedTicket, Ticket, parse_ticket
from aspen.state.store.environment import current_folder

_NEW_TICKET: Final = "run `aspen cluster ticket --setup` on a member"


@dataclass(frozen=True, kw_only=True)
class Plan:
    config_text: str
    is_member: bool
    ticket: SignedTicket | None = None
    new_cluster: ClusterChoices | None = None
    """The settings of the cluster that is still to be created."""
    backup: Backup | None = None
    """The backup that is still to be restored."""
    cluster_secret: str = field(default="", repr=False)
    """The secret of that backup."""
    is_restore: bool = False
    """Whether this run restores a backup, or finishes the setup of a node that has been restored."""

    @property
    def is_first_node(self) -> bool:
        """Whether this run ends with a new cluster, which other machines have yet to join."""
        return self.new_cluster is not None or self.is_restore

    @property
    def is_repeated(self) -> bool:
        """Whether an earlier run has created or joined the cluster. Only that run prints secrets."""
        return self.is_member and not self.is_first_node


def parse_setup_ticket(text_untrusted: str) -> SignedTicket:
    if not text_untrusted.strip().startswith(SETUP_PREFIX):
        raise InputError(f'--join needs a ticket that starts with "{SETUP_PREFIX}": {_NEW_TICKET}')
    try:
        ticket = parse_ticket(text_untrusted)
    except TicketError as error:
        raise InputError(str(error)) from None
    assert isinstance(ticket, SignedTicket)
    return ticket


def make_plan(
    machine: Machine, questions: Questions, ticket: SignedTicket | None, backup_file: Path | None
) -> Plan:
    config = machine.config()
    text = read_text(machine.config_file)
    if has_settings(text) and not is_from_setup(text):
        alternative = f"To add another machine to its cluster, {_NEW_TICKET}"
        if backup_file is not None:
            alternative = "To keep it and restore only the data, use `aspen cluster restore`"
        raise AspenError(
            f"{machine.config_file} was written by hand, so nothing was changed. To set up this machine, "
            f"move that file away. {alternative}"
        )
    is_member = read_joined(machine.data_dir) is not None
    was_set_up = is_member and is_from_setup(text)
    if (config.ticket or config.auto_cluster) and not was_set_up:
        raise ConfigError(
            "this node joins a cluster by itself: to use this command instead, remove ticket and "
            f"auto_cluster from {machine.config_file} and {machine.environment_file}"
        )
    # If the data has been moved away since, an interrupted restore has left nothing to finish.
    restoring = read_text(machine.restoring_file) if existing_data(machine.data_dir) else ""
    if backup_file is not None:
        return _plan_restore(machine, config, questions, backup_file, restoring)
    if restoring and current_folder(machine.data_dir) is None:
        raise AspenError(
            "a restore was interrupted. To complete it, pass --restore again. To abandon it, "
            + how_to_start_over(machine)
        )
    if is_member and not config.cluster_secret:
        raise AspenError(
            f"{machine.data_dir} has a member's data, but the cluster secret is missing: restore "
            f"{machine.environment_file}, or move the data away"
        )
    pending = _read_pending(machine)
    creates_cluster = ticket is None and (pending is not None or not is_member)
    if ticket is not None:
        _check_ticket(machine, config, ticket, is_member=is_member)
    elif creates_cluster and pending is None and config.cluster_secret:
        raise AspenError(
            f"this machine has a cluster's secret, but isn't a member. To join that cluster, {_NEW_TICKET}, "
            "and pass the result to --join. If it is lost, pass a backup to --restore. To create a new one, "
            + how_to_start_over(machine)
        )
    to_join = None if ticket is None or is_member else ticket.ticket
    addresses, config_text = _plan_config(machine, config, questions, to_join)
    new_cluster = questions.cluster(pending) if creates_cluster else None
    if new_cluster is not None and new_cluster.acme:
        check_requirements(addresses.local)
    return Plan(
        config_text=config_text,
        is_member=is_member,
        ticket=ticket,
        new_cluster=new_cluster,
        is_restore=bool(restoring) and ticket is None,
    )


def _plan_restore(
    machine: Machine, config: ClusterBootstrapConfig, questions: Questions, file: Path, restoring: str
) -> Plan:
    """`restoring` is the digest of the backup that an interrupted run has begun to restore, if any."""
    backup = read_backup(file)
    is_restored = bool(restoring) and current_folder(machine.data_dir) is not None
    has_other_data = restoring != backup.digest if is_restored else not restoring
    if has_other_data and existing_data(machine.data_dir):
        raise AspenError(
            f"{machine.data_dir} has a node's data, so nothing was changed. To replace it with the backup, "
            + _how_to_set_aside(machine, "that data", f"{machine.data_dir}/*")
        )
    secret = find_secret(machine, questions, backup)
    addresses, config_text = _plan_config(machine, config, questions, None)
    if backup.shared_values.get(ACME_DOMAINS) and not is_restored:
        check_requirements(addresses.local)
    return Plan(
        cluster_secret=secret,
        config_text=config_text,
        is_member=is_restored,
        backup=None if is_restored else backup,
        is_restore=True,
    )


def how_to_start_over(machine: Machine) -> str:
    files = f"{machine.environment_file} {machine.data_dir}"
    return _how_to_set_aside(machine, "its secrets and data", files)


def _how_to_set_aside(machine: Machine, description: str, files: str) -> str:
    stop = "systemctl stop aspen && " if machine.has_service else ""
    return (
        f"set {description} aside, and run this command again:\n"
        f'  {stop}mv {files} "$(mktemp -d {machine.data_dir}-old.XXXX)"'
    )


def _read_pending(machine: Machine) -> ClusterChoices | None:
    text = read_text(machine.pending_file)
    try:
        return msgspec.json.decode(text, type=ClusterChoices) if text else None
    except DECODE_ERRORS as error:
        raise ConfigError(f"{machine.pending_file} is damaged ({error}): delete it") from None


def _check_ticket(
    machine: Machine, config: ClusterBootstrapConfig, ticket: SignedTicket, *, is_member: bool
) -> None:
    if not is_member:  # A member can finish its setup after the ticket has expired.
        try:
            ticket.check(verify, int(time.time()))
        except TicketError as error:
            raise AspenError(f"{error}\n  For a new ticket, {_NEW_TICKET}.") from None
    if config.cluster_secret and ticket.ticket.topic not in gossip_topics(config):
        raise AspenError(
            "this machine belongs to one cluster, but the ticket is for another cluster. To switch, "
            + how_to_start_over(machine)
        )


def _plan_config(
    machine: Machine, config: ClusterBootstrapConfig, questions: Questions, to_join: Ticket | None
) -> tuple[Addresses, str]:
    """Return the node's addresses, and the text that its configuration file should have."""
    text = read_text(machine.config_file)
    current = Addresses(split_entries(config.host), config.advertise_addr or "")
    earlier = current if is_from_setup(text) else None
    addresses = questions.addresses(earlier, to_join)
    if earlier is not None and text != render_config(earlier):
        if addresses != earlier:
            raise AspenError(f"{machine.config_file} has been edited, so change the addresses in that file")
        return addresses, text
    if to_join is not None and not can_reach(addresses.local[0], to_join):
        version = "IPv4" if ":" in addresses.local[0] else "IPv6"
        raise InputError(
            f"the cluster uses {version}, so {addresses.local[0]} can't reach it: "
            f"give an {version} address first in --address"
        )
    return addresses, render_config(addresses)
