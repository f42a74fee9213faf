"""The delegations that a release has written before the history recorded them are adopted."""

import pytest

from aspen.state.level import LEVEL
from tests.released.old_cluster import OldCluster, call
from tests.support.e2e.cluster import started
from tests.support.releases import RELEASES

pytestmark = pytest.mark.slow

PARENT = "example.com"
VARIANT = "example.com..inside"


def create(node, label, *views):
    glue = {"name": "dc1", "type": "A", "ttl": 300, "data": ["10.20.0.1"]}
    zone = {"name": f"{label}.{PARENT}", "nameservers": ["dc1"], "records": [glue]}
    call(node, "POST", "zones", zone | {"settings": {"views": views}})


def move(node, label, *views):
    call(node, "PATCH", f"zones/{label}.{PARENT}", {"settings": {"views": views}})


def labels(node, layer):
    """Return the labels directly below the parent at or below which a layer shows records."""
    rrsets = call(node, "GET", f"zones/{layer}/records?consistency=consistent")["records"]
    return {rrset["name"].split(".")[-4] for rrset in rrsets if rrset["name"] != f"{PARENT}."}


def test_delegations_of_0_3_0_are_adopted(tmp_path):
    (release,) = (release for release in RELEASES if release.name == "0.3.0")
    (node,) = cluster = OldCluster(tmp_path, 1, release)
    with started(cluster):
        cluster.wait_level(release.level)
        call(node, "PUT", "views/inside", {"networks": ["10.0.0.0/8"]})
        call(node, "POST", "zones", {"name": PARENT, "nameservers": ["ns.example."]})
        call(node, "POST", f"zones/{PARENT}/dnssec")
        by_operator = {"op": "set", "name": "ad", "type": "NS", "data": ["dc.example."]}
        call(node, "POST", f"zones/{VARIANT}/records", {"changes": [by_operator]})
        create(node, "ad", "inside")
        create(node, "private", "inside")
        create(node, "public")

        assert node.stop() == 0
        node.tree = None
        cluster.restore()
        cluster.wait_level(LEVEL)
        move(node, "public", "inside")
        assert not labels(node, PARENT)
        for label in ("ad", "private", "public"):
            call(node, "DELETE", f"zones/{label}.{PARENT}")
        assert labels(node, VARIANT) == {"ad"}
