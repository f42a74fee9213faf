"""The `--dry-run` option: a command that changes records prints the diff instead of applying it."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any, cast

from aspen.cli.command import option
from aspen.cli.common import Addrs, IdempotencyKey, Json, Token, WritingNodes, printable
from aspen.cli.findings import finding_as_warning, print_warnings
lazy from aspen.client.zones import DryRunZones

if TYPE_CHECKING:
    from aspen.client import responses
    from aspen.client.failover import Target
    from aspen.client.plain import BlockingNodeClient

DryRun = Annotated[bool, option("--dry-run", "Show the changes without applying them.")]


class DryRunNodes(WritingNodes):
    """Like `WritingNodes`, with --dry-run added.

    In a dry run, the client stores the node's response in `diff`. Besides the changes, the response contains
    `answer`, which the real request would have returned, and `check`, the lint warnings for the changed zone.
    """

    def __init__(
        self,
        dry_run: DryRun = False,
        idempotency_key: IdempotencyKey = None,
        as_json: Json = False,
        addr: Addrs = None,
        token: Token = None,
    ) -> None:
        super().__init__(idempotency_key, as_json, addr, token)
        self.dry_run = dry_run
        self._found: dict[str, Any] = {}

    @property
    def diff(self) -> responses.DryRun:
        """The response to the last dry run. It is empty if there was none."""
        return cast("responses.DryRun", self._found)

    def _client(self, target: Target) -> BlockingNodeClient:
        client = super()._client(target)
        if self.dry_run:
            client.zones = DryRunZones(client, self._found)
        return client

    def show(self, document: Any, text: object) -> None:
        if self.dry_run:
            # Leave out `answer` and `check`, because the command has already received them as call results.
            diff = {key: value for key, value in self.diff.items() if key not in ("answer", "check")}
            document = {**document, "dry_run": diff}
            text = partial(print_record_lines, _diff_lines(self.diff))
        super().show(document, text)

    def print_findings(self, findings: Iterable[responses.ZoneFinding]) -> None:
        """Print the findings in a command's result. Those of a dry run include them."""
        if not self.as_json:
            print_warnings(map(finding_as_warning, self.diff.get("warnings", findings)))


def _rrset_lines(rrsets: Iterable[responses.RRsetDifference], place: str = "") -> Iterator[str]:
    for rrset in rrsets:
        old = set(record_lines([rrset["before"]] if rrset["before"] else []))
        new = set(record_lines([rrset["after"]] if rrset["after"] else []))
        yield from (f"-{line}{place}" for line in sorted(old - new))
        yield from (f"+{line}{place}" for line in sorted(new - old))


def delegation_lines(diff: responses.DryRun) -> Iterator[str]:
    """These are comments, because they aren't records of the zone that the command changes."""
    for layer, rrsets in diff.get("delegations", {}).items():
        yield printable(f"; Aspen would also change delegations in {layer}")
        yield from (f"; {line}" for line in _rrset_lines(rrsets))


def _diff_lines(diff: responses.DryRun) -> Iterator[str]:
    yield from _rrset_lines(diff["rrsets"])
    for view, rrsets in diff.get("variant_rrsets", {}).items():
        yield from _rrset_lines(rrsets, f" ; in the variant {view}")
    yield from delegation_lines(diff)
    is_truncated = diff["more"]
    if is_truncated:
        yield "… and more"
    yield f"dry run, nothing was changed: {diff['removed']} to remove, {diff['added']} to add"


def is_comment(line: str) -> bool:
    """Return True for a line of `record_lines`, or of a diff of them, that isn't a served record."""
    return line.startswith((";", "+;", "-;"))


def print_record_lines(lines: Iterable[str], *, with_comments: bool = False) -> None:
    """Print lines. In a pipe, comments go to standard error, because a script would take them for records."""
    comment_file = sys.stdout if with_comments or sys.stdout.isatty() else sys.stderr
    for line in lines:
        print(line, file=comment_file if is_comment(line) else sys.stdout)


def record_lines(rrsets: Iterable[responses.UserRRset]) -> Iterator[str]:
    """Yield each record and comment of the given RRsets as a line in zone file format."""
    for rrset in rrsets:
        if rrset.get("state") == "hidden":
            yield printable(f"; hidden: {rrset['name']} {rrset['type']}")
        for comment in rrset.get("comments", ()):
            account = f" ({comment['account']})" if comment.get("account") else ""
            yield printable(f"; {rrset['name']} {rrset['type']}: {comment['content']}{account}")
        start = f"{rrset['name']} {rrset['ttl']} IN {rrset['type']}"
        for data in rrset["data"]:
            yield printable(f"{start} {data}")
        for data in rrset.get("disabled", ()):
            yield printable(f"; disabled: {start} {data}")
