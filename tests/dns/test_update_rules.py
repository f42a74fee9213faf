"""Rules of TSIG keys: a rule that was shown is read as the same rule."""

import pytest

from aspen.dns.wire.name import name_from_text
from aspen.dns.zones.update_rules import checked_rule, first_forbidden
from aspen.errors import InputError
from aspen.state.zones.commands import ChangeKind, RecordUpdate


@pytest.mark.parametrize(
    ("given", "shown", "owner"),
    [
        ("WWW.Example.com. txt", "www.example.com TXT", "www.example.com"),
        (". TXT", ". TXT", "."),
        (r"a\. TXT", r"a\. TXT", r"a\."),
        ("*.dyn.test A, txt", "*.dyn.test A, TXT", "a.b.dyn.test"),
        ("_acme-challenge.* TXT", "_acme-challenge.* TXT", "_acme-challenge.a.test"),
    ],
)
def test_rules_in_their_usual_form(given, shown, owner):
    assert checked_rule(given) == checked_rule(shown) == shown
    change = RecordUpdate(ChangeKind.ADD, name_from_text(owner), 16, 60, b"\x01a")
    assert first_forbidden([change], [shown]) is None
    other = RecordUpdate(ChangeKind.ADD, name_from_text("other.example"), 16, 60, b"\x01a")
    assert first_forbidden([change, other], [shown]) is other


@pytest.mark.parametrize("never_matches", ["@ TXT", "www*.test", "www.*.test A", "*.dyn.* A", "www.test:A"])
def test_a_rule_that_never_matches_is_refused(never_matches):
    with pytest.raises(InputError, match="is no rule"):
        checked_rule(never_matches)
