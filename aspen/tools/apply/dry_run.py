"""Has a node try the steps of a plan (see `aspen.zones.plans`), and relates its verdict to the files."""

from __future__ import annotations

import secrets
from collections.abc import AsyncIterable, Collection, Iterable, Iterator, Mapping, Sequence

import msgspec

from aspen.base import limits
from aspen.base.telemetry.embedded_log import divert_log
from aspen.client import NodeClient
from aspen.client.calls import NodeCalls, Query, request_target
from aspen.client.conditions import publishing
from aspen.dns.zones.source import by_key
from aspen.dns.zones.variant_name import split_view
from aspen.errors import ClientError, ClientOutcomeUnknown, ClientUnavailable
from aspen.http.server.routing import Caller
from aspen.identity import ClusterSecret, ClusterSecrets
from aspen.operations.plan_types import (
    Done,
    NewFinding,
    PlanEvent,
    PlannedRequest,
    PlanRequest,
    Refusal,
    RRsetChange,
    Tried,
)
from aspen.operations.source import PLAN
from aspen.operations.zone_data import RRsetKey, SourceRRset
from aspen.state.key_encryption import KeyEncryptor
from aspen.state.store.memory import MemoryStore
from aspen.tools.apply.core import records
from aspen.tools.apply.core.description import Layer, Progress, Step, layer_name
from aspen.tools.apply.core.plan import Goal
from aspen.tools.apply.core.review import Problem
from aspen.tools.apply.steps import Writer
from aspen.zones.privacy import PRIVACY_RULE
lazy from aspen.zones.plans.overlay import NodeFacts
lazy from aspen.zones.plans.trial import Trial


class _Recorder(NodeCalls):
    """A client that keeps its requests instead of sending them."""

    _sub_path = ""

    def __init__(self) -> None:
        self.requests: list[PlannedRequest] = []

    async def exchange(
        self,
        method: str,
        path: str,
        query: Query | None,
        body: bytes | AsyncIterable[bytes] | None,
        headers: Mapping[str, str] | None,
        timeout_ms: int | None,
    ) -> tuple[int, bytes, str]:
        if isinstance(body, AsyncIterable):
            body = b"".join([chunk async for chunk in body])
        self.requests.append(PlannedRequest(method, request_target(path, query), (body or b"").decode()))
        return 200, b"{}", ""


