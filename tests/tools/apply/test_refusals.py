"""What a node would refuse in mid-run is reported with its line, before anything is changed."""

from __future__ import annotations

import random
from itertools import count
from typing import Any
from unittest.mock import AsyncMock, patch

import pytest

from aspen.apply import export
from aspen.client.zones import NodeZones
from aspen.errors import ClientError, ConfigError
from aspen.tools.apply.dry_run import DryRun
from tests.support.tiers import seeds
from tests.tools.apply.test_apply import HEAD, VARIANT, VIEW, ZONE, Site, other, site

pytestmark = pytest.mark.thorough

__all__ = ["other", "site"]

SIGNED = 'dnssec.parents = ["127.0.0.1:5399"]\n'
PRIVATE = 'views = ["inside"]\n'
CHILD = '[zones."x.sub.a.test"]\nfile = "b.zone"\n'
SECOND = '[zones."b.test"]\nfile = "b.zone"\n'
RULE = '[forwards."{}"]\nservers = ["127.0.0.1:5399"]\n'
LONG_NAME = ".".join(["x" * 60] * 4)
WITH_GLUE = HEAD + "@ NS glue\nglue A 192.0.2.1\n"
IN_EACH_LAYER = pytest.mark.parametrize(
    ("views", "file", "head"), [("", "a", HEAD), (PRIVATE, "inside", "")], ids=["zone", "variant"]
)
LOOP = {"a": HEAD + "x ALIAS y.b.test."}


async def mistakes(site: Site) -> list[str]:
    with pytest.raises(ConfigError) as raised:
        await site.apply(dry_run=True, force=True, publish=True)
    return [problem.removeprefix(f"{site.path}/") for problem in raised.value.problems]


async def refusal_by_node(site: Site) -> str:
    """Make the steps without a dry run."""
    import_zone = NodeZones.import_zone
    warnings = []

    async def observe_import(*arguments: Any, **options: Any) -> Any:
        result = await import_zone(*arguments, **options)
        warnings.extend(each["reason"] for each in result.get("warnings", ()))
        return result

    with patch.object(DryRun, "on_node", AsyncMock()), patch.object(NodeZones, "import_zone", observe_import):
        try:
            await site.apply(force=True, publish=True)
        except ClientError as error:
            return str(error)
    return next((warning for warning in warnings if "was skipped" in warning), "")


@pytest.mark.parametrize(
    ("toml", "added", "files", "place"),
    [
        (SIGNED + CHILD, "", {"inside": "a TXT a\nx.sub CNAME a\nz TXT z"}, "inside.zone, line 2"),
        (SIGNED + CHILD + PRIVATE, "", {"inside": "x.sub CNAME a"}, "inside.zone, line 1"),
        (SIGNED + CHILD, "", {"inside": "x.sub TYPE65411 \\# 0"}, "inside.zone, line 1"),
        (SIGNED + CHILD, "", {"inside": f"x.sub DS 1 13 2 {'ab' * 32}"}, "inside.zone, line 1"),
        (SIGNED + RULE.format("ad.a.test..inside"), "", {"inside": "ad CNAME a"}, "inside.zone, line 1"),
        (SIGNED, CHILD, {"a": HEAD + "sub DNAME example.net."}, "a.zone, line 4"),
        ("", SIGNED + CHILD, {"a": HEAD + "x.sub CNAME example.net."}, "dns.toml, line 6"),
        (
            "",
            f'[zones."{LONG_NAME}"]\nfile = "b.zone"\n{SIGNED}dnssec.denial = "nsec3"',
            {},
            "dns.toml, line 8",
        ),
        ("", "", {"a": HEAD + "@ MX 1 192.0.2.1."}, "a.zone, line 4"),
        ("", "", {"a": HEAD + ".".join(["\\000" * 60] * 3) + " ALIAS x"}, "a.zone, line 4"),
        (SECOND + RULE.format("b.test"), "", LOOP, "a.zone, line 4"),
        (SECOND + 'query_acl = ["10.0.0.0/8"]', "", LOOP, "a.zone, line 4"),
        (SECOND + PRIVATE, "", LOOP, "a.zone, line 4"),
        (SECOND + PRIVATE, "", {"inside": "x ALIAS y.b.test."}, "inside.zone, line 1"),
    ],
    ids=count(),
)
async def test_a_refusal_is_found_first(site: Site, toml: str, added: str, files: Any, place: str) -> None:
    toml = VIEW + ZONE + VARIANT + toml
    site.write(toml, a=HEAD, b=HEAD.replace("hostmaster", "h.") + "y ALIAS x.a.test.", inside="")
    await site.apply()
    site.write(toml + added, **files)
    assert [text.partition(":")[0] for text in await mistakes(site)] == [place]
    assert "stopped at step" in await refusal_by_node(site)


