"""Sources that a node asks for other nodes' addresses: DNS servers, bootstrap hosts, and the file of those at
which members were reached (shell).

`keep_looking` asks each source in a task of its own, so that one that doesn't answer delays no other. While a
node is missing, a source is asked again after 1, 2, 4 … seconds, at most `LOOKUP_MAX_MS`; otherwise once in
`LOOKUP_REFRESH_MS`. What the sources find goes into the address book.
"""

from __future__ import annotations

import asyncio
import os
import random
import socket
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec
import structlog

from aspen import limits
from aspen.base.files import UNDECODABLE
from aspen.base.z32 import decode_key, encode_key
from aspen.discovery.core.gossip import Addresses, Peer
from aspen.dns.client import DnsClient
from aspen.dns.wire.message import CLASS_IN, SRV, TXT, RecordView, read_records
from aspen.dns.wire.name import ROOT, name_from_text, name_to_text, read_name
from aspen.errors import IdentityError, NetworkError
from aspen.identity import Address
from aspen.pkarr.client import DnsSource
from aspen.pkarr.core.records import parse_address, strings_of

SERVICE: Final = "_aspen._udp"
_SRV_FIXED_BYTES: Final = 6  # priority, weight, port
_PORT_AT: Final = 4


def read_nodes(message: bytes) -> list[Peer]:
    """The nodes in the TXT records of a valid message's answer section."""
    found = []
    for record in _answers(message, TXT):
        endpoint_id, addresses = None, []
        for text in strings_of(message, record):
            name, _, value = text.decode("utf-8", "replace").partition("=")
            if name == "id":
                try:
                    endpoint_id = decode_key(value)
                except IdentityError:
                    break
            elif name == "addr" and (address := parse_address(value)) is not None:
                addresses.append(address)
        if endpoint_id is not None and addresses:
            found.append(Peer(endpoint_id, tuple(addresses[: limits.ADDRESSES_PER_PEER])))
    return found[: limits.LOOKUP_NODES]


def read_hosts(message: bytes) -> list[Address]:
    """Hosts and ports in the SRV records of a valid message's answer section."""
    found = []
    for record in _answers(message, SRV):
        port_at = record.rdata_start + _PORT_AT
        port = int.from_bytes(message[port_at : port_at + 2], "big")
        target, _ = read_name(message, record.rdata_start + _SRV_FIXED_BYTES)
        if target != ROOT and port:  # the root means that there is no such service (RFC 2782)
            found.append((name_to_text(target).rstrip("."), port))
    return found[: limits.LOOKUP_NODES]


def _answers(message: bytes, rrtype: int) -> Iterator[RecordView]:
    return (each for each in read_records(message) if each.rrtype == rrtype and each.rrclass == CLASS_IN)


log = structlog.get_logger("aspen.discovery")

FILE: Final = "addresses.json"
SOURCE: Final = "remembered"

Known = dict[bytes, tuple[Address, ...]]

_DECODER: Final = msgspec.json.Decoder(dict[str, Addresses])


class Remembered:
    """The file with the addresses at which members were reached."""

    def __init__(self, data_dir: Path) -> None:
        self._file = data_dir / FILE
        self._written: Known = {}

    def read(self) -> Known:
        """The addresses that were written last; empty if the file is missing or damaged."""
        try:
            with open(self._file, "rb") as file:
                told = _DECODER.decode(file.read(limits.REMEMBERED_BYTES))
            self._written = {decode_key(key): addresses for key, addresses in told.items()}
        except FileNotFoundError:
            pass
        except (OSError, IdentityError, *UNDECODABLE) as error:
            log.warning("remembered addresses can't be read", reason=str(error))
        return dict(self._written)

    def write(self, known: Iterable[tuple[bytes, tuple[Address, ...]]]) -> None:
        """Replace the file by these nodes, if anything has changed. A node without addresses keeps its
        earlier ones."""
        then = self._written
        now = {key: found for key, addresses in known if (found := addresses or then.get(key, ()))}
        if now == then:
            return
        text = msgspec.json.encode({encode_key(key): addresses for key, addresses in now.items()})
        aside = self._file.with_suffix(".new")
        try:
            aside.write_bytes(text)
            os.replace(aside, self._file)
        except OSError as error:
            log.warning("addresses can't be remembered", reason=str(error))
        else:
            self._written = now


_WATCH_S: Final = 0.5

Look = Callable[[], Awaitable[bool]]
"""Asks a source once. Returns whether it found a new address. Raises `NetworkError`."""
Learn = Callable[[bytes, Address, str], bool]
"""Adds an address of an endpoint, from a source, to the address book. Returns whether it is new."""


async def keep_looking(
    sources: Mapping[str, Look], missing: Callable[[], bool], found: Callable[[], None]
) -> None:
    """`missing` tells whether a node is missing. `found` is called when there are new addresses."""
    async with asyncio.TaskGroup() as tasks:
        for name, look in sources.items():
            tasks.create_task(_keep_asking(name, look, missing, found))


