"""Runs offline operations on the data directory of a stopped node."""

import json

from typer.testing import CliRunner

from aspen.cli.root import app
from aspen.cluster.offline import replay_committed
from aspen.state.kv.reader import LmdbKv
from tests.support.state.stores import opened


def _run_command(data_dir, *command: str) -> dict:
    """Return the command's result, or its `error` and `reason`."""
    done = CliRunner().invoke(app, [*command, "--data-dir", str(data_dir), "--json"], catch_exceptions=False)
    return json.loads(done.output.splitlines()[-1] if '"reason"' in done.output else done.stdout)


def compact(data_dir) -> dict:
    return _run_command(data_dir, "node", "compact")


def recover(data_dir) -> dict:
    return _run_command(data_dir, "cluster", "recover", "--accept-loss")


def keys_at_start(data_dir) -> list[int]:
    """Return which of the keys k1 to k10 a node has after a power cut, before its Raft core runs."""
    with opened(data_dir) as store:
        replay_committed(store)
        return [n for n in range(1, 11) if LmdbKv(store).get(b"k%d" % n) is not None]
