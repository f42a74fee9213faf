"""Checks a signed zone with dnsviz after 1,000 changes, signature renewals and a key rollover.

The check is repeated at each stage of a second rollover. dnsviz queries every zone from the root down, so it
runs on an isolated host where Aspen also serves the root zone.
"""

import asyncio
import json
import random
import time
from collections import Counter
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from aspen.dns.dnssec.rollover import Stage
from aspen.dns.wire.message import NS
from aspen.dns.wire.name import name_to_text
from aspen.state.zones.commands import ZoneEdit, ZoneStatus
from tests.support.dns.signed_world import APEX, DAY_S, HOUR_S, SignedWorld, random_changes
from tests.support.lab.lab import Host, in_namespace
from tests.support.programs import needs

pytestmark = pytest.mark.slow

ZONE = "example.com."
SERVER = "ns1.com."


async def changed_zone(world: SignedWorld) -> None:
    """Create and sign the zone and its ancestors, then apply 1,000 changes over 39 days."""
    rng = random.Random(1)
    for name in (".", "com.", ZONE):
        await world.create(zone=name, servers=(SERVER,), ns1="127.0.0.1")
        await world.secure(zone=name)
    await world.renew(DAY_S / 8, 3 * 8)
    first = (await world.status()).key_tag
    await world.roll_over()
    for number in range(1_000):
        result = await world.submit(ZoneEdit(APEX, random_changes(rng, ZONE)))
        assert result.status is ZoneStatus.DONE, result
        if number % 28 == 27:
            await world.renew(DAY_S / 8, 8)
    status = await world.status()
    assert first not in {key.tag for key in status.keys}


def names(world: SignedWorld) -> list[str]:
    """Return the zone's names that are not delegated. dnsviz adds nonexistent names itself."""
    cuts = tuple(each.owner for each in world.served() if each.rrtype == NS and each.owner != APEX)
    return [name_to_text(owner) for owner in world.made() if not owner.endswith(cuts)]


async def check_with_dnsviz(world: SignedWorld, host: Host, anchor: Path) -> None:
    """Assert that dnsviz reports no errors or warnings and that everything validates."""

    async def dnsviz(*arguments: str, given: str = "") -> str:
        result = await asyncio.to_thread(host.run_unchecked, "dnsviz", *arguments, given=given, timeout_s=120)
        assert result.returncode == 0, result.stderr
        return result.stdout

    query_names = names(world)
    probed = await dnsviz("probe", "-4", "-A", "-a", ".", "-x", f".:{SERVER}=127.0.0.1", *query_names)
    report = json.loads(await dnsviz("grok", "-P", "-t", str(anchor), given=probed))
    assert set(report) >= set(query_names)
    assert not [*find_values(report, "errors"), *find_values(report, "warnings")]
    statuses = Counter(each for each in find_values(report, "status") if isinstance(each, str))
    assert statuses["SECURE"] > 40
    assert statuses.keys() == {"SECURE", "VALID", "NOERROR"}
    seen = {key["key_tag"] for key in report[ZONE]["dnskey"]}
    assert seen == {key.tag for key in (await world.status()).keys}


def find_values(report: Any, name: str) -> Iterator[Any]:
    """Yield all values of this key, at any depth."""
    if isinstance(report, dict):
        yield from (value for key, value in report.items() if key == name)
        report = list(report.values())
    for value in report if isinstance(report, list) else ():
        yield from find_values(value, name)


@needs("dnsviz")
async def test_dnsviz_finds_no_error_after_a_thousand_changes(lab, tmp_path, monkeypatch):
    world = SignedWorld(tmp_path / "store", now_s=time.time() - 40 * DAY_S)
    world.pin_renewals(monkeypatch)
    host = lab.host("alone")
    anchor = tmp_path / "anchor"
    await changed_zone(world)
    # dnsviz uses real time, at which the signatures of the last few days are still valid.
    assert 0 < time.time() - world.now_s < 3 * DAY_S
    anchor.write_text(f". IN DNSKEY {(await world.status('.')).dnskey}\n")
    async with world.server(time.time()).serving(53, partial(in_namespace, host.namespace)):
        await check_with_dnsviz(world, host, anchor)
        await world.roll_over()
        checked_stages = []
        while rollovers := world.under_way():
            if rollovers[0].stage not in checked_stages:
                await check_with_dnsviz(world, host, anchor)
                checked_stages.append(rollovers[0].stage)
            await world.renew(HOUR_S)
        assert checked_stages == [Stage.PUBLISH, Stage.SUBMIT, Stage.RESIGN]
        await world.renew()  # removes the old keys' last signatures
        await check_with_dnsviz(world, host, anchor)
    world.store.close()
