"""The settings of a node, their defaults, and the checks whether they can work together.

A `ClusterBootstrapConfig` is a value. Programs that contain a node build it in Python, and `aspen node run`
builds it from the environment, a TOML file and flags (`sources.py`). Its constructor derives settings from
others: timings from the profile, ports from `[dns_server]`. `validate` raises `ConfigError` naming all
settings that can't work or aren't safe, and returns warnings for probable mistakes, settings without effect
included.
"""

from __future__ import annotations

import importlib.util
import os
import re
import shutil
from collections.abc import Callable, Collection, Iterator
from functools import cache
from ipaddress import IPv4Network, IPv6Network, ip_network
from pathlib import Path
from typing import Annotated, Any, Final, Self
from urllib.parse import urlsplit

import msgspec

from aspen import limits
from aspen.base.z32 import decode_key
from aspen.config import sections
from aspen.config.values import (
    RENAMED_SETTINGS,
    SECRET_SETTINGS,
    ControlBackend,
    LogFormat,
    LogLevel,
    ManualPeer,
    Profile,
    by_setting,
    is_address,
    is_loopback,
    parse_address,
    parse_peer,
    parse_place,
    settings,
    shortened,
    shown,
    types_of,
    wrong_type,
)
from aspen.errors import ConfigError, IdentityError
from aspen.identity import ClusterSecret, EndpointId, Identity

Milliseconds = Annotated[int, msgspec.Meta(ge=0, le=3_600_000)]
NodeId = Annotated[int, msgspec.Meta(ge=0, le=limits.RAFT_NODE_ID)]

DEFAULT_HOST: Final = "127.0.0.1"
ALL_ADDRESSES: Final = "0.0.0.0"  # noqa: S104
DEFAULT_DNS_PORT: Final = 5300
DEFAULT_HTTP_ADDR: Final = "127.0.0.1:8080"
DEFAULT_QUIC_PORT: Final = 7300
NOT_GIVEN: Final = ""
"""The constructor replaces this host by one that follows from other settings."""
FROM_PROFILE: Final = -1
"""The constructor replaces this timing by that of the profile."""


TIMINGS: Final = ("heartbeat_interval_ms", "election_timeout_min_ms", "election_timeout_max_ms")
_TIMINGS: Final = {Profile.DEFAULT: (500, 1_500, 3_000), Profile.LAN: (50, 150, 300)}


