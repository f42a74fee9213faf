"""The request and response bodies of the operations on tokens."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

from aspen.base.limits import TOKEN_MAX_LIFETIME_S

HolderKind = Literal["token", "tsig-key"]
_Lifetime = Annotated[int, msgspec.Meta(ge=0, le=TOKEN_MAX_LIFETIME_S)]
_UnixTime = Annotated[int, msgspec.Meta(ge=0)]


class NewToken(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A request to create a token with read or read-write access to the listed resources."""

    read: tuple[str, ...] = ()
    write: tuple[str, ...] = ()
    expires_in_s: _Lifetime = 0
    """Lifetime in seconds, or 0 for no expiry."""
    only: tuple[str, ...] = ()
    """Rules (`NAME TYPE,TYPE`) that restrict which records the token may change. Empty means all records."""
    expires_s: _UnixTime = 0
    """Expiry as a Unix time, instead of `expires_in_s`."""
    secret: str | None = None
    """A random secret in hex or base64, or the whole token. If omitted, the node generates one."""

    def __repr__(self) -> str:
        return "NewToken(…)"  # Leave out the secret.


class TokenChange(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The fields of `NewToken` that are to be replaced."""

    read: tuple[str, ...] | None = None
    write: tuple[str, ...] | None = None
    expires_in_s: _Lifetime | None = None
    only: tuple[str, ...] | None = None
    expires_s: _UnixTime | None = None
    secret: str | None = None

    def __repr__(self) -> str:
        return "TokenChange(…)"  # Leave out the secret.


class TokenCandidate(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    secret: str
    """The secret, or the whole token."""

    def __repr__(self) -> str:
        return "TokenCandidate(…)"  # Leave out the secret.


class TokenVerified(msgspec.Struct, frozen=True):
    matches: bool


class RevocationCandidate(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    kind: HolderKind
    name: str
    secret: str | None = None
    """In base64 for a TSIG key. If omitted, any earlier secret of the named token or key counts."""

    def __repr__(self) -> str:
        return "RevocationCandidate(…)"  # Leave out the secret.


class RevocationVerified(msgspec.Struct, frozen=True):
    revoked: bool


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
    """The token itself. It is returned only once, on creation, and only if the node has generated it."""
    only: tuple[str, ...] = ()
    admin: bool = False  # Set only by `/v1/tokens/self`, when the caller has full access.
    user: UserInfo | None = None
    """Set only by `/v1/tokens/self`, when the caller has used single sign-on instead of a token."""


class TokenList(msgspec.Struct, frozen=True):
    tokens: tuple[TokenInfo, ...]


class TokenRevoked(msgspec.Struct, frozen=True):
    name: str
