"""What a plan tells its reviewer: the warnings, the net changes, and what the directory lacks."""

from __future__ import annotations

from pathlib import Path

import pytest

from aspen.apply import apply, validate
from aspen.client import NodeClient
from aspen.dns.zones.record_input import DEFAULT_SOA_TIMERS
from aspen.errors import ClientError, ConfigError
from tests.support.real_node import real_node, url_of
from tests.support.waiting import eventually
from tests.tools.apply.test_apply import HEAD, VARIANT, VIEW, ZONE, Site, site

pytestmark = pytest.mark.thorough

__all__ = ["site"]

SIGNED = 'dnssec.parents = ["127.0.0.1:5399"]\n'
SECOND = '[zones."b.test"]\nfile = "b.zone"\n'
RULE = '[forwards."{}"]\nservers = ["127.0.0.1:5399"]\n'
RECORDS = """@ NS ns1
ns1 A 192.0.2.53
@ MX 10 mail
mail A 192.0.2.25
@ TXT "v=spf1 mx -all"
www A 192.0.2.80
shop ALIAS lb
lb A 192.0.2.81
old CNAME gone
lax TXT "v=spf1 +all"
"""
"""The last two records have warnings of their own."""


async def test_a_plan_has_the_warnings_that_its_change_introduces(site: Site) -> None:
    toml = VIEW + ZONE + VARIANT + SIGNED
    site.write(toml, a=HEAD + RECORDS, inside="db 60 CNAME www", b=HEAD)
    await site.apply()
    token = (await site.client.token_put("plan", {"read": ["zone:*"]}))["token"]

    async def warnings(toml: str = toml, old: str = "", new: str = "", inside: str = "") -> list[str]:
        records = RECORDS.replace(old, new) if old else RECORDS + new
        site.write(toml, a=HEAD + records, inside=inside or "db 60 CNAME www")
        report = await apply(client, site.path, dry_run=True, force=True)
        assert set(report.new_warnings) < set(report.warnings)
        return [text.removeprefix(f"{site.path}/") for text in report.new_warnings]

    mistakes: list[tuple[dict[str, str], str, str]] = [
        ({"new": "blog CNAME pages.example.net"}, "a.zone, line 14", "trailing dot"),
        ({"old": "ns1 A 192.0.2.53\n"}, "a.zone, line 3", "no A or AAAA"),
        ({"old": "mail A 192.0.2.25\n"}, "a.zone, line 6", "no A or AAAA"),
        ({"new": '@ TXT "v=spf1 a -all"'}, "a.zone, line 8", "only one"),
        ({"new": 'x TXT "v=spf1 +all"'}, "a.zone, line 14", "+all"),
        ({"new": "@ ALIAS cdn.example.net."}, "a.zone, line 14", "alias_outside"),
        ({"old": "lb A 192.0.2.81\n"}, "a.zone, line 10", "has no addresses"),
        ({"new": "new. A 192.0.2.1"}, "a.zone, line 14", "outside the zone"),
        ({"new": "www 60 A 192.0.2.82"}, "a.zone, line 14", "TTL differs"),
        ({"old": "www A 192.0.2.80\n"}, "inside.zone, line 1", "no such name"),
        ({"inside": "db 60 CNAME db.example.net"}, "inside.zone, line 1", "trailing dot"),
        ({"toml": toml + 'update_acl = ["10.0.0.1"]\nviews = ["inside"]'}, "a.test.", "NOTAUTH"),
        ({"toml": toml + 'update_acl = ["0.0.0.0/0"]'}, "a.test.", "anybody can change"),
        ({"toml": toml + 'transfer_keys = ["k"]\n' + RULE.format("a.test")}, "a.test.", "is a zone"),
    ]
    harmless: list[dict[str, str]] = [
        {"new": "lax TXT verification"},
        {"new": "@ MX 20 shop\nx ALIAS shop\ny ALIAS www"},
        {"new": "x ALIAS web.service.aspen.test."},
        {"toml": toml + SECOND, "new": "x CNAME b.test."},
        {"toml": toml + SECOND.replace("b.test", "sub.a.test"), "new": "x CNAME www.sub"},
    ]
    async with NodeClient(url_of(site.node), token=token) as client:
        for edit, place, reason in mistakes:
            found = await warnings(**edit)
            assert [text.startswith(place) for text in found if reason in text] == [True], (edit, found)
        for edit in harmless:
            assert await warnings(**edit) == [], edit


