"""Declares the operations on the settings that members share. `node/shared_config.py` serves them."""

from __future__ import annotations

from functools import partial
from typing import Any, Final, Literal

import msgspec

from aspen.base import limits
from aspen.operations import Body, Idempotency, Operation, Parameter
from aspen.operations.conditions import IF_UNCHANGED
from aspen.operations.zones import PUBLISH

SettingSource = Literal["default", "inherited", "cluster", "local"]


class SettingState(msgspec.Struct, frozen=True, kw_only=True):
    """One setting on one member."""

    node_id: int = 0
    value: Any
    """The value in effect."""
    source: SettingSource
    origin: str = ""
    """The file, variable or flag that has a local value."""
    awaits_restart: bool = False
    """True if the member will use another value after a restart."""
    error: str = ""
    """Why the member can't use the cluster's value, or empty."""


class SharedSetting(msgspec.Struct, frozen=True, kw_only=True):
    name: str
    description: str = ""
    """What the setting does. Names and values are between backticks."""
    type: str
    """The allowed values, in words."""
    default: Any
    is_shared: bool
    value: Any
    """The cluster's value, or null if it has none."""
    needs_restart: bool
    """True if members read this setting only when they start."""
    members: list[SettingState]


class ConfigMember(msgspec.Struct, frozen=True):
    node_id: int
    name: str
    error: str = ""
    """Why the member's values are missing, or empty."""


class ClusterConfig(msgspec.Struct, frozen=True):
    settings: list[SharedSetting]
    members: list[ConfigMember]
    warnings: list[str] = []
    """Probable mistakes in the shared values."""


class ConfigChange(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    set: dict[str, Any] = {}
    """Values by name. A string is read like an environment variable, with commas between a list's items."""
    unset: list[str] = []


_config: Final = partial(Operation, tag="config", answer=ClusterConfig)

CONFIG: Final = _config(
    "GET /v1/config",
    "List the settings that can be shared",
    "The settings, with each member's value and its source. This needs no quorum.",
)
CHANGE_CONFIG: Final = _config(
    "PATCH /v1/config",
    "Set and unset shared settings, all or none",
    "The named settings, after the reachable members have applied the change.",
    parameters=(
        PUBLISH,
        Parameter(
            "force", "Allow deleting packets, or an origin that ALIAS records need.", bool, default=False
        ),
        IF_UNCHANGED,
    ),
    errors={409: "Other clients are changing the settings, or the other members report other values."},
    body=Body(
        ConfigChange,
        max_bytes=limits.HTTP_CONTROL_BYTES,
        invalid="the body must be a JSON object with the object `set`, the list of names `unset`, or both",
    ),
    idempotency=Idempotency.ONE_CHANGE,
)
