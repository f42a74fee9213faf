"""Tells the names that can exist on the internet from private ones, such as `corp.internal`."""

from __future__ import annotations

import re
from typing import Final

_PUBLIC_NAME: Final = re.compile(r"(?:(?!-)[a-z0-9-]+(?<!-)\.)+[a-z][a-z0-9-]+")
_RESERVED_TLDS: Final = frozenset(
    {
        "alt",
        "arpa",
        "corp",
        "example",
        "home",
        "internal",
        "invalid",
        "lan",
        "local",
        "localdomain",
        "localhost",
        "test",
    }
)


def is_public_name(name: str) -> bool:
    """`name` is lower-cased, and has no final dot."""
    return bool(_PUBLIC_NAME.fullmatch(name)) and name.rpartition(".")[2] not in _RESERVED_TLDS
