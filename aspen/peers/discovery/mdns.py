"""Discovers nodes on the local network with multicast DNS (RFC 6762, RFC 6763).

Each node announces an `_aspen._udp.local` service named after its endpoint ID, browses for other nodes and
adds their addresses to the address book. The service's TXT record contains a cluster tag, which keeps
clusters on the same network apart. The tag is a hash of the gossip topic, which is in turn derived from the
cluster secret. It reveals nothing about the secret unless the secret is guessable.

A network link may drop all traffic at first, for example while a switch boots or a firewall is still closed.
A node therefore keeps querying (RFC 6762 §5.2), on the schedule of `aspen.peers.discovery.lookups`. Whenever
a link comes up, the node also announces itself and queries again (RFC 6762 §8).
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

from aspen.base.internal_errors import log_internal_error
from aspen.base.tasks import Tasks, start_task
from aspen.base.z32 import decode_key, encode_key
from aspen.errors import IdentityError
from aspen.identity import Address
from aspen.peers.address_book import AddressBook
from aspen.peers.discovery.lookups import poll_sources
from aspen.peers.local_addresses import link_addresses

log = structlog.get_logger("aspen.mdns")

# A node announces itself on at most this many network links.
_MDNS_LINKS: Final = 16
# At most this many services are resolved concurrently, each with this timeout.
_MDNS_LOOKUPS: Final = 64
_MDNS_LOOKUP_MS: Final = 3_000
# Aspen waits this long for zeroconf to send a query, because zeroconf delays each query by up to 120 ms.
_MDNS_QUERY_MS: Final = 500
# After multicast DNS fails on a link, it is retried after this delay.
_MDNS_RETRY_MS: Final = 30_000

# A node checks its own addresses for changes at this interval.
MDNS_REFRESH_MS: Final = 5_000

# The zeroconf library sends four queries by itself during this startup period. Aspen's own queries start
# when the period ends.
MDNS_STARTUP_MS: Final = 15_000


SERVICE: Final = "_aspen._udp.local."
SOURCE: Final = "mdns"
_LABEL_CHARS: Final = 52  # The endpoint ID is the first label of the service name.
_TAG_BYTES: Final = 8
_SIOCGIFFLAGS: Final = 0x8913  # netdevice(7)
_IFF_RUNNING: Final = 0x40
_IFREQ: Final = struct.Struct("16sH22x")
"""The layout of `struct ifreq`: an interface's name and its flags."""


def cluster_tag(topic: bytes) -> str:
    """Return the 16 hexadecimal digits that identify a cluster on the local network."""
    return hashlib.blake2b(topic, digest_size=_TAG_BYTES, person=b"aspen mdns").hexdigest()


