"""The DNS settings of a node.

They are in a separate module because mypyc can't compile subclasses of `msgspec.Struct` (see
aspen/README.md).
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum, StrEnum
from typing import NamedTuple

import msgspec

from aspen.base.limits import DNS_NEGATIVE_TTL_S, DNS_STRING_BYTES
from aspen.base.networks import Networks
from aspen.dns.answer.inside import Inside
from aspen.dns.wire.name import name_from_text
from aspen.errors import ConfigError


class CookiePolicy(StrEnum):
    """The policy for DNS cookies (RFC 7873)."""

    OFF = "off"
    ON = "on"
    REQUIRED = "required"
    """A UDP query with a client cookie but no valid server cookie gets BADCOOKIE and a fresh cookie."""


class RrlSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Settings for response rate limiting (see `rrl`)."""

    rate: int = 0
    """The maximum replies per second for each client network and response class. 0 means no limit."""
    slip: int = 2
    """Every `slip`-th reply above the rate is sent empty with TC instead of being dropped. 0 drops all."""
    exempt: tuple[str, ...] = ("127.0.0.0/8", "::1")
    """Networks that are never limited."""


class DnsSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The DNS settings as configured. `compile_origins` and `compile_policy` validate them."""

    origins: tuple[str, ...] = ("aspen.local",)
    use_dht_fallback: bool = False
    """Look up unknown public keys in the DHT (see `aspen.nameserver.dht_fallback`)."""
    nameservers: tuple[str, ...] = ()
    """The NS names of every origin. The first is also the SOA's MNAME. Defaults to `ns1.<origin>`."""
    nameserver_addresses: tuple[str, ...] = ()
    """The addresses of the nameservers whose names are under an origin."""
    responsible: str = ""
    """The SOA's RNAME. Defaults to `hostmaster.<origin>`."""
    serial: int = 1
    refresh_s: int = 3_600
    retry_s: int = 600
    expire_s: int = 604_800
    ttl_s: int = 3_600
    """The TTL of each origin's SOA, NS and nameserver address records."""
    negative_ttl_s: int = DNS_NEGATIVE_TTL_S
    """The TTL of negative answers."""
    nsid: str = ""
    """The server's EDNS identifier (NSID, RFC 5001). If empty, none is sent."""
    version: str = "Aspen"
    """The CHAOS TXT record for version.bind and version.server. If empty, these queries get REFUSED."""
    identity: str = ""
    """The CHAOS TXT record for id.server and hostname.bind (RFC 4892). If empty, they get REFUSED."""
    minimal_responses: bool = False
    """Omit additional records that aren't required."""
    kv_prefix: str | None = None
    """If set, keys with this prefix are served as TXT records under `kv.<origin>` (see `kv_zone`)."""
    query_acl: tuple[str, ...] = ()
    """The networks that may send queries. If empty, all clients may."""
    forward_for: tuple[str, ...] = ()
    """The networks whose queries for other names go to a resolver (see `aspen.nameserver.upstream`)."""
    proxy_from: tuple[str, ...] = ()
    """The networks of the load balancers that send a PROXY header (see `aspen.transport.tcp.proxies`)."""
    subnet_from: tuple[str, ...] = ()
    """The networks of the resolvers whose EDNS Client Subnet option selects the view."""
    cookies: CookiePolicy = CookiePolicy.ON
    rrl: RrlSettings = RrlSettings()
    log_every: int = 0
    """Log one in this many queries, and count the logged queries by zone. 0 disables the query log."""
    has_statistics: bool = True
    """Sample queries for the statistics and for watches."""
    packet_ttl_strict: bool = False
    """Stop serving each record of a packet once its TTL has elapsed since the packet was published."""

    @property
    def takes_samples(self) -> bool:
        return self.has_statistics or self.log_every > 0


class Staleness(Enum):
    """How a node answers when its data may be out of date."""

    FRESH = 0
    STALE_SERVING = 1
    """The node has lost contact with the cluster, and marks answers as stale (RFC 8914 §4.4, §4.20)."""
    STALE_FAILING = 2
    """The node has lost contact with the cluster, and returns SERVFAIL (RFC 8914 §4.23)."""
    NO_DATA = 3
    """The node hasn't received any data yet, and returns SERVFAIL (RFC 8914 §4.15)."""


class ReplicaStatus:
    """The current time and staleness of a node. All copies of a view share this object."""

    __slots__ = ("is_behind", "now_s", "origins_version", "staleness")

    def __init__(self) -> None:
        self.staleness = Staleness.FRESH
        self.is_behind = False
        """True while the node is behind a working majority (see `withholding`)."""
        self.now_s = 0
        """The Unix time, used to check signature expiry. It may lag by a few seconds."""
        self.origins_version = 0
        """Incremented when `AnswerContext.reload_origins` finds a change."""


class Policy(NamedTuple):
    """The server-wide settings, converted to the form that the answer pipeline uses."""

    nsid: bytes = b""
    """The identifier sent to clients that request it (RFC 5001 §2.1). If empty, none is sent."""
    chaos: Mapping[bytes, bytes] = {}
    """The TXT RDATA for each lower-cased name in class CHAOS (RFC 4892)."""
    minimal_responses: bool = False
    """Omit additional records that aren't required."""
    allowed_clients: Networks | None = None
    """The clients that may send queries, or None to allow all."""
    upstream_clients: Networks | None = None
    """The clients whose queries for other names go to a resolver, or None if forwarding is off."""
    subnet_clients: Networks | None = None
    """The resolvers whose EDNS Client Subnet option counts, or None if nobody's does."""
    inside: Inside = Inside()
    """The clients that get services and the members' private addresses."""


def compile_policy(settings: DnsSettings) -> Policy:
    """Validate the settings and build the policy. Raises `ConfigError`."""
    chaos = {}
    for text, names in (
        (settings.version, ("version.bind", "version.server")),
        (settings.identity, ("hostname.bind", "id.server")),
    ):
        octets = _encode_string(text)
        if octets:
            chaos.update({name_from_text(name): bytes((len(octets),)) + octets for name in names})
    clients = Networks(settings.query_acl) if settings.query_acl else None
    upstream_clients = Networks(settings.forward_for) if settings.forward_for else None
    subnet_clients = Networks(settings.subnet_from) if settings.subnet_from else None
    nsid = _encode_string(settings.nsid)
    inside = Inside(settings.forward_for)
    return Policy(nsid, chaos, settings.minimal_responses, clients, upstream_clients, subnet_clients, inside)


def _encode_string(text: str) -> bytes:
    octets = text.encode()
    if len(octets) > DNS_STRING_BYTES:
        raise ConfigError(f"the text {text[:20]!r}… is longer than {DNS_STRING_BYTES} octets")
    return octets
