"""`aspen kv`: commands for the replicated key-value store. Keys and values are byte strings."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import IO, TYPE_CHECKING, Annotated, Any, Final

from aspen.base import limits
from aspen.base.decoding import decode_text
from aspen.cli.command import Group, argument, option
from aspen.cli.common import (
    ClusterNodes,
    Consistency,
    FailoverKvNodes,
    JsonList,
    KvNodes,
    Nodes,
    Output,
    WritingKvNodes,
    open_output,
    print_json,
    progress,
    warn,
)
from aspen.cli.durations import duration
from aspen.cli.failures import Exit
from aspen.cli.kv.arguments import (
    DeleteCommand,
    GetCommand,
    LockCommand,
    PutCommand,
    ScanCommand,
    WatchCommand,
    WatchCount,
    WatchDebounce,
    WatchedCommand,
    WatchTimeout,
)
from aspen.cli.kv.formats import bytes_to_json, entry_json, json_to_bytes
from aspen.cli.kv.preview import show_preview
from aspen.cli.table import pluralize, print_table, printable, text_or_escaped, truncate_on_terminal
from aspen.errors import InputError

if TYPE_CHECKING:
    from aspen.client.calls import KvCalls
    from aspen.operations.kv_types import KvEntry, LeaseInfo

# This is the default TTL of the lease of `aspen kv lock`.
_LOCK_TTL_MS: Final = 15_000

_MAX_TTL_S: Final = 365 * 86_400
_RENEWALS_PER_TTL: Final = 3
_OUTPUT_FORMATS: Final = frozenset(
    {"json", "yaml", "table", "simple", "fields", "protobuf", "text", "raw", "wide"}
)
"""In other tools, -o takes one of these formats instead of a file."""


def input_bytes(text: str) -> bytes:
    """Return the argument as bytes. `-` reads standard input."""
    if text == "-":
        return sys.stdin.buffer.read(limits.KV_VALUE_BYTES + 1)
    if text.startswith("@") and os.path.isfile(text[1:]):  # Consul reads the file in this case.
        raise InputError(
            "a value that starts with @ isn't read from the file of that name. To store the file, or this "
            "text, pass it on standard input: `aspen kv put KEY - < FILE`."
        )
    return os.fsencode(text)


app = Group("Read and write the replicated key-value store.")

Key = Annotated[str, argument("KEY", "The key, up to 500 bytes.")]
Value = Annotated[str, argument("VALUE|-", "The value, up to 1 MiB, or - for standard input.")]
IfRevision = Annotated[
    int | None,
    option(
        "--if-revision N",
        "Require that the key was last modified at revision N, or is absent if N is 0.",
        min=0,
    ),
]


@app.command(cls=GetCommand)
def get(
    nodes: KvNodes,
    key: Key,
    output: Annotated[
        str | None,
        option("--output -o FILE", "Write the raw value to FILE, or to standard output if FILE is -."),
    ] = None,
    revision: Annotated[
        int | None, option("--revision --rev N", "Read the value as of revision N.", min=0)
    ] = None,
    _value_only: Annotated[bool, option("--print-value-only", hidden=True)] = False,  # etcdctl needs this.
    consistency: Consistency = "consistent",
) -> None:
    """Print the value of KEY. Exits 3 if the key does not exist.

    A newline is added unless the value ends with one. For the exact bytes, use `-o -`.
    """
    if output in _OUTPUT_FORMATS:
        raise InputError(
            "-o names a file, not a format. For JSON, use --json. For the raw value, use `-o -`, "
            f"or `-o ./{output}` for a file."
        )
    entry = nodes.call(lambda client: client.kv_get(os.fsencode(key), consistency, revision=revision))
    if output is not None:
        with open_output(output) as out:
            out.write(entry.value)
    elif nodes.as_json:
        print_json(entry_json(entry))
    else:
        sys.stdout.buffer.write(entry.value.removesuffix(b"\n") + b"\n")
        sys.stdout.buffer.flush()


@app.command(cls=PutCommand)
def put(
    nodes: WritingKvNodes,
    key: Key,
    value: Value,
    lease: Annotated[
        int, option("ID", "Attach the key to this lease, so that they expire together.", min=0)
    ] = 0,
    ttl: Annotated[
        float,
        option(
            "DURATION",
            "Delete the key after this time, unless it is set again. 0 means no expiry.",
            parser=duration(maximum=_MAX_TTL_S),
        ),
    ] = 0,
    if_revision: IfRevision = None,
) -> None:
    """Set KEY to VALUE. Returns once a quorum has written it to disk."""
    data = input_bytes(value)
    ttl_ms = round(ttl * 1_000)
    written = nodes.call(
        lambda client: client.kv_put(
            os.fsencode(key), data, lease=lease, ttl_ms=ttl_ms, if_mod_revision=if_revision
        )
    )
    _show_write(nodes, key, f"stored at revision {written.revision}", revision=written.revision)


@app.command()
def cas(
    nodes: WritingKvNodes,
    key: Key,
    expected: Annotated[str, argument("EXPECTED", "The value that the key must currently have.")],
    value: Value,
) -> None:
    """Compare and swap: set KEY to VALUE if its current value is EXPECTED. Exits 6 otherwise.

    For a key that must not exist yet, use `put --if-revision 0`.
    """
    data = input_bytes(value)
    written = nodes.call(lambda client: client.kv_put(os.fsencode(key), data, if_value=os.fsencode(expected)))
    _show_write(nodes, key, f"swapped at revision {written.revision}", revision=written.revision)


@app.command()
def incr(
    nodes: WritingKvNodes,
    key: Key,
    delta: Annotated[int, argument("DELTA", "Amount to add. Put -- before a negative number: -- -1.")] = 1,
) -> None:
    """Increment the integer stored at KEY and print the result. A missing key counts as 0."""
    result = nodes.call(lambda client: client.kv_increment(os.fsencode(key), delta))
    _show_write(nodes, key, str(result.value), value=result.value, revision=result.revision)


@app.command(cls=DeleteCommand)
def delete(
    nodes: WritingKvNodes,
    key: Annotated[str, argument("KEY", "The key, or with --prefix the key prefix.")],
    prefix: Annotated[bool, option("--prefix", "Delete all keys that start with KEY.")] = False,
    if_revision: IfRevision = None,
    all_keys: Annotated[bool, option("--all", "Allow an empty prefix, which deletes all keys.")] = False,
    dry_run: Annotated[
        bool, option("--dry-run", "With --prefix, list the keys without deleting them.")
    ] = False,
) -> None:
    """Delete KEY. Exits 3 if the key does not exist."""
    key_bytes = os.fsencode(key)
    if prefix and not key_bytes and not all_keys:
        raise InputError("an empty prefix matches every key: add --all to delete all keys")
    if prefix and nodes.idempotency_key is not None:
        raise InputError("--idempotency-key can't be used with --prefix, which may take several writes")
    if prefix and if_revision is not None:
        raise InputError("--if-revision can't be used with --prefix, because each key has its own revision")
    if dry_run and not prefix:
        raise InputError("--dry-run needs --prefix. To see a single key, use `aspen kv get KEY`")
    if dry_run:
        show_preview(nodes, nodes.call(lambda client: client.kv_preview_folder(key_bytes)), "delete")
        return
    if prefix:
        nodes.accepts_key = False
        written = nodes.call(lambda client: client.kv_delete_prefix(key_bytes))
    else:
        written = nodes.call(lambda client: client.kv_delete(key_bytes, if_mod_revision=if_revision))
    summary = f"deleted {written.changed} keys by revision" if prefix else "deleted at revision"
    _show_write(
        nodes, key, f"{summary} {written.revision}", revision=written.revision, deleted=written.changed
    )


@app.command(example="aspen kv copy app/staging/ app/production/ --dry-run")
def copy(
    nodes: FailoverKvNodes,
    prefix: Annotated[str, argument("PREFIX", "Copy all keys that start with this prefix.")],
    to: Annotated[str, argument("NEW_PREFIX", "The prefix that replaces it in the copies.")],
    overwrite: Annotated[
        bool, option("--overwrite", "Replace existing keys instead of skipping them.")
    ] = False,
    dry_run: Annotated[bool, option("--dry-run", "List the keys without copying them.")] = False,
) -> None:
    """Copy a folder of keys.

    All keys are read at one revision, and written in atomic batches. If a copy fails, it is safe to run it
    again. The copy of a key with a lease gets the same lease.
    """
    source = os.fsencode(prefix)
    destination = os.fsencode(to)
    if source.endswith(b"/") != destination.endswith(b"/") and source and destination:
        warn(f"only one prefix ends with /, so a key such as {prefix + 'name'!r} becomes {to + 'name'!r}.")
    # The preview checks all of the new keys.
    preview = nodes.call(lambda client: client.kv_preview_folder(source, destination))
    if dry_run:
        show_preview(nodes, preview, "copy", conflict="overwrite" if overwrite else "skip")
        return
    copied = nodes.call(
        lambda client: client.kv_copy_folder(
            source, destination, overwrite=overwrite, revision=preview.revision
        )
    )
    text = f"copied {pluralize(copied.changed, 'key')}"
    if copied.skipped:
        reason = "copy already exists (see --overwrite)"
        if overwrite:
            reason = "lease has ended, or whose copy was written in the meantime"
        text += f", skipped {copied.skipped} whose {reason}"
    nodes.show({"copied": copied.changed, "skipped": copied.skipped, "revision": copied.revision}, text)


def _show_write(output: Output, key: str, text: str, **metadata: int) -> None:
    output.show({**bytes_to_json("key", os.fsencode(key)), **metadata}, text)


@app.command(cls=ScanCommand)
def scan(
    nodes: KvNodes,
    prefix_argument: Annotated[str, argument("PREFIX", "List only keys with this prefix.")] = "",
    prefix: Annotated[str, option(help="Same as the PREFIX argument.")] = "",
    start: Annotated[str | None, option("KEY", "Start of the key range (inclusive).")] = None,
    end: Annotated[str | None, option("KEY", "End of the key range (exclusive).")] = None,
    after: Annotated[str | None, option("KEY", "Continue after this key.")] = None,
    limit: Annotated[
        int | None, option(help="Maximum number of keys. [all]", min=1, max=limits.KV_SCAN_MAX)
    ] = None,
    all_keys: Annotated[bool, option("--all", "List all matching keys, in pages of --limit.")] = False,
    keys_only: Annotated[bool, option("--keys-only", "Omit the values.")] = False,
    count: Annotated[bool, option("--count", "Print only the number of keys.")] = False,
    descending: Annotated[bool, option("--desc", "Sort in descending order.")] = False,
    revision: Annotated[
        int | None, option("--revision --rev N", "Read the keys as of revision N.", min=0)
    ] = None,
    consistency: Consistency = "consistent",
) -> None:
    """List keys and their values as of one revision, sorted by key.

    In a pipe, each key is one line with tabs between the columns, and --keys-only prints nothing but keys.
    """

    async def action(client: KvCalls) -> None:
        document = JsonList("entries")
        table = _KeyTable(keys_only=keys_only)
        total = 0
        page_size = None if count else limit
        page = await client.kv_scan(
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
                table.add(page.entries)
            wants_all_pages = limit is None or all_keys or count
            has_next_page = page.more and page.cursor
            if not (wants_all_pages and has_next_page):
                break
            page = await client.kv_scan(cursor=page.cursor, limit=page_size, consistency=consistency)
        if count:
            nodes.show({"count": total, "revision": page.revision}, total)
        elif nodes.as_json:
            document.end(more=page.more, revision=page.revision)
        else:
            table.flush()
            if page.more:
                sys.stdout.flush()
                nodes.note("There are more keys. Omit --limit, or continue with --after.")

    nodes.call(action)


_COLUMNS: Final = ("key", "value", "revision")


class _KeyTable:
    """Prints the entries of a scan in batches, so that output starts before the scan is complete."""

    def __init__(self, *, keys_only: bool) -> None:
        self._keys_only = keys_only
        self._entries: list[KvEntry] = []
        self._has_printed = False

    def add(self, entries: Sequence[KvEntry]) -> None:
        self._entries += entries
        buffered_bytes = sum(len(entry.value) for entry in self._entries)
        if len(self._entries) >= limits.TABLE_BATCH_ROWS or buffered_bytes >= limits.KV_SCAN_BYTES:
            self.flush()

    def flush(self) -> None:
        if self._keys_only:
            sys.stdout.writelines(f"{printable(text_or_escaped(entry.key))}\n" for entry in self._entries)
        elif self._entries or not self._has_printed:
            print_table(None, _COLUMNS, [*map(self._row, self._entries)], header=not self._has_printed)
        self._entries.clear()
        self._has_printed = True

    def _row(self, entry: KvEntry) -> tuple[str, str, str]:
        value = truncate_on_terminal(text_or_escaped(entry.value))
        return text_or_escaped(entry.key), value, str(entry.mod_revision)


File = Annotated[str, argument("FILE|-", "A JSON Lines file, or - for standard input or output.")]


@app.command()
def txn(
    nodes: WritingKvNodes,
    file: Annotated[
        str, argument("FILE|-", "A JSON file with the transaction, or - for standard input.")
    ] = "-",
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
    result = nodes.call(lambda client: client.kv_txn(compare, success, failure))
    results: list[dict[str, Any]] = []
    lines = [f"{'succeeded' if result.succeeded else 'failed'} at revision {result.revision}"]
    for outcome in result.results:
        if outcome.op == "get":
            results.append({"op": "get", "entry": entry_json(outcome.entry) if outcome.entry else None})
            value = "(none)" if outcome.entry is None else text_or_escaped(outcome.entry.value)
            lines.append(f"  get: {truncate_on_terminal(value)}")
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
        transaction = json.loads(decode_text(data))
    except RecursionError:
        raise InputError("the transaction is nested too deeply") from None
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


@app.command(cls=WatchCommand, example="aspen kv watch app/config --initial -- ./reload.sh")
def watch(
    nodes: ClusterNodes,
    key_argument: Annotated[str | None, argument("KEY", "Watch only this key.")] = None,
    command: WatchedCommand = None,
    prefix: Annotated[
        list[str] | None,
        option("PREFIX", "Watch the keys with this prefix. Repeatable. Without a value, KEY is the prefix."),
    ] = None,
    service: Annotated[
        list[str] | None,
        option("SERVICE", "Watch this service, starting with its current instances. Repeatable."),
    ] = None,
    key_is_prefix: Annotated[bool, option("--key-is-prefix", hidden=True)] = False,
    key: Annotated[str | None, option("KEY", "Same as the KEY argument.")] = None,
    start: Annotated[
        int | None, option("--from --rev N", "Start at revision N instead of now.", min=0)
    ] = None,
    initial: Annotated[
        bool, option("--initial", "Start with the current value of each key, as if it had just been set.")
    ] = False,
    count: WatchCount = None,
    timeout: WatchTimeout = None,
    debounce: WatchDebounce = None,
    keep_going: Annotated[
        bool, option("--keep-going", "If COMMAND fails, continue with the next change instead of exiting.")
    ] = False,
) -> None:
    """Watch keys and services, and print each change or run COMMAND for it.

    Each change is one line, or one JSON document with --json. If --addr leads to several nodes, the watch
    fails over between them.

    COMMAND runs once for each change, in order, and without a shell. It gets the value on standard input,
    and the variables ASPEN_WATCH_KEY, ASPEN_WATCH_EVENT (put, delete or service) and ASPEN_WATCH_REVISION. If
    it fails, a watch of one key or prefix ends with its exit code. A watch of a service or of several
    prefixes runs it again, until it succeeds or the next change arrives.
    """
    from aspen.cli.kv.watch import run_watch
    from aspen.cli.kv.watch_events import Watch

    if initial and start is not None:
        raise InputError("--initial starts at the current revision, so it can't be used with --from")
    if service and start is not None:
        raise InputError("--service starts with the current instances, so it can't be used with --from")
    if key is not None and key_argument is not None:
        raise InputError("a watch takes one KEY. For more, repeat --prefix PREFIX.")
    name = key_argument if key is None else key
    prefixes = prefix or []
    if key_is_prefix:
        if name is None or prefixes:
            raise InputError("--prefix needs one prefix: aspen kv watch --prefix PREFIX")
        prefixes = [name]
        name = None
    elif name is not None and any(prefixes):
        raise InputError("a watch takes either KEY or --prefix PREFIX")
    elif name is None and not prefixes and not service:
        prefixes = [""]
    key_bytes = None if name is None else os.fsencode(name)
    changes = Watch(nodes, [*map(os.fsencode, prefixes)], key_bytes, service or (), start, initial, count)
    run_watch(changes, command, timeout_s=timeout, debounce_s=debounce, keep_going=keep_going)


@app.command(cls=LockCommand, example="aspen kv lock backup --timeout 5m -- ./backup.sh")
def lock(
    nodes: ClusterNodes,
    name: Annotated[str, argument("NAME", "The name of the lock. Its keys are stored under NAME/.")],
    command: Annotated[
        list[str] | None, argument("-- COMMAND", "Run this while holding the lock, without a shell.")
    ] = None,
    limit: Annotated[
        int,
        option(
            "--limit -n N",
            "Admit up to N holders at once, as a semaphore. All contenders must give the same N.",
            min=1,
            max=limits.SEMAPHORE_HOLDERS,
        ),
    ] = 1,
    ttl: Annotated[
        float,
        option(
            "DURATION",
            "The TTL of the lock's lease. If the holder dies, the lock is released after this time.",
            parser=duration(minimum=1, maximum=_MAX_TTL_S),
        ),
    ] = _LOCK_TTL_MS / 1_000,
    timeout: Annotated[
        float | None,
        option(
            "DURATION",
            "Exit 6 if the lock can't be acquired within this time. [wait forever]",
            parser=duration(maximum=_MAX_TTL_S),
        ),
    ] = None,
    no_wait: Annotated[bool, option("--no-wait", "Exit 6 if the lock is held, like --timeout 0.")] = False,
) -> None:
    """Run COMMAND while holding a distributed lock, and exit with its exit code.

    COMMAND gets the fencing token in ASPEN_LOCK_TOKEN, and signals are passed on to it. If the lock is lost
    or its lease can't be renewed, the command and all its descendants get SIGTERM and then SIGKILL, and the
    exit code is 5. A waiter that loses its lease queues again.

    Without COMMAND, this prints the fencing token and holds the lock until it is interrupted.
    """
    from aspen.cli.kv.lock import LockHolder
    from aspen.client.queue_keys import max_name_bytes

    if no_wait and timeout:
        raise InputError("--no-wait can't be used with --timeout")
    if not 0 < len(os.fsencode(name)) <= max_name_bytes(limit):
        raise InputError(f"the name of a lock must be 1 to {max_name_bytes(limit)} bytes long")
    raise SystemExit(LockHolder(nodes, name, limit, ttl, 0 if no_wait else timeout).run(command or ()))


@app.command("import")
def import_(nodes: WritingKvNodes, file: File) -> None:
    """Import keys from a JSON Lines file, or from an export of Consul or etcd.

    Nothing is written if the input is invalid or has no keys. Keys are written in atomic batches, so an
    import that is interrupted or refused may be partly applied. It is safe to run it again.

    \b
    {"key": "a", "value": "1"}                     one key per line
    {"key": "b", "value": "2", "ttl": 60}          expires after 60 seconds
    {"key_base64": "AA==", "value_base64": "/w=="} binary data
    """
    from aspen.cli.kv.imports import read_import

    if file.startswith("@") and not os.path.exists(file):
        raise InputError(f"no such file: {file!r}. Name the file without @: `aspen kv import FILE`.")

    async def action(client: KvCalls) -> None:
        written = 0
        with progress("imported", key_count) as advance:
            for pairs, ttl_ms in batches:
                await client.kv_batch(pairs.items(), ttl_ms=ttl_ms)
                written += len(pairs)
                advance(len(pairs), written)

    with _open_input(file) as source, read_import(source) as (key_count, batches):
        nodes.call_async(action)
    nodes.show({"imported": key_count}, f"imported {key_count} keys")


@app.command()
def export(
    nodes: KvNodes,
    file: File = "-",
    prefix: Annotated[str, option(help="Export only keys with this prefix.")] = "",
    dry_run: Annotated[bool, option("--dry-run", "List the keys without exporting them.")] = False,
) -> None:
    """Export keys and values to a JSON Lines file.

    All keys are read at one revision. The export fails if that revision is compacted before it finishes. A
    key with a lease is exported with its remaining time in `ttl`, which `import` restores.
    """
    # The argument of `consul kv export` is a prefix.
    advice = "To export a prefix, use `aspen kv export --prefix PREFIX`."
    if file.endswith("/"):
        raise InputError(f"{file!r} is not the name of a file. {advice}")
    if dry_run:
        preview = nodes.with_policy(Nodes).call(lambda client: client.kv_preview_folder(os.fsencode(prefix)))
        show_preview(nodes, preview, "export")
        return

    async def action(client: KvCalls) -> int:
        folder = os.fsencode(file + "/")
        may_be_folder = file != "-" and not prefix and len(folder) <= limits.KV_KEY_BYTES
        if may_be_folder and (await client.kv_scan(folder, limit=1, keys_only=True)).entries:
            raise InputError(
                f"{file!r} is a folder of keys. {advice} To export all keys, give the file another name."
            )
        key_count = 0
        total = (await client.kv_scan(os.fsencode(prefix), count_only=True, limit=None)).count
        with open_output(file) as out, progress("exported", total) as advance:
            async for line in client.kv_export_folder(os.fsencode(prefix)):
                out.write(line)
                key_count += 1
                if key_count % limits.KV_SCAN_DEFAULT == 0:
                    advance(limits.KV_SCAN_DEFAULT, key_count)
            advance(key_count % limits.KV_SCAN_DEFAULT, key_count)
        return key_count

    key_count = nodes.call_async(action)
    if file != "-":
        nodes.show({"exported": key_count}, f"exported {key_count} keys")


def _open_input(file: str) -> AbstractContextManager[IO[bytes]]:
    return nullcontext(sys.stdin.buffer) if file == "-" else open(file, "rb")


lease_app = Group(
    "Manage leases. When a lease expires or is revoked, its keys are deleted.",
)
app.add_group("lease", lease_app)

LeaseId = Annotated[int, argument("LEASE", "The lease ID.", min=1)]


@lease_app.command()
def grant(
    nodes: WritingKvNodes,
    ttl: Annotated[
        float, argument("DURATION", "The TTL of the lease.", parser=duration(minimum=1, maximum=_MAX_TTL_S))
    ],
) -> None:
    """Create a lease and print its ID."""
    granted = nodes.call(lambda client: client.lease_grant(round(ttl * 1_000)))
    nodes.show({"lease": granted.lease, "ttl_ms": granted.ttl_ms}, granted.lease)


@lease_app.command("keep-alive")
def keep_alive(
    nodes: KvNodes,
    lease: LeaseId,
    forever: Annotated[bool, option("--forever", "Keep renewing until interrupted.")] = False,
    once: Annotated[bool, option("--once", "Renew the lease once and exit. This is the default.")] = False,
) -> None:
    """Renew a lease, resetting its TTL."""
    if once and forever:
        raise InputError("--once can't be used with --forever")
    if forever:
        nodes.call_async(lambda client: _renew_forever(client, lease))
        return
    renewed = nodes.call(lambda client: client.lease_keep_alive(lease))
    if not once and sys.stderr.isatty():  # By default, etcdctl keeps renewing.
        nodes.note(
            "The lease is renewed only once. Add --forever to keep it alive, or --once to omit this note."
        )
    text = f"renewed for {renewed.ttl_ms / 1_000:g} s"
    nodes.show({"lease": renewed.lease, "ttl_ms": renewed.ttl_ms}, text)


async def _renew_forever(client: KvCalls, lease: int) -> None:
    import asyncio

    renewed = await client.lease_keep_alive(lease)
    while True:
        interval_ms = renewed.ttl_ms // _RENEWALS_PER_TTL
        await asyncio.sleep(interval_ms / 1_000)
        # With a longer timeout, the lease would expire before the client tries another node.
        timeout_ms = min(renewed.ttl_ms - interval_ms, limits.CLIENT_REQUEST_MS)
        renewed = await client.lease_keep_alive(lease, timeout_ms=timeout_ms)


@lease_app.command()
def revoke(nodes: WritingKvNodes, lease: LeaseId) -> None:
    """Revoke a lease and delete its keys."""
    written = nodes.call(lambda client: client.lease_revoke(lease))
    document = {"lease": lease, "deleted": written.changed, "revision": written.revision}
    nodes.show(document, f"revoked; {written.changed} keys deleted")


@lease_app.command()
def show(nodes: KvNodes, lease: LeaseId, consistency: Consistency = "consistent") -> None:
    """Show a lease and the first keys attached to it."""
    info = nodes.call(lambda client: client.lease_get(lease, consistency))
    times = f"TTL {info.ttl_ms / 1_000:g} s, about {info.remaining_ms / 1_000:.1f} s left"
    lines = [f"lease {info.lease}: {times}, {info.keys} keys", *map(text_or_escaped, info.attached)]
    attached = [bytes_to_json("key", key) for key in info.attached]
    nodes.show({**_lease_json(info), "attached": attached}, "\n  ".join(map(printable, lines)))


@lease_app.command("list")
def list_(nodes: KvNodes, consistency: Consistency = "consistent") -> None:
    """List all leases."""

    async def action(client: KvCalls) -> None:
        if nodes.as_json:
            document = JsonList("leases")
            async for lease in _leases(client, consistency):
                document.add([_lease_json(lease)])
            document.end()
        else:
            rows = [_lease_row(lease) async for lease in _leases(client, consistency)]
            print_table(None, ("lease", "ttl s", "left s", "keys"), rows)

    nodes.call(action)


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
