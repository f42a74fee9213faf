"""Decides who may use a private pkarr relay.

Clients append `/<key>` to the relay's URL, and most can't add a header. A relay token (see `http/tokens.py`)
is therefore the last segment of that URL: `/pkarr/<token>/<key>`. Aspen's own client sends it as a bearer
token instead.

A token in the URL is never ignored, even by an open relay, so that its revocation shows at once. Any other
bearer token is ignored, because the command line sends the admin token with every request.
"""

from __future__ import annotations

from typing import Final

from aspen.errors import HttpError
from aspen.http.server.admin_access import sent_token
from aspen.http.server.exchange import Request
from aspen.http.server.listeners import HttpServer
from aspen.http.server.request import unquote
from aspen.http.server.routing import Caller
from aspen.operations import pkarr
from aspen.pkarr.relay.publish_policy import PublishPolicy

_CREATE: Final = "its operator can create one with `aspen token create NAME"


def split_path(rest_untrusted: str) -> tuple[str, str]:
    """Split what follows `/pkarr/` into the token, which may be empty, and the key.

    A relay URL that ends with a slash leaves an empty segment before the key.
    """
    token, _, key = rest_untrusted.rpartition("/")
    return (token.strip("/"), key) if key else ("", rest_untrusted)


class RelayAccess:
    """A failed check raises `HttpError` 403, or 429 if the client's address has exceeded its rate limit."""

    def __init__(self, http: HttpServer, policy: PublishPolicy) -> None:
        self._http = http
        self._policy = policy

    def admit_publisher(self, request: Request, url_token: str, client: str | None) -> bool:
        """Return True if a PUT has a token that admits any key. Call this before reading the body."""
        holder = self._find_holder(request, url_token)
        if holder is not None and not holder.is_read_only:
            return True
        self._policy.limit_puts(client)
        if holder is not None:
            raise HttpError(403, "no_right", f"publishing needs another token: {_CREATE} --write relay`")
        if url_token:
            raise _invalid_token()
        return False

    def admit_reader(self, request: Request, url_token: str, client: str | None) -> bool:
        """Return True if the response to a GET is only for this client."""
        if self._find_holder(request, url_token) is not None:
            return True
        self._policy.limit_gets(client)
        if url_token:
            raise _invalid_token()
        if self._policy.rules.is_open_to_readers:
            return False
        if self._find_operator(request) is None:
            reason = f"this pkarr relay needs a token, as in /pkarr/TOKEN/KEY: {_CREATE} --read relay`"
            raise HttpError(403, "no_right", reason)
        return True

    def admit_watcher(self, request: Request) -> Caller | None:
        """Return the caller if it has needed a token to watch a key. A relay token doesn't serve for that."""
        if self._policy.rules.is_open_to_readers:
            return None
        self._policy.limit_gets(self._policy.client_for_request(request))
        operator = self._find_operator(request)
        if operator is None:
            reason = "pkarr.open_reading is false, so a watch needs a bearer token that may read packets"
            raise HttpError(403, "no_right", reason)
        return operator

    def _find_holder(self, request: Request, url_token: str) -> Caller | None:
        """Return the caller if the request has a valid relay token."""
        if url_token:
            try:
                token = unquote(url_token)
            except HttpError:  # A malformed token counts against the rate limit, like any wrong one.
                return None
            return self._http.guard.find_relay_token(token)
        if "Authorization" in request.headers:
            return self._http.guard.find_relay_token(sent_token(request))
        return None

    def _find_operator(self, request: Request) -> Caller | None:
        """Return the caller if its credentials would also get it the packet from the admin routes."""
        caller = self._http.identify(request, pkarr.SHOW)
        if caller is None or caller.is_valid is None:  # A local account alone doesn't count.
            return None
        return caller if caller.may_read("packets") else None


def _invalid_token() -> HttpError:
    reason = "the token in the URL is not a relay token of this cluster, or it is revoked or has expired"
    return HttpError(403, "no_right", reason)
