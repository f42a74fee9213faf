"""The rules by which verdicts are reached and addresses are selected."""

import pytest

from aspen.base.limits import CHECK_CHANGES
from aspen.client import CheckConfig
from aspen.services.checks.core.config import ServiceCheck
from aspen.services.checks.core.decision import Decision, Registrations, decide
from aspen.services.checks.core.verdicts import ProbeResult, StoredVerdict, VerdictTracker, Votes

VERDICTS = {"+": "passing", "-": "failing", "0": "abstaining", "?": "unknown"}
ADDRESSES = {
    "a": "192.0.2.1",
    "b": "192.0.2.2",
    "a6": "2001:db8::1",
    "spare": "198.51.100.9",
    "spare6": "2001:db8::9",
}
NAMES = {address: name for name, address in ADDRESSES.items()}
NO_REGISTRATIONS = Registrations()


class Service:
    """A service with three voters."""

    def __init__(self, **fields) -> None:
        self.fields = fields
        self.decision = Decision()

    def vote(self, registrations: Registrations = NO_REGISTRATIONS, **votes: str) -> set[str]:
        """List the given addresses with one vote per voter, as in `a="+-?"`. Return those that are served."""
        primaries = tuple(ADDRESSES[name] for name in votes if not name.startswith("spare"))
        backups = tuple(ADDRESSES[name] for name in votes if name.startswith("spare"))
        check = ServiceCheck("web", CheckConfig("tcp:80", primaries, backups, **self.fields))
        ballots = {1: {}, 2: {}, 3: {}}
        for target in check.targets.values():
            for node_id, sign in enumerate(votes[NAMES[target.address]], start=1):
                if sign != "?":
                    ballots[node_id][target.probe_id] = StoredVerdict(VERDICTS[sign], "refused", 0)
        counted = Votes((1, 2, 3), ballots)
        self.decision = decide(check, self.decision, counted, registrations, 1)
        assert decide(check, self.decision, counted, registrations, 2) == self.decision
        return {NAMES[record.address] for record in self.decision.addresses.values() if record.in_dns}


@pytest.mark.parametrize("votes", ["++-", "+-?", "-??", "-00", "???"])
def test_a_minority_changes_nothing(votes):
    service = Service()
    service.vote(a="+++", b="+++")
    assert service.vote(a=votes, b="+++") == {"a", "b"}


def test_a_majority_removes_an_address():
    service = Service()
    service.vote(a="+++", b="+++")
    assert service.vote(a="--?", b="++?") == {"b"}


def test_a_new_address_waits_for_a_majority():
    assert Service().vote(a="+++", b="+??") == {"a"}


@pytest.mark.parametrize(
    ("votes", "served"),
    [
        ({"a": "---", "b": "+++", "spare": "+++"}, {"b"}),
        ({"a": "---", "spare": "+++"}, {"spare"}),
        ({"a": "---", "a6": "+++", "spare": "+++", "spare6": "+++"}, {"spare", "spare6"}),
        ({"a": "---", "a6": "+++", "spare": "---", "spare6": "+++"}, {"a6"}),
        ({"a": "+++", "a6": "---", "spare6": "+++"}, {"a", "spare6"}),
        ({"a": "+++", "spare": "+++", "spare6": "+++"}, {"a"}),
        ({"a": "---", "spare6": "+++"}, {"spare6"}),
        ({"a": "---", "a6": "000", "spare": "+++"}, {"spare"}),
    ],
)
def test_backups_take_over_by_family(votes, served):
    assert Service().vote(**votes) == served


def test_backups_leave_when_a_primary_returns():
    service = Service()
    service.vote(a="---", spare="+++")
    assert service.vote(a="++-", spare="+++") == {"a"}


def test_backups_stand_in_for_registered_instances():
    service = Service()
    assert service.vote(Registrations(families={4}, passing_families={4}), spare="+++") == set()
    assert service.vote(spare="+++") == {"spare"}


def test_a_faster_backup_waits_for_the_first_verdict_on_the_primary():
    assert Service().vote(a="+??", spare="+++") == set()


def test_replaced_addresses_stay_until_a_new_one_passes():
    service = Service()
    service.vote(a="+++")
    assert service.vote(b="???") == {"a"}
    assert service.vote(b="++?") == {"b"}


@pytest.mark.parametrize(("when_all_fail", "served"), [("all", {"a", "b"}), ("none", set())])
def test_all_fail(when_all_fail, served):
    assert Service(when_all_fail=when_all_fail).vote(a="---", b="---", spare="---") == served


def test_drained_addresses_never_return():
    assert Service().vote(Registrations(drained={"192-0-2-1"}), a="+++", b="---") == {"b"}


def test_draining_the_last_primary_brings_in_the_backup():
    assert Service().vote(Registrations(drained={"192-0-2-1"}), a="+++", spare="+++") == {"spare"}


def test_recent_changes_are_bounded():
    service = Service()
    for votes in ["+++", "---"] * CHECK_CHANGES:
        service.vote(a=votes)
    assert len(service.decision.changes) == CHECK_CHANGES
    assert service.decision.changes[0].reason == "refused"


@pytest.mark.parametrize(
    ("agreed", "results", "verdicts"),
    [
        ("pending", "+--+---+-++", "++++++----+"),
        ("pending", "--+", "--+"),
        ("passing", "+", "+"),
        ("passing", "--++", "???+"),
        ("passing", "---", "??-"),
        ("failing", "++", "?+"),
        ("passing", "+0-0", "+++0"),
        ("passing", "0", "0"),
    ],
)
def test_verdicts_need_consecutive_results(agreed, results, verdicts):
    (target,) = ServiceCheck("web", CheckConfig("tcp:80", ("192.0.2.1",), successes=2)).targets.values()
    tracker = VerdictTracker(target.probe, agreed)
    for result, expected in zip(results, verdicts, strict=True):
        tracker.record(ProbeResult(VERDICTS[result]), 0)
        assert ("unknown" if tracker.current is None else tracker.current.verdict) == VERDICTS[expected]