@pytest.mark.parametrize(
    ("seed", "repairs"), [(506, False), (545, False), *((seed, True) for seed in seeds(1, large=20))]
)
async def test_the_plan_agrees_with_the_run(site: Site, monkeypatch: Any, seed: int, repairs: bool) -> None:
    """Two seeds keep obsolete delegations, which the leader has yet to repair."""
    # The leader's periodic repair could come between the plan and the run, and change the verdict.
    monkeypatch.setattr("aspen.zones.dnssec.maintenance.KeyRollovers._repair_delegations", AsyncMock())
    generator = random.Random(seed)
    zones = ["a.test", "x.a.test", "y.x.a.test", "b.test"]

    def records(*more: str) -> str:
        lines = []
        for name in generator.sample(["x", "y", "*"], generator.randrange(3)):
            target = f"{generator.choice('xy')}.{generator.choice(zones)}."
            types = ["ALIAS", "ALIAS", "CNAME", "TXT", *(() if name == "*" else ("DNAME", "NS"))]
            lines.append(f"{name} {generator.choice([*(f'{each} {target}' for each in types), *more])}\n")
        return "".join(lines)

    signed = generator.sample(zones, 2)
    for _ in range(6):
        toml = VIEW + RULE.format(f"y.{generator.choice(zones)}..inside")
        for zone in generator.sample(zones, 3):
            toml += f'[zones."{zone}"]\nfile = "{zone}.zone"\nvariants.inside = "v.{zone}.zone"\n'
            toml += generator.choice(["", "", PRIVATE]) + (SIGNED if zone in signed else "")
            site.write(toml, **{zone: HEAD + records(), f"v.{zone}": records("TYPE65411 \\# 0")})
        problems = ""
        try:
            await site.apply(dry_run=True, force=True, publish=True)
        except ConfigError as error:
            problems = str(error)
        refusal = await refusal_by_node(site)
        assert bool(refusal) == bool(problems), refusal or problems
        if repairs:  # Setting a rule repairs all delegations below it.
            await site.zones.set_forward("test", ["127.0.0.1:5399"])
            await site.zones.delete_forward("test")


@pytest.mark.source
async def test_limits_that_several_objects_exceed(site: Site, monkeypatch: Any) -> None:
    for limit in ("CHECK_ADDRESSES", "CATALOGS_CONSUMED", "ALIASES"):
        monkeypatch.setattr(f"aspen.base.limits.{limit}", 1)
    for table, reason in (
        ('[checks.c{0}]\ncheck = "tcp:5399"\naddresses = ["192.0.2.{0}"]\n', "would check 2 addresses"),
        ('[zones.c{}]\ncatalog = true\nprimaries = ["127.0.0.1:5399"]\n', "at most 1 catalogs"),
        ('[zones.z{}]\nfile = "a.zone"\n', "ALIAS records"),
    ):
        site.write(table.format(1) + table.format(2), a=HEAD + "x ALIAS y")
        (mistake,) = await mistakes(site)
        assert ", line 4: " in mistake
        assert reason in mistake


async def test_a_delegation_may_be_older_than_the_records_of_its_zone(site: Site) -> None:
    site.write(ZONE + SIGNED + CHILD, a=HEAD + ";aspen-disabled x.sub NS old.example.", b=HEAD)
    await site.apply()
    site.write(b=HEAD.replace("$TTL 300", "$TTL 60"))
    await site.apply()
    site.write(a=HEAD)
    assert await site.converge() == ["change records a.test."]


@IN_EACH_LAYER
@pytest.mark.parametrize("had_glue", [True, False], ids=["deleted", "never added"])
async def test_missing_glue_leaves_room(site: Site, views: str, file: str, head: str, had_glue: bool) -> None:
    toml = VIEW + ZONE + VARIANT + SIGNED + CHILD + views
    site.write(toml, a=HEAD, inside="", b=WITH_GLUE if had_glue else HEAD)
    await site.apply()
    if had_glue:
        layer = "a.test..inside" if views else "a.test"
        await site.zones.change(layer, [{"op": "delete", "name": "glue.x.sub", "type": "A"}])
    else:
        site.write(b=WITH_GLUE)
        await site.apply()
    for record in ("CNAME one", "CNAME two", "ALIAS one", "CNAME one"):
        site.write(**{file: f"{head}glue.x.sub {record}"})
        assert (await site.apply(force=True)).steps


