"""Finds the admin token of a node that is installed on this machine, so that root needn't pass it."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from aspen.errors import AspenError

if TYPE_CHECKING:
    from aspen.cli.node.installed import Unit
    from aspen.config import ClusterBootstrapConfig

_CONFIG_DIRECTORY: Final = Path("/etc/aspen")
_HTTP_PORT: Final = 80
_LOOPBACK_HOSTS: Final = {
    "0.0.0.0": ("127.0.0.1",),  # noqa: S104  compared, not bound
    "::": ("127.0.0.1", "::1"),
}
"""The loopback addresses that a listener on a wildcard address occupies."""


def find_installed_token(addrs: Sequence[str]) -> str | None:
    """Return the admin token of the installed node that listens at all of `addrs`, or None.

    Only users who can read the node's configuration get the token. It is never returned for the address of
    another machine, or for a port that another program holds.
    """
    if not os.access(_CONFIG_DIRECTORY, os.R_OK | os.X_OK):
        return None
    from aspen.cli.node.installed import find_unit

    for file in sorted(_CONFIG_DIRECTORY.glob("*.toml")):
        # If the node needs a token, its response says so. `aspen doctor FILE` shows these errors.
        with suppress(AspenError):
            unit = find_unit(file)
            if unit is None:
                continue
            config = _load_config(file, unit)
            if config.admin_token and all(_is_admin_listener(addr, config, unit) for addr in addrs):
                return config.admin_token
    return None


def _load_config(file: Path, unit: Unit) -> ClusterBootstrapConfig:
    from aspen.config.sources import NODE_DEFAULTS, load_config

    # Tolerate invalid settings, because the file may have been edited since the node started.
    loaded = load_config(
        config_file=file,
        environment=unit.environment,
        flags=unit.flags,
        defaults=NODE_DEFAULTS,
        problems=[],
    )
    return loaded.config


def _is_admin_listener(addr: str, config: ClusterBootstrapConfig, unit: Unit) -> bool:
    from aspen.cli.node.installed import is_listening
    from aspen.client.calls import parse_url

    url = parse_url(addr)
    for host, port in config.admin_addresses or config.http_addresses:
        is_same_port = url.scheme == "http" and (url.port or _HTTP_PORT) == port
        if is_same_port and url.host is not None and url.host in (host, *_LOOPBACK_HOSTS.get(host, ())):
            return is_listening(unit, url.host, port)
    return False
