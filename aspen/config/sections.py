"""The `[dns_server]`, `[dns_server.https_config]`, `[iroh]` and `[pkarr]` sections of a node's settings.

The docstring under each field is that setting's entry in docs/reference/configuration.md.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated, Final, Literal, NamedTuple, Self
from urllib.parse import urlsplit

import msgspec

from aspen.base.limits import DNS_WORKERS, PKARR_FUTURE_MS, PKARR_MAX_PACKETS, PKARR_RETENTION_MS
from aspen.config.values import Shared, SharedAtStart, short_repr
from aspen.errors import ConfigError

# After this long without contact, answers are marked as stale with an Extended DNS Error.
_DNS_MAX_STALE_MS: Final = 60_000
# The default of the setting `max_mib`. This size plus the headroom (see below) is less than half of
# `LMDB_MAP_BYTES`.
_PKARR_MAX_MIB: Final = 8_192
# The default and the maximum of the setting `dht_publish_per_sec`.
DHT_PUBLISH_PER_S: Final = 60
_DHT_PUBLISH_MAX_PER_S: Final = 1_000

Port = Annotated[int, msgspec.Meta(ge=0, le=65_535)]

DEFAULT_HTTPS_PORT: Final = 8443
STANDARD_HTTPS_PORT: Final = 443
DEFAULT_DOT_PORT: Final = 8853
DEFAULT_ORIGIN: Final = "aspen.test"
_FORMER_ORIGIN: Final = "aspen.local"
"""The default origin of earlier versions. It is still served, although `.local` is reserved for mDNS."""
_LETS_ENCRYPT: Final = "https://acme-v02.api.letsencrypt.org/directory"
_LETS_ENCRYPT_STAGING: Final = "https://acme-staging-v02.api.letsencrypt.org/directory"


class CertMode(StrEnum):
    """The source of the certificate for HTTPS, DoT and DoQ."""

    MANUAL = "manual"
    """The certificate and its key are read from files."""
    SELF_SIGNED = "self_signed"
    """The node generates a self-signed certificate."""
    LETS_ENCRYPT = "lets_encrypt"
    """The certificate is obtained from Let's Encrypt or another ACME CA (RFC 8555)."""

    @classmethod
    def _missing_(cls, value: object) -> CertMode | None:
        """Accept alternative spellings, such as `LetsEncrypt` or `acme`."""
        names = {
            "manual": cls.MANUAL,
            "files": cls.MANUAL,
            "selfsigned": cls.SELF_SIGNED,
            "letsencrypt": cls.LETS_ENCRYPT,
            "acme": cls.LETS_ENCRYPT,
        }
        return names.get(str(value).lower().replace("_", "").replace("-", ""))


