"""The schema version in the table `meta`, from which Aspen determines whether it can read a store."""

from __future__ import annotations

from typing import Any, Final

META_SCHEMA: Final = b"schema"
SCHEMA_WITH_LOG: Final = 2
"""The schema of version 0.1.0, which kept the Raft log in LMDB. `aspen.raft.shell.storage` upgrades it."""
SCHEMA: Final = 3
"""The schema of a store whose Raft log is in segment files."""
SCHEMA_WITH_RENEWALS: Final = 4
"""The same as `SCHEMA`, but the renewal journal has been used (`aspen.state.store.renewals`)."""


def put_schema(txn: Any, meta: Any, schema: int) -> None:
    txn.put(META_SCHEMA, str(schema).encode(), db=meta)


def read_schema(txn: Any, meta: Any) -> int | None:
    value = txn.get(META_SCHEMA, db=meta)
    return None if value is None else int(value)
