"""The sources that a node polls for its peers' addresses (DNS and bootstrap hosts), and the address cache.

`poll_sources` polls each source in a separate task, so an unresponsive source does not delay the others.
While this node is not connected to all the nodes it expects, the polling interval starts at one second and
doubles up to `LOOKUP_MAX_MS`. Once all are connected, the interval is `LOOKUP_REFRESH_MS`. The results are
added to the address book.
"""

from __future__ import annotations

import asyncio
import os
import random
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
import structlog

from aspen.base import limits
from aspen.base.dial_outcomes import Outcome
from aspen.base.files import DECODE_ERRORS
from aspen.base.internal_errors import log_internal_error
from aspen.base.z32 import decode_key, encode_key
from aspen.dns.client import REFUSED, DnsClient
from aspen.dns.wire.message import CLASS_IN, SRV, TXT, WireRecord, read_records
from aspen.dns.wire.name import ROOT, name_from_text, name_to_text, read_name
from aspen.errors import IdentityError, NetworkError
from aspen.identity import Address
from aspen.peers.discovery.core.gossip import Addresses, Peer
from aspen.peers.endpoint import Endpoint
from aspen.pkarr.client import DnsSource
from aspen.pkarr.core.records import parse_address, txt_strings
from aspen.transport.quic import udp

# At most this many nodes are used from one response.
_LOOKUP_NODES: Final = 64
# The maximum size of the file that caches the members' last known addresses.
_ADDRESS_CACHE_BYTES: Final = 1_048_576

SERVICE: Final = "_aspen._udp"
_SRV_FIXED_BYTES: Final = 6  # priority, weight, port
_SRV_PORT_OFFSET: Final = 4
_ORIGIN_HINT: Final = "check that iroh.dns_discovery_origin matches the DNS server's origin"

# While a node is missing, the polling interval doubles from the minimum to the maximum.
LOOKUP_MIN_MS: Final = 1_000
LOOKUP_MAX_MS: Final = 15_000

# A bootstrap host's name is reported as unresolved if the resolver is silent for this long.
LOOKUP_OVERDUE_MS: Final = 4_000


def read_nodes(message: bytes) -> list[Peer]:
    """Return the nodes listed in the TXT answers of a valid DNS message."""
    nodes = []
    for record in _answers(message, TXT):
        endpoint_id = None
        addresses = []
        for text in txt_strings(message, record):
            name, _, value = text.decode("utf-8", "replace").partition("=")
            if name == "id":
                try:
                    endpoint_id = decode_key(value)
                except IdentityError:
                    break
            elif name == "addr" and (address := parse_address(value)) is not None:
                addresses.append(address)
        if endpoint_id is not None and addresses:
            nodes.append(Peer(endpoint_id, tuple(addresses[: limits.ADDRESSES_PER_PEER])))
    return nodes[:_LOOKUP_NODES]


def read_hosts(message: bytes) -> list[Address]:
    """Return the hosts and ports in the SRV answers of a valid DNS message."""
    hosts = []
    for record in _answers(message, SRV):
        port_offset = record.rdata_start + _SRV_PORT_OFFSET
        port = int.from_bytes(message[port_offset : port_offset + 2], "big")
        target, _ = read_name(message, record.rdata_start + _SRV_FIXED_BYTES)
        if target != ROOT and port:  # A target of "." means that the service is unavailable (RFC 2782).
            hosts.append((name_to_text(target).rstrip("."), port))
    return hosts[:_LOOKUP_NODES]


def _answers(message: bytes, rrtype: int) -> Iterator[WireRecord]:
    return (
        record for record in read_records(message) if record.rrtype == rrtype and record.rrclass == CLASS_IN
    )


log = structlog.get_logger("aspen.discovery")

FILE: Final = "addresses.json"
SOURCE: Final = "remembered"
"""The source name under which cached addresses appear in the address book."""

AddressesByNode = dict[bytes, tuple[Address, ...]]

_DECODER: Final = msgspec.json.Decoder(dict[str, Addresses])


