"""Sizes and encodes the entries in the responses of the key-value routes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec

from aspen.operations import kv_types
from aspen.operations.kv_responses import EntryOfScan

_ENTRY_OVERHEAD_BYTES: Final = 100
"""The size of the field names and numbers of an entry in JSON."""


def without_value(entry: kv_types.KvEntry) -> EntryOfScan:
    return EntryOfScan(entry.key, entry.create_revision, entry.mod_revision, entry.version, entry.lease)


def encode_items(items: Sequence[msgspec.Struct]) -> bytes:
    """Encode the items of an array, without its brackets."""
    return msgspec.json.encode(items)[1:-1]


def encode_with_items(response: msgspec.Struct, encoded_items: bytes) -> bytes:
    """Encode a response that has one empty array, and put items that are already encoded into that array."""
    before, after = msgspec.json.encode(response).split(b'":[]')
    return b"".join((before, b'":[', encoded_items, b"]", after))


def estimated_bytes(entry: kv_types.KvEntry | None) -> int:
    """Return the approximate size of an entry in JSON, where base64 makes it a third larger."""
    return 0 if entry is None else (len(entry.key) + len(entry.value)) * 4 // 3 + _ENTRY_OVERHEAD_BYTES
