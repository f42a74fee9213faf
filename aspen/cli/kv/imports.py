"""Reads the input of `aspen kv import`, and recognizes its format by how it starts.

- Aspen's own export is JSON Lines, with one key per line: `{"key": "a", "value": "1"}`. Binary data goes in
  `key_base64` and `value_base64`. The optional `ttl` is the number of seconds until the key expires.
- Consul's is one array, from `consul kv export` or `GET /v1/kv/?recurse`. Its values are base64.
- etcd's is one object, from `etcdctl get -w json`. Its keys and values are base64.

A key with an etcd lease or a Consul session exists only while its owner is alive, and the export doesn't say
for how long. A permanent copy would be a lock that nobody releases, or the address of a server that is gone.
Such keys are skipped, and named.
"""

from __future__ import annotations

import json
import pickle
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import chain
from tempfile import SpooledTemporaryFile
from typing import IO, Any, Final, NamedTuple

from aspen.base import limits
from aspen.base.decoding import TextDecoder
from aspen.cli.common import warn
from aspen.cli.kv.formats import decode_base64, encode_text, json_to_bytes
from aspen.cli.table import pluralize, text_or_escaped, truncate
from aspen.errors import InputError

# `aspen kv import` checks all keys before it writes any. Beyond this size, they wait in a temporary file.
_KV_IMPORT_MEMORY_BYTES: Final = 64 * 1_048_576
# This is the maximum size of an export of Consul or etcd, which `aspen kv import` parses in memory.
_KV_IMPORT_DOCUMENT_BYTES: Final = 512 * 1_048_576

_FOREIGN_START: Final = re.compile(r'\s*(\[|\{\s*"(header|kvs|more|count)")')
_FIELDS: Final = frozenset({"key", "key_base64", "value", "value_base64", "ttl"})
_IGNORED_FIELDS: Final = frozenset(
    {"create_revision", "mod_revision", "version", "lease", "type", "revision"}
)
"""The --json output of `get`, `scan` and `watch` has these extra fields. They are ignored, so that such
output can be imported."""
_CONSUL_FIELDS: Final = frozenset(
    {"key", "value", "flags", "session", "namespace", "partition", "createindex", "modifyindex", "lockindex"}
)

_SHOWN_KEY_CHARS: Final = 60
_SHOWN_KEYS: Final = 20
_FORMAT_HINT: Final = (
    'expected one key per line, as in {"key": "a", "value": "1"}, or the unchanged output of '
    "`consul kv export` or `etcdctl get --prefix '' -w json`"
)


class _Entry(NamedTuple):
    key: bytes
    value: bytes
    ttl_ms: int = 0
    has_owner: bool = False
    has_flags: bool = False


class Batch(NamedTuple):
    """Keys that fit into one write and share a TTL."""

    pairs: dict[bytes, bytes]
    ttl_ms: int


@contextmanager
def read_import(source: IO[bytes]) -> Iterator[tuple[int, Iterator[Batch]]]:
    """Check the whole input, and then provide the number of its keys and their batches.

    Raises `InputError` for an invalid entry, and for input without keys, which is what a failed command
    leaves in a pipe. A pipe can be read only once, so the batches of a large input wait in a temporary file.
    """
    with SpooledTemporaryFile(_KV_IMPORT_MEMORY_BYTES) as spool:
        sizes = []
        for batch in _batches(_read_entries(source)):
            pickle.dump(batch, spool)
            sizes.append(len(batch.pairs))
        if not sizes:
            raise InputError("the input has no keys to import: the export has failed, or found none")
        spool.seek(0)
        yield sum(sizes), (pickle.load(spool) for _ in sizes)  # noqa: S301  written above


def _batches(entries: Iterable[_Entry]) -> Iterator[Batch]:
    batch = Batch({}, 0)
    batch_bytes = 0
    for entry in entries:
        size = len(entry.key) + len(entry.value)
        is_full = len(batch.pairs) == limits.KV_BATCH_KEYS or batch_bytes + size > limits.KV_IMPORT_BYTES
        if is_full or entry.ttl_ms != batch.ttl_ms:
            if batch.pairs:
                yield batch
            batch = Batch({}, entry.ttl_ms)
            batch_bytes = 0
        batch.pairs[entry.key] = entry.value
        batch_bytes += size
    if batch.pairs:
        yield batch


