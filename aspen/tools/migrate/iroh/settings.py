"""Translates the configuration of iroh-dns-server into that of a node that takes over its ports."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import count
from typing import Final

import msgspec
import tomli_w

from aspen.base.limits import PKARR_FUTURE_MS
from aspen.tools.migrate.core.description import format_target
from aspen.tools.migrate.iroh.certificate import CertificateFiles, find_certificate
from aspen.tools.migrate.iroh.config import Https, IrohServer, ServerConfig

_COMMAND_PORT: Final = 8080
"""The port at which the `aspen` command looks for a node by default."""
_LOOPBACK: Final = "127.0.0.1"

Section = dict[str, object]


class Translation(msgspec.Struct):
    config: str
    """The content of `aspen.toml`."""
    problems: list[str]
    """What isn't carried over, or has to be checked."""


def translate(
    server: IrohServer, copied: CertificateFiles | None = None, *, standby: bool = False
) -> Translation:
    """`copied` is a copy of the old certificate. A `standby` node runs beside the old server, on loopback."""
    config = server.config
    spare_ports = _spare_ports(config)
    # Even a listener on loopback may be public, through a proxy. So the admin routes always get their own.
    admin_addr = format_target(_LOOPBACK, next(spare_ports))
    if config.http is None or standby:
        http_addr = format_target(_LOOPBACK, next(spare_ports))
    else:
        http_addr = format_target(config.http.bind_addr, config.http.port)
    dns_server = _dns_section(config)
    if standby:
        dns_server |= {"host": _LOOPBACK, "dns_port": next(spare_ports)}
    if (https := config.https) is not None:
        files = copied or (find_certificate(server) if https.cert_mode == "manual" else None)
        if standby:
            # No CA can reach this node. It still loads the certificate, to prove that it can read the files.
            cert_mode = "manual" if files else "self_signed"
            section = _https_section(https, cert_mode, files) | {"host": _LOOPBACK, "port": next(spare_ports)}
        else:
            section = _https_section(https, https.cert_mode, files)
        dns_server["https_config"] = section
    pkarr: Section = {"retention_secs": config.zone_store.eviction_s}
    if config.pkarr_put_rate_limit == "disabled":
        pkarr |= {"puts_per_address": 0, "puts_per_key": 0, "gets_per_address": 0}
    document = {
        "init": True,
        "http_addr": http_addr,
        "admin_addr": admin_addr,
        "dns_server": dns_server,
        "pkarr": pkarr,
    }
    return Translation(tomli_w.dumps(document), list(_problems(server, admin_addr)))


def _spare_ports(config: ServerConfig) -> Iterator[int]:
    taken = {listener.port for listener in (config.dns, config.http, config.https) if listener is not None}
    return (port for port in count(_COMMAND_PORT) if port not in taken)


def _dns_section(config: ServerConfig) -> Section:
    dns = config.dns
    section: Section = {"host": dns.bind_addr, "dns_port": dns.port, "origins": dns.origins}
    if config.mainline.enabled:
        section["enable_dht_fallback"] = True
        if config.mainline.bootstrap:
            section["dht_bootstrap_nodes"] = config.mainline.bootstrap
    return section


def _https_section(https: Https, cert_mode: str, files: CertificateFiles | None) -> Section:
    section: Section = {
        "host": https.bind_addr,
        "port": https.port,
        "enable_dot": False,
        "enable_doq": False,
        "domains": https.domains,
        "cert_mode": cert_mode,
    }
    if files is not None:
        section |= {"cert_file": str(files.chain), "key_file": str(files.key)}
    if cert_mode == "lets_encrypt":
        section |= {"acme_challenge": "tls-alpn-01", "letsencrypt_prod": https.letsencrypt_prod}
        if https.letsencrypt_contact is not None:
            section["letsencrypt_contact"] = https.letsencrypt_contact
    return section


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
        yield "https: renew the certificate at cert_file and key_file, which must be outside /home and /root"
    elif cert_mode == "lets_encrypt":
        yield "https: the cluster orders a new certificate, which succeeds once the domains lead to it"
    if config.http is not None:
        yield "http: the plain port doesn't serve HTTP/2 (h2c), so a proxy must use HTTP/1.1"
    yield "/dns-query: TXT data in JSON answers is in quotes, unless the request has the parameter rd"
    yield '/healthcheck, /healthz: the body has "status":"healthy", instead of OK and "status":"ok"'
    if "." in config.dns.origins:
        yield "dns.origins: packets are served under the root, but its own records are not moved"
    yield (
        f"endpoints whose clock is more than {PKARR_FUTURE_MS // 1_000} seconds ahead can't publish, "
        "unless you raise pkarr.future_secs"
    )
