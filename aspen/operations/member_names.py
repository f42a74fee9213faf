"""Adds member names to the node IDs in a message, so that `node 3` becomes `node 3 (db-3)`."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

# Matches "node 3" and "nodes 1, 2", unless a name in parentheses already follows.
_NODE_IDS: Final = re.compile(r"\b[Nn]odes? \d+(, \d+)*\b(?! \()")


def add_member_names(text: str, names: Mapping[int, str]) -> str:
    """Return `text` with each node ID followed by the member's name. `names` maps node IDs to names."""

    def add_name(match: re.Match[str]) -> str:
        node_id = match[0]
        name = names.get(int(node_id))
        return f"{node_id} ({name})" if name else node_id

    return _NODE_IDS.sub(lambda id_list: re.sub(r"\d+", add_name, id_list[0]), text)