class DryRun:
    def __init__(
        self, goal: Goal, steps: Iterable[Step], writer: Writer, opened: Collection[str], progress: Progress
    ) -> None:
        """`opened` are the private zones that the file makes public in so many words."""
        self._goal = goal
        self._steps = [each for step in steps for each in _with_aliases_apart(step)]
        self._writer = writer
        self._opened = opened
        self._progress = progress
        self._done = 0
        self._is_complete = False
        self._failed_steps: dict[str, int] = {}
        """By zone, the first step that has failed."""
        self.problems: list[Problem] = []
        self.findings: list[NewFinding] = []
        self.warnings: list[str] = []
        self.forbidden = ""
        """Why the caller may not make the steps, if that is so."""
        self.before: dict[str, dict[RRsetKey, SourceRRset]] = {}
        self.after: dict[str, dict[RRsetKey, SourceRRset]] = {}
        """By zone or variant, the RRsets that differ in the end."""

    async def on_node(self, client: NodeClient) -> None:
        """Raises `ClientError`."""
        if not self._steps:
            return
        body = msgspec.json.encode(await self._request())
        decoder = msgspec.json.Decoder(PlanEvent)
        rest = b""
        try:
            async for chunk in client.parts(PLAN.path, body=body, silence_ms=limits.PLAN_MS):
                lines, _, rest = (rest + chunk).rpartition(b"\n")
                await self._take(decoder.decode_lines(lines))
        except ClientOutcomeUnknown as error:
            raise ClientUnavailable(0, "unreachable", f"nothing was changed: {error}") from None
        if not self._is_complete:
            raise ClientUnavailable(
                0, "unreachable", "nothing was changed, because the node didn't finish the plan"
            )

    async def on_empty_cluster(self) -> None:
        divert_log()  # This lets the trial keep its handlers from logging.
        store = MemoryStore()
        node = NodeFacts(KeyEncryptor(ClusterSecrets(ClusterSecret(secrets.token_hex()))))
        trial = Trial(store, store.read(), node, Caller("this process"), self._take)
        request = await self._request()
        await trial.run(trial.route(request.requests), request)

    async def _request(self) -> PlanRequest:
        recorder = _Recorder()
        for step in self._steps:
            # The result doesn't show whom a catalog's future members admit, so the step itself is judged.
            may_publish = self._goal.publish or step.name in self._opened or not _changes_member_acl(step)
            with publishing(may_publish):
                await self._writer.write(recorder, step)
        return PlanRequest(tuple(recorder.requests), self._goal.publish, tuple(self._opened))

    async def _take(self, events: Sequence[PlanEvent]) -> None:
        for event in events:
            match event:
                case Tried():
                    self.forbidden = self.forbidden or event.forbidden
                    self.warnings += event.warnings
                    self._done += 1
                    self._progress("checking the plan", self._done, len(self._steps))
                case Refusal() if self._done < len(self._steps):
                    self._refuse_step(self._steps[self._done], event)
                case Refusal():
                    self.problems.append(Problem("zone", event.zone, (), _reason(event)))
                case RRsetChange():
                    for side, rrset in ((self.before, event.before), (self.after, event.after)):
                        if rrset is not None:
                            side.setdefault(event.zone, {})[rrset.key] = rrset
                case NewFinding():
                    self.findings.append(event)
                case Done():
                    self._is_complete = True

    def _refuse_step(self, step: Step, refusal: Refusal) -> None:
        """After a mistake in a zone, its later steps and the deletion of views fail only as a consequence."""
        zone, view = split_view(step.name)
        zone = layer_name(zone, "") if step.kind in ("zone", "records", "signing") else ""
        if step.kind == "view" and step.after is None and self._failed_steps:
            return
        if zone and self._failed_steps.setdefault(zone, self._done) != self._done:
            return
        reason = _reason(refusal)
        if refusal.error == "changed_since":
            raise ClientError(409, refusal.error, f"nothing was changed, because {reason}")
        if refusal.error == "too_large":
            raise ClientError(413, refusal.error, reason)
        if refusal.rrset is not None:
            reason += self._unlisted_records(zone, view, refusal.rrset[0])
            self.problems.append(Problem("records", step.name, refusal.rrset, reason))
        elif step.kind == "records":
            self.problems.append(Problem("zone", zone, ("variants", view) if view else ("file",), reason))
        elif step.kind == "signing":
            self.problems.append(Problem("zone", zone, ("dnssec",), reason))
        elif step.kind == "zone":
            key = "primaries" if refusal.error == "transfer_failed" else refusal.field
            self.problems.append(Problem("zone", zone, (key,) if key else (), reason))
        else:
            self.problems.append(
                Problem(step.kind, step.name, ("servers",) if step.kind == "forward" else (), reason)
            )

    def _unlisted_records(self, zone: str, view: str, owner: str) -> str:
        """Mention what else is at a name, if its file doesn't show that."""
        goal = self._goal
        if owner != zone and (owner in goal.current.zones or owner in goal.wanted.zones):
            return "; the name is delegated to a zone of the cluster"
        old, _ = goal.layers[zone][view]
        ignored = () if old is None else goal.current.zones[zone].layers[view].rrsets.keys() - old.keys()
        return "; the name has ignored records" if any(other == owner for other, _ in ignored) else ""


def _with_aliases_apart(step: Step) -> Iterator[Step]:
    """An import would only skip an invalid ALIAS, so an edit adds those of a new zone."""
    if step.before is not None or not step.layers:
        yield step
        return
    rrsets = step.layers[""].rrsets.values()
    yield step._replace(layers={"": Layer(by_key(each for each in rrsets if each.type != "ALIAS"))})
    yield from records.edit_steps(step.name, {}, by_key(each for each in rrsets if each.type == "ALIAS"))


def _changes_member_acl(step: Step) -> bool:
    if step.kind != "zone" or step.before is None or step.after is None:
        return False
    return bool(step.after.catalog and step.before.member_query_acl != step.after.member_query_acl)


def _reason(refusal: Refusal) -> str:
    return refusal.summary + (": to allow that, add --publish" if refusal.rule == PRIVACY_RULE else "")
