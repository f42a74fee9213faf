"""Describes changes to cluster settings for the audit log.

Settings hold secrets, so a value never enters the log as it is. `DESCRIBED` lists the settings whose values
are described, each with a function that picks the properties that are safe to show. Any other setting is
recorded by its name alone, and only if somebody has requested the change.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, NamedTuple

import msgspec

from aspen.audit.notes import build_note, property_lines
from aspen.base.files import DECODE_ERRORS
from aspen.dns.dnssec.rollover import format_utc_time
from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.tsig_keys import decode_key
from aspen.errors import DnsWireError
from aspen.state.audit.commands import Note
from aspen.zones.secondary.catalog_state import ConsumerConfig

OTHER_TOPIC: Final = "setting"
"""The topic of a setting that isn't in `DESCRIBED`."""

_BOOKKEEPING_PREFIXES: Final = (
    "alias/",  # ALIAS records are recorded with the change to their zone.
    "alias-failures",
    "consumed-catalog-status/",
    "zone-attribute/",
)
"""Settings that the cluster writes for its own purposes while it serves a request."""


class DescribedSetting(NamedTuple):
    prefix: str
    """The setting's name, or the part of it that precedes the object's name."""
    topic: str
    describe: Callable[[bytes], Iterable[str]]
    """Returns the properties of a value, without any secret."""
    apex: Callable[[bytes], bytes] | None = None
    """Returns the zone that a value refers to. If this is set, the zone names the object."""
    hidden_change: str = ""
    """The line that is recorded if a value changes only in a part that `describe` leaves out."""


def _json_fields(*names: str) -> Callable[[bytes], Iterable[str]]:
    def describe(value: bytes) -> Iterable[str]:
        fields = msgspec.json.decode(value, type=dict[str, Any])
        return property_lines({name: fields[name] for name in names if fields.get(name)})

    return describe


def _describe_token(value: bytes) -> Iterator[str]:
    token = msgspec.json.decode(value, type=dict[str, Any])
    rights = token["rights"]
    write = [*rights.get("write", ()), *rights.get("edit", ())]
    yield from property_lines(
        {"read": rights.get("read", ()), "write": write, "only": rights.get("only", ())}
    )
    if expires_s := token.get("expires_s"):
        yield f"expires: {format_utc_time(expires_s)}"


def _describe_tsig_key(value: bytes) -> Iterable[str]:
    key = decode_key(b"", value)
    return () if key is None else property_lines({"algorithm": key.algorithm.text, "only": key.update_rules})


def _describe_check(value: bytes) -> Iterable[str]:
    config = msgspec.json.decode(value, type=dict[str, Any])
    url, separator, _query = config["check"].partition("?")  # A query string may contain a password.
    return property_lines(config | {"check": url + ("?…" if separator else "")})


def _consumer_config(value: bytes) -> ConsumerConfig:
    return msgspec.msgpack.decode(value, type=ConsumerConfig)


def _describe_consumed_catalog(value: bytes) -> Iterator[str]:
    if confirmed_at_ms := _consumer_config(value).confirmed_at_ms:
        yield f"removals confirmed for the version of {format_utc_time(confirmed_at_ms // 1_000)}"


def _describe_reason(value: bytes) -> Iterable[str]:
    return property_lines({"reason": value.decode(errors="replace")})


DESCRIBED: Final = (
    DescribedSetting("token/", "token", _describe_token),
    DescribedSetting("grant/", "grant", _json_fields("admin", "read", "write", "only")),
    DescribedSetting("tsig/", "tsig_key", _describe_tsig_key, hidden_change="secret: replaced"),
    DescribedSetting("view/", "view", _json_fields("networks", "keys", "secondaries")),
    DescribedSetting("check/", "health_check", _describe_check, hidden_change="query string: replaced"),
    DescribedSetting(
        "catalog-zone", "catalog", lambda value: [f"zone: {name_to_text(value)}"], apex=lambda value: value
    ),
    DescribedSetting(
        "consumed-catalog/",
        "consumed_catalog",
        _describe_consumed_catalog,
        apex=lambda value: _consumer_config(value).apex,
    ),
    DescribedSetting(
        "zone-nameservers",
        "default_nameservers",
        lambda value: property_lines({"name server": value.decode().split()}),
    ),
    DescribedSetting("pkarr/denied/", "denied_key", _describe_reason),
    DescribedSetting("pkarr/allowed/", "allowed_key", _describe_reason),
)


def find_described(setting: str) -> DescribedSetting | None:
    return next((described for described in DESCRIBED if setting.startswith(described.prefix)), None)


def is_bookkeeping(setting: str) -> bool:
    return setting.startswith(_BOOKKEEPING_PREFIXES)


def describe_setting(setting: str, old: bytes | None, new: bytes | None) -> Note:
    """Describe the change of a setting from one value to another. None stands for no value."""
    if new is None:
        action = "deleted"
    elif old is None:
        action = "created"
    else:
        action = "changed"
    described = find_described(setting)
    if described is None:
        return Note(OTHER_TOPIC, action, setting)
    name = setting.removeprefix(described.prefix)
    try:
        old_lines = [] if old is None else list(described.describe(old))
        new_lines = [] if new is None else list(described.describe(new))
        value = new or old
        apex = described.apex(value) if described.apex is not None and value else b""
    except (*DECODE_ERRORS, DnsWireError, KeyError):
        # A newer version has written the value in another format. That must not prevent the change.
        return Note(described.topic, action, name)
    if action == "changed" and old_lines == new_lines and described.hidden_change:
        new_lines.append(described.hidden_change)
    return build_note(described.topic, action, old_lines, new_lines, name="" if apex else name, apex=apex)