def _read_entries(source: IO[bytes]) -> Iterable[_Entry]:
    chunks = _read_text(source)
    start = next(chunks) + next(chunks, "")  # The decoder holds back an input that is as short as `[]`.
    read = _read_foreign_export if _FOREIGN_START.match(start) else _read_json_lines
    return read(chain([start], chunks))


def _read_text(source: IO[bytes]) -> Iterator[str]:
    decoder = TextDecoder()
    yield from map(decoder.decode, iter(partial(source.read, limits.KV_IMPORT_BYTES), b""))
    yield decoder.decode(b"", final=True)


def _parse_json(text: str, first_line: int) -> Any:
    try:
        return json.loads(text)
    except json.JSONDecodeError as error:
        line = first_line + error.lineno - 1
        reason = f"{error.msg.removesuffix(' at')} at column {error.colno}"
        raise InputError(f"line {line}: not JSON: {reason}; {_FORMAT_HINT}") from None
    except RecursionError:
        raise InputError(f"line {first_line}: nested too deeply") from None
    except ValueError as error:
        raise InputError(f"line {first_line}: {error}") from None


def _check_entry(parse: Callable[[dict[str, Any]], _Entry], item: Any, place: str) -> _Entry:
    """Parse an item of any format. Raises `InputError`, which names its `place`."""
    try:
        if not isinstance(item, dict):
            raise InputError(f"not an object; {_FORMAT_HINT}")
        entry = parse(item)
        if not entry.has_owner:
            _check_sizes(entry.key, entry.value)
    except InputError as error:
        raise InputError(f"{place}: {error}") from None
    return entry


def _check_sizes(key: bytes, value: bytes) -> None:
    """The node checks them too, but it refuses a whole batch, and doesn't know the place."""
    if not key:
        raise InputError("the key is empty")
    for what, data, limit in (("key", key, limits.KV_KEY_BYTES), ("value of", value, limits.KV_VALUE_BYTES)):
        if len(data) > limit:
            raise InputError(f"the {what} {_shown(key)} is {len(data)} bytes; at most {limit} are allowed")


def _check_fields(item: dict[str, Any], allowed: frozenset[str]) -> None:
    if unknown := sorted(item.keys() - allowed):
        raise InputError(f"unknown field {truncate(unknown[0])!r}; {_FORMAT_HINT}")


def _shown(key: bytes) -> str:
    return repr(truncate(text_or_escaped(key), _SHOWN_KEY_CHARS))


# --- Aspen's format -------------------------------------------------------------------------------


def _read_json_lines(chunks: Iterable[str]) -> Iterator[_Entry]:
    for number, line in enumerate(_split_lines(chunks), 1):
        if len(line) > limits.KV_JSON_BYTES:
            raise InputError(f"line {number}: longer than {limits.KV_JSON_BYTES} bytes")
        if line.strip():
            yield _check_entry(_aspen_entry, _parse_json(line, number), f"line {number}")


def _split_lines(chunks: Iterable[str]) -> Iterator[str]:
    """Yield the lines of a text. This stops at an overlong line, of which it yields only the start."""
    unfinished = ""
    for chunk in chunks:
        *lines, unfinished = (unfinished + chunk).split("\n")
        yield from lines
        if len(unfinished) > limits.KV_JSON_BYTES:
            break
    yield unfinished


def _aspen_entry(item: dict[str, Any]) -> _Entry:
    # An unknown field may indicate a single entry of Consul or etcd, whose base64 `value` would be imported
    # undecoded. The extra fields of Aspen's own output are allowed only together with `key_base64`, which
    # that output always has.
    _check_fields(item, (_FIELDS | _IGNORED_FIELDS) if "key_base64" in item else _FIELDS)
    if item.get("lease"):
        raise InputError("leases can't be imported: replace lease with ttl, in seconds")
    return _Entry(json_to_bytes(item, "key"), json_to_bytes(item, "value"), _ttl_ms(item.get("ttl", 0)))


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


