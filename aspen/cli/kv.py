"""`aspen kv`: the replicated key-value store. Keys and values are bytes; `-` is standard input.

The files of export and import are JSON lines, one key each: `{"key": "a", "value": "1"}`, with `key_base64`
and `value_base64` for bytes that are not text, and `ttl` if the key ends after so many seconds.
"""

from __future__ import annotations

import base64
import json
import math
import os
import sys
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import AbstractContextManager, nullcontext
from itertools import islice
from typing import IO, TYPE_CHECKING, Annotated, Any, Final

from aspen import limits
from aspen.cli.command import Group, argument, option
from aspen.cli.common import Consistency, JsonList, Nodes, json_text, print_json, progress, writing
from aspen.cli.failures import Exit
from aspen.cli.table import print_table, printable, shortened, text_or_escaped
from aspen.errors import InputError

if TYPE_CHECKING:
    from aspen.client.calls import KvCalls
    from aspen.operations.kv_types import Change, Changes, KvEntry, LeaseInfo


def input_bytes(text: str) -> bytes:
    """The bytes of an argument; `-` reads standard input."""
    return sys.stdin.buffer.read(limits.KV_VALUE_BYTES + 1) if text == "-" else os.fsencode(text)


def json_bytes(name: str, data: bytes) -> dict[str, str | None]:
    """Bytes for programs: `name` has them as text (null if they aren't UTF-8), `name`_base64 always."""
    try:
        text: str | None = data.decode()
    except UnicodeDecodeError:
        text = None
    return {name: text, f"{name}_base64": base64.b64encode(data).decode()}


def entry_json(entry: KvEntry | Change) -> dict[str, Any]:
    from msgspec.structs import asdict

    numbers = asdict(entry)
    del numbers["key"], numbers["value"]
    return {**json_bytes("key", entry.key), **json_bytes("value", entry.value), **numbers}


def json_to_bytes(item: dict[str, Any], name: str) -> bytes:
    """The bytes of the field `name` (text) or `name_base64`, or of both. Raises `InputError`."""
    text, encoded = item.get(name), item.get(f"{name}_base64")
    if encoded is None:
        if name not in item:
            raise InputError(f"there is no {name} (text) or {name}_base64 in it")
        return _encoded(text, name)
    try:
        data = base64.b64decode(encoded, validate=True)
    except (TypeError, ValueError):
        raise InputError(f"{name}_base64 is not base64: {shortened(repr(encoded))}") from None
    if text is not None and _encoded(text, name) != data:
        raise InputError(f"{name} and {name}_base64 differ: leave out the one that is wrong")
    return data


def _encoded(text: Any, name: str) -> bytes:
    try:
        return str.encode(text)
    except (TypeError, UnicodeEncodeError):
        raise InputError(f"{name} is not text: {shortened(repr(text))}") from None


# --- exported files -----------------------------------------------------------------------------

_FIELDS: Final = frozenset({"key", "key_base64", "value", "value_base64", "ttl"})
_IGNORED: Final = frozenset({"create_revision", "mod_revision", "version", "lease", "type", "revision"})
"""Fields that `aspen kv get`, `scan` and `watch` print beside `key_base64` with --json."""

_FORM: Final = (
    'a line is one key, {"key": "a", "value": "1"}, or key_base64 and value_base64, and a ttl if it ends '
    "(docs/how-to/migrate.md has the way from Consul and etcd)"
)


def batches(source: IO[bytes]) -> Iterator[tuple[dict[bytes, bytes], int, int]]:
    """The keys of a file that one command sets, their time to live, and the length of their lines. Raises
    `InputError` that names the line."""
    pairs: dict[bytes, bytes] = {}
    size = octets = batch_ttl_ms = 0
    lines = iter(lambda: source.readline(limits.KV_JSON_BYTES + 1), b"")  # none much beyond its limit
    for number, line in enumerate(lines, 1):
        octets += len(line)
        if not line.strip():
            continue
        try:
            key, value, ttl_ms = _read(line)
        except InputError as error:
            raise InputError(f"line {number}: {error}") from None
        full = len(pairs) == limits.KV_BATCH_KEYS or size + len(key) + len(value) > limits.KV_IMPORT_BYTES
        if pairs and (full or ttl_ms != batch_ttl_ms):
            yield pairs, batch_ttl_ms, octets - len(line)
            pairs, size, octets = {}, 0, len(line)
        pairs[key] = value
        batch_ttl_ms = ttl_ms
        size += len(key) + len(value)
    if pairs:
        yield pairs, batch_ttl_ms, octets


