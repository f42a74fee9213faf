"""Tests signed and secondary zones, history and tokens in a rolling upgrade from each release."""

from contextlib import ExitStack
from functools import partial
from itertools import count

import dns.dnssec
import dns.message
import dns.query
import pytest

from aspen.state.level import CLUSTER_SETTING, LEVEL
from tests.support.e2e.clients import HOST, texts
from tests.support.e2e.cluster import Cluster, NodeProcess, started
from tests.support.e2e.processes import wait_until
from tests.support.releases import releases_with

ADMIN_TOKEN = "admin-token-of-this-test"
SIGNED = "signed.example"
SECONDARY = "secondary.example"
DELETED = "deleted.example"


def bearer(token):
    return {"Authorization": f"Bearer {token}"}


def as_admin(request, method, path, body=None, headers=None, timeout_s=10.0):
    """Replaces `NodeProcess.request`, so that the cluster's helpers send the admin token."""
    return request(method, path, body, headers or bearer(ADMIN_TOKEN), timeout_s)


def call(node, method, path, body=None, token=None):
    """Return the JSON of a request that must succeed."""
    headers = bearer(token) if token else None
    answer = node.request(method, f"/v1/{path}", body, headers, timeout_s=60)
    assert answer.status in (200, 201), (node, path, answer)
    return answer.json


def set_text(node, zone, text, token=None):
    change = {"op": "set", "name": "www", "type": "TXT", "data": [text], "ttl": 60}
    call(node, "POST", f"zones/{zone}/records", {"changes": [change]}, token)


def create_signed(node, zone, **settings):
    """Return the zone's DNSKEY RRset."""
    call(node, "POST", "zones", {"name": zone, "nameservers": ["ns.example."], "settings": settings})
    set_text(node, zone, "first")
    call(node, "POST", f"zones/{zone}/dnssec")
    return wait_until(lambda: node.dig(zone, "DNSKEY").answer, f"{zone} has keys")[0]


def history(node, zone):
    return call(node, "GET", f"zones/{zone}/history")["changes"]


class Upgrade:
    """Three members of a release, with data that they wrote, and a primary server outside the cluster."""

    def __init__(self, stack, base, release):
        self.cluster = Cluster(base, 3, workers=0, settings={"ASPEN_ADMIN_TOKEN": ADMIN_TOKEN})
        tree = release.tree()
        for node in self.cluster:
            node.tree = tree
            node.request = partial(as_admin, node.request)
        self.primary = NodeProcess(1, base / "primary", cookie="another-cluster-of-these-tests", workers=0)
        self.primary.init = True
        stack.enter_context(self.primary)
        stack.enter_context(started(self.cluster))
        self.primary.wait_ready()
        self._numbers = count()

        node = self.cluster.leader()
        notify = [f"{HOST}:{each.dns_port}" for each in self.cluster]
        self.keys = {zone: create_signed(node, zone) for zone in (SIGNED, DELETED)}
        self.keys[SECONDARY] = create_signed(self.primary, SECONDARY, transfer_acl=[HOST], notify=notify)
        call(node, "POST", f"zones/{SECONDARY}/primaries", {"primaries": [f"{HOST}:{self.primary.dns_port}"]})
        call(node, "DELETE", f"zones/{DELETED}")
        self.token = self._create_token(node, "editor")
        self.revoked_token = self._create_token(node, "revoked")
        call(node, "DELETE", "tokens/revoked")

    def _create_token(self, node, name):
        return call(node, "PUT", f"tokens/{name}", {"write": [f"zone:{SIGNED}"]})["token"]

    def upgrade(self, node):
        assert node.stop() == 0
        node.tree = None
        node.start()
        self.cluster.wait_ready()

    def make_leader(self, node):
        def leads():
            leader = self.cluster.leader()
            if leader is not node:
                leader.request("POST", "/v1/cluster/transfer-leader", {"node_id": node.node_id})
            return leader is node

        wait_until(leads, f"{node} leads", 60)

    def wait_served(self, zone, text):
        """Wait until every member serves the text, signed with the zone's key from before the upgrade."""
        name = f"www.{zone}"
        self.cluster.wait_each(lambda node: texts(node.dig(name)) == [f'"{text}"'], f"has {text} at {name}")
        for node in self.cluster:
            query = dns.message.make_query(name, "TXT", want_dnssec=True)
            rrset, signatures = dns.query.udp(query, HOST, 30, node.dns_port).answer
            dns.dnssec.validate(rrset, signatures, {self.keys[zone].name: self.keys[zone]})

    def check(self):
        """Check signing and token enforcement on each member, the secondary zone's refresh, and the state."""
        self.cluster.wait_caught_up()
        for node in self.cluster:
            text = f"change-{next(self._numbers)}"
            set_text(node, SIGNED, text, self.token)
            self.wait_served(SIGNED, text)
            for token, zone, status in ((self.token, SECONDARY, 403), (self.revoked_token, SIGNED, 401)):
                assert node.request("DELETE", f"/v1/zones/{zone}", None, bearer(token)).status == status
        set_text(self.primary, SECONDARY, text)
        self.wait_served(SECONDARY, text)
        self.cluster.wait_same_state()

    def roll(self):
        """Upgrade all members, and check the mixed cluster under a leader of each version."""
        first, second, last = self.cluster
        self.upgrade(first)
        for leader in (last, first):
            self.make_leader(leader)
            self.check()
        self.upgrade(second)
        self.upgrade(last)

        def level(node):
            return int(node.tables()["settings"][CLUSTER_SETTING.encode()])

        self.cluster.wait_each(lambda node: level(node) == LEVEL, "has the new level", 60)
        self.check()


@pytest.fixture
def upgrade_from(tmp_path):
    with ExitStack() as stack:
        yield partial(Upgrade, stack, tmp_path)


@pytest.mark.long
def test_upgrade_from_level_4_starts_the_history(upgrade_from):
    upgrade = upgrade_from(releases_with(level=4)[0])
    upgrade.roll()
    node = upgrade.cluster.leader()
    assert [entry["by"] for entry in history(node, SIGNED)] == ["token editor"] * 3
    call(node, "POST", f"zones/{SIGNED}/undo", {})
    upgrade.wait_served(SIGNED, "change-7")


@pytest.mark.long
def test_upgrade_from_level_5_keeps_the_history(upgrade_from):
    upgrade = upgrade_from(releases_with(level=5)[0])
    node = upgrade.cluster.leader()
    before = history(node, SIGNED)
    upgrade.roll()
    entries = history(node, SIGNED)
    assert entries[9:] == [{**entry, "source": entry["way"]} for entry in before]
    assert [entry["by"] for entry in entries[:9]] == ["token editor"] * 9
    call(node, "POST", f"zones/{DELETED}/undo", {})
    upgrade.wait_served(DELETED, "first")
