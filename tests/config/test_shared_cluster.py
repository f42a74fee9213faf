"""Shared settings in a cluster of three processes: under queries, and across an upgrade."""

import json
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import dns.rcode
import pytest

from aspen.state.level import SHARED_SETTINGS_LEVEL
from tests.support.cli.runner import aspen
from tests.support.e2e.cluster import Cluster, running, started
from tests.support.e2e.forked import ASPEN
from tests.support.releases import last_release_below
from tests.support.waiting import wait_until

pytestmark = pytest.mark.nightly


def config(node, *arguments, **expected):
    return aspen("config", *arguments, "--addr", node.addr, "--json", **expected).stdout


def behavior(node):
    """Return the responses that `origins`, `query_acl` and `kv_prefix` decide."""
    questions = [("example.test", "SOA"), ("own.test", "SOA"), ("motd.kv.example.test", "TXT")]
    return [dns.rcode.to_text(node.dig(*question).rcode()) for question in questions]


def query_until(stop, node, tcp):
    """Return the number of queries. None is retried, so a lost one raises."""
    count = 0
    while not stop.is_set():
        assert node.dig("example.test", "SOA", tcp=tcp).answer
        count += 1
    return count


def serves_keys(node):
    return bool(node.dig("motd.kv.example.test").answer)


def test_changes_lose_no_query_and_reach_a_member_that_was_down(tmp_path):
    with running(tmp_path, 3) as cluster, ThreadPoolExecutor(4) as pool:
        leader = cluster.leader()
        follower, absent = cluster.followers()
        aspen("kv", "set", "public/motd", "hello", "--addr", leader.addr)
        stop = threading.Event()
        clients = [
            pool.submit(query_until, stop, node, tcp) for node in (leader, follower) for tcp in (False, True)
        ]
        try:
            for number in range(1, 21):
                acl = f"127.0.0.0/8,10.{number}.0.0/16"
                config(
                    follower, "set", "query_acl", acl, "forward_for", acl, "resolvers", f"127.0.9.{number}"
                )
                config(leader, "unset", "forward_for")
            absent.kill()
            config(follower, "set", "kv_prefix", "public/", says="will get the change later")
            assert serves_keys(follower)
        finally:
            stop.set()
        counts = [client.result() for client in clients]
        print(f"queries answered: {counts}")
        assert all(counts)
        cluster.restore()
        wait_until(partial(serves_keys, absent), "the member has the change")

        for node in cluster:
            node.kill_all_processes()
        follower.start()
        follower.wait_responding()
        assert serves_keys(follower)
        config(follower, "list", says="didn't answer")


def test_an_upgrade_changes_no_effective_setting(tmp_path):
    cluster = Cluster(tmp_path, 3)
    first, second, third = cluster
    first.settings = {"ASPEN_DNS_SERVER_KV_PREFIX": "public/", "ASPEN_DNS_SERVER_RRL_RATE": "0"}
    second.settings = {"ASPEN_DNS_SERVER_ORIGINS": "own.test", "ASPEN_PKARR_RETENTION_SECS": "600"}
    third.settings = {"ASPEN_DNS_SERVER_QUERY_ACL": "10.0.0.0/8", "ASPEN_DNS_SERVER_ALIAS_OUTSIDE": "true"}
    for node in cluster:
        node.tree = last_release_below(SHARED_SETTINGS_LEVEL).tree()
    old_settings = {node.node_id: shown_settings(node) for node in cluster}
    with started(cluster):
        aspen("kv", "set", "public/motd", "hello", "--addr", first.addr)
        cluster.wait_caught_up()
        before = list(map(behavior, cluster))
        assert len(set(map(tuple, before))) == 3
        for node in cluster:
            node.stop()
            node.tree = None
            cluster.restore()
            assert list(map(behavior, cluster)) == before
            if node is first:
                config(first, "list", says="older version")
                config(first, "set", "rrl_rate", 5, code=None, says="level")

        for setting in json.loads(config(first, "list", "--all"))["settings"]:
            assert not setting["is_shared"]
            assert len(setting["members"]) == 3
            for state in setting["members"]:
                assert state["value"] == old_settings[state["node_id"]].get(
                    setting["name"], setting["default"]
                )
        (rate,) = json.loads(config(second, "set", "rrl_rate", 5))["settings"]
        assert [state["value"] for state in rate["members"]] == [0, 5, 5]


def shown_settings(node):
    """Return the settings as the node's old version loads them."""
    environment = node.environment() | {"PYTHONPATH": str(node.tree)}
    output = subprocess.check_output([*ASPEN, "config", "show", "--json"], env=environment, cwd=node.tree)
    return {name: setting["value"] for name, setting in json.loads(output).items()}
