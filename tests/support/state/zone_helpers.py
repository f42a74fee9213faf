"""Creates, changes and queries the zones of a node in this process, and injects faults into that work."""

import itertools
from base64 import b64encode
from contextlib import suppress
from typing import Any
from unittest.mock import AsyncMock, Mock

import dns.asyncquery
import dns.message
import dns.tsig

from aspen.base.tasks import Pace
from aspen.dns.zones.record_input import zone_name_from_text
from aspen.operations.zone_data import ChangeChannel
from aspen.state.zones.commands import Author
from aspen.state.zones.history import ZoneHistory
from aspen.state.zones.variant_reader import read_in_view
from aspen.zones.aliases.stage import derive_alias_changes
from aspen.zones.draft.draft import ZoneDraft
from aspen.zones.edit.editor import ZoneEditor
from aspen.zones.edit.expected import check_expected
from aspen.zones.edit.record_changes import add_changes
from aspen.zones.history.expiry import HistoryExpiry
from aspen.zones.primary.catalog import CatalogTask
from tests.support.http.http_fakes import Answer
from tests.support.node_handle import NodeHandle
from tests.support.state.alias_tasks import AliasTasks

ZONE = "/v1/zones/example.com"
NS1 = {"name": "ns1", "type": "A", "ttl": 300, "data": ["192.0.2.53"]}
KEYRING = dns.tsig.Key("transfer.example.", bytes(range(32)))
OPEN = {"transfer_acl": ("127.0.0.0/8",), "update_acl": ("127.0.0.0/8",)}
HEAD = "$TTL 300\n@ SOA ns1 h {} 3600 600 86400 300\n@ NS ns1\n@ NS ns2.elsewhere.example.\nns1 A 192.0.2.1\n"


def alias_tasks(handle: NodeHandle) -> AliasTasks:
    """Return the node's ALIAS tasks. They keep state between runs, so the handle holds on to them."""
    if not hasattr(handle, "alias_tasks"):
        handle.alias_tasks = AliasTasks(handle.node)
    return handle.alias_tasks


def zone_editor(handle: NodeHandle) -> ZoneEditor:
    return ZoneEditor(handle.node.zone_changes, Author("a test", ChangeChannel.PYTHON))


async def commit_changes(handle: NodeHandle, changes: Any, **draft_fields: Any) -> Any:
    """Change example.com with a draft that has further fields, such as a `serial`."""

    async def build(draft: ZoneDraft) -> None:
        for name, value in draft_fields.items():
            setattr(draft, name, value)
        await add_changes(draft, changes)

    return await zone_editor(handle).commit(zone_name_from_text("example.com"), build)


def change_before_next(handle: NodeHandle, kind: type, *changes: dict[str, Any]) -> None:
    """Make a competing change just before the next command of this type is proposed."""

    async def overtaken(command: Any) -> Any:
        if isinstance(command, kind):
            handle.instead = None
            await change_records(handle, *changes)
        return await handle.propose(command)

    handle.instead = overtaken


def change_after_comparison(handle: NodeHandle, monkeypatch: Any, *changes: dict[str, Any]) -> None:
    """Make a competing change whenever a request's `expected` RRsets have been found to match."""

    async def overtaken(*arguments: Any) -> Any:
        result = await check_expected(*arguments)
        await change_records(handle, *changes)
        return result

    monkeypatch.setattr("aspen.zones.admin.check_expected", overtaken)


def hook_submissions(handle: NodeHandle, monkeypatch: Any, hook: Any) -> None:
    """Await `hook` whenever a change has read its aliases, and before it takes the zone's lock."""

    async def overtaken(draft: ZoneDraft) -> None:
        await derive_alias_changes(draft)
        if draft.proposer is handle.node.zone_changes.proposer:  # A dry run has its own.
            await hook()

    monkeypatch.setattr("aspen.zones.edit.commit.derive_alias_changes", overtaken)


def rdatas_in_view(handle: NodeHandle, apex: bytes, view: str, owner: bytes) -> dict[int, tuple[bytes, ...]]:
    with read_in_view(handle.node.store, apex, view) as zone:
        return {rrtype: rrset.rdatas for rrtype, rrset in (zone.node(owner) or {}).items()}


