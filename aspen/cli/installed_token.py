"""Finds the admin token of a node that is installed on this machine, so that root needn't pass it."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

from aspen.errors import AspenError

if TYPE_CHECKING:
    from aspen.config import ClusterBootstrapConfig

_CONFIG_DIRECTORY: Final = Path("/etc/aspen")
_RUNNING_STATES: Final = ("active", "reloading", "")
"""The states of a unit whose node holds its ports. The state is empty on a machine without systemd."""
_HTTP_PORT: Final = 80
_LOOPBACK_HOSTS: Final = {
    "0.0.0.0": ("127.0.0.1",),  # noqa: S104  compared, not bound
    "::": ("127.0.0.1", "::1"),
}
"""The loopback addresses that a listener on a wildcard address occupies."""


def find_installed_token(addrs: Sequence[str]) -> str | None:
    """Return the admin token of the installed node that listens at all of `addrs`, or None.

    Only users who can read the node's configuration get the token. It is never returned for the address of
    another machine, or while the node is stopped, because another process could then be listening there.
    """
    if not os.access(_CONFIG_DIRECTORY, os.R_OK | os.X_OK):
        return None
    for file in sorted(_CONFIG_DIRECTORY.glob("*.toml")):
        config = _load_running_config(file)
        if config is not None and all(_is_admin_listener(config, addr) for addr in addrs):
            return config.admin_token
    return None


def _load_running_config(file: Path) -> ClusterBootstrapConfig | None:
    """Load the configuration of the unit that runs with `file`. Return None if there is no such unit."""
    from aspen.cli.node.installed import find_unit
    from aspen.config.sources import NODE_DEFAULTS, load_config

    try:
        unit = find_unit(file)
        if unit is None or unit.active_state not in _RUNNING_STATES:
            return None
        # Tolerate invalid settings, because the file may have been edited since the node started.
        loaded = load_config(
            config_file=file,
            environment=unit.environment,
            flags=unit.flags,
            defaults=NODE_DEFAULTS,
            problems=[],
        )
    except AspenError:
        return None  # If the node needs a token, its response says so. `aspen doctor FILE` shows this error.
    return loaded.config


def _is_admin_listener(config: ClusterBootstrapConfig, addr: str) -> bool:
    from aspen.client.calls import parse_url

    url = parse_url(addr)
    try:
        host, port = config.admin_listen or config.http_listen
    except AspenError:
        return False  # The configured address is invalid.
    if url.scheme != "http" or (url.port or _HTTP_PORT) != port:
        return False
    return url.host == host or url.host in _LOOPBACK_HOSTS.get(host, ())