class HttpsConfig(msgspec.Struct, kw_only=True):
    """Settings of the TLS listeners: HTTPS (pkarr relay and DoH), DNS over TLS and DNS over QUIC."""

    port: Port = DEFAULT_HTTPS_PORT
    """TCP port for HTTPS."""
    host: str | None = None
    """One or more addresses to listen on. By default, HTTPS uses the hosts of `http_addr`, and DoT and DoQ
    use the same addresses as plain DNS."""
    domains: list[str] = []
    """Domain names and IP addresses to include in the certificate."""
    cert_mode: CertMode | None = None
    """How to obtain the certificate: `manual` (from files), `self_signed` or `lets_encrypt`. Defaults to
    `manual` if `cert_file` is set, and to `self_signed` otherwise."""
    cert_file: str | None = None
    """PEM file containing the certificate, followed by any intermediate certificates. The node reloads the
    file when it changes. With `lets_encrypt`, it is used until the CA has issued a certificate."""
    key_file: str | None = None
    """PEM file containing the private key."""
    letsencrypt_contact: Shared[str | None] = None
    """Contact email address for the ACME account."""
    letsencrypt_prod: bool = False
    """Use the production CA of Let's Encrypt for `domains`. If false, certificates come from its staging CA,
    which browsers don't trust. `acme_domains` always uses the production CA."""
    acme_directory: Shared[str | None] = None
    """Directory URL of an ACME CA to use instead of Let's Encrypt (RFC 8555 §7.1.1)."""
    acme_ca_file: Shared[str | None] = None
    """PEM file with the CA certificates used to verify the ACME server, if it isn't publicly trusted. Every
    voter needs this file."""
    acme_challenge: Literal["http-01", "tls-alpn-01", "dns-01"] = "http-01"
    """How the CA validates `domains`. It connects to port 80 for `http-01` and to port 443 for
    `tls-alpn-01` (RFC 8737). For `dns-01`, it looks up a record that the cluster adds to its own zones.
    Wildcard certificates require `dns-01`."""
    acme_profile: Shared[str | None] = None
    """Certificate profile to request, such as `shortlived`. By default the CA chooses."""
    acme_eab_kid: str | None = None
    """Key ID for external account binding, if the CA requires it (RFC 8555 §7.3.4)."""
    acme_eab_hmac_key: str | None = None
    """HMAC key for `acme_eab_kid`, in the base64url form that the CA provides."""
    tls_library: Literal["ssl", "utls"] = "ssl"
    """The TLS implementation for HTTPS and DoT. `ssl` is Python's standard module. `utls` has faster
    handshakes and needs the extra `aspen-dns[utls]`. It is a young package that would hold the private key,
    and your distribution's security updates don't cover its copy of BoringSSL."""
    enable_dot: bool = True
    """Serve DNS over TLS."""
    dot_port: Port = DEFAULT_DOT_PORT
    """TCP port for DNS over TLS. The standard port is 853."""
    enable_doq: bool = True
    """Serve DNS over QUIC."""
    doq_port: Port = DEFAULT_DOT_PORT
    """UDP port for DNS over QUIC. The standard port is 853."""

    def __post_init__(self) -> None:
        if self.cert_mode is not None:
            self.cert_mode = CertMode(self.cert_mode)

    @property
    def mode(self) -> CertMode:
        """The effective certificate mode: `cert_mode`, or its default if it is not set."""
        if self.cert_mode is not None:
            return self.cert_mode
        return CertMode.MANUAL if self.cert_file is not None else CertMode.SELF_SIGNED

    @property
    def directory_url(self) -> str:
        """The CA for `domains`."""
        is_staging = self.acme_directory is None and not self.letsencrypt_prod
        return _LETS_ENCRYPT_STAGING if is_staging else self.production_url

    @property
    def production_url(self) -> str:
        """The CA for `acme_domains`."""
        return self.acme_directory or _LETS_ENCRYPT

    @property
    def acme_binding(self) -> tuple[str, str] | None:
        """The key ID and HMAC key for external account binding, or None unless both are set."""
        if self.acme_eab_kid is None or self.acme_eab_hmac_key is None:
            return None
        return self.acme_eab_kid, self.acme_eab_hmac_key


