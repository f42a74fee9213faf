"""A relay can't be made private while a member of the previous release would leave it open."""

import pytest

from tests.support.e2e.cluster import Cluster, started
from tests.support.releases import PREVIOUS_RELEASE

WRITES = [
    ("PUT", "/v1/tokens/fleet", {"write": ["relay"]}),
    ("PATCH", "/v1/config", {"set": {"open_reading": False}}),
    ("PATCH", "/v1/config", {"set": {"acme_profile": "shortlived"}}),
]


@pytest.mark.slow
@pytest.mark.nightly
def test_private_relay_waits_for_the_last_member(tmp_path):
    cluster = Cluster(tmp_path, 2, workers=0)
    new, old = cluster.nodes
    old.tree = PREVIOUS_RELEASE.tree()
    with started(cluster):
        assert [new.request(*write).json["error"] for write in WRITES] == 3 * ["level_too_low"]
        old.stop()
        old.tree = None
        cluster.restore()
        assert [new.request(*write).status for write in WRITES] == [201, 200, 200]
