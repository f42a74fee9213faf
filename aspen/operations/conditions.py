"""Declares fingerprints, which make writes conditional. See `http/conditions.py`."""

from __future__ import annotations

from typing import Final

import msgspec

from aspen.operations import Operation, Parameter, Permission

KINDS: Final = (
    "zone",
    "records",
    "signing",
    "view",
    "forward",
    "check",
    "grant",
    "token",
    "tsig-key",
    "config",
    "allowed-key",
    "denied-key",
)

IF_UNCHANGED: Final = Parameter(
    "if_unchanged", "Fail with 409 `changed_since` unless this result of `GET /v1/fingerprint` is current."
)


class Fingerprint(msgspec.Struct, frozen=True):
    fingerprint: str
    """An opaque value for the parameter `if_unchanged`."""


FINGERPRINT: Final = Operation(
    "GET /v1/fingerprint",
    "Get the fingerprint of an object, for a conditional write",
    "The fingerprint. An object that doesn't exist has one too.",
    answer=Fingerprint,
    parameters=(
        Parameter("kind", "The kind of object.", KINDS, required=True),
        Parameter("name", "The object's name.", required=True),
    ),
    right=Permission.ANY_TOKEN,
    tag="cluster",
)
