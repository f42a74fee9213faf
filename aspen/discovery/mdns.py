"""Multicast DNS (RFC 6762, RFC 6763): finds the nodes on the same link (shell).

Each node announces a service `_aspen._udp.local`, named by its endpoint id, and browses for others. Its TXT
record has a tag of the cluster: a hash of the gossip topic, which is derived from the cluster secret. The tag
separates clusters on one network. It reveals nothing of a secret that can't be guessed. Found addresses go
into the address book.

A link may carry nothing at first, because a switch is booting or a firewall is still closed. So a node keeps
querying (§5.2), as often as it asks its other sources of addresses, and it announces itself and queries again
when a link gets its carrier (§8).
"""

from __future__ import annotations

import asyncio
import fcntl
import hashlib
import os
import socket
import struct
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Final

import structlog
from zeroconf import DNSQuestionType, IPVersion, ServiceStateChange, Zeroconf
from zeroconf.asyncio import AsyncServiceBrowser, AsyncServiceInfo, AsyncZeroconf

from aspen.base.tasks import Tasks, running
from aspen.base.z32 import decode_key, encode_key
from aspen.discovery.lookups import keep_looking
from aspen.errors import IdentityError
from aspen.identity import Address
from aspen.limits import (
    MDNS_LINKS,
    MDNS_LOOKUP_MS,
    MDNS_LOOKUPS,
    MDNS_QUERY_MS,
    MDNS_REFRESH_MS,
    MDNS_RETRY_MS,
    MDNS_STARTUP_MS,
)
from aspen.net.address_book import AddressBook
from aspen.net.local_addresses import link_addresses

log = structlog.get_logger("aspen.mdns")

SERVICE: Final = "_aspen._udp.local."
SOURCE: Final = "mdns"
_LABEL_CHARS: Final = 52  # an endpoint id is one label
_TAG_BYTES: Final = 8
_SIOCGIFFLAGS: Final = 0x8913  # netdevice(7)
_IFF_RUNNING: Final = 0x40
_IFREQ: Final = struct.Struct("16sH22x")
"""The name of an interface, and its flags."""


def cluster_tag(topic: bytes) -> str:
    """Identifies a cluster on the link: 16 hexadecimal digits."""
    return hashlib.blake2b(topic, digest_size=_TAG_BYTES, person=b"aspen mdns").hexdigest()