class AddressCache:
    """A file that caches the addresses at which members were last reached."""

    def __init__(self, data_dir: Path) -> None:
        self._file = data_dir / FILE
        self._written: AddressesByNode = {}

    def read(self) -> AddressesByNode:
        """Return the cached addresses, or an empty mapping if the file is missing or corrupt."""
        try:
            with open(self._file, "rb") as file:
                stored = _DECODER.decode(file.read(_ADDRESS_CACHE_BYTES))
            self._written = {decode_key(key): addresses for key, addresses in stored.items()}
        except FileNotFoundError:
            pass
        except (OSError, IdentityError, *DECODE_ERRORS) as error:
            log.warning("address_cache_read_failed", reason=str(error))
        return dict(self._written)

    def write(self, nodes: Iterable[tuple[bytes, tuple[Address, ...]]]) -> None:
        """Rewrite the file if anything has changed. A node without addresses keeps its cached addresses."""
        current = {}
        for key, addresses in nodes:
            if cached := addresses or self._written.get(key, ()):
                current[key] = cached
        if current == self._written:
            return
        text = msgspec.json.encode({encode_key(key): addresses for key, addresses in current.items()})
        temporary = self._file.with_suffix(".new")
        try:
            temporary.write_bytes(text)
            os.replace(temporary, self._file)
        except OSError as error:
            log.warning("address_cache_write_failed", reason=str(error))
        else:
            self._written = current


_MISSING_CHECK_S: Final = 0.5
"""How often to check for missing nodes during the long wait between two polls."""

PollSource = Callable[[], Awaitable[bool]]
"""Polls a source once, and returns True if it found a new address. Raises `NetworkError`."""
AddAddress = Callable[[bytes, Address, str], bool]
"""Adds an endpoint's address and its source to the address book, and returns True if the address is new."""


async def poll_sources(
    sources: Mapping[str, PollSource],
    has_missing_nodes: Callable[[], bool],
    on_new_address: Callable[[], None],
) -> None:
    """Poll all sources forever, and more often while `has_missing_nodes` returns True."""
    async with asyncio.TaskGroup() as tasks:
        for name, poll in sources.items():
            tasks.create_task(_poll_source(name, poll, has_missing_nodes, on_new_address))


async def _poll_source(
    name: str, poll: PollSource, has_missing_nodes: Callable[[], bool], on_new_address: Callable[[], None]
) -> None:
    backoff_ms = LOOKUP_MIN_MS
    is_failing = False
    while True:
        try:
            async with asyncio.timeout(limits.LOOKUP_MS / 1_000):
                is_new = await poll()
            if is_failing:
                log.info("address_source_recovered", source=name)
            is_failing = False
            if is_new:
                on_new_address()
        except (NetworkError, TimeoutError) as error:
            if not is_failing:  # Log only once per outage.
                log.warning("address_source_unreachable", source=name, reason=str(error) or "no response")
            is_failing = True
        except Exception:
            log_internal_error(log, "address_source_failed", source=name)
        if has_missing_nodes():
            await asyncio.sleep(backoff_ms * random.uniform(0.75, 1.25) / 1_000)  # noqa: S311  only jitter
            backoff_ms = min(2 * backoff_ms, LOOKUP_MAX_MS)
            continue
        backoff_ms = LOOKUP_MIN_MS
        waited_s = 0.0
        while waited_s < limits.LOOKUP_REFRESH_MS / 1_000 and not has_missing_nodes():
            await asyncio.sleep(_MISSING_CHECK_S)
            waited_s += _MISSING_CHECK_S


@dataclass(eq=False)
class BootstrapHosts:
    """An address source for the bootstrap hosts, which the operator lists by address, without identity keys.

    Host names are resolved on every poll and all their addresses are used, so one name can represent many
    nodes, as with a headless service in Kubernetes. Each address is probed for its key, and the node is then
    dialled with that key.
    """

    name = "bootstrap"

    _hosts: Sequence[Address]
    _endpoint: Endpoint
    _add_address: AddAddress

    def __post_init__(self) -> None:
        self._probe_slots = asyncio.Semaphore(limits.LOOKUP_PROBES)

    async def poll(self) -> bool:
        return await self.probe(self._hosts, self.name)

    async def probe(self, hosts: Sequence[Address], source: str) -> bool:
        """Probe every address of these hosts for its key, and return True if any address is new.

        Raises `NetworkError` if none of the hosts has an address that this node can dial.
        """
        results = await asyncio.gather(*(self._probe_host(host, source) for host in hosts))
        if hosts and all(is_new is None for is_new in results):
            raise NetworkError("unresolved", f"no address for {', '.join(host for host, _ in hosts)}")
        return any(results)

    async def _probe_host(self, host: Address, source: str) -> bool | None:
        """Record the host's failures. Return whether an address is new, or None if it has no usable one."""
        record = partial(self._endpoint.address_book.record_host, host, source)
        # A silent resolver is reported early, but its answer is still used if one arrives.
        overdue = asyncio.get_running_loop().call_later(
            LOOKUP_OVERDUE_MS / 1_000, record, {host: Outcome.UNRESOLVED}
        )
        try:
            resolved = await udp.resolve(self._endpoint.bound_address, host)
        finally:
            overdue.cancel()
        if isinstance(resolved, Outcome):
            record({host: resolved})
            return None
        connected = {connection.address for connection in self._endpoint.connections()}
        targets = [target for target in resolved if udp.host_and_port(target) not in connected]
        silent: dict[Address, Outcome] = {}

        async def probe(target: udp.SocketAddress) -> bool:
            async with self._probe_slots:
                endpoint_id = await self._endpoint.probe_key(target)
            if endpoint_id is None:
                if not self._is_own_loopback(target):
                    silent[udp.host_and_port(target)] = Outcome.NO_ANSWER
                return False
            return self._add_address(endpoint_id, udp.host_and_port(target), source)

        are_new = await asyncio.gather(*map(probe, targets[:_LOOKUP_NODES]))
        record(silent)
        return any(are_new)

    def _is_own_loopback(self, target: udp.SocketAddress) -> bool:
        """Debian resolves a machine's own name to 127.0.1.1, where a node with `host` doesn't listen."""
        bound = self._endpoint.bound_address
        return udp.is_loopback(target) and not udp.is_loopback(bound) and target[1] == bound[1]


