"""What a run must keep private: the targets of dormant aliases, the names of rules, and hidden records."""

from contextlib import suppress
from pathlib import Path

import pytest

from aspen.apply import ApplyReport, apply, export
from aspen.client import NodeClient
from aspen.errors import ConfigError
from tests.tools.apply.observation import settle, sights
from tests.tools.apply.test_random_clusters import Interrupted, SteppingClient, primary, site
from tests.zones.interruptions.site import OUTSIDER, Request, Site

pytestmark = pytest.mark.thorough

__all__ = ["primary", "site"]

HEAD = "$TTL 300\n@ SOA ns.example.net. hostmaster 7 7200 900 1209600 300\n@ NS ns.example.net.\n"
SHOP = '[zones."shop.example"]\nfile = "shop.zone"\n'
OFFICE_SHOP = SHOP + 'views = ["office"]\n'
CHILD = '[zones."lan.shop.example"]\nfile = "empty.zone"\n'
PRIVATE = '[zones."other.example"]\nfile = "other.zone"\nquery_acl = ["127.9.0.0/16"]\n'
SECRET = "10.9.9.9"
MARK = ";aspen-dormant other.example.\n"
ALIAS = "www ALIAS db.other.example.\n"


def views(first: str, second: str, field: str = "networks") -> str:
    return f'[views.office]\n{field} = ["{first}"]\n[views.lab]\n{field} = ["{second}"]\n'


class Operator:
    def __init__(self, site: Site, path: Path) -> None:
        self.site = site
        self.path = path
        self.seen: set[tuple[str, str]] = set()
        """What the clients got after any step of the last call of `converge`."""
        path.mkdir()
        self.write("", shop=HEAD, empty=HEAD, other=f"{HEAD}db A {SECRET}")

    def write(self, toml: str, **zone_files: str) -> None:
        (self.path / "dns.toml").write_text(toml)
        for name, text in zone_files.items():
            (self.path / f"{name}.zone").write_text(text)

    async def apply(self, after_step=None, **options) -> ApplyReport:
        async with SteppingClient(self.site.handle.url) as client:
            client.after_step = after_step
            return await apply(client, self.path, force=True, **options)

    async def converge(self, *, interrupted: bool = False, **options) -> None:
        async def look(_: str) -> None:
            await settle(self.site)
            self.seen |= await sights(self.site)
            if interrupted:
                raise Interrupted

        self.seen = set()
        for _ in range(20 if interrupted else 2):
            with suppress(Interrupted):
                if not (await self.apply(look, **options)).steps:
                    return
        pytest.fail("the plan doesn't become empty")

    def who_saw(self, text: str) -> set[str]:
        return {client for client, record in self.seen if text in record}


@pytest.fixture
def operator(site, tmp_path) -> Operator:
    return Operator(site, tmp_path / "dns")


async def test_an_export_marks_a_dormant_alias(operator, site):
    for toml in (SHOP, SHOP + PRIVATE):
        operator.write(toml, shop=HEAD + ALIAS)
        await operator.apply()
    assert any("stays dormant" in text for text in (await operator.apply()).warnings)
    async with NodeClient(site.handle.url) as client:
        assert (await export(client, operator.path, force=True)).written == ["shop.zone"]
        assert f"{MARK};aspen www" in (operator.path / "shop.zone").read_text()
        assert (await export(client, operator.path)).written == []
    report = await operator.apply()
    assert (report.steps, report.warnings, report.skipped) == ([], [], [])
    token = await site.require(Request("PUT", "/v1/tokens/shop", {"read": ["zone:shop.example"]}))
    request = Request("GET", "/v1/zones/shop.example/source", None)
    assert b"dormant" not in (await site.require(request, Authorization=f"Bearer {token.json['token']}")).body


async def test_a_mark_withholds_or_revokes_the_approval(operator):
    operator.write(SHOP + PRIVATE, shop=HEAD + MARK + ALIAS)
    assert (await operator.apply(dry_run=True)).warnings == []
    await operator.converge()
    assert not operator.who_saw(SECRET)
    # The copy of an active ALIAS is active too, even if it needs a CNAME that is just as new.
    redirection = HEAD + "via CNAME db.other.example.\n"
    operator.write(SHOP + PRIVATE, shop=redirection + "www ALIAS via")
    await operator.converge()
    assert OUTSIDER in operator.who_saw(SECRET)
    operator.write(SHOP + PRIVATE, shop=redirection + MARK + "www ALIAS via")
    await operator.converge()
    assert operator.seen
    assert not operator.who_saw(SECRET)
    operator.write(SHOP + PRIVATE, shop=redirection + "www ALIAS via")
    assert (await operator.apply()).steps == []
    await operator.converge(publish=True)
    assert OUTSIDER in operator.who_saw(SECRET)


