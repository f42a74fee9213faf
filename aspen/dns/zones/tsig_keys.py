"""Validates the TSIG keys that users enter (RFC 8945). `aspen.state.zones.tsig_keys` stores them."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from aspen.base.limits import TSIG_KEY_RULES, TSIG_SECRET_BYTES, TSIG_SECRET_MIN_BYTES
from aspen.dns.wire.name import name_from_text, name_to_text
from aspen.dns.wire.tsig import ALGORITHMS, Algorithm, TsigKey
from aspen.dns.zones.acl import stored_acl
from aspen.dns.zones.update_rules import keys_named_by_self_rules, normalize_rule
from aspen.errors import DnsWireError, FieldError, InputError, Message
from aspen.operations.zone_data import ZoneSettings

# The maximum length of a key's name.
TSIG_KEY_NAME_CHARS: Final = 253


SHORT_SECRET_WARNING: Final = (
    f"the secret is shorter than {TSIG_SECRET_MIN_BYTES} bytes, so someone who captures a signed message may "
    "be able to guess it: replace it when you can"
)


def find_algorithm(name: str) -> Algorithm:
    """Look up an algorithm by its case-insensitive name. Raises `InputError`."""
    normalized = name.lower().rstrip(".")
    for algorithm in ALGORITHMS.values():
        if normalized in (algorithm.text, name_to_text(algorithm.wire).rstrip(".")):
            return algorithm
    raise InputError(f"the algorithm must be one of {', '.join(ALGORITHMS)}")


def keys_named_by(settings: ZoneSettings) -> list[str]:
    notify_keys = (entry.partition("#")[2] for entry in settings.notify)
    acl_keys = (*stored_acl(settings.transfer_acl).keys, *stored_acl(settings.update_acl).keys)
    names = [*settings.transfer_keys, *settings.update_keys, *acl_keys, *filter(None, notify_keys)]
    names += keys_named_by_self_rules(settings)
    return list(dict.fromkeys(names))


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
            Message(
                f"{length_error}. To keep a shorter secret that is already in use, add it with "
                "`aspen zone key add --secret-stdin --allow-short-secret`",
                summary=length_error,
            )
        )
    if len(name) > TSIG_KEY_NAME_CHARS or not name.isascii() or not name.strip("."):
        raise FieldError(
            "name", f"the key name must be a domain name of at most {TSIG_KEY_NAME_CHARS} characters"
        )
    try:
        wire = name_from_text(name.lower())
    except DnsWireError as error:
        raise FieldError("name", f"invalid key name: {error}") from None
    if len(update_rules) > TSIG_KEY_RULES:
        raise InputError(f"a key can have at most {TSIG_KEY_RULES} rules")
    return TsigKey(wire, tsig_algorithm, secret, tuple(map(normalize_rule, update_rules)))
