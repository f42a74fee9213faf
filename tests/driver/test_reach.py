"""Who is silent, and how many more losses a cluster bears, and where a member's dashboard is."""

import pytest

from aspen.node.status import dashboard_url, reach_of
from aspen.raft.core.messages import ConfState
from aspen.raft.core.roster import Member, Roster


def roster(conf: ConfState) -> Roster:
    ids = sorted({*conf.voters, *conf.voters_outgoing, *conf.learners})
    members = tuple(Member(node_id, bytes([node_id]) * 32, (), b"c" * 16) for node_id in ids)
    return Roster(conf_state=conf, members=members)


@pytest.mark.parametrize(
    ("voters", "heard", "spare", "outlook"),
    [
        (5, {1, 2, 3, 4, 5}, 2, "writes continue after 2 more losses"),
        (3, {1, 2, 3}, 1, "writes continue after 1 more loss"),
        (3, {1, 2}, 0, "the next loss stops all writes"),
        (3, {1}, -1, "nothing can be written until 1 more is back"),
        (2, {1, 2}, 0, "the next loss stops all writes"),
        (1, {1}, 0, "the next loss stops all writes"),
    ],
)
def test_losses_a_cluster_bears(voters, heard, spare, outlook):
    reach = reach_of(roster(ConfState(tuple(range(1, voters + 1)))), heard)
    assert (reach.voters, reach.voters_heard, reach.spare) == (voters, len(heard), spare)
    assert reach.outlook == outlook
    assert set(reach.silent) == set(range(1, voters + 1)) - heard


def test_a_silent_learner_costs_no_majority():
    reach = reach_of(roster(ConfState((1, 2, 3), learners=(4,))), {1, 2, 3})
    assert (reach.silent, reach.voters, reach.spare) == ((4,), 3, 1)
    assert str(reach) == "node 4 is silent: 3 of 3 voters are heard, writes continue after 1 more loss"


def test_silent_members_have_their_names():
    reach = reach_of(roster(ConfState((1, 2, 3))), {1}, {1: "db-1", 3: "db-3"})
    assert str(reach).startswith("nodes 2, 3 (db-3) are silent: 1 of 3 voters is heard")


def test_while_voters_change_both_halves_need_a_majority():
    changing = roster(ConfState((1, 2, 3), voters_outgoing=(1, 4, 5)))
    assert reach_of(changing, {1, 2, 3}).spare == -1
    assert reach_of(changing, {1, 2, 3, 4}).spare == 0


def test_a_node_without_a_cluster_misses_nobody():
    reach = reach_of(Roster(), {1})
    assert (str(reach), reach.silent, reach.spare) == ("", (), 0)


@pytest.mark.parametrize(
    ("listener", "hosts", "url"),
    [
        (b"0.0.0.0:8080", ["192.0.2.1", "10.0.0.1"], "http://192.0.2.1:8080/ui/"),
        (b"[::]:8080", ["2001:db8::1"], "http://[2001:db8::1]:8080/ui/"),
        (b"10.0.0.1:81", ["192.0.2.1"], "http://10.0.0.1:81/ui/"),
        (b"127.0.0.1:8080", ["192.0.2.1"], ""),
        (b"127.0.0.1:8081", ["127.0.0.1"], "http://127.0.0.1:8081/ui/"),
        (None, ["192.0.2.1"], ""),
        (b"0.0.0.0:8080", [], ""),
    ],
)
def test_a_dashboard_has_a_url_if_others_reach_it(listener, hosts, url):
    assert dashboard_url(listener, hosts) == url
