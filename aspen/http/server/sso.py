"""Reads the user and groups that a single sign-on proxy has added to a request.

Any client can send such headers, so they count only if the connection itself comes from a listed proxy.
`X-Forwarded-For` plays no part in that decision. Neither does the PROXY protocol: a layer-4 load balancer
passes on whatever its clients write, so a connection that it has relayed is never trusted.

Every local account can connect from this machine's addresses. For such a connection, the kernel must also
confirm that the proxy's account has opened it (see `operators.py`).
"""

from __future__ import annotations

from typing import NamedTuple

import structlog

from aspen.base.limits import ADMIN_DENIALS_LOGGED, SSO_GROUPS, SSO_NAME_BYTES
from aspen.config.forwarding import is_on_this_machine
from aspen.config.sso import SsoConfig
from aspen.errors import HttpError
from aspen.http.server.exchange import Request
from aspen.http.server.forwarded import parse_address
from aspen.http.server.operators import UNKNOWN_UID, connection_uid

log = structlog.get_logger("aspen.http")


class User(NamedTuple):
    """A person whom the proxy has authenticated."""

    name: str
    groups: tuple[str, ...]


def is_valid_name(name_untrusted: str) -> bool:
    """Return True if a user or a group may have this name.

    A name appears in logs and in the history, so it can't contain control characters. Bytes that aren't valid
    UTF-8 reach us as surrogates, which aren't printable either.
    """
    if not name_untrusted.isprintable() or name_untrusted != name_untrusted.strip():
        return False
    return 1 <= len(name_untrusted.encode()) <= SSO_NAME_BYTES


class SsoHeaders:
    def __init__(self, config: SsoConfig) -> None:
        self._config = config
        self._networks = config.proxy_networks
        self._uids = config.proxy_uids
        self._logged_senders: set[tuple[str, str]] = set()

    def read_user(self, request: Request) -> User | None:
        """Return the user that a listed proxy has named, or None. Raises `HttpError` 400 for a bad header."""
        config = self._config
        if config.user_header is None or config.user_header not in request.headers:
            return None
        if (reason := self._reason_to_distrust(request)) is not None:
            self._log_ignored(request.exchange.host, reason)
            return None
        name = _single_header(request, config.user_header)
        if not name:
            return None
        if not is_valid_name(name):
            raise _bad_header(
                f"{config.user_header} must be at most {SSO_NAME_BYTES} bytes of printable UTF-8"
            )
        return User(name, self._read_groups(request))

    def _read_groups(self, request: Request) -> tuple[str, ...]:
        header = self._config.groups_header
        if header is None:
            return ()
        names = _single_header(request, header).split(self._config.groups_separator)
        if len(names) > SSO_GROUPS:
            raise _bad_header(f"{header} lists more than {SSO_GROUPS} groups")
        # A group with an invalid name can't have a grant, so leaving it out changes nothing.
        return tuple(dict.fromkeys(filter(is_valid_name, map(str.strip, names))))

    def _reason_to_distrust(self, request: Request) -> str | None:
        exchange = request.exchange
        if exchange.get_extra_info("proxy") is not None:
            return "the connection uses the PROXY protocol"
        address = parse_address(exchange.host)
        if address is None or address.packed not in self._networks:
            return "the sender is not in sso.proxies"
        if address.is_loopback or is_on_this_machine(address):
            uid = connection_uid(exchange)
            if uid == UNKNOWN_UID:
                return "the sender's local account is unknown"
            if uid not in self._uids:
                return f"the sender's local account, {uid}, is not in sso.proxy_accounts"
        return None

    def _log_ignored(self, sender: str, reason: str) -> None:
        """Log once for each sender, which is either a misconfigured proxy or somebody forging the header."""
        is_new = (sender, reason) not in self._logged_senders
        if is_new and len(self._logged_senders) < ADMIN_DENIALS_LOGGED:
            self._logged_senders.add((sender, reason))
            log.warning("sso_headers_ignored", sender=sender, reason=reason)


def _single_header(request: Request, name: str) -> str:
    values = request.headers.getall(name, [""])
    if len(values) > 1:
        # The proxy has added its header to the client's, and there is no telling which is which.
        raise _bad_header(f"{name} was sent more than once: the proxy must overwrite the client's header")
    return values[0].strip()


def _bad_header(reason: str) -> HttpError:
    return HttpError(400, "bad_sso_header", reason)