class DnsServerConfig(msgspec.Struct, kw_only=True):
    """Settings of the DNS server and the pkarr relay."""

    enable: bool = True
    """Answer DNS queries. The pkarr relay is served even if this is false."""
    dns_port: Port | None = None
    """Alias of the top-level `dns_port`."""
    port: Port | None = None
    """Alias of the top-level `dns_port`."""
    host: str | None = None
    """One or more addresses to listen on for DNS. Defaults to the top-level `host`."""
    http_addr: str | None = None
    """Alias of the top-level `http_addr`."""
    https_config: HttpsConfig | None = None
    """Settings for HTTPS, DNS over TLS and DNS over QUIC. All three are off if this section is absent."""
    acme_domains: Shared[list[str]] = []
    """Names under which every member also serves HTTPS on port 443, with one certificate that the cluster
    obtains from Let's Encrypt, or from `acme_directory`. Members need `[dns_server.https_config]`."""
    origin: str | None = None
    """A single pkarr origin, which is added to `origins`."""
    origins: Shared[list[str]] = []
    """pkarr origins: the domains under which published records are served, as `<name>.<key>.<origin>`. The
    root (`.`) is allowed."""
    data_dir: str | None = None
    """Ignored, and only accepted for compatibility. Records are stored in the top-level `data_dir`."""
    enable_dht_fallback: SharedAtStart[bool] = False
    """When a DNS or HTTP client requests a key that the cluster doesn't have, look it up in the BitTorrent
    DHT. Once per TTL, also look there for a newer version of a stored packet."""
    enable_dht_publish: SharedAtStart[bool | None] = None
    """Publish accepted packets to the BitTorrent DHT. Defaults to true if both `iroh.enable_pkarr` and
    `iroh.enable_pkarr_dht` are true."""
    dht_publish_per_sec: SharedAtStart[Annotated[int, msgspec.Meta(ge=1, le=_DHT_PUBLISH_MAX_PER_S)]] = (
        DHT_PUBLISH_PER_S
    )
    """Maximum number of packets per second that this node publishes to the DHT. This also limits how many
    keys stay in the DHT, because the leader must republish each packet before it expires there after two
    hours. The default rate is enough for at least 216,000 keys."""
    dht_bootstrap_nodes: list[str] = []
    """DHT bootstrap nodes, as `host:port`. Defaults to well-known public nodes."""
    dht_port: Port = 0
    """UDP port for DHT traffic. 0 selects any free port. The socket binds `quic_host` if that is a public
    IPv4 address, or a private one and this port is set. Otherwise, it binds all addresses."""
    store_dht_results: Shared[bool] = False
    """Store packets found in the DHT as if they had been published to this cluster."""
    workers: Annotated[int, msgspec.Meta(ge=0, le=DNS_WORKERS)] = 0
    """Number of worker processes that answer DNS queries over UDP. With 0, the main process answers them
    itself, and starts no child processes at all unless `http_workers` is set. For a node embedded in a Python
    program, the default is 0."""
    cookies: Literal["off", "on", "required"] = "on"
    """Support for DNS cookies (RFC 7873). With `required`, a UDP query that has a cookie is answered only if
    it includes a valid server cookie. Queries without any cookie are always answered."""
    rrl_rate: Shared[Annotated[int, msgspec.Meta(ge=0, le=1_000_000)]] = 0
    """Response rate limiting (RRL): the maximum number of similar responses per second to one network (an
    IPv4 /24 or an IPv6 /56). 0 disables RRL."""
    rrl_slip: Shared[Annotated[int, msgspec.Meta(ge=0, le=100)]] = 2
    """Instead of dropping every response that exceeds `rrl_rate`, send one in this many as an empty truncated
    response, so that the client retries over TCP. 0 drops all of them."""
    rrl_exempt: Shared[list[str]] = msgspec.field(default_factory=lambda: ["127.0.0.0/8", "::1"])
    """Networks that are exempt from response rate limiting."""
    nsid: str | None = None
    """Name server identifier (NSID, RFC 5001), sent to clients that request it. Defaults to `node-<id>`. An
    empty string disables it."""
    identity: str | None = None
    """Answer to CHAOS TXT queries for id.server and hostname.bind. Defaults to `node-<id>`. With an empty
    string, these queries are refused."""
    version: str = "Aspen"
    """Answer to CHAOS TXT queries for version.bind and version.server. With an empty string, these queries
    are refused."""
    minimal_responses: bool = False
    """Omit optional records from the additional section."""
    query_log: str | None = None
    """Path of the query log (JSON lines), relative to `data_dir`. It is written only if `query_log_every` is
    set too. The log contains whole client IP addresses."""
    query_log_every: Annotated[int, msgspec.Meta(ge=0, le=1_000_000)] = 0
    """Sample one in this many queries for `query_log` and the per-zone metrics. 0 disables both."""
    query_statistics: SharedAtStart[bool] = True
    """Keep the most frequent names and clients of the last day in memory, and allow queries to be watched."""
    query_client_ipv4_bits: SharedAtStart[Annotated[int, msgspec.Meta(ge=0, le=32)]] = 32
    """How many leading bits of a client's IPv4 address the statistics and watches keep."""
    query_client_ipv6_bits: SharedAtStart[Annotated[int, msgspec.Meta(ge=0, le=128)]] = 128
    """How many leading bits of a client's IPv6 address the statistics and watches keep."""
    resolvers: Shared[list[str]] = []
    """Recursive resolvers, as `host` or `host:port`. The node forwards queries to them (see `forward_for`),
    and uses them to look up ALIAS targets (see `alias_outside`), and name servers when it checks a DS record
    or an ACME `dns-01` challenge. Forwarding requires a list of IP addresses. Otherwise the default is the
    resolvers in `/etc/resolv.conf`."""
    alias_outside: Shared[bool] = False
    """Let ALIAS records follow names outside the cluster, which are looked up through `resolvers`. Anyone who
    may edit a zone can then publish the addresses that those resolvers know."""
    forward_for: Shared[list[str]] = []
    """Networks whose machines may use this node as their only name server. Their queries for names that the
    cluster doesn't hold are forwarded to `resolvers`. Off by default."""
    subnet_from: list[str] = []
    """Networks of resolvers whose EDNS Client Subnet option selects the view. They can read every view. The
    option is ignored in all other queries."""
    query_acl: Shared[list[str]] = []
    """Networks that may query this node. An empty list allows all. A zone can restrict access further."""
    kv_prefix: Shared[str | None] = None
    """Expose keys with this prefix over DNS: the TXT record of `b.a.kv.<origin>` is the value of the key
    `<kv_prefix>a/b`. Off if unset or empty."""
    max_stale_ms: Annotated[int, msgspec.Meta(ge=0)] = _DNS_MAX_STALE_MS
    """Answers count as stale once the node has had no contact with the cluster for this long. With 0, answers
    never count as stale."""
    stale_answers: Literal["mark", "refuse"] = "mark"
    """How to handle stale answers: `mark` adds extended DNS error 3 (RFC 8914), and `refuse` responds with
    SERVFAIL and extended DNS error 22."""

    @property
    def acme_names(self) -> tuple[str, ...]:
        """The names in `acme_domains`, in lower case and without the trailing dot."""
        return tuple(dict.fromkeys(name.lower().removesuffix(".") for name in self.acme_domains))

    @property
    def all_origins(self) -> tuple[str, ...]:
        """The configured or default pkarr origins, in lower case and without the trailing dot."""
        names = self.origins if self.origin is None else [self.origin, *self.origins]
        normalized = [name.lower().rstrip(".") or "." for name in names]
        return tuple(dict.fromkeys(normalized)) or (DEFAULT_ORIGIN, _FORMER_ORIGIN)


