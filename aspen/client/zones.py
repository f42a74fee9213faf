"""Zones over one node's HTTP interface. Results are the JSON that the node answers."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Callable, Iterable, Mapping
from contextlib import suppress
from typing import Any

import msgspec

from aspen.client.calls import Json, NodeCalls, path_of, query_of
from aspen.errors import ClientError, ClientNotFound, ClientOutcomeUnknown
from aspen.limits import CLIENT_REQUEST_MS, CLIENT_SILENCE_MS, DNSSEC_SIGN_MS, ZONE_CHECK_MS
from aspen.operations import Operation, zones


class NodeZones:
    """Calls over the client of a node, which must be open. Raises kinds of `ClientError`: `ClientNotFound` if
    there is no such zone; status 422 and code `rule_broken` for what a zone may not hold."""

    def __init__(self, client: NodeCalls) -> None:
        self._client = client

    async def _call(self, operation: Operation, *zone: str, **options: Any) -> dict[str, Any]:
        return await self._client.perform(operation, Json, *zone, **options)

    async def list_all(self, consistency: str = "consistent") -> list[dict[str, Any]]:
        """All zones, by name."""
        return [zone async for page in self.pages(consistency) for zone in page]

    async def pages(
        self, consistency: str = "consistent", *, after: str = ""
    ) -> AsyncIterator[list[dict[str, Any]]]:
        """All zones by name, or those after `after`, page by page."""
        async for page in self._pages(zones.LIST, "zones", after=after, consistency=consistency):
            yield page

    async def find_zone(self, name: str, consistency: str = "consistent") -> str:
        """The zone that an absolute name is in. Raises `ClientNotFound`."""
        page = await self._call(zones.LIST, for_=name, consistency=consistency)
        if not page["zones"]:
            raise ClientNotFound(404, "no_such_zone", f"{name} is in none of the zones")
        return str(page["zones"][0]["name"])

    async def create(self, new: Mapping[str, Any]) -> dict[str, Any]:
        return await self._call(zones.CREATE, body=new)

    async def default_nameservers(self, wanted: Iterable[str] | None = None) -> dict[str, Any]:
        """Those of zones that are created by the PowerDNS API without any. With `wanted`, set them first."""
        if wanted is None:
            return await self._call(zones.DEFAULTS)
        return await self._call(zones.SET_DEFAULTS, body={"nameservers": [*wanted]})

    async def show(self, zone: str, consistency: str = "consistent") -> dict[str, Any]:
        return await self._call(zones.SHOW, zone, consistency=consistency)

    async def configure(self, zone: str, settings: Mapping[str, Any]) -> dict[str, Any]:
        return await self._call(zones.CONFIGURE, zone, body={"settings": settings})

    async def delete(self, zone: str) -> dict[str, Any]:
        return await self._call(zones.DELETE, zone)

    async def records(
        self, zone: str, name: str | None = None, rrtype: str | None = None, consistency: str = "consistent"
    ) -> list[dict[str, Any]]:
        """RRsets in canonical order: all, or those of a name, of a type."""
        pages = self._pages(zones.RECORDS, "records", zone, consistency=consistency, name=name, type=rrtype)
        return [rrset async for page in pages for rrset in page]

    async def record_pages(
        self,
        zone: str,
        rrtype: str | None = None,
        consistency: str = "consistent",
        *,
        after: str = "",
        names: int | None = None,
    ) -> AsyncIterator[list[dict[str, Any]]]:
        """All RRsets of a zone in canonical order, or those after a name, page by page, each of so many
        `names` at most."""
        query = {"consistency": consistency, "type": rrtype, "limit": names}
        async for page in self._pages(zones.RECORDS, "records", zone, after=after, **query):
            yield page

    async def change(self, zone: str, changes: Iterable[Mapping[str, Any]]) -> dict[str, Any]:
        return await self._call(
            zones.CHANGE, zone, body={"changes": [_with_old_field_name(change) for change in changes]}
        )

    async def import_zone(
        self,
        zone: str,
        pieces: AsyncIterable[bytes],
        *,
        replace: bool = True,
        drop_dnssec: bool = False,
        presigned: bool = False,
    ) -> dict[str, Any]:
        """Import a master file, however long that takes. Raises `ClientOutcomeUnknown` when the import makes
        no progress: the node reads no more of the file, and the cluster receives no more of its records.
        What `pieces` raises ends the import: nothing is changed."""
        sent = 0
        unreadable: Exception | None = None

        async def counted() -> AsyncIterator[bytes]:
            nonlocal sent, unreadable
            try:
                async for piece in pieces:
                    yield piece
                    sent += len(piece)
            except Exception as error:  # aiohttp would report a broken connection
                unreadable = error
                raise

        query = query_of(zones.IMPORT, replace=replace, drop_dnssec=drop_dnssec, presigned=presigned)
        try:
            return await self._import(zones.IMPORT, zone, query, counted(), lambda: sent)
        except ClientError:
            if unreadable is not None:
                raise unreadable from None
            raise

    async def transfer(
        self,
        zone: str,
        primary: str,
        *,
        replace: bool = True,
        drop_dnssec: bool = False,
        presigned: bool = False,
    ) -> dict[str, Any]:
        """As `import_zone`, but the node transfers the zone from another server: `ADDRESS:PORT#KEY`."""
        query = query_of(
            zones.IMPORT, replace=replace, drop_dnssec=drop_dnssec, presigned=presigned, from_=primary
        )
        return await self._import(zones.IMPORT, zone, query, None, lambda: 0)

    async def make_secondary(
        self, zone: str, primaries: Iterable[str], *, replace: bool = False
    ) -> dict[str, Any]:
        """Follow these servers. Returns when the zone is transferred, if it followed none before."""
        body = msgspec.json.encode({"primaries": list(primaries), "replace": replace})
        return await self._import(zones.FOLLOW, zone, {}, body, lambda: 0)

    async def create_catalog(self, zone: str, settings: Mapping[str, Any]) -> dict[str, Any]:
        """Create the zone that lists all others for secondaries."""
        return await self._call(zones.CATALOG, zone, body={"settings": settings})

    async def promote(self, zone: str) -> dict[str, Any]:
        """Make it a zone that is edited here."""
        return await self._call(zones.UNFOLLOW, zone)

    async def _import(
        self,
        operation: Operation,
        zone: str,
        query: dict[str, str | bytes],
        body: bytes | AsyncIterable[bytes] | None,
        sent: Callable[[], int],
    ) -> dict[str, Any]:
        import asyncio  # the other calls need no event loop, and commands start faster without it

        path = path_of(operation, zone)
        sending = asyncio.ensure_future(
            self._client.request(operation.method, path, query, body=body, timeout_ms=0)
        )
        before: tuple[int, list[Any]] | None = None
        try:
            while not (await asyncio.wait({sending}, timeout=CLIENT_SILENCE_MS / 1_000))[0]:
                try:
                    now = sent(), await self._imports(zone)
                except ClientError:
                    now = sent(), []
                if now == before:
                    reason = f"{self._client.base} makes no progress with the import"
                    raise ClientOutcomeUnknown(0, "outcome_unknown", reason)
                before = now
            return sending.result().read(dict[str, Any])
        finally:
            sending.cancel()
            await asyncio.wait({sending})

    async def imported_so_far(self, zone: str) -> int:
        """How many records the zone's most advanced import has; 0 if none is under way."""
        return max((each["records"] for each in await self._imports(zone)), default=0)

    async def _imports(self, zone: str) -> list[Any]:
        found: list[Any] = (await self._call(zones.IMPORTS, zone))["imports"]
        return found

    async def export(self, zone: str, consistency: str = "consistent") -> bytes:
        """A master file."""
        return b"".join([part async for part in self.export_parts(zone, consistency)])

    def export_parts(self, zone: str, consistency: str = "consistent") -> AsyncGenerator[bytes, None]:
        """A master file in pieces. Raises `ClientUnavailable` if the connection breaks."""
        return self._client.parts(
            path_of(zones.EXPORT, zone), query_of(zones.EXPORT, consistency=consistency)
        )

    async def check(
        self, zone: str, consistency: str = "consistent", name: str | None = None, *, signatures: bool = True
    ) -> dict[str, Any]:
        """What is wrong with a zone, or with one name in it."""
        query = {"consistency": consistency, "name": name, "signatures": signatures}
        timeout_ms = ZONE_CHECK_MS + CLIENT_REQUEST_MS
        return await self._call(zones.CHECK, zone, timeout_ms=timeout_ms, **query)

    async def history(self, zone: str, consistency: str = "consistent", **query: Any) -> dict[str, Any]:
        """A page of changes, the newest first: `limit` of them `before` a number, or that of a `serial`."""
        timeout_ms = ZONE_CHECK_MS + CLIENT_REQUEST_MS if query.get("serial") else None
        return await self._call(zones.HISTORY, zone, timeout_ms=timeout_ms, consistency=consistency, **query)

    async def undo(
        self, zone: str, serial: int | None = None, *, number: int | None = None, since: bool = False
    ) -> dict[str, Any]:
        """Undo the change with this serial or number, or else the newest; with `since`, all later ones,
        too."""
        which = {"serial": serial, "number": number, "since": since}
        return await self._signing(zones.UNDO, zone, body=which)

    async def dnssec(self, zone: str) -> dict[str, Any]:
        return await self._signing(zones.DNSSEC, zone)

    async def secure(self, zone: str, policy: Mapping[str, Any] | None = None) -> dict[str, Any]:
        """Sign a zone. Returns when all of it is signed. `policy` is the kind of keys and their lifetimes."""
        return await self._signing(zones.SECURE, zone, body={"policy": policy or {}})

    async def roll_over(self, zone: str, role: str = "csk") -> dict[str, Any]:
        """Begin to exchange the keys of a role (`ksk`, `zsk`), or all."""
        return await self._signing(zones.SECURE, zone, body={"step": "rollover", "role": role})

    async def check_parent(self, zone: str) -> dict[str, Any]:
        """Ask the parent zone now."""
        # Every version knows this step by its old name.
        return await self._signing(zones.SECURE, zone, body={"step": "look"})

    async def ds_seen(self, zone: str) -> dict[str, Any]:
        """Sign with the new key: the parent zone has its DS."""
        return await self._signing(zones.SECURE, zone, body={"step": "ds-seen"})

    async def key_seen(self, zone: str) -> dict[str, Any]:
        """Go on with a new key: the other providers of the zone publish it."""
        return await self._signing(zones.SECURE, zone, body={"step": "key-seen"})

    async def unsecure(self, zone: str, *, force: bool = False) -> dict[str, Any]:
        """Stop signing a zone: with `force` at once, else when no validator expects signatures any more."""
        return await self._signing(zones.UNSECURE, zone, force=force)

    async def signing_keys(self, zone: str, *, private: bool = False) -> list[dict[str, Any]]:
        answer = await self._call(zones.SIGNING_KEYS, zone, private=private)
        return list(answer["keys"])

    async def import_signing_keys(self, zone: str, keys: Iterable[Mapping[str, Any]]) -> list[dict[str, Any]]:
        """Have keys of another server sign a zone, once it is signed."""
        answer = await self._call(zones.IMPORT_KEYS, zone, body={"keys": list(keys)})
        return list(answer["keys"])

    # The old names.
    of = find_zone
    bring_in = import_zone
    follow = make_secondary
    unfollow = promote
    look = check_parent

    async def _signing(self, operation: Operation, zone: str, **options: Any) -> dict[str, Any]:
        return await self._call(operation, zone, timeout_ms=DNSSEC_SIGN_MS + CLIENT_REQUEST_MS, **options)

    async def _pages(
        self, operation: Operation, what: str, *zone: str, after: str = "", **query: object
    ) -> AsyncIterator[list[dict[str, Any]]]:
        while True:
            page = await self._call(operation, *zone, after=after or None, **query)
            yield page[what]
            if not (page["more"] and page[what]):
                return
            after = page[what][-1]["name"]