class ClusterBootstrapConfig(msgspec.Struct, kw_only=True):
    """The settings with which `bootstrap_node` starts a node."""

    node_id: NodeId = 0
    """Id of this node, from 1. No other node of the cluster may have it. With `auto_cluster`, a new node
    whose id is taken joins under a free one."""
    node_name: str = ""
    """Name of this node in statuses and logs, and for commands that take a member. By default the host's
    name."""
    data_dir: Path | str | None = None
    """Directory for the node's data. By default `aspen-node-<node_id>` in the working directory, or
    `aspen-node` if the node receives its id when it joins."""
    host: str = NOT_GIVEN
    """Address that DNS and QUIC bind. By default DNS binds 127.0.0.1, and QUIC all addresses: there, other
    nodes must prove that they know the cluster secret."""
    cluster_secret: str = ""
    """The cluster secret. It must be the same on every node; there is no default."""
    cluster_secret_file: str | None = None
    """File with the cluster secret in its first line. Each further line is a secret that is accepted too.
    SIGHUP makes the node read the file again."""
    cluster_secret_accepted: list[str] = []
    """Secrets that are accepted from other nodes besides `cluster_secret`, while you change it."""
    dns_port: sections.Port = DEFAULT_DNS_PORT
    """UDP and TCP port of DNS; 0 means any free port. The registered port is 53."""
    http_addr: str = DEFAULT_HTTP_ADDR
    """Address of the HTTP listener. It serves the pkarr relay, and also the admin routes if it is a loopback
    address or `admin_token` is set."""
    admin_addr: str | None = None
    """Address of a separate listener for the admin routes (keys, zones, cluster)."""
    admin_token: str | None = None
    """Bearer token of the admin routes. They are served on an address that isn't loopback only if it is
    set."""
    admin_token_file: str | None = None
    """File with the admin token in its first line. Each further line is a token that is accepted too. SIGHUP
    makes the node read the file again."""
    admin_token_accepted: list[str] = []
    """Tokens that are accepted besides `admin_token`, while you change it."""
    trusted_proxies: list[str] = []
    """Networks (CIDR) of proxies whose `Forwarded` and `X-Forwarded-For` headers the node trusts. With one on
    this machine, set `admin_addr`, too."""
    http_idle_secs: Annotated[int, msgspec.Meta(ge=1, le=86_400)] = limits.HTTP_KEEPALIVE_MS // 1_000
    """Close HTTP connections without a request for so long. If a load balancer before the node keeps them for
    longer, clients sporadically receive 502 from it."""
    http_max_connections: Annotated[int, msgspec.Meta(ge=0)] = 0
    """How many connections the public HTTP and HTTPS listeners keep open together. Beyond it, the longest
    idle one is closed. 0 means two thirds of the file limit, or fewer if memory is scarce."""
    quic_host: str = NOT_GIVEN
    """Address that QUIC binds, if it isn't that of `host`."""
    quic_port: sections.Port = DEFAULT_QUIC_PORT
    """UDP port for connections between nodes; 0 means any free port."""
    raft_tcp: bool = True
    """Replicate over TCP where that is possible, which takes less processor time than QUIC. The node accepts
    members' TCP connections at the port with the number of `quic_port`, if it is free."""
    ractor_port: sections.Port | None = None
    """Accepted for old configurations, without effect. The port between nodes is `quic_port`."""
    peers: list[str] = []
    """Other members: `2@<endpoint id>` or `2@<endpoint id>@host:port`."""
    ticket: str | None = None
    """Ticket from `aspen cluster ticket`. The node joins that cluster, unless it is a member already."""
    learner: bool = False
    """Join without a vote, as a read replica."""
    auto_cluster: Annotated[int, msgspec.Meta(ge=0, le=limits.RAFT_MEMBERS)] = 0
    """Found a cluster of this many nodes, as soon as they have found each other. All of them need the same
    value."""
    replace_after_secs: Annotated[int, msgspec.Meta(ge=0, le=limits.REPLACE_AFTER_MAX_S)] = 0
    """With `auto_cluster`: a voter that has been silent or unable to write to disk for so long (at least
    30) is replaced by a spare, a node that waits for a vote. A spare in that state is removed. 0 leaves this
    to you."""
    init: bool = False
    """Found a cluster of this node and its `peers`, unless the node is a member already. Without `peers` and
    `node_id` the node id is 1."""
    heartbeat_interval_ms: Milliseconds = FROM_PROFILE
    """Time between the leader's heartbeats. 500 by default, 50 in the `lan` profile."""
    election_timeout_min_ms: Milliseconds = FROM_PROFILE
    """Shortest time without a heartbeat after which a node starts an election. 1500 by default, 150 in the
    `lan` profile."""
    election_timeout_max_ms: Milliseconds = FROM_PROFILE
    """Longest time without a heartbeat after which a node starts an election. 3000 by default, 300 in the
    `lan` profile."""
    log_keep_entries: Annotated[int, msgspec.Meta(ge=1)] = limits.RAFT_LOG_KEEP_ENTRIES
    """Number of applied log entries to keep. A member that needs older ones receives a snapshot."""
    log_keep_mib: Annotated[int, msgspec.Meta(ge=1)] = limits.RAFT_LOG_KEEP_BYTES // 1_048_576
    """Keep fewer entries if they take more disk space than this."""
    lock_store: bool = False
    """Lock the store in memory, so that the kernel never evicts it from the page cache. The limit of locked
    memory (`LimitMEMLOCK=`, `ulimit -l`) must exceed the store's size."""
    profile: Profile = Profile.DEFAULT
    """A set of timings: `default`, or `lan` for a fast network."""
    control_backend: ControlBackend = ControlBackend.RAFT
    """`raft`, or `deterministic` for a cluster in memory, for tests."""
    log_format: LogFormat = LogFormat.AUTO
    """`auto` writes text on a terminal, and JSON lines otherwise."""
    log_level: LogLevel = LogLevel.INFO
    """Messages below this level are not logged."""
    hash_check_interval_secs: Annotated[int, msgspec.Meta(ge=0, le=limits.HASH_CHECK_INTERVAL_MAX_S)] = (
        limits.HASH_CHECK_INTERVAL_S
    )
    """While this node leads, it compares the state hashes of all members this often; 0 turns the check off.
    With much data it waits longer, so that hashing takes at most 2 % of the time."""
    slow_operation_ms: Annotated[int, msgspec.Meta(ge=0)] = limits.SLOW_OPERATION_MS
    """Log requests, commits and DNS answers over connections that take longer than this; 0 logs none."""
    iroh: sections.IrohConfig = msgspec.field(default_factory=sections.IrohConfig)
    dns_server: sections.DnsServerConfig = msgspec.field(default_factory=sections.DnsServerConfig)
    pkarr: sections.PkarrConfig = msgspec.field(default_factory=sections.PkarrConfig)

    # The old names in `RENAMED_SETTINGS`. They are fields so that the constructor accepts them.
    cookie: str = ""
    cookie_file: str | None = None
    cookie_accepted: list[str] = []

    def __post_init__(self) -> None:
        for old, new in RENAMED_SETTINGS.items():
            setattr(self, new, _merge_renamed(old, getattr(self, old), getattr(self, new)))
        self.profile = Profile(self.profile)  # in Python, plain strings will do
        self.control_backend = ControlBackend(self.control_backend)
        self.log_format, self.log_level = LogFormat(self.log_format), LogLevel(self.log_level)
        self.quic_host = self.quic_host or self.host or ALL_ADDRESSES
        self.host = self.host or DEFAULT_HOST
        for name, from_profile in zip(TIMINGS, _TIMINGS[self.profile], strict=True):
            if getattr(self, name) == FROM_PROFILE:
                setattr(self, name, from_profile)
        dns = self.dns_server
        self.dns_port = _one("dns_port", self.dns_port, DEFAULT_DNS_PORT, dns.dns_port, dns.port)
        self.http_addr = _one("http_addr", self.http_addr, DEFAULT_HTTP_ADDR, dns.http_addr)
        if self.ticket is None:
            self.ticket = self.iroh.gossip_ticket

    def __setattr__(self, name: str, value: Any) -> None:
        for spelling in _both_names(name):
            msgspec.Struct.__setattr__(self, spelling, value)

    def __repr__(self) -> str:
        shown = (
            f"{path}={'…' if path in SECRET_SETTINGS and value else repr(value)}"
            for path, value, default in settings(self)
            if value != default and path not in RENAMED_SETTINGS
        )
        return f"ClusterBootstrapConfig({', '.join(shown)})"

    @property
    def data_path(self) -> Path:
        default = f"aspen-node-{self.node_id}" if self.node_id else "aspen-node"
        return Path(self.data_dir if self.data_dir is not None else default)

    @property
    def proxy_networks(self) -> tuple[IPv4Network | IPv6Network, ...]:
        return tuple(ip_network(text.strip()) for text in self.trusted_proxies)

    @property
    def all_cluster_secrets(self) -> tuple[str, ...]:
        """The cluster secret, then those that are accepted too."""
        return tuple(dict.fromkeys([self.cluster_secret, *self.cluster_secret_accepted]))

    all_cookies = all_cluster_secrets  # the old name

    @property
    def admin_tokens(self) -> tuple[str, ...]:
        """All tokens of the admin routes; empty if they need none."""
        given = [self.admin_token] if self.admin_token else []
        return tuple(dict.fromkeys([*given, *self.admin_token_accepted]))

    @property
    def http_listen(self) -> tuple[str, int]:
        return parse_address("http_addr", self.http_addr)

    @property
    def admin_listen(self) -> tuple[str, int] | None:
        """The address of the separate admin listener, if there is one."""
        return parse_address("admin_addr", self.admin_addr) if self.admin_addr is not None else None

    @property
    def publishes_to_dht(self) -> bool:
        """Whether accepted packets are published to the DHT."""
        given = self.dns_server.enable_dht_publish
        return given if given is not None else self.iroh.enable_pkarr and self.iroh.enable_pkarr_dht

    @property
    def dns_host(self) -> str:
        return self.dns_server.host if self.dns_server.host is not None else self.host

    @property
    def https_host(self) -> str:
        https = self.dns_server.https_config
        return https.host if https is not None and https.host is not None else self.http_listen[0]

    @property
    def encrypted_dns_host(self) -> str:
        """The address DoT and DoQ bind."""
        https = self.dns_server.https_config
        return https.host if https is not None and https.host is not None else self.dns_host

    @property
    def manual_peers(self) -> tuple[ManualPeer, ...]:
        """`peers`, parsed. An entry for this node itself is left out, so that all nodes can have the same
        list."""
        read = (parse_peer(text) for text in self.peers)
        return tuple(peer for peer in read if peer.node_id != self.node_id)

    @property
    def bootstrap_places(self) -> tuple[tuple[str, int], ...]:
        """`iroh.bootstrap_nodes`, parsed. Raises `ConfigError`."""
        port = self.quic_port or DEFAULT_QUIC_PORT
        return tuple(parse_place("iroh.bootstrap_nodes", text, port) for text in self.iroh.bootstrap_nodes)

    def validate(self) -> list[str]:
        """Raise `ConfigError` with all unusable settings. Returns the warnings."""
        return check(self)

    def replace(self, **changes: Any) -> Self:
        for old, new in RENAMED_SETTINGS.items():
            if old in changes and new in changes:
                changes[new] = _merge_renamed(old, changes[old], changes[new])
            elif old in changes:
                changes[new] = changes[old]
            if new in changes:
                changes[old] = changes[new]
        return msgspec.structs.replace(self, **changes)