DEFAULT_DNS_DISCOVERY_URL: Final = "https://dns.iroh.link"
_DNS_PORT: Final = 53
_DOH_PATH: Final = "/dns-query"


class DnsUrl(NamedTuple):
    """The address of a DNS server. It is queried over HTTPS if `doh_url` is set, else over UDP and TCP."""

    host: str
    port: int
    """The server's port. It is 0 if `doh_url` is set and doesn't specify a port."""
    doh_url: str | None

    @classmethod
    def parse(cls, text_untrusted: str) -> Self:
        """Parse `dns://host[:port]` or `https://host[:port][/path]`.

        The default port for `dns://` is 53, and the default path is `/dns-query`. Raises `ConfigError` if the
        URL is invalid.
        """
        text = text_untrusted.strip()
        try:
            parts = urlsplit(text)
            host = parts.hostname
            port = parts.port
        except ValueError:
            host = port = None
        if host and not (parts.query or parts.fragment or parts.username):
            has_path = parts.path not in ("", "/")
            if parts.scheme == "dns" and not has_path:
                return cls(host, port or _DNS_PORT, doh_url=None)
            if parts.scheme in ("https", "http"):
                doh_url = text if has_path else text.rstrip("/") + _DOH_PATH
                return cls(host, port or 0, doh_url)
        raise ConfigError(
            f"iroh.dns_discovery_url: {short_repr(text_untrusted)} is not dns://host:port or https://host/dns-query"
        )


