"""How a configuration protects a node: settings that can't be turned off, and a report about the others.

A node logs the report when it starts. It names the sources of secrets, never the secrets.
"""

from __future__ import annotations

from collections.abc import Callable

from aspen.config.cluster import ClusterBootstrapConfig
from aspen.config.values import is_loopback, shortened
from aspen.limits import CONFIG_TEXT_CHARS

Origin = Callable[[str], str]
"""Returns the source of a setting's value."""


def apply_security_defaults(config: ClusterBootstrapConfig) -> dict[str, str]:
    """Correct settings that would make the node unsafe. Returns them with the reasons."""
    if config.iroh.enable_raft_auth:
        return {}
    config.iroh.enable_raft_auth = True
    if config.iroh.enable_pkarr:
        why = "nodes that are found in a public directory (iroh.enable_pkarr) must be authenticated"
    else:
        why = "nodes always authenticate each other"
    return {"iroh.enable_raft_auth": f"iroh.enable_raft_auth = false is overruled: {why}"}


def security_report(config: ClusterBootstrapConfig, origin: Origin) -> dict[str, str]:
    """Topic → description, for people."""
    return {
        "peers": _peers(config),
        "trust": _trust(config, origin),
        "identity": _identity(config, origin),
        "admin": _admin(config),
        "publishing": _publishing(config),
        "dns": _dns(config),
        "announced": _announced(config),
        "relays": "for nodes that know the cluster secret, at /relay" if config.iroh.relay_server else "off",
        "encrypted": _encrypted(config),
    }


def _peers(config: ClusterBootstrapConfig) -> str:
    forced = " (required by iroh.enable_pkarr)" if config.iroh.enable_pkarr else ""
    where = f"{config.quic_host}:{config.quic_port}"
    return f"at {where}, authenticated by identity key and cluster secret, encrypted by QUIC{forced}"


def _trust(config: ClusterBootstrapConfig, origin: Origin) -> str:
    if not config.cluster_secret:
        source = "the signed ticket contains it" if config.ticket else "set ASPEN_CLUSTER_SECRET"
        return f"no cluster secret yet: {source}"
    if config.cluster_secret_file is not None:
        source = f"in the file {config.cluster_secret_file}"
    elif "flag" in origin("cluster_secret"):
        flag = origin("cluster_secret").removeprefix("flag ")
        source = f"given by {flag}, which every process on this machine can see"
    else:
        source = f"from {origin('cluster_secret')}"
    also = len(config.all_cluster_secrets) - 1
    return f"cluster secret {source}" + (f"; {also} more accepted from other nodes" if also else "")


def _identity(config: ClusterBootstrapConfig, origin: Origin) -> str:
    if config.iroh.secret_key is not None:
        return f"iroh.secret_key from {origin('iroh.secret_key')}"
    file = config.data_path / "identity.key"
    return f"{file}, {'readable' if file.exists() else 'which will be created, readable'} only by its owner"


def _admin(config: ClusterBootstrapConfig) -> str:
    """Who can use the admin routes: keys, zones, cluster, peers, metrics."""
    host, port = config.admin_listen or config.http_listen
    if not is_loopback(host) and not config.admin_tokens:
        return "not served: http_addr is open to the network, and there is no admin_token"
    where = f"this machine at {host}:{port}" if is_loopback(host) else f"all clients of {host}:{port}"
    count = len(config.admin_tokens)
    if not count:
        return f"{where}, without a token: root, the node's user, members of sudo and wheel"
    token = "the token" if count == 1 else f"one of {count} tokens"
    clear = "" if is_loopback(host) else "; over plain HTTP others can read the token"
    https = config.dns_server.https_config
    if https is not None and config.admin_listen is None:
        where += f" or {config.https_host}:{https.port} (HTTPS)"
    return f"{where}, with {token}{clear}"


def _publishing(config: ClusterBootstrapConfig) -> str:
    host, port = config.http_listen
    who = "this machine" if is_loopback(host) else "everybody"
    keys = config.pkarr
    which = f"{len(keys.allowed_keys)} keys" if keys.allowed_keys else "any key"
    limit = f"{keys.puts_per_address:g}/s for an address" if keys.puts_per_address else "without a limit"
    return f"signed packets from {who} at {host}:{port}, under {which}, {limit}"


def _dns(config: ClusterBootstrapConfig) -> str:
    dns = config.dns_server
    if not dns.enable:
        return "off"
    who = "this machine" if is_loopback(config.dns_host) else "everybody"
    if dns.query_acl:
        who = shortened(", ".join(dns.query_acl), CONFIG_TEXT_CHARS)
    limits = f"cookies {dns.cookies}, rate limit " + (f"{dns.rrl_rate}/s" if dns.rrl_rate else "off")
    return f"answers {who} at {config.dns_host}:{config.dns_port}; {limits}"


def _announced(config: ClusterBootstrapConfig) -> str:
    """Who receives this node's addresses."""
    iroh = config.iroh
    told = ["the cluster (gossip)"] if iroh.enable_gossip else []
    if iroh.enable_mdns:
        told.append("the local network (multicast DNS)")
    if iroh.enable_pkarr:
        if iroh.enable_pkarr_relay:
            told.append(", ".join(iroh.pkarr_relays) or "the public pkarr relay")
        if iroh.enable_pkarr_dht:
            told.append("the BitTorrent DHT")
    return f"this node's address to {', '.join(told)}" if told else "nowhere"


def _encrypted(config: ClusterBootstrapConfig) -> str:
    https = config.dns_server.https_config
    if https is None:
        return "HTTP and DNS are not encrypted (no https_config)"
    kinds = ["HTTPS", *(["DoT"] if https.enable_dot else []), *(["DoQ"] if https.enable_doq else [])]
    return f"{', '.join(kinds)}; certificate {https.mode}"
