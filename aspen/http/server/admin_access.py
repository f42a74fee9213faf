"""Access to the admin routes.

They can read and change everything. So they need a token, or are served on loopback only: to administrators
of this machine (`operators.py`), never through a proxy. An operator's browser reaches loopback, too. So
requests caused by web pages of other origins are refused (`Origin`, `Sec-Fetch-Site`). Without an admin
token, requests for other host names are refused as well, which prevents DNS rebinding.
"""

from __future__ import annotations

import asyncio
import hmac
import re
from collections.abc import Awaitable, Callable, Sequence
from functools import lru_cache
from ipaddress import ip_address
from typing import Final

import structlog
from aiohttp import web
from structlog.contextvars import bound_contextvars

from aspen.errors import ConfigError, HttpError
from aspen.http.server.connection import Exchange, exchange_of
from aspen.http.server.operators import NOBODY, Operators, client_uid
from aspen.http.server.request import target_of
from aspen.http.server.routing import Caller
from aspen.http.server.service import Request
from aspen.limits import ADMIN_REFUSALS_LOGGED, TOKEN_CHECK_S
from aspen.operations import API_KEY, Operation, Right

log = structlog.get_logger("aspen.http")

_HOSTS: Final = 64
_PORT: Final = re.compile(r":[0-9]*$")
_SAME_ORIGIN: Final = frozenset({"same-origin", "none"})
_CHALLENGE: Final = {"WWW-Authenticate": 'Bearer realm="aspen"'}
_OF_PROXIES: Final = re.compile(r"(forwarded$|via$|x-real-ip$|x-forwarded-)[a-z]{0,8}", re.IGNORECASE)
_LIMITED_TOKEN: Final = re.compile(rb"[a-z0-9][a-z0-9_-]{0,62}\.[A-Za-z0-9_-]{43}")
"""The form of tokens with limited rights."""

_DEFAULT_PORTS: Final = {"http": ":80", "https": ":443"}
_ANYONE: Final = Caller("anyone")
_THIS_MACHINE: Final = Caller("this machine")