@IN_EACH_LAYER
async def test_outdated_glue_is_in_the_way(site: Site, views: str, file: str, head: str) -> None:
    site.write(VIEW + ZONE + VARIANT + SIGNED + CHILD + views, a=HEAD, inside="", b=WITH_GLUE)
    await site.apply()
    site.write(b=HEAD)
    await site.apply(force=True)
    site.write(**{file: head + "glue.x.sub CNAME one"})
    (mistake,) = await mistakes(site)
    assert mistake.startswith(f"{file}.zone, line ")
    assert "stopped at step" in await refusal_by_node(site)


@IN_EACH_LAYER
async def test_a_disabled_record_has_the_ttl_of_its_delegation(
    site: Site, views: str, file: str, head: str
) -> None:
    parent = VIEW + ZONE + VARIANT + SIGNED
    disabled = ";aspen-disabled x.sub 77 NS old{0}.example.\n;aspen-disabled glue.x.sub 77 A 192.0.2.{0}\n"
    site.write(parent + CHILD + views, a=HEAD, inside="", b=WITH_GLUE)
    for number in (2, 3):
        site.write(**{file: head + disabled.format(number)})
        assert await site.converge()
    assert (await export(site.client, site.path)).written == []
    site.write(parent)
    await site.apply(prune=True, force=True)
    assert len(await site.converge()) == 1  # Without the delegation, the TTL in the file counts.


async def test_the_ds_of_a_secondary_child_is_exported(site: Site, other: Site) -> None:
    other.write(CHILD + 'transfer_acl = ["127.0.0.1"]', b=HEAD)
    await other.apply()
    secondary = '[zones."x.sub.a.test"]\nprimaries = ["{}:{}"]\n'.format(*other.node.dns.address)
    ds = f"1 13 2 {'AB' * 32}"
    site.write(ZONE + SIGNED + secondary, a=f"{HEAD}x.sub DS {ds}")
    await site.converge()
    site.write(a=HEAD)
    (warning,) = (await site.apply()).warnings
    assert f"aspen record delete --zone a.test. x.sub.a.test. DS '{ds}'" in warning
    assert (await export(site.client, site.path, force=True)).written == ["a.zone"]
    assert ds in (site.path / "a.zone").read_text()
    report = await site.apply()
    assert (report.steps, report.warnings) == ([], [])


@pytest.mark.parametrize("before", ["", ZONE, ZONE + SIGNED], ids=["new", "unsigned", "signed"])
async def test_a_signed_zone_lists_no_cds(site: Site, before: str) -> None:
    site.write(before, a=HEAD)
    await site.apply()
    site.write(ZONE + SIGNED, a=f"{HEAD}@ CDS 1 13 2 {'ab' * 32}")
    (mistake,) = await mistakes(site)
    assert mistake.startswith("a.zone, line 4: Aspen generates the CDS")


async def test_values_that_a_node_refuses(site: Site) -> None:
    site.write(ZONE, a=HEAD)
    await site.apply()
    for toml in (
        '[tokens.ci]\nexpires = 9999-01-01T00:00:00Z\nread = ["zone:*"]\nsecret_env = "TOKEN_CI"',
        f'[zones."b.test"]\nprimaries = {[f"127.0.0.1:{5000 + port}" for port in range(500)]}',
        '[zones."a.test"]\nprimaries = ["127.0.0.1:5399#undefined"]',
    ):
        site.write(toml)
        (mistake,) = await mistakes(site)
        assert mistake.startswith("dns.toml, line 2: ")


async def test_a_private_target_is_found_behind_a_secondary_zone(site: Site, other: Site) -> None:
    other.write(
        '[zones."c.test"]\nfile = "c.zone"\ntransfer_acl = ["127.0.0.1"]', c=HEAD + "x CNAME y.b.test."
    )
    await other.apply()
    secondary = '[zones."c.test"]\nprimaries = ["{}:{}"]\n'.format(*other.node.dns.address)
    site.write(VIEW + secondary + SECOND + PRIVATE, b=HEAD + "y A 10.0.0.1")
    await site.apply()
    site.write(ZONE, a=HEAD + "x ALIAS x.c.test.")
    (warning,) = (await site.apply(dry_run=True)).warnings
    assert "x.a.test. ALIAS: the ALIAS publishes addresses from b.test." in warning
