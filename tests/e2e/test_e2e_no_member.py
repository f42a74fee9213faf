"""A node that can't be the member any more that it was says what to do, and ends for good."""

import shutil
import subprocess
import sys
from typing import Final

from cluster import NodeProcess, running

from aspen.cli.common import Exit

_ENDS_AT_ONCE: Final = (
    "import aspen.limits as s; s.NODE_REMOVED_MS = 1; from aspen.cli.main import main; main()"
)


def ended(node: NodeProcess) -> int:
    assert node.process is not None
    return node.process.wait(60)


def test_a_member_whose_data_is_set_back_and_one_that_was_removed(tmp_path, monkeypatch):
    with running(tmp_path, 3, workers=0) as cluster:
        victim = cluster.followers()[0]
        other = next(node for node in cluster if node is not victim)
        victim.stop()
        copy = tmp_path / "copy"
        shutil.copytree(victim.data_dir, copy)
        victim.start()
        victim.wait_ready()
        for _ in range(5):
            assert victim.request("PUT", "/v1/kv/k", b"v").status == 200
        victim.stop()
        shutil.rmtree(victim.data_dir)
        copy.rename(victim.data_dir)
        victim.start()
        assert ended(victim) == Exit.NO_MEMBER
        log = victim.log()
        assert "data was set back" in log
        assert "delete its data directory" in log
        assert "Traceback" not in log

        removal = [sys.executable, "-m", "aspen.cli.main", "cluster", "remove", str(victim.node_id)]
        subprocess.run([*removal, "--addr", other.addr], check=True, capture_output=True, timeout=60)
        arguments = victim.command()[3:]
        monkeypatch.setattr(victim, "command", lambda: [sys.executable, "-c", _ENDS_AT_ONCE, *arguments])
        victim.start()
        assert ended(victim) == Exit.NO_MEMBER
        assert "this node was removed from its cluster. To use this machine again" in victim.log()
        cluster.nodes.remove(victim)
