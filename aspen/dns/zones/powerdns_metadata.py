"""Translates between PowerDNS's zone metadata and Aspen's zone settings.

Metadata that controls access is stored in the settings that enforce it, so that changes made through other
interfaces show up in the metadata too. Everything else is stored in the setting `powerdns_metadata`, as
`KIND=VALUE` entries. That setting also holds the zone fields `kind`, `account` and `catalog`, and any access
metadata that can't be recovered from the other settings, such as the spelling of a key name.

PowerDNS combines addresses and keys differently for transfers and for updates. A transfer needs a listed
address *or* a listed key. An update needs a listed address *and*, if any keys are listed, one of those keys.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

import msgspec

from aspen.base.limits import ZONE_SETTING_CHARS, ZONE_SETTING_ENTRIES
from aspen.base.networks import Networks, exclusions_error
from aspen.dns.text.tokens import parse_name
from aspen.dns.wire.name import ROOT, name_to_text
from aspen.dns.wire.notification import parse_target
from aspen.errors import ConfigError, InputError
from aspen.operations.zone_data import ZoneSettings

Metadata = Mapping[str, Sequence[str]]
"""The values of each kind of metadata."""

TRANSFER_NETWORKS: Final = "ALLOW-AXFR-FROM"
TRANSFER_KEYS: Final = "TSIG-ALLOW-AXFR"
UPDATE_NETWORKS: Final = "ALLOW-DNSUPDATE-FROM"
UPDATE_KEYS: Final = "TSIG-ALLOW-DNSUPDATE"
ALSO_NOTIFY: Final = "ALSO-NOTIFY"
PRIMARY_KEY: Final = "AXFR-MASTER-TSIG"
SOA_EDIT: Final = "SOA-EDIT"
SOA_EDIT_API: Final = "SOA-EDIT-API"
API_RECTIFY: Final = "API-RECTIFY"

_TRANSFER_KINDS: Final = (TRANSFER_NETWORKS, TRANSFER_KEYS)
_UPDATE_KINDS: Final = (UPDATE_NETWORKS, UPDATE_KEYS)
_ACCESS_KINDS: Final = (*_TRANSFER_KINDS, *_UPDATE_KINDS, ALSO_NOTIFY)
_SOA_EDIT_VALUES: Final = ("INCEPTION-INCREMENT", "INCEPTION-EPOCH", "INCREMENT-WEEKS", "EPOCH", "NONE")
_CHOICES: Final = {
    SOA_EDIT: _SOA_EDIT_VALUES,
    # Many clients confuse the two kinds, and PowerDNS accepts that.
    SOA_EDIT_API: ("DEFAULT", "INCREASE", "SOA-EDIT", "SOA-EDIT-INCREASE", "OFF", *_SOA_EDIT_VALUES),
    API_RECTIFY: ("0", "1"),
    # For the remaining kinds, only values that describe what Aspen always does are accepted.
    "IXFR": ("1",),
    "NOTIFY-DNSUPDATE": ("1",),
    "SLAVE-RENOTIFY": ("1",),
    "SOA-EDIT-DNSUPDATE": ("INCREASE", "DEFAULT"),  # Ansible always sends one. Both increment the serial.
}
_UNSUPPORTED_KINDS: Final = frozenset(
    {
        "AXFR-SOURCE",
        "ENABLE-LUA-RECORDS",
        "FORWARD-DNSUPDATE",
        "GSS-ACCEPTOR-PRINCIPAL",
        "GSS-ALLOW-AXFR-PRINCIPAL",
        "LUA-AXFR-SCRIPT",
        "NSEC3NARROW",
        "NSEC3PARAM",
        "PRESIGNED",
        "PUBLISH-CDNSKEY",
        "PUBLISH-CDS",
        "RFC1123-CONFORMANCE",
        "SIGNALING-ZONE",
    }
)
_CUSTOM_KIND: Final = re.compile(r"X-[!-<>-~]*")  # Printable ASCII, except for the space and `=`.


def is_metadata_kind(kind: str) -> bool:
    """Return True if PowerDNS knows this kind of metadata, even if Aspen doesn't support it."""
    is_built_in = kind in (*_ACCESS_KINDS, PRIMARY_KEY, *_CHOICES, *_UNSUPPORTED_KINDS)
    return is_built_in or _CUSTOM_KIND.fullmatch(kind) is not None


def stored_values(settings: ZoneSettings) -> dict[str, tuple[str, ...]]:
    """Parse the setting `powerdns_metadata`. Lower-case names are zone fields rather than metadata."""
    values: dict[str, tuple[str, ...]] = {}
    for entry in settings.powerdns_metadata:
        name, _, value = entry.partition("=")
        values[name] = (*values.get(name, ()), value)
    return values