class RelayMode(StrEnum):
    """Selects the NAT relays that a node may use. See `IrohConfig.relay_mode`."""

    DEFAULT = "default"
    CUSTOM = "custom"
    DISABLED = "disabled"


class IrohConfig(msgspec.Struct, kw_only=True):
    """Settings for peer discovery and NAT traversal. The names follow iroh's."""

    secret_key: str | None = None
    """The node's identity key, as 64 hexadecimal digits. Defaults to the key in `<data_dir>/identity.key`."""
    relay_url: str | None = None
    """NAT relay to use when nodes can't reach each other directly. It is tried before `relay_urls`."""
    relay_urls: list[str] = []
    """NAT relays to use when nodes can't reach each other directly. All nodes should have the same list."""
    relay_mode: RelayMode = RelayMode.DEFAULT
    """Which NAT relays to use: `default` uses the configured relays and any that other nodes announce,
    `custom` uses only the configured relays, and `disabled` uses none."""
    relay_server: bool = False
    """Act as a NAT relay for the cluster's nodes, at `/relay` on the public HTTP listeners."""
    relay_server_url: str | None = None
    """URL at which other nodes can reach this NAT relay. By default, it is derived from `http_addr`, unless
    that is a loopback address."""
    enable_gossip: bool = True
    """Exchange node addresses by gossip."""
    gossip_ticket: str | None = None
    """Alias of the top-level `ticket`."""
    enable_mdns: bool = True
    """Use multicast DNS to announce this node and discover other nodes on the local network."""
    enable_dns_discovery: bool = False
    """Look up the addresses of the cluster's nodes in DNS."""
    dns_discovery_url: str | None = None
    """DNS server for discovery: `dns://host:port`, or `https://host[/path]` for DNS over HTTPS. Defaults to
    `https://dns.iroh.link`."""
    dns_discovery_origin: str | None = None
    """Domain that contains the discovery records `_aspen._udp.<origin>` and `_iroh.<endpoint id>.<origin>`.
    By default, the node tries its own pkarr origins and the host name of the discovery server."""
    enable_pkarr: bool = False
    """Use pkarr to publish this node's address and to look up the addresses of other nodes."""
    enable_pkarr_dht: bool = True
    """Use the BitTorrent DHT for pkarr discovery. Only applies with `enable_pkarr`."""
    enable_pkarr_relay: bool = True
    """Use pkarr relays for pkarr discovery. Only applies with `enable_pkarr`."""
    include_pkarr_direct_addresses: bool = True
    """Publish this machine's IP addresses in addition to its NAT relay."""
    pkarr_republish_delay_secs: Annotated[int, msgspec.Meta(ge=0)] = 600
    """Interval at which the node republishes its address."""
    pkarr_relay_url: str | None = None
    """pkarr relay to which the node publishes its address. Defaults to `https://dns.iroh.link/pkarr`."""
    pkarr_relay_urls: list[str] = []
    """Additional pkarr relays. The node publishes to all of them."""
    enable_raft_auth: bool = True
    """Has no effect, because nodes always authenticate each other. Setting it to false logs a warning."""
    bootstrap_nodes: list[str] = []
    """Nodes of the cluster to contact, as `host` or `host:port` (default port 7300). Unlike with `peers`, you
    don't need to know their endpoint IDs."""

    @property
    def relays(self) -> list[str]:
        return [url for url in (self.relay_url, *self.relay_urls) if url is not None]

    @property
    def pkarr_relays(self) -> list[str]:
        return [url for url in (self.pkarr_relay_url, *self.pkarr_relay_urls) if url is not None]

    @property
    def dns_discovery(self) -> DnsUrl | None:
        """The DNS server for discovery, or None if DNS discovery is off. Raises `ConfigError` if invalid."""
        if not self.enable_dns_discovery:
            return None
        return DnsUrl.parse(self.dns_discovery_url or DEFAULT_DNS_DISCOVERY_URL)

    def __post_init__(self) -> None:
        self.relay_mode = RelayMode(self.relay_mode)


