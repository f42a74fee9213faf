"""Interrupts every operation of several commands after each of them.

In between, no outsider may get a record that they get neither before nor after the operation. Repeating the
request, with or without its idempotency key, must then lead to the same state as an uninterrupted run. Where
the leader repairs the operation, it must reach either that state or the original one.
"""

import re

import pytest

from tests.support.dns.scripted_primary import scripted
from tests.zones.interruptions.cases import (
    CASES,
    CATALOG,
    CHILD,
    COMMON_SETUP,
    GRANDCHILD,
    IN_EVERY_RUN,
    NEEDS_KEY,
    WITHOUT_CASE,
    configure,
    create,
    follow,
    set_address,
)
from tests.zones.interruptions.site import (
    GUEST,
    OUTSIDER,
    Request,
    copy_of_site,
    running_site,
    serve_any_zone,
)

pytestmark = pytest.mark.thorough

KEY = {"Idempotency_Key": "the request"}


@pytest.fixture(autouse=True)
def narrow_loopback(monkeypatch):
    """The outsiders have loopback addresses too, which a consumed catalog would admit."""
    monkeypatch.setattr("aspen.zones.secondary.catalog_admin._LOOPBACK", ("127.0.0.1/32",))


@pytest.fixture(autouse=True)
def small_batches(monkeypatch):
    """A folder of two keys then takes two commands."""
    monkeypatch.setattr("aspen.base.limits.KV_BATCH_KEYS", 1)


@pytest.fixture
async def primary():
    async with scripted(serve_any_zone) as address:
        yield address


async def outcome(site):
    state = await site.state()
    return state | {f"without children, {line}" for line in await site.state_without(GRANDCHILD, CHILD)}


def differences(actual, expected):
    return [f"{'extra' if line in actual else 'missing'}: {line}" for line in sorted(actual ^ expected)]


def has_case(operation):
    pattern = re.sub(r"\\\{\w+\\\}", "[^/?]+", re.escape(operation.route)) + r"(\?.*)?"
    return any(re.fullmatch(pattern, f"{case.request.method} {case.request.path}") for case in CASES.values())


async def test_every_write_has_a_case_or_needs_none(primary, tmp_path):
    """A write with `ONE_CHANGE` counts too, because other commands may prepare its change or follow it."""
    async with running_site(tmp_path, primary) as site:
        forgotten = [
            operation.route
            for operation in site.node.http.router.handlers
            if operation.idempotency is not None
            and operation.idempotency.name in ("ONE_CHANGE", "SEVERAL_CHANGES")
            and WITHOUT_CASE.isdisjoint((operation.path, operation.route))
            and not has_case(operation)
        ]
    assert not forgotten, "Add these to `CASES` or `WITHOUT_CASE` in interruptions/cases.py."


async def test_edited_zone_is_not_taken_for_an_interrupted_catalog(primary, tmp_path):
    request = CASES["publish a catalog"].request
    async with running_site(tmp_path, primary) as site:
        await site.interrupt(request, 1)
        await site.require(set_address(CATALOG, "192.0.2.1"))
        assert (await site.send(request)).status == 409


async def test_replacement_keeps_a_disabled_zone_disabled(primary, tmp_path):
    request = follow(CHILD, query_acl=[OUTSIDER])
    async with running_site(tmp_path, primary) as site:
        await site.require(create(CHILD, query_acl=[GUEST]))
        assert (await site.require(request)).json["settings"]["enabled"]
        await site.require(configure(CHILD, enabled=False))
        assert not (await site.require(request)).json["settings"]["enabled"]


@pytest.mark.parametrize(
    "name",
    [
        *IN_EVERY_RUN,
        *(pytest.param(name, marks=pytest.mark.nightly) for name in CASES if name not in IN_EVERY_RUN),
    ],
)
async def test_interrupted_operation(name, primary, tmp_path):
    case = CASES[name]
    folder = tmp_path / "original"
    async with running_site(folder, primary) as site:
        for step in (*COMMON_SETUP, *case.setup):
            await (site.require(step) if isinstance(step, Request) else step(site))
        original = await site.state()
        public = await site.exposure()
    async with copy_of_site(folder, primary) as site:
        await site.require(case.request, **KEY)
        # The last command only stores the response.
        commands = [type(command).__name__ for command in site.handle.commands[:-1]]
        public |= await site.exposure()
        assert commands
        finished = await site.state()
        expected = await outcome(site)

    public |= {f"a query by {client} gets {each}" for client in (OUTSIDER, GUEST) for each in case.harmless}
    problems = {}
    for count in range(1, len(commands) + 1):
        async with copy_of_site(folder, primary) as site:
            await site.interrupt(case.request, count, **KEY)
            problems[count, "exposed"] = sorted(await site.exposure() - public)
            response = await site.send(case.request, **KEY)
            if response.status < 300 or response.json["error"] == "already_applied":
                problems[count, "repeated"] = differences(await outcome(site), expected)
            else:
                problems[count, "refused"] = [response.body]
        # After the last command, a request without a key is a second operation.
        if count < len(commands) and name not in NEEDS_KEY:
            async with copy_of_site(folder, primary) as site:
                await site.interrupt(case.request, count)
                await site.send(case.request)
                if await site.state() != finished:  # Delegations and DS records may be left to the leader.
                    await site.repair()
                problems[count, "repeated without a key"] = differences(await outcome(site), expected)
        if case.is_repaired:
            async with copy_of_site(folder, primary) as site:
                await site.interrupt(case.request, count, **KEY)
                await site.repair()
                if await site.state() != original:
                    problems[count, "repaired"] = differences(await outcome(site), expected)
    report = [f"{kind} after {count}: {line}" for (count, kind), lines in problems.items() for line in lines]
    assert not report, "\n".join([f"The commands are {commands}.", *report])