def stored_value(settings: ZoneSettings, name: str) -> str:
    """Return a stored field or single-valued kind of metadata, or an empty string if it isn't set."""
    return stored_values(settings).get(name, ("",))[0]


def with_stored_values(settings: ZoneSettings, changes: Metadata) -> ZoneSettings:
    """Replace values in the setting `powerdns_metadata`. Raises `InputError` if they don't fit."""
    merged = {**stored_values(settings), **changes}
    entries = tuple(f"{name}={value}" for name in sorted(merged) for value in merged[name])
    if len(entries) > ZONE_SETTING_ENTRIES:
        raise InputError(f"a zone can have at most {ZONE_SETTING_ENTRIES} metadata values")
    for entry in entries:
        if len(entry) > ZONE_SETTING_CHARS or not entry.isprintable():
            name = entry.partition("=")[0][:100]
            max_chars = ZONE_SETTING_CHARS - len("=")
            raise InputError(f"{name} and its value must be at most {max_chars} printable characters in all")
    return msgspec.structs.replace(settings, powerdns_metadata=entries)


def read_metadata(settings: ZoneSettings) -> dict[str, tuple[str, ...]]:
    """Return a zone's metadata, sorted by kind."""
    stored = stored_values(settings)
    metadata = {kind: values for kind, values in stored.items() if is_metadata_kind(kind)}
    metadata |= _access_metadata(settings)
    for kinds in (_TRANSFER_KINDS, _UPDATE_KINDS):
        as_sent = {kind: stored.get(kind, metadata[kind]) for kind in kinds}
        if _is_enforced(as_sent, settings):  # Otherwise, the settings were changed in another way since.
            metadata |= as_sent
    return {kind: metadata[kind] for kind in sorted(metadata) if metadata[kind]}


def apply_metadata(settings: ZoneSettings, changes: Metadata) -> ZoneSettings:
    """Replace the values of some kinds of metadata. An empty list deletes a kind. Raises `InputError`."""
    old = read_metadata(settings)
    changed = {kind: tuple(values) for kind, values in changes.items() if tuple(values) != old.get(kind, ())}
    for kind, values in changed.items():
        _check_values(kind, values)
    new = old | changed
    result = settings
    affected = list(changed)
    if not changed.keys().isdisjoint(_TRANSFER_KINDS):
        if any("#" in entry for entry in settings.transfer_acl):
            raise _inexpressible("transfers")
        result = _with_transfer_access(result, new)
        affected += _TRANSFER_KINDS
    if not changed.keys().isdisjoint(_UPDATE_KINDS):
        described = {kind: old.get(kind, ()) for kind in _UPDATE_KINDS}
        has_other_rules = bool(settings.update_self or settings.update_selfsub)
        if has_other_rules or (settings.update_acl and not _is_enforced(described, settings)):
            raise _inexpressible("updates")
        result = _with_update_access(result, new)
        affected += _UPDATE_KINDS
    if ALSO_NOTIFY in changed or (TRANSFER_KEYS in changed and settings.notify == _notify_targets(old)):
        result = msgspec.structs.replace(result, notify=_notify_targets(new))
    recoverable = _access_metadata(result)
    to_store = {
        kind: () if new.get(kind) == recoverable.get(kind) else new.get(kind, ()) for kind in affected
    }
    return with_stored_values(result, to_store)


class Translation(NamedTuple):
    settings: ZoneSettings
    problems: dict[str, str]
    """A sentence for each kind of metadata that could not be carried over."""


def settings_from_metadata(metadata: Metadata, *, kind: str = "", account: str = "") -> Translation:
    """Translate as much of a zone's metadata as possible, without granting more access than PowerDNS does."""
    fields = {"kind": primary_kind(kind), "account": (account,) if account else ()}
    settings = ZoneSettings()
    problems = {}
    # Without its keys, the list of networks would allow unsigned updates, so both are applied together.
    groups = [_UPDATE_KINDS, *((name,) for name in metadata if name not in _UPDATE_KINDS)]
    for group in groups:
        try:
            settings = apply_metadata(settings, {name: metadata.get(name, ()) for name in group})
        except InputError as error:
            problems[group[0]] = str(error)
    try:
        settings = with_stored_values(settings, fields)
    except InputError as error:
        problems["account"] = str(error)
    return Translation(settings, problems)


def primary_kind(kind: str) -> tuple[str, ...]:
    """Return the values to store for the field `kind`. Only `Master` differs from what is implied."""
    return ("Master",) if kind.lower() in ("master", "primary") else ()


def absolute_key_name(text: str) -> str:
    """Normalize the name of a TSIG key. Raises `InputError`."""
    if not text.strip(".") or "#" in text:
        raise InputError(f"{text[:100]!r} is not a key name")
    return name_to_text(parse_name(text, ROOT).lower())


def _inexpressible(requests: str) -> InputError:
    return InputError(
        f"the zone's rules for {requests} can't be expressed as metadata: use `aspen zone configure`"
    )