LONG_EXPIRE = HEAD.replace("1209600", "9000000")
DEFAULT_TIMERS = HEAD.replace("7200 900 1209600", "{} {} {}".format(*DEFAULT_SOA_TIMERS))
ITERATIONS = SIGNED + 'dnssec.nsec3param = "1 0 5 ab"\n'
CHILD = SECOND.replace("b.test", "sub.a.test") + 'query_acl = ["10.0.0.0/8"]\n'
PRIVATE = 'views = ["inside"]\n'
CATALOG = '[zones."catalog.invalid"]\ncatalog = true\ntransfer_acl = ["192.0.2.9"]\n'
ORIGIN = '[zones."aspen.test"]\nfile = "b.zone"\n'
HIDDEN = ORIGIN + PRIVATE + ORIGIN.replace(".test", ".local") + PRIVATE
SERVICE = HEAD + "x ALIAS web.service.aspen.test."


@pytest.mark.parametrize(
    ("before", "after", "records", "reason", "count"),
    [
        pytest.param(ZONE, ZONE + SIGNED, LONG_EXPIRE, "EXPIRE", 1, id="signing a zone"),
        pytest.param("", ZONE + SIGNED, LONG_EXPIRE, "EXPIRE", 1, id="a new signed zone"),
        pytest.param(ZONE, ZONE + SIGNED, DEFAULT_TIMERS, "EXPIRE", 0, id="timers that signing shortens"),
        pytest.param(ZONE + SIGNED, ZONE + ITERATIONS, HEAD, "iteration count", 1, id="NSEC3 iterations"),
        pytest.param(ZONE, ZONE + ITERATIONS, HEAD, "iteration count", 1, id="signing with iterations"),
        pytest.param(CATALOG, CATALOG + ZONE + PRIVATE, HEAD, "withholds", 1, id="a new private zone"),
        pytest.param(ZONE + PRIVATE, CATALOG + ZONE + PRIVATE, HEAD, "withholds", 1, id="a new catalog"),
        pytest.param("", ORIGIN + PRIVATE, HEAD, "serves the same", 1, id="an origin's views"),
        pytest.param(ZONE, HIDDEN + ZONE, SERVICE, "from the hidden", 1, id="hiding a service"),
    ],
)
async def test_a_plan_foresees_the_warnings_of_the_zone_check(
    site: Site, before: str, after: str, records: str, reason: str, count: int
) -> None:
    site.write(VIEW + before, a=records, b=HEAD)
    await site.apply()
    site.write(VIEW + after)
    planned = (await site.apply(dry_run=True)).new_warnings
    applied = (await site.apply()).warnings
    checks = [await site.zones.check(zone["name"]) for zone in await site.zones.list_all()]
    checked = {each["reason"] for check in checks for each in check["findings"]}
    for texts in (planned, applied, checked):
        assert sum(reason in text for text in texts) == count, texts
    assert (await site.apply(dry_run=True)).new_warnings == []


async def test_a_plan_foresees_that_signing_a_parent_shows_a_private_child(site: Site) -> None:
    site.write(CHILD + ZONE, a=HEAD, b=HEAD)
    await site.apply()
    site.write(CHILD + ZONE + SIGNED)
    for dry_run in (True, False):
        with pytest.raises(ConfigError, match=r"would show the name and the nameservers of sub\.a\.test"):
            await site.apply(dry_run=dry_run)
    assert await site.converge(publish=True) == ["sign a.test."]


async def test_a_new_salt_introduces_no_warning(site: Site) -> None:
    site.write(ZONE + ITERATIONS, a=HEAD)
    await site.apply()
    site.write(ZONE + ITERATIONS.replace("5 ab", "5 cd"))
    assert await site.converge(strict=True) == ["change the signing of a.test."]
    site.write(ZONE + ITERATIONS.replace("5 ab", "6 cd"))
    with pytest.raises(ClientError, match="iteration count is 6"):
        await site.apply(strict=True)