def _with_old_field_name(change: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the change with `expected` renamed to `was`, which older nodes understand too."""
    if "expected" not in change or "was" in change:
        return change  # if it has both, the node checks that they agree
    return {"was" if name == "expected" else name: value for name, value in change.items()}


class DryZones(NodeZones):
    """Changes nothing, and returns what the real calls would. `found` receives the node's whole answer to the
    last change, with the difference. Raises `ClientError` `no_dry_run` if the node is too old."""

    def __init__(self, client: NodeCalls, found: dict[str, Any]) -> None:
        super().__init__(client)
        self.found = found

    async def _dry(self, real: Operation) -> Operation:
        # Asked first: an older node's refusal doesn't say why, and may cut off a file that is being sent.
        dry = zones.DRY_RUNS[real]
        with suppress(ClientNotFound):
            if dry.path.encode() in (await self._client.call("GET", "/openapi.json")).body:
                return dry
        raise ClientError(0, "no_dry_run", f"the version at {self._client.base} has no dry runs")

    async def _call(self, operation: Operation, *zone: str, **options: Any) -> dict[str, Any]:
        if operation.method == "GET":
            return await super()._call(operation, *zone, **options)
        options["timeout_ms"] = ZONE_CHECK_MS + CLIENT_REQUEST_MS
        self.found |= await super()._call(await self._dry(operation), *zone, **options)
        return dict(self.found["answer"])

    async def _import(self, operation: Operation, *others: Any) -> dict[str, Any]:
        self.found |= await super()._import(await self._dry(operation), *others)
        return dict(self.found["answer"])

    async def check(self, *_: Any, **__: Any) -> dict[str, Any]:
        return dict(self.found["check"])