@pytest.mark.parametrize(
    "text", [MARK, f"{MARK}www A 192.0.2.1", f";aspen-dormant\n{ALIAS}", f";aspen-dormant a..b\n{ALIAS}"]
)
async def test_a_misplaced_mark_is_a_mistake(operator, text):
    operator.write(SHOP, shop=HEAD + text)
    with pytest.raises(ConfigError, match=r"shop\.zone, line 4: "):
        await operator.apply()


async def test_an_alias_stays_dormant_while_its_view_is_empty(operator):
    zones = SHOP + 'views = ["office"]\n' + PRIVATE
    operator.write(views("127.4.0.0/16", "127.5.0.0/16") + zones, shop=HEAD + MARK + ALIAS)
    await operator.apply()
    swapped = views("127.5.0.0/16", "127.4.0.0/16")
    for toml, advice in ((swapped, "add the zone"), (swapped + zones, MARK.strip())):
        operator.write(toml, shop=HEAD + ALIAS)
        with pytest.raises(ConfigError, match=advice):
            await operator.apply()
    operator.write(swapped + zones, shop=HEAD + MARK + ALIAS)
    await operator.converge(interrupted=True)
    assert not operator.who_saw(SECRET)


@pytest.mark.parametrize("is_pruned", [False, True])
async def test_a_dormant_alias_goes_before_its_clients(operator, is_pruned):
    view = '[views.office]\nnetworks = ["{}"]\n'
    shop = SHOP + 'views = ["office"]\n'
    private = PRIVATE.replace("127.9", "127.4")
    operator.write(view.format("127.4.0.0/15") + private + shop, shop=HEAD + MARK + ALIAS)
    await operator.apply()
    operator.write(view.format("127.4.0.0/16") + private + ("" if is_pruned else shop), shop=HEAD)
    await operator.converge(prune=True)
    assert operator.who_saw(SECRET)
    assert not operator.who_saw(f"www.shop.example. A {SECRET}")


async def test_a_new_alias_keeps_no_address_for_a_new_audience(operator):
    operator.write(SHOP + 'query_acl = ["127.9.0.0/16"]', shop=f"{HEAD}www A {SECRET}")
    await operator.apply()
    operator.write(SHOP + "query_acl = []", shop=HEAD + "www ALIAS nowhere")
    await operator.converge()
    assert operator.seen
    assert not operator.who_saw(SECRET)


@pytest.mark.parametrize("target", ["db.other.example.", "via"])
async def test_an_unchanged_alias_keeps_no_address_for_a_new_audience(operator, target):
    shop = f"{HEAD}via ALIAS db.other.example.\nwww ALIAS {target}"
    operator.write(PRIVATE + SHOP + 'query_acl = ["127.4.0.7"]', shop=shop)
    await operator.converge()
    assert operator.who_saw(f"www.shop.example. A {SECRET}") == {"127.4.0.7"}
    operator.write(PRIVATE + SHOP + "query_acl = []", other=HEAD)
    await operator.converge()
    assert operator.who_saw(SECRET) <= {"127.4.0.7"}


@pytest.mark.parametrize("interrupted", [False, True])
@pytest.mark.parametrize(
    ("settings", "records"),
    [
        ('[zones."lan.other.example"]\nfile = "empty.zone"\n', ""),
        ('primaries = ["{}"]\n', ""),
        ("enabled = false\n", ""),
        ("", "lan NS ns.example.net."),
        ("", "db.lan TXT hides-the-wildcard"),
    ],
    ids=["child", "primaries", "disabled", "delegation", "name"],
)
async def test_an_alias_keeps_no_address_of_a_hidden_target(
    operator, primary, settings, records, interrupted
):
    other = f"{HEAD}* A {SECRET}\n"
    shop = HEAD + "www ALIAS db.lan.other.example."
    operator.write(PRIVATE + SHOP + 'query_acl = ["127.4.0.7"]', shop=shop, other=other)
    await operator.converge()
    assert operator.who_saw(f"www.shop.example. A {SECRET}") == {"127.4.0.7"}
    private = PRIVATE.replace('file = "other.zone"\n', "") if "primaries" in settings else PRIVATE
    operator.write(private + settings.format(primary) + SHOP + "query_acl = []", other=other + records)
    # The ALIAS needs an approval for a new zone.
    await operator.converge(interrupted=interrupted, publish="[zones" in settings)
    assert OUTSIDER in operator.who_saw("shop.example.")
    assert operator.who_saw(SECRET) <= {"127.4.0.7"}