@cache
def setting_types() -> dict[str, Any]:
    """Dotted name → type of every setting."""
    return types_of(ClusterBootstrapConfig)


def _both_names(setting: str) -> tuple[str, ...]:
    """Return the old and the new name of a renamed setting, or the only name of any other setting."""
    for names in RENAMED_SETTINGS.items():
        if setting in names:
            return names
    return (setting,)


def _merge_renamed(old: str, old_value: Any, new_value: Any) -> Any:
    """Return the value of a renamed setting. Raises `ConfigError` if its two names disagree."""
    if old_value and new_value and old_value != new_value:
        raise ConfigError(f"{old} is the old name of {RENAMED_SETTINGS[old]}, but they have different values")
    if new_value or old_value is None:
        return new_value
    return old_value


def _one(setting: str, value: Any, default: Any, *other_spellings: Any) -> Any:
    """The value of a setting with several names. Raises `ConfigError` if they have different values."""
    given = [v for v in ((value if value != default else None), *other_spellings) if v is not None]
    if any(v != given[0] for v in given):
        raise ConfigError(
            f"{setting} is given as {' and as '.join(map(shown, given))} "
            f"(at the top level and in [dns_server]): they are the same setting"
        )
    return given[0] if given else default


# --- checks ---------------------------------------------------------------------------------

