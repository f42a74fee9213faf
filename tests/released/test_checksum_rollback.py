"""A release without checksums still works on the store, and a second upgrade raises no alarm."""

import os
import subprocess
import sys

import pytest

from aspen.cluster.offline import compact_store
from aspen.state.state_hash import hash_state
from tests.support.releases import last_release_below
from tests.support.state.disk_damage import at_startup, damage_at
from tests.support.state.stores import opened, put

pytestmark = pytest.mark.slow

OLD_PROGRAM = """
import pathlib, sys
from aspen.cluster.offline import compact_store
from aspen.state.state_hash import hash_state
from aspen.state.store.environment import Store

data_dir, action = pathlib.Path(sys.argv[1]), sys.argv[2]
if action == "compact":
    compact_store(data_dir)
store = Store.open(data_dir)
assert not hasattr(store, "scan")
if action == "write":
    with store.write() as txn:
        txn.put(b"older", b"version", db=store.tables["kv"])
with store.read() as txn:
    print(hash_state(txn, store.tables).hex())
store.close()
"""


@pytest.mark.parametrize("action", ["read", "write", "compact"])
def test_rollback_and_second_upgrade(tmp_path, action):
    with opened(tmp_path) as store:
        put(store, b"key", b"precious")
    if action == "compact":  # Two compactions end with the same transaction ID.
        compact_store(tmp_path)
    tree = last_release_below(10).tree()
    command = [sys.executable, "-c", OLD_PROGRAM, tmp_path, action]
    old_hash = subprocess.check_output(
        command, cwd=tree, env=os.environ | {"PYTHONPATH": str(tree)}, text=True
    )
    with at_startup(tmp_path) as store, store.read() as txn:
        assert store.integrity.damage is None
        assert store.scan() is None
        assert hash_state(txn, store.tables).hex() == old_hash.strip()
    damage_at(tmp_path, b"precious")
    with at_startup(tmp_path) as store:
        assert store.integrity.damage is not None
