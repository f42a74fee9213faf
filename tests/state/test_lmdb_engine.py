"""The store reads the meta pages of LMDB 0.9, and py-lmdb 3 includes LMDB 1.0 as well."""

import os
import subprocess
import sys

import lmdb
import pytest
from structlog.testing import capture_logs

from aspen.api import KvClient, WriteCommand
from tests.support.driver.stopped_node import compact
from tests.support.real_node import real_node
from tests.support.state.stores import opened

CREATE = "import sys; from aspen.state.store.environment import Store; Store.open(sys.argv[1]).close()"


@pytest.fixture
def data_of_lmdb_1(tmp_path):
    """A data directory as earlier releases created it under `LMDB_DEFAULT_LIB_VERSION=1`."""
    lmdb.open(str(tmp_path / "state-1"), lib_version=1).close()
    return tmp_path


async def warns_at_start(data_dir):
    with capture_logs() as logs:
        async with real_node(data_dir) as node:
            await KvClient(node).write(WriteCommand.Set("key", "value"))
    return "store_syncs_each_write" in [entry["event"] for entry in logs]


def test_new_store_ignores_the_default_engine(tmp_path):
    environment = os.environ | {"LMDB_DEFAULT_LIB_VERSION": "1"}
    subprocess.run([sys.executable, "-c", CREATE, tmp_path], env=environment, timeout=120, check=True)
    assert (tmp_path / "state-1/root").exists()


async def test_store_in_another_format_works_with_a_warning(data_of_lmdb_1):
    assert await warns_at_start(data_of_lmdb_1)


async def test_compaction_converts_the_format(data_of_lmdb_1):
    await warns_at_start(data_of_lmdb_1)
    compact(data_of_lmdb_1)
    assert not await warns_at_start(data_of_lmdb_1)


def test_pages_are_zeroed_before_use(tmp_path):
    """Otherwise heap memory, which has secrets, would reach the disk."""
    with opened(tmp_path) as store:
        assert store.environment.flags()["meminit"]