IN_VIEW = VIEW + ZONE + VARIANT + PRIVATE
RENAMED = IN_VIEW.replace("s.inside", "s.office").replace('["inside"]', '["office"]')


@pytest.mark.parametrize(
    ("before", "after", "reason"),
    [
        pytest.param(VIEW, VIEW + HIDDEN, "serves the same", id="hiding the origins"),
        pytest.param(IN_VIEW, RENAMED, "NOTAUTH", id="renaming a view"),
        pytest.param(IN_VIEW, "", "never served", id="pruning a view with its zone"),
    ],
)
async def test_a_run_does_not_warn_of_its_temporary_settings(
    site: Site, before: str, after: str, reason: str
) -> None:
    site.write(before, a=HEAD, b=HEAD, inside="db 60 A 10.0.0.1")
    await site.apply()
    site.write(after)
    report = await site.apply(prune=True, force=True)
    assert report.steps
    assert [text for text in report.warnings if reason in text] == []


async def test_a_plan_with_a_token_for_one_zone_warns_of_its_settings(site: Site) -> None:
    site.write(VIEW + ORIGIN, b=HEAD)
    await site.apply()
    site.write(ORIGIN + 'query_acl = ["10.0.0.0/8"]')
    token = (await site.client.token_put("team", {"write": ["zone:aspen.test"]}))["token"]
    async with NodeClient(url_of(site.node), token=token) as client:
        report = await apply(client, site.path, dry_run=True)
    assert sum("serves the same packets" in text for text in report.new_warnings) == 1


@pytest.mark.parametrize(("access", "count"), [("write", 1), ("read", 0)])
async def test_only_a_writer_is_told_the_names_of_keys(site: Site, access: str, count: int) -> None:
    site.write(VIEW + '[tsig_keys."host.a.test"]\nsecret_env = "KEY"\n' + ZONE + PRIVATE, a=HEAD)
    await site.apply(environment={"KEY": "A" * 44})
    site.write(ZONE + PRIVATE + 'update_self = ["*"]')
    token = (await site.client.token_put("team", {access: ["zone:*"]}))["token"]
    async with NodeClient(url_of(site.node), token=token) as client:
        report = await apply(client, site.path, dry_run=True)
    assert sum("host.a.test" in text and "NOTAUTH" in text for text in report.warnings) == count


async def test_a_plan_warns_of_a_rule_that_signing_its_parent_breaks(site: Site) -> None:
    toml = RULE.format("ad.a.test") + ZONE
    site.write(toml, a=HEAD)
    await site.apply()
    site.write(toml + SIGNED)
    warnings = (await site.apply(dry_run=True)).new_warnings
    assert any(text.startswith("ad.a.test.: ") and "give the rule a view" in text for text in warnings)


@pytest.mark.parametrize("acl", ["", "query_acl = []"])
async def test_a_consumed_catalog_is_not_public(site: Site, acl: str) -> None:
    site.write(CATALOG + 'primaries = ["127.0.0.1:5399"]\n' + acl)
    assert "127.0.0.0/8" in str(await site.apply(dry_run=True))


async def test_a_plan_knows_that_the_node_trusts_client_subnets(tmp_path: Path) -> None:
    async with (
        real_node(tmp_path / "node", admin_token="a" * 32, dns={"subnet_from": ["127.0.0.1"]}) as node,
        NodeClient(url_of(node), token="a" * 32) as client,
    ):
        site = Site(node, client, tmp_path / "dns")
        site.write(VIEW + ZONE + VARIANT, a=HEAD, inside="db 60 A 10.0.0.1")
        (warning,) = (await site.apply(dry_run=True)).new_warnings
        assert "resolvers share negative answers" in warning


async def test_strict_refuses_only_new_warnings(site: Site) -> None:
    site.write(ZONE, a=HEAD + RECORDS)
    with pytest.raises(ClientError, match=r"(?s)nothing was changed.*\+all.*gone") as raised:
        await site.apply(strict=True)
    assert raised.value.code == "new_warnings"
    assert await site.zones.list_all() == []
    await site.apply()
    site.write(a=HEAD + RECORDS + "new A 192.0.2.1")
    assert await site.converge(strict=True) == ["change records a.test."]
    site.write(a=HEAD + RECORDS + "new. A 192.0.2.1")
    with pytest.raises(ClientError, match="outside the zone"):
        await site.apply(strict=True, force=True)
    assert await site.data("new") == ["192.0.2.1"]


