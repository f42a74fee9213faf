"""The zone of `bench.mix`, and the queries and updates that it sends."""

from __future__ import annotations

import random
from collections.abc import Iterator, Mapping
from functools import cached_property
from ipaddress import IPv4Address
from typing import Final, NamedTuple

from bench.dns_servers import ORIGIN, TEXTS, ZONE
from bench.nodes import Published, sign

SERVICE: Final = "web"
PACKETS: Final = 2_000


class Query(NamedTuple):
    name: str
    rrtype: str

    def __str__(self) -> str:
        return f"{self.name} {self.rrtype}"


KINDS: Final = {
    "address": Query("{host}." + ZONE, "A"),
    "nodata": Query("{host}." + ZONE, "HTTPS"),
    "cname": Query("www-{host}." + ZONE, "A"),
    "mx": Query("{host}." + ZONE, "MX"),
    "ptr": Query("ptr-{host}." + ZONE, "PTR"),
    "referral": Query("www.sub-{host}." + ZONE, "A"),
    "nxdomain": Query("{random}." + ZONE, "A"),
    "deep": Query("{random}.{random}." + ZONE, "A"),
    "wildcard": Query("{random}.apps." + ZONE, "A"),
    "pkarr": Query("_iroh.{key}." + ORIGIN, "TXT"),
    "service": Query(f"{SERVICE}.service.{ORIGIN}", "A"),
    "srv": Query(f"{SERVICE}.service.{ORIGIN}", "SRV"),
}
"""The kinds of query. `Traffic` fills in the placeholders."""

Shares = Mapping[str, int]
"""How often each kind of query occurs."""

MIX: Final[Shares] = {
    "address": 30,
    "nodata": 20,
    "cname": 20,
    "mx": 5,
    "ptr": 5,
    "referral": 5,
    "nxdomain": 7,
    "deep": 3,
    "wildcard": 5,
}
"""An assumption about what resolvers ask, not a capture."""
INTERNAL_MIX: Final[Shares] = {**MIX, "referral": 0}
"""An internal client's query for a delegated name would be forwarded."""
FLOOD: Final[Shares] = {"nxdomain": 50, "deep": 25, "wildcard": 25}
FLOODED_MIX: Final[Shares] = {kind: share + FLOOD.get(kind, 0) for kind, share in MIX.items()}


class Traffic:
    """Generates a zone's records, and requests for them. Each call returns other requests."""

    def __init__(self, hosts: int, seed: int) -> None:
        self._rng = random.Random(seed)
        self._hosts = [f"host{self._rng.randbytes(3).hex()}-{number}" for number in range(hosts)]

    def records(self) -> Iterator[str]:
        """Yield the lines of the zone file, apart from those of the apex and its name server."""
        yield "mail 300 A 192.0.2.25\n"
        yield "*.apps 300 A 192.0.2.80\n"
        first_address = IPv4Address("10.0.0.0")
        for number, host in enumerate(self._hosts):
            yield f"{host} 300 A {first_address + number}\n"
            yield f"{host} 300 MX 10 mail\n"
            yield f"www-{host} 300 CNAME {host}\n"
            yield f"ptr-{host} 300 PTR {host}\n"
            yield f"sub-{host} 300 NS ns1.example.net.\n"

    @cached_property
    def packets(self) -> list[Published]:
        return [sign(*map(bytes.decode, TEXTS)) for _ in range(min(PACKETS, len(self._hosts)))]

    def queries(self, shares: Shares, count: int, *, random_case: bool) -> list[Query]:
        queries = []
        for kind in self._rng.choices(list(shares), list(shares.values()), k=count):
            template, rrtype = KINDS[kind]
            name = template.format_map(self)
            queries.append(Query(self._in_random_case(name) if random_case else name, rrtype))
        return queries

    def updates(self, count: int) -> list[str]:
        """Return dynamic updates in dnsperf's format, each of which adds a name."""
        return [f"{ZONE}\nadd {self['random']} 300 A 192.0.2.9\nsend" for _ in range(count)]

    def __getitem__(self, placeholder: str) -> str:
        """Choose a label for one occurrence of a placeholder."""
        match placeholder:
            case "host":
                return self._rng.choice(self._hosts)
            case "key":
                return self._rng.choice(self.packets).z32
            case "random":
                return f"x{self._rng.randbytes(5).hex()}"
        raise KeyError(placeholder)

    def _in_random_case(self, name: str) -> str:
        draw = self._rng.random
        return "".join([letter.upper() if draw() < 0.5 else letter for letter in name])