# --- Consul's and etcd's formats ------------------------------------------------------------------


def _read_foreign_export(chunks: Iterable[str]) -> list[_Entry]:
    text = ""
    for chunk in chunks:
        text += chunk
        if len(text) > _KV_IMPORT_DOCUMENT_BYTES:
            raise InputError(
                f"the export exceeds {_KV_IMPORT_DOCUMENT_BYTES} bytes: export one prefix at a time"
            )
    document = _parse_json(text, first_line=1)
    is_consul = isinstance(document, list)
    items, parse = (document, _consul_entry) if is_consul else (_etcd_items(document), _etcd_entry)
    entries = [_check_entry(parse, item, f"entry {number}") for number, item in enumerate(items, 1)]
    _check_unique(entries)
    if not is_consul and len(entries) > 1 and not any(entry.value for entry in entries):
        raise InputError("the export has no values: repeat it without --keys-only")

    kept = [entry for entry in entries if not entry.has_owner]
    if owned := [entry.key for entry in entries if entry.has_owner]:
        owner = "a Consul session" if is_consul else "an etcd lease"
        warn(f"skipping {pluralize(len(owned), 'key')} that {owner} owns: {_listed(owned)}")
    if flagged := [entry.key for entry in kept if entry.has_flags]:
        warn(f"Aspen has no flags, so it drops those of {pluralize(len(flagged), 'key')}: {_listed(flagged)}")
    return kept


def _check_unique(entries: Iterable[_Entry]) -> None:
    """An export can have a key once in each of Consul's namespaces, and Aspen would keep only the last."""
    numbers: dict[bytes, int] = {}
    for number, entry in enumerate(entries, 1):
        if (first := numbers.setdefault(entry.key, number)) != number:
            raise InputError(
                f"entries {first} and {number} have the same key {_shown(entry.key)}: remove one"
            )


def _listed(keys: Sequence[bytes]) -> str:
    rest = f" and {len(keys) - _SHOWN_KEYS} more" if len(keys) > _SHOWN_KEYS else ""
    return ", ".join(map(_shown, keys[:_SHOWN_KEYS])) + rest


def _consul_entry(item: dict[str, Any]) -> _Entry:
    item = {name.lower(): value for name, value in item.items()}  # The HTTP API capitalizes them.
    _check_fields(item, _CONSUL_FIELDS)
    key = encode_text(item.get("key"), "key")
    if "value" not in item:
        raise InputError(f"{_shown(key)} has no value; {_FORMAT_HINT}")
    value = _foreign_value(item, key)
    # Consul always writes `flags`. An array without them may have plain values, and `true` is valid base64.
    if "flags" not in item and value.decode(errors="ignore").encode() != value:
        raise InputError(f"the value of {_shown(key)} is not text in base64; {_FORMAT_HINT}")
    return _Entry(key, value, has_owner=bool(item.get("session")), has_flags=bool(item.get("flags")))


def _etcd_items(document: dict[str, Any]) -> list[Any]:
    if document.get("more"):
        raise InputError('the export is incomplete, because it has "more": true. Repeat it without --limit.')
    items = document.get("kvs") or []
    if not isinstance(items, list):
        raise InputError(f"kvs is not a list; {_FORMAT_HINT}")
    return items


def _etcd_entry(item: dict[str, Any]) -> _Entry:
    _check_fields(item, _IGNORED_FIELDS | {"key", "value"})
    key = decode_base64(item.get("key"), "key")
    return _Entry(key, _foreign_value(item, key), has_owner=item.get("lease") not in (None, 0, "0"))


def _foreign_value(item: dict[str, Any], key: bytes) -> bytes:
    """An empty value, such as that of a folder, is missing in etcd's export, and null in Consul's API."""
    encoded = item.get("value")
    return b"" if encoded is None else decode_base64(encoded, f"the value of {_shown(key)}")