async def test_files_are_checked_without_a_cluster(tmp_path: Path) -> None:
    def write(records: str) -> None:
        (tmp_path / "a.zone").write_text(HEAD + records)

    presigned = '[zones."c.test"]\npresigned = true\n'
    shared = '[zones."b.test"]\nfile = "a.zone"\nviews = ["defined-elsewhere"]\n'
    (tmp_path / "dns.toml").write_text(ZONE + shared + presigned + '[tsig_keys.k]\nsecret_env = "UNSET"')
    write("@ ALIAS cdn.example.net.")
    assert (await validate(tmp_path, strict=True)).warnings == []
    write("blog CNAME pages.example.net")
    (warning,) = (await validate(tmp_path)).warnings
    assert "a.zone, line 4: blog.a.test. CNAME" in warning
    assert warning.endswith("(and 1 more like it)")
    with pytest.raises(ClientError, match="trailing dot"):
        await validate(tmp_path, strict=True)
    for records in ("x A 192.0.2", "x ALIAS x"):
        write(records)
        with pytest.raises(ConfigError, match="line 4") as raised:
            await validate(tmp_path)
        assert len(set(raised.value.problems)) == len(raised.value.problems)


async def test_a_plan_shows_net_changes_and_what_stays(site: Site) -> None:
    token = '[tokens.ci]\nread = ["zone:*"]\nsecret_env = "TOKEN_CI"\n'
    toml = VIEW + token + SECOND + ZONE + VARIANT + 'update_keys = ["k"]\n'
    site.write(toml, a=HEAD + "x ALIAS y.b.test.\nw A 192.0.2.1", b=HEAD + "y A 192.0.2.2", inside="v TXT v")
    report = await site.apply()
    (created,) = (each for each in report.changes if each.name == "a.test.")
    assert (str(created), created.diff[0]) == ("create zone a.test.", '+ update_keys = ["k."]')
    assert created.diff[-1].endswith("ALIAS y.b.test.")
    assert sum(step.name == "a.test." for step in report.steps) == 3
    assert (report.totals.records.create, report.totals.objects.create) == (8, 5)
    assert report.cluster == f"{url_of(site.node)} (ID {(await site.client.status())['cluster_id']})"

    report = await site.apply(environment={})
    assert (report.missing_secrets, report.new_warnings, report.unlisted) == (["TOKEN_CI"], [], [])
    site.write(ZONE + 'update_keys = ["k"]', a=HEAD + "w A 192.0.2.3\nw A 192.0.2.4\nz TXT z")
    report = await site.apply()
    assert str(report.totals.records) == "2 to create, 1 to change, 1 to delete"
    assert report.unlisted == ["view inside", "token ci", "variant a.test..inside", "zone b.test."]
    assert (await site.apply(prune=True, drift_only=True)).unlisted == []


async def test_renaming_a_view_shows_no_temporary_setting(site: Site) -> None:
    toml = VIEW + ZONE + VARIANT
    site.write(toml, a=HEAD, inside="x A 10.0.0.1")
    await site.apply()
    site.write(toml.replace("s.inside", "s.office"))
    report = await site.apply(prune=True, force=True)
    assert len(report.changes) < len(report.steps)
    assert not any("query_acl" in line for change in report.changes for line in change.diff)


@pytest.mark.parametrize("setting", ["", 'transfer_acl = ["192.0.2.9"]'])
async def test_an_alias_moves_between_public_targets_in_one_step(site: Site, setting: str) -> None:
    site.write(SECOND + ZONE, a=HEAD + "@ ALIAS lb1.b.test.", b=HEAD + "lb1 A 192.0.2.1")
    await site.apply()
    await eventually(lambda: site.data("@"), "the ALIAS to get its addresses")
    site.write(SECOND + ZONE + setting, a=HEAD + "@ ALIAS lb2.b.test.", b=HEAD + "lb2 A 192.0.2.2")
    edits = [step for step in (await site.apply(force=True)).steps if step.kind == "records"]
    assert sorted((step.name, len(step.diff)) for step in edits) == [("a.test.", 2), ("b.test.", 2)]
    assert setting or edits[0].name == "b.test."
    assert await site.data("@")


