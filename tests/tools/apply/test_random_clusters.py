"""`export` and `apply` reproduce random clusters, survive interruptions, and reveal nothing on the way."""

import random
import tomllib
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import pytest
import tomli_w

from aspen.apply import apply, export
from aspen.client import NodeClient
from aspen.errors import ClientUnavailable, ConfigError, NoLeader
from tests.support.dns.scripted_primary import scripted
from tests.support.real_node import set_limit
from tests.support.tiers import scaled, seeds
from tests.tools.apply import observation
from tests.tools.apply.observation import Sight, settle, sights
from tests.tools.apply.random_cluster import HIDDEN_NAME, Builder
from tests.zones.interruptions.site import OUTSIDER, Site, running_site, serve_any_zone

pytestmark = pytest.mark.thorough

MAX_RUNS = 150
SHOWN_LINES = 10
INTRICATE_SEEDS = (317, 322, 330, 334)
"""Two zones with an ALIAS into each other, a zone with a variant that becomes a secondary, a delegation in a
nested view, and a key that joins a view."""


class Exported(NamedTuple):
    """A directory with its secrets, and what was seen of the cluster that it came from."""

    directory: Path
    environment: dict[str, str]
    behavior: set[str]
    signing: set[str]
    sights: set[Sight]


class Interrupted(Exception):
    pass


class SteppingClient(NodeClient):
    """Calls `after_step` when a write has succeeded, and before `apply` learns of that."""

    after_step: Callable[[str], Awaitable[None]] | None = None

    async def request(self, method, path, query=None, **options):
        response = await super().request(method, path, query, **options)
        is_write = method != "GET" and not path.endswith("/verify")
        if is_write and self.after_step is not None:
            await self.after_step(f"{method} {path}")
        return response


@pytest.fixture
async def primary(monkeypatch):
    set_limit(monkeypatch, "NOTIFY_TRIES", 0)
    # The clients have loopback addresses too, which a consumed catalog would admit.
    monkeypatch.setattr("aspen.zones.secondary.catalog_admin._LOOPBACK", ("127.0.0.1/32",))
    async with scripted(serve_any_zone) as address:
        yield address


@pytest.fixture
async def site(tmp_path, primary):
    async with running_site(tmp_path / "target", primary) as running:
        yield running


@pytest.fixture
async def exported(tmp_path, primary, seed) -> Exported:
    async with running_site(tmp_path / "source", primary) as source, NodeClient(source.handle.url) as client:
        builder = Builder(source, seed)
        await builder.build()
        await settle(source)
        await export(client, tmp_path / "dns")
        result = Exported(
            tmp_path / "dns",
            builder.environment,
            await behavior(source, builder.environment),
            await observation.signing(source),
            await sights(source),
        )
        await assert_nothing_to_do(source, result)
    for file in result.directory.rglob("*.*"):
        assert not any(secret[-20:] in file.read_text() for secret in builder.environment.values())
    return result


async def behavior(site: Site, environment: dict[str, str]) -> set[str]:
    return await observation.configuration(site, environment) | await observation.answers(site)


async def run(site: Site, exported: Exported, after_step=None, **options):
    async with SteppingClient(site.handle.url) as client:
        client.after_step = after_step
        return await apply(
            client,
            exported.directory,
            prune=True,
            force=True,
            publish=True,
            environment=exported.environment,
            **options,
        )


def assert_same(actual: set, expected: set) -> None:
    lines = [f"{'extra' if line in actual else 'missing'}: {line}" for line in sorted(actual ^ expected)]
    if lines:
        pytest.fail("\n".join(lines[:SHOWN_LINES]))


async def assert_nothing_to_do(site: Site, exported: Exported) -> None:
    serials = await observation.serials(site)
    site.handle.commands.clear()
    assert (await run(site, exported)).steps == []
    assert site.handle.commands == []
    assert await observation.serials(site) == serials


async def assert_reproduced(site: Site, exported: Exported) -> None:
    await settle(site)
    assert_same(await behavior(site, exported.environment), exported.behavior)
    assert_same(await observation.signing(site), exported.signing)
    assert_same(await sights(site), exported.sights)
    await assert_nothing_to_do(site, exported)


async def run_step_by_step(site: Site, exported: Exported, after_step, **options) -> None:
    """Lose the response to each write, so that every step is planned by a new run."""
    steps = []

    async def interrupt(step: str) -> None:
        steps.append(step)
        await after_step(step)
        raise Interrupted

    for _ in range(MAX_RUNS):
        with suppress(Interrupted):
            await run(site, exported, interrupt, **options)
            return
    pytest.fail(f"the runs make no progress: {steps[-4:]}")


def still_followed(before: set[Sight], allowed: set[Sight]) -> set[Sight]:
    """Return the records of old aliases that follow their targets to addresses that the client may see there.

    Addresses are unique, so two names that had the same one were an ALIAS and its target.
    """

    def addresses(seen: set[Sight], client: str) -> list[list[str]]:
        return [each.record.split(" A ") for each in seen if each.client == client and " A " in each.record]

    followed = set()
    for client in observation.CLIENTS:
        old = addresses(before, client)
        links = {(alias, target) for alias, copy in old for target, address in old if copy == address}
        for name, address in addresses(allowed, client):
            followed |= {Sight(client, f"{alias} A {address}") for alias, target in links if target == name}
    return followed


