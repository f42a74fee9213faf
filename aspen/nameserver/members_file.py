"""The file through which the node process passes the cluster members' addresses to the UDP workers.

The addresses come from peer discovery and are not replicated, so the workers can't read them from the store.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import msgspec

from aspen.base.files import DECODE_ERRORS, read_bounded
from aspen.base.limits import STATE_FILE_BYTES
from aspen.dns.answer.cluster_records import PublishedNode

_FILE: Final = "dns-nodes"
_DECODER: Final = msgspec.msgpack.Decoder(tuple[PublishedNode, ...])


def write_nodes(data_dir: Path, nodes: Sequence[PublishedNode]) -> None:
    """Replace the file atomically. Raises `OSError`, in which case the old file is left intact."""
    temporary = data_dir / f"{_FILE}.new"
    temporary.write_bytes(msgspec.msgpack.encode(tuple(nodes)))
    os.replace(temporary, data_dir / _FILE)


def read_nodes(data_dir: Path) -> tuple[PublishedNode, ...]:
    """Return the members listed in the file, or an empty tuple if it is missing or invalid."""
    try:
        return _DECODER.decode(read_bounded(data_dir / _FILE, STATE_FILE_BYTES))
    except (OSError, *DECODE_ERRORS):
        return ()