TOKEN_SHORT_CHARS: Final = 16
_LOOPBACK: Final = (ip_network("127.0.0.0/8"), ip_network("::1"))
_BASE64URL: Final = re.compile(r"[A-Za-z0-9_-]+={0,2}")


def check(config: ClusterBootstrapConfig, given: frozenset[str] = frozenset()) -> list[str]:
    """Raise `ConfigError` with all unusable settings. Returns the warnings."""
    problems = list(_type_errors(config)) or list(_value_errors(config))  # which relies on the types
    if problems:
        raise ConfigError(*by_setting(problems))
    return [*_warnings(config), *_without_effect(config, given)]


def _type_errors(config: ClusterBootstrapConfig) -> Iterator[str]:
    types = setting_types()
    for path, value, _default in settings(config):
        if path in RENAMED_SETTINGS:
            continue
        plain = os.fspath(value) if isinstance(value, Path) else value
        try:
            msgspec.convert(plain, types.get(path), strict=True)  # an absent section is None
        except msgspec.ValidationError:
            yield wrong_type(path, value, types[path])


def _value_errors(config: ClusterBootstrapConfig) -> Iterator[str]:
    founds_alone = config.init and not config.peers
    if config.node_id == 0 and not (config.ticket or config.auto_cluster or founds_alone):
        yield (
            "node_id must not be 0: give every node of a cluster an id of its own, from 1, "
            "or a ticket or auto_cluster, with which a node is given one"
        )
    name, most = config.node_name, limits.NODE_NAME_CHARS
    if " " in name or not name.isprintable() or len(name) > most:
        yield f"node_name: {shown(name)} is not a word of up to {most} characters"
    yield from _secret_errors(config)
    if config.auto_cluster and config.init:
        yield "init and auto_cluster can't be combined: each of them founds a cluster"
    if config.auto_cluster and config.learner:
        yield "learner and auto_cluster can't be combined: a learner can't found a cluster, it needs a ticket"
    if config.replace_after_secs:
        if not config.auto_cluster:
            yield "replace_after_secs needs auto_cluster: with it, new nodes wait for a vote"
        if config.replace_after_secs < (least := limits.REPLACE_AFTER_MIN_S):
            yield f"replace_after_secs must be 0 or at least {least}: a node that starts again needs time"
    if config.ticket and config.init:
        yield "init and ticket can't be combined: init founds a cluster, a ticket joins one"
    for name in TIMINGS:
        if getattr(config, name) == 0:
            yield f"{name} must be greater than 0"
    if config.election_timeout_max_ms <= config.election_timeout_min_ms:
        yield (
            f"election_timeout_max_ms ({config.election_timeout_max_ms}) must be greater than "
            f"election_timeout_min_ms ({config.election_timeout_min_ms})"
        )
    if config.iroh.secret_key is not None:
        try:
            Identity.from_hex(config.iroh.secret_key)
        except IdentityError:
            yield "iroh.secret_key must be 64 hexadecimal digits"
    parent = config.data_path.absolute().parent
    if not parent.is_dir():
        yield f"data_dir: its parent directory {shortened(str(parent))} does not exist"
    if config.control_backend is not ControlBackend.RAFT:
        yield "control_backend: only raft can run a node"
    yield from _address_errors(config)
    for origin in config.dns_server.all_origins:
        if not _is_domain_name(origin):
            yield f"dns_server.origins: {shown(origin)} is not a domain name"
    dns = config.dns_server
    for setting, networks in (("rrl_exempt", dns.rrl_exempt), ("query_acl", dns.query_acl)):
        for network in networks:
            try:
                ip_network(network, strict=False)
            except ValueError:
                given = shown(network)
                yield f"dns_server.{setting}: {given} is not an address or a network such as 192.0.2.0/24"
    for setting, text in (("nsid", dns.nsid), ("identity", dns.identity), ("version", dns.version)):
        if text is not None and len(text.encode()) > limits.DNS_STRING_BYTES:
            yield f"dns_server.{setting}: longer than {limits.DNS_STRING_BYTES} bytes, the limit of DNS"
    if config.dns_server.https_config is not None:
        yield from _https_errors(config.dns_server.https_config)
    yield from _pkarr_errors(config)
    yield from _outside_errors(config)
    yield from _relay_errors(config)


