"""Translates the configuration of iroh-dns-server into that of a node that takes over its ports."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from itertools import count
from pathlib import Path
from typing import Final

import msgspec

from aspen.limits import PKARR_FUTURE_MS
from aspen.migrate.core.description import format_target
from aspen.migrate.iroh.config import Https, IrohServer, ServerConfig

_COMMAND_PORT: Final = 8080
"""The port at which the `aspen` command looks for a node by default."""

Section = dict[str, object]


class Translation(msgspec.Struct):
    config: str
    """The content of `aspen.toml`."""
    problems: list[str]
    """What isn't carried over, or has to be checked."""


def translate(server: IrohServer) -> Translation:
    config = server.config
    spare_addresses = _spare_addresses(config)
    # Even a listener on loopback may be public, through a proxy. So the admin routes always get their own.
    admin_addr = next(spare_addresses)
    http = config.http
    http_addr = next(spare_addresses) if http is None else format_target(http.bind_addr, http.port)
    sections: dict[str, Section] = {
        "": {"init": True, "http_addr": http_addr, "admin_addr": admin_addr},
        "dns_server": _dns_section(config),
    }
    if config.https is not None:
        sections["dns_server.https_config"] = _https_section(config.https, server.data_dir)
    sections["pkarr"] = {"retention_secs": config.zone_store.eviction_s}
    if config.pkarr_put_rate_limit == "disabled":
        sections["pkarr"] |= {"puts_per_address": 0, "puts_per_key": 0, "gets_per_address": 0}
    return Translation("".join(_toml_lines(sections)), list(_problems(server, admin_addr)))


def _spare_addresses(config: ServerConfig) -> Iterator[str]:
    taken = {listener.port for listener in (config.dns, config.http, config.https) if listener is not None}
    return (f"127.0.0.1:{port}" for port in count(_COMMAND_PORT) if port not in taken)


def _dns_section(config: ServerConfig) -> Section:
    dns = config.dns
    section: Section = {"host": dns.bind_addr, "dns_port": dns.port, "origins": dns.origins}
    if config.mainline.enabled:
        section["enable_dht_fallback"] = True
        if config.mainline.bootstrap:
            section["dht_bootstrap_nodes"] = config.mainline.bootstrap
    return section


def _https_section(https: Https, data_dir: Path) -> Section:
    section: Section = {
        "host": https.bind_addr,
        "port": https.port,
        "enable_dot": False,
        "enable_doq": False,
        "domains": https.domains,
        "cert_mode": https.cert_mode,
    }
    if https.cert_mode == "manual":
        stem = data_dir / "cert_cache" / re.sub(r"[^a-zA-Z0-9.-]", "", https.domains[0])
        section |= {"cert_file": f"{stem}.crt", "key_file": f"{stem}.key"}
    elif https.cert_mode == "lets_encrypt":
        section |= {"acme_challenge": "tls-alpn-01", "letsencrypt_prod": https.letsencrypt_prod}
        if https.letsencrypt_contact is not None:
            section["letsencrypt_contact"] = https.letsencrypt_contact
    return section


def _toml_lines(sections: Mapping[str, Section]) -> Iterator[str]:
    for title, section in sections.items():
        if title:
            yield f"\n[{title}]\n"
        for name, value in section.items():
            yield f"{name} = {json.dumps(value, ensure_ascii=False)}\n"


def _problems(server: IrohServer, admin_addr: str) -> Iterator[str]:
    config = server.config
    for name in server.other_settings:
        yield f"{name}: Aspen has no such setting"
    if not admin_addr.endswith(f":{_COMMAND_PORT}"):
        yield f"port {_COMMAND_PORT} has no admin routes: run `aspen` with --addr http://{admin_addr}"
    if not config.metrics.disabled:
        yield f"metrics: they move from {config.metrics.bind_addr} to {admin_addr}, and have other names"
    if config.pkarr_put_rate_limit != "disabled":
        yield "pkarr_put_rate_limit: Aspen's defaults apply, which allow more PUTs but also limit GETs"
    if config.pkarr_put_rate_limit == "smart":
        yield "pkarr_put_rate_limit: if there is a reverse proxy, list it in trusted_proxies"
    cert_mode = None if config.https is None else config.https.cert_mode
    if cert_mode == "manual":
        yield "https: the node's user must be able to read cert_file and key_file"
    elif cert_mode == "lets_encrypt":
        yield "https: the cluster orders a new certificate, which succeeds once the domains lead to it"
    if "." in config.dns.origins:
        yield "dns.origins: packets are served under the root, but its own records are not moved"
    yield (
        f"endpoints whose clock is more than {PKARR_FUTURE_MS // 1_000} seconds ahead can't publish, "
        "unless you raise pkarr.future_secs"
    )
