"""Authentication for the admin routes.

The admin routes can read and change everything, so they require a token, or a user whom a single sign-on
proxy has authenticated (see `sso.py`). If no admin token is configured, they are served only on loopback,
only to local administrators (see `operators.py`), and never through a proxy.

An operator's browser can reach loopback too, and it sends a proxy's session cookie on its own, so
cross-origin requests are rejected. Without an admin token, the `Host` must also be a loopback name, to
prevent DNS rebinding.
"""

from __future__ import annotations

import asyncio
import hmac
import re
from collections.abc import Callable, Sequence
from functools import lru_cache
from ipaddress import ip_address
from typing import Final

import lmdb
import structlog

from aspen.base.limits import ADMIN_DENIALS_LOGGED
from aspen.errors import ConfigError, HttpError, NotReady, StorageError
from aspen.http.server.exchange import Exchange, Request
from aspen.http.server.forwarded import find_proxy_header
from aspen.http.server.operators import UNKNOWN_UID, Operators, connection_uid
from aspen.http.server.routing import Caller
from aspen.http.server.sso import SsoHeaders, User
from aspen.operations import API_KEY, Operation, Permission

log = structlog.get_logger("aspen.http")

# The tokens of running requests are revalidated at this interval.
TOKEN_CHECK_S: float = 1.0  # not `Final`, because tests change it


_HOST_CACHE_SIZE: Final = 64
_PORT: Final = re.compile(r":[0-9]*$")
_TOKEN_HEADER: Final = "Aspen-Token"  # noqa: S105
"""An alternative to `Authorization`, for use behind a proxy that needs that header for its own sign-in."""
_CHALLENGE: Final = {"WWW-Authenticate": 'Bearer realm="aspen"'}
_SCOPED_TOKEN: Final = re.compile(rb"[a-z0-9][a-z0-9_-]{0,62}\.[A-Za-z0-9_-]{43}")
"""The format of a scoped token: a name, a dot, and a 32-byte secret in base64url."""

_DEFAULT_PORTS: Final = {"http": ":80", "https": ":443"}
_ANYONE: Final = Caller("anyone")
_LOCAL_ADMIN: Final = Caller("this machine")


