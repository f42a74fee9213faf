"""Gets what `aspen setup` can't know: from a flag, from the terminal, or else from its own proposal."""

from __future__ import annotations

import re
import socket
from collections.abc import Callable
from dataclasses import dataclass
from ipaddress import ip_address
from typing import Final

import msgspec
import typer

from aspen.cli.public_names import is_public_name
from aspen.cli.setup.files import Addresses
from aspen.config import is_address
from aspen.config.sections import DnsServerConfig
from aspen.errors import InputError
from aspen.peers.discovery.core.join import Ticket
from aspen.peers.local_addresses import is_local_address, machine_address, own_addresses

_NO_ADDRESS: Final = "none"
_LABEL: Final = re.compile(r"[a-z0-9_-]{1,63}")
_ORIGIN_CHARS: Final = 200  # This leaves room for a key of 52 characters below it.


class ClusterChoices(msgspec.Struct, frozen=True):
    origin: str
    open_publishing: bool
    acme: bool = False


@dataclass(frozen=True, kw_only=True)
class Questions:
    """The command's flags. Each is None unless it was given."""

    address: str | None = None
    public_address: str | None = None
    origin: str | None = None
    acme: bool | None = None
    open_publishing: bool | None = None
    is_interactive: bool = False

    @property
    def has_cluster_flags(self) -> bool:
        return (self.origin, self.acme, self.open_publishing) != (None, None, None)

    def addresses(self, earlier: Addresses | None, ticket: Ticket | None) -> Addresses:
        """Return this machine's addresses. Those of an `earlier` run stand, unless a flag changes them."""
        if self.address is not None:
            local = _parse_local(self.address)
        elif earlier is not None:
            local = earlier.local
        else:
            local = self._ask("This machine's address", _propose_address(ticket), _parse_local)

        if self.public_address is not None:
            public = _parse_public(self.public_address)
        elif earlier is not None:
            public = earlier.public
        elif ":" in local[0] or ip_address(local[0]).is_global:
            public = ""
        else:
            public = self._ask("Its public address, if it is behind NAT", _NO_ADDRESS, _parse_public)
        return Addresses(local, "" if public in local else public)

    def cluster(self, earlier: ClusterChoices | None) -> ClusterChoices:
        if self.origin is not None:
            origin = parse_origin(self.origin)
        elif earlier is not None:
            origin = earlier.origin
        else:
            question = "The origin, a domain for services and pkarr records"
            origin = self._ask(question, _propose_origin(), _parse_acme_origin if self.acme else parse_origin)

        if self.acme is not None:
            acme = self.acme
        elif earlier is not None:
            acme = earlier.acme
        else:
            question = f"Serve https://{origin} with a certificate from Let's Encrypt, and accept its terms?"
            acme = self.is_interactive and is_public_name(origin) and typer.confirm(question, err=True)
        if acme:
            _parse_acme_origin(origin)

        if self.open_publishing is not None:
            is_open = self.open_publishing
        elif earlier is not None:
            is_open = earlier.open_publishing
        else:
            question = f"May anybody publish pkarr records under {origin}?"
            is_open = self.is_interactive and typer.confirm(question, err=True)
        return ClusterChoices(origin, is_open, acme)

    def cluster_secret(self) -> str:
        if not self.is_interactive:
            return ""
        return str(typer.prompt("The backup's cluster secret", hide_input=True, err=True)).strip()

    def _ask[T](self, question: str, proposal: str, parse: Callable[[str], T]) -> T:
        while self.is_interactive:
            try:
                return parse(typer.prompt(question, default=proposal, err=True).strip())
            except InputError as error:
                typer.echo(f"  {error}", err=True)
        return parse(proposal)


def can_reach(host: str, ticket: Ticket) -> bool:
    """Return False if the ticket has only addresses of the other IP version."""
    theirs = [other for node in ticket.nodes for other, _port in node.addresses]
    return any(not is_address(other) or (":" in other) == (":" in host) for other in theirs)


def _propose_address(ticket: Ticket | None) -> str:
    return machine_address(lambda host: ticket is None or can_reach(host, ticket))


def _propose_origin() -> str:
    _host, _, domain = socket.getfqdn().partition(".")
    return f"aspen.{domain}" if "." in domain else DnsServerConfig().all_origins[0]


def _parse_address(text: str) -> str:
    try:
        address = ip_address(text.strip().strip("[]"))
    except ValueError:
        raise InputError(f"{text!r} is not an IP address such as 192.0.2.1 or 2001:db8::1") from None
    if address.is_unspecified or address.is_multicast or address.is_link_local:
        raise InputError(f"other machines can't connect to {address}: choose an address from `ip address`")
    return str(address)


def _parse_local(text: str) -> tuple[str, ...]:
    hosts = tuple(dict.fromkeys(map(_parse_address, text.split(","))))
    for host in hosts:
        if not is_local_address(host):
            raise InputError(
                f"{host} is not among this machine's addresses ({', '.join(own_addresses()) or 'none'}). "
                "If a NAT forwards it here, give it as the public address (--public-address)"
            )
    return hosts


def _parse_public(text: str) -> str:
    return "" if text in ("", _NO_ADDRESS) else _parse_address(text)


def parse_origin(text: str) -> str:
    origin = text.lower().removesuffix(".")
    has_valid_labels = all(map(_LABEL.fullmatch, origin.split(".")))
    if not has_valid_labels or is_address(origin) or len(origin) > _ORIGIN_CHARS:
        raise InputError(f"the origin must be a domain name such as aspen.example.com, not {text!r}")
    return origin


def _parse_acme_origin(text: str) -> str:
    origin = parse_origin(text)
    if not is_public_name(origin):
        raise InputError(
            f"no public CA issues certificates for {origin}: with --acme, the --origin must be a host name "
            "in a domain that you have registered, such as dns.example.com"
        )
    return origin
