"""TSIG keys in the cluster's settings, as `tsig/<name of the key>`.

All members know a key as soon as it is replicated. The value contains the secret, so it is never logged or
shown.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final, Protocol

import msgspec

from aspen.dns.wire.name import name_from_text, name_to_text
from aspen.dns.wire.tsig import ALGORITHMS, Algorithm, TsigKey
from aspen.dns.zones.acl import stored_acl
from aspen.dns.zones.update_rules import checked_rule
from aspen.dns.zones.zone import ZoneSettings
from aspen.errors import DnsWireError, InputError
from aspen.limits import TSIG_KEY_NAME_CHARS, TSIG_KEY_RULES, TSIG_SECRET_BYTES, TSIG_SECRET_MIN_BYTES

PREFIX: Final = "tsig/"
_LIMITED: Final = "limited/"


class TsigKeySettings(Protocol):
    """The cluster's settings in the local replica."""

    def get(self, name: str) -> bytes | None: ...
    def under(self, prefix: str) -> dict[str, bytes]: ...


class _Stored(msgspec.Struct, frozen=True, array_like=True):
    algorithm: str
    """With `_LIMITED` in front if there are rules. Version 0.1.0, which knows no rules, then ignores the
    key."""
    secret: bytes
    only: tuple[str, ...] = ()


_DECODER: Final = msgspec.msgpack.Decoder(_Stored)


class TsigKeys:
    """The stored keys (`KnownTsigKeys`)."""

    def __init__(self, settings: TsigKeySettings) -> None:
        self._settings = settings

    def get(self, name: bytes) -> TsigKey | None:
        """The key of a folded wire name."""
        value = self._settings.get(setting_name(name_to_text(name)))
        return None if value is None else decode_key(name, value)

    def all(self) -> list[TsigKey]:
        """All keys by name."""
        stored = self._settings.under(PREFIX)
        keys = ((name_from_text(name[len(PREFIX) :]), value) for name, value in stored.items())
        return [key for name, value in keys if (key := decode_key(name, value)) is not None]

    def missing(self, settings: ZoneSettings) -> tuple[str, ...]:
        """The keys that a zone's settings name but that don't exist."""
        of_notify = (entry.partition("#")[2] for entry in settings.notify)
        of_acls = (*stored_acl(settings.transfer_acl).keys, *stored_acl(settings.update_acl).keys)
        named = [*settings.transfer_keys, *settings.update_keys, *of_acls, *filter(None, of_notify)]
        stored = {name: self._settings.get(setting_name(name)) for name in named}
        return tuple(name for name, value in stored.items() if value is None or not decode_key(b"", value))


def setting_name(key_name: str) -> str:
    """The name of a key's setting. Case and final dot of the key's name don't matter."""
    return PREFIX + (key_name.lower().rstrip(".") or ".")


def encode_key(key: TsigKey) -> bytes:
    algorithm = (_LIMITED if key.only else "") + key.algorithm.text
    return msgspec.msgpack.encode(_Stored(algorithm, key.secret, key.only))


def decode_key(name: bytes, value: bytes) -> TsigKey | None:
    """None if a later version has stored the key, with an algorithm that this one doesn't know."""
    stored = _DECODER.decode(value)
    algorithm = ALGORITHMS.get(stored.algorithm.removeprefix(_LIMITED))
    return None if algorithm is None else TsigKey(name, algorithm, stored.secret, stored.only)


def find_algorithm(name: str) -> Algorithm:
    """Read the name of an algorithm, in any case. Raises `InputError`."""
    wanted = name.lower().rstrip(".")
    for algorithm in ALGORITHMS.values():
        if wanted in (algorithm.text, name_to_text(algorithm.wire).rstrip(".")):
            return algorithm
    raise InputError(f"the algorithm is one of {', '.join(ALGORITHMS)}")


def make_key(name: str, algorithm: str, secret: bytes, only: Collection[str] = ()) -> TsigKey:
    """Read a key. Raises `InputError`, whose text never contains the secret."""
    found = find_algorithm(algorithm)
    if not TSIG_SECRET_MIN_BYTES <= len(secret) <= TSIG_SECRET_BYTES:
        raise InputError(f"a secret is {TSIG_SECRET_MIN_BYTES} to {TSIG_SECRET_BYTES} bytes")
    if len(name) > TSIG_KEY_NAME_CHARS or not name.isascii() or not name.strip("."):
        raise InputError(f"a key's name is a domain name of at most {TSIG_KEY_NAME_CHARS} characters")
    try:
        wire = name_from_text(name.lower())
    except DnsWireError as error:
        raise InputError(f"not a name for a key: {error}") from None
    if len(only) > TSIG_KEY_RULES:
        raise InputError(f"a key has at most {TSIG_KEY_RULES} rules")
    return TsigKey(wire, found, secret, tuple(map(checked_rule, only)))
