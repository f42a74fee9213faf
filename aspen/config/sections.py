"""A node's settings in their sections: `[dns_server]` (with the certificates), `[iroh]` and `[pkarr]`."""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated, Final, Literal, NamedTuple, Self
from urllib.parse import urlsplit

import msgspec

from aspen.config.values import shown
from aspen.errors import ConfigError
from aspen.limits import (
    DHT_PUBLISH_MAX_PER_S,
    DHT_PUBLISH_PER_S,
    DNS_MAX_STALE_MS,
    DNS_WORKERS,
    PKARR_FUTURE_MS,
    PKARR_MAX_MIB,
    PKARR_MAX_PACKETS,
    PKARR_RETENTION_MS,
)

Port = Annotated[int, msgspec.Meta(ge=0, le=65_535)]

DEFAULT_HTTPS_PORT: Final = 8443
DEFAULT_DOT_PORT: Final = 8853
DEFAULT_ORIGIN: Final = "aspen.test"
_FORMER_ORIGIN: Final = "aspen.local"
"""The default of earlier versions. It is still answered, but names under `.local` belong to multicast DNS."""
_LETS_ENCRYPT: Final = "https://acme-v02.api.letsencrypt.org/directory"
_LETS_ENCRYPT_STAGING: Final = "https://acme-staging-v02.api.letsencrypt.org/directory"


class CertMode(StrEnum):
    """Where the certificate of HTTPS, DoT and DoQ comes from."""

    MANUAL = "manual"
    """Files."""
    SELF_SIGNED = "self_signed"
    """Created by the node itself."""
    LETS_ENCRYPT = "lets_encrypt"
    """An authority that speaks ACME (RFC 8555)."""

    @classmethod
    def _missing_(cls, value: object) -> CertMode | None:
        names = {
            "manual": cls.MANUAL,
            "files": cls.MANUAL,
            "selfsigned": cls.SELF_SIGNED,
            "letsencrypt": cls.LETS_ENCRYPT,
            "acme": cls.LETS_ENCRYPT,
        }
        return names.get(str(value).lower().replace("_", "").replace("-", ""))


class HttpsConfig(msgspec.Struct, kw_only=True):
    """The listeners with a certificate: HTTPS (pkarr relay, DoH), DNS over TLS, DNS over QUIC."""

    port: Port = DEFAULT_HTTPS_PORT
    """TCP port of HTTPS."""
    host: str | None = None
    """Address to bind. By default HTTPS binds the address of `http_addr`, and DoT and DoQ that of DNS."""
    domains: list[str] = []
    """Names and IP addresses in the certificate."""
    cert_mode: CertMode | None = None
    """`manual` (files), `self_signed` or `lets_encrypt`. By default `manual` if there is a `cert_file`, else
    `self_signed`."""
    cert_file: str | None = None
    """PEM file with the certificate, followed by the intermediate certificates. The node reads it again when
    it changes."""
    key_file: str | None = None
    """PEM file with the private key."""
    letsencrypt_contact: str | None = None
    """E-mail address for the authority."""
    letsencrypt_prod: bool = False
    """If this is false, certificates come from Let's Encrypt's staging authority, which browsers don't
    trust."""
    acme_directory: str | None = None
    """URL of another ACME authority's directory (RFC 8555 §7.1.1)."""
    acme_ca_file: str | None = None
    """PEM file with the CA certificates for connections to that authority, if it isn't publicly trusted."""
    acme_challenge: Literal["http-01", "tls-alpn-01", "dns-01"] = "http-01"
    """How the authority checks that you control the names: it connects to port 80 (`http-01`) or to port 443
    (`tls-alpn-01`, RFC 8737), or looks up a record (`dns-01`), which the cluster writes into its own zones.
    Only `dns-01` proves wildcards."""
    acme_profile: str | None = None
    """Certificate profile to request, such as `shortlived`. By default the authority chooses."""
    acme_eab_kid: str | None = None
    """Key id of your account, if the authority requires external account binding (RFC 8555 §7.3.4)."""
    acme_eab_hmac_key: str | None = None
    """HMAC key for `acme_eab_kid`, in base64url as the authority shows it."""
    enable_dot: bool = True
    """Serve DNS over TLS."""
    dot_port: Port = DEFAULT_DOT_PORT
    """TCP port of DNS over TLS. The registered port is 853."""
    enable_doq: bool = True
    """Serve DNS over QUIC."""
    doq_port: Port = DEFAULT_DOT_PORT
    """UDP port of DNS over QUIC. The registered port is 853."""

    def __post_init__(self) -> None:
        if self.cert_mode is not None:
            self.cert_mode = CertMode(self.cert_mode)

    @property
    def mode(self) -> CertMode:
        if self.cert_mode is not None:
            return self.cert_mode
        return CertMode.MANUAL if self.cert_file is not None else CertMode.SELF_SIGNED

    @property
    def directory_url(self) -> str:
        if self.acme_directory is not None:
            return self.acme_directory
        return _LETS_ENCRYPT if self.letsencrypt_prod else _LETS_ENCRYPT_STAGING

    @property
    def acme_binding(self) -> tuple[str, str] | None:
        """`acme_eab_kid` and `acme_eab_hmac_key`, if they are given."""
        if self.acme_eab_kid is None or self.acme_eab_hmac_key is None:
            return None
        return self.acme_eab_kid, self.acme_eab_hmac_key