@dataclass(eq=False)
class Mdns:
    """Announces this node and browses for others on every network link."""

    _endpoint_id: bytes
    _topics: Callable[[], Sequence[bytes]]
    """Returns the cluster's gossip topics. Only the first is announced."""
    _address_book: AddressBook
    _own_address: Callable[[], Address]
    """Returns the address that the QUIC endpoint is bound to."""
    _has_missing_nodes: Callable[[], bool] = lambda: True
    """Returns True if queries should be frequent. The default suits a node that has no cluster yet."""
    _on_other_secret: Callable[[Address], None] = lambda _: None
    """Called with the address of each node that has a different cluster tag."""

    def __post_init__(self) -> None:
        self._name = f"{encode_key(self._endpoint_id)}.{SERVICE}"
        self._tasks = Tasks()
        self._pending_lookups: set[tuple[Zeroconf, str]] = set()

    def _links(self) -> dict[str, list[str]]:
        """Return this node's addresses for each network interface, up to `_MDNS_LINKS` interfaces."""
        host, _ = self._own_address()
        return dict(islice(link_addresses(host).items(), _MDNS_LINKS))

    async def run(self) -> None:
        """Run multicast DNS on each link, and restart it whenever the machine's addresses change."""
        while True:
            links = self._links()
            if not links:
                log.info("mdns_needs_ipv4", hint="list the other nodes in iroh.bootstrap_nodes")
            tasks = Tasks()
            try:
                for interface, addresses in links.items():
                    tasks.start(self._run_link_with_retry(interface, addresses))
                while links == self._links():  # noqa: ASYNC110  there is no change notification to wait for
                    await asyncio.sleep(MDNS_REFRESH_MS / 1000)
            finally:
                await tasks.stop()
                await self._tasks.stop()  # Cancel the pending lookups on these links.
                self._pending_lookups.clear()

    async def _run_link_with_retry(self, interface: str, addresses: list[str]) -> None:
        while True:
            try:
                await self._run_link(interface, addresses)
            except OSError as error:
                log.warning("mdns_unavailable", address=addresses[0], reason=str(error), hint="will retry")
            except Exception:
                log_internal_error(log, "mdns_failed", hint="will retry")
            await asyncio.sleep(_MDNS_RETRY_MS / 1000)

    async def _run_link(self, interface: str, addresses: list[str]) -> None:
        """Announce this node's addresses on the link where they are valid (RFC 6762 §6.2), and browse it."""
        async with AsyncZeroconf(interfaces=addresses[:1], ip_version=IPVersion.V4Only) as zeroconf:
            await zeroconf.zeroconf.async_wait_for_start()
            _bind_to_interface(zeroconf.zeroconf, interface)
            async with AsyncServiceBrowser(zeroconf.zeroconf, SERVICE, handlers=[self._on_service_change]):
                stop_querying = start_task(self._keep_querying(zeroconf.zeroconf), "mDNS queries")
                try:
                    await self._keep_announcing(zeroconf, interface, addresses)
                finally:
                    await stop_querying()

    async def _keep_querying(self, zeroconf: Zeroconf) -> None:
        """Query periodically.

        zeroconf's browser sends only four initial queries. After that, it only refreshes cached records.
        """
        await asyncio.sleep(MDNS_STARTUP_MS / 1000)
        sources = {SOURCE: partial(self._query, zeroconf)}
        await poll_sources(sources, self._has_missing_nodes, on_new_address=lambda: None)

    async def _query(self, zeroconf: Zeroconf) -> bool:
        """Send one query by starting a temporary browser.

        The browser also reports the services in the cache, so lookups that failed earlier are repeated. The
        result tells `poll_sources` whether an address was found. It is always False, because responses are
        handled asynchronously.
        """
        multicast = DNSQuestionType.QM  # A unicast response would reach only one of the nodes on a machine.
        async with AsyncServiceBrowser(
            zeroconf, SERVICE, handlers=[self._on_service_change], question_type=multicast
        ):
            await asyncio.sleep(_MDNS_QUERY_MS / 1000)
        return False

    async def _keep_announcing(self, zeroconf: AsyncZeroconf, interface: str, addresses: list[str]) -> None:
        announced = None
        had_carrier = True
        while True:
            has_carrier = _has_carrier(interface)
            link_came_up = has_carrier and not had_carrier
            had_carrier = has_carrier
            _, port = self._own_address()
            tag = cluster_tag(self._topics()[0])
            if (port, tag) != announced or link_came_up:
                info = AsyncServiceInfo(
                    SERVICE,
                    self._name,
                    port=port,
                    parsed_addresses=addresses,
                    properties={"v": "1", "cluster": tag},
                    server=f"{encode_key(self._endpoint_id)}.local.",
                )
                if announced is None:
                    # Skip conflict detection. The service name is this node's public key, so the only
                    # possible conflict is with this node itself, if it has two interfaces on one link.
                    await zeroconf.async_register_service(info, cooperating_responders=True)
                else:
                    await zeroconf.async_update_service(info)
                announced = (port, tag)
            if link_came_up:
                await self._query(zeroconf.zeroconf)
            await asyncio.sleep(MDNS_REFRESH_MS / 1000)

    def _on_service_change(
        self, zeroconf: Zeroconf, service_type: str, name: str, state_change: ServiceStateChange
    ) -> None:
        """Resolve a service that has appeared or changed."""
        needs_lookup = (
            state_change is not ServiceStateChange.Removed and (zeroconf, name) not in self._pending_lookups
        )
        if needs_lookup and name != self._name and len(self._pending_lookups) < _MDNS_LOOKUPS:
            self._pending_lookups.add((zeroconf, name))
            self._tasks.start(self._resolve_service(zeroconf, service_type, name))

    async def _resolve_service(self, zeroconf: Zeroconf, service_type: str, name: str) -> None:
        try:
            endpoint_id = decode_key(name[:_LABEL_CHARS])
            info = AsyncServiceInfo(service_type, name)
            if not await info.async_request(zeroconf, _MDNS_LOOKUP_MS) or not info.port:
                return
            tags = {cluster_tag(topic).encode() for topic in self._topics()}
            for host in info.parsed_scoped_addresses(IPVersion.V4Only):
                if info.properties.get(b"cluster") in tags:
                    self._address_book.add(endpoint_id, (host, info.port), SOURCE)
                else:
                    self._on_other_secret((host, info.port))
        except IdentityError:
            log.debug("mdns_service_ignored", name=name, reason="the name is not an endpoint ID")
        finally:
            self._pending_lookups.discard((zeroconf, name))


def _has_carrier(interface: str) -> bool:
    """Return True if an interface is up and connected, or if its state cannot be determined."""
    if sys.platform != "linux" or not interface:
        return True
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        try:
            reply = fcntl.ioctl(sock, _SIOCGIFFLAGS, _IFREQ.pack(interface.encode(), 0))
        except OSError:  # The interface no longer exists.
            return False
    _, flags = _IFREQ.unpack(reply)
    return bool(flags & _IFF_RUNNING)


def _bind_to_interface(zeroconf: Zeroconf, interface: str) -> None:
    """Restrict zeroconf's multicast socket to one interface.

    Linux delivers multicast from every link on which any program has joined the group. Without the
    restriction, this node would answer queries from other links with addresses that are not valid there.

    This function discards all datagrams received so far, so call it before registering a service.
    """
    if sys.platform != "linux" or not interface:
        return
    for reader in zeroconf.engine.readers:
        if reader.sock_name[0] == "0.0.0.0":  # noqa: S104  this identifies the multicast socket
            with socket.socket(fileno=os.dup(reader.fileno)) as sock:
                with suppress(PermissionError):  # Before Linux 5.7, this requires a capability.
                    sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, interface.encode())
                with suppress(BlockingIOError):
                    while True:
                        sock.recv(1, socket.MSG_DONTWAIT)
