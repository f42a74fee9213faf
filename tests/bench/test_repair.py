"""The benchmark of scans and repairs, with a small store."""

import pytest

from bench.repair import bench

pytestmark = pytest.mark.nightly


def test_reports_a_scan_and_a_repair(tmp_path, capsys):
    bench(tmp_path, 2_000)
    names = [line.split()[1] for line in capsys.readouterr().out.splitlines() if line.startswith("bench:")]
    assert names == ["scan_2000_s", "scan_2000_cpu_s", "repair_2000_s"]