class AdminGuard:
    """Checks requests; raises `HttpError` 401 or 403."""

    def __init__(self, tokens: Sequence[str] = ()) -> None:
        """Each of the tokens is valid. Without one, only requests to this machine's loopback names are."""
        self._tokens = [token.encode() for token in tokens]
        self._operators = Operators()
        self.find_limited: Callable[[bytes], Caller | None] = lambda _: None
        """Looks up a token with limited rights; only members of a cluster have them."""
        self._open: dict[Exchange, Caller] = {}
        """The requests that a token has opened."""
        self._timer: asyncio.TimerHandle | None = None
        self._refused: set[object] = set()
        """Senders whose refusal is in the log."""

    @property
    def asks_for_token(self) -> bool:
        return bool(self._tokens)

    def accept(self, tokens: Sequence[str]) -> None:
        """Replace the tokens, and look up this machine's administrators again.

        Raises `ConfigError` for a change between some and none, because the listeners that serve the admin
        routes depend on it.
        """
        if bool(tokens) != bool(self._tokens):
            raise ConfigError("whether there is an admin_token is settled at the start: restart the node")
        self._tokens = [token.encode() for token in tokens]
        self._operators = Operators()

    def check(self, request: Request, operation: Operation) -> Caller:
        """Find out who asks. The limits of a token are left to `Caller.check`."""
        if operation.right is Right.PUBLIC:
            return _ANYONE
        if not self.shows_pages(request):
            reason = "admin routes answer only to the name localhost or a loopback address"
            raise HttpError(403, "forbidden_host", reason)
        if operation.right is Right.PAGE:  # it contains no data, and other sites may link to it
            return _ANYONE
        origin = request.headers.get("Origin")
        fetch_site = request.headers.get("Sec-Fetch-Site", "none")
        is_other = origin is not None and not _same_origin(origin, host_of(request))
        if is_other or fetch_site not in _SAME_ORIGIN:
            raise HttpError(403, "cross_origin", "admin routes don't answer to web pages of another origin")
        if operation.right is Right.POWERDNS and (key := request.headers.get(API_KEY)):
            caller = self._check_token(key.encode("utf-8", "surrogateescape"))
            if caller is None:  # also on this machine: whoever sends a key expects its rights
                raise HttpError(
                    401, "unauthorized", f"{API_KEY} is none of this node's tokens", headers=_CHALLENGE
                )
            return caller
        authorization = request.headers.get("Authorization", "")
        scheme, _, given = authorization.partition(" ")
        if scheme.lower() == "bearer":
            token = given.strip().encode("utf-8", "surrogateescape")
            if (caller := self._check_token(token)) is not None:
                return caller
            if not self._tokens and _LIMITED_TOKEN.fullmatch(token):
                # Its holder must not get all rights instead.
                raise HttpError(403, "no_right", "the token is revoked, has expired, or is another cluster's")
        if self._tokens:
            reason = "the bearer token is not this node's" if authorization else "a bearer token is required"
            reason += f", or {API_KEY}" * (operation.right is Right.POWERDNS and not authorization)
            raise HttpError(401, "unauthorized", reason, headers=_CHALLENGE)
        self._check_operator(request, operation)
        return _THIS_MACHINE

    def shows_pages(self, request: Request) -> bool:
        return bool(self._tokens) or names_loopback(host_of(request))

    def _check_token(self, given: bytes) -> Caller | None:
        # A comparison in constant time doesn't reveal how many bytes are right.
        if any([hmac.compare_digest(given, token) for token in self._tokens]):
            return Caller("admin_token", lambda: given in self._tokens)
        return self.find_limited(given)

    def _check_operator(self, request: Request, operation: Operation) -> None:
        """Check a request without a token."""
        header = next(filter(None, map(_OF_PROXIES.match, request.headers)), None)
        if header is not None:
            self._log_refusal(header[1].lower(), header=header[0])
        else:
            exchange = exchange_of(request)
            if exchange.client_uid is None:
                exchange.client_uid = client_uid(exchange.transport)
            uid = exchange.client_uid
            if self._operators.may_use(uid, monitored=operation.monitored):
                return
            if uid != NOBODY:
                self._log_refusal(uid, user=self._operators.name_of(uid))
        raise HttpError(
            403,
            "no_operator",
            "without a token, only root, the node's user and members of sudo or wheel are administrators, "
            "and never through a proxy: use sudo, or set ASPEN_ADMIN_TOKEN",
        )

    def _log_refusal(self, sender: object, **shown: str) -> None:
        if sender not in self._refused and len(self._refused) < ADMIN_REFUSALS_LOGGED:
            self._refused.add(sender)
            log.warning("an admin request without a token was refused", **shown)

    async def using(
        self, caller: Caller, exchange: Exchange, answering: Awaitable[web.StreamResponse]
    ) -> web.StreamResponse:
        """Meanwhile the request ends with its token, and log entries name a limited token as `access`."""
        self._open[exchange] = caller
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(TOKEN_CHECK_S, self._check_open)
        try:
            if not caller.is_limited:
                return await answering
            with bound_contextvars(access=caller.name):  # values named `token` are kept out of logs
                return await answering
        finally:
            self._open.pop(exchange, None)

    def _check_open(self) -> None:
        """End the requests of tokens that were revoked or replaced, or have expired."""
        self._timer = None
        if self._open:
            self._timer = asyncio.get_running_loop().call_later(TOKEN_CHECK_S, self._check_open)
        for exchange, caller in tuple(self._open.items()):
            if caller.is_valid and not caller.is_valid():
                log.info("a request was ended: its token is revoked or has expired", access=caller.name)
                exchange.abort()


def host_of(request: Request) -> str:
    return target_of(request)[2] or request.headers.get("Host") or ""


@lru_cache(_HOSTS)
def names_loopback(authority_untrusted: str) -> bool:
    """Whether a host or a `Host` value is `localhost` or a loopback address."""
    host = _PORT.sub("", authority_untrusted) if "]" in authority_untrusted else authority_untrusted
    if host.count(":") == 1:  # more of them are an IPv6 address
        host = _PORT.sub("", host)
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    if host.lower() in ("localhost", "localhost."):
        return True
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return False


def _same_origin(origin: str, host: str) -> bool:
    scheme, _, authority = origin.partition("://")
    port = _DEFAULT_PORTS.get(scheme)
    return port is not None and authority.lower().removesuffix(port) == host.lower().removesuffix(port)
