"""Declares the operation that reads the audit log, and its response. `cluster/audit/reader.py` serves it."""

from __future__ import annotations

from typing import Final, Literal, get_args

import msgspec

from aspen.base import limits
from aspen.operations import CONSISTENCY, FRESHNESS, Operation, Parameter, Permission

AuditKind = Literal["records", "zone", "settings", "dnssec", "access", "member"]
AuditSource = Literal["http", "powerdns", "dyndns", "update", "transfer", "python", "automatic", "offline"]


class AuditEntry(msgspec.Struct, frozen=True):
    """One change in the audit log."""

    number: int
    """The entry's position in the log. It is the same on all nodes, and never repeats."""
    at_ms: int
    by: str
    """Who made the change, such as `user alice`, `token deploy`, `key dhcp.` or `cluster`."""
    source: str
    """The channel of the change: `http`, `powerdns`, `dyndns`, `update`, `transfer`, `python`,
    `automatic` or `offline`."""
    kind: str
    """`records`, `zone`, `settings`, `dnssec`, `access` or `member`."""
    topic: str
    """The kind of object that changed, such as `zone_settings`, `tsig_key` or `token`."""
    action: str
    """What happened to the object, such as `created`, `changed` or `deleted`."""
    name: str
    """The name of the object, or empty if the object is the zone or a part of it."""
    zone: str
    """The zone or variant, or empty if the change concerns none."""
    summary: str
    """A description of the change for people. Its wording may change."""
    removed: tuple[str, ...]
    added: tuple[str, ...]
    """The records or properties that the change removed and added, one per line."""
    omitted: int
    """The number of further records or properties that the entry doesn't list."""
    serial: int | None
    """The zone's serial after the change, if the change affected a zone's records or settings."""


class AuditPage(msgspec.Struct, frozen=True):
    """A page of the audit log, newest first."""

    entries: tuple[AuditEntry, ...]
    next_before: int | None
    """Pass this as `before` to continue, even if the page is short or empty. Null at the end of the log."""


AUDIT: Final = Operation(
    "GET /v1/audit",
    "Read the audit log",
    "The newest entries that match all filters and that the caller may read.",
    answer=AuditPage,
    parameters=(
        Parameter("by", "Whole words of the author's name, such as `alice` or `token deploy`."),
        Parameter("zone", "A zone together with its variants, or one variant."),
        Parameter("kind", "The kind of change.", get_args(AuditKind)),
        Parameter("source", "The channel of the change.", get_args(AuditSource)),
        Parameter("since_ms", "The earliest Unix time, in milliseconds (inclusive).", int),
        Parameter("until_ms", "The latest Unix time, in milliseconds (exclusive).", int),
        Parameter("text", "Text that the entry contains, ignoring case. An IP address must match whole."),
        Parameter("before", "Return only the entries whose `number` is lower.", int),
        Parameter(
            "limit",
            "The maximum number of entries.",
            int,
            minimum=1,
            maximum=limits.AUDIT_PAGE_MAX,
            default=limits.AUDIT_PAGE_DEFAULT,
        ),
        CONSISTENCY,
    ),
    right=Permission.ANY_TOKEN,
    headers=FRESHNESS,
    tag="audit",
    response_bytes=limits.RESPONSE_LISTING_BYTES,
)