@pytest.mark.parametrize(
    ("table", "target"),
    [
        *(
            (
                '[checks.web]\ncheck = "tcp:5399"\naddresses = ["127.0.0.1"]\n',
                f"{name}.service.aspen.internal.",
            )
            for name in ("web", "blue.web", "127-0-0-1.id.web")
        ),
        ('[forwards."ad.example"]\nservers = ["127.0.0.1:5399"]\n', "db.ad.example."),
    ],
)
async def test_an_alias_is_absent_while_its_check_or_rule_goes(operator, table, target):
    operator.write(table + SHOP + 'query_acl = ["127.4.0.7"]', shop=f"{HEAD}www ALIAS {target}")
    await operator.apply()
    operator.write(SHOP + "query_acl = []")
    steps = (await operator.apply(prune=True)).steps
    assert [step.kind == "records" for step in steps] == [True, False, False, True]


async def test_an_alias_takes_no_address_to_another_view(operator):
    toml = views("127.4.0.0/24", "127.5.0.0/24")
    toml += '[zones."other.example"]\nfile = "empty.zone"\nvariants.office = "office.zone"\n'
    operator.write(toml + SHOP + 'views = ["office"]', shop=HEAD + ALIAS, office=f"db 60 A {SECRET}")
    await operator.converge()
    assert operator.who_saw(f"www.shop.example. A {SECRET}") == {"127.4.0.7"}
    operator.write(toml + SHOP + 'views = ["lab"]')
    await operator.converge(interrupted=True)
    assert operator.who_saw(SECRET) == {"127.4.0.7"}


async def test_a_zone_that_is_not_in_the_file_may_lead_to_a_changed_target(operator):
    shop = HEAD + "www ALIAS via.other.example.\n"
    other = HEAD + "via CNAME db.shop.example."
    operator.write(PRIVATE + SHOP + 'query_acl = ["127.4.0.7"]', shop=f"{shop}db A {SECRET}", other=other)
    await operator.converge()
    assert operator.who_saw(f"www.shop.example. A {SECRET}") == {"127.4.0.7"}
    operator.write(SHOP + "query_acl = []", shop=shop)
    await operator.converge(interrupted=True)
    assert operator.who_saw(SECRET) <= {"127.4.0.7"}


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ('views = ["office"]', ""),
        ('views = ["office"]', SHOP + 'views = ["office"]\nignore = ["www.shop.example"]'),
        ('variants.office = "office.zone"', SHOP),
    ],
    ids=["unnamed zone", "ignored name", "unnamed variant"],
)
async def test_an_alias_of_others_stops_a_run_that_would_reveal_its_addresses(operator, before, after):
    narrow, wide = (f'[views.office]\nnetworks = ["127.4.0.0/{bits}"]\n{PRIVATE}' for bits in (16, 15))
    operator.write(narrow + SHOP + before, shop=HEAD if "variants" in before else HEAD + ALIAS, office=ALIAS)
    await operator.apply()
    # Each change is harmless without the other.
    for toml, other in ((wide, f"{HEAD}db A {SECRET}"), (narrow, HEAD)):
        operator.write(toml + after, shop=HEAD, other=other)
        assert len((await operator.apply(dry_run=True)).steps) == 1
    operator.write(wide + after)
    with pytest.raises(ConfigError, match=r"www\.shop\.example\. could show its target's old addresses"):
        await operator.apply()
    assert any("old addresses" in text for text in (await operator.apply(publish=True)).warnings)