async def create_zone(handle: NodeHandle, name: str = "example.com", **more: Any) -> Answer:
    new = {"name": name, "nameservers": ["ns1"], "records": [NS1], **more}
    return await handle.send("POST", "/v1/zones", new)


async def change_records(handle: NodeHandle, *changes: dict[str, Any], zone: str = ZONE) -> Answer:
    return await handle.send("POST", zone + "/records", {"changes": changes})


async def load_zone(
    handle: NodeHandle, text: str = "", serial: int = 1, zone: str = "zone.example.", **given: Any
) -> None:
    """Load a zone consisting of `HEAD` and the given text. By default it is open to loopback."""
    await handle.zones.import_zone(zone, (HEAD.format(serial) + text).encode())
    await handle.zones.configure(zone, **given or OPEN)
    handle.applied.clear()


async def add_tsig_key(handle: NodeHandle, name: str = "transfer.example", **more: Any) -> Answer:
    key = {"secret": b64encode(KEYRING.secret).decode(), **more}
    return await handle.send("PUT", f"/v1/tsig-keys/{name}?replace=true", key)


async def knows_tsig_key(
    handle: NodeHandle, name: str, secret: bytes | str, algorithm: str = "hmac-sha256"
) -> bool:
    """Return True if a query signed with this key gets a signed response."""
    query = dns.message.make_query(".", "SOA")
    query.use_tsig(dns.tsig.Key(name, secret, algorithm))
    with suppress(dns.tsig.PeerError):
        return (await dns.asyncquery.tcp(query, handle.dns_address[0], 30, handle.dns_address[1])).had_tsig
    return False


async def primary_reply(
    handle: NodeHandle, wire: bytes, client: tuple[str, int] = ("127.0.0.1", 1)
) -> bytes | None:
    """Return the reply to an UPDATE, NOTIFY, IXFR or signed message from any address, or None."""
    return await handle.node.dns.primary.datagram(wire, client)


def dns_connections(handle: NodeHandle) -> int:
    """Return the number of the node's DNS-over-TCP connections."""
    return len(handle.node.dns.tcp.connections)


async def follow_aliases(handle: NodeHandle, at_s: float = 0) -> int:
    """Run the ALIAS tasks as a leader of `at_s` seconds would, and return the number of zone commands."""
    before = len(handle.applied)
    await alias_tasks(handle).run(at_s)
    return len(handle.applied) - before


def zone_history(handle: NodeHandle, apex: bytes) -> ZoneHistory:
    return ZoneHistory(handle.node.zones.store, apex)


async def expire_history(handle: NodeHandle, days: float = 0) -> None:
    """Expire history as the leader would the given number of days from now."""
    now_ms = handle.node.clock.wall_ms() + int(days * 86_400_000)
    duty = HistoryExpiry(handle.node.proposer, handle.node.zones.store, lambda life_ms: now_ms - life_ms)
    await duty.run(now_ms, 0)
    await duty.backlogs[0].wait()


async def update_catalog(handle: NodeHandle) -> None:
    await CatalogTask(handle.node.zone_changes, lambda: ()).run(0, 0)


def op(operation: str, name: str, rrtype: str | None = None, *data: str, **more: Any) -> dict[str, Any]:
    """Build one record operation."""
    return {"op": operation, "name": name, **({"type": rrtype} if rrtype else {}), "data": data, **more}


def hook_transfer_yields(monkeypatch: Any) -> AsyncMock:
    """Install a hook that is awaited whenever an outgoing transfer would yield to the event loop."""
    rest = AsyncMock()
    monkeypatch.setattr("aspen.base.spool.Pace", lambda: Pace(itertools.count().__next__, rest))
    return rest


def without_dry_runs(monkeypatch: Any) -> None:
    """Disable dry runs on nodes that start from now on, to mimic released versions."""
    monkeypatch.setattr("aspen.node.zones.add_dry_runs", lambda *_: None)
    monkeypatch.setattr("aspen.node.zones.BulkRoutes", Mock())  # These are built on dry runs.


def break_exports(monkeypatch: Any) -> None:
    """Make zone exports fail after a thousand lines."""

    def breaks(*_: object) -> Any:
        yield from ["x 300 IN A 192.0.2.1\n"] * 1_000
        raise RuntimeError("the disk is gone")

    monkeypatch.setattr("aspen.zones.user_zone.write_zone_file", breaks)