@dataclass(eq=False)
class Mdns:
    _endpoint_id: bytes
    _topics: Callable[[], Sequence[bytes]]
    """The cluster's; the first is announced."""
    _address_book: AddressBook
    _own_address: Callable[[], Address]
    """The address that QUIC is bound to."""
    _is_anybody_missing: Callable[[], bool] = lambda: True
    """Whether to query often. The default suits a node that has no cluster yet."""

    def __post_init__(self) -> None:
        self._name = f"{encode_key(self._endpoint_id)}.{SERVICE}"
        self._tasks = Tasks()
        self._lookups: set[tuple[Zeroconf, str]] = set()

    def _links(self) -> dict[str, list[str]]:
        return dict(islice(link_addresses(self._own_address()[0]).items(), MDNS_LINKS))

    async def run(self) -> None:
        """Take part on each link, and anew when the machine's addresses change."""
        while True:
            links, tasks = self._links(), Tasks()
            try:
                for interface, addresses in links.items():
                    tasks.start(self._keep_taking_part(interface, addresses))
                while links == self._links():  # noqa: ASYNC110  the system tells nobody of changes
                    await asyncio.sleep(MDNS_REFRESH_MS / 1000)
            finally:
                await tasks.stop()
                await self._tasks.stop()  # the look-ups on these links
                self._lookups.clear()

    async def _keep_taking_part(self, interface: str, addresses: list[str]) -> None:
        while True:
            try:
                await self._take_part(interface, addresses)
            except OSError as error:
                log.warning("no multicast DNS here; trying again", address=addresses[0], reason=str(error))
            except Exception:
                log.exception("multicast DNS failed; trying again")
            await asyncio.sleep(MDNS_RETRY_MS / 1000)

    async def _take_part(self, interface: str, addresses: list[str]) -> None:
        """Announce this node's addresses on their link, and browse there (RFC 6762 §6.2)."""
        async with AsyncZeroconf(interfaces=addresses[:1], ip_version=IPVersion.V4Only) as zeroconf:
            await zeroconf.zeroconf.async_wait_for_start()
            _hear_one_link(zeroconf.zeroconf, interface)
            async with AsyncServiceBrowser(zeroconf.zeroconf, SERVICE, handlers=[self._heard]):
                stop_querying = running(self._keep_querying(zeroconf.zeroconf), "mDNS queries")
                try:
                    await self._keep_announcing(zeroconf, interface, addresses)
                finally:
                    await stop_querying()

    async def _keep_querying(self, zeroconf: Zeroconf) -> None:
        """A browser queries four times at its start, and then only to refresh what it has found."""
        await asyncio.sleep(MDNS_STARTUP_MS / 1000)
        await keep_looking({SOURCE: partial(self._query, zeroconf)}, self._is_anybody_missing, lambda: None)

    async def _query(self, zeroconf: Zeroconf) -> bool:
        """Send one query, by starting another browser. This is a `Look`, whose answers arrive later.

        The browser also reports the services in the cache, so lookups that failed earlier are repeated.
        """
        multicast = DNSQuestionType.QM  # a unicast answer reaches only one of the nodes on a machine
        async with AsyncServiceBrowser(zeroconf, SERVICE, handlers=[self._heard], question_type=multicast):
            await asyncio.sleep(MDNS_QUERY_MS / 1000)
        return False

    async def _keep_announcing(self, zeroconf: AsyncZeroconf, interface: str, addresses: list[str]) -> None:
        announced = None
        had_carrier = True
        while True:
            has_carrier = _has_carrier(interface)
            link_came_up = has_carrier and not had_carrier
            had_carrier = has_carrier
            said = self._own_address()[1], cluster_tag(self._topics()[0])
            if said != announced or link_came_up:
                info = AsyncServiceInfo(
                    SERVICE,
                    self._name,
                    port=said[0],
                    parsed_addresses=addresses,
                    properties={"v": "1", "cluster": said[1]},
                    server=f"{encode_key(self._endpoint_id)}.local.",
                )
                if announced is None:
                    # The name is a key, so nobody else has it: two interfaces of this node may share a link.
                    await zeroconf.async_register_service(info, cooperating_responders=True)
                else:
                    await zeroconf.async_update_service(info)
                announced = said
            if link_came_up:
                await self._query(zeroconf.zeroconf)
            await asyncio.sleep(MDNS_REFRESH_MS / 1000)

    def _heard(
        self, zeroconf: Zeroconf, service_type: str, name: str, state_change: ServiceStateChange
    ) -> None:
        """A service has appeared or changed."""
        wanted = state_change is not ServiceStateChange.Removed and (zeroconf, name) not in self._lookups
        if wanted and name != self._name and len(self._lookups) < MDNS_LOOKUPS:
            self._lookups.add((zeroconf, name))
            self._tasks.start(self._look_up(zeroconf, service_type, name))

    async def _look_up(self, zeroconf: Zeroconf, service_type: str, name: str) -> None:
        try:
            endpoint_id = decode_key(name[:_LABEL_CHARS])
            info = AsyncServiceInfo(service_type, name)
            if not await info.async_request(zeroconf, MDNS_LOOKUP_MS):
                return
            tags = {cluster_tag(topic).encode() for topic in self._topics()}
            if info.properties.get(b"cluster") not in tags or not info.port:
                return
            for host in info.parsed_scoped_addresses(IPVersion.V4Only):
                self._address_book.add(endpoint_id, (host, info.port), SOURCE)
        except IdentityError:
            log.debug("not a node of ours", name=name)
        finally:
            self._lookups.discard((zeroconf, name))


def _has_carrier(interface: str) -> bool:
    """Whether an interface is up and connected. True where the system doesn't tell."""
    if sys.platform != "linux" or not interface:
        return True
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        try:
            reply = fcntl.ioctl(sock, _SIOCGIFFLAGS, _IFREQ.pack(interface.encode(), 0))
        except OSError:  # the interface is gone
            return False
    _, flags = _IFREQ.unpack(reply)
    return bool(flags & _IFF_RUNNING)


def _hear_one_link(zeroconf: Zeroconf, interface: str) -> None:
    """Linux gives a socket the multicast of all links on which any program listens. Answers to questions from
    other links would have addresses that aren't valid there. Call this before there is anything to answer: it
    drops what has arrived."""
    if sys.platform != "linux" or not interface:
        return
    for reader in zeroconf.engine.readers:
        if reader.sock_name[0] == "0.0.0.0":  # noqa: S104  the socket for multicast
            with socket.socket(fileno=os.dup(reader.fileno)) as same:
                with suppress(PermissionError):  # before Linux 5.7, this needs a capability
                    same.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, interface.encode())
                with suppress(BlockingIOError):
                    while True:
                        same.recv(1, socket.MSG_DONTWAIT)
