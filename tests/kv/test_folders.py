"""Previewing, exporting, copying and deleting a folder of keys."""

import json
from base64 import b64encode

import aiohttp
import pytest

from aspen.api import KvClient
from aspen.client import NodeClient
from aspen.errors import ClientError
from tests.support.http.node_helpers import write_keys

pytestmark = pytest.mark.both_loops


@pytest.fixture
async def folder_node(nodes):
    """A node with a folder that takes several requests."""
    node = await nodes.start(KV_FOLDER_STEP_KEYS=2, KV_PREVIEW_KEYS=2)
    await write_keys(
        node, (b"app/a", b"1"), (b"app/b/c", b"22"), (b"app/\xff", b"\xff"), (b"apple", b"other")
    )
    return node


@pytest.fixture
async def client(folder_node):
    async with NodeClient(folder_node.url) as client:
        yield client


async def stored(client, prefix: bytes = b"") -> dict[bytes, bytes]:
    return {entry.key: entry.value for entry in (await client.kv_scan(prefix)).entries}


async def test_preview_counts_keys_and_conflicts(client):
    await client.kv_put("new/a", "old")
    preview = await client.kv_preview_folder("app/", "new/")
    assert (preview.keys, preview.size, preview.conflicts, preview.complete) == (3, 4, 1, True)
    assert [(item.key, item.has_conflict) for item in preview.first_keys] == [
        (b"app/a", True),
        (b"app/b/c", False),
    ]


async def test_preview_admits_an_incomplete_count(nodes, client):
    nodes.limit(KV_COUNT_MAX=2)
    assert not (await client.kv_preview_folder("app/")).complete


@pytest.mark.parametrize(("overwrite", "value", "skipped"), [(False, b"old", 1), (True, b"1", 0)])
async def test_copy_overwrites_only_on_request(client, overwrite, value, skipped):
    await client.kv_put("new/a", "old")
    copied = await client.kv_copy_folder("app/", "new/", overwrite=overwrite)
    assert (copied.changed, copied.skipped) == (3 - skipped, skipped)
    assert await stored(client, b"new/") == {b"new/a": value, b"new/b/c": b"22", b"new/\xff": b"\xff"}


async def test_copy_spares_keys_written_after_its_revision(client):
    await client.kv_put("new/a", "old")
    revision = (await client.kv_put("new/b/c", "old")).revision
    await client.kv_put("new/a", "theirs")
    copied = await client.kv_copy_folder("app/", "new/", overwrite=True, revision=revision)
    assert (copied.changed, copied.skipped) == (2, 1)
    assert await stored(client, b"new/") == {b"new/a": b"theirs", b"new/b/c": b"22", b"new/\xff": b"\xff"}


async def test_folder_is_copied_into_itself_once(client):
    assert (await client.kv_copy_folder("app/", "app/backup/")).changed == 3
    assert len(await stored(client, b"app/")) == 6


async def test_copy_splits_large_values_into_batches(nodes, client):
    nodes.limit(KV_FOLDER_STEP_KEYS=1_000)
    for name in "abc":
        await client.kv_put(f"big/{name}", bytes(1_048_576))
    assert (await client.kv_copy_folder("big/", "copy/")).changed == 3


async def test_copy_shares_the_lease(client):
    lease = (await client.kv_put("app/session", "x", ttl_ms=600_000)).lease
    await client.kv_copy_folder("app/", "new/")
    assert (await client.kv_get("new/session")).lease == lease


async def test_copy_skips_a_key_whose_lease_has_ended(client):
    written = await client.kv_put("app/session", "x", ttl_ms=600_000)
    await client.lease_revoke(written.lease)
    copied = await client.kv_copy_folder("app/", "new/", revision=written.revision)
    assert (copied.changed, copied.skipped) == (3, 1)


@pytest.mark.parametrize("to", ["app/", "_system:", "x" * 498])
async def test_impossible_copy_is_rejected(client, to):
    before = await stored(client)
    for attempt in (client.kv_preview_folder, client.kv_copy_folder):
        with pytest.raises(ClientError):
            await attempt("app/", to)
    assert await stored(client) == before


async def test_delete_keeps_keys_written_after_the_preview(client):
    preview = await client.kv_preview_folder("app/")
    await client.kv_batch([("app/a", "changed"), ("app/new", "added")])
    deleted = await client.kv_delete_folder("app/", revision=preview.revision)
    assert (deleted.changed, deleted.skipped) == (2, 1)
    assert (await stored(client)).keys() == {b"app/a", b"app/new", b"apple"}


async def test_all_interfaces_export_the_same_lines(folder_node, client):
    async with (
        aiohttp.ClientSession() as session,
        session.get(f"{folder_node.url}/v1/folders/export?prefix=app/") as response,
    ):
        lines = (await response.read()).splitlines(keepends=True)
    assert [json.loads(line)["value"] for line in lines] == ["1", "22", None]
    assert [line async for line in client.kv_export_folder("app/")] == lines
    assert [line async for line in KvClient(folder_node.node).export_folder("app/")] == lines


async def test_embedded_client_moves_a_folder(folder_node, client):
    embedded = KvClient(folder_node.node)
    revision = (await embedded.preview_folder("app/", "new/")).revision
    await embedded.copy_folder("app/", "new/", revision=revision)
    await embedded.delete_folder("app/", revision=revision)
    assert (await stored(client)).keys() == {b"apple", b"new/a", b"new/b/c", b"new/\xff"}


@pytest.mark.parametrize(
    ("route", "prefix", "to", "status"),
    [
        ("copy", b"app/", b"mine/", 200),
        ("copy", b"app", b"mine/", 403),
        ("copy", b"app/", b"mine", 403),
        ("copy", b"mine/", b"app/", 403),
        ("delete", b"mine/", None, 200),
        ("delete", b"app/", None, 403),
        ("delete", b"", None, 403),
        ("preview", b"app/", None, 200),
        ("preview", b"app/", b"apple", 403),
        ("preview", b"", None, 403),
        ("export", b"app", None, 403),
    ],
)
async def test_token_is_limited_to_its_prefixes(folder_node, client, route, prefix, to, status):
    token = (await client.token_put("limited", {"read": ["keys:app/"], "write": ["keys:mine/"]}))["token"]
    fields = {"prefix": prefix} if to is None else {"prefix": prefix, "to": to}
    path = f"/v1/folders/{route}"
    if route in ("copy", "delete"):
        body = json.dumps({name: b64encode(value).decode() for name, value in fields.items()}).encode()
        answer = await folder_node.request("POST", path, body, Authorization=f"Bearer {token}")
    else:
        query = "&".join(f"{name}={value.decode()}" for name, value in fields.items())
        answer = await folder_node.get(f"{path}?{query}", Authorization=f"Bearer {token}")
    assert answer.status == status
