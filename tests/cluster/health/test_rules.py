"""The table of codes, and the rules by which reports become one list."""

import re
from pathlib import Path

import pytest
from msgspec import msgpack

from aspen.base import limits
from aspen.cluster.health import codes
from aspen.cluster.health.backups import stopped_backups
from aspen.cluster.health.endpoints import PUBLIC, group_by_check
from aspen.cluster.health.listing import Survey
from aspen.cluster.health.merge import member_labels, merge
from aspen.cluster.health.report import Observation, Onsets, Report

NAMES = {1: "ns1", 2: "ns2", 3: "ns3"}
DAY_MS = 86_400_000


def listed(*reports, names=NAMES):
    by_member = dict(enumerate(reports, start=1))
    return Survey(merge(by_member, member_labels(names)), names).complete_list().problems


def report(*observations, is_current=True):
    return Report(observations, is_current)


@pytest.mark.parametrize("code", codes.CODES.values(), ids=list(codes.CODES))
def test_code_has_a_remedy_and_is_documented(code):
    [problem] = listed(report(Observation(code, name="x")))
    assert re.fullmatch(r"[A-Z`][^{}]{20,}\.", problem.remedy)
    assert "{" not in problem.summary
    manual = (Path(__file__).parents[3] / "docs/reference/health.md").read_text()
    [row] = [
        line
        for line in manual.partition("| Critical |")[2].partition("\n\n")[0].splitlines()
        if f"`{code.name}`" in line
    ]
    assert f"`{code.name}`" in row.split("|")[2 if code.severity == "critical" else 3]


def test_what_all_members_report_appears_once_with_the_earliest_time():
    [problem] = listed(*(report(Observation(codes.RESOLVER_FAILING, "a", since_ms=ms)) for ms in (7, 5, 9)))
    assert (problem.summary, problem.since_ms) == ("A resolver is failing for ns1, ns2 and ns3: a.", 5)


def test_details_that_differ_are_attributed():
    [problem] = listed(*(report(Observation(codes.RESOLVER_FAILING, details)) for details in "ab"))
    assert problem.summary.endswith(": on ns1, a; on ns2, b.")


def test_lost_quorum_hides_its_consequences_and_nothing_else():
    own = (codes.DISK_FILLING, codes.NO_LEADER, codes.MEMBER_BEHIND, codes.WORK_OVERDUE, codes.NO_QUORUM)
    others = (Observation(codes.MEMBER_UNREACHABLE, node_id=node_id) for node_id in (2, 3))
    quorum, disk = listed(report(*map(Observation, own), *others, is_current=False))
    assert (quorum.code, disk.code) == ("no_quorum", "disk_filling")
    assert [member.name for member in quorum.members] == ["ns2", "ns3"]


def test_member_that_is_behind_speaks_only_for_itself():
    own = (codes.NO_LEADER, codes.SERVICE_DOWN, codes.MEMBER_BEHIND)
    [problem] = listed(report(), report(*map(Observation, own), is_current=False))
    assert problem.summary == "ns2 is out of sync."


def test_members_with_the_same_name_stay_apart():
    full = report(Observation(codes.DISK_FULL))
    problems = listed(full, full, names={1: "host", 2: "host"})
    assert [problem.subject.name for problem in problems] == ["node 1", "node 2"]


def test_problem_keeps_its_time_until_it_ends():
    onsets = Onsets()
    onsets.update([Observation(codes.DISK_FULL, "96 %")], 1)
    assert onsets.update([Observation(codes.DISK_FULL, "97 %")], 2)[0].since_ms == 1
    onsets.update([], 3)
    assert onsets.update([Observation(codes.DISK_FULL)], 4)[0].since_ms == 4


def test_one_entry_stands_for_the_problems_beyond_the_limit():
    many = (Observation(codes.ZONE_EXPIRED, name=f"zone{number}") for number in range(1_000))
    *zones, rest, disk = Onsets().update([*many, Observation(codes.DISK_FULL)], 1)
    assert (len(zones), rest.name, disk.code) == (limits.PROBLEMS_PER_CODE, "", codes.DISK_FULL)


@pytest.mark.parametrize(
    ("days", "today", "has_stopped"),
    [
        pytest.param([], 99, False, id="never"),
        pytest.param([1.1, 1.2], 99, False, id="on one day"),
        pytest.param([1, 2, 3], 4.9, False, id="one daily backup missed"),
        pytest.param([1, 2, 3], 5.1, True, id="two daily backups missed"),
        pytest.param([1, 8, 15], 28, False, id="one weekly backup missed"),
        pytest.param([1, 8, 15], 30, True, id="two weekly backups missed"),
        pytest.param([1, 2, 3, 30], 33, True, id="after an earlier gap"),
    ],
)
def test_backups_have_stopped_after_twice_their_interval(days, today, has_stopped):
    times_ms = [int(day * DAY_MS) for day in days]
    assert any(stopped_backups({1: times_ms[::2], 2: times_ms[1::2]}, today * DAY_MS)) == has_stopped


def test_report_keeps_its_released_format():
    seen = Observation(codes.ZONE_EXPIRED, name="a", apex=b"\1a\0")
    code = {"name": "zone_expired", "severity": "critical", "subject_kind": "zone"}
    code |= {"headline": seen.code.headline, "remedy": seen.code.remedy, "needs_leader": False}
    fields = {"code": code, "details": "", "name": "a", "node_id": 0, "since_ms": 0}
    fields |= {"is_name_private": False, "quotes_zones": False}
    expected = {"observations": [fields], "is_current": True, "backups_ms": []}
    assert msgpack.encode(Report((seen.for_report(),))) == msgpack.encode(expected)


def test_public_check_does_not_name_its_subject():
    seen = Observation(codes.SERVICE_UNDECIDABLE, "too few voters", "secret-service")
    [check] = group_by_check([seen], (), str)
    assert check.resource is PUBLIC
    assert check.reason == "a service may not fail over: too few voters (see `aspen service list`)"
