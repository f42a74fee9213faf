"""`export` and `apply` against a node in this process."""

from __future__ import annotations

import secrets
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from aspen.apply import ApplyReport, apply, export
from aspen.client import NodeClient
from aspen.client.zones import NodeZones
from aspen.errors import ClientError, ConfigError
from aspen.state.settings import SettingPut
from aspen.tools.apply import applying
from aspen.zones.edit import source
from tests.support.real_node import real_node, set_limit, url_of
from tests.support.waiting import eventually

pytestmark = pytest.mark.thorough

HEAD = "$TTL 300\n@ SOA ns.example.net. hostmaster 7 7200 900 1209600 300\n@ NS ns.example.net.\n"
ZONE = '[zones."a.test"]\nfile = "a.zone"\n'
VIEW = '[views.inside]\nnetworks = ["10.0.0.0/8"]\n'
VARIANT = 'variants.inside = "inside.zone"\n'
ENVIRONMENT = {"TOKEN_CI": secrets.token_hex(32), "TSIG_DHCP": secrets.token_hex(32)}
EVERYTHING = f"""
{VIEW}keys = ["dhcp"]
[tsig_keys.dhcp]
only = ["*.dhcp.a.test A"]
secret_env = "TSIG_DHCP"
[tokens.ci]
write = ["zone:a.test", "keys:ci/"]
expires = 2030-01-01T01:00:00+01:00
secret_env = "TOKEN_CI"
[grants."group:DNS admins"]
admin = true
[forwards."ad.a.test..inside"]
servers = ["127.0.0.1:5399"]
{ZONE}{VARIANT}update_keys = ["dhcp"]
dnssec = {{denial = "nsec3", parents = ["127.0.0.1:5399"]}}
[zones."corp.a.test"]
file = "plain.zone"
views = ["inside"]
[zones."pub.a.test"]
file = "plain.zone"
[zones."64/26.2.0.192.in-addr.arpa"]
file = "plain.zone"
[zones."."]
file = "plain.zone"
enabled = false
[zones."catalog.invalid"]
catalog = true
transfer_acl = ["192.0.2.9"]
"""
FILES = {
    "a": HEAD + "www A 192.0.2.1 ; first\nwww A 192.0.2.2 ; second\n;aspen-disabled www A 192.0.2.3\n"
    '@ ALIAS host.corp ; why\n*.w TXT "a; b"\nold MX 1 www\n',
    "inside": 'www ALIAS host.corp\nold TYPE65411 \\# 0\n*.w 300 TXT "a; b"\n',
    "plain": HEAD + "host A 10.0.0.1\n",
}


class Site:
    """A directory and a cluster."""

    def __init__(self, node: Any, client: NodeClient, path: Path) -> None:
        self.node = node
        self.client = client
        self.zones = NodeZones(client)
        self.path = path
        path.mkdir()

    def write(self, toml: str | None = None, **zone_files: str) -> None:
        if toml is not None:
            (self.path / "dns.toml").write_text(toml)
        for name, text in zone_files.items():
            (self.path / f"{name}.zone").write_text(text)

    async def apply(self, **options: Any) -> ApplyReport:
        return await apply(self.client, self.path, **{"environment": ENVIRONMENT} | options)

    async def converge(self, **options: Any) -> list[str]:
        report = await self.apply(**options)
        assert (await self.apply(dry_run=True, **options)).steps == []
        return list(map(str, report.steps))

    async def data(self, name: str, rrtype: str = "A", zone: str = "a.test") -> list[str]:
        return [text for rrset in await self.zones.records(zone, name, rrtype) for text in rrset["data"]]

    async def set(self, name: str, rrtype: str, data: str, zone: str = "a.test") -> None:
        await self.zones.change(zone, [{"op": "set", "name": name, "type": rrtype, "data": [data]}])


