"""A restore numbers its revisions and leases above all earlier ones, and checks the feature level."""

import json
import time

import pytest

from aspen.cluster.numbering import ROLLBACK_GAP
from aspen.state.level import LEVEL
from aspen.state.store.backup_format import Encoder, Header
from aspen.state.store.chunks import Chunk
from aspen.state.store.environment import STATE_SCHEMA, STATE_TABLES
from tests.support.cli.runner import Exit, aspen

BACKUP_MS = 1_800_000_000_000
YEAR_MS = 365 * 86_400_000


def write_backup(folder, index=70, level=LEVEL):
    header = Header(
        STATE_SCHEMA, b"c" * 16, 1, index, 3, 0, BACKUP_MS, "0.1.0", (), STATE_TABLES, {"settings": 1}
    )
    chunk = Chunk(0, STATE_TABLES.index("settings"), ((b"cluster-level", b"%d" % level),))
    encoder = Encoder()
    file = folder / "backup"
    file.write_bytes(encoder.begin(header) + encoder.chunk(chunk) + encoder.end())
    return file


@pytest.fixture
def restore(tmp_path, tmp_path_factory, monkeypatch):
    def restore(now_ms, *options, index=70, warns=False):
        """Restore a backup at the given time, and return the number from which the new cluster counts."""
        place = "--data-dir", tmp_path_factory.mktemp("restored"), "--node-id", 1
        with monkeypatch.context() as patch:
            patch.setattr(time, "time_ns", lambda: now_ms * 1_000_000)
            done = aspen("cluster", "restore", write_backup(tmp_path, index), *place, "--json", *options)
        assert ("--revision-above" in done.stderr) == warns
        return json.loads(done.stdout)["new_revision"]

    return restore


def test_each_restore_starts_above_the_one_before_whichever_backup_it_uses(restore):
    highest = 70
    backups = [highest]
    for second, backup in enumerate([0, 0, 1, 1, 4, 0, 2]):
        start = restore(BACKUP_MS + 1_000 * second, index=backups[backup])
        assert highest < start < 2**53
        highest = start + 500_000  # more than a cluster can write in a second
        backups.append(highest)


@pytest.mark.parametrize(
    ("now_ms", "index"),
    [
        pytest.param(60_000, 70, id="the clock was never set"),
        pytest.param(BACKUP_MS + 300 * YEAR_MS, 70, id="the clock is centuries ahead"),
        pytest.param(BACKUP_MS, 1_000 * (BACKUP_MS + YEAR_MS), id="an earlier restore's clock was ahead"),
    ],
)
def test_restores_without_a_usable_clock_warn_and_start_apart(restore, now_ms, index):
    low, high = sorted(restore(now_ms, index=index, warns=True) for _ in range(2))
    assert index + ROLLBACK_GAP <= low < high < 2**53


def test_a_clock_that_is_behind_the_backup_is_reported(restore):
    assert restore(BACKUP_MS - YEAR_MS, warns=True) > 70 + ROLLBACK_GAP


def test_the_operator_can_name_a_number_to_exceed(restore):
    assert 2**52 < restore(BACKUP_MS, "--revision-above", 2**52) < 2**53


def test_verify_shows_the_feature_level(tmp_path):
    file = write_backup(tmp_path, level=7)
    assert "feature level 7" in aspen("cluster", "verify", file).stderr
    assert json.loads(aspen("cluster", "verify", file, "--json").stdout)["feature_level"] == 7


def test_a_backup_of_a_newer_feature_level_is_not_restored(tmp_path):
    file = write_backup(tmp_path, level=LEVEL + 1)
    aspen("cluster", "verify", file, says="restore it with a newer version")
    place = "--data-dir", tmp_path / "new", "--node-id", 1
    aspen("cluster", "restore", file, *place, code=Exit.FAILED, says=f"feature level {LEVEL + 1}")
    assert not (tmp_path / "new").exists()
