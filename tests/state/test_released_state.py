"""Replaying a log gives the same state as in the released versions, byte for byte.

Members of different versions apply the same entries, and a node replays its log after a restart. A released
digest therefore never changes, and a mismatch means that `apply` has changed. The logs are defined in
`workloads_*.py`, and `golden.py` computes their digests.
"""

import hashlib
from contextlib import suppress
from itertools import product
from typing import get_args

import pytest

from aspen.dns.wire.rdata import read_rdata
from aspen.errors import DnsWireError
from aspen.state.commands import Command
from aspen.state.level import FIRST_LEVEL, LEVEL, LEVELS
from aspen.state.state_hash import hash_state
from tests.state.golden import UNRELEASED, read_digests
from tests.support.releases import PREVIOUS_RELEASE, releases_with
from tests.support.state.golden_log import WORKLOADS, Log, tag_of
from tests.support.state.workloads_random import mixed_commands

GOLDEN = read_digests()
ADDED_AT_LEVEL = {
    2: ("ZoneEdit", "ZoneChunk", "PacketReplace"),
    3: (
        "ZoneSignedDiff",
        "ZoneSign",
        "ZonePresigned",
        "ZoneUnsign",
        "ZoneSetPrimaries",
        "ZoneRefresh",
        "ZoneSecondaryStatus",
    ),
    4: ("PacketsPut",),
    5: ("ZoneAttributed", "ZoneRestore", "ZoneTrimHistory"),
    6: ("ClockRewind", "PacketsFrom", "PacketsEvict"),
    7: (
        "LeaseCheckpoint",
        "ZoneLayers",
        "ZoneAddSecondary",
        "ZoneReconfigure",
        "ZoneConfirm",
        "ZoneCatalogMember",
        "Audited",
        "AuditMembership",
        "AuditTrim",
        "SettingsSwap",
    ),
    8: ("ZoneNsec3Chunk", "ZoneRestrictedMember"),
    9: ("Idempotent", "Conditional"),
    11: ("KvBatch",),
}
"""The command types above the first level and up to `BASE_LEVEL`, which `LEVELS` doesn't list."""
LOGS = list(WORKLOADS)


@pytest.mark.parametrize("name", LOGS)
def test_log_gives_its_golden_digests(name):
    assert name in GOLDEN, f"Run: python tests/state/golden.py {name}"
    log = Log()
    WORKLOADS[name](log)
    assert log.finish() == GOLDEN[name].digests


def test_every_digest_has_a_log():
    assert set(GOLDEN) <= set(WORKLOADS)


@pytest.mark.parametrize("kind", get_args(Command), ids=lambda kind: kind.__name__)
def test_command_type_has_a_digest_of_its_release(kind):
    old_level = next(
        (level for level, names in ADDED_AT_LEVEL.items() if kind.__name__ in names), FIRST_LEVEL
    )
    releases = releases_with(level=LEVELS.get(kind, old_level))
    release = releases[0].name if releases else UNRELEASED
    tags = {
        tag for each in GOLDEN.values() if each.release == release for tag in each.digests.tags.split(",")
    }
    assert str(tag_of(kind)) in tags, "Add a golden log in which it succeeds: see aspen/README.md."


def test_at_most_one_level_is_unreleased():
    assert LEVEL - PREVIOUS_RELEASE.level in (0, 1), "Add the last release to tests/support/releases.py."


def test_state_hash_matches_the_first_release():
    """Members of different versions compare this hash. The expected value comes from 0.1.0."""
    log = Log()
    log.hash_every = 0
    mixed_commands(log, seed=1)
    with log.store.read() as txn:
        assert hash_state(txn, log.store.tables).hex().startswith("5d4f329fbf7ef63823ae738299088b3e")


def test_record_type_table_matches_the_release():
    """`apply` uses it for every type, and the golden logs have only some of them."""
    digest = hashlib.blake2b(digest_size=8)
    for rrtype, pattern, size in product(range(260), (b"\0", b"\1\0\0"), range(30)):
        with suppress(DnsWireError):
            digest.update(repr((rrtype, read_rdata((pattern * size)[:size], rrtype, 0, size))).encode())
    assert digest.hexdigest() == "342c82ef7354246a"
