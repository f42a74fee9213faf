"""`--dry-run`: a command that changes records runs as always, and shows the difference as its result."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Annotated, Any

from aspen.cli.command import option
from aspen.cli.common import Addrs, Json, Nodes, Token, printable

if TYPE_CHECKING:
    from aspen.client.calls import NodeCalls
    from aspen.client.zones import NodeZones

DryRun = Annotated[bool, option("--dry-run", "Show what would change, and change nothing.")]


class Changing(Nodes):
    def __init__(
        self, dry_run: DryRun = False, as_json: Json = False, addr: Addrs = None, token: Token = None
    ) -> None:
        super().__init__(as_json, addr, token)
        self.dry_run = dry_run
        self.found: dict[str, Any] = {}

    def _zones(self, client: NodeCalls) -> NodeZones:
        from aspen.client.zones import DryZones

        return DryZones(client, self.found) if self.dry_run else super()._zones(client)

    def show(self, document: Any, text: object) -> None:
        if self.dry_run:
            found = {key: value for key, value in self.found.items() if key not in ("answer", "check")}
            document, text = {**document, "dry_run": found}, "\n".join(_lines(found))
        super().show(document, text)


def _lines(found: dict[str, Any]) -> Iterator[str]:
    for rrset in found["rrsets"]:
        old, new = ({*record_lines([each] if each else [])} for each in (rrset["before"], rrset["after"]))
        yield from (f"-{line}" for line in sorted(old - new))
        yield from (f"+{line}" for line in sorted(new - old))
    if found["more"]:
        yield "… and more"
    yield f"dry run, nothing was changed: {found['removed']} to remove, {found['added']} to add"


def record_lines(records: Iterable[dict[str, Any]]) -> Iterator[str]:
    for record in records:
        for data in record["data"]:
            yield printable(f"{record['name']} {record['ttl']} IN {record['type']} {data}")