async def test_a_new_secondary_of_a_view_is_a_new_client(operator):
    operator.write(views("127.4.0.7", "127.5.0.7", "secondaries") + PRIVATE + OFFICE_SHOP, shop=HEAD + ALIAS)
    await operator.apply()
    operator.write(views("127.6.0.7", "127.5.0.7", "secondaries") + PRIVATE, other=HEAD)
    with pytest.raises(ConfigError, match="old addresses"):
        await operator.apply()


async def test_new_primaries_may_have_other_addresses(operator, primary):
    secondary = '[zones."other.example"]\nprimaries = ["{}"]\n'
    operator.write(secondary.format(primary) + SHOP + 'query_acl = ["127.4.0.7"]', shop=HEAD + ALIAS)
    await operator.apply()
    operator.write(secondary.format("127.0.0.1:5399") + SHOP + "query_acl = []")
    steps = (await operator.apply(dry_run=True)).steps
    assert [step.kind for step in steps] == ["records", "zone", "zone", "records"]


@pytest.mark.parametrize(
    ("toml", "records"),
    [
        (views("127.4.0.0/15", "127.6.0.0/16") + OFFICE_SHOP, "db A 192.0.2.1\nnew TXT beside-a-wildcard"),
        (views("127.4.0.0/16", "127.7.0.0/16") + OFFICE_SHOP, "db A 192.0.2.2"),
        (views("127.4.0.0/24", "127.6.0.0/16") + OFFICE_SHOP, "db A 192.0.2.2"),
        (SHOP + 'views = ["office", "lab"]', "db A 192.0.2.1"),
        (SHOP + 'views = []\n[forwards.example]\nservers = ["127.0.0.1:5399"]', "db A 192.0.2.1"),
    ],
    ids=["other name", "other view", "fewer clients", "same in all views", "rule above"],
)
async def test_an_alias_that_reveals_nothing_stays(operator, toml, records):
    shop = HEAD + "www ALIAS db\n* A 192.0.2.9\n"
    before = views("127.4.0.0/16", "127.6.0.0/16") + OFFICE_SHOP + 'variants.office = "office.zone"'
    operator.write(before, shop=shop + "db A 192.0.2.1", office="wiki 60 A 192.0.2.8")
    await operator.apply()
    operator.write(toml, shop=shop + records)
    steps = (await operator.apply()).steps
    assert steps
    assert not any("ALIAS" in str(step.diff) for step in steps)


@pytest.mark.parametrize("publish", [False, True])
async def test_an_alias_that_turns_dormant_keeps_no_address_for_a_new_audience(operator, publish):
    shared = PRIVATE.replace("127.9", "127.4")
    operator.write(shared + SHOP + 'query_acl = ["127.4.0.7"]', shop=HEAD + MARK + ALIAS)
    await operator.converge()
    assert operator.who_saw(f"www.shop.example. A {SECRET}") == {"127.4.0.7"}
    toml = PRIVATE + SHOP + "query_acl = []"
    operator.write(toml, shop=HEAD + ALIAS, other=HEAD + "db A 192.0.2.1")
    if not publish:
        with pytest.raises(ConfigError, match=MARK.strip()):
            await operator.apply()
        operator.write(toml, shop=HEAD + MARK + ALIAS)
    await operator.converge(publish=publish)
    assert OUTSIDER not in operator.who_saw(SECRET)
    assert (OUTSIDER in operator.who_saw("192.0.2.1")) == publish


async def test_a_resumed_run_adds_an_alias_whose_target_changes(operator):
    toml = views("127.4.0.0/16", "127.5.0.0/16") + SHOP + 'variants.lab = "lab.zone"\n'
    operator.write(toml + 'query_acl = ["127.4.0.7"]', shop=f"{HEAD}db A {SECRET}", lab="@ 60 TXT lab")
    await operator.apply()
    operator.write(toml + "query_acl = []", shop=HEAD + "db A 192.0.2.1", lab="www 60 ALIAS db")
    await operator.converge(interrupted=True)
    assert operator.who_saw("www.shop.example. A 192.0.2.1") == {"127.5.0.7"}


