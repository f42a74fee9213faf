"""Checks the comparison that the replay tests rely on."""

import pytest

from tests.support.released.differences import differences

EXPORTED_KEY = {"key": "a", "key_base64": "YQ==", "value": "7", "value_base64": "Nw==", "ttl": 599}
RECORD = {"name": "www", "type": "A", "ttl": 599}


def test_remaining_time_of_a_lease_may_differ_slightly():
    assert list(differences(EXPORTED_KEY, EXPORTED_KEY | {"ttl": 600}, "key")) == []


@pytest.mark.parametrize(
    ("old", "ttl"), [(EXPORTED_KEY, 599_000), (EXPORTED_KEY, 1), (EXPORTED_KEY, 599.0), (RECORD, 600)]
)
def test_other_changes_of_a_ttl_are_reported(old, ttl):
    assert list(differences(old, old | {"ttl": ttl}, "item")) == [f"item.ttl was 599, is {ttl}"]