def _refusal(where: str, read: Callable[..., object], *arguments: object) -> Iterator[str]:
    """Why `read` refuses its arguments, if it does."""
    try:
        read(*arguments)
    except (ConfigError, IdentityError, ValueError) as error:
        yield f"{where}{error}"


def _relay_errors(config: ClusterBootstrapConfig) -> Iterator[str]:
    iroh = config.iroh
    given = [("relay_url", iroh.relay_url)] + [("relay_urls", url) for url in iroh.relay_urls]
    for setting, url in [*given, ("relay_server_url", iroh.relay_server_url)]:
        if url is not None and not _is_http_url(url, ("http", "https", "ws", "wss")):
            yield f"iroh.{setting}: {shown(url)} is not the URL of a relay, like https://relay.example.com"
    relays = set(iroh.relays)
    if iroh.relay_mode is sections.RelayMode.CUSTOM and not relays:
        yield 'iroh.relay_mode is "custom" but iroh.relay_urls is empty'
    if len(relays) > limits.RELAY_URLS:
        yield f"iroh.relay_urls: a node uses {limits.RELAY_URLS} relays at most, not {len(relays)}"
    if iroh.relay_server_url is not None and not iroh.relay_server:
        yield "iroh.relay_server_url is given but iroh.relay_server is off"


