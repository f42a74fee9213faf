"""Keeps one primary or catalog from using up the resources that all zones share.

An operator adds ordinary secondary zones one by one, but a catalog can add thousands, all of which have the
same primaries. Limits on a single zone are therefore not enough.
"""

from __future__ import annotations

import shutil

from aspen.base import limits
from aspen.errors import ZoneError
from aspen.state.store.environment import Store, TableStore


def check_free_space(store: TableStore, *, is_member: bool) -> None:
    """Raise `ZoneError.Limit` if this node has too little space left to store transferred records.

    The members of a catalog must leave more space than other secondary zones, so they are stopped first.
    """
    if not isinstance(store, Store):  # The store is in memory, as in a dry run.
        return
    percent = limits.CATALOG_RESERVE_PERCENT if is_member else limits.ZONE_TRANSFER_RESERVE_PERCENT
    max_reserve_bytes = limits.CATALOG_RESERVE_BYTES if is_member else limits.ZONE_TRANSFER_RESERVE_BYTES
    disk = shutil.disk_usage(store.data_dir)
    info = store.environment.info()
    map_used_bytes = (info["last_pgno"] + 1) * store.environment.stat()["psize"]
    capacities = (
        ("the data directory's disk", disk.total, disk.free),
        ("the store's LMDB map", info["map_size"], info["map_size"] - map_used_bytes),
    )
    for subject, total_bytes, free_bytes in capacities:
        reserve_bytes = min(total_bytes * percent // 100, max_reserve_bytes)
        if free_bytes < reserve_bytes:
            raise ZoneError.Limit(
                f"the transfer was not stored, because {subject} has less than {reserve_bytes >> 20} MiB free"
            )
