"""The report of a migration, which is also the JSON output of `aspen migrate`."""

from __future__ import annotations

from typing import Any, Literal

import msgspec

from aspen.base.limits import MIGRATE_SHOWN_DIFFERENCES
from aspen.tools.migrate.comparison import Comparison
from aspen.tools.migrate.core.findings import Consequence, Finding, is_ok

Result = Literal["created", "updated", "unchanged", "failed"]
DnssecState = Literal["unsigned", "keys moved", "presigned"]


class PartReport(msgspec.Struct, kw_only=True):
    """The findings about one part of a server."""

    findings: list[Finding] = []
    problems: list[str] = []
    """The messages of the findings, except for a zone's `error` and the differences in its `comparison`."""

    @property
    def subject(self) -> str:
        raise NotImplementedError

    @property
    def ok(self) -> bool:
        return is_ok(self.findings)

    def add(self, *findings: Finding) -> None:
        self.findings += [finding.about(self.subject) for finding in findings]
        self.problems += [finding.message for finding in findings]


class KeyReport(PartReport):
    """What happened to a TSIG key, or what would happen in a dry run."""

    name: str
    result: Result

    @property
    def subject(self) -> str:
        return f"key {self.name}"


class ViewReport(PartReport):
    """What happened to a view, or what would happen in a dry run."""

    name: str
    result: Result
    networks: tuple[str, ...]
    keys: tuple[str, ...]
    secondaries: tuple[str, ...]

    @property
    def subject(self) -> str:
        return f"view {self.name}"


class ForwardReport(PartReport):
    """What happened to a forwarding rule, or what would happen in a dry run."""

    suffix: str
    view: str
    servers: tuple[str, ...]
    result: Result

    @property
    def subject(self) -> str:
        return f"{self.suffix} in view {self.view}" if self.view else self.suffix


class ZoneReport(PartReport):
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
    """What changed in an existing zone: `records`, `serial`, `keys`, `denial`, `primaries` or a setting."""
    settings: dict[str, Any] = {}
    primaries: tuple[str, ...] = ()
    error: str = ""
    """Why the zone wasn't moved, or why it wasn't compared."""
    comparison: Comparison | None = None
    differing_rrsets: int = 0
    """For a variant, the number of RRsets in which it differs from its zone."""

    @property
    def subject(self) -> str:
        return self.name

    def fail(self, error: str) -> None:
        self.result = "failed"
        self.error = error
        self.findings.append(Finding(Consequence.NOT_MOVED, error, self.name))

    def fail_comparison(self, reason: str) -> None:
        self.error = f"moved, but not compared: {reason}"
        self.findings.append(Finding(Consequence.NOT_COMPARED, self.error, self.name))

    def set_comparison(self, comparison: Comparison) -> None:
        shown = comparison.differences[:MIGRATE_SHOWN_DIFFERENCES]
        self.comparison = msgspec.structs.replace(comparison, differences=shown)
        if comparison.different:
            message = (
                f"its records differ from the old server's, starting with {shown[0].name} {shown[0].type}"
            )
            self.findings.append(Finding(Consequence.DIFFERENT_ANSWERS, message, self.name))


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
    """True if no finding needs action, so that clients will notice no difference."""
    views: list[ViewReport] = []
    forwards: list[ForwardReport] = []
    findings: list[Finding] = []
    """The findings about the server and all its parts, with the most urgent first."""