class DnsServerConfig(msgspec.Struct, kw_only=True):
    """The DNS server and the pkarr relay."""

    enable: bool = True
    """If this is false, the node doesn't answer DNS. It still serves the pkarr relay."""
    dns_port: Port | None = None
    """The same setting as the top-level `dns_port`."""
    port: Port | None = None
    """Another name of `dns_port`."""
    host: str | None = None
    """Address that DNS binds. By default the top-level `host`."""
    http_addr: str | None = None
    """The same setting as the top-level `http_addr`."""
    https_config: HttpsConfig | None = None
    """HTTPS, DNS over TLS and DNS over QUIC; none of them if the section is absent."""
    origin: str | None = None
    """A further entry of `origins`."""
    origins: list[str] = []
    """Domains under which the names of keys are answered: `<name>.<key>.<origin>`. `.` is allowed."""
    data_dir: str | None = None
    """Accepted for old configurations, without effect. Records are stored in the top-level `data_dir`."""
    enable_dht_fallback: bool = False
    """Look up keys that the cluster doesn't have in the BitTorrent DHT, for DNS and HTTP."""
    enable_dht_publish: bool | None = None
    """Publish accepted packets to the BitTorrent DHT. By default this is on if `iroh.enable_pkarr` and
    `iroh.enable_pkarr_dht` are on."""
    dht_publish_per_sec: Annotated[int, msgspec.Meta(ge=1, le=DHT_PUBLISH_MAX_PER_S)] = DHT_PUBLISH_PER_S
    """Packets per second that this node publishes to the DHT. The leader's hourly round gets at least half of
    them, so each one keeps 3,600 to 7,200 keys alive there."""
    dht_bootstrap_nodes: list[str] = []
    """DHT nodes to ask first, `host:port`. By default well-known ones."""
    dht_port: Port = 0
    """UDP port for requests to the DHT; 0 means any free port."""
    store_dht_results: bool = False
    """Store packets that were found in the DHT, as if they had been published here."""
    workers: Annotated[int, msgspec.Meta(ge=0, le=DNS_WORKERS)] = 0
    """Number of UDP worker processes. With 0 the node starts no child process at all: its own process answers
    UDP, and also verifies the signatures of pkarr packets, for which a busy node otherwise starts a separate
    process. In your own Python program the default is 0."""
    cookies: Literal["off", "on", "required"] = "on"
    """DNS cookies (RFC 7873). With `required`, a UDP client that sends a cookie must include a valid server
    cookie."""
    rrl_rate: Annotated[int, msgspec.Meta(ge=0, le=1_000_000)] = 0
    """Response rate limiting: equal answers per second to one network (/24 or /56); 0 means no limit."""
    rrl_slip: Annotated[int, msgspec.Meta(ge=0, le=100)] = 2
    """One of this many limited answers is sent truncated, the others are dropped; 0 drops all."""
    rrl_exempt: list[str] = msgspec.field(default_factory=lambda: ["127.0.0.0/8", "::1"])
    """Networks that are never limited."""
    nsid: str | None = None
    """Name of the node for clients that ask for it by EDNS (RFC 5001). By default `node-<id>`; "" sends
    none."""
    identity: str | None = None
    """TXT record of id.server and hostname.bind in class CHAOS. By default `node-<id>`; "" refuses the
    query."""
    version: str = "Aspen"
    """TXT record of version.bind and version.server in class CHAOS; "" refuses the query."""
    minimal_responses: bool = False
    """Leave out additional records that the client doesn't need."""
    query_log: str | None = None
    """File for queries as lines of JSON, relative to `data_dir`; by default none. It contains the addresses
    of clients."""
    query_log_every: Annotated[int, msgspec.Meta(ge=0, le=1_000_000)] = 0
    """Take one of this many queries into `query_log` and the metrics of zones; 0 takes none."""
    resolvers: list[str] = []
    """DNS servers (`host:port`) that find other name servers: those of parent zones, which are asked for the
    DS records of signed zones, and those that must have the record for `acme_challenge = "dns-01"`. By
    default those of `/etc/resolv.conf`."""
    query_acl: list[str] = []
    """Networks whose queries are answered; if it is empty, all are. A zone can have a narrower list."""
    kv_prefix: str | None = None
    """Serve keys by DNS: the TXT record of `b.a.kv.<origin>` is the value of the key `<kv_prefix>a/b`. By
    default this is off."""
    max_stale_ms: Annotated[int, msgspec.Meta(ge=0)] = DNS_MAX_STALE_MS
    """After this time without contact with the cluster, answers are marked as stale; 0 means never."""
    stale_answers: Literal["mark", "refuse"] = "mark"
    """`mark` adds EDE 3 (RFC 8914) to stale answers; `refuse` answers SERVFAIL with EDE 22 instead."""

    @property
    def all_origins(self) -> tuple[str, ...]:
        """All origins, lower-case and without the final dot (except `.`). If none is set, the defaults."""
        given = ([self.origin] if self.origin is not None else []) + self.origins
        cleaned = [name.lower().rstrip(".") or "." for name in given]
        return tuple(dict.fromkeys(cleaned)) or (DEFAULT_ORIGIN, _FORMER_ORIGIN)