async def _site(path: Path) -> AsyncIterator[Site]:
    async with (
        real_node(path / "node", admin_token="a" * 32) as node,
        NodeClient(url_of(node), token="a" * 32) as client,
    ):
        yield Site(node, client, path / "dns")


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[Site]:
    async for each in _site(tmp_path):
        yield each


@pytest.fixture
async def other(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Site]:
    async for each in _site(tmp_path_factory.mktemp("other")):
        yield each


def after_the_plan(monkeypatch: pytest.MonkeyPatch, write: Callable[[], Any]) -> None:
    make_step = applying.make_step

    async def interfere(*arguments: Any) -> list[str]:
        monkeypatch.setattr(applying, "make_step", make_step)
        await write()
        return await make_step(*arguments)

    monkeypatch.setattr(applying, "make_step", interfere)


async def test_an_export_rebuilds_the_cluster_and_prune_empties_it(site: Site, other: Site) -> None:
    site.write(EVERYTHING, **FILES)
    await site.converge(prune=True)
    assert (await export(site.client, site.path)).written == []
    written = (await export(site.client, other.path)).written
    assert {"zones/@.zone", "zones/64%2F26.2.0.192.in-addr.arpa.zone", "zones/a.test..inside.zone"} < {
        *written
    }
    text = "".join((other.path / file).read_text() for file in written)
    assert "192.0.2.2 ; second" in text
    assert ";aspen @\t60\tIN\tALIAS\thost.corp.a.test. ; why" in text
    assert not any(word in text for word in (*ENVIRONMENT.values(), "\npub\t", "\ncorp\t", "\nad\t"))
    assert (await apply(site.client, other.path, prune=True, environment={})).steps == []

    await other.converge(prune=True)
    assert (await apply(other.client, site.path, prune=True, environment=ENVIRONMENT)).steps == []
    assert await eventually(lambda: other.data("@"), "the ALIAS to follow its private target") == ["10.0.0.1"]
    other.write("")
    assert await other.converge() == []
    with pytest.raises(ClientError, match="the file is empty"):
        await other.apply(prune=True)
    await other.converge(prune=True, force=True)
    assert (await other.zones.list_all(), await other.zones.views(), await other.client.tokens()) == (
        [],
        [],
        [],
    )

    site.write(ZONE + 'dnssec.parents = ["127.0.0.1:5399"]', a=HEAD)
    await site.converge(prune=True, force=True)
    assert await site.zones.views() == []


NAME_STATES = [
    "",
    "x A 192.0.2.1\n",
    "x 60 A 192.0.2.1 ; note\n;aspen-disabled x 60 A 192.0.2.2\nx TXT a\n",
    "x CNAME T\n",
    "x CNAME t\n",
    "x ALIAS t ; note\n",
    "x 30 ALIAS nowhere\n",
    ";aspen-comment x A ; only a comment\n",
    "x DNAME t\n",
    "y.x A 192.0.2.1\n",
]