class AdminGuard:
    """Authenticates admin requests. Failed checks raise `HttpError` 401 or 403."""

    def __init__(self, tokens: Sequence[str] = ()) -> None:
        """Accept any of the admin `tokens`. If there are none, accept only requests to a loopback name."""
        self._tokens = [token.encode() for token in tokens]
        self._operators = Operators()
        self.find_scoped_token: Callable[[bytes], Caller | None] = lambda _: None
        """Looks up a scoped token. The default finds none, and is replaced on nodes that are members."""
        self.find_relay_token: Callable[[bytes], Caller | None] = lambda _: None
        """Looks up a token for the pkarr relay, whose handlers check it themselves."""
        self.may_be_supplied_token: Callable[[bytes], bool] = lambda _: False
        """Recognizes the format of a scoped token whose secret a user has supplied."""
        self._sso: tuple[SsoHeaders, Callable[[User], Caller]] | None = None
        self._running_requests: dict[Exchange, Caller] = {}
        """Running requests that were authenticated with a token."""
        self._timer: asyncio.TimerHandle | None = None
        self._logged_denials: set[object] = set()
        """User IDs and proxy header names for which a denial has already been logged."""

    @property
    def requires_token(self) -> bool:
        return bool(self._tokens)

    def set_tokens(self, tokens: Sequence[str]) -> None:
        """Replace the admin tokens and reload the list of local administrators.

        Raises `ConfigError` if this would turn token authentication on or off, because that determines which
        listeners serve the admin routes.
        """
        if bool(tokens) != bool(self._tokens):
            raise ConfigError("admin_token cannot be added or removed while running: restart the node")
        self._tokens = [token.encode() for token in tokens]
        self._operators = Operators()

    def enable_sso(self, headers: SsoHeaders, caller_for: Callable[[User], Caller]) -> None:
        """Accept the users that `headers` finds, with the permissions that `caller_for` gives them."""
        self._sso = (headers, caller_for)

    def identify(self, request: Request, operation: Operation) -> Caller | None:
        """Like `check`, for a request that needs no credentials. Return None if it has no valid ones."""
        try:
            return self.check(request, operation, logs_denial=False)
        except HttpError, NotReady, StorageError, lmdb.Error:
            return None

    def check(self, request: Request, operation: Operation, *, logs_denial: bool = True) -> Caller:
        """Identify the caller. The permissions of a scoped token are checked later, by `Caller.check`."""
        if operation.right is Permission.PUBLIC:
            return _ANYONE
        if not self.is_host_allowed(request):
            reason = "admin routes require the host name localhost or a loopback address"
            raise HttpError(403, "forbidden_host", reason)
        # Static pages contain no data, and other sites may link to them.
        if operation.right is Permission.PAGE:
            return _ANYONE
        if _is_cross_origin(request):
            raise HttpError(403, "cross_origin", "admin routes reject cross-origin requests")
        if operation.right is Permission.POWERDNS and (key := request.headers.get(API_KEY)):
            caller = self._check_token(key.encode("utf-8", "surrogateescape"))
            # Don't fall back to local admin access. A caller who sends a key expects to be limited by it.
            if caller is None:
                raise HttpError(401, "unauthorized", f"{API_KEY} is not a valid token", headers=_CHALLENGE)
            return caller
        token = sent_token(request)
        if token and (caller := self._check_token(token)) is not None:
            return caller
        is_scoped_token = _SCOPED_TOKEN.fullmatch(token) is not None or self.may_be_supplied_token(token)
        if not self._tokens:
            if is_scoped_token:
                # The holder of an invalid scoped token must not fall back to full local access.
                reason = "the token is revoked, has expired, or belongs to another cluster"
                raise HttpError(403, "no_right", reason)
            self._check_operator(request, operation, logs_denial=logs_denial)
            return _LOCAL_ADMIN
        # Some proxies pass on their own bearer token. One that was meant for us must not be ignored, though.
        is_token_for_us = is_scoped_token or bool(request.headers.get(_TOKEN_HEADER))
        if self._sso is not None and not is_token_for_us:
            sso_headers, caller_for = self._sso
            if (user := sso_headers.read_user(request)) is not None:
                return caller_for(user)
        raise self._unauthorized(request, operation, has_token=bool(token))

    def _unauthorized(self, request: Request, operation: Operation, *, has_token: bool) -> HttpError:
        if has_token:
            reason = "the bearer token is not valid on this node"
        elif operation.right is Permission.POWERDNS:
            reason = f"a bearer token or {API_KEY} is required"
        elif self._sso is not None:
            reason = "a bearer token is required, because no trusted single sign-on proxy has named a user"
        else:
            reason = "a bearer token is required"
        if _TOKEN_HEADER in request.headers:
            # A browser would take a 401 as a rejection of the proxy's password, and ask for it again.
            return HttpError(403, "unauthorized", reason)
        return HttpError(401, "unauthorized", reason, headers=_CHALLENGE)

    def is_host_allowed(self, request: Request) -> bool:
        return bool(self._tokens) or is_loopback_host(request_host(request))

    def is_admin_token(self, credentials: bytes) -> bool:
        # Compare in constant time, so that timing doesn't reveal how many bytes match.
        return any([hmac.compare_digest(credentials, token) for token in self._tokens])

    def _check_token(self, credentials: bytes) -> Caller | None:
        if self.is_admin_token(credentials):
            return Caller("admin_token", lambda: credentials in self._tokens)
        return self.find_scoped_token(credentials)

    def _check_operator(self, request: Request, operation: Operation, *, logs_denial: bool) -> None:
        """Require that a request without a token comes directly from a local administrator."""
        proxy_header = find_proxy_header(request.headers)
        if proxy_header is None:
            uid = connection_uid(request.exchange)
            if self._operators.is_allowed(uid, monitored=operation.monitored):
                return
            if logs_denial and uid != UNKNOWN_UID:
                self._log_denial(uid, user=self._operators.user_name(uid))
        elif logs_denial:
            self._log_denial(proxy_header[1].lower(), header=proxy_header[0])
        raise HttpError(
            403,
            "no_operator",
            "without a token, only root, the node's user and members of sudo or wheel have admin access, "
            "and not through a proxy: use sudo, or set ASPEN_TOKEN",
        )

    def _log_denial(self, sender: object, **fields: str) -> None:
        """Log a denial once per `sender`, which is a user ID or the name of a proxy header."""
        if sender not in self._logged_denials and len(self._logged_denials) < ADMIN_DENIALS_LOGGED:
            self._logged_denials.add(sender)
            log.warning("admin_request_denied", reason="no token, and not a local administrator", **fields)

    def watch(self, exchange: Exchange, caller: Caller) -> None:
        """Abort a request that has to wait if its token becomes invalid before `unwatch` is called."""
        self._running_requests[exchange] = caller
        if self._timer is None:
            self._start_timer()

    def unwatch(self, exchange: Exchange) -> None:
        self._running_requests.pop(exchange, None)

    def _start_timer(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(TOKEN_CHECK_S, self._revalidate_tokens)

    def _revalidate_tokens(self) -> None:
        """Abort running requests whose token has been revoked or replaced, or has expired."""
        self._timer = None
        if self._running_requests:
            self._start_timer()
        for exchange, caller in tuple(self._running_requests.items()):
            if caller.is_valid is not None and not caller.is_valid():
                reason = "token revoked or expired" if caller.user is None else "grant changed or revoked"
                log.info("request_aborted", reason=reason, access=caller.logged_name)
                exchange.abort()


def sent_token(request: Request) -> bytes:
    """Return the token that the client has sent, which is empty if there is none."""
    token = request.headers.get(_TOKEN_HEADER, "")
    scheme, _, credentials = request.headers.get("Authorization", "").partition(" ")
    if not token and scheme.lower() == "bearer":
        token = credentials
    return token.strip().encode("utf-8", "surrogateescape")


def _is_cross_origin(request: Request) -> bool:
    """Return True if a web page of another origin has sent the request.

    A proxy may rewrite `Host` or drop its port, so comparing it with `Origin` is the last resort. Browsers
    give their own verdict in `Sec-Fetch-Site`, but only over HTTPS and to loopback. Elsewhere, the dashboard
    shows its origin by adding a header. A page of another origin could do that only after a CORS preflight
    request, which the admin routes reject.
    """
    fetch_site = request.headers.get("Sec-Fetch-Site", "none")
    if fetch_site != "none":
        return fetch_site != "same-origin"
    origin = request.headers.get("Origin")
    if origin is None or request.headers.get("X-Requested-With") == "Aspen":
        return False
    return not _is_same_origin(origin, request_host(request))


def request_host(request: Request) -> str:
    return request.authority or request.headers.get("Host") or ""


@lru_cache(_HOST_CACHE_SIZE)
def is_loopback_host(authority_untrusted: str) -> bool:
    """Return True if a host name or `Host` header is `localhost` or a loopback address."""
    host = _PORT.sub("", authority_untrusted) if "]" in authority_untrusted else authority_untrusted
    if host.count(":") == 1:  # More than one colon means an IPv6 address.
        host = _PORT.sub("", host)
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    if host.lower() in ("localhost", "localhost."):
        return True
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return False


def _is_same_origin(origin: str, host: str) -> bool:
    scheme, _, authority = origin.partition("://")
    port = _DEFAULT_PORTS.get(scheme)
    return port is not None and authority.lower().removesuffix(port) == host.lower().removesuffix(port)
