"""Stores TSIG keys in the cluster's replicated settings, under `tsig/<key name>`.

The stored value contains the secret, so it must never be logged or displayed.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final, Protocol

import msgspec

from aspen.dns.wire.name import name_from_text, name_to_text
from aspen.dns.wire.tsig import ALGORITHMS, Algorithm, TsigKey
from aspen.dns.zones.acl import stored_acl
from aspen.dns.zones.update_rules import keys_named_by_self_rules, normalize_rule
from aspen.dns.zones.zone import ZoneSettings
from aspen.errors import DnsWireError, InputError
from aspen.limits import TSIG_KEY_NAME_CHARS, TSIG_KEY_RULES, TSIG_SECRET_BYTES, TSIG_SECRET_MIN_BYTES

PREFIX: Final = "tsig/"
_RESTRICTED_PREFIX: Final = "limited/"
SHORT_SECRET_WARNING: Final = (
    f"the secret is shorter than {TSIG_SECRET_MIN_BYTES} bytes, so someone who captures a signed message may "
    "be able to guess it: replace it when you can"
)


class ClusterSettings(Protocol):
    """Read access to the cluster's replicated settings, among which the TSIG keys are stored."""

    def get(self, name: str) -> bytes | None: ...
    def under(self, prefix: str) -> dict[str, bytes]: ...


class _StoredKey(msgspec.Struct, frozen=True, array_like=True):
    algorithm: str
    """The algorithm's name, prefixed with `_RESTRICTED_PREFIX` if the key has update rules.

    Version 0.1.0 can't enforce rules. It sees the prefixed name as an unknown algorithm, so it ignores the
    key instead of treating it as unrestricted.
    """
    secret: bytes
    update_rules: tuple[str, ...] = ()
    """The key's update rules (see `aspen.dns.zones.update_rules`). Empty means unrestricted."""


_DECODER: Final = msgspec.msgpack.Decoder(_StoredKey)


class TsigKeys:
    """Looks up the cluster's TSIG keys. Implements `KnownTsigKeys`."""

    def __init__(self, settings: ClusterSettings) -> None:
        self.settings = settings

    def get(self, name: bytes) -> TsigKey | None:
        """Return the key with this lower-cased wire-format name, or None."""
        value = self.settings.get(setting_name(name_to_text(name)))
        return None if value is None else decode_key(name, value)

    def all(self) -> list[TsigKey]:
        """Return all keys, ordered by name."""
        stored = self.settings.under(PREFIX)
        keys = ((name_from_text(name[len(PREFIX) :]), value) for name, value in stored.items())
        return [key for name, value in keys if (key := decode_key(name, value)) is not None]

    def missing(self, settings: ZoneSettings) -> tuple[str, ...]:
        """Return the names of the keys that a zone's settings refer to but that don't exist."""
        notify_keys = (entry.partition("#")[2] for entry in settings.notify)
        acl_keys = (*stored_acl(settings.transfer_acl).keys, *stored_acl(settings.update_acl).keys)
        names = [*settings.transfer_keys, *settings.update_keys, *acl_keys, *filter(None, notify_keys)]
        names += keys_named_by_self_rules(settings)
        missing = []
        for name in dict.fromkeys(names):
            value = self.settings.get(setting_name(name))
            # A key with an unknown algorithm counts as missing. The decoded key is discarded, so its name can
            # be left empty.
            if value is None or decode_key(name=b"", value=value) is None:
                missing.append(name)
        return tuple(missing)


def setting_name(key_name: str) -> str:
    """Return the name of the setting that stores a key, ignoring case and the trailing dot."""
    return PREFIX + (key_name.lower().rstrip(".") or ".")


def encode_key(key: TsigKey) -> bytes:
    algorithm = (_RESTRICTED_PREFIX if key.update_rules else "") + key.algorithm.text
    return msgspec.msgpack.encode(_StoredKey(algorithm, key.secret, key.update_rules))


def decode_key(name: bytes, value: bytes) -> TsigKey | None:
    """Decode a stored key. Return None if this version doesn't know its algorithm."""
    stored = _DECODER.decode(value)
    algorithm = ALGORITHMS.get(stored.algorithm.removeprefix(_RESTRICTED_PREFIX))
    return None if algorithm is None else TsigKey(name, algorithm, stored.secret, stored.update_rules)


def find_algorithm(name: str) -> Algorithm:
    """Look up an algorithm by its case-insensitive name. Raises `InputError`."""
    normalized = name.lower().rstrip(".")
    for algorithm in ALGORITHMS.values():
        if normalized in (algorithm.text, name_to_text(algorithm.wire).rstrip(".")):
            return algorithm
    raise InputError(f"the algorithm must be one of {', '.join(ALGORITHMS)}")


def make_key(
    name: str,
    algorithm: str,
    secret: bytes,
    update_rules: Collection[str] = (),
    *,
    allow_short_secret: bool = False,
) -> TsigKey:
    """Validate user input and build a key. Raises `InputError`, whose message never contains the secret."""
    tsig_algorithm = find_algorithm(algorithm)
    length_error = f"the secret must be {TSIG_SECRET_MIN_BYTES} to {TSIG_SECRET_BYTES} bytes"
    if not 0 < len(secret) <= TSIG_SECRET_BYTES:
        raise InputError(length_error)
    if len(secret) < TSIG_SECRET_MIN_BYTES and not allow_short_secret:
        raise InputError(
            f"{length_error}. To keep a shorter secret that is already in use, add it with "
            "`aspen zone key add --secret-stdin --allow-short-secret`"
        )
    if len(name) > TSIG_KEY_NAME_CHARS or not name.isascii() or not name.strip("."):
        raise InputError(f"the key name must be a domain name of at most {TSIG_KEY_NAME_CHARS} characters")
    try:
        wire = name_from_text(name.lower())
    except DnsWireError as error:
        raise InputError(f"invalid key name: {error}") from None
    if len(update_rules) > TSIG_KEY_RULES:
        raise InputError(f"a key can have at most {TSIG_KEY_RULES} rules")
    return TsigKey(wire, tsig_algorithm, secret, tuple(map(normalize_rule, update_rules)))