class PkarrConfig(msgspec.Struct, kw_only=True):
    """Settings of the pkarr relay."""

    retention_secs: Shared[Annotated[int, msgspec.Meta(ge=1)]] = PKARR_RETENTION_MS // 1_000
    """How long a packet is kept after it was last published."""
    strict_ttl: SharedAtStart[bool] = False
    """Treat a record's TTL as its lifetime: stop serving the record if its packet has not been published
    again within the TTL."""
    tombstone_secs: Shared[Annotated[int, msgspec.Meta(ge=1)]] = PKARR_RETENTION_MS // 1_000
    """How long a deleted or unpublished packet is remembered, if that is longer than `retention_secs`.
    During this time, older packets for the same key are rejected."""
    future_secs: Shared[Annotated[int, msgspec.Meta(ge=0)]] = PKARR_FUTURE_MS // 1_000
    """How far a packet's timestamp may be ahead of this node's clock."""
    max_packets: Shared[Annotated[int, msgspec.Meta(ge=0)]] = PKARR_MAX_PACKETS
    """Maximum number of stored packets. Above this limit, packets are evicted, starting with those from the
    client networks that have added the most keys. 0 means no limit."""
    max_mib: Shared[Annotated[int, msgspec.Meta(ge=0)]] = _PKARR_MAX_MIB
    """Maximum disk space for packets, with the same eviction policy as `max_packets`. 0 means no limit."""
    open_publishing: Shared[bool] = True
    """Whether anybody may publish packets. If false, only allowed keys and relay tokens can."""
    open_reading: Shared[bool] = True
    """Whether anybody may fetch packets over HTTP. If false, that needs a relay token. DNS isn't affected."""
    denied_keys: Shared[list[str]] = []
    """Public keys (z-base-32) whose packets are rejected."""
    allowed_keys: Shared[list[str]] = []
    """If not empty, only packets signed by these public keys are accepted."""
    puts_per_address: Shared[Annotated[float, msgspec.Meta(ge=0)]] = 2.0
    """Packets per second that one IP address (or one IPv6 /64) may publish. 0 means no limit."""
    puts_per_address_burst: Shared[Annotated[int, msgspec.Meta(ge=1)]] = 20
    """Burst size for `puts_per_address`."""
    puts_per_key: Shared[Annotated[float, msgspec.Meta(ge=0)]] = 1.0
    """Packets per second that may be published for one public key. 0 means no limit."""
    puts_per_key_burst: Shared[Annotated[int, msgspec.Meta(ge=1)]] = 10
    """Burst size for `puts_per_key`."""
    puts_in_all: Shared[Annotated[float, msgspec.Meta(ge=0)]] = 2_000.0
    """Total rate limit: packets per second that this node accepts from all clients combined."""
    puts_in_all_burst: Shared[Annotated[int, msgspec.Meta(ge=1)]] = 4_000
    """Burst size for `puts_in_all`."""
    gets_per_address: Shared[Annotated[float, msgspec.Meta(ge=0)]] = 100.0
    """Packets per second that one IP address may request. 0 means no limit."""
    gets_per_address_burst: Shared[Annotated[int, msgspec.Meta(ge=1)]] = 500
    """Burst size for `gets_per_address`."""
    limit_loopback: Shared[bool] = False
    """Apply the rate limits to loopback clients too."""