def _check_values(kind: str, values: Sequence[str]) -> None:
    """Raise `InputError` unless Aspen can give these values the meaning that they have in PowerDNS."""
    if not is_metadata_kind(kind) or kind in _UNSUPPORTED_KINDS:
        raise InputError(f"Unsupported metadata kind {kind[:100]!r}")  # Clients match this text.
    max_count = 1 if kind in (PRIMARY_KEY, *_CHOICES) else ZONE_SETTING_ENTRIES
    if len(values) > max_count:
        raise InputError(f"{kind} has {len(values)} values, but the limit is {max_count}")
    if kind in (TRANSFER_NETWORKS, UPDATE_NETWORKS) and (reason := exclusions_error(values)):
        raise InputError(f"{kind} {reason}")
    for value in values:
        try:
            _check_value(kind, value)
        except (ConfigError, InputError) as error:
            raise InputError(f"{kind}: {error}") from None


def _check_value(kind: str, value: str) -> None:
    if kind in _CHOICES and value.upper() not in _CHOICES[kind]:
        raise InputError(f"Aspen supports only {', '.join(_CHOICES[kind])}, not {value[:100]!r}")
    if kind in (TRANSFER_KEYS, UPDATE_KEYS, PRIMARY_KEY):
        absolute_key_name(value)
    elif kind == TRANSFER_NETWORKS and value.upper() == "AUTO-NS":
        raise InputError("AUTO-NS is not supported: list the addresses of the secondaries")
    elif kind in (TRANSFER_NETWORKS, UPDATE_NETWORKS):
        Networks((value,))
    elif kind == ALSO_NOTIFY and parse_target(value).key is not None:
        raise InputError(f"NOTIFY is signed with the first key in {TRANSFER_KEYS}: remove the #KEY")


def _access_metadata(settings: ZoneSettings) -> dict[str, tuple[str, ...]]:
    """Describe the settings that control access as metadata."""
    update_entries = [entry.partition("#") for entry in settings.update_acl]
    update_keys = (*(key for _, _, key in update_entries if key), *settings.update_keys)
    return {
        TRANSFER_NETWORKS: tuple(entry for entry in settings.transfer_acl if "#" not in entry),
        TRANSFER_KEYS: tuple(key.removesuffix(".") for key in settings.transfer_keys),
        UPDATE_NETWORKS: _unique(network for network, _, _ in update_entries),
        UPDATE_KEYS: _unique(key.removesuffix(".") for key in update_keys),
        ALSO_NOTIFY: tuple(target.partition("#")[0] for target in settings.notify),
    }


def _is_enforced(metadata: Metadata, settings: ZoneSettings) -> bool:
    """Return True if the settings allow exactly what the metadata for transfers or for updates does."""
    try:
        if TRANSFER_KEYS in metadata:
            return _with_transfer_access(settings, metadata) == settings
        expected = _with_update_access(settings, metadata)
    except InputError:
        return False
    return not settings.update_keys and _acl_entries(expected.update_acl) == _acl_entries(settings.update_acl)


def _acl_entries(acl: Iterable[str]) -> set[str]:
    """Return an ACL in a form that doesn't depend on its order or on the spelling of key names."""
    return {entry.lower().removesuffix(".") for entry in acl}


def _with_transfer_access(settings: ZoneSettings, metadata: Metadata) -> ZoneSettings:
    networks = tuple(metadata.get(TRANSFER_NETWORKS, ()))
    keys = tuple(map(absolute_key_name, metadata.get(TRANSFER_KEYS, ())))
    return msgspec.structs.replace(settings, transfer_acl=networks, transfer_keys=keys)


def _with_update_access(settings: ZoneSettings, metadata: Metadata) -> ZoneSettings:
    acl = tuple(metadata.get(UPDATE_NETWORKS, ()))
    keys = tuple(map(absolute_key_name, metadata.get(UPDATE_KEYS, ())))
    if keys:
        acl = tuple(f"{network}#{key}" for network in acl for key in keys)
    if len(acl) > ZONE_SETTING_ENTRIES:
        raise InputError(
            f"{UPDATE_NETWORKS} and {UPDATE_KEYS} form more than {ZONE_SETTING_ENTRIES} combinations"
        )
    return msgspec.structs.replace(settings, update_acl=acl, update_keys=())


def _notify_targets(metadata: Metadata) -> tuple[str, ...]:
    """Return the setting `notify`. Like PowerDNS, Aspen signs NOTIFY with the first transfer key."""
    keys = metadata.get(TRANSFER_KEYS, ())
    suffix = f"#{absolute_key_name(keys[0])}" if keys else ""
    return tuple(target + suffix for target in metadata.get(ALSO_NOTIFY, ()))


def _unique(values: Iterable[str]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(values))
