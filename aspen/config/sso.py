"""The `[sso]` section of a node's settings, and its validation.

The docstring under each field is that setting's entry in docs/reference/configuration.md.
"""

from __future__ import annotations

import pwd
import re
from collections.abc import Iterator
from ipaddress import ip_network
from typing import Final

import msgspec

from aspen.base.limits import CONFIG_TEXT_CHARS
from aspen.base.networks import LOOPBACK, NEGATION, Networks, is_negated
from aspen.config.client_addresses import describe_networks, only_negations_errors
from aspen.config.values import short_repr, shortened
from aspen.errors import ConfigError

_HEADER_NAME: Final = re.compile(r"[A-Za-z0-9-]+")
_SIGN_OUT_URL: Final = re.compile(r"(https?://[^/\s]|/)\S*")


class SsoConfig(msgspec.Struct, kw_only=True):
    """Settings for single sign-on through an authenticating proxy."""

    proxies: list[str] = []
    """Addresses or networks (CIDR) of the proxies that may name the user of a request. Single sign-on is off
    if this is empty. Requires `admin_token` and `user_header`."""
    proxy_accounts: list[str] = []
    """The local accounts, by name or numeric ID, under which a proxy on this machine runs, such as
    `www-data`. Connections from this machine count as the proxy's only if one of them has opened them."""
    user_header: str | None = None
    """The header in which the proxy sends the user's name, such as `Remote-User`. The proxy must overwrite
    any header of this name that a client sends."""
    groups_header: str | None = None
    """The header in which the proxy sends the user's groups, such as `Remote-Groups`. The proxy must
    overwrite or remove any header of this name that a client sends. By default, users have no groups."""
    groups_separator: str = ","
    """The text between two groups in `groups_header`."""
    sign_out_url: str | None = None
    """Where the dashboard sends a user who signs out, so that the proxy ends the session. It is a URL, or a
    path on the dashboard's host, such as `/oauth2/sign_out`."""

    @property
    def proxy_networks(self) -> Networks:
        return Networks(text.strip() for text in self.proxies)

    @property
    def proxy_uids(self) -> frozenset[int]:
        """The user IDs of `proxy_accounts`. Raises `ConfigError` if an account doesn't exist."""
        return frozenset(map(_account_uid, self.proxy_accounts))


def _account_uid(account: str) -> int:
    if account.isascii() and account.isdigit():
        return int(account)
    try:
        return pwd.getpwnam(account).pw_uid
    except KeyError, ValueError:
        raise ConfigError(f"sso.proxy_accounts: this machine has no account {short_repr(account)}") from None


def sso_errors(sso: SsoConfig, *, has_admin_token: bool) -> Iterator[str]:
    if not sso.proxies:
        if sso != SsoConfig():
            yield "sso.proxies is empty, so the other settings in [sso] have no effect: list the proxy"
        return
    if not has_admin_token:
        yield (
            "sso.proxies requires admin_token: without one, a proxied request that names no user could be "
            "taken for a local administrator's"
        )
    yield from _proxy_errors(sso)
    yield from _header_errors(sso)
    if sso.sign_out_url is not None and not _SIGN_OUT_URL.fullmatch(sso.sign_out_url):
        yield f"sso.sign_out_url: {short_repr(sso.sign_out_url)} is not an http or https URL, or a path"


def _proxy_errors(sso: SsoConfig) -> Iterator[str]:
    entries = [text.strip() for text in sso.proxies]
    yield from only_negations_errors("sso.proxies", entries)
    for text in entries:
        try:
            network = ip_network(text.removeprefix(NEGATION))
        except ValueError:
            yield f"sso.proxies: {short_repr(text)} is not an address or a network such as 10.0.0.0/24"
            continue
        if is_negated(text):
            continue
        if network.prefixlen == 0:
            yield f"sso.proxies: {network} would let anyone act as any user: list only the proxy"
        elif Networks([text]).overlaps(LOOPBACK) and not sso.proxy_accounts:
            yield (
                f"sso.proxies: every local account can connect from {network}: name the proxy's account in "
                'sso.proxy_accounts, such as ["www-data"] for nginx or ["caddy"]'
            )
    for account in sso.proxy_accounts:
        try:
            _account_uid(account)
        except ConfigError as error:
            yield str(error)


def _header_errors(sso: SsoConfig) -> Iterator[str]:
    if sso.user_header is None:
        yield 'sso.proxies requires sso.user_header, such as "Remote-User" or "X-Forwarded-Email"'
    for setting, name in (("user_header", sso.user_header), ("groups_header", sso.groups_header)):
        if name is not None and not _HEADER_NAME.fullmatch(name):
            yield f"sso.{setting}: {short_repr(name)} is not a header name"
    if not sso.groups_separator:
        yield "sso.groups_separator is empty"


def describe_sso(sso: SsoConfig) -> str:
    """Describe who may name the user of a request, for the security report."""
    if not sso.proxies:
        return "off"
    senders = describe_networks(sso.proxies)
    if sso.proxy_accounts:
        senders += f" (on this machine, only {shortened(', '.join(sso.proxy_accounts), CONFIG_TEXT_CHARS)})"
    return f"{senders} may act as any user by sending {sso.user_header}"