def _read(line: bytes) -> tuple[bytes, bytes, int]:
    """Key, value and time to live in milliseconds. Raises `InputError`."""
    if len(line) > limits.KV_JSON_BYTES:
        raise InputError(f"longer than {limits.KV_JSON_BYTES} bytes")
    try:
        item = json.loads(line)
    except RecursionError:
        raise InputError("nested too deeply") from None
    except UnicodeDecodeError:
        raise InputError("not UTF-8 text: save it as such, or convert it: iconv -f UTF-16 -t UTF-8") from None
    except json.JSONDecodeError as error:
        raise InputError(f"not JSON: {error.msg} at column {error.colno}; {_FORM}") from None
    except ValueError as error:
        raise InputError(str(error)) from None
    if not isinstance(item, dict):
        raise InputError(f"not an object; {_FORM}")
    # An unknown field may change what the line means: in files of Consul and etcd, `value` is base64.
    known = _FIELDS | _IGNORED if "key_base64" in item else _FIELDS
    if unknown := sorted(item.keys() - known):
        raise InputError(f"unknown field {shortened(unknown[0])!r}; {_FORM}")
    if item.get("lease"):
        raise InputError("the lease it was under can't be imported: write ttl, in seconds, in place of lease")
    return json_to_bytes(item, "key"), json_to_bytes(item, "value"), _ttl_ms(item.get("ttl", 0))


def _ttl_ms(ttl_s: Any) -> int:
    """Raises `InputError`."""
    if isinstance(ttl_s, int | float) and not isinstance(ttl_s, bool):
        if ttl_s == 0:
            return 0
        if limits.LEASE_TTL_MIN_MS <= ttl_s * 1_000 <= limits.LEASE_TTL_MAX_MS:
            return round(ttl_s * 1_000)
    least_s, most_s = limits.LEASE_TTL_MIN_MS // 1_000, limits.LEASE_TTL_MAX_MS // 1_000
    raise InputError(f"ttl is {least_s} to {most_s} seconds, or 0 for ever")


app = Group("The replicated key-value store.", also={"ls": ["scan"]})

Key = Annotated[str, argument("KEY", "The key, up to 500 bytes.")]
Value = Annotated[str, argument("VALUE|-", "The value, up to 1 MiB; - reads standard input.")]
IdempotencyKey = Annotated[
    str | None, option("ID", "Idempotency key: sent twice within ten minutes, the write is done once.")
]
IfRevision = Annotated[
    int | None, option("--if-revision N", "Only if last modified at revision N (0: if absent).", min=0)
]


@app.command()
async def get(
    nodes: Nodes,
    key: Key,
    output: Annotated[
        str | None, option("--output -o FILE", "Write the value's exact bytes to FILE (- is stdout).")
    ] = None,
    revision: Annotated[int | None, option("N", "As it was at revision N.", min=0)] = None,
    consistency: Consistency = "consistent",
) -> None:
    """Print the value of KEY. Exits 3 if there is none."""
    entry = await nodes.kv.kv_get(os.fsencode(key), consistency, revision=revision)
    if output is not None:
        with writing(output) as out:
            out.write(entry.value)
    elif nodes.as_json:
        print_json(entry_json(entry))
    else:
        sys.stdout.buffer.write(entry.value + b"\n")
        sys.stdout.buffer.flush()


@app.command()
async def put(
    nodes: Nodes,
    key: Key,
    value: Value,
    lease: Annotated[int, option("ID", "Delete the key when this lease ends.", min=0)] = 0,
    ttl: Annotated[
        float,
        option(
            "SECONDS",
            "Delete the key after this time, unless it is set again; 0 keeps it.",
            min=0,
            max=31_536_000,
        ),
    ] = 0,
    if_revision: IfRevision = None,
    idempotency_key: IdempotencyKey = None,
) -> None:
    """Set KEY to VALUE; returns once a quorum has it on disk."""
    data, ttl_ms = input_bytes(value), round(ttl * 1_000)
    written = await nodes.kv.kv_put(
        os.fsencode(key),
        data,
        lease=lease,
        ttl_ms=ttl_ms,
        if_mod_revision=if_revision,
        idempotency_key=idempotency_key,
    )
    _show_write(nodes, key, f"stored at revision {written.revision}", revision=written.revision)


