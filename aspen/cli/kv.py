"""`aspen kv`: commands for the replicated key-value store. Keys and values are byte strings.

`export` and `import` use JSON Lines, with one key per line: `{"key": "a", "value": "1"}`. Binary data goes in
`key_base64` and `value_base64`. The optional `ttl` is the number of seconds until the key expires.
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
from aspen.cli.common import Consistency, JsonList, Nodes, json_text, open_output, print_json, progress
from aspen.cli.failures import Exit
from aspen.cli.table import print_table, printable, text_or_escaped, truncate
from aspen.errors import InputError

if TYPE_CHECKING:
    from aspen.client.calls import KvCalls
    from aspen.operations.kv_types import Change, Changes, KvEntry, LeaseInfo

_MAX_TTL_S: Final = 365 * 86_400
_RENEWALS_PER_TTL: Final = 3


def input_bytes(text: str) -> bytes:
    """Return the argument as bytes. `-` reads standard input."""
    return sys.stdin.buffer.read(limits.KV_VALUE_BYTES + 1) if text == "-" else os.fsencode(text)


def bytes_to_json(name: str, data: bytes) -> dict[str, str | None]:
    """Return two JSON fields for `data`: `name` as text (null unless it is UTF-8), and `<name>_base64`."""
    try:
        text: str | None = data.decode()
    except UnicodeDecodeError:
        text = None
    return {name: text, f"{name}_base64": base64.b64encode(data).decode()}


def entry_json(entry: KvEntry | Change) -> dict[str, Any]:
    from msgspec.structs import asdict

    metadata = asdict(entry)
    del metadata["key"], metadata["value"]
    return {**bytes_to_json("key", entry.key), **bytes_to_json("value", entry.value), **metadata}


def json_to_bytes(item: dict[str, Any], name: str) -> bytes:
    """Read bytes from the field `name` or `<name>_base64`. Raises `InputError` if both exist and differ."""
    text = item.get(name)
    encoded = item.get(f"{name}_base64")
    if encoded is None:
        if name not in item:
            raise InputError(f"missing field: {name} or {name}_base64")
        return _encode_text(text, name)
    try:
        data = base64.b64decode(encoded, validate=True)
    except (TypeError, ValueError):
        raise InputError(f"{name}_base64 is not base64: {truncate(repr(encoded))}") from None
    if text is not None and _encode_text(text, name) != data:
        raise InputError(f"{name} and {name}_base64 differ: remove the wrong one")
    return data


def _encode_text(text: Any, name: str) -> bytes:
    try:
        return str.encode(text)
    except (TypeError, UnicodeEncodeError):
        raise InputError(f"{name} is not text: {truncate(repr(text))}") from None


# --- the import and export format ---------------------------------------------------------------

_FIELDS: Final = frozenset({"key", "key_base64", "value", "value_base64", "ttl"})
_IGNORED_FIELDS: Final = frozenset(
    {"create_revision", "mod_revision", "version", "lease", "type", "revision"}
)
"""The --json output of `get`, `scan` and `watch` has these extra fields. They are ignored, so that such
output can be imported."""

_FORMAT_HINT: Final = (
    'expected one key per line, as in {"key": "a", "value": "1"}, or with key_base64 and value_base64, and '
    "an optional ttl (to migrate from Consul or etcd, see docs/how-to/migrate.md)"
)


def read_batches(source: IO[bytes]) -> Iterator[tuple[dict[bytes, bytes], int, int]]:
    """Split an import file into batches that each fit into one write and share a TTL.

    Yields the pairs, their TTL in milliseconds, and the number of input bytes consumed. Raises an
    `InputError` that includes the line number.
    """
    pairs: dict[bytes, bytes] = {}
    batch_bytes = 0
    consumed_bytes = 0
    batch_ttl_ms = 0
    # Limit each read, so that an overlong line is detected without loading all of it.
    lines = iter(lambda: source.readline(limits.KV_JSON_BYTES + 1), b"")
    for number, line in enumerate(lines, 1):
        consumed_bytes += len(line)
        if not line.strip():
            continue
        try:
            key, value, ttl_ms = _parse_line(line)
        except InputError as error:
            raise InputError(f"line {number}: {error}") from None
        is_full = (
            len(pairs) == limits.KV_BATCH_KEYS or batch_bytes + len(key) + len(value) > limits.KV_IMPORT_BYTES
        )
        if pairs and (is_full or ttl_ms != batch_ttl_ms):
            # The current line belongs to the next batch, and so do its bytes.
            yield pairs, batch_ttl_ms, consumed_bytes - len(line)
            pairs = {}
            batch_bytes = 0
            consumed_bytes = len(line)
        pairs[key] = value
        batch_ttl_ms = ttl_ms
        batch_bytes += len(key) + len(value)
    if pairs:
        yield pairs, batch_ttl_ms, consumed_bytes


def _parse_line(line: bytes) -> tuple[bytes, bytes, int]:
    """Parse a line into its key, value and TTL in milliseconds. Raises `InputError`."""
    if len(line) > limits.KV_JSON_BYTES:
        raise InputError(f"longer than {limits.KV_JSON_BYTES} bytes")
    try:
        item = json.loads(line)
    except RecursionError:
        raise InputError("nested too deeply") from None
    except UnicodeDecodeError:
        raise InputError("not UTF-8 text: save it as UTF-8, or run iconv -f UTF-16 -t UTF-8") from None
    except json.JSONDecodeError as error:
        raise InputError(f"not JSON: {error.msg} at column {error.colno}; {_FORMAT_HINT}") from None
    except ValueError as error:
        raise InputError(str(error)) from None
    if not isinstance(item, dict):
        raise InputError(f"not an object; {_FORMAT_HINT}")
    # An unknown field may indicate a Consul or etcd export. Their `value` is base64 and would be imported
    # undecoded, so reject the line. The extra fields of Aspen's own output are allowed only together with
    # `key_base64`, which that output always has.
    allowed = (_FIELDS | _IGNORED_FIELDS) if "key_base64" in item else _FIELDS
    if unknown := sorted(item.keys() - allowed):
        raise InputError(f"unknown field {truncate(unknown[0])!r}; {_FORMAT_HINT}")
    if item.get("lease"):
        raise InputError("leases can't be imported: replace lease with ttl, in seconds")
    return json_to_bytes(item, "key"), json_to_bytes(item, "value"), _ttl_ms(item.get("ttl", 0))


def _ttl_ms(ttl_s: Any) -> int:
    """Convert the `ttl` field to milliseconds. Raises `InputError` if it is invalid."""
    if isinstance(ttl_s, int | float) and not isinstance(ttl_s, bool):
        if ttl_s == 0:
            return 0
        if limits.LEASE_TTL_MIN_MS <= ttl_s * 1_000 <= limits.LEASE_TTL_MAX_MS:
            return round(ttl_s * 1_000)
    min_s = limits.LEASE_TTL_MIN_MS // 1_000
    max_s = limits.LEASE_TTL_MAX_MS // 1_000
    raise InputError(f"ttl must be {min_s} to {max_s} seconds, or 0 for no expiry")


app = Group("Read and write the replicated key-value store.", aliases={"ls": ["scan"]})

Key = Annotated[str, argument("KEY", "The key, up to 500 bytes.")]
Value = Annotated[str, argument("VALUE|-", "The value, up to 1 MiB, or - for standard input.")]
IdempotencyKey = Annotated[
    str | None,
    option("ID", "Apply the write only once, even if it is retried with this ID within ten minutes."),
]
IfRevision = Annotated[
    int | None,
    option(
        "--if-revision N",
        "Require that the key was last modified at revision N, or is absent if N is 0.",
        min=0,
    ),
]


@app.command()
async def get(
    nodes: Nodes,
    key: Key,
    output: Annotated[
        str | None,
        option("--output -o FILE", "Write the raw value to FILE, or to standard output if FILE is -."),
    ] = None,
    revision: Annotated[int | None, option("N", "Read the value as of revision N.", min=0)] = None,
    consistency: Consistency = "consistent",
) -> None:
    """Print the value of KEY. Exits 3 if the key does not exist."""
    entry = await nodes.kv.kv_get(os.fsencode(key), consistency, revision=revision)
    if output is not None:
        with open_output(output) as out:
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
    lease: Annotated[
        int, option("ID", "Attach the key to this lease, so that they expire together.", min=0)
    ] = 0,
    ttl: Annotated[
        float,
        option(
            "SECONDS",
            "Delete the key after this time, unless it is set again. 0 means no expiry.",
            min=0,
            max=_MAX_TTL_S,
        ),
    ] = 0,
    if_revision: IfRevision = None,
    idempotency_key: IdempotencyKey = None,
) -> None:
    """Set KEY to VALUE. Returns once a quorum has written it to disk."""
    data = input_bytes(value)
    ttl_ms = round(ttl * 1_000)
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
    expected: Annotated[str, argument("EXPECTED", "The value that the key must currently have.")],
    value: Value,
    idempotency_key: IdempotencyKey = None,
) -> None:
    """Compare and swap: set KEY to VALUE if its current value is EXPECTED. Exits 6 otherwise.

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
    delta: Annotated[int, argument("DELTA", "Amount to add. Put -- before a negative number: -- -1.")] = 1,
    idempotency_key: IdempotencyKey = None,
) -> None:
    """Increment the integer stored at KEY and print the result. A missing key counts as 0."""
    result = await nodes.kv.kv_increment(os.fsencode(key), delta, idempotency_key=idempotency_key)
    _show_write(nodes, key, str(result.value), value=result.value, revision=result.revision)


