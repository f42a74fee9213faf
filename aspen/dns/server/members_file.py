"""The file by which the node process tells the UDP workers the addresses of the cluster's nodes.

These addresses come from discovery and aren't part of the replicated data.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import msgspec

from aspen.base.files import UNDECODABLE, read_bounded
from aspen.dns.answer.cluster_records import PublishedNode
from aspen.limits import STATE_FILE_BYTES

_FILE: Final = "dns-nodes"
_DECODER: Final = msgspec.msgpack.Decoder(tuple[PublishedNode, ...])


def write_nodes(data_dir: Path, nodes: Sequence[PublishedNode]) -> None:
    """Replace the file. Raises `OSError`; what was there before stays then."""
    aside = data_dir / f"{_FILE}.new"
    aside.write_bytes(msgspec.msgpack.encode(tuple(nodes)))
    os.replace(aside, data_dir / _FILE)


def read_nodes(data_dir: Path) -> tuple[PublishedNode, ...]:
    """The nodes in the file; none if it is missing or invalid."""
    try:
        return _DECODER.decode(read_bounded(data_dir / _FILE, STATE_FILE_BYTES))
    except (OSError, *UNDECODABLE):
        return ()
