"""Enforces the security settings that can't be turned off, and summarizes the others.

A node logs the summary at startup, and `aspen config check` prints it. It says where each secret comes from,
but never includes the secret itself.
"""

from __future__ import annotations

from collections.abc import Callable

from aspen.config.cluster import ClusterBootstrapConfig
from aspen.config.forwarding import describe_forwarding
from aspen.config.sso import describe_sso
from aspen.config.values import is_loopback, shortened
from aspen.limits import CONFIG_TEXT_CHARS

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


def security_report(config: ClusterBootstrapConfig, describe_source: DescribeSource) -> dict[str, str]:
    """Return a human-readable description of each aspect of the node's security, keyed by topic."""
    return {
        "peers": _describe_peers(config),
        "trust": _describe_cluster_secret(config, describe_source),
        "identity": _describe_identity(config, describe_source),
        "admin": _describe_admin_access(config),
        "sso": describe_sso(config.sso),
        "publishing": _describe_publishing(config),
        "dns": _describe_dns(config),
        "forwarding": describe_forwarding(config.dns_server),
        "announced": _describe_announcements(config),
        "relays": "for nodes that know the cluster secret, at /relay" if config.iroh.relay_server else "off",
        "encrypted": _describe_encryption(config),
    }


def _describe_peers(config: ClusterBootstrapConfig) -> str:
    requirement = " (required by iroh.enable_pkarr)" if config.iroh.enable_pkarr else ""
    address = f"{config.quic_host}:{config.quic_port}"
    return f"at {address}, authenticated by identity key and cluster secret, encrypted by QUIC{requirement}"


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


def _describe_admin_access(config: ClusterBootstrapConfig) -> str:
    """Describe who can use the admin routes (key-value store, zones, cluster, peers and metrics)."""
    host, port = config.admin_listen or config.http_listen
    if not is_loopback(host) and not config.admin_tokens:
        return "not served: http_addr is open to the network, and there is no admin_token"
    clients = f"this machine at {host}:{port}" if is_loopback(host) else f"all clients of {host}:{port}"
    count = len(config.admin_tokens)
    if not count:
        return f"{clients}, without a token: root, the node's user, members of sudo and wheel"
    token = "the token" if count == 1 else f"one of {count} tokens"
    caveat = "" if is_loopback(host) else "; over plain HTTP others can read the token"
    https = config.dns_server.https_config
    if https is not None and config.admin_listen is None:
        clients += f" or {config.https_host}:{https.port} (HTTPS)"
    return f"{clients}, with {token}{caveat}"


def _describe_publishing(config: ClusterBootstrapConfig) -> str:
    host, port = config.http_listen
    clients = "this machine" if is_loopback(host) else "everybody"
    pkarr = config.pkarr
    keys = f"{len(pkarr.allowed_keys)} keys" if pkarr.allowed_keys else "any key"
    limit = f"{pkarr.puts_per_address:g}/s per address" if pkarr.puts_per_address else "no rate limit"
    return f"accepts signed packets from {clients} at {host}:{port}, for {keys}, {limit}"


def _describe_dns(config: ClusterBootstrapConfig) -> str:
    dns = config.dns_server
    if not dns.enable:
        return "off"
    clients = "this machine" if is_loopback(config.dns_host) else "everybody"
    if dns.query_acl:
        clients = shortened(", ".join(dns.query_acl), CONFIG_TEXT_CHARS)
    limits = f"cookies {dns.cookies}, rate limit " + (f"{dns.rrl_rate}/s" if dns.rrl_rate else "off")
    return f"answers {clients} at {config.dns_host}:{config.dns_port}; {limits}"


def _describe_announcements(config: ClusterBootstrapConfig) -> str:
    """Describe where this node announces its addresses."""
    iroh = config.iroh
    channels = ["the cluster (gossip)"] if iroh.enable_gossip else []
    if iroh.enable_mdns:
        channels.append("the local network (multicast DNS)")
    if iroh.enable_pkarr:
        if iroh.enable_pkarr_relay:
            channels.append(", ".join(iroh.pkarr_relays) or "the public pkarr relay")
        if iroh.enable_pkarr_dht:
            channels.append("the BitTorrent DHT")
    return f"this node's address to {', '.join(channels)}" if channels else "nowhere"


def _describe_encryption(config: ClusterBootstrapConfig) -> str:
    https = config.dns_server.https_config
    if https is None:
        return "HTTP and DNS are not encrypted (no https_config)"
    protocols = ["HTTPS"]
    if https.enable_dot:
        protocols.append("DoT")
    if https.enable_doq:
        protocols.append("DoQ")
    return f"{', '.join(protocols)}; certificate {https.mode}"