@app.command()
async def delete(
    nodes: Nodes,
    key: Annotated[str, argument("KEY", "The key, or with --prefix the key prefix.")],
    prefix: Annotated[bool, option("--prefix", "Delete all keys that start with KEY.")] = False,
    if_revision: IfRevision = None,
    all_keys: Annotated[bool, option("--all", "Allow an empty prefix, which deletes all keys.")] = False,
    idempotency_key: IdempotencyKey = None,
) -> None:
    """Delete KEY. Exits 3 if the key does not exist."""
    key_bytes = os.fsencode(key)
    if prefix and not key_bytes and not all_keys:
        raise InputError("an empty prefix matches every key: add --all to delete all keys")
    if prefix and idempotency_key is not None:
        raise InputError("--idempotency-key can't be used with --prefix, which may take several writes")
    if prefix and if_revision is not None:
        raise InputError("--if-revision can't be used with --prefix, because each key has its own revision")
    if prefix:
        written = await nodes.kv.kv_delete_prefix(key_bytes)
    else:
        written = await nodes.kv.kv_delete(
            key_bytes, if_mod_revision=if_revision, idempotency_key=idempotency_key
        )
    summary = f"deleted {written.changed} keys by revision" if prefix else "deleted at revision"
    _show_write(
        nodes, key, f"{summary} {written.revision}", revision=written.revision, deleted=written.changed
    )


