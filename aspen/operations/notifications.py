"""Declares the operations on the destinations of notifications. `cluster/notifications` serves them."""

from __future__ import annotations

import re
from functools import partial
from typing import Final

import msgspec

from aspen.base import limits
from aspen.errors import InputError
from aspen.operations import CONSISTENCY, Body, Exempt, Idempotency, Operation, PathParameter

NOTIFICATION_NAME_CHARS: Final = 63


class NewDestination(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    url: str
    """An Apprise URL, such as `ntfys://ntfy.example.com/dns`. It is a secret, and is never shown again."""
    name: str = ""
    """By default, the destination is named after its service."""


class Destination(msgspec.Struct, frozen=True):
    name: str
    service: str
    """The kind of destination, such as `E-Mail` or `Slack`."""
    failure: str | None
    """Why the last message, which may have been a test, couldn't be delivered, or null."""


class DestinationList(msgspec.Struct, frozen=True):
    destinations: list[Destination]


class DestinationRemoved(msgspec.Struct, frozen=True):
    name: str


def check_name(name: str) -> str:
    """Raises `InputError`, without quoting the name, which may be a URL in the wrong place."""
    if len(name) > NOTIFICATION_NAME_CHARS or not re.fullmatch(r"[A-Za-z0-9][\w.-]*", name, re.ASCII):
        raise InputError(
            f"a destination's name must be 1 to {NOTIFICATION_NAME_CHARS} letters, digits, dots, "
            "hyphens or underscores, and start with a letter or a digit"
        )
    return name


DESTINATION_NAME: Final = PathParameter("name", "The destination's name.", slashes=False)
_NOT_FOUND: Final = "There is no such destination."
_notifications: Final = partial(Operation, tag="notifications")

DESTINATIONS: Final = _notifications(
    "GET /v1/notifications",
    "List the destinations of notifications",
    "The destinations, without their URLs.",
    answer=DestinationList,
    parameters=(CONSISTENCY,),
)
ADD_DESTINATION: Final = _notifications(
    "POST /v1/notifications",
    "Add a destination",
    "The destination. Adding the same URL again changes nothing.",
    answer=Destination,
    errors={409: "The name or the URL is in use, the limit is reached, or this node lacks Apprise."},
    body=Body(
        NewDestination,
        max_bytes=limits.HTTP_CONTROL_BYTES,
        invalid="the body must be a JSON object with the string `url` and, optionally, the string `name`",
    ),
    repeatable=True,
    idempotency=Idempotency.ONE_CHANGE,
)
REMOVE_DESTINATION: Final = _notifications(
    "DELETE /v1/notifications/{name}",
    "Remove a destination",
    "The destination was removed.",
    answer=DestinationRemoved,
    errors={404: _NOT_FOUND},
    in_path=(DESTINATION_NAME,),
    idempotency=Idempotency.ONE_CHANGE,
)
TEST_DESTINATION: Final = _notifications(
    "POST /v1/notifications/{name}/test",
    "Send a test message from this node",
    "The destination. Its `failure` is null if it has accepted the test message. The list shows this too.",
    answer=Destination,
    errors={404: _NOT_FOUND},
    in_path=(DESTINATION_NAME,),
    idempotency=Exempt.TEST,
)