def allow_unsigning(file: Path) -> None:
    """An export omits `dnssec` for an unsigned zone, which stops a run against a cluster that signs it."""
    document = tomllib.loads(file.read_text())
    for zone in document["zones"].values():
        zone.setdefault("dnssec", False)
    file.write_text(tomli_w.dumps(document))


async def is_disabled_but_delegated(site: Site, child: str) -> bool:
    zones = {zone["name"]: zone for zone in (await site.handle.get_json("/v1/zones"))["zones"]}
    parent = child.partition(".")[2]
    if not {child, parent} <= zones.keys() or zones[child]["settings"]["enabled"]:
        return False
    for layer in (parent, *(f"{parent}.{view}" for view in zones[parent].get("variants", ()))):
        records = (await site.handle.get_json(f"/v1/zones/{layer}/records"))["records"]
        if any((rrset["name"], rrset["type"]) == (child, "NS") for rrset in records):
            return True
    return False


@pytest.mark.parametrize("seed", seeds(2, large=30))
async def test_export_reproduces_the_cluster(exported, site):
    await run(site, exported)
    await assert_reproduced(site, exported)


@pytest.mark.parametrize("seed", seeds(1, large=15, first=100))
async def test_interruption_after_every_step(exported, site):
    await run_step_by_step(site, exported, lambda _: settle(site))
    await assert_reproduced(site, exported)


@pytest.mark.parametrize("seed", seeds(1, large=15, first=200))
async def test_interruptions_within_steps(exported, site, seed):
    generator = random.Random(seed)

    async def propose(command):
        nonlocal remaining
        if "stage_id" not in repr(command):  # An upload would wait for the next leader.
            remaining -= 1
            if remaining < 0:
                raise NoLeader("the node has died")
        return await site.handle.propose(command)

    site.handle.instead = propose
    for _ in range(MAX_RUNS):
        remaining = generator.choice((1, 1, 1, 2, 3, 8))
        with suppress(ClientUnavailable):
            await run(site, exported)
            break
    site.handle.instead = None
    await site.repair()
    await assert_reproduced(site, exported)


@pytest.mark.parametrize("seed", scaled(INTRICATE_SEEDS, large=seeds(40, first=300)))
async def test_no_step_reveals_a_record(exported, site, seed):
    await Builder(site, seed + 1_000_000).build()
    allow_unsigning(exported.directory / "dns.toml")
    await settle(site)
    async with NodeClient(site.handle.url) as client:  # This helps to explain a failure.
        await export(client, exported.directory.with_name("before"))
    before = await sights(site)
    first_seen: dict[Sight, str] = {}
    steps = []

    async def look(step: str) -> None:
        steps.append(step)
        index = site.handle.applied_index
        seen = await sights(site)
        await settle(site)
        if site.handle.applied_index != index:
            seen |= await sights(site)
        for sight in seen:
            first_seen.setdefault(sight, f"step {len(steps)}, {step}")

    plans = []
    await (run_step_by_step if seed % 2 else run)(site, exported, look, on_plan=plans.append)
    unprotected: tuple[str, ...] = ()
    warnings = (text for plan in plans for text in plan.warnings)
    if any(f"{HIDDEN_NAME} TXT would show" in text for text in warnings):  # Such a plan needs --publish.
        unprotected += (f'{HIDDEN_NAME} TXT "10.',)
    await observation.outlast_grace_periods(site)
    allowed = before | await sights(site)
    allowed |= still_followed(before, allowed)
    # Any client could ask from outside, so it learns nothing from what the outsider gets.
    leaks = {
        f"{step}: {client} gets {record}"
        for (client, record), step in first_seen.items()
        if allowed.isdisjoint({(client, record), (OUTSIDER, record)}) and not record.startswith(unprotected)
    }
    print(*enumerate(steps, 1), sep="\n")
    assert steps
    assert_same(leaks, set())
    await assert_nothing_to_do(site, exported)
    # A zone that is about to become unsigned still delegates the rules below it.
    exempt = ["asks ad.shop.example."]
    if await is_disabled_but_delegated(site, "lan.shop.example."):  # Disabling a zone keeps its delegation.
        exempt.append("lan.shop.example. IN ")
    differences = await behavior(site, exported.environment) ^ exported.behavior
    assert_same({line for line in differences if not any(text in line for text in exempt)}, set())


@pytest.mark.parametrize("seed", seeds(2, large=20, first=400))
async def test_moving_clients_reveals_nothing_of_unnamed_zones(site, tmp_path, seed):
    await Builder(site, seed).build()
    await settle(site)
    views = (await site.handle.get_json("/v1/views"))["views"]
    tables = (
        f"[views.{view['name']}]\nnetworks = {other['networks']}\nkeys = {other['keys']}\n"
        for view, other in zip(views, views[1:] + views[:1], strict=True)
    )
    (tmp_path / "dns.toml").write_text("".join(tables))
    before = await sights(site)
    seen: set[Sight] = set()

    async def look(_: str) -> None:
        seen.update(await sights(site))

    async with SteppingClient(site.handle.url) as client:
        client.after_step = look
        try:
            await apply(client, tmp_path)
        except ConfigError as error:
            refusals = error.problems
            assert all(text.endswith(("add the zone", "add --publish")) for text in refusals)
            assert not seen
    allowed = before | await sights(site)
    assert_same({each for each in seen - allowed if (OUTSIDER, each.record) not in allowed}, set())