@app.command()
async def cas(
    nodes: Nodes,
    key: Key,
    expected: Annotated[str, argument("EXPECTED", "The value that must be there.")],
    value: Value,
    idempotency_key: IdempotencyKey = None,
) -> None:
    """Set KEY to VALUE if its value is EXPECTED. Exits 6 if it isn't.

    For a key that must not exist yet, use `put --if-revision 0`.
    """
    data = input_bytes(value)
    written = await nodes.kv.kv_put(
        os.fsencode(key), data, if_value=os.fsencode(expected), idempotency_key=idempotency_key
    )
    _show_write(nodes, key, f"swapped at revision {written.revision}", revision=written.revision)


@app.command()
async def incr(
    nodes: Nodes,
    key: Key,
    delta: Annotated[int, argument("DELTA", "What to add; write -1 as -- -1.")] = 1,
    idempotency_key: IdempotencyKey = None,
) -> None:
    """Add to the number that KEY holds, and print the sum. A key that doesn't exist counts as 0."""
    sum_ = await nodes.kv.kv_increment(os.fsencode(key), delta, idempotency_key=idempotency_key)
    _show_write(nodes, key, str(sum_.value), value=sum_.value, revision=sum_.revision)


@app.command()
async def delete(
    nodes: Nodes,
    key: Annotated[str, argument("KEY", "The key; with --prefix, what keys begin with.")],
    prefix: Annotated[bool, option("--prefix", "Delete every key that begins with KEY.")] = False,
    if_revision: IfRevision = None,
    every: Annotated[bool, option("--all", "With --prefix and an empty KEY: every key.")] = False,
    idempotency_key: IdempotencyKey = None,
) -> None:
    """Delete KEY. Exits 3 if there was none."""
    octets = os.fsencode(key)
    if prefix and not octets and not every:
        raise InputError("every key begins with an empty prefix: add --all to delete all keys")
    if prefix and idempotency_key is not None:
        raise InputError("--idempotency-key is for one key: a prefix may need several commands")
    if prefix and if_revision is not None:
        raise InputError("--if-revision is for one key: the keys of a prefix have no common revision")
    if prefix:
        written = await nodes.kv.kv_delete_prefix(octets)
    else:
        written = await nodes.kv.kv_delete(
            octets, if_mod_revision=if_revision, idempotency_key=idempotency_key
        )
    what = f"deleted {written.changed} keys by revision" if prefix else "deleted at revision"
    _show_write(nodes, key, f"{what} {written.revision}", revision=written.revision, deleted=written.changed)


def _show_write(nodes: Nodes, key: str, text: str, **numbers: int) -> None:
    nodes.show({**json_bytes("key", os.fsencode(key)), **numbers}, text)