async def test_a_rule_is_delegated_only_for_the_secondaries_of_its_time(operator):
    view = '[views.office]\nnetworks = ["127.1.0.0/16"]\nsecondaries = ["127.4.0.7", "127.5.0.7"]\n'
    rule = '[forwards."ad.shop.example..office"]\nservers = ["127.0.0.1:5399"]\n'
    parent = SHOP + 'dnssec.parents = ["127.0.0.1:5399"]\ntransfer_acl = ["{}"]\n'
    for toml, secondaries in (
        (rule + parent.format("127.4.0.7"), {"127.4.0.7"}),
        (parent.format("127.5.0.7"), set()),
        (rule, set()),
    ):
        operator.write(view + toml)
        await operator.converge(prune=True)
        assert operator.who_saw("ad.shop.example. NS") == secondaries


@pytest.mark.parametrize("interrupted", [False, True])
async def test_a_child_is_delegated_only_for_the_secondaries_of_its_time(operator, interrupted):
    view = '[views.office]\nnetworks = ["127.1.0.0/16"]\nsecondaries = ["127.4.0.7", "127.5.0.7"]\n'
    child = CHILD + 'views = ["office"]\n'
    parent = SHOP + 'dnssec.parents = ["127.0.0.1:5399"]\ntransfer_acl = ["{}"]\n'
    seen = []
    for toml in (
        parent.format("127.5.0.7"),
        child + parent.format("127.4.0.7"),
        parent.format("127.5.0.7"),
        child,
    ):
        operator.write(view + toml)
        await operator.converge(prune=True, interrupted=interrupted)
        seen.append(operator.who_saw("lan.shop.example. NS"))
    assert seen == [set(), {"127.4.0.7"}, set(), set()]


async def test_a_narrowed_parent_transfers_no_private_glue(operator):
    child = CHILD.replace("empty", "child") + 'query_acl = ["127.9.0.0/16"]\n'
    toml = child + SHOP + 'dnssec.parents = ["127.0.0.1:5399"]\ntransfer_acl = ["127.4.0.7"]\n'
    operator.write(
        toml + 'query_acl = ["127.4.0.0/16", "127.9.0.0/16"]', child=f"{HEAD}@ NS ns\nns A {SECRET}"
    )
    await operator.apply(publish=True)
    operator.write(toml + 'query_acl = ["127.5.0.0/16", "127.9.0.0/16"]', shop=HEAD + "www A 192.0.2.1")
    await operator.converge(interrupted=True)
    assert operator.who_saw("lan.shop.example. NS") == {"127.4.0.7"}
    assert not operator.who_saw(SECRET)


@pytest.mark.parametrize("secondary", ["127.4.0.7", "127.5.0.7"])
async def test_a_parent_that_is_not_in_the_file_transfers_no_private_glue(operator, secondary):
    """Midway, the child admits all networks of the view. But a view's secondaries are its clients too."""
    child = CHILD.replace("empty", "child") + 'query_acl = ["127.9.0.0/16"]\n'
    parent = SHOP + 'views = ["office"]\ndnssec.parents = ["127.0.0.1:5399"]\ntransfer_acl = ["127.4.0.7"]\n'
    office = '[views.office]\nnetworks = ["{}", "127.9.0.0/16"]\nsecondaries = ["{}"]\n'
    before, after = office.format("127.1.0.0/16", secondary), office.format("127.5.0.0/16", "127.4.0.7")
    operator.write(before + child + parent, child=f"{HEAD}@ NS ns\nns A {SECRET}")
    await operator.apply()
    operator.write(after + child + PRIVATE)
    await operator.converge(interrupted=True)
    assert "127.4.0.7" in operator.who_saw("lan.shop.example. NS")
    assert not operator.who_saw(SECRET)


async def test_records_that_a_rule_hides_stay_hidden(operator):
    rule = '[forwards."lan.shop.example..{}"]\nservers = ["127.0.0.1:5399"]\n'
    rest = rule.format("office") + rule.format("lab") + SHOP + 'query_acl = ["127.1.0.0/23"]'
    operator.write(views("127.1.0.0/24", "127.1.1.0/24") + rest, shop=f"{HEAD}db.lan A {SECRET}")
    await operator.apply()
    operator.write(views("127.1.1.0/24", "127.1.0.0/24") + rest)
    with pytest.raises(ConfigError, match=r"A would show .* forwarding rule for lan\.shop\.example"):
        await operator.apply()


