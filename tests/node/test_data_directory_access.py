"""A node that may not use its data directory names both users, and the command that fixes it."""

import io
import os
import tempfile
from pathlib import Path

import pytest

from aspen.cluster.offline import compact_store, restore
from aspen.cluster.store_check import time_to_open_ms
from aspen.errors import AspenError
from aspen.node import bootstrap_node
from tests.support.real_node import COOKIE, config_of

pytestmark = [pytest.mark.usefixtures("empty_folder_and_environment"), pytest.mark.root]

USER = 10_001


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
@pytest.mark.parametrize("subdirectory", ["", "new"])
@pytest.mark.parametrize("mode", [0o755, 0o700], ids=["read-only", "closed"])
async def test_volume_of_another_user(mode, subdirectory):
    with tempfile.TemporaryDirectory() as volume:  # Other users can't reach `tmp_path`.
        os.chmod(volume, mode)
        config = config_of(Path(volume, subdirectory), cookie=COOKIE, init=True)
        os.seteuid(USER)
        try:
            with pytest.raises(AspenError) as caught:
                await bootstrap_node(config)
        finally:
            os.seteuid(0)
    assert f"runs as user {USER}, but {volume} belongs to user 0" in str(caught.value)
    assert f"chown -R {USER}:" in str(caught.value)


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_time_estimate_leaves_a_closed_volume_to_that_message():
    with tempfile.TemporaryDirectory() as volume:
        os.seteuid(USER)
        try:
            assert time_to_open_ms(Path(volume, "data")) == 0
        finally:
            os.seteuid(0)


def restore_into(volume):
    restore(io.BytesIO(), volume, 1, volume / "identity.key", (), progress=print, above=0)


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
@pytest.mark.parametrize("command", [restore_into, compact_store])
def test_offline_command_on_a_closed_volume(command):
    with tempfile.TemporaryDirectory() as volume:
        os.seteuid(USER)
        try:
            with pytest.raises(AspenError, match=f"runs as user {USER}, but {volume} belongs to user 0"):
                command(Path(volume))
        finally:
            os.seteuid(0)