async def _keep_asking(name: str, look: Look, missing: Callable[[], bool], found: Callable[[], None]) -> None:
    pause_ms, is_failing = limits.LOOKUP_MIN_MS, False
    while True:
        try:
            async with asyncio.timeout(limits.LOOKUP_MS / 1_000):
                is_new = await look()
            if is_failing:
                log.info("answers again where nodes are", source=name)
            is_failing = False
            if is_new:
                found()
        except (NetworkError, TimeoutError) as error:
            if not is_failing:  # log it once, until it answers again
                log.warning("can't be asked where nodes are", source=name, reason=str(error) or "no answer")
            is_failing = True
        except Exception:
            log.exception("a source of addresses failed", source=name)
        if missing():
            await asyncio.sleep(pause_ms * random.uniform(0.75, 1.25) / 1_000)  # noqa: S311  no secret
            pause_ms = min(2 * pause_ms, limits.LOOKUP_MAX_MS)
            continue
        pause_ms, waited_s = limits.LOOKUP_MIN_MS, 0.0
        while waited_s < limits.LOOKUP_REFRESH_MS / 1_000 and not missing():
            await asyncio.sleep(_WATCH_S)
            waited_s += _WATCH_S


@dataclass(eq=False)
class Bootstrap:
    """Hosts that the operator has named, without keys.

    Names are resolved again each time, and all addresses count, so one name may stand for many nodes (a
    headless service of Kubernetes, for instance). Each address is asked for its key, and the node is dialled
    by that key.
    """

    name = "bootstrap"

    _hosts: Sequence[Address]
    _probe_key: Callable[[Address], Awaitable[bytes | None]]
    _connected: Callable[[], set[Address]]
    """The addresses of connected nodes, which needn't be asked."""
    _own_id: bytes
    _learn: Learn

    def __post_init__(self) -> None:
        self._free = asyncio.Semaphore(limits.LOOKUP_PROBES)

    async def look(self) -> bool:
        return await self.probe(self._hosts, self.name)

    async def probe(self, hosts: Sequence[Address], source: str) -> bool:
        """Ask for the keys at all addresses of these hosts. Raises `NetworkError` if there are none."""
        resolved = await asyncio.gather(*(_resolve(host) for host in hosts))
        found = dict.fromkeys(address for addresses in resolved for address in addresses)
        if not found and hosts:
            raise NetworkError("unresolved", f"no address for {', '.join(host for host, _ in hosts)}")
        known = self._connected()
        asked = [address for address in found if address not in known][: limits.LOOKUP_NODES]
        return any(await asyncio.gather(*(self._ask(address, source) for address in asked)))

    async def _ask(self, address: Address, source: str) -> bool:
        async with self._free:
            endpoint_id = await self._probe_key(address)
        if endpoint_id is None or endpoint_id == self._own_id:  # all nodes may have the same list
            return False
        return self._learn(endpoint_id, address, source)


async def _resolve(host: Address) -> list[Address]:
    try:
        found = await asyncio.get_running_loop().getaddrinfo(*host, type=socket.SOCK_DGRAM)
    except (OSError, UnicodeError):
        return []
    return [(str(address[0]), int(address[1])) for _, _, _, _, address in found]


@dataclass(eq=False)
class DnsDiscovery:
    """Asks a DNS server, under each origin, for all nodes and for missing ones.

    All nodes are at `_aspen._udp` (SRV and TXT, RFC 2782). A node whose key is known is at `_iroh.<key>`, as
    iroh endpoints publish themselves.
    """

    name = "dns"

    _client: DnsClient
    _origins: Sequence[str]
    _missing: Callable[[], Iterable[bytes]]
    """The keys of nodes that aren't connected."""
    _learn: Learn
    _probe: Callable[[Sequence[Address], str], Awaitable[bool]]
    """Asks hosts for their keys."""

    def __post_init__(self) -> None:
        self._services = {each: name_from_text(f"{SERVICE}.{each}".rstrip(".")) for each in self._origins}
        self._keys = [DnsSource(origin, self._client) for origin in self._origins]
        self._found_nothing = False

    async def look(self) -> bool:
        """Raises `NetworkError` if no question was answered."""
        missing = list(self._missing())[: limits.LOOKUP_MISSING]
        asked = [self._ask_service(name) for name in self._services.values()]
        asked += [self._ask_key(source, key) for source in self._keys for key in missing]
        answers = await asyncio.gather(*asked, return_exceptions=True)
        told = [answer for answer in answers if not isinstance(answer, BaseException)]
        for answer in answers:
            if isinstance(answer, BaseException) and not (told and isinstance(answer, NetworkError)):
                raise answer
        found_nothing = not any(count for count, _ in told)
        if found_nothing and not self._found_nothing:
            log.warning(
                "the DNS server tells of no node: is its origin the one in iroh.dns_discovery_origin?",
                server=self._client.host,
                origins=list(self._services),
            )
        self._found_nothing = found_nothing
        return any(new for _, new in told)

    async def _ask_service(self, name: bytes) -> tuple[int, bool]:
        """The number of nodes, and whether an address is new."""
        nodes = read_nodes(await self._client.ask(name, TXT))
        new = [self._learn(n.endpoint_id, address, self.name) for n in nodes for address in n.addresses]
        if nodes:
            return len(nodes), any(new)
        hosts = read_hosts(await self._client.ask(name, SRV))
        return len(hosts), await self._probe(hosts, self.name) if hosts else False

    async def _ask_key(self, source: DnsSource, endpoint_id: bytes) -> tuple[int, bool]:
        info = await source.find_info(endpoint_id)
        if info is None:
            return 0, False
        new = [self._learn(endpoint_id, address, self.name) for address in info.addresses]
        return 1, any(new)