def _show_write(nodes: Nodes, key: str, text: str, **metadata: int) -> None:
    nodes.show({**bytes_to_json("key", os.fsencode(key)), **metadata}, text)


@app.command()
async def scan(
    nodes: Nodes,
    prefix_argument: Annotated[str, argument("PREFIX", "List only keys with this prefix.")] = "",
    prefix: Annotated[str, option(help="Same as the PREFIX argument.")] = "",
    start: Annotated[str | None, option("KEY", "Start of the key range (inclusive).")] = None,
    end: Annotated[str | None, option("KEY", "End of the key range (exclusive).")] = None,
    after: Annotated[str | None, option("KEY", "Continue after this key.")] = None,
    limit: Annotated[
        int, option(help="Maximum number of keys.", min=1, max=limits.KV_SCAN_MAX)
    ] = limits.KV_SCAN_DEFAULT,
    all_keys: Annotated[bool, option("--all", "List all matching keys, from a single revision.")] = False,
    keys_only: Annotated[bool, option("--keys-only", "Omit the values.")] = False,
    count: Annotated[bool, option("--count", "Print only the number of keys.")] = False,
    descending: Annotated[bool, option("--desc", "Sort in descending order.")] = False,
    revision: Annotated[int | None, option("N", "Read the keys as of revision N.", min=0)] = None,
    consistency: Consistency = "consistent",
) -> None:
    """List keys and their values, sorted by key."""
    document = JsonList("entries")
    rows: list[tuple[str, str, str]] = []
    total = 0
    page_size = None if count else limit
    page = await nodes.kv.kv_scan(
        os.fsencode(prefix_argument or prefix),
        start=None if start is None else os.fsencode(start),
        end=None if end is None else os.fsencode(end),
        after=None if after is None else os.fsencode(after),
        limit=page_size,
        revision=revision,
        keys_only=keys_only,
        count_only=count,
        descending=descending,
        consistency=consistency,
    )
    while True:
        total += page.count
        if nodes.as_json and not count:
            document.add(map(entry_json, page.entries))
        else:
            rows.extend(map(_row, page.entries))
        wants_all_pages = all_keys or count
        has_next_page = page.more and page.cursor
        if not (wants_all_pages and has_next_page):
            break
        if len(rows) >= limits.TABLE_BATCH_ROWS:  # Start printing before the scan is complete.
            print_table(None, _COLUMNS, rows)
            rows.clear()
        page = await nodes.kv.kv_scan(cursor=page.cursor, limit=page_size, consistency=consistency)
    if count:
        nodes.show({"count": total, "revision": page.revision}, total)
    elif nodes.as_json:
        document.end(more=page.more, revision=page.revision)
    else:
        print_table(None, _COLUMNS, rows)
        if page.more:
            print("There are more keys. Use --all to list them all, or page with --limit and --after.")