async def test_transfers_that_the_catalog_allows_count_too(operator):
    rest = '[zones."own.catalog"]\ncatalog = true\ntransfer_acl = ["127.4.0.7"]\n' + CHILD + SHOP
    rest += 'variants = {office = "variant.zone", lab = "variant.zone"}\n'
    before, after = (
        views("127.4.0.7", "127.5.0.7", "secondaries"),
        views("127.5.0.7", "127.4.0.7", "secondaries"),
    )
    operator.write(before + rest, shop=f"{HEAD}db.lan A {SECRET}", variant="db.lan A 192.0.2.1")
    await operator.apply()
    operator.write(after + rest)
    with pytest.raises(ConfigError, match="A would show"):
        await operator.apply()
    # A private zone refuses transfers in the meantime.
    operator.write(after + rest + 'query_acl = ["127.4.0.7"]')
    await operator.converge()
    assert operator.who_saw("192.0.2.1") == {"127.4.0.7"}
    assert not operator.who_saw(SECRET)


async def test_a_new_secondary_parent_may_have_any_record(operator, primary):
    child = views("127.4.0.0/16", "127.5.0.0/16") + CHILD
    parent = f'[zones."shop.example"]\nprimaries = ["{primary}"]\n'
    operator.write(child + 'views = ["office"]\n')
    await operator.apply()
    operator.write(child + "views = []\n" + parent)
    with pytest.raises(ConfigError, match=r"any record that the primaries have in lan\.shop\.example"):
        await operator.apply()
    operator.write(child + 'views = ["office"]\n' + parent)
    await operator.converge()


async def test_a_resumed_run_finishes_the_child_first(operator):
    operator.write(SHOP + CHILD + "default_ttl_s = 61", shop=f"{HEAD}db.lan A {SECRET}")
    await operator.converge(interrupted=True)
    assert not operator.who_saw(SECRET)


@pytest.mark.parametrize("interrupted", [False, True])
async def test_a_new_catalog_waits_for_the_transfer_rules_of_its_members(operator, interrupted):
    operator.write(views("127.1.0.0/16", "127.2.0.0/16") + SHOP, shop=f"{HEAD}unlisted A {SECRET}")
    await operator.apply()
    member = SHOP + 'transfer_acl = ["127.9.0.7"]\n'
    catalog = '[zones."own.catalog"]\ncatalog = true\ntransfer_acl = ["127.4.0.7"]\n'
    operator.write(views("127.1.0.0/16", "127.3.0.0/16") + member + catalog)
    await operator.converge(interrupted=interrupted)
    assert operator.who_saw("own.catalog. NS") == {"127.4.0.7"}
    assert not operator.who_saw(SECRET)


@pytest.mark.parametrize("interrupted", [False, True])
async def test_a_new_alias_in_a_variant_waits_for_the_edit_of_its_target(operator, interrupted):
    operator.write(views("127.4.0.0/16", "127.6.0.0/16") + SHOP, shop=f"{HEAD}db A {SECRET}")
    await operator.apply()
    toml = views("127.4.0.0/16", "127.5.0.0/16") + SHOP + 'variants.lab = "lab.zone"'
    operator.write(toml, shop=f"{HEAD}db A 192.0.2.1", lab="www 300 ALIAS db")
    await operator.converge(interrupted=interrupted)
    assert operator.who_saw("www.shop.example. A 192.0.2.1") == {"127.5.0.7"}
    assert not operator.who_saw(f"www.shop.example. A {SECRET}")


@pytest.mark.parametrize("variant", ["", "www 300 CNAME db", "www 300 A 192.0.2.8"])
async def test_a_new_alias_for_the_same_clients_does_not_hide_its_name(operator, site, variant):
    toml = views("127.4.0.0/16", "127.5.0.0/16") + SHOP + 'variants.lab = "lab.zone"'
    operator.write(toml, shop=f"{HEAD}www A 192.0.2.9\ndb A 192.0.2.1", lab=variant)
    await operator.apply()
    operator.write(toml, shop=f"{HEAD}www A 192.0.2.9\ndb A 192.0.2.2", lab="www 300 ALIAS db")

    async def look(_: str) -> None:
        await settle(site)
        records = [record for client, record in await sights(site) if client == "127.5.0.7"]
        assert any(record.startswith("www.shop.example. A ") for record in records)

    await operator.apply(look)
    assert ("127.5.0.7", "www.shop.example. A 192.0.2.2") in await sights(site)
