"""Enforces the security settings that can't be turned off, and summarizes the others.

A node logs the summary at startup, and `aspen config check` prints it. It says where each secret comes from,
but never includes the secret itself.
"""

from __future__ import annotations

from collections.abc import Callable

from aspen.base.token_secrets import hide_url_tokens
from aspen.config.client_addresses import describe_networks
from aspen.config.cluster import ClusterBootstrapConfig
from aspen.config.forwarding import describe_forwarding
from aspen.config.listeners import (
    ENCRYPTED_PROTOCOLS,
    ListenAddress,
    Listeners,
    SocketAddresses,
    describe_reach,
    join_addresses,
)
from aspen.config.sso import describe_sso

DescribeSource = Callable[[str], str]
"""A function that takes the name of a setting and describes where its value comes from."""


def apply_security_defaults(config: ClusterBootstrapConfig) -> dict[str, str]:
    """Override settings that would make the node unsafe. Return a warning for each, keyed by its name."""
    if config.iroh.enable_raft_auth:
        return {}
    config.iroh.enable_raft_auth = True
    if config.iroh.enable_pkarr:
        reason = "nodes discovered through a public directory (iroh.enable_pkarr) must be authenticated"
    else:
        reason = "nodes always authenticate each other"
    return {"iroh.enable_raft_auth": f"iroh.enable_raft_auth = false is overruled: {reason}"}


def security_report(
    config: ClusterBootstrapConfig, describe_source: DescribeSource, sockets: SocketAddresses | None = None
) -> dict[str, str]:
    """Return a human-readable description of each aspect of the node's security, keyed by topic."""
    listeners = Listeners(config, sockets or {})
    return {
        "peers": _describe_peers(config),
        "trust": _describe_cluster_secret(config, describe_source),
        "identity": _describe_identity(config, describe_source),
        "admin": _describe_admin_access(config, listeners),
        "sso": describe_sso(config.sso),
        "publishing": _describe_publishing(config, listeners),
        "dns": _describe_dns(config, listeners),
        "forwarding": describe_forwarding(config.dns_server),
        "announced": _describe_announcements(config),
        "relays": "for nodes that know the cluster secret, at /relay" if config.iroh.relay_server else "off",
        "encrypted": _describe_encryption(config, listeners),
    }


def _describe_peers(config: ClusterBootstrapConfig) -> str:
    notes = " (required by iroh.enable_pkarr)" if config.iroh.enable_pkarr else ""
    address = f"{config.quic_host}:{config.quic_port}"
    if config.has_default_quic_host:
        notes += "; also on IPv6 if this machine or a peer has no IPv4"
    return f"at {address}, authenticated by identity key and cluster secret, encrypted by QUIC{notes}"


def _describe_cluster_secret(config: ClusterBootstrapConfig, describe_source: DescribeSource) -> str:
    if not config.cluster_secret:
        source = "the signed ticket contains it" if config.ticket else "set ASPEN_CLUSTER_SECRET"
        return f"no cluster secret yet: {source}"
    if config.cluster_secret_file is not None:
        source = f"in the file {config.cluster_secret_file}"
    elif "flag" in describe_source("cluster_secret"):
        # The description of a flag has the form "flag --name".
        flag = describe_source("cluster_secret").removeprefix("flag ")
        source = f"given by {flag}, which every process on this machine can see"
    else:
        source = f"from {describe_source('cluster_secret')}"
    accepted_count = len(config.all_cluster_secrets) - 1  # not counting the current secret
    if accepted_count:
        return f"cluster secret {source}; {accepted_count} more accepted from other nodes"
    return f"cluster secret {source}"


def _describe_identity(config: ClusterBootstrapConfig, describe_source: DescribeSource) -> str:
    if config.iroh.secret_key is not None:
        return f"iroh.secret_key from {describe_source('iroh.secret_key')}"
    file = config.data_path / "identity.key"
    if file.exists():
        return f"{file}, readable only by its owner"
    return f"{file}, which will be created, readable only by its owner"


def _describe_admin_access(config: ClusterBootstrapConfig, listeners: Listeners) -> str:
    """Describe who can use the admin routes (key-value store, zones, cluster, peers and metrics)."""
    count = len(config.admin_tokens)
    addresses = listeners.named("admin") or listeners.named("http")
    is_exposed = not all(address.is_local for address in addresses)
    if not count and is_exposed:
        return f"not served: {addresses[0].name}_addr is open to the network, and there is no admin_token"
    if not count:
        return (
            f"{describe_reach(addresses)}, without a token: root, the node's user, members of sudo and wheel"
        )
    if not listeners.named("admin"):
        addresses += listeners.named("https")
    token = "the token" if count == 1 else f"one of {count} tokens"
    caveat = "; over plain HTTP others can read the token" if is_exposed else ""
    return f"{describe_reach(addresses, 'all clients of')}, with {token}{caveat}"


def _describe_publishing(config: ClusterBootstrapConfig, listeners: Listeners) -> str:
    clients = describe_reach(listeners.public_routes)
    pkarr = config.pkarr
    keys = "any key" if pkarr.open_publishing else "allowed keys and relay tokens only"
    if pkarr.allowed_keys:
        keys = f"{len(pkarr.allowed_keys)} keys"
    limit = f"{pkarr.puts_per_address:g}/s per address" if pkarr.puts_per_address else "no rate limit"
    return f"accepts signed packets from {clients}, for {keys}, {limit}{_describe_proxies(config)}"


def _describe_dns(config: ClusterBootstrapConfig, listeners: Listeners) -> str:
    dns = config.dns_server
    if not dns.enable:
        return "off"

    def describe_clients(addresses: list[ListenAddress]) -> str:
        if dns.query_acl:
            return f"{describe_networks(dns.query_acl)} at {join_addresses(addresses)}"
        return describe_reach(addresses)

    clients = describe_clients(listeners.named("dns", "dot", "doq"))
    doh_clients = describe_clients(listeners.public_routes)
    limits = f"cookies {dns.cookies}, rate limit " + (f"{dns.rrl_rate}/s" if dns.rrl_rate else "off")
    return f"answers {clients}; {limits}; DoH for {doh_clients}{_describe_proxies(config)}"


def _describe_proxies(config: ClusterBootstrapConfig) -> str:
    """A proxy makes even a loopback listener reachable from elsewhere."""
    lists = [describe_networks(entries) for entries in (config.trusted_proxies, config.proxy_from) if entries]
    return f"; also through the proxies {' or '.join(lists)}" if lists else ""


def _describe_announcements(config: ClusterBootstrapConfig) -> str:
    """Describe where this node announces its addresses."""
    iroh = config.iroh
    channels = ["the cluster (gossip)"] if iroh.enable_gossip else []
    if iroh.enable_mdns:
        channels.append("the local network (multicast DNS)")
    if iroh.enable_pkarr:
        if iroh.enable_pkarr_relay:
            channels.append(", ".join(map(hide_url_tokens, iroh.pkarr_relays)) or "the public pkarr relay")
        if iroh.enable_pkarr_dht:
            channels.append("the BitTorrent DHT")
    return f"this node's address to {', '.join(channels)}" if channels else "nowhere"


def _describe_encryption(config: ClusterBootstrapConfig, listeners: Listeners) -> str:
    https = config.dns_server.https_config
    if https is None:
        return "HTTP and DNS are not encrypted (no https_config)"
    protocols = [protocol for name, protocol in ENCRYPTED_PROTOCOLS.items() if listeners.named(name)]
    return f"{', '.join(protocols)}; certificate {https.mode}"