@app.command()
async def scan(
    nodes: Nodes,
    beginning: Annotated[str, argument("PREFIX", "Only keys that begin with this.")] = "",
    prefix: Annotated[str, option(help="Another way to name PREFIX.")] = "",
    start: Annotated[str | None, option("KEY", "From this key on.")] = None,
    end: Annotated[str | None, option("KEY", "Before this key.")] = None,
    after: Annotated[str | None, option("KEY", "Continue after this key.")] = None,
    limit: Annotated[
        int, option(help="Keys at most.", min=1, max=limits.KV_SCAN_MAX)
    ] = limits.KV_SCAN_DEFAULT,
    every: Annotated[bool, option("--all", "List every key.")] = False,
    keys_only: Annotated[bool, option("--keys-only", "Leave the values out.")] = False,
    count: Annotated[bool, option("--count", "Only count the keys.")] = False,
    descending: Annotated[bool, option("--desc", "From the last key to the first.")] = False,
    revision: Annotated[int | None, option("N", "As it was at revision N.", min=0)] = None,
    consistency: Consistency = "consistent",
) -> None:
    """List keys and values, in the order of the keys. With --all, they are all of one revision."""
    document = JsonList("entries")
    rows: list[tuple[str, str, str]] = []
    counted, most = 0, None if count else limit
    page = await nodes.kv.kv_scan(
        os.fsencode(beginning or prefix),
        start=None if start is None else os.fsencode(start),
        end=None if end is None else os.fsencode(end),
        after=None if after is None else os.fsencode(after),
        limit=most,
        revision=revision,
        keys_only=keys_only,
        count_only=count,
        descending=descending,
        consistency=consistency,
    )
    while True:
        counted += page.count
        if nodes.as_json and not count:
            document.add(map(entry_json, page.entries))
        else:
            rows.extend(map(_row, page.entries))
        if not ((every or count) and page.more and page.cursor):
            break
        if len(rows) >= limits.TABLE_SLICE_ROWS:  # prints the first lines early
            print_table(None, _COLUMNS, rows)
            rows.clear()
        page = await nodes.kv.kv_scan(cursor=page.cursor, limit=most, consistency=consistency)
    if count:
        nodes.show({"count": counted, "revision": page.revision}, counted)
    elif nodes.as_json:
        document.end(more=page.more, revision=page.revision)
    else:
        print_table(None, _COLUMNS, rows)
        if page.more:
            print("There are more: --all lists every key, --limit and --after a part of them.")


_COLUMNS: Final = ("key", "value", "revision")


def _row(entry: KvEntry) -> tuple[str, str, str]:
    return text_or_escaped(entry.key), shortened(text_or_escaped(entry.value)), str(entry.mod_revision)


File = Annotated[str, argument("FILE|-", "A file of JSON lines; - is the standard stream.")]


@app.command()
async def txn(
    nodes: Nodes,
    file: Annotated[str, argument("FILE|-", "The transaction as JSON; - reads standard input.")] = "-",
    idempotency_key: Annotated[str | None, option("ID", "Idempotency key.")] = None,
) -> None:
    """Compare keys, then run one of two lists of operations. Exits 6 if the comparison failed.

    \b
    {"compare": [{"key": "a", "value": "1"}],
     "success": [{"op": "put", "key": "a", "value": "2"}],
     "failure": [{"op": "get", "key": "a"}]}

    Keys and values are text here, or key_base64 and value_base64; numbers are compared as in
    {"key": "a", "is": ">", "version": 3}, existence as in {"key": "a", "exists": false}.
    """
    result = await nodes.kv.kv_txn(*_read_txn(file), idempotency_key=idempotency_key)
    shown: list[dict[str, Any]] = []
    lines = [f"{'succeeded' if result.succeeded else 'failed'} at revision {result.revision}"]
    for outcome in result.results:
        if outcome.op == "get":
            shown.append({"op": "get", "entry": entry_json(outcome.entry) if outcome.entry else None})
            found = "(none)" if outcome.entry is None else shortened(text_or_escaped(outcome.entry.value))
            lines.append(f"  get: {found}")
        else:
            shown.append({"op": outcome.op, "changed": outcome.changed})
            lines.append(f"  {outcome.op}: {outcome.changed} changed")
    document = {"succeeded": result.succeeded, "revision": result.revision, "results": shown}
    nodes.show(document, "\n".join(map(printable, lines)))
    if not result.succeeded:
        raise SystemExit(Exit.COMPARE_FAILED)


_PARTS: Final = ("compare", "success", "failure")


def _read_txn(file: str) -> list[list[dict[str, Any]]]:
    with _reading(file) as source:
        data = source.read(limits.KV_JSON_BYTES + 1)
    if len(data) > limits.KV_JSON_BYTES:
        raise InputError(f"the transaction is longer than {limits.KV_JSON_BYTES} bytes")
    try:
        given = json.loads(data)
    except RecursionError:
        raise InputError("the transaction is nested too deeply") from None
    except UnicodeDecodeError:
        raise InputError("the transaction is not JSON: it is not UTF-8 text") from None
    except ValueError as error:
        raise InputError(f"the transaction is not JSON: {error}") from None
    if not isinstance(given, dict) or given.keys() - _PARTS:
        raise InputError("a transaction has compare, success and failure, and nothing else")
    return [list(_items(part, given.get(part, []))) for part in _PARTS]