_COLUMNS: Final = ("key", "value", "revision")


def _row(entry: KvEntry) -> tuple[str, str, str]:
    return text_or_escaped(entry.key), truncate(text_or_escaped(entry.value)), str(entry.mod_revision)


File = Annotated[str, argument("FILE|-", "A JSON Lines file, or - for standard input or output.")]


@app.command()
async def txn(
    nodes: Nodes,
    file: Annotated[
        str, argument("FILE|-", "A JSON file with the transaction, or - for standard input.")
    ] = "-",
    idempotency_key: IdempotencyKey = None,
) -> None:
    """Run an atomic if/then/else transaction. Exits 6 if a comparison fails.

    If all comparisons hold, the `success` operations run. Otherwise the `failure` operations run.

    \b
    {"compare": [{"key": "a", "value": "1"}],
     "success": [{"op": "put", "key": "a", "value": "2"}],
     "failure": [{"op": "get", "key": "a"}]}

    Use key_base64 and value_base64 for binary data. To compare a number, write
    {"key": "a", "is": ">", "version": 3}. To test for existence, write {"key": "a", "exists": false}.
    """
    compare, success, failure = _read_txn(file)
    result = await nodes.kv.kv_txn(compare, success, failure, idempotency_key=idempotency_key)
    results: list[dict[str, Any]] = []
    lines = [f"{'succeeded' if result.succeeded else 'failed'} at revision {result.revision}"]
    for outcome in result.results:
        if outcome.op == "get":
            results.append({"op": "get", "entry": entry_json(outcome.entry) if outcome.entry else None})
            value = "(none)" if outcome.entry is None else truncate(text_or_escaped(outcome.entry.value))
            lines.append(f"  get: {value}")
        else:
            results.append({"op": outcome.op, "changed": outcome.changed})
            lines.append(f"  {outcome.op}: {outcome.changed} changed")
    document = {"succeeded": result.succeeded, "revision": result.revision, "results": results}
    nodes.show(document, "\n".join(map(printable, lines)))
    if not result.succeeded:
        raise SystemExit(Exit.COMPARE_FAILED)


_TXN_FIELDS: Final = ("compare", "success", "failure")


def _read_txn(file: str) -> list[list[dict[str, Any]]]:
    with _open_input(file) as source:
        data = source.read(limits.KV_JSON_BYTES + 1)
    if len(data) > limits.KV_JSON_BYTES:
        raise InputError(f"the transaction is longer than {limits.KV_JSON_BYTES} bytes")
    try:
        transaction = json.loads(data)
    except RecursionError:
        raise InputError("the transaction is nested too deeply") from None
    except UnicodeDecodeError:
        raise InputError("the transaction is not JSON: it is not UTF-8 text") from None
    except ValueError as error:
        raise InputError(f"the transaction is not JSON: {error}") from None
    if not isinstance(transaction, dict) or transaction.keys() - _TXN_FIELDS:
        raise InputError("a transaction must be an object with only compare, success and failure")
    return [list(_parse_txn_items(field, transaction.get(field, []))) for field in _TXN_FIELDS]


def _parse_txn_items(field: str, items: object) -> Iterator[dict[str, Any]]:
    if not isinstance(items, list):
        raise InputError(f"{field} is not a list")
    for item in items:
        if not isinstance(item, dict):
            raise InputError(f"an item of {field} is not an object")
        if any(isinstance(value, dict | list) for value in item.values()):
            raise InputError(f"an item of {field} contains a list or an object")
        parsed = {name: value for name, value in item.items() if not name.endswith("_base64")}
        parsed["key"] = json_to_bytes(item, "key")
        if "value" in item or "value_base64" in item:
            parsed["value"] = json_to_bytes(item, "value")
        yield parsed


