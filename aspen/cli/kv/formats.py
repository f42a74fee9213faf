"""The JSON forms of keys and values that `aspen kv` reads and prints.

`export` and `import` use JSON Lines, with one key per line: `{"key": "a", "value": "1"}`. Binary data goes in
`key_base64` and `value_base64`. The optional `ttl` is the number of seconds until the key expires.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any, Final

from aspen import limits
from aspen.base.decoding import TextDecoder
from aspen.base.text import bytes_to_json as bytes_to_json
from aspen.cli.table import text_or_escaped, truncate
from aspen.errors import InputError

if TYPE_CHECKING:
    from aspen.operations.kv_types import Change, KvEntry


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

_SHOWN_KEY_CHARS: Final = 60
_FORMAT_HINT: Final = (
    'expected one key per line, as in {"key": "a", "value": "1"}, or with key_base64 and value_base64, and '
    "an optional ttl (to migrate from Consul or etcd, see docs/how-to/migrate-consul-etcd.md)"
)


def read_batches(chunks: Iterable[bytes]) -> Iterator[tuple[dict[bytes, bytes], int]]:
    """Split an import file into batches that each fit into one write and share a TTL.

    Yields the pairs and their TTL in milliseconds. Raises `InputError` for an invalid line, and for a file
    without keys, which is what a failed command leaves in a pipe.
    """
    pairs: dict[bytes, bytes] = {}
    batch_bytes = 0
    batch_ttl_ms = 0
    for number, line in enumerate(_read_lines(chunks), 1):
        if not line.strip() and len(line) <= limits.KV_JSON_BYTES:
            continue
        try:
            key, value, ttl_ms = _parse_line(line)
        except InputError as error:
            raise InputError(f"line {number}: {error}") from None
        is_full = (
            len(pairs) == limits.KV_BATCH_KEYS or batch_bytes + len(key) + len(value) > limits.KV_IMPORT_BYTES
        )
        if pairs and (is_full or ttl_ms != batch_ttl_ms):
            yield pairs, batch_ttl_ms
            pairs = {}
            batch_bytes = 0
        pairs[key] = value
        batch_ttl_ms = ttl_ms
        batch_bytes += len(key) + len(value)
    if not pairs:
        raise InputError(f"the input has no keys; {_FORMAT_HINT}")
    yield pairs, batch_ttl_ms


def _read_lines(chunks: Iterable[bytes]) -> Iterator[str]:
    """Yield the lines of a file. This stops at an overlong line, of which it yields only the start."""
    decoder = TextDecoder()
    partial = ""
    for chunk in chunks:
        *lines, partial = (partial + decoder.decode(chunk)).split("\n")
        yield from lines
        if len(partial) > limits.KV_JSON_BYTES:
            yield partial
            return
    yield partial + decoder.decode(b"", final=True)


def _parse_line(line: str) -> tuple[bytes, bytes, int]:
    """Parse a line into its key, value and TTL in milliseconds. Raises `InputError`."""
    if len(line) > limits.KV_JSON_BYTES:
        raise InputError(f"longer than {limits.KV_JSON_BYTES} bytes")
    try:
        item = json.loads(line)
    except RecursionError:
        raise InputError("nested too deeply") from None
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
    key = json_to_bytes(item, "key")
    value = json_to_bytes(item, "value")
    _check_sizes(key, value)
    return key, value, _ttl_ms(item.get("ttl", 0))


def _check_sizes(key: bytes, value: bytes) -> None:
    """The node checks them too, but it refuses a whole batch, and doesn't know the line."""
    if not key:
        raise InputError("the key is empty")
    for what, data, limit in (("key", key, limits.KV_KEY_BYTES), ("value of", value, limits.KV_VALUE_BYTES)):
        if len(data) > limit:
            start = truncate(text_or_escaped(key), _SHOWN_KEY_CHARS)
            raise InputError(f"the {what} {start!r} is {len(data)} bytes; at most {limit} are allowed")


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