DEFAULT_DNS_DISCOVERY_URL: Final = "https://dns.iroh.link"
_DNS_PORT: Final = 53
_DOH_PATH: Final = "/dns-query"


class DnsUrl(NamedTuple):
    """A DNS server. With a `doh_url` it is asked by HTTPS, else by UDP and TCP."""

    host: str
    port: int
    doh_url: str | None

    @classmethod
    def parse(cls, text_untrusted: str) -> Self:
        """Parse `dns://host[:port]` (port 53) or `https://host[:port][/path]` (path `/dns-query`).

        Raises `ConfigError`.
        """
        text = text_untrusted.strip()
        try:
            parts = urlsplit(text)
            host, port = parts.hostname, parts.port
        except ValueError:
            host = port = None
        if host and not (parts.query or parts.fragment or parts.username):
            bare = parts.path in ("", "/")
            if parts.scheme == "dns" and bare:
                return cls(host, port or _DNS_PORT, None)
            if parts.scheme in ("https", "http"):
                return cls(host, port or 0, text.rstrip("/") + _DOH_PATH if bare else text)
        raise ConfigError(
            f"iroh.dns_discovery_url: {shown(text_untrusted)} is not dns://host:port or https://host/dns-query"
        )


class RelayMode(StrEnum):
    DEFAULT = "default"
    CUSTOM = "custom"
    DISABLED = "disabled"


