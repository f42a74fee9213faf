"""The DNS settings of a node.

They have a module of their own because subclasses of `msgspec.Struct` can't be compiled
(docs/contributing.md).
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum, StrEnum
from typing import NamedTuple

import msgspec

from aspen.dns.wire.name import name_from_text
from aspen.dns.wire.networks import Networks
from aspen.errors import ConfigError
from aspen.limits import DNS_NEGATIVE_S, DNS_STRING_BYTES


class CookiePolicy(StrEnum):
    """The policy for DNS cookies (RFC 7873)."""

    OFF = "off"
    ON = "on"
    REQUIRED = "required"
    """A UDP client whose cookie isn't valid gets BADCOOKIE and a valid one."""


class RrlSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    rate: int = 0
    """Answers of one kind for one network in a second; 0 means no limit."""
    slip: int = 2
    """Every `slip`-th answer above the rate is sent empty, with TC; 0 means none."""
    exempt: tuple[str, ...] = ("127.0.0.0/8", "::1")
    """Networks that are never limited."""


class DnsSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Settings as text. `compile_origins` and `compile_policy` check them."""

    origins: tuple[str, ...] = ("aspen.local",)
    ask_elsewhere: bool = False
    """Look up unknown keys in the DHT (`external_source`)."""
    nameservers: tuple[str, ...] = ()
    """NS names of every origin; the first is the SOA's MNAME. Empty: `ns1.<origin>`."""
    nameserver_addresses: tuple[str, ...] = ()
    """Addresses of the nameservers whose names lie under an origin."""
    responsible: str = ""
    """The SOA's RNAME. Empty: `hostmaster.<origin>`."""
    serial: int = 1
    refresh_s: int = 3_600
    retry_s: int = 600
    expire_s: int = 604_800
    ttl_s: int = 3_600
    """TTL of the origins' own records."""
    negative_ttl_s: int = DNS_NEGATIVE_S
    """TTL of negative answers."""
    nsid: str = ""
    """The server's identifier in EDNS (NSID, RFC 5001). Empty: none."""
    version: str = "Aspen"
    """TXT of version.bind and version.server in class CHAOS. Empty: refused."""
    identity: str = ""
    """TXT of id.server and hostname.bind (RFC 4892). Empty: refused."""
    minimal_responses: bool = False
    """Omit additional records that aren't required."""
    kv_prefix: str | None = None
    """Keys with this prefix are shown as TXT records under `kv.<origin>` (`kv_zone`). None: no keys."""
    query_acl: tuple[str, ...] = ()
    """Networks that may query; empty: all."""
    cookies: CookiePolicy = CookiePolicy.ON
    rrl: RrlSettings = RrlSettings()
    log_every: int = 0
    """One of this many answers is logged and counted for its zone; 0: none."""
    packet_ttl_strict: bool = False
    """Serve each record of a packet only for its own TTL after the packet was published."""


class Staleness(Enum):
    """How a node answers if its data may be old."""

    FRESH = 0
    MARKED = 1
    """Without contact to the cluster: answers have extended error 3 or 19 (RFC 8914 §4.4, §4.20)."""
    SILENT = 2
    """Without contact to the cluster: SERVFAIL with extended error 22 (RFC 8914 §4.23)."""
    NO_DATA = 3
    """The node has not received the cluster's data yet: SERVFAIL with extended error 14 (RFC 8914 §4.15)."""


class ViewStatus:
    """The time, and whether this node has contact with its cluster. All copies of a view share it."""

    __slots__ = ("now_s", "staleness")

    def __init__(self) -> None:
        self.staleness = Staleness.FRESH
        self.now_s = 0
        """Seconds since 1970, up to a few seconds old, to check whether signatures have expired."""


class Policy(NamedTuple):
    nsid: bytes = b""
    """Sent to clients that request it (RFC 5001 §2.1); empty: not sent."""
    chaos: Mapping[bytes, bytes] = {}
    """Names of class CHAOS in lower case → RDATA of their TXT record (RFC 4892)."""
    minimal: bool = False
    """Omit additional records that aren't required."""
    clients: Networks | None = None
    """Clients that may query; None: all."""


def compile_policy(settings: DnsSettings) -> Policy:
    """Raises `ConfigError`."""
    chaos = {}
    for text, names in (
        (settings.version, ("version.bind", "version.server")),
        (settings.identity, ("hostname.bind", "id.server")),
    ):
        octets = _octets(text)
        if octets:
            chaos.update({name_from_text(name): bytes((len(octets),)) + octets for name in names})
    clients = Networks(settings.query_acl) if settings.query_acl else None
    return Policy(_octets(settings.nsid), chaos, settings.minimal_responses, clients)


def _octets(text: str) -> bytes:
    octets = text.encode()
    if len(octets) > DNS_STRING_BYTES:
        raise ConfigError(f"the text {text[:20]!r}… is longer than {DNS_STRING_BYTES} octets")
    return octets