def _items(part: str, items: object) -> Iterator[dict[str, Any]]:
    if not isinstance(items, list):
        raise InputError(f"{part} is not a list")
    for item in items:
        if not isinstance(item, dict):
            raise InputError(f"an item of {part} is not an object")
        if any(isinstance(value, dict | list) for value in item.values()):
            raise InputError(f"an item of {part} holds a list or an object")
        read = {name: value for name, value in item.items() if not name.endswith("_base64")}
        read["key"] = json_to_bytes(item, "key")
        if "value" in item or "value_base64" in item:
            read["value"] = json_to_bytes(item, "value")
        yield read


@app.command()
def watch(
    nodes: Nodes,
    only: Annotated[str | None, argument("KEY", "Only this key.")] = None,
    prefix: Annotated[str, option(help="Only keys that begin with this.")] = "",
    key: Annotated[str | None, option("KEY", "Another way to name KEY.")] = None,
    start: Annotated[int | None, option("--from N", "Start at revision N, not now.", min=0)] = None,
    count: Annotated[int | None, option(help="End after so many changes.", min=1)] = None,
) -> None:
    """Print every change of keys as it happens. Each is a line, with --json a JSON document.

    If --addr names several nodes, the watch continues when one of them fails.
    """
    from aspen.client import SyncClient

    name = only if key is None else key
    octets = None if name is None else os.fsencode(name)
    with SyncClient(nodes.addrs, token=nodes.token) as client:
        watch = client.kv_watch(os.fsencode(prefix), key=octets, start=start)
        lines = (line for told in watch for line in _change_lines(told, nodes.as_json))
        for line in islice(lines, count):
            print(line, flush=True)


def _change_lines(told: Changes, as_json: bool) -> Iterator[str]:
    for change in told.changes:
        if as_json:
            shown = {"type": change.type, "revision": told.revision}
            shown |= entry_json(change) if change.type == "put" else json_bytes("key", change.key)
            yield json_text(shown)
        else:
            value = f"  {shortened(text_or_escaped(change.value))!r}" if change.type == "put" else ""
            yield f"{told.revision}  {change.type:<6}  {text_or_escaped(change.key)!r}{value}"


@app.command("import")
def import_(nodes: Nodes, file: File) -> None:
    """Set the keys of a file. Batches of it are atomic, the whole is not. An import can be repeated.

    \b
    {"key": "a", "value": "1"}                     each line is one key
    {"key": "b", "value": "2", "ttl": 60}          deleted after 60 seconds
    {"key_base64": "AA==", "value_base64": "/w=="} bytes that are not text
    """

    async def action(client: KvCalls) -> int:
        done = 0
        size = None if file == "-" else os.stat(file).st_size
        with _reading(file) as source, progress("imported", size) as advance:
            for pairs, ttl_ms, octets in batches(source):
                await client.kv_batch(pairs.items(), ttl_ms=ttl_ms)
                done += len(pairs)
                advance(octets, done)
        return done

    done = nodes.talk_kv(action)
    nodes.show({"imported": done}, f"imported {done} keys")


@app.command()
def export(
    nodes: Nodes,
    file: File = "-",
    prefix: Annotated[str, option(help="Only keys that begin with this.")] = "",
) -> None:
    """Write the keys and values of one revision to a file. Fails if the history loses it meanwhile.

    The line of a key with a lease says in how many seconds it ends (`ttl`); `import` sets it again.
    """

    async def action(client: KvCalls) -> int:
        done = 0
        left_s: dict[int, int] = {}
        total = (await client.kv_scan(os.fsencode(prefix), count_only=True, limit=None)).count
        page = await client.kv_scan(os.fsencode(prefix), limit=limits.KV_SCAN_DEFAULT)
        with writing(file) as out, progress("exported", total) as advance:
            while True:
                for entry in page.entries:
                    if entry.lease and not left_s:
                        async for lease in _leases(client):
                            left_s[lease.lease] = max(1, math.ceil(lease.remaining_ms / 1_000))
                    item: dict[str, Any] = json_bytes("key", entry.key) | json_bytes("value", entry.value)
                    if entry.lease:  # a missing one has ended since, and its keys with it
                        item["ttl"] = left_s.get(entry.lease, 1)
                    out.write(json.dumps(item, ensure_ascii=False).encode() + b"\n")
                done += len(page.entries)
                advance(len(page.entries), done)
                if page.cursor is None:
                    return done
                page = await client.kv_scan(cursor=page.cursor, limit=limits.KV_SCAN_DEFAULT)

    done = nodes.talk_kv(action)
    if file != "-":
        nodes.show({"exported": done}, f"exported {done} keys")