def _secret_errors(config: ClusterBootstrapConfig) -> Iterator[str]:
    if config.cluster_secret or not config.ticket:  # who shows a signed ticket is told the cluster_secret
        yield from _refusal("cluster_secret: ", ClusterSecret, config.cluster_secret)
    for setting in ("cluster_secret_accepted", "admin_token_accepted"):
        if len(getattr(config, setting)) > limits.SECRETS_ACCEPTED:
            yield f"{setting}: more than {limits.SECRETS_ACCEPTED}: remove those that are no longer used"
    for number, cluster_secret in enumerate(config.cluster_secret_accepted, 1):
        yield from _refusal(f"cluster_secret_accepted, number {number}: ", ClusterSecret, cluster_secret)
    if config.admin_token is not None and not config.admin_token.strip():
        yield "admin_token is empty"
    if config.admin_token_accepted and not config.admin_token:
        yield "admin_token_accepted needs an admin_token"
    if any(not token.strip() for token in config.admin_token_accepted):
        yield "admin_token_accepted: one of them is empty"


def _address_errors(config: ClusterBootstrapConfig) -> Iterator[str]:
    try:
        _ = config.http_listen
        admin = config.admin_listen
    except ConfigError as error:
        yield str(error)
    else:
        if admin is not None and not is_loopback(admin[0]) and not config.admin_token:
            yield f"admin_addr {config.admin_addr} is not loopback: set admin_token, or bind 127.0.0.1"
    seen: dict[int, EndpointId] = {}
    for text in config.peers:
        try:
            peer = parse_peer(text)
        except ConfigError as error:
            yield str(error)
        else:
            if seen.setdefault(peer.node_id, peer.endpoint_id) != peer.endpoint_id:
                yield f"peers: node {peer.node_id} is given with two endpoint ids"


def _outside_errors(config: ClusterBootstrapConfig) -> Iterator[str]:
    iroh = config.iroh
    for url in iroh.pkarr_relays:
        if not _is_http_url(url):
            yield f"iroh.pkarr_relay_url: {shown(url)} is not an http or https URL"
    if iroh.enable_pkarr and iroh.pkarr_republish_delay_secs == 0:
        yield "iroh.pkarr_republish_delay_secs must be greater than 0"
    if len(iroh.bootstrap_nodes) > limits.BOOTSTRAP_NODES:
        yield f"iroh.bootstrap_nodes: at most {limits.BOOTSTRAP_NODES} hosts, not {len(iroh.bootstrap_nodes)}"
    origin = iroh.dns_discovery_origin
    if origin is not None and not _is_domain_name(origin.rstrip(".") or "."):
        yield f"iroh.dns_discovery_origin: {shown(origin)} is not a domain name"
    if iroh.dns_discovery_url is not None:
        yield from _refusal("", sections.DnsUrl.parse, iroh.dns_discovery_url)
    yield from _refusal("", lambda: config.bootstrap_places)
    for setting in ("dht_bootstrap_nodes", "resolvers"):
        for text in getattr(config.dns_server, setting):
            yield from _refusal("", parse_address, f"dns_server.{setting}", text)


def _is_http_url(text: str, schemes: Collection[str] = ("http", "https")) -> bool:
    try:
        parts = urlsplit(text)
        _ = parts.port
    except ValueError:
        return False
    return parts.scheme in schemes and bool(parts.hostname) and not (parts.query or parts.fragment)


