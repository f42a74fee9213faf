"""Names that the previous release would ignore are refused until its last member is upgraded."""

import json

import pytest

from tests.support.e2e.cluster import Cluster, started
from tests.support.releases import PREVIOUS_RELEASE

INSTANCE = {"addresses": ["192.0.2.7"]}
WRITES = [
    ("/v1/services/file_server/a", INSTANCE),
    ("/v1/services/web/host:80", INSTANCE),
    ("/v1/services/web/a", INSTANCE | {"tags": ["v1.2"]}),
    ("/v1/checks/My_Site", {"addresses": ["127.0.0.1"], "check": "tcp:9"}),
]


@pytest.mark.slow
@pytest.mark.nightly
def test_new_names_wait_for_the_last_member(tmp_path):
    cluster = Cluster(tmp_path, 2, workers=0, settings={"ASPEN_CHECK_LOCAL": "true"})
    new, old = cluster.nodes
    old.tree = PREVIOUS_RELEASE.tree()
    with started(cluster):
        for path, body in WRITES:
            assert json.loads(new.request("PUT", path, body).body)["error"] == "level_too_low"
        assert new.request("PUT", "/v1/services/Apache/One", INSTANCE | {"tags": ["Blue"]}).status == 200
        [listed] = json.loads(old.request("GET", "/v1/services/apache?tag=blue").body)["instances"]
        assert listed["id"] == "one"
        old.stop()
        old.tree = None
        cluster.restore()
        assert [new.request("PUT", path, body).status for path, body in WRITES] == len(WRITES) * [200]
