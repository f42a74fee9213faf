"""Converts what callers of the Python API pass as either text or bytes, and makes text safe to print."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Iterable, Mapping


def to_bytes(value: object, description: str) -> bytes:
    """Return `value` as bytes, encoding text as UTF-8.

    Raises `TypeError` for any other type. `description` names the argument in that error, as in "a key".
    """
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value)
    raise TypeError(f"{description} must be str or bytes, not {type(value).__name__}")


def to_optional_bytes(value: object, description: str) -> bytes | None:
    return None if value is None else to_bytes(value, description)


def keys_to_bytes(keys: Iterable[object]) -> list[bytes]:
    """Convert a collection of keys. A single key is rejected, because iterating over it would split it."""
    if isinstance(keys, str | bytes):
        raise TypeError(f"expected a collection of keys, not a single {type(keys).__name__}")
    return [to_bytes(key, "a key") for key in keys]


Pairs = (
    Mapping[str, str | bytes]
    | Mapping[bytes, str | bytes]
    | Mapping[str | bytes, str | bytes]
    | Iterable[tuple[str | bytes, str | bytes]]
)
"""Keys with their values. Each type of key is listed, because a mapping is invariant in it."""


def pairs_to_bytes(pairs: Iterable[object]) -> list[tuple[bytes, bytes]]:
    """Convert a mapping, or a collection of (key, value) pairs."""
    converted = []
    for pair in pairs.items() if isinstance(pairs, Mapping) else pairs:
        # A string of two characters would otherwise be unpacked into a key and a value.
        if isinstance(pair, str | bytes) or not isinstance(pair, Iterable):
            raise TypeError(f"expected a (key, value) pair, not {type(pair).__name__}")
        key, value = pair
        converted.append((to_bytes(key, "a key"), to_bytes(value, "a value")))
    return converted


def split_list(texts: str | Iterable[str]) -> list[str]:
    """Return the items of one text or several, each of which may separate its items with commas."""
    texts = [texts] if isinstance(texts, str) else texts
    items = (item.strip() for text in texts for item in text.split(","))
    return [item for item in items if item]


def bytes_to_json(name: str, data: bytes) -> dict[str, str | None]:
    """Return two JSON fields for `data`: `name` as text (null unless it is UTF-8), and `<name>_base64`."""
    try:
        text: str | None = data.decode()
    except UnicodeDecodeError:
        text = None
    return {name: text, f"{name}_base64": b64encode(data).decode()}


def printable(text: str) -> str:
    """Escape control characters, so that stored data cannot inject terminal escape sequences."""
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode() for c in text)
