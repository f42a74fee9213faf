"""The delegations that a release has written are adopted, and both versions can take turns in moving them."""

import pytest

from aspen.state.level import DELEGATION_LEVEL, LEVEL
from tests.released.old_cluster import OldCluster, call
from tests.support.e2e.cluster import started
from tests.support.releases import last_release_below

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


def test_delegations_across_an_upgrade(tmp_path):
    cluster = OldCluster(tmp_path, 2, last_release_below(DELEGATION_LEVEL))

    def upgrade(node):
        assert node.stop() == 0
        node.tree = None
        node.start()
        cluster.wait_ready()

    with started(cluster):
        cluster.wait_level(cluster.release.level)
        old, new = cluster.nodes
        call(old, "PUT", "views/inside", {"networks": ["10.0.0.0/8"]})
        call(old, "POST", "zones", {"name": PARENT, "nameservers": ["ns.example."]})
        call(old, "POST", f"zones/{PARENT}/dnssec")
        by_operator = {"op": "set", "name": "ad", "type": "NS", "data": ["dc.example."]}
        call(old, "POST", f"zones/{VARIANT}/records", {"changes": [by_operator]})
        create(old, "ad", "inside")
        create(old, "private", "inside")
        create(old, "public")

        upgrade(new)
        for first, second in ((old, new), (new, old)):
            create(first, "both", "inside")
            move(second, "both")
            assert labels(first, PARENT) == {"public", "both"}
            move(first, "both", "inside")
            assert labels(second, VARIANT) - labels(second, PARENT) == {"ad", "private", "both"}
            call(second, "DELETE", f"zones/both.{PARENT}")
            assert labels(first, VARIANT) == {"ad", "private", "public"}
        assert call(cluster.leader(), "POST", "cluster/check", {})["alike"]

        upgrade(old)
        cluster.wait_level(LEVEL)
        move(new, "public", "inside")
        assert not labels(new, PARENT)
        for label in ("ad", "private", "public"):
            call(new, "DELETE", f"zones/{label}.{PARENT}")
        assert labels(new, VARIANT) == {"ad"}
