"""Who counts as intact for a damaged member, and whose turn it is to be repaired."""

from aspen.cluster import repair
from aspen.cluster.repair import Inquirers, Inquiry, Stage, Witnesses


def test_each_verdict_needs_a_new_scan():
    inquirers = Inquirers()
    assert inquirers.on_inquiry(2, Inquiry(b"first", Stage.SEARCHING), now_s=1) == 1
    assert inquirers.on_inquiry(2, Inquiry(b"first", Stage.WAITING), now_s=2) == 1
    assert inquirers.on_inquiry(2, Inquiry(b"second", Stage.SEARCHING), now_s=3) == 3


def test_members_are_repaired_one_at_a_time():
    inquirers = Inquirers()
    for stage, allowed in [(Stage.SEARCHING, [1, 3]), (Stage.WAITING, [1]), (Stage.REFILLING, [])]:
        inquirers.on_inquiry(2, Inquiry(b"verdict", stage), now_s=0)
        assert [node_id for node_id in (1, 3) if inquirers.is_turn_of(node_id, now_s=1)] == allowed
    assert inquirers.is_turn_of(3, now_s=60)  # Node 2 has fallen silent.


def test_a_witness_is_intact_reachable_and_able_to_catch_up():
    witnesses = Witnesses(b"verdict")
    replies = {
        2: repair.Testimony(b"verdict", is_intact=True, applied_index=99),
        3: repair.Testimony(b"verdict", is_intact=True, applied_index=98),
        4: repair.Testimony(b"verdict", is_intact=False, applied_index=200),
        5: repair.Testimony(b"an earlier verdict", is_intact=True, applied_index=200),
    }
    for node_id, reply in replies.items():
        witnesses.on_testimony(node_id, reply, first_index=100, now_s=0)
    assert witnesses.current(now_s=1) == [2]
    assert witnesses.current(now_s=60) == []
