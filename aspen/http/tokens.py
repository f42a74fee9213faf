"""Scoped tokens, and the `/v1/tokens` routes that create, list and revoke them.

A token has the format `<name>.<secret>`. The replicated setting `token/<name>` stores only a hash of the
secret, so neither the Raft log nor a backup can be used to authenticate.
"""

from __future__ import annotations

import hashlib
import hmac
import math
import re
import secrets
from collections.abc import Callable
from typing import Annotated, Final

import msgspec
import structlog

from aspen.dns.dnssec.rollover import format_utc_time
from aspen.errors import FieldError, HttpError
from aspen.http.permissions import (
    ScopedCaller,
    TokenPermissions,
    check_self_contained,
    require_supported,
    validate_permissions,
)
from aspen.http.server.routing import Call, Caller, Router
from aspen.limits import TOKEN_MAX_LIFETIME_S, TOKENS
from aspen.operations import admin as operations
from aspen.state.ports import Consistency, Proposer, propose_setting, require_data
from aspen.state.setting_kinds import Description, Properties, SettingKind, json_codec
from aspen.state.settings import LmdbSettings

log = structlog.get_logger("aspen.http")

_NAME: Final = re.compile(r"[a-z0-9]([a-z0-9_-]{0,62})", re.ASCII)
_SECRET_BYTES: Final = 32


class _StoredToken(msgspec.Struct, frozen=True):
    hash: bytes
    rights: TokenPermissions
    created_s: int
    expires_s: int = 0
    """Expiry as a Unix time, or 0 if the token never expires."""


