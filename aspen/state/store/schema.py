"""The schema number in table `meta`, which tells a version of Aspen whether it can read a store."""

from __future__ import annotations

from typing import Any, Final

META_SCHEMA: Final = b"schema"
SCHEMA_WITH_LOG: Final = 2
"""The schema of version 0.1.0, with the Raft log in LMDB. `aspen.raft.node.storage` moves it to files."""
SCHEMA: Final = 3
"""The schema of a folder with the Raft log in files."""
SCHEMA_WITH_RENEWALS: Final = 4
"""The same, once the renewal journal has been used (`aspen.state.store.renewals`)."""


def put_schema(txn: Any, meta: Any, schema: int) -> None:
    txn.put(META_SCHEMA, str(schema).encode(), db=meta)


def read_schema(txn: Any, meta: Any) -> int | None:
    found = txn.get(META_SCHEMA, db=meta)
    return None if found is None else int(found)
