"""The report of a migration, which is also the JSON output of `aspen migrate`."""

from __future__ import annotations

from typing import Any, Literal

import msgspec

from aspen.migrate.comparison import Comparison

Result = Literal["created", "updated", "unchanged", "failed"]
DnssecState = Literal["unsigned", "keys moved", "presigned"]


class KeyReport(msgspec.Struct):
    """What happened to a TSIG key, or what would happen in a dry run."""

    name: str
    result: Result
    problems: list[str] = []


class ViewReport(msgspec.Struct):
    """What happened to a view, or what would happen in a dry run."""

    name: str
    result: Result
    networks: tuple[str, ...]
    keys: tuple[str, ...]
    secondaries: tuple[str, ...]
    problems: list[str] = []


class ForwardReport(msgspec.Struct):
    """What happened to a forwarding rule, or what would happen in a dry run."""

    suffix: str
    view: str
    servers: tuple[str, ...]
    result: Result
    problems: list[str] = []


class ZoneReport(msgspec.Struct):
    """What happened to a zone or a variant, or what would happen in a dry run."""

    name: str
    type: Literal["primary", "secondary", "variant"]
    source: str
    """Where the records were read: `transfer`, `files` or `api`."""
    records: int
    dnssec: DnssecState
    result: Result = "unchanged"
    serial: int | None = None
    changes: list[str] = []
    """What was changed in an existing zone: `records`, `serial`, `keys`, `primaries` or a setting."""
    settings: dict[str, Any] = {}
    primaries: tuple[str, ...] = ()
    problems: list[str] = []
    """What wasn't carried over."""
    error: str = ""
    """Why the zone wasn't moved, or why it wasn't compared."""
    comparison: Comparison | None = None
    differing_rrsets: int = 0
    """For a variant, the number of RRsets in which it differs from its zone."""

    @property
    def ok(self) -> bool:
        return not self.error and not (self.comparison and self.comparison.different)


class MigrationReport(msgspec.Struct):
    """What happened to all zones and keys of a server."""

    server: str
    """The DNS address of the old server."""
    dry_run: bool
    zones: list[ZoneReport]
    keys: list[KeyReport]
    problems: list[str]
    """What wasn't carried over, apart from the problems of the zones and keys."""
    ok: bool
    """True if everything was moved and, unless this is a dry run, every zone and variant matches."""
    views: list[ViewReport] = []
    forwards: list[ForwardReport] = []