class IrohConfig(msgspec.Struct, kw_only=True):
    """Settings for finding other nodes. Their names come from iroh."""

    secret_key: str | None = None
    """The node's identity key, 64 hexadecimal digits. By default the node uses `<data_dir>/identity.key`."""
    relay_url: str | None = None
    """Relay for nodes that can't reach each other directly. It is tried before `relay_urls`."""
    relay_urls: list[str] = []
    """Relays for nodes that can't reach each other directly. All nodes should have the same list."""
    relay_mode: RelayMode = RelayMode.DEFAULT
    """`default` also uses relays that other nodes announce, `custom` only the configured ones, `disabled`
    none."""
    relay_server: bool = False
    """Serve as a relay for the cluster's nodes, at `/relay` of the public HTTP listeners."""
    relay_server_url: str | None = None
    """URL of this relay for other nodes. By default it follows from `http_addr`, unless that is a loopback
    address."""
    enable_gossip: bool = True
    """Exchange the addresses of nodes by gossip."""
    gossip_ticket: str | None = None
    """The same setting as the top-level `ticket`."""
    enable_mdns: bool = True
    """Announce this node and find others on the local network by multicast DNS."""
    enable_dns_discovery: bool = False
    """Ask a DNS server for the addresses of the cluster's nodes."""
    dns_discovery_url: str | None = None
    """That server: `dns://host:port`, or `https://host[/path]` for DNS over HTTPS. By default
    `https://dns.iroh.link`."""
    dns_discovery_origin: str | None = None
    """Domain of the records there: `_aspen._udp.<origin>`, `_iroh.<endpoint id>.<origin>`. By default this
    node's own origins and the server's name are tried."""
    enable_pkarr: bool = False
    """Publish this node's address by pkarr, and look up those of other nodes."""
    enable_pkarr_dht: bool = True
    """With `enable_pkarr`: use the BitTorrent DHT."""
    enable_pkarr_relay: bool = True
    """With `enable_pkarr`: use pkarr relays."""
    include_pkarr_direct_addresses: bool = True
    """Publish the addresses of this machine, not only its relay."""
    pkarr_republish_delay_secs: Annotated[int, msgspec.Meta(ge=0)] = 600
    """Time between two publications of the address."""
    pkarr_relay_url: str | None = None
    """Relay at which the node publishes its address. By default `https://dns.iroh.link/pkarr`."""
    pkarr_relay_urls: list[str] = []
    """Further relays. The node publishes at all of them."""
    enable_raft_auth: bool = True
    """Nodes always authenticate each other. If this is false, the node prints a warning and ignores it."""
    bootstrap_nodes: list[str] = []
    """Hosts of nodes of the cluster, `host` or `host:port` (default port 7300). Their endpoint ids need not
    be known."""

    @property
    def relays(self) -> list[str]:
        return [url for url in (self.relay_url, *self.relay_urls) if url is not None]

    @property
    def pkarr_relays(self) -> list[str]:
        return [url for url in (self.pkarr_relay_url, *self.pkarr_relay_urls) if url is not None]

    @property
    def dns_discovery(self) -> DnsUrl | None:
        """The DNS server for the addresses of the cluster's nodes, if one is configured. Raises
        `ConfigError`."""
        if not self.enable_dns_discovery:
            return None
        return DnsUrl.parse(self.dns_discovery_url or DEFAULT_DNS_DISCOVERY_URL)

    def __post_init__(self) -> None:
        self.relay_mode = RelayMode(self.relay_mode)


class PkarrConfig(msgspec.Struct, kw_only=True):
    """The pkarr relay. All members should have the same values, because any of them may become leader."""

    retention_secs: Annotated[int, msgspec.Meta(ge=1)] = PKARR_RETENTION_MS // 1_000
    """A packet is deleted this long after it was last published."""
    strict_ttl: bool = False
    """Serve each record only for its own TTL after its packet was last published."""
    tombstone_secs: Annotated[int, msgspec.Meta(ge=1)] = PKARR_RETENTION_MS // 1_000
    """After a packet was unpublished or deleted, older packets of its key are refused for this time."""
    future_secs: Annotated[int, msgspec.Meta(ge=0)] = PKARR_FUTURE_MS // 1_000
    """How far a packet's timestamp may be ahead of this node's clock."""
    max_packets: Annotated[int, msgspec.Meta(ge=0)] = PKARR_MAX_PACKETS
    """Beyond this many packets, those of the networks that add the most keys are evicted; 0 means no
    limit."""
    max_mib: Annotated[int, msgspec.Meta(ge=0)] = PKARR_MAX_MIB
    """The same for the disk space that the packets take; 0 means no limit."""
    denied_keys: list[str] = []
    """Keys (z-base-32) whose packets are refused."""
    allowed_keys: list[str] = []
    """If this isn't empty, only packets of these keys are accepted."""
    puts_per_address: Annotated[float, msgspec.Meta(ge=0)] = 2.0
    """Packets per second that one address (or one /64 of IPv6) may publish; 0 means no limit."""
    puts_per_address_burst: Annotated[int, msgspec.Meta(ge=1)] = 20
    """Packets that one address may publish at once."""
    puts_per_key: Annotated[float, msgspec.Meta(ge=0)] = 1.0
    """Packets per second that may be published under one key; 0 means no limit."""
    puts_per_key_burst: Annotated[int, msgspec.Meta(ge=1)] = 10
    """Packets that may be published under one key at once."""
    puts_in_all: Annotated[float, msgspec.Meta(ge=0)] = 2_000.0
    """Packets per second that this node accepts from all clients together."""
    puts_in_all_burst: Annotated[int, msgspec.Meta(ge=1)] = 4_000
    """Packets that it accepts at once."""
    gets_per_address: Annotated[float, msgspec.Meta(ge=0)] = 100.0
    """Packets per second that one address may request; 0 means no limit."""
    gets_per_address_burst: Annotated[int, msgspec.Meta(ge=1)] = 500
    """Packets that one address may request at once."""
    limit_loopback: bool = False
    """Apply these limits to clients on this machine too."""