async def test_every_state_of_a_name_turns_into_every_other(site: Site) -> None:
    def text(states: list[str], first: int, second: int) -> str:
        count = len(states)
        chosen = (states[(first * (number // count) + second * number) % count] for number in range(count**2))
        return "".join(state.replace("x ", f"x{number} ") for number, state in enumerate(chosen))

    in_variant = [*NAME_STATES, "x TYPE65411 \\# 0\n", "x TYPE65411 \\# 2 0001\n"]
    for factors in ((1, 0), (0, 1), (1, 1)):
        zone = HEAD + "t A 192.0.2.1\n" + text(NAME_STATES, *factors)
        site.write(VIEW + ZONE + VARIANT, a=zone, inside="$TTL 300\n" + text(in_variant, *factors))
        assert await site.converge(force=True)


async def test_an_edit_is_one_change_that_can_be_undone(site: Site) -> None:
    site.write(ZONE, a=HEAD + "www A 192.0.2.1\n")
    assert await site.converge() == ["create zone a.test."]
    site.write(a=HEAD.replace(" 7 ", " 99 ") + "WWW.a.test. 5m IN A 192.0.2.1\n")
    assert await site.converge() == []
    site.write(a=HEAD.replace(" 7 7200", " 99 3600") + "www A 192.0.2.2\nftp CNAME www\n")
    assert await site.converge() == ["change records a.test."]
    assert (await site.zones.show("a.test"))["serial"] == 8
    await site.zones.undo("a.test")
    assert (await site.data("www"), await site.data("ftp", "CNAME")) == (["192.0.2.1"], [])


async def test_names_of_others_stay_and_do_not_stop_the_run(site: Site, monkeypatch: Any) -> None:
    site.write(VIEW + ZONE + 'ignore = ["*.dhcp.a.test A"]', a=HEAD)
    await site.converge()
    await site.set("pc.dhcp", "A", "10.0.0.9", "a.test..inside")
    await site.node.proposer.propose(SettingPut("tls/acme-challenge/dns/a.test/ours", b""))
    await site.set("_acme-challenge", "TXT", "ours")
    site.write(a=HEAD + "_acme-challenge TXT mine\n")
    after_the_plan(monkeypatch, lambda: site.set("tv.dhcp", "A", "192.0.2.9"))
    assert await site.converge(prune=True) == ["change records a.test."]
    assert await site.data("_acme-challenge", "TXT") == ['"mine"', '"ours"']
    assert await site.data("tv.dhcp") == ["192.0.2.9"]
    assert await site.data("pc.dhcp", zone="a.test..inside") == ["10.0.0.9"]
    site.write(a=HEAD + "tv.dhcp CNAME www\n")
    with pytest.raises(ConfigError, match=r"line 4: .* ignored records"):
        await site.apply()


async def test_a_change_after_the_plan_stops_the_run(site: Site, monkeypatch: Any) -> None:
    cases = [
        (VIEW + ZONE, "www A 192.0.2.1", lambda: site.set("www", "A", "192.0.2.7")),
        (VIEW + ZONE, "www CNAME x", lambda: site.set("www", "CNAME", "y")),
        (VIEW + ZONE + "default_ttl_s = 5", "", lambda: site.zones.configure("a.test", {"default_ttl_s": 6})),
        (
            VIEW.replace("/8", "/9") + ZONE,
            "",
            lambda: site.zones.set_view("inside", networks=["10.1.0.0/16"]),
        ),
        (VIEW, "", lambda: site.set("new", "A", "192.0.2.7")),
    ]
    for toml, record, write in cases:
        site.write(VIEW + ZONE, a=HEAD)
        await site.converge()
        site.write(toml, a=HEAD + record)
        after_the_plan(monkeypatch, write)
        with pytest.raises(ClientError, match="stopped at step 1 of 1") as raised:
            await site.apply(prune=True, force=True)
        assert raised.value.code == "changed_since"


async def test_large_edits_are_split_and_large_deletions_need_force(site: Site, monkeypatch: Any) -> None:
    set_limit(monkeypatch, "APPLY_EDIT_RECORDS", 200)
    site.write(ZONE, a=HEAD + "$GENERATE 1-250 h$ A 192.0.2.$\n")
    await site.converge()
    site.write(a=HEAD)
    with pytest.raises(ClientError, match="deletes 250 of the 252 records"):
        await site.apply()
    assert await site.converge(force=True) == [f"change records a.test. (part {n} of 2)" for n in (1, 2)]


async def test_mistakes_that_depend_on_the_cluster_are_found_before_any_change(site: Site) -> None:
    toml = ZONE + VARIANT + '[tokens.ci]\nread = ["zone:*"]\nsecret_env = "UNSET"\n'
    toml += '[checks.web]\ncheck = "tcp:5399"\naddresses = ["127.0.0.1"]\n[views.lab]\nkeys = ["none"]'
    site.write(toml, a=HEAD + "x ALIAS x\n;aspen-view only lab\n", inside="")
    with pytest.raises(ConfigError) as raised:
        await site.apply()
    places = sorted(Path(problem.partition(":")[0]).name for problem in raised.value.problems)
    assert places == ["a.zone, line 5", *(f"dns.toml, line {n}" for n in (11, 3, 6))]
    site.write(VIEW + ZONE + '[checks.web]\ncheck = "tcp:5399"\naddresses = ["127.0.0.1"]')
    with pytest.raises(ConfigError, match=r"(?s)a\.zone, line 4: .* itself.*dns\.toml, line 5: checks\.web"):
        await site.apply(publish=True)
    assert await site.zones.views() == []


async def test_pruning_a_zone_or_variant_needs_force(site: Site) -> None:
    site.write(VIEW + ZONE + VARIANT, a=HEAD, inside="x A 10.0.0.1")
    await site.converge()
    for toml, deleted in ((VIEW + ZONE, "variant a.test..inside"), (VIEW, "zone a.test.")):
        site.write(toml)
        with pytest.raises(ClientError, match=f"deletes the {deleted}: add --force"):
            await site.apply(prune=True)
        assert len(await site.converge(prune=True, force=True)) == 1
    site.write("")
    assert await site.converge(prune=True) == ["delete view inside"]


async def test_a_large_edit_fits_between_writes_to_ignored_names(site: Site, monkeypatch: Any) -> None:
    """Work stands in for time: another write overtakes every attempt that prepares a name."""
    site.write(ZONE + 'ignore = ["*.dhcp.a.test"]', a=HEAD)
    await site.converge()
    edit_node = Mock(wraps=source._edit_node)
    edit_zone = source._edit_zone
    prepared = []

    async def overtake(*arguments: Any) -> None:
        await edit_zone(*arguments)
        prepared.append(edit_node.call_count)
        if edit_node.called:
            edit_node.reset_mock()
            await site.set(f"pc{len(prepared)}.dhcp", "A", "192.0.2.9")

    async def observe() -> None:
        monkeypatch.setattr(source, "_edit_node", edit_node)
        monkeypatch.setattr(source, "_edit_zone", overtake)

    after_the_plan(monkeypatch, observe)
    site.write(a=HEAD + "$GENERATE 1-2000 h$ A 192.0.2.1\n")
    assert await site.converge() == ["change records a.test."]
    assert prepared == [2000, 0]
    assert await site.data("pc1.dhcp") == ["192.0.2.9"]


async def test_alias_loops_across_zones_are_found_before_any_change(site: Site) -> None:
    async def places() -> list[str]:
        with pytest.raises(ConfigError, match="can't point to itself") as raised:
            await site.apply()
        return [Path(problem.partition(":")[0]).name for problem in raised.value.problems]

    both = VIEW + ZONE + VARIANT + '[zones."b.test"]\nfile = "b.zone"\n'
    there, back = "x ALIAS Y.b.test.\n", "y ALIAS x.a.test.\n"
    site.write(both, a=HEAD + there, b=HEAD + back, inside="")
    assert await places() == ["b.zone, line 4"]
    site.write(both + 'variants.inside = "v.zone"', a=HEAD, b=HEAD, inside=there, v=back)
    assert await places() == ["v.zone, line 1"]
    assert await site.zones.views() == []

    # The public ALIAS doesn't see the variant, so this is no loop.
    site.write(both, a=HEAD + "x A 192.0.2.1", b=HEAD + back)
    await site.converge()
    # The way back is in a zone that the file doesn't name, or at an ignored name.
    for toml in (ZONE, both + 'ignore = ["y.b.test"]'):
        site.write(toml, a=HEAD + there, b=HEAD)
        assert await places() == ["a.zone, line 4"]
    # Reversing a chain is no loop either.
    site.write(both, b=HEAD + "y A 192.0.2.1")
    await site.converge()


async def test_a_rule_that_points_at_the_cluster_is_found_before_any_change(site: Site) -> None:
    rules = '[forwards."a.test..inside"]\nservers = ["127.0.0.1:5399"]\n[forwards.b]\nservers = ["{}:{}"]'
    site.write(VIEW + rules.format(*site.node.dns.address))
    with pytest.raises(ConfigError, match=r"line 6: .* would loop"):
        await site.apply()
    assert (await site.zones.views(), await site.zones.forwards()) == ([], [])
    reader = await site.client.token_put("reader", {"read": ["zone:*"]})
    async with NodeClient(url_of(site.node), token=reader["token"]) as client:
        report = await apply(client, site.path, dry_run=True)
    assert report.warnings[0] == "forwarding loops weren't checked, because this token may not set rules"


async def test_a_private_export_needs_publish(site: Site) -> None:
    site.write(VIEW + ZONE + 'views = ["inside"]', a=";aspen-view only inside\n" + HEAD)
    await site.converge()
    site.write(VIEW + ZONE)
    with pytest.raises(ConfigError, match="--publish"):
        await site.apply()
    assert (await site.apply(publish=True)).steps
    assert await site.converge() == []


async def test_an_omitted_key_publishes_nothing(site: Site) -> None:
    for key, private in (("views", '["inside"]'), ("query_acl", '["10.0.0.0/8"]')):
        site.write(f"{VIEW}{ZONE}{key} = {private}", a=HEAD)
        await site.converge()
        site.write(VIEW + ZONE)
        with pytest.raises(
            ConfigError, match=r"line 3: .* visible to everybody: to allow that, add --publish"
        ):
            await site.apply()
        site.write(f"{VIEW}{ZONE}{key} = []")
        assert len(await site.converge()) == 1


async def test_a_stored_include_generated_is_no_difference(site: Site) -> None:
    site.write(ZONE, a=HEAD)
    await site.converge()
    await site.zones.configure("a.test", {"include_generated": True})
    assert await site.converge() == []


def two_views(inside: int, lab: int) -> str:
    return f'[views.inside]\nnetworks = ["10.{inside}.0.0/16"]\n[views.lab]\nnetworks = ["10.{lab}.0.0/16"]\n'


async def test_moving_clients_need_the_zones_whose_variants_they_could_get(site: Site) -> None:
    zone = ZONE + VARIANT + 'variants.lab = "inside.zone"\nvariants.all = "all.zone"\n'
    rest = VIEW.replace("inside", "all") + '[zones."b.test"]\nfile = "a.zone"\nviews = ["lab"]'
    site.write(two_views(1, 2) + zone + rest, a=HEAD, inside="x A 10.0.0.1", all="secret A 10.0.0.2")
    await site.converge()
    views = await site.zones.views()
    site.write(two_views(2, 1))
    with pytest.raises(ConfigError, match=r"zone a\.test\.: .* wrong variant .* add the zone"):
        await site.apply()
    assert await site.zones.views() == views
    site.write(two_views(2, 1) + zone)
    assert (await site.converge())[0] == "change zone a.test. (continued below)"
    site.write(two_views(2, 3))
    with pytest.raises(ConfigError, match=r"a\.test\.\.all would become visible"):
        await site.apply()
    assert await site.converge(publish=True) == ["change view lab"]


async def test_moving_secondaries_need_their_private_zones(site: Site) -> None:
    views = '[views.{}]\nsecondaries = ["127.0.0.9"]\n[views.{}]\n'
    zone = ZONE + VARIANT + 'views = ["inside", "lab"]\ntransfer_acl = ["127.0.0.9"]'
    site.write(views.format("inside", "lab") + zone, a=HEAD, inside="x A 10.0.0.1")
    await site.converge()
    site.write(views.format("lab", "inside"))
    with pytest.raises(ConfigError, match=r"wrong variant .* add the zone"):
        await site.apply()


@pytest.mark.parametrize(("file", "layer"), [("a", "a.test"), ("inside", "a.test..inside")])
async def test_only_a_new_target_lets_an_alias_publish(site: Site, file: str, layer: str) -> None:
    async def set_alias(record: str, child: str = "") -> tuple[bool, set[str]]:
        site.write(**{file: head + record}, b=HEAD + "* A 10.0.0.1\n" + child)
        warnings = (await site.apply(dry_run=True)).warnings
        await site.converge()
        findings = (await site.zones.check(layer))["findings"]
        rules = {each["rule"] for each in findings} & {"alias-private", "alias-publishes"}
        return any("publishes addresses from b.test." in text for text in warnings), rules

    head = (HEAD if file == "a" else "") + "*.c CNAME db.b.test.\nd DNAME b.test.\n"
    public = two_views(1, 2) + ZONE + VARIANT
    site.write(public, a=HEAD, inside="")
    assert await set_alias("x ALIAS db.b.test.") == (False, set())
    site.write(public + '[zones."b.test"]\nfile = "b.zone"\nviews = ["lab"]')
    for number, record in enumerate(
        ("x ALIAS db.b.test. ; why", "x 9 ALIAS db.b.test.", "x ALIAS DB.b.test.")
    ):
        assert await set_alias(record, f"n TXT {number}") == (False, {"alias-private"})
    site.write(public)
    for target in ("www.b.test.", "any.c", "db.d"):
        assert await set_alias(f"x ALIAS {target}") == (True, {"alias-publishes"})
    assert await set_alias("x 9 ALIAS db.d") == (False, {"alias-publishes"})


async def test_records_that_a_child_hides_stay_hidden(site: Site) -> None:
    async def assert_refused() -> None:
        with pytest.raises(ConfigError, match=r"x\.sub\.a\.test\. A would show .* --publish"):
            await site.apply()

    child = '[zones."sub.a.test"]\nfile = "child.zone"\n'
    hidden = HEAD + "x.sub A 10.0.0.1"
    site.write(ZONE + child, a=hidden, child=HEAD)
    assert await site.converge() == ["create zone sub.a.test.", "create zone a.test."]
    # The child would go before the record, or come after it.
    site.write(ZONE + child + "enabled = false", a=HEAD)
    await assert_refused()
    assert any("would show" in text for text in (await site.apply(publish=True)).warnings)
    site.write(ZONE + child, a=hidden)
    assert await site.converge() == ["change zone sub.a.test.", "change records a.test."]
    site.write(VIEW + ZONE + child + 'views = ["inside"]', a=HEAD)
    await site.converge(publish=True)
    site.write(ZONE + child + "views = []", a=hidden)
    await assert_refused()
    site.write(a=hidden + "\nsub NS x.sub")
    await site.converge()
    # Between the child's views, a client would get the parent, which the file needn't name.
    private = ZONE + 'query_acl = ["10.0.0.0/8"]\n' + child + 'views = ["inside", "lab"]'
    site.write(two_views(1, 2) + private, a=hidden)
    await site.converge()
    site.write(two_views(2, 1))
    await assert_refused()
    await site.zones.configure("a.test", {"query_acl": []}, publish=True)
    assert await site.converge()


async def test_a_secondary_between_views_gets_no_hidden_record(site: Site) -> None:
    views = '[views.{}]\nsecondaries = ["127.0.0.9"]\n[views.{}]\n'
    zones = ZONE + VARIANT + 'variants.lab = "inside.zone"\n'
    zones += (
        'transfer_acl = ["127.0.0.9", "127.0.0.9/32#k", "::1"]\n[zones."sub.a.test"]\nfile = "child.zone"'
    )
    site.write(a=HEAD + "x.sub A 10.0.0.1", inside="x.sub A 10.0.0.2", child=HEAD)
    site.write(views.format("inside", "lab") + zones)
    await site.converge()
    site.write(views.format("lab", "inside"))
    with pytest.raises(ConfigError, match="would show"):
        await site.apply()


async def test_a_disabled_parent_or_child_is_delegated_once_enabled(site: Site) -> None:
    site.write(a=HEAD)
    for parent, disabled in (("a.test", "a.test"), ("b.test", "sub.b.test")):
        toml = f'[zones."sub.{parent}"]\nfile = "a.zone"\n[zones."{parent}"]\nfile = "a.zone"\n'
        toml += 'dnssec.parents = ["127.0.0.1:5399"]'
        site.write(toml.replace(f'"{disabled}"]', f'"{disabled}"]\nenabled = false'))
        await site.converge()
        await site.zones.configure(disabled, {"enabled": True})
        assert await site.data("sub", "NS", parent) == ["ns.example.net."]


async def test_a_redirection_must_leave_room_for_unlisted_records(site: Site) -> None:
    child = '[zones."x.sub.a.test"]\nfile = "child.zone"\n'
    signed = ZONE + 'dnssec.parents = ["127.0.0.1:5399"]\n'
    site.write(child + signed + 'ignore = ["*.dhcp.a.test"]', a=HEAD, child=HEAD)
    await site.converge()
    await site.set("pc.dhcp", "A", "192.0.2.9")
    for name, rrtype in (("dhcp", "DNAME"), ("sub", "DNAME"), ("x.sub", "DNAME"), ("x.sub", "CNAME")):
        site.write(a=f"{HEAD}{name} {rrtype} example.net.")
        with pytest.raises(ConfigError, match=f"a.zone, line 4: .*{rrtype}"):
            await site.apply(dry_run=True)


async def test_a_pruned_zone_can_be_restored_without_its_view(site: Site) -> None:
    site.write(VIEW + ZONE + 'views = ["inside"]', a=HEAD)
    await site.converge()
    site.write("")
    await site.converge(prune=True, force=True)
    await site.zones.undo("a.test")
    assert await site.converge() == []
    assert (await export(site.client, site.path, force=True)).zones == 1
    assert await site.converge(prune=True) == []


async def test_unsigning_is_explicit_and_waits_for_the_parent(site: Site) -> None:
    signed = ZONE + 'dnssec.parents = ["127.0.0.1:5399"]\n'
    site.write(signed, a=HEAD)
    await site.converge()
    for denial in ("nsec3", "nsec"):
        site.write(signed + f'dnssec.denial = "{denial}"')
        assert await site.converge() == ["change the signing of a.test."]
    site.write(ZONE)
    with pytest.raises(ConfigError, match="add dnssec = true"):
        await site.apply()
    site.write(ZONE + "dnssec = false")
    with pytest.raises(ClientError, match=r"stops signing a\.test\..*: add --force"):
        await site.apply()
    assert "stop signing a.test." in await site.converge(force=True)
    assert (await site.zones.show("a.test"))["signed"]


async def test_secrets_are_rotated(site: Site) -> None:
    site.write(
        '[tokens.ci]\nread = ["zone:*"]\nsecret_env = "TOKEN_CI"\n[tsig_keys.k]\nsecret_file = "k.zone"'
    )
    for _ in range(2):
        token, key = secrets.token_hex(32), secrets.token_hex(32)
        site.write(k=f"{key}\n")
        assert len(await site.converge(environment={"TOKEN_CI": token})) == 2
        assert await site.client.token_verify("ci", token)
        assert await site.client.tsig_key_matches("k", "hmac-sha256", key)


async def test_limited_tokens_work_for_what_the_file_names(site: Site, tmp_path: Path) -> None:
    site.write(VIEW + '[zones."b.test"]\nfile = "a.zone"', a=HEAD, inside="x A 10.0.0.1")
    await site.converge()
    writer = await site.client.token_put("writer", {"write": ["zone:a.test"]})
    reader = await site.client.token_put("reader", {"read": ["zone:*"]})
    site.write(ZONE + VARIANT + '[grants."user:x"]\nadmin = true')
    async with NodeClient(url_of(site.node), token=reader["token"]) as client:
        report = await apply(client, site.path, dry_run=True)
        assert report.steps
        assert report.warnings == ["the plan leaves out what this token may not read: grants"]
        site.write(ZONE + VARIANT)
        with pytest.raises(ClientError, match="nothing was changed"):
            await apply(client, site.path)
    async with NodeClient(url_of(site.node), token=writer["token"]) as client:
        await apply(client, site.path, prune=True)
        assert (await export(client, tmp_path / "part")).zones == 1
        site.write(ZONE + 'views = ["typo"]')
        with pytest.raises(ConfigError, match=r"line 3: .* no view typo"):
            await apply(client, site.path)
    assert [zone["name"] for zone in await site.zones.list_all()] == ["a.test.", "b.test."]


async def test_an_export_keeps_what_was_written_by_hand(site: Site) -> None:
    site.write(
        ZONE + 'ignore = ["_acme-challenge.*"]\n[zones."b.test"]\nfile = "a.zone"', a="; shared\n" + HEAD
    )
    await site.converge()
    await site.set("_acme-challenge", "TXT", "x")
    await site.set("www", "A", "192.0.2.1")
    with pytest.raises(ClientError, match="--force"):
        await export(site.client, site.path)
    assert not (site.path / "zones").exists()
    assert (await export(site.client, site.path, force=True)).written == ["zones/a.test.zone", "dns.toml"]
    assert "_acme" not in (site.path / "zones/a.test.zone").read_text()
    assert await site.converge(prune=True) == []


@pytest.mark.parametrize("file", ["including.zone", "link.zone"])
async def test_an_export_changes_no_other_zone_or_file(site: Site, file: str) -> None:
    site.write(f'{ZONE}[zones."b.test"]\nfile = "{file}"', a=HEAD, including="$INCLUDE a.zone")
    (site.path / "link.zone").symlink_to("a.zone")
    (site.path / ".dns.toml.partial").symlink_to("../outside")
    await site.converge()
    await site.set("www", "A", "192.0.2.1")
    assert (await export(site.client, site.path, force=True)).written == ["zones/a.test.zone", "dns.toml"]
    assert not (site.path / "../outside").exists()
    assert await site.converge() == []


async def test_an_export_keeps_the_variants_that_its_token_may_not_read(site: Site) -> None:
    site.write(VIEW + ZONE + VARIANT, a=HEAD, inside="x A 10.0.0.1")
    await site.converge()
    await site.zones.configure("a.test", {"notify": ["127.0.0.1:5399"]})
    token = await site.client.token_put("public", {"read": ["zone-only:a.test"]})
    async with NodeClient(url_of(site.node), token=token["token"]) as client:
        assert (await export(client, site.path, force=True)).written == ["dns.toml"]
    assert await site.converge(prune=True) == ["delete token public"]


async def test_secondary_zones_and_consumed_catalogs(site: Site, other: Site) -> None:
    catalog = '[zones."catalog.invalid"]\ncatalog = true\n'
    other.write(ZONE + catalog + 'transfer_acl = ["127.0.0.0/8"]', a=HEAD + "www A 192.0.2.1")
    await other.converge()
    await eventually(lambda: other.zones.records("catalog.invalid", rrtype="PTR"), "the catalog to be filled")
    primaries = 'primaries = ["{}:{}"]\n'.format(*other.node.dns.address)
    secondary = '[zones."a.test"]\n' + primaries
    for toml, address in ((secondary, "192.0.2.1"), (ZONE, "192.0.2.2"), (secondary, "192.0.2.1")):
        site.write(toml, a=HEAD + "www A 192.0.2.2")
        await site.converge(force=True)
        assert await site.data("www") == [address]
    site.write(catalog + primaries + 'member_query_acl = ["10.0.0.0/8"]')
    await site.converge(prune=True, force=True)
    await eventually(lambda: site.node.zones.has(b"\1a\4test\0"), "the member to be added")
    assert await site.converge(prune=True) == []
    assert (await export(site.client, site.path)).written == []
    site.write("")
    assert await site.converge(prune=True, force=True) == [
        "delete zone catalog.invalid.",
        "delete zone a.test.",
    ]
