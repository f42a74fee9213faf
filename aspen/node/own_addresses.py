"""Updates this member's addresses in the membership after the member has moved.

The membership may list an address that the node doesn't listen on for two reasons. The node may have moved,
or an operator may have entered a host name or the public address of a NAT, which must stay. To tell these
cases apart, the node keeps a file with the listed addresses at which it has listened. It replaces only those.

A node with `advertise_addr` counts as listening at exactly those addresses, and adds any that aren't listed.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from ipaddress import ip_address
from typing import Final

import msgspec
import structlog

from aspen.base import limits
from aspen.base.files import read_bounded, replace_file
from aspen.config import format_address, is_address
from aspen.errors import ControlPlaneError
from aspen.identity import Address
from aspen.node.base import NodeBase
from aspen.node.peer_addresses import published_addresses
from aspen.peers.local_addresses import has_default_route, is_local_address

log = structlog.get_logger("aspen.node")

# Maximum size of the file in which a member records those addresses.
_OWN_ADDRESSES_FILE_BYTES: Final = 16_384

OWN_ADDRESSES_FILE: Final = "own-addresses.json"


class OwnAddresses:
    """A background task that keeps this member's entry in the membership up to date."""

    def __init__(self, node: NodeBase) -> None:
        self._node = node
        self._file = node.config.data_path / OWN_ADDRESSES_FILE
        self._recorded: tuple[Address, ...] = ()
        """The listed addresses at which this node was listening when it last checked."""
        self._wake = asyncio.Event()

    def check_soon(self) -> None:
        self._wake.set()

    async def run_forever(self) -> None:
        self._recorded = self._read_file()
        while True:
            self._wake.clear()
            try:
                await self._check()
            except (ControlPlaneError, OSError) as error:
                log.info("member_address_update_postponed", reason=str(error))
            with suppress(TimeoutError):
                async with asyncio.timeout(limits.OWN_ADDRESS_CHECK_MS / 1_000):
                    await self._wake.wait()

    def _read_file(self) -> tuple[Address, ...]:
        try:
            content = read_bounded(self._file, _OWN_ADDRESSES_FILE_BYTES)
            return msgspec.json.decode(content, type=tuple[Address, ...])
        except FileNotFoundError:
            return ()
        except (OSError, ValueError, msgspec.DecodeError) as error:
            log.warning("own_addresses_unreadable", file=str(self._file), reason=str(error))
            return ()

    async def _check(self) -> None:
        node = self._node
        member = node.consensus.roster.by_endpoint(node.identity.endpoint_id)
        if member is None or node.consensus.removed:
            return
        if self._is_outdated(member.addresses):
            if self._advertised or self._is_network_up():
                await node.control.update_addresses(member.node_id, self._replace_lost)
                log.info("member_address_updated", former=[*map(format_address, member.addresses)])
            return  # The change of the membership triggers the next check.
        own = tuple(filter(self._listens_at, member.addresses))
        if own != self._recorded:
            await asyncio.to_thread(replace_file, self._file, msgspec.json.encode(own))
            self._recorded = own

    @property
    def _advertised(self) -> tuple[Address, ...]:
        return self._node.config.advertised_addresses(self._node.quic_address[1])

    def _is_outdated(self, listed: tuple[Address, ...]) -> bool:
        return any(map(self._is_lost, listed)) or not set(self._advertised).issubset(listed)

    def _replace_lost(self, listed: tuple[Address, ...]) -> tuple[Address, ...]:
        if not self._is_outdated(listed):
            return listed
        kept = [address for address in listed if not self._is_lost(address)]
        addresses = dict.fromkeys((*published_addresses(self._node.config, self._node.quic_address), *kept))
        return tuple(addresses)[: limits.ADDRESSES_PER_PEER]

    def _is_network_up(self) -> bool:
        """Return False if the node's current addresses may be only what is left while its network is down.

        In a larger cluster, the change needs a quorum, which proves that the network is up.
        """
        is_alone = len(self._node.consensus.roster.conf_state.voters) == 1
        return not (is_alone and self._binds_all_addresses) or has_default_route()

    @property
    def _binds_all_addresses(self) -> bool:
        bound_host, _port = self._node.quic_address
        return ip_address(bound_host).is_unspecified

    def _is_lost(self, address: Address) -> bool:
        return address in self._recorded and not self._listens_at(address)

    def _listens_at(self, address: Address) -> bool:
        if self._advertised:
            return address in self._advertised
        host, port = address
        bound_host, bound_port = self._node.quic_address
        # With `quic_port = 0`, the port is different after every restart, which doesn't count as a move.
        if not is_address(host) or (self._node.config.quic_port and port != bound_port):
            return False
        if self._binds_all_addresses:
            return is_local_address(host)
        return ip_address(host) == ip_address(bound_host)
