"""dnsviz looks for errors in a zone that was changed a thousand times, while its signatures were renewed and
its keys exchanged, and at each stage of another rollover.

It asks the servers of all zones from the root on. So it runs on a host without a network, where the root zone
is one of ours, too.
"""

import asyncio
import json
import random
import shutil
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

ZONE, SERVER = "example.com.", "ns1.com."


async def changed_zone(world: SignedWorld) -> None:
    """The zone and those above it, signed; then 1,000 changes of the zone in 39 days."""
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
    """Names of the zone that it doesn't delegate. dnsviz adds some that aren't there."""
    cuts = tuple(each.owner for each in world.served() if each.rrtype == NS and each.owner != APEX)
    return [name_to_text(owner) for owner in world.made() if not owner.endswith(cuts)]


async def judge(world: SignedWorld, host: Host, anchor: Path) -> None:
    """dnsviz complains of nothing, and trusts all records, signatures, keys and delegations."""

    async def dnsviz(*arguments: str, given: str = "") -> str:
        done = await asyncio.to_thread(host.run_unchecked, "dnsviz", *arguments, given=given, timeout_s=120)
        assert done.returncode == 0, done.stderr
        return done.stdout

    asked = names(world)
    probed = await dnsviz("probe", "-4", "-A", "-a", ".", "-x", f".:{SERVER}=127.0.0.1", *asked)
    said = json.loads(await dnsviz("grok", "-P", "-t", str(anchor), given=probed))
    assert set(said) >= set(asked)
    assert not [*values_of(said, "errors"), *values_of(said, "warnings")]
    statuses = Counter(each for each in values_of(said, "status") if isinstance(each, str))
    assert statuses["SECURE"] > 40
    assert statuses.keys() == {"SECURE", "VALID", "NOERROR"}
    seen = {key["key_tag"] for key in said[ZONE]["dnskey"]}
    assert seen == {key.tag for key in (await world.status()).keys}


def values_of(said: Any, name: str) -> Iterator[Any]:
    """Whatever stands under this name, however deep."""
    if isinstance(said, dict):
        yield from (value for key, value in said.items() if key == name)
        said = list(said.values())
    for value in said if isinstance(said, list) else ():
        yield from values_of(value, name)


@pytest.mark.long
@pytest.mark.skipif(shutil.which("dnsviz") is None, reason="dnsviz is not installed")
async def test_dnsviz_finds_no_error_after_a_thousand_changes(lab, tmp_path):
    world = SignedWorld(tmp_path / "store", now_s=time.time() - 40 * DAY_S)
    host, anchor = lab.host("alone"), tmp_path / "anchor"
    await changed_zone(world)
    # dnsviz goes by the real time, at which signatures of the last days are valid, too.
    assert 0 < time.time() - world.now_s < 3 * DAY_S
    anchor.write_text(f". IN DNSKEY {(await world.status('.')).dnskey}\n")
    async with world.server(time.time()).serving(53, partial(in_namespace, host.namespace)):
        await judge(world, host, anchor)
        await world.roll_over()
        judged = []
        while rollovers := world.under_way():
            if rollovers[0].stage not in judged:
                await judge(world, host, anchor)
                judged.append(rollovers[0].stage)
            await world.renew(HOUR_S)
        assert judged == [Stage.PUBLISH, Stage.SUBMIT, Stage.RESIGN]
        await world.renew()  # removes the old keys' last signatures
        await judge(world, host, anchor)
    world.store.close()