@app.command()
def watch(
    nodes: Nodes,
    key_argument: Annotated[str | None, argument("KEY", "Watch only this key.")] = None,
    prefix: Annotated[str, option(help="Watch only keys with this prefix.")] = "",
    key: Annotated[str | None, option("KEY", "Same as the KEY argument.")] = None,
    start: Annotated[int | None, option("--from N", "Start at revision N instead of now.", min=0)] = None,
    count: Annotated[int | None, option(help="Exit after this many changes.", min=1)] = None,
) -> None:
    """Watch keys and print each change as it happens.

    Each change is one line, or one JSON document with --json. If --addr lists several nodes, the watch fails
    over between them.
    """
    from aspen.client import SyncClient

    name = key_argument if key is None else key
    key_bytes = None if name is None else os.fsencode(name)
    with SyncClient(nodes.addrs, token=nodes.token) as client:
        watch = client.kv_watch(os.fsencode(prefix), key=key_bytes, start=start)
        lines = (line for batch in watch for line in _change_lines(batch, nodes.as_json))
        for line in islice(lines, count):
            print(line, flush=True)


def _change_lines(batch: Changes, as_json: bool) -> Iterator[str]:
    for change in batch.changes:
        if as_json:
            document = {"type": change.type, "revision": batch.revision}
            document |= entry_json(change) if change.type == "put" else bytes_to_json("key", change.key)
            yield json_text(document)
        else:
            value = f"  {truncate(text_or_escaped(change.value))!r}" if change.type == "put" else ""
            yield f"{batch.revision}  {change.type:<6}  {text_or_escaped(change.key)!r}{value}"


@app.command("import")
def import_(nodes: Nodes, file: File) -> None:
    """Import keys from a JSON Lines file.

    Keys are written in atomic batches, so a failed import may be partly applied. It is safe to run it again.

    \b
    {"key": "a", "value": "1"}                     one key per line
    {"key": "b", "value": "2", "ttl": 60}          expires after 60 seconds
    {"key_base64": "AA==", "value_base64": "/w=="} binary data
    """

    async def action(client: KvCalls) -> int:
        key_count = 0
        size = None if file == "-" else os.stat(file).st_size
        with _open_input(file) as source, progress("imported", size) as advance:
            for pairs, ttl_ms, input_size in read_batches(source):
                await client.kv_batch(pairs.items(), ttl_ms=ttl_ms)
                key_count += len(pairs)
                advance(input_size, key_count)
        return key_count

    key_count = nodes.call_kv_async(action)
    nodes.show({"imported": key_count}, f"imported {key_count} keys")


@app.command()
def export(
    nodes: Nodes,
    file: File = "-",
    prefix: Annotated[str, option(help="Export only keys with this prefix.")] = "",
) -> None:
    """Export keys and values to a JSON Lines file.

    All keys are read at one revision. The export fails if that revision is compacted before it finishes. A
    key with a lease is exported with its remaining time in `ttl`, which `import` restores.
    """

    async def action(client: KvCalls) -> int:
        key_count = 0
        # The seconds left on each lease, by lease ID. They are fetched at the first key that has a lease.
        remaining_s: dict[int, int] = {}
        total = (await client.kv_scan(os.fsencode(prefix), count_only=True, limit=None)).count
        page = await client.kv_scan(os.fsencode(prefix), limit=limits.KV_SCAN_DEFAULT)
        with open_output(file) as out, progress("exported", total) as advance:
            while True:
                for entry in page.entries:
                    if entry.lease and not remaining_s:
                        async for lease in _leases(client):
                            remaining_s[lease.lease] = max(1, math.ceil(lease.remaining_ms / 1_000))
                    item: dict[str, Any] = bytes_to_json("key", entry.key)
                    item |= bytes_to_json("value", entry.value)
                    if entry.lease:
                        # A lease that is not listed has ended since the scan began. Give its key 1 second.
                        item["ttl"] = remaining_s.get(entry.lease, 1)
                    out.write(json.dumps(item, ensure_ascii=False).encode() + b"\n")
                key_count += len(page.entries)
                advance(len(page.entries), key_count)
                if page.cursor is None:
                    return key_count
                page = await client.kv_scan(cursor=page.cursor, limit=limits.KV_SCAN_DEFAULT)

    key_count = nodes.call_kv_async(action)
    if file != "-":
        nodes.show({"exported": key_count}, f"exported {key_count} keys")


