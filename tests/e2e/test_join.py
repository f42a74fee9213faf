"""`aspen cluster join`: one command on a new machine, killed at will, turned away with a code."""

import socket
from pathlib import Path

import pytest

from aspen.limits import RAFT_COMPACT_ENTRIES
from tests.support.e2e.clients import sign
from tests.support.e2e.cluster import COOKIE, Cluster, NodeProcess, running
from tests.support.e2e.forked import ASPEN, run_aspen
from tests.support.e2e.processes import wait_until

pytestmark = pytest.mark.long


class Newcomer(NodeProcess):
    """A machine that is told a ticket and nothing else; its log is what the command prints."""

    def __init__(self, data_dir: Path, ticket: str, *arguments: str) -> None:
        super().__init__(0, data_dir)
        self.ticket, self.arguments, self.joins = ticket, arguments, True

    def command(self) -> list[str]:
        ports = ["--dns-port", str(self.dns_port), "--quic-port", str(self.quic_port)]
        ports += ["--http-addr", f"{self.host}:{self.http_port}", "--host", self.host]
        command = ["cluster", "join", self.ticket] if self.joins else ["node", "run"]
        return [*ASPEN, *command, "--data-dir", str(self.data_dir), *ports, *self.arguments]

    def environment(self) -> dict[str, str]:
        return {k: v for k, v in super().environment().items() if k not in ("ASPEN_COOKIE", "ASPEN_PEERS")}

    def gives_up(self, says: str) -> None:
        done = run_aspen(*self.command()[len(ASPEN) :], environment=self.environment())
        assert (done.returncode, says in done.stderr, "Traceback" in done.stderr) == (2, True, False), done

    def says(self, line: str, since: int = 0) -> None:
        wait_until(lambda: line in self.log()[since:] or not self.alive, f"it says {line!r}", 60)
        assert line in self.log()[since:], self.log()


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    """A node with some state that its log doesn't have any more, so that newcomers need a snapshot."""
    settings = {"ASPEN_LOG_KEEP_ENTRIES": "1", "ASPEN_IROH_ENABLE_MDNS": "false"}
    with running(tmp_path_factory.mktemp("home"), 1, settings=settings) as cluster:
        for i in range(RAFT_COMPACT_ENTRIES + 64):
            assert cluster.node(1).request("PUT", f"/v1/kv/state/{i % 100}", b"x" * 5_000).status == 200
        cut = cluster.node(1).request("POST", "/v1/cluster/snapshot", b"{}")
        assert cut.json["first_index"] > 1
        yield cluster


def ticket_of(home: Cluster, query: str = "?signed=true") -> str:
    return home.node(1).request("GET", f"/cluster-ticket{query}").json["ticket"]


def test_killed_anywhere_on_the_way_and_started_again_it_is_one_member(home, tmp_path):
    newcomer = Newcomer(tmp_path / "new", ticket_of(home))
    try:
        for line in ("node(s) of cluster", "admitted as node 2", "of 2 voters"):
            seen = len(newcomer.log())
            newcomer.start()
            newcomer.says(line, seen if line == "node(s) of cluster" else 0)
            newcomer.kill()
            assert len(home.node(1).roles()) <= 2
        newcomer.start()
        wait_until(lambda: home.node(1).roles() == {1: "voter", 2: "voter"}, "it votes", 60)
        newcomer.wait_ready(60)
        newcomer.says("node 2 is one of 2 voters")
        assert newcomer.request("GET", "/v1/kv/state/99").status == 200
        for told in (newcomer.log(), home.node(1).log()):
            assert newcomer.ticket not in told
            assert COOKIE not in told
        assert newcomer.stop() == 0
        # It has all in writing: no ticket, no cookie, no node id.
        newcomer.joins = False
        newcomer.start()
        newcomer.wait_ready(60)
    finally:
        home.node(1).request("POST", "/v1/cluster/remove", b'{"node_id": 2}')
        newcomer.end_whatever_is_left()


def test_a_learner_is_a_read_replica_for_dns(home, tmp_path):
    newcomer = Newcomer(tmp_path / "replica", ticket_of(home), "--learner", "--node-id", "9")
    newcomer.start()
    try:
        newcomer.says("caught up: node 9 is a learner in a cluster of 1 voters")
        newcomer.wait_ready(60)
        packet = sign("read=replica")
        assert home.node(1).put(packet).status == 204
        wait_until(lambda: newcomer.resolves(packet), "the replica answers", 30)
        assert home.node(1).roles()[9] == "learner"
        refusals = home.node(1).says("refusals")
        assert "version" not in refusals, home.node(1).log()  # members dial it while it is still asking
        assert newcomer.put(sign("written=there")).status == 204  # and takes writes to the leader
    finally:
        home.node(1).request("POST", "/v1/cluster/remove", b'{"node_id": 9}')
        newcomer.end_whatever_is_left()


def test_turned_away_it_ends_with_a_message_and_a_code(home, tmp_path):
    for query in ("?ttl=5", "?signed=true&ttl=0", "?signed=yes", "?signed=true&ttl=604801"):
        assert home.node(1).request("GET", f"/cluster-ticket{query}").status == 400
    newcomer = Newcomer(tmp_path / "new", ticket_of(home)[:-9])
    newcomer.data_dir = tmp_path / "not there yet"
    newcomer.gives_up("copied whole")
    newcomer.ticket = ticket_of(home, "")
    newcomer.gives_up("a plain ticket only locates the cluster")
    assert not newcomer.data_dir.exists()  # nothing is left lying about

    stranger = NodeProcess(9, tmp_path / "stranger", cookie="e2e-another-cookie-entirely")
    environment = stranger.environment() | {"ASPEN_TICKET": newcomer.ticket}
    assert (
        "different cluster secret"
        in run_aspen(*stranger.command()[len(ASPEN) :], environment=environment).stderr
    )


def test_a_node_that_was_let_in_and_cannot_start_keeps_what_it_was_told(home, tmp_path):
    newcomer = Newcomer(tmp_path / "new", ticket_of(home), "--node-id", "8", "--learner")
    newcomer.data_dir = tmp_path / "not there yet"
    with socket.create_server((newcomer.host, newcomer.dns_port)):
        newcomer.gives_up(f"TCP {newcomer.host}:{newcomer.dns_port}: in use by")
        assert 8 not in home.node(1).roles()  # it has not even asked
        newcomer.joins = False  # `node run` doesn't look first: what listens may be a moment from its end
        newcomer.arguments += ("--ticket", newcomer.ticket)
        newcomer.gives_up(str(newcomer.dns_port))
    home.node(1).request("POST", "/v1/cluster/remove", b'{"node_id": 8}')
    assert {"joined.toml", "identity.key"} <= {file.name for file in newcomer.data_dir.iterdir()}