def _reading(file: str) -> AbstractContextManager[IO[bytes]]:
    return nullcontext(sys.stdin.buffer) if file == "-" else open(file, "rb")


lease_app = Group("Leases: keys attached to one are deleted when it ends.")
app.add_group("lease", lease_app)

Id = Annotated[int, argument("LEASE", "The lease.", min=1)]


@lease_app.command()
async def grant(
    nodes: Nodes,
    ttl: Annotated[float, argument("SECONDS", "Its time to live.", min=1, max=31_536_000)],
    idempotency_key: Annotated[str | None, option("ID", "Idempotency key.")] = None,
) -> None:
    """Make a lease and print its number."""
    granted = await nodes.kv.lease_grant(round(ttl * 1_000), idempotency_key=idempotency_key)
    nodes.show({"lease": granted.lease, "ttl_ms": granted.ttl_ms}, granted.lease)


@lease_app.command("keep-alive")
async def keep_alive(
    nodes: Nodes,
    lease: Id,
    forever: Annotated[bool, option("--forever", "Continue until interrupted.")] = False,
) -> None:
    """Renew the lease: its time to live starts again."""
    renewed = await nodes.kv.lease_keep_alive(lease)
    while forever:
        time.sleep(renewed.ttl_ms / 3_000)  # noqa: ASYNC251  there is no event loop
        renewed = await nodes.kv.lease_keep_alive(lease)
    text = f"renewed for {renewed.ttl_ms / 1_000:g} s"
    nodes.show({"lease": renewed.lease, "ttl_ms": renewed.ttl_ms}, text)


@lease_app.command()
async def revoke(nodes: Nodes, lease: Id) -> None:
    """End the lease and delete its keys."""
    written = await nodes.kv.lease_revoke(lease)
    document = {"lease": lease, "deleted": written.changed, "revision": written.revision}
    nodes.show(document, f"revoked; {written.changed} keys deleted")


@lease_app.command()
async def show(nodes: Nodes, lease: Id, consistency: Consistency = "consistent") -> None:
    """Show the lease and its first keys."""
    found = await nodes.kv.lease_get(lease, consistency)
    times = f"{found.ttl_ms / 1_000:g} s to live, about {found.remaining_ms / 1_000:.1f} s left"
    lines = [f"lease {found.lease}: {times}, {found.keys} keys", *map(text_or_escaped, found.attached)]
    attached = [json_bytes("key", key) for key in found.attached]
    nodes.show({**_json(found), "attached": attached}, "\n  ".join(map(printable, lines)))


@lease_app.command("list")
async def list_(nodes: Nodes, consistency: Consistency = "consistent") -> None:
    """List all leases."""
    if nodes.as_json:
        document = JsonList("leases")
        async for lease in _leases(nodes.kv, consistency):
            document.add([_json(lease)])
        document.end()
    else:
        rows = [_lease_row(lease) async for lease in _leases(nodes.kv, consistency)]
        print_table(None, ("lease", "ttl s", "left s", "keys"), rows)


async def _leases(client: KvCalls, consistency: str = "consistent") -> AsyncIterator[LeaseInfo]:
    last = 0
    while True:
        page = await client.leases(after=last, consistency=consistency)
        for lease in page.leases:
            yield lease
        if not page.more:
            return
        last = page.leases[-1].lease


def _lease_row(lease: LeaseInfo) -> tuple[str, str, str, str]:
    ttl, left = f"{lease.ttl_ms / 1_000:g}", f"{lease.remaining_ms / 1_000:.1f}"
    return str(lease.lease), ttl, left, str(lease.keys)


def _json(lease: LeaseInfo) -> dict[str, int]:
    return {name: getattr(lease, name) for name in ("lease", "ttl_ms", "remaining_ms", "keys")}