@dataclass(eq=False)
class DnsDiscovery:
    """An address source that looks nodes up in DNS, below each configured origin (a domain name).

    The list of all nodes is at `_aspen._udp.<origin>`, as TXT or SRV records (RFC 2782). A node that is not
    connected is also looked up at `_iroh.<key>.<origin>`, where iroh endpoints publish their addresses.
    """

    name = "dns"

    _client: DnsClient
    _origins: Sequence[str]
    _missing_nodes: Callable[[], Iterable[bytes]]
    """Returns the keys of the nodes that are not connected."""
    _add_address: AddAddress
    _probe_hosts: Callable[[Sequence[Address], str], Awaitable[bool]]
    """Probes hosts for their keys."""

    def __post_init__(self) -> None:
        self._service_names = {
            origin: name_from_text(f"{SERVICE}.{origin}".rstrip(".")) for origin in self._origins
        }
        self._key_sources = [DnsSource(origin, self._client) for origin in self._origins]
        self._found_nothing = False

    async def poll(self) -> bool:
        """Return True if a new address was found. Raises `NetworkError` if every query failed."""
        missing = list(self._missing_nodes())[: limits.LOOKUP_MISSING]
        queries = [self._query_service(name) for name in self._service_names.values()]
        queries += [self._query_key(source, key) for source in self._key_sources for key in missing]
        answers = await asyncio.gather(*queries, return_exceptions=True)
        results = [answer for answer in answers if not isinstance(answer, BaseException)]
        for answer in answers:
            # Network errors are tolerated as long as at least one query succeeded.
            is_tolerated = isinstance(answer, NetworkError) and len(results) > 0
            if isinstance(answer, BaseException) and not is_tolerated:
                if isinstance(answer, NetworkError) and answer.code == REFUSED:
                    raise NetworkError(REFUSED, f"{answer} for {', '.join(self._origins)}: {_ORIGIN_HINT}")
                raise answer
        found_nothing = not any(count for count, _ in results)
        if found_nothing and not self._found_nothing:
            log.warning(
                "dns_discovery_empty",
                hint=_ORIGIN_HINT,
                server=self._client.host,
                origins=list(self._service_names),
            )
        self._found_nothing = found_nothing
        return any(is_new for _, is_new in results)

    async def _query_service(self, name: bytes) -> tuple[int, bool]:
        """Return the number of nodes listed at `name`, and whether any address is new."""
        nodes = read_nodes(await self._client.query(name, TXT))
        if nodes:
            is_new = False
            for node in nodes:
                for address in node.addresses:
                    is_new |= self._add_address(node.endpoint_id, address, self.name)
            return len(nodes), is_new
        hosts = read_hosts(await self._client.query(name, SRV))
        if not hosts:
            return 0, False
        return len(hosts), await self._probe_hosts(hosts, self.name)

    async def _query_key(self, source: DnsSource, endpoint_id: bytes) -> tuple[int, bool]:
        """Look up one node by its key. Return the number of nodes found, and whether any address is new."""
        info = await source.find_info(endpoint_id)
        if info is None:
            return 0, False
        is_new = False
        for address in info.addresses:
            is_new |= self._add_address(endpoint_id, address, self.name)
        return 1, is_new
