"""Reads the additions in the zone files that Windows DNS exports."""

from __future__ import annotations


def without_timestamps(words: list[str]) -> list[str]:
    """Remove the timestamp that a dynamic record has before its TTL."""
    return [word for word in words if not word.startswith(("[AGE:", "[Aging:"))]
