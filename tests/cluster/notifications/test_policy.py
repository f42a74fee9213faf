"""When messages are sent and what they say, in simulated time."""

import msgspec

from aspen.base import limits
from aspen.cluster.notifications.core.messages import compose
from aspen.cluster.notifications.core.policy import Failure, Record, Schedule
from tests.cluster.notifications.examples import problem

A, B, C = map(problem, "abc")
NEW = "1 new problem"
RESOLVED = "1 problem resolved"
REFUSED = Failure("refused")
UNKNOWN = Failure("no answer", "unknown")
PARTIAL = Failure("one has left", "some")


class Leader:
    def __init__(self, record=None):
        self.record = record or Record()
        self.schedule = Schedule(0)
        self.now_ms = 0

    def sees(self, seconds, *problems, silent=(), failure=None):
        """Return the titles of the messages that are attempted meanwhile, by their time in seconds."""
        attempts = {}
        for _ in range(seconds // 10):
            if update := self.schedule.observe(self.record, problems, silent, self.now_ms):
                self.message = compose(update, "ns1")
                attempts[self.now_ms // 1_000] = self.message.title.removeprefix("Aspen: ")
                self.record = self.schedule.conclude(self.record, update, failure, self.now_ms)
            self.now_ms += 10_000
        return attempts


def test_incident_has_one_message_and_its_end_another():
    leader = Leader()
    assert leader.sees(600, A) == {60: NEW}
    assert leader.message.body == (
        "Warning: The disk of a is full.\nSince 2027-01-15 08:00 UTC, on ns1.\n"
        "Free some space.\n\nSent by ns1."
    )
    assert leader.sees(600) == {660: RESOLVED}
    assert leader.message.body.startswith("Resolved: The disk of a is full.")
    assert leader.record == Record()


def test_short_problems_in_a_row_send_nothing():
    leader = Leader()
    assert not any(leader.sees(50, each) for each in (A, B, A, C))


def test_changes_are_grouped_and_messages_a_minute_apart():
    leader = Leader()
    assert leader.sees(20, A) == leader.sees(20, A, B) == {}
    assert leader.sees(600, A, B, C) == {80: "2 new problems", 140: f"{NEW}, 2 still open"}


def test_new_leader_repeats_nothing_although_it_finds_the_problem_late():
    old = Leader()
    old.sees(100, A)
    new = Leader(old.record)
    assert new.sees(50) == new.sees(550, A) == {}
    assert new.sees(100) == {660: RESOLVED}


def test_problem_of_a_silent_member_is_not_resolved():
    leader = Leader()
    leader.sees(100, A)
    assert leader.sees(500, silent=[1]) == {}
    assert leader.sees(100, silent=[2]) == {660: RESOLVED}


def test_problem_that_gets_worse_is_not_resolved():
    leader = Leader()
    leader.sees(100, problem("a", code="disk_filling"))
    assert leader.sees(100, problem("a", "critical")) == {160: NEW}
    assert leader.message.kind == "failure"
    assert leader.sees(100) == {260: RESOLVED}
    assert leader.record == Record()


def test_both_stages_stay_open_if_different_members_have_them():
    failing = problem("", code="resolver_failing")
    down = problem("", "critical", node_ids=[2], code="resolvers_down")
    leader = Leader()
    leader.sees(100, failing)
    assert leader.sees(500, down, failing) == {160: f"{NEW}, 1 still open"}


def test_retries_back_off_until_the_destination_works():
    leader = Leader()
    assert list(leader.sees(1_000, A, failure=REFUSED)) == [60, 70, 90, 130, 210, 370, 670, 970]
    assert leader.sees(1_000) == {1_270: "notifications work again"}
    assert leader.record == Record()


def test_partial_delivery_is_not_repeated_by_any_leader():
    old = Leader()
    assert old.sees(1_000, A, failure=PARTIAL) == {60: NEW}
    new = Leader(old.record)
    assert new.sees(1_000, failure=PARTIAL) == {60: RESOLVED}
    assert new.record.failure == PARTIAL.reason


def test_unknown_outcome_is_repeated_a_few_times():
    leader = Leader()
    assert leader.sees(1_000, A, failure=UNKNOWN) == {60: NEW, 120: NEW, 180: NEW}
    assert list(leader.sees(1_000, failure=UNKNOWN).values()) == [RESOLVED] * 3
    assert leader.record.failure == UNKNOWN.reason


def test_alarm_that_may_have_arrived_gets_its_recovery():
    leader = Leader()
    assert leader.sees(70, A, failure=UNKNOWN) == {60: NEW}
    assert leader.sees(1_000) == {120: NEW, 190: RESOLVED}
    assert leader.record == Record()


def test_refusals_do_not_use_up_the_repeats():
    leader = Leader()
    leader.sees(70, A, failure=UNKNOWN)
    leader.sees(1_000, A, failure=REFUSED)
    assert list(leader.sees(1_000, A).values()) == [NEW]


def test_flood_fits_into_a_message_and_a_setting():
    leader = Leader()
    node_ids = range(2**62, 2**62 + limits.RAFT_MEMBERS)
    flood = [problem(f"{number}{'🌲' * 500}", node_ids=node_ids) for number in range(1_100)]
    assert leader.sees(200, *flood) == {60: "1000 new problems"}
    assert "to see 990 more" in leader.message.body
    assert len(leader.message.body) < 10_000
    assert len(msgspec.msgpack.encode(leader.record)) < limits.SETTING_VALUE_BYTES
    assert leader.sees(100) == {260: "1000 problems resolved"}


def test_record_keeps_its_replicated_format():
    leader = Leader()
    leader.sees(100, A)
    announced = {bytes.fromhex("fde15f290636b5bd"): [[1], A.summary]}
    assert msgspec.msgpack.encode(leader.record) == msgspec.msgpack.encode(
        {"announced": announced, "failure": None, "may_have_arrived": False}
    )
    released = msgspec.msgpack.encode({"announced": announced, "failure": "refused"})
    assert msgspec.msgpack.decode(released, type=Record) == leader.record.with_failure(REFUSED)