def _open_input(file: str) -> AbstractContextManager[IO[bytes]]:
    return nullcontext(sys.stdin.buffer) if file == "-" else open(file, "rb")


lease_app = Group("Manage leases. When a lease expires or is revoked, its keys are deleted.")
app.add_group("lease", lease_app)

LeaseId = Annotated[int, argument("LEASE", "The lease ID.", min=1)]


@lease_app.command()
async def grant(
    nodes: Nodes,
    ttl: Annotated[float, argument("SECONDS", "The TTL of the lease.", min=1, max=_MAX_TTL_S)],
    idempotency_key: IdempotencyKey = None,
) -> None:
    """Create a lease and print its ID."""
    granted = await nodes.kv.lease_grant(round(ttl * 1_000), idempotency_key=idempotency_key)
    nodes.show({"lease": granted.lease, "ttl_ms": granted.ttl_ms}, granted.lease)


@lease_app.command("keep-alive")
async def keep_alive(
    nodes: Nodes,
    lease: LeaseId,
    forever: Annotated[bool, option("--forever", "Keep renewing until interrupted.")] = False,
) -> None:
    """Renew a lease, resetting its TTL."""
    renewed = await nodes.kv.lease_keep_alive(lease)
    while forever:
        interval_s = renewed.ttl_ms / (1_000 * _RENEWALS_PER_TTL)
        time.sleep(interval_s)  # noqa: ASYNC251  there is no event loop
        renewed = await nodes.kv.lease_keep_alive(lease)
    text = f"renewed for {renewed.ttl_ms / 1_000:g} s"
    nodes.show({"lease": renewed.lease, "ttl_ms": renewed.ttl_ms}, text)


@lease_app.command()
async def revoke(nodes: Nodes, lease: LeaseId) -> None:
    """Revoke a lease and delete its keys."""
    written = await nodes.kv.lease_revoke(lease)
    document = {"lease": lease, "deleted": written.changed, "revision": written.revision}
    nodes.show(document, f"revoked; {written.changed} keys deleted")


@lease_app.command()
async def show(nodes: Nodes, lease: LeaseId, consistency: Consistency = "consistent") -> None:
    """Show a lease and the first keys attached to it."""
    info = await nodes.kv.lease_get(lease, consistency)
    times = f"TTL {info.ttl_ms / 1_000:g} s, about {info.remaining_ms / 1_000:.1f} s left"
    lines = [f"lease {info.lease}: {times}, {info.keys} keys", *map(text_or_escaped, info.attached)]
    attached = [bytes_to_json("key", key) for key in info.attached]
    nodes.show({**_lease_json(info), "attached": attached}, "\n  ".join(map(printable, lines)))


@lease_app.command("list")
async def list_(nodes: Nodes, consistency: Consistency = "consistent") -> None:
    """List all leases."""
    if nodes.as_json:
        document = JsonList("leases")
        async for lease in _leases(nodes.kv, consistency):
            document.add([_lease_json(lease)])
        document.end()
    else:
        rows = [_lease_row(lease) async for lease in _leases(nodes.kv, consistency)]
        print_table(None, ("lease", "ttl s", "left s", "keys"), rows)


async def _leases(client: KvCalls, consistency: str = "consistent") -> AsyncIterator[LeaseInfo]:
    last_id = 0
    while True:
        page = await client.leases(after=last_id, consistency=consistency)
        for lease in page.leases:
            yield lease
        if not page.more:
            return
        last_id = page.leases[-1].lease


def _lease_row(lease: LeaseInfo) -> tuple[str, str, str, str]:
    ttl = f"{lease.ttl_ms / 1_000:g}"
    left = f"{lease.remaining_ms / 1_000:.1f}"
    return str(lease.lease), ttl, left, str(lease.keys)


def _lease_json(lease: LeaseInfo) -> dict[str, int]:
    return {name: getattr(lease, name) for name in ("lease", "ttl_ms", "remaining_ms", "keys")}
