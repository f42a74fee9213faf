"""Runs the examples of a private relay in docs/how-to/pkarr.md."""

import pytest

from tests.support.cli.documented import blocks_for, run
from tests.support.e2e.cluster import running

pytestmark = pytest.mark.slow


def test_relay_becomes_private(request, tmp_path):
    publish, close_reading = blocks_for(request)["how-to/pkarr.md"]
    with running(tmp_path, 1) as (node,):
        key, result = run(publish, tmp_path, node.ports).splitlines()[-2:]
        assert result.endswith("/pkarr/[redacted]: published")
        assert node.request("GET", f"/pkarr/{key}").status == 200
        run(close_reading, tmp_path, node.ports)
        assert node.request("GET", f"/pkarr/{key}").status == 403
