"""Decides what `aspen setup` has left to do on a machine, or why it must refuse. This changes nothing."""

from __future__ import annotations

import time
from dataclasses import dataclass
from typing import Final

import msgspec

from aspen.base.files import DECODE_ERRORS
from aspen.cli.setup.files import Addresses, has_settings, is_from_setup, render_config
from aspen.cli.setup.machine import Machine, read_text
from aspen.cli.setup.questions import ClusterChoices, Questions, can_reach
from aspen.config import ClusterBootstrapConfig
from aspen.config.joined import read_joined
from aspen.config.listen_addresses import split_entries
from aspen.discovery.core.join import SETUP_PREFIX, SignedTicket, Ticket, parse_ticket
from aspen.errors import AspenError, ConfigError, InputError, TicketError
from aspen.identity import verify
from aspen.node.join import gossip_topics

_NEW_TICKET: Final = "run `aspen cluster ticket --setup` on a member"


@dataclass(frozen=True, kw_only=True)
class Plan:
    config_text: str
    is_member: bool
    ticket: SignedTicket | None
    new_cluster: ClusterChoices | None
    """The settings of the cluster that is still to be created."""

    @property
    def is_repeated(self) -> bool:
        """Whether an earlier run has created or joined the cluster. Only that run prints secrets."""
        return self.is_member and self.new_cluster is None


def parse_setup_ticket(text_untrusted: str) -> SignedTicket:
    if not text_untrusted.strip().startswith(SETUP_PREFIX):
        raise InputError(f'--join needs a ticket that starts with "{SETUP_PREFIX}": {_NEW_TICKET}')
    try:
        ticket = parse_ticket(text_untrusted)
    except TicketError as error:
        raise InputError(str(error)) from None
    assert isinstance(ticket, SignedTicket)
    return ticket


def make_plan(machine: Machine, questions: Questions, ticket: SignedTicket | None) -> Plan:
    config = machine.config()
    text = read_text(machine.config_file)
    if has_settings(text) and not is_from_setup(text):
        raise AspenError(
            f"{machine.config_file} was written by hand, so nothing was changed. To set up this machine, "
            f"move that file away. To add another machine to its cluster, {_NEW_TICKET}"
        )
    is_member = read_joined(machine.data_dir) is not None
    was_set_up = is_member and is_from_setup(text)
    if (config.ticket or config.auto_cluster) and not was_set_up:
        raise ConfigError(
            "this node joins a cluster by itself: to use this command instead, remove ticket and "
            f"auto_cluster from {machine.config_file} and {machine.environment_file}"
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
            f"and pass the result to --join. To create a new one, {how_to_start_over(machine)}"
        )
    to_join = None if ticket is None or is_member else ticket.ticket
    return Plan(
        config_text=_config_text(machine, config, questions, to_join),
        is_member=is_member,
        ticket=ticket,
        new_cluster=questions.cluster(pending) if creates_cluster else None,
    )


def how_to_start_over(machine: Machine) -> str:
    stop = "systemctl stop aspen && " if machine.has_service else ""
    files = f"{machine.environment_file} {machine.data_dir}"
    return (
        "set its secrets and data aside, and run this command again:\n"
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


def _config_text(
    machine: Machine, config: ClusterBootstrapConfig, questions: Questions, to_join: Ticket | None
) -> str:
    text = read_text(machine.config_file)
    current = Addresses(split_entries(config.host), config.advertise_addr or "")
    earlier = current if is_from_setup(text) else None
    addresses = questions.addresses(earlier, to_join)
    if earlier is not None and text != render_config(earlier):
        if addresses != earlier:
            raise AspenError(f"{machine.config_file} has been edited, so change the addresses in that file")
        return text
    if to_join is not None and not can_reach(addresses.local[0], to_join):
        version = "IPv4" if ":" in addresses.local[0] else "IPv6"
        raise InputError(
            f"the cluster uses {version}, so {addresses.local[0]} can't reach it: "
            f"give an {version} address first in --address"
        )
    return render_config(addresses)
