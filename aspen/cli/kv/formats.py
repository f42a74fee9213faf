"""The JSON forms of keys and values that `aspen kv` reads and prints."""

from __future__ import annotations

import base64
from typing import TYPE_CHECKING, Any

from aspen.base.text import bytes_to_json as bytes_to_json
from aspen.cli.table import truncate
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
        return encode_text(text, name)
    data = decode_base64(encoded, f"{name}_base64")
    if text is not None and encode_text(text, name) != data:
        raise InputError(f"{name} and {name}_base64 differ: remove the wrong one")
    return data


def decode_base64(encoded: Any, name: str) -> bytes:
    try:
        return base64.b64decode(encoded, validate=True)
    except TypeError, ValueError:
        raise InputError(f"{name} is not base64: {truncate(repr(encoded))}") from None


def encode_text(text: Any, name: str) -> bytes:
    try:
        return str.encode(text)
    except TypeError, UnicodeEncodeError:
        raise InputError(f"{name} is not text: {truncate(repr(text))}") from None
