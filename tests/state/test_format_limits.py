"""The limits that `apply` reads are part of the replicated format, so they must never change."""

from importlib import import_module
from pathlib import Path

import pytest

from aspen.base import limits
from aspen.base.limits import format as format_limits
from tests.state.reachable import Definition, load, path_to, reachable_from

PINNED = {
    "DNS_NAME_BYTES": 255,
    "DNS_LABEL_BYTES": 63,
    "DNS_NAME_POINTERS": 127,
    "DNS_CNAME_CHAIN": 8,
    "DNS_ORIGIN_BYTES": 101,
    "DNS_PRECOMPUTED_BYTES": 65_535,
    "TTL_MAX_S": 2_147_483_647,
    "PKARR_PACKET_BYTES": 1_000,
    "PKARR_PAYLOAD_BYTES": 1_072,
    "PKARR_PUT_BATCH": 256,
    "PKARR_EXPIRE_BATCH": 256,
    "PKARR_SOURCE_BYTES": 6,
    "PKARR_EVENTS": 100_000,
    "KV_KEY_BYTES": 500,
    "KV_VALUE_BYTES": 1_048_576,
    "KV_RESERVED_PREFIX": b"_system:",
    "KV_BATCH_KEYS": 100,
    "KV_BATCH_COMMANDS": 128,
    "KV_COMMAND_BYTES": 2_097_152,
    "KV_SCAN_BYTES": 8_388_608,
    "KV_DELETE_RANGE_KEYS": 1_000,
    "KV_DELETE_RANGE_BYTES": 8_388_608,
    "KV_HISTORY_EVENTS": 200_000,
    "KV_HISTORY_BYTES": 134_217_728,
    "KV_HISTORY_EVENT_BYTES": 64,
    "KV_HISTORY_COLLECT": 64,
    "KV_REQUEST_ID_BYTES": 128,
    "KV_REQUEST_MS": 600_000,
    "KV_REQUESTS": 100_000,
    "KV_REQUEST_RESULT_BYTES": 4_096,
    "REQUEST_CONTINUATION_BYTES": 524_288,
    "REQUEST_REFRESH_MS": 10_000,
    "KV_REQUESTS_COLLECT": 16,
    "LEASES": 100_000,
    "LEASE_TTL_MIN_MS": 1_000,
    "LEASE_TTL_MAX_MS": 31_536_000_000,
    "LEASE_BATCH": 100,
    "SETTING_NAME_BYTES": 500,
    "SETTING_VALUE_BYTES": 262_144,
    "CLOCK_REWIND_BATCH": 1_000,
    "ZONES": 10_000,
    "ZONE_RECORDS": 5_000_000,
    "ZONE_NAME_BYTES": 253,
    "ZONE_TTL_MIN_S": 60,
    "ZONE_TTL_MAX_S": 604_800,
    "ZONE_RRSET_BYTES": 64_000,
    "ZONE_NODE_BYTES": 1_048_576,
    "ZONE_UPDATE_CHANGES": 10_000,
    "ZONE_UPDATE_BYTES": 1_048_576,
    "ZONE_STEP_BYTES": 3_145_728,
    "ZONE_SETTING_ENTRIES": 64,
    "ZONE_SETTING_CHARS": 255,
    "ZONE_STAGES": 16,
    "ZONE_STAGE_RECORDS": 1_000,
    "ZONE_STAGE_BYTES": 262_144,
    "ZONE_STAGE_MS": 300_000,
    "ZONE_COLLECT_NAMES": 2_000,
    "ZONE_CHANGES": 1_000,
    "ZONE_CHANGES_BYTES": 4_194_304,
    "ZONE_SIGNED_CHANGES": 100,
    "ZONE_SIGNED_CHANGES_BYTES": 256,
    "ZONE_DIFFERENCE_RECORDS": 5_000,
    "ANNOTATION_BYTES": 65_535,
    "ANNOTATION_COMMAND_BYTES": 524_288,
    "ANNOTATION_ZONE_BYTES": 33_554_432,
    "ZONE_REFRESH_ERROR_CHARS": 400,
    "HISTORY_AUTHOR_CHARS": 2_048,
    "AUDIT_ENTRY_RECORDS": 100,
    "AUDIT_ENTRY_RECORD_BYTES": 16_384,
    "AUDIT_DESCRIPTION_BYTES": 262_144,
    "AUDIT_TRIM_ENTRIES": 1_000,
    "DNSSEC_MIN_VALIDITY_S": 86_400,
}
"""Add a line for each new limit. Never change a line: released versions apply the log with these values."""

NOT_REPLICATED = {
    "aspen.state.store.environment": "how the store's files are opened and synced",
    "aspen.state.store.durable_root": "when the store is synced",
    "aspen.state.store.idle_reads": "how many read transactions are reused",
    "aspen.state.store.integrity": "how a scan begins",
    "aspen.state.store.scan": "the pace of a scan",
    "aspen.state.store.renewals.merge": "when deferred renewals reach their tables",
    "aspen.state.store.renewals.logical_packets": "how pending renewals are indexed in memory",
    "aspen.state.store.renewals.writer": "which renewals are deferred",
    "aspen.state.state_hash": "the state hashes that a node keeps in memory",
    "aspen.base.limits.DNS_CHANGE_RING_SIZE": "when a node empties its DNS caches",
}
"""The modules that may read tunable limits, and the limit that any may read, with what they decide."""


def is_tunable(module):
    return module.startswith("aspen.base.limits") and module != "aspen.base.limits.format"


@pytest.fixture(scope="module")
def reached():
    methods = ("begin", "apply", "end")
    roots = ["Machine", *(f"Machine.{method}" for method in methods)]
    return reachable_from(*(Definition("aspen.state.machine", name) for name in roots))


def test_values_are_pinned():
    assert {name: value for name, value in vars(format_limits).items() if name.isupper()} == PINNED


def test_limits_module_repeats_them():
    assert {name: getattr(limits, name) for name in PINNED} == PINNED


def test_apply_reads_no_tunable_limit(reached):
    found = {
        f"{path_to(reader, reached)} > {read}"
        for reader in reached
        if not is_tunable(reader.module) and reader.module not in NOT_REPLICATED
        for read in load(reader.module).references(reader.name)
        if is_tunable(read.module) and str(read) not in NOT_REPLICATED
    }
    assert not found, "Read these from aspen.base.limits.format:\n" + "\n".join(sorted(found))


def own_numbers(reached):
    """Return the numeric constants outside `limits` that `apply` reads, as `NAME = VALUE`."""
    return {
        f"{each.name.lstrip('_')} = {value}"
        for each in reached
        if not each.module.startswith("aspen.base.limits") and each.module not in NOT_REPLICATED
        if type(value := getattr(import_module(each.module), each.name, None)) in (int, float)
    }


def test_numbers_in_the_modules_of_apply_are_pinned(reached):
    """A module's own constant looks tunable. Add a line only for one that is part of the format."""
    pinned = Path(__file__).with_name("format_numbers.txt").read_text().splitlines()
    assert own_numbers(reached) == set(pinned)


def test_apply_reads_every_format_limit(reached):
    """This also shows that the search finds the handlers, the validators and what they call."""
    assert {each.name for each in reached if each.module == "aspen.base.limits.format"} == set(PINNED)
