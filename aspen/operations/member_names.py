"""Texts about members, for people: after a node id stands the member's name, as in `node 3 (db-3)`."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

_NODE_IDS: Final = re.compile(r"\b[Nn]odes? \d+(, \d+)*\b(?! \()")


def with_names(text: str, names: Mapping[int, str]) -> str:
    """The text with the names of all members in it. `names` are keyed by node id."""

    def named(node_id: re.Match[str]) -> str:
        name = names.get(int(node_id[0]))
        return f"{node_id[0]} ({name})" if name else node_id[0]

    return _NODE_IDS.sub(lambda ids: re.sub(r"\d+", named, ids[0]), text)