class NewToken(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A request to create a token with read or read-write access to the listed resources."""

    read: tuple[str, ...] = ()
    write: tuple[str, ...] = ()
    expires_in_s: Annotated[int, msgspec.Meta(ge=0, le=TOKEN_MAX_LIFETIME_S)] = 0
    """Lifetime in seconds, or 0 for no expiry."""
    only: tuple[str, ...] = ()
    """Rules (`NAME TYPE,TYPE`) that restrict which records the token may change. Empty means all records."""


class UserInfo(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a single sign-on proxy has said about the caller."""

    groups: tuple[str, ...]
    sign_out_url: str | None = None
    """The page that ends the session at the proxy, if one is configured."""


class TokenInfo(msgspec.Struct, frozen=True, omit_defaults=True):
    name: str
    read: tuple[str, ...]
    write: tuple[str, ...]
    created_s: int
    expires_s: int = 0
    token: str = ""
    """The token itself. It is returned only once, on creation."""
    only: tuple[str, ...] = ()
    admin: bool = False  # Set only by `/v1/tokens/self`, when the caller has full access.
    user: UserInfo | None = None
    """Set only by `/v1/tokens/self`, when the caller has used single sign-on instead of a token."""


class TokenList(msgspec.Struct, frozen=True):
    tokens: tuple[TokenInfo, ...]


class TokenRevoked(msgspec.Struct, frozen=True):
    name: str


def _describe_token(token: _StoredToken) -> Properties:
    rights = token.rights
    expires = format_utc_time(token.expires_s) if token.expires_s else ""
    return {"read": rights.read, "write": rights.write + rights.edit, "only": rights.only, "expires": expires}


STORED_TOKENS: Final = SettingKind(
    "token/", json_codec(_StoredToken), audit=Description("token", _describe_token), skips_undecodable=True
)


class Tokens:
    """Validates scoped tokens against the local replica and serves the token routes."""

    def __init__(
        self, proposer: Proposer, settings: LmdbSettings, now_s: Callable[[], float], sign_out_url: str | None
    ) -> None:
        self._sign_out_url = sign_out_url
        self._proposer = proposer
        self._now_s = now_s
        self._settings = settings

    def find(self, bearer_untrusted: bytes) -> ScopedCaller | None:
        """Return the permissions of a token, or None if it is invalid.

        Raises `NotReady` if this node doesn't have the cluster's data yet.
        """
        name, _, secret = bearer_untrusted.decode("latin-1").partition(".")
        if not secret or not _NAME.fullmatch(name):
            return None
        require_data(self._proposer)
        setting = STORED_TOKENS.name(name)
        value = self._settings.get(setting)
        stored = STORED_TOKENS.decode(value)
        if stored is None or not hmac.compare_digest(_hash(secret), stored.hash):
            return None
        expires_s = stored.expires_s or math.inf

        def is_valid() -> bool:
            return self._now_s() < expires_s and self._settings.get(setting) == value

        return ScopedCaller(name, stored.rights, is_valid) if is_valid() else None

    def add_routes(self, router: Router) -> None:
        router.add({operations.TOKENS: self.get_all, operations.CREATE_TOKEN: self.create})
        router.add({operations.REVOKE_TOKEN: self.revoke, operations.OWN_TOKEN: self.get_own})

    async def get_all(self, call: Call) -> TokenList:
        await self._proposer.barrier(Consistency.CONSISTENT)
        tokens = STORED_TOKENS.all(self._settings)
        return TokenList(tuple(_token_info(name, stored) for name, stored in tokens.items()))

    async def get_own(self, call: Call, name: str) -> TokenInfo:
        """Describe the caller's own token. `name` comes from the path, and must be `self`."""
        if name == "self" and (user := call.caller.user) is not None:
            return _user_info(call.caller, UserInfo(user.groups, self._sign_out_url))
        if name == "self" and not call.caller.is_scoped:
            return TokenInfo(call.caller.name, read=(), write=(), created_s=0, admin=True)
        stored = None
        if name == "self":
            stored = STORED_TOKENS.get(self._settings, call.caller.name)
        if stored is None:
            raise HttpError(404, "not_found", "only /v1/tokens/self can be read; /v1/tokens lists all tokens")
        return _token_info(call.caller.name, stored)

    async def create(self, call: Call, name: str, body: NewToken) -> TokenInfo:
        if not _NAME.fullmatch(name):
            raise FieldError("name", "a token name must be 1 to 63 characters from a-z, 0-9, - and _")
        rights = validate_permissions(body.read, body.write, body.only)
        check_self_contained(body.read + body.write)
        await require_supported(self._proposer, body.read + body.write)
        if len(STORED_TOKENS.keys(self._settings)) >= TOKENS:
            raise HttpError(409, "too_many", f"the limit of {TOKENS} tokens is reached; revoke one first")
        secret = secrets.token_urlsafe(_SECRET_BYTES)
        now_s = int(self._now_s())
        expires_s = now_s + body.expires_in_s if body.expires_in_s else 0
        stored = _StoredToken(_hash(secret), rights, now_s, expires_s)
        command = STORED_TOKENS.put(name, stored, only_if_absent=True)
        if not await propose_setting(self._proposer, command):
            raise HttpError(409, "token_exists", f"token {name} already exists; revoke it first")
        info = _token_info(name, stored, f"{name}.{secret}")
        log.info("token_created", access=name, read=info.read, write=info.write, only=info.only)
        return info

    async def revoke(self, call: Call, name: str) -> TokenRevoked:
        command = STORED_TOKENS.delete(name)
        if not _NAME.fullmatch(name) or not await propose_setting(self._proposer, command):
            raise HttpError(404, "not_found", f"token {name[:63]} not found")
        log.info("token_revoked", access=name)
        return TokenRevoked(name)


def _hash(secret: str) -> bytes:
    # The secret is long and random, so a fast hash is sufficient.
    return hashlib.sha256(secret.encode("latin-1", "replace")).digest()


def _token_info(name: str, stored: _StoredToken, token: str = "") -> TokenInfo:
    rights = stored.rights
    write = rights.edit + rights.write
    return TokenInfo(name, rights.read, write, stored.created_s, stored.expires_s, token, rights.only)


def _user_info(caller: Caller, user: UserInfo) -> TokenInfo:
    rights = caller.rights if isinstance(caller, ScopedCaller) else TokenPermissions()
    return TokenInfo(
        caller.name, rights.read, rights.write, created_s=0, admin=not caller.is_scoped, user=user
    )
