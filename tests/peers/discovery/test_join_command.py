"""Tests `aspen cluster join`, including crashes during the join and rejected tickets."""

import socket
from pathlib import Path

import pytest

from aspen.raft.shell.log_files import RAFT_COMPACT_ENTRIES
from tests.support.e2e.clients import sign
from tests.support.e2e.cluster import COOKIE, Cluster, NodeProcess, running
from tests.support.e2e.forked import ASPEN, run_aspen
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow


class Newcomer(NodeProcess):
    """A node that is configured with only a ticket. Its log is the output of the command."""

    def __init__(self, data_dir: Path, ticket: str, *arguments: str) -> None:
        super().__init__(0, data_dir)
        self.ticket = ticket
        self.arguments = arguments
        self.joins = True

    def command(self) -> list[str]:
        ports = ["--dns-port", str(self.dns_port), "--quic-port", str(self.quic_port)]
        ports += ["--http-addr", f"{self.host}:{self.http_port}", "--host", self.host]
        command = ["cluster", "join", self.ticket] if self.joins else ["node", "run"]
        return [*ASPEN, *command, "--data-dir", str(self.data_dir), *ports, *self.arguments]

    def environment(self) -> dict[str, str]:
        return {k: v for k, v in super().environment().items() if k not in ("ASPEN_COOKIE", "ASPEN_PEERS")}

    def assert_fails(self, says: str) -> None:
        result = run_aspen(*self.command()[len(ASPEN) :], environment=self.environment())
        assert result.returncode == 2, result
        assert says in result.stderr
        assert "Traceback" not in result.stderr

    def wait_logged(self, line: str, since: int = 0) -> None:
        wait_until(lambda: line in self.log()[since:] or not self.alive, f"the log contains {line!r}", 60)
        assert line in self.log()[since:], self.log()


@pytest.fixture(scope="module")
def seed_cluster(tmp_path_factory):
    """Yield a single node with a compacted log, so that joining nodes need a snapshot."""
    settings = {"ASPEN_LOG_KEEP_ENTRIES": "1", "ASPEN_IROH_ENABLE_MDNS": "false"}
    with running(tmp_path_factory.mktemp("seed_cluster"), 1, settings=settings) as cluster:
        for i in range(RAFT_COMPACT_ENTRIES + 64):
            assert cluster.node(1).request("PUT", f"/v1/kv/state/{i % 100}", b"x" * 5_000).status == 200
        cut = cluster.node(1).request("POST", "/v1/cluster/snapshot", b"{}")
        assert cut.json["first_index"] > 1
        yield cluster


def create_ticket(seed_cluster: Cluster, query: str = "?signed=true") -> str:
    return seed_cluster.node(1).request("GET", f"/cluster-ticket{query}").json["ticket"]


def test_interrupted_join_resumes_as_the_same_member(seed_cluster, tmp_path):
    newcomer = Newcomer(tmp_path / "new", create_ticket(seed_cluster))
    try:
        for line in ("node(s) of cluster", "admitted as node 2", "of 2 voters"):
            seen = len(newcomer.log())
            newcomer.start()
            newcomer.wait_logged(line, seen if line == "node(s) of cluster" else 0)
            newcomer.kill()
            assert len(seed_cluster.node(1).roles()) <= 2
        newcomer.start()
        wait_until(
            lambda: seed_cluster.node(1).roles() == {1: "voter", 2: "voter"}, "the node is a voter", 60
        )
        newcomer.wait_ready(60)
        newcomer.wait_logged("node 2 is one of 2 voters")
        assert newcomer.request("GET", "/v1/kv/state/99").status == 200
        for log in (newcomer.log(), seed_cluster.node(1).log()):
            assert newcomer.ticket not in log
            assert COOKIE not in log
        assert newcomer.stop() == 0
        # The node has persisted everything, so it restarts without a ticket, cluster secret or node ID.
        newcomer.joins = False
        newcomer.start()
        newcomer.wait_ready(60)
    finally:
        seed_cluster.node(1).request("POST", "/v1/cluster/remove", b'{"node_id": 2}')
        newcomer.kill_all_processes()


def test_a_learner_is_a_read_replica_for_dns(seed_cluster, tmp_path):
    newcomer = Newcomer(tmp_path / "replica", create_ticket(seed_cluster), "--learner", "--node-id", "9")
    newcomer.start()
    try:
        newcomer.wait_logged("caught up: node 9 is a learner in a cluster of 1 voters")
        newcomer.wait_ready(60)
        packet = sign("read=replica")
        assert seed_cluster.node(1).put(packet).status == 204
        wait_until(lambda: newcomer.resolves(packet), "the replica answers", 30)
        assert seed_cluster.node(1).roles()[9] == "learner"
        refusals = seed_cluster.node(1).status_field("refusals")
        assert "version" not in refusals, seed_cluster.node(
            1
        ).log()  # members dial it while it is still joining
        assert newcomer.put(sign("written=there")).status == 204  # writes are forwarded to the leader
    finally:
        seed_cluster.node(1).request("POST", "/v1/cluster/remove", b'{"node_id": 9}')
        newcomer.kill_all_processes()


def test_rejected_join_exits_with_a_message(seed_cluster, tmp_path):
    for query in ("?ttl=5", "?signed=true&ttl=0", "?signed=yes", "?signed=true&ttl=604801"):
        assert seed_cluster.node(1).request("GET", f"/cluster-ticket{query}").status == 400
    newcomer = Newcomer(tmp_path / "new", create_ticket(seed_cluster)[:-9])
    newcomer.data_dir = tmp_path / "not there yet"
    newcomer.assert_fails("copied all of it")
    newcomer.ticket = create_ticket(seed_cluster, "")
    newcomer.assert_fails("a plain ticket only locates the cluster")
    assert not newcomer.data_dir.exists()  # no files are left behind

    stranger = NodeProcess(9, tmp_path / "stranger", cookie="e2e-another-cookie-entirely")
    environment = stranger.environment() | {"ASPEN_TICKET": newcomer.ticket}
    assert (
        "different cluster secret"
        in run_aspen(*stranger.command()[len(ASPEN) :], environment=environment).stderr
    )


def test_admitted_node_keeps_its_join_state_if_startup_fails(seed_cluster, tmp_path):
    newcomer = Newcomer(tmp_path / "new", create_ticket(seed_cluster), "--node-id", "8", "--learner")
    newcomer.data_dir = tmp_path / "not there yet"
    with socket.create_server((newcomer.host, newcomer.dns_port)):
        newcomer.assert_fails(f"TCP {newcomer.host}:{newcomer.dns_port}: in use by")
        assert 8 not in seed_cluster.node(1).roles()  # the port check comes before the join request
        newcomer.joins = False  # `node run` skips that check, since the port's owner may be about to exit
        newcomer.arguments += ("--ticket", newcomer.ticket)
        newcomer.assert_fails(str(newcomer.dns_port))
    seed_cluster.node(1).request("POST", "/v1/cluster/remove", b'{"node_id": 8}')
    assert {"joined.toml", "identity.key"} <= {file.name for file in newcomer.data_dir.iterdir()}