def _https_errors(https: sections.HttpsConfig) -> Iterator[str]:
    section = "dns_server.https_config"
    files = (https.cert_file, https.key_file)
    if https.mode is sections.CertMode.MANUAL and None in files:
        yield f"{section}: cert_mode manual needs cert_file and key_file"
    if https.mode is not sections.CertMode.MANUAL and files != (None, None):
        yield f"{section}: cert_file and key_file are for cert_mode manual, not {https.mode}"
    if https.enable_dot and https.dot_port == https.port != 0:
        yield f"{section}: port and dot_port are both {https.port}: HTTPS and DoT need different ports"
    for domain in https.domains:
        if not (_is_domain_name(domain.rstrip(".")) or is_address(domain)) or domain == ".":
            yield f"{section}.domains: {shown(domain)} is not a domain name"
    if https.mode is sections.CertMode.LETS_ENCRYPT:
        yield from _acme_errors(https, section)


def _acme_errors(https: sections.HttpsConfig, section: str) -> Iterator[str]:
    if not https.domains:
        yield f"{section}: cert_mode lets_encrypt needs domains"
    if https.acme_challenge != "dns-01" and any("*" in domain for domain in https.domains):
        yield f"{section}: only acme_challenge dns-01 proves a wildcard"
    if importlib.util.find_spec("acme") is None:
        yield f"{section}: cert_mode lets_encrypt needs the Python package acme: pip install acme"
    if not https.directory_url.startswith("https://"):
        yield f"{section}.acme_directory must be an https:// URL"
    if (https.acme_eab_kid is None) != (https.acme_eab_hmac_key is None):
        yield f"{section}: acme_eab_kid and acme_eab_hmac_key must be given together"
    if https.acme_eab_hmac_key is not None and not _BASE64URL.fullmatch(https.acme_eab_hmac_key):
        yield f"{section}.acme_eab_hmac_key is not base64url"


def _pkarr_errors(config: ClusterBootstrapConfig) -> Iterator[str]:
    for name in ("denied_keys", "allowed_keys"):
        for text in getattr(config.pkarr, name):
            yield from _refusal(f"pkarr.{name}: {shown(text)}: ", decode_key, text)
    for text in config.trusted_proxies:
        yield from _refusal("trusted_proxies: ", ip_network, text)


def _warnings(config: ClusterBootstrapConfig) -> Iterator[str]:
    iroh = config.iroh
    if iroh.dns_discovery_url is not None and not iroh.enable_dns_discovery:
        yield "iroh.dns_discovery_url has no effect: iroh.enable_dns_discovery is off"
    if iroh.enable_pkarr and not (iroh.enable_pkarr_relay or iroh.enable_pkarr_dht):
        yield "iroh.enable_pkarr_relay and enable_pkarr_dht are both off: enable_pkarr has no effect"
    if iroh.enable_pkarr and not iroh.include_pkarr_direct_addresses and not iroh.relays:
        yield "iroh.include_pkarr_direct_addresses is off and iroh has no relay: there is nothing to publish"
    if iroh.relay_mode is sections.RelayMode.DISABLED and iroh.relays:
        yield 'iroh.relay_mode is "disabled": the relays named are not used'
    if iroh.relay_server and iroh.relay_server_url is None and is_loopback(config.http_listen[0]):
        yield (
            f"iroh.relay_server is on, but http_addr {config.http_addr} is loopback and "
            "iroh.relay_server_url isn't given: no other node is told of it"
        )
    minimum, maximum = config.election_timeout_min_ms, config.election_timeout_max_ms
    if config.heartbeat_interval_ms >= minimum:
        yield (
            f"heartbeat_interval_ms ({config.heartbeat_interval_ms}) is not below election_timeout_min_ms "
            f"({minimum}): followers will start elections although the leader is healthy"
        )
    if minimum < 1_000 and config.profile is not Profile.LAN:
        yield f"election_timeout_min_ms ({minimum}) is below 1000 outside the lan profile"
    if maximum > 10_000:
        yield (
            f"election_timeout_max_ms ({maximum}) is above 10000: after a failure of the leader, writes stop "
            "for a long time"
        )
    for name in ("http_addr", "admin_addr"):
        text = getattr(config, name)
        if text is not None and parse_address(name, text)[1] in (80, 443):
            yield (
                f"{name} uses a well-known port ({text}): binding it needs privileges, and another program "
                "may use it"
            )
    if config.admin_addr is None and not config.admin_token:
        if not is_loopback(config.http_listen[0]):
            yield (
                f"http_addr {config.http_addr} is not a loopback address and neither admin_addr nor "
                "admin_token is set: the kv and cluster routes are not served"
            )
        elif any(ip_network(proxy).overlaps(own) for proxy in config.trusted_proxies for own in _LOOPBACK):
            yield (
                'a proxy on this machine shares its port with admin routes: set admin_addr = "127.0.0.1:8081"'
            )
    if config.admin_token and len(config.admin_token) < TOKEN_SHORT_CHARS:
        yield f"admin_token is shorter than {TOKEN_SHORT_CHARS} characters"
    if any(len(token) < TOKEN_SHORT_CHARS for token in config.admin_token_accepted):
        yield f"admin_token_accepted is shorter than {TOKEN_SHORT_CHARS} characters"
    for setting in ("cluster_secret_file", "admin_token_file"):
        file = getattr(config, setting)
        if file is not None and (command := against_readers(Path(file), config.data_path)):
            yield f"{setting}: others on this machine may read {file}: {command}"
        if file is not None and (getattr(config, setting.removesuffix("_file")) or "").startswith("\ufeff"):
            yield f"{setting}: {file} begins with a byte-order mark, which becomes part of the secret"
    https = config.dns_server.https_config
    public = [("dns_port", config.dns_port, 53, config.dns_host)]
    if https is not None:
        public.append(("dns_server.https_config.port", https.port, 443, config.https_host))
    for name, port, registered, host in public:
        if port == registered and is_loopback(host):
            yield f"{name} is {port}, but only this machine can reach {host}: set the host beside it"
    real = https is None or https.letsencrypt_prod or https.acme_directory is not None
    if https is not None and https.mode is sections.CertMode.LETS_ENCRYPT and not real:
        yield (
            "dns_server.https_config: the certificates of Let's Encrypt's staging authority are for tests: "
            "set letsencrypt_prod for real ones"
        )
    used = _disk_used_percent(config.data_path)
    if used > limits.DISK_WARN_PERCENT:
        yield f"data_dir: its disk is {used:.0f} % full"


