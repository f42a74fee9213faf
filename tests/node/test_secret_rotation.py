"""Tests online rotation of the cluster secret, the admin token and node identity keys."""

import json
import os

import pytest

from aspen.identity import Identity
from tests.support.e2e.cluster import Cluster, NodeProcess, started, wait_settled
from tests.support.e2e.forked import run_aspen
from tests.support.e2e.load import repeated
from tests.support.e2e.secret_files import give_secret_file, reload, write_secret
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

# Unique to this run, because other clusters on this machine are reachable by multicast.
COOKIE, NEW_COOKIE = (f"e2e-{which}-{os.urandom(8).hex()}" for which in ("old", "new"))


def background_writes(nodes: list[NodeProcess]):
    """Write keys to the nodes round-robin in the background, and collect the outcomes."""

    def put(number: int) -> str:
        answer = nodes[number % len(nodes)].request("PUT", f"/v1/kv/rotation-{number}", b"x", timeout_s=20)
        return "written" if answer.status == 200 else answer.json["error"]

    return repeated(put, pause_s=0.05)


def test_cluster_secret_is_rotated_under_load(tmp_path):
    # Avoid the `lan` timeouts, which cause unrelated elections on a busy machine.
    cluster = Cluster(tmp_path, 3)
    for node in cluster:
        node.cookie = COOKIE
    files = [give_secret_file(node, "cluster_secret_file", COOKIE) for node in cluster]
    with started(cluster):
        with background_writes(cluster.nodes) as outcomes:
            for lines in ((COOKIE, NEW_COOKIE), (NEW_COOKIE, COOKIE)):
                for node, file in zip(cluster, files, strict=True):
                    write_secret(file, *lines)
                    reload(node)
                    outcomes.wait_for_more(3)
        assert set(outcomes) == {"written"}
        # With the last step only partly rolled out, force new connections in both directions.
        write_secret(files[0], NEW_COOKIE)
        reload(cluster.nodes[0])
        (follower := cluster.followers()[0]).kill()
        follower.start()
        cluster.wait_ready(40)
        assert all(refusals(node, "wrong_cookie") == 0 for node in cluster)
        # A node that connects after the last step must know the new secret.
        last = cluster.nodes[2]
        write_secret(files[2], COOKIE)
        last.stop()
        last.start()
        wait_until(
            lambda: refusals(cluster.nodes[0], "wrong_cookie") > 0, "the old cluster secret is rejected", 40
        )
        write_secret(files[2], NEW_COOKIE)
        last.stop()
        last.start()
        cluster.wait_ready(40)
        assert not any(secret in node.log() for node in cluster for secret in (COOKIE, NEW_COOKIE))


def refusals(node: NodeProcess, code: str) -> int:
    """Return the number of peers that the node has rejected for this reason, according to its metrics."""
    for line in node.request("GET", "/metrics").body.decode().splitlines():
        if line.startswith("aspen_quic_refusals_total") and f'reason="{code}"' in line:
            return int(float(line.rpartition(" ")[2]))
    return 0


def test_admin_token_is_reloaded_and_invalid_changes_are_ignored(tmp_path):
    def accepted_tokens() -> list[str]:
        headers = {token: {"Authorization": f"Bearer {token}"} for token in (new, old, short)}
        responses = {
            token: node.request("GET", "/v1/cluster/status", None, headers[token]) for token in headers
        }
        assert {answer.status for answer in responses.values()} == {200, 401}
        return [token for token, answer in responses.items() if answer.status == 200]

    node = NodeProcess(1, tmp_path / "node")
    new = "the-token-to-come-e2e"
    old = "the-token-of-old-e2e"
    short = "short"
    node.init = True
    file = give_secret_file(node, "admin_token_file", old)
    toml = node.data_dir / "aspen.toml"
    with node:
        node.wait_ready()  # Only this test knows the token that the status requires.
        assert accepted_tokens() == [old]
        for lines in ([new, old], [new], [short]):
            write_secret(file, *lines)
            reload(node)
            assert accepted_tokens() == lines
            assert ("admin_token is shorter than 16 characters" in node.log()) == (lines == [short])

        toml.write_text(toml.read_text() + "log_keep_mib = 7\n")  # settings that need a restart are logged
        reload(node, '"waits_for_restart": ["log_keep_mib"]')
        write_secret(file, "")
        reload(node, "configuration_reload_failed")
        toml.write_text("")  # removing the token would open the admin routes, so it is rejected
        reload(node, "cannot be added or removed while running")
        assert accepted_tokens() == [short]
        assert (node.request("GET", "/v1/cluster/status").status, node.ready()) == (401, True)


def wait_for_new_key(cluster: Cluster, node: NodeProcess, key: str) -> None:
    def as_seen_by(other: NodeProcess) -> list[str]:
        return [
            each["endpoint_id"]
            for each in other.status_field("members", ())
            if each["node_id"] == node.node_id
        ]

    wait_until(lambda: node.status_field("endpoint_id") == key, "the node uses its new key", 60)
    wait_settled(*cluster)
    wait_until(
        lambda: all(as_seen_by(other) == [key] for other in cluster), "all members know the new key", 60
    )


def test_identity_keys_rotate_online_and_old_keys_are_rejected(cluster, tmp_path):
    (first, second) = cluster.followers()
    leader = cluster.leader()
    for node in (first, leader):
        with background_writes([other for other in cluster if other is not node]) as outcomes:
            completed = run_aspen("cluster", "rotate-identity", "--addr", node.addr, "--json", check=True)
            outcomes.wait_for_more(2)
        # A leader change can leave an outcome unknown.
        assert set(outcomes) - {"outcome_unknown"} == {"written"}
        rotation = json.loads(completed.stdout)
        key_file = node.data_dir / "identity.key"
        assert (rotation["node_id"], rotation["old_endpoint_id"]) == (node.node_id, node.identity.z32)
        assert Identity.load(key_file).z32 == rotation["new_endpoint_id"] != rotation["old_endpoint_id"]
        assert key_file.stat().st_mode & 0o777 == 0o600
        assert not (node.data_dir / "identity.key.next").exists()
        wait_for_new_key(cluster, node, rotation["new_endpoint_id"])

    # The new key is announced but has not replaced the old file yet. The next start must adopt it.
    node = second if second in cluster.followers() else first
    result = node.request("POST", "/v1/cluster/rotate-identity", b"{}", timeout_s=30)
    assert result.status == 200, result.body
    node.kill()  # just before or after its own restart; both must work
    node.start()
    wait_for_new_key(cluster, node, result.json["new_endpoint_id"])

    thief = NodeProcess(first.node_id, tmp_path / "thief", identity=first.identity)  # uses the original key
    thief.peers = [f"{leader.node_id}@{rotation['new_endpoint_id']}@{leader.host}:{leader.quic_port}"]
    before = refusals(leader, "removed")
    with thief:
        wait_until(lambda: refusals(leader, "removed") > before, "the old key is rejected", 40)
        assert not thief.ready()
