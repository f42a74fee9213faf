"""The contents of the files that `aspen setup` writes. This module is sans-IO."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Mapping
from typing import Final, NamedTuple

import tomli_w

SECRET_VARIABLE: Final = "ASPEN_CLUSTER_SECRET"  # noqa: S105  only the name
TOKEN_VARIABLE: Final = "ASPEN_ADMIN_TOKEN"  # noqa: S105  only the name

_SIGNATURE: Final = "# Written by `aspen setup`"
_CONFIG: Final = """\
{signature}, which keeps your edits. Validate them with `aspen config check /etc/aspen/aspen.toml`.
# These settings belong to this node. To change one for the whole cluster, use `aspen config set`.

# DNS and cluster traffic. Unlike a wildcard, these addresses leave systemd-resolved its own port 53.
{host}
dns_port = 53
{nat}
[dns_server]
# Sample queries for the per-zone metrics.
query_log_every = 100

# The dashboard, the HTTP API and the pkarr relay on port 8443, and DNS over TLS and QUIC on port 8853.
[dns_server.https_config]
{host}
# `aspen setup` creates and renews this certificate for these addresses. Give your own files other names.
{domains}
cert_file = "/etc/aspen/self-signed.pem"
key_file = "/etc/aspen/self-signed.key"
"""
_NAT: Final = """
# The address at which other machines reach this one through NAT.
{setting}
"""


class Addresses(NamedTuple):
    local: tuple[str, ...]
    public: str = ""
    """The address that a NAT forwards to this machine, if any."""


def render_config(addresses: Addresses) -> str:
    names = [addresses.public, *addresses.local] if addresses.public else addresses.local
    return _CONFIG.format(
        signature=_SIGNATURE,
        host=_assignment("host", addresses.local if len(addresses.local) > 1 else addresses.local[0]),
        nat=_NAT.format(setting=_assignment("advertise_addr", addresses.public)) if addresses.public else "",
        domains=_assignment("domains", names),
    )


def _assignment(name: str, value: object) -> str:
    return tomli_w.dumps({name: value}).rstrip()


def is_from_setup(config_text: str) -> bool:
    """Return True if `aspen setup` wrote this file, even if it has been edited since."""
    return _SIGNATURE in config_text


def has_settings(config_text: str) -> bool:
    """Return False for a valid file with only comments and empty tables, such as the supplied one."""
    return any(value != {} for value in tomllib.loads(config_text).values())


def with_variables(environment_text: str, variables: Mapping[str, str]) -> str:
    """Add variables to an `EnvironmentFile=`, in place of their empty placeholders if there are any."""
    lines = environment_text.splitlines()
    for name, value in variables.items():
        assignment = f"{name}={_quoted(value)}"
        placeholder = next((line for line in (f"{name}=", f"#{name}=") if line in lines), None)
        if placeholder is None:
            lines.append(assignment)
        else:
            lines[lines.index(placeholder)] = assignment
    return "".join(f"{line}\n" for line in lines)


def _quoted(value: str) -> str:
    """Quote a value so that systemd and a shell read it alike. Both take a backslash before any character."""
    return re.sub(r"([^\w+/=:.,@-])", r"\\\1", value)