async def test_an_emptied_variant_needs_force(site: Site) -> None:
    hosts = "$GENERATE 1-{} h$ 60 A 10.0.0.$\n"
    site.write(VIEW + ZONE + VARIANT, a=HEAD + "$GENERATE 1-30 p$ A 192.0.2.$", inside=hosts.format(4))
    await site.apply()
    site.write(inside=hosts.format(2))
    await site.apply()
    site.write(inside="")
    with pytest.raises(ClientError, match=r"deletes all 2 records of a\.test\.\.inside: add --force"):
        await site.apply()
    assert await site.converge(force=True) == ["change records a.test..inside"]


async def remove_signed_zone(site: Site, toml: str) -> tuple[list[int], int]:
    """Return the tags of its keys, and its last serial."""
    for address in ("192.0.2.1", "192.0.2.2"):
        site.write(toml, a=f"{HEAD}www A {address}\nftp CNAME www\nmx CNAME www", inside="x A 10.0.0.1")
        await site.apply()
    identity = await keys_and_serial(site)
    site.write("")
    await site.apply(prune=True, force=True)
    return identity


async def keys_and_serial(site: Site) -> tuple[list[int], int]:
    tags = [key["tag"] for key in (await site.zones.dnssec("a.test"))["keys"]]
    return tags, (await site.zones.show("a.test"))["serial"]


@pytest.mark.parametrize("settings", ["", 'views = ["inside"]\n', 'ignore = ["ftp.a.test"]\n'])
async def test_reverting_a_removal_restores_only_the_keys_and_the_serial(site: Site, settings: str) -> None:
    toml = VIEW + ZONE + VARIANT + SIGNED
    tags, serial = await remove_signed_zone(site, toml)
    site.write(toml + settings, a=HEAD + "www A 192.0.2.3")
    report = await site.apply(dry_run=True)
    assert "sign a.test. (with the keys of the deleted zone)" in map(str, report.changes)
    await site.converge(strict=True)
    new_tags, new_serial = await keys_and_serial(site)
    assert new_tags == tags
    assert new_serial > serial
    assert (await site.data("www"), await site.data("ftp", "CNAME")) == (["192.0.2.3"], [])
    assert "restored" not in [each["kind"] for each in (await site.zones.history("a.test"))["changes"]]


async def test_the_keys_of_a_deleted_zone_wait_for_a_later_run(site: Site) -> None:
    tags, _ = await remove_signed_zone(site, ZONE + SIGNED)
    site.write(ZONE)
    assert any("dnssec = true" in text for text in (await site.apply()).new_warnings)
    site.write(ZONE + SIGNED)
    await site.converge()
    assert (await keys_and_serial(site))[0] == tags


async def test_a_deleted_zone_gets_another_algorithm_by_a_rollover(site: Site) -> None:
    (tag,), _ = await remove_signed_zone(site, ZONE + SIGNED)
    site.write(ZONE + SIGNED + "dnssec.algorithm = 15")
    await site.converge()
    keys = (await site.zones.dnssec("a.test"))["keys"]
    assert {key["algorithm"] for key in keys} == {13, 15}
    assert keys[0]["tag"] == tag


@pytest.mark.parametrize(("in_file", "served"), [(7, 9), (8, 9), (2027010301, 2027010301)])
async def test_a_zone_that_returns_has_the_newer_serial(site: Site, in_file: int, served: int) -> None:
    for address in ("192.0.2.1", "192.0.2.2"):
        site.write(ZONE, a=f"{HEAD}www A {address}")
        await site.apply()
    site.write("")
    await site.apply(prune=True, force=True)
    site.write(ZONE, a=HEAD.replace(" 7 ", f" {in_file} ") + "www A 192.0.2.3")
    await site.converge(strict=True)
    assert (await site.zones.show("a.test"))["serial"] == served
