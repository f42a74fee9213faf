"""Tokens with limited rights in the cluster's settings, and `/v1/tokens`, which creates and revokes them.

A token is `<name>.<secret>`. The setting `token/<name>` has a hash of the secret, so neither the log nor a
backup can be used to log in.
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

from aspen.base.files import UNDECODABLE
from aspen.errors import HttpError, InputError
from aspen.http.permissions import Access, Rights, checked_rights
from aspen.http.server.routing import Call, Router
from aspen.limits import TOKEN_EXPIRES_S, TOKENS
from aspen.operations import admin as declared
from aspen.state.ports import Consistency, Proposer, propose_setting, require_data
from aspen.state.settings import LmdbSettings, SettingDelete, SettingPut

log = structlog.get_logger("aspen.http")

PREFIX: Final = "token/"
_NAME: Final = re.compile(r"[a-z0-9]([a-z0-9_-]{0,62})", re.ASCII)
_SECRET_BYTES: Final = 32


class _Stored(msgspec.Struct, frozen=True):
    hash: bytes
    rights: Rights
    created_s: int
    expires_s: int = 0
    """0: never."""


class NewToken(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The resources that the token may read, and those that it may also write."""

    read: tuple[str, ...] = ()
    write: tuple[str, ...] = ()
    expires_in_s: Annotated[int, msgspec.Meta(ge=0, le=TOKEN_EXPIRES_S)] = 0
    """0: never."""
    only: tuple[str, ...] = ()
    """Names and types that it may change in its zones, as `NAME TYPE,TYPE`; empty: everything."""


class TokenShown(msgspec.Struct, frozen=True, omit_defaults=True):
    name: str
    read: tuple[str, ...]
    write: tuple[str, ...]
    created_s: int
    expires_s: int = 0
    token: str = ""
    """Only in the answer to the request that created it."""
    only: tuple[str, ...] = ()
    admin: bool = False  # only of `self`: whoever asks may do everything


class TokenList(msgspec.Struct, frozen=True):
    tokens: tuple[TokenShown, ...]


class TokenRevoked(msgspec.Struct, frozen=True):
    name: str


_decoder: Final = msgspec.json.Decoder(_Stored)


class Tokens:
    """The tokens of the replica, and their routes. A token with limited rights may only ask for its own."""

    def __init__(self, proposer: Proposer, settings: LmdbSettings, now_s: Callable[[], float]) -> None:
        self._proposer = proposer
        self._now_s = now_s
        self._settings = settings

    def find(self, bearer_untrusted: bytes) -> Access | None:
        """The rights of a token; None if it isn't valid. Raises `NotReady` if this node can't tell yet."""
        name, _, secret = bearer_untrusted.decode("latin-1").partition(".")
        if not secret or not _NAME.fullmatch(name):
            return None
        require_data(self._proposer)
        value = self._settings.get(PREFIX + name)
        stored = None if value is None else _read(value)
        if stored is None or not hmac.compare_digest(_hash(secret), stored.hash):
            return None
        expires_s = stored.expires_s or math.inf

        def is_valid() -> bool:
            return self._now_s() < expires_s and self._settings.get(PREFIX + name) == value

        return Access(name, stored.rights, is_valid) if is_valid() else None

    def add_routes(self, router: Router) -> None:
        router.add({declared.TOKENS: self.get_all, declared.CREATE_TOKEN: self.create})
        router.add({declared.REVOKE_TOKEN: self.revoke, declared.OWN_TOKEN: self.get_own})

    async def get_all(self, call: Call) -> TokenList:
        await self._proposer.barrier(Consistency.CONSISTENT)
        found = {name[len(PREFIX) :]: _read(value) for name, value in self._settings.under(PREFIX).items()}
        return TokenList(tuple(_shown(name, stored) for name, stored in found.items() if stored is not None))

    async def get_own(self, call: Call, name: str) -> TokenShown:
        if name == "self" and not call.caller.is_limited:
            return TokenShown(call.caller.name, (), (), 0, admin=True)
        if name != "self" or not (stored := _read(self._settings.get(PREFIX + call.caller.name) or b"")):
            raise HttpError(404, "not_found", "only /v1/tokens/self can be read; /v1/tokens lists all")
        return _shown(call.caller.name, stored)

    async def create(self, call: Call, name: str, body: NewToken) -> TokenShown:
        if not _NAME.fullmatch(name):
            raise InputError("a token's name has 1 to 63 characters: a-z, 0-9, - and _")
        rights = checked_rights(body.read, body.write, body.only)
        if len(self._settings.under(PREFIX)) >= TOKENS:
            raise HttpError(409, "too_many", f"there are {TOKENS} tokens; revoke one")
        secret, now_s = secrets.token_urlsafe(_SECRET_BYTES), int(self._now_s())
        expires_s = now_s + body.expires_in_s if body.expires_in_s else 0
        stored = _Stored(_hash(secret), rights, now_s, expires_s)
        command = SettingPut(PREFIX + name, msgspec.json.encode(stored), only_if_absent=True)
        if not await propose_setting(self._proposer, command):
            raise HttpError(409, "token_exists", f"there is a token {name}; revoke it first")
        shown = _shown(name, stored, f"{name}.{secret}")
        log.info("a token was created", access=name, read=shown.read, write=shown.write, only=shown.only)
        return shown

    async def revoke(self, call: Call, name: str) -> TokenRevoked:
        command = SettingDelete(PREFIX + name)
        if not _NAME.fullmatch(name) or not await propose_setting(self._proposer, command):
            raise HttpError(404, "not_found", f"there is no token {name[:63]}")
        log.info("a token was revoked", access=name)
        return TokenRevoked(name)


def _read(value: bytes) -> _Stored | None:
    """None if a later version has stored it in another form."""
    try:
        return _decoder.decode(value)
    except UNDECODABLE:
        return None


def _hash(secret: str) -> bytes:
    # The secret is random and long, so a quick hash is enough.
    return hashlib.sha256(secret.encode("latin-1", "replace")).digest()


def _shown(name: str, stored: _Stored, token: str = "") -> TokenShown:
    rights = stored.rights
    write = rights.edit + rights.write
    return TokenShown(name, rights.read, write, stored.created_s, stored.expires_s, token, rights.only)