# Accepted from files of the earlier documents, though nothing acts on them → what to write instead.
_WITHOUT_EFFECT: Final = {
    "ractor_port": "nodes use quic_port for connections between them",
    "dns_server.data_dir": "records are stored in the top-level data_dir",
}


def _without_effect(config: ClusterBootstrapConfig, given: frozenset[str]) -> Iterator[str]:
    """Settings in `given` cause warnings at their default, too."""
    for path, value, default in settings(config):
        if path in _WITHOUT_EFFECT and value is not None and (value != default or path in given):
            yield f"{path} has no effect: {_WITHOUT_EFFECT[path]}"


def _is_domain_name(text: str) -> bool:
    labels = text.split(".") if text != "." else []
    return len(text) <= 253 and all(
        0 < len(label) <= 63 and label.isascii() and label.isprintable() and " " not in label
        for label in labels
    )


def against_readers(file: Path, data_dir: Path) -> str | None:
    """If others than the node's user can read a secret file: the command that leaves access to it only.

    A file of another user, usually root, may give access to the node's group.
    """
    if not file.exists():
        return None
    found, user, groups = file.stat(), os.geteuid(), [os.getegid(), *os.getgroups()]
    if user == 0 and data_dir.exists():  # root checks the files of a node that runs as the directory's owner
        user, groups = data_dir.stat().st_uid, [data_dir.stat().st_gid]
    by_group = user == 0 or (found.st_uid != user and found.st_gid in groups)
    if not found.st_mode & (0o007 if by_group else 0o077):
        return None
    if user == 0:  # or one that isn't known before the first start
        return f"chown USER {file} && chmod 600 {file}, where USER runs the node"
    return f"chmod 600 {file}" if found.st_uid == user else f"chgrp {groups[0]} {file} && chmod 640 {file}"


def _disk_used_percent(path: Path) -> float:
    existing = next(p for p in (path.absolute(), *path.absolute().parents) if p.exists())
    usage = shutil.disk_usage(existing)
    return 100 * usage.used / usage.total
