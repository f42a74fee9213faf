"""Mistakes in the files of a directory, and the order of plans. None of this needs a node."""

from __future__ import annotations

import random
import tomllib
from pathlib import Path

import pytest
from msgspec.structs import replace

from aspen.base.networks import ALL_NETWORKS, NO_CLIENT, Networks
from aspen.dns.zones.acl import Acl, parse_query_acl
from aspen.dns.zones.views import ViewDefinition
from aspen.errors import ConfigError
from aspen.tools.apply.core.description import ZoneConfig, changed_fields
from aspen.tools.apply.core.narrowing import narrow_view, narrow_zone
from aspen.tools.apply.core.plan import Goal, plan
from aspen.tools.apply.core.report import describe_step
from aspen.tools.apply.core.toml_text import format_key, key_lines
from aspen.tools.apply.directory import Directory

HEAD = "$TTL 300\n@ SOA ns.example.net. hostmaster 7 7200 900 1209600 300\n@ NS ns.example.net.\n"
ZONE = '[zones."a.test"]\nfile = "a.zone"\n'


def read(path: Path, toml: str, records: str = "", variant: str = "") -> Directory:
    for name, text in {"dns.toml": toml, "a.zone": HEAD + records, "v.zone": variant}.items():
        (path / name).write_text(text)
    directory = Directory(path)
    directory.read_zone_files(lambda *_: None)
    directory.raise_mistakes()
    return directory


def steps(old: Directory, new: Directory) -> list[str]:
    planned = plan(Goal(old.description, new.description, prune=True), (), own_grants=["group:a"])
    return [" ".join([f"{each.action} {each.name}", *each.diff]) for each in map(describe_step, planned)]


@pytest.mark.parametrize(
    ("toml", "mistake"),
    [
        (ZONE + "query-acl = []", "3: .* did you mean query_acl"),
        (ZONE + "include_generated = true", "3: .* unknown key"),
        (ZONE + 'notify = [\n"192.0.2.1",\n]\nquery_acl = ["10.0.0/8"]', "6: .* not a valid IP"),
        (ZONE + 'enabled = "no"', "3: .* expected `bool`"),
        (ZONE + "enabled = no", "3: invalid TOML"),
        (ZONE + "enabled =\xa0true", "3: .* invisible character"),
        (ZONE + "views = [", "3: invalid TOML"),
        (ZONE + 'ignore = ["*.dhcp"]', r"3: .* \*.dhcp.a.test"),
        (ZONE + "dnssec.algorithm = 13\ndnssec.zsk_lifetime_s = 5", "4: .* at least"),
        (ZONE + 'primaries = ["192.0.2.1"]', "2: .* aren't kept in files"),
        (ZONE + ZONE.replace("a.test", "A.test."), "3: .* already defined on line 1"),
        (ZONE.replace("a.zone", "b.zone"), "2: .* can't read"),
        (ZONE.replace("a.zone", "../a.zone"), "2: .* is outside"),
        (ZONE.replace("a.zone", ".git/config"), "2: .* is hidden"),
        (ZONE + '[tsig_keys.k]\nsecret_file = "a.zone"', "2: .* holds a secret"),
        ('[tsig_keys.k]\nsecret_env = "c2VjcmV0cw=="', "2: [^=]* not its value$"),
        (f'[tsig_keys.k]\nsecret_env = "{"f7" * 32}"', "2: [^7]* not its value$"),
        ("[zones.a.test]", r'1: .* write \[zones."a.test"\]'),
        ("[[zones]]", "1: .* expected a table"),
        ("\n[view.x]", "2: .* did you mean views"),
        ('[views.x]\nkeys = ["k"]\nnetworks = ["10.0.0.1/8"]', "3: .* host bits"),
        ("[forwards.x]", "1: .* servers is missing"),
        ('[checks.x]\ncheck = "tcp:1"\naddresses = ["host"]', "3: .* not an IP address"),
        ('[checks.x]\naddresses = ["192.0.2.1"]\ncheck = "ping"', "3: .* must be tcp, tcp:PORT"),
        ('[tokens.x]\nread = ["zone:*"]', "1: .* secret_env or secret_file"),
        ('[tokens.x]\nread = ["zone:*"]\nexpires = 2030-01-01T00:00:00', "3: .* offset"),
        ("[grants.alice]\nadmin = true", "1: .* not a subject"),
    ],
)
def test_a_mistake_in_the_toml_file_has_its_line(tmp_path: Path, toml: str, mistake: str) -> None:
    with pytest.raises(ConfigError, match=f"dns.toml, line {mistake}"):
        read(tmp_path, toml)


@pytest.mark.parametrize(
    ("records", "mistake"),
    [
        ("x A 1.2.3\ny AAAA 1", "a.zone, line 4: .*a.zone, line 5"),
        ("x A 192.0.2.1\nx CNAME y", "line 5: .* can't have other records"),
        ("x ALIAS y\nx ALIAS z", "line 5: .* another ALIAS"),
        ("x.example. ALIAS y", "line 4: .* not in the zone"),
        ("y.x A 192.0.2.1\nx DNAME z", "line 4: .* below the DNAME"),
        ("$INCLUDE .env", "line 4: .* is hidden"),
        ("$INCLUDE v.zone", "v.zone, line 2"),
        ("$INCLUDE ../beside.zone", "line 4: .* outside"),
    ],
)
def test_a_mistake_in_a_zone_file_has_its_line(tmp_path: Path, records: str, mistake: str) -> None:
    with pytest.raises(ConfigError, match=mistake):
        read(tmp_path, ZONE, records, "\nx A bad")


@pytest.mark.parametrize(
    ("text", "name"),
    [
        ("192.0.2.1 nas\n192.0.2.2 tv\n", "a hosts file"),
        ("host-record=nas,192.0.2.1\n", "a dnsmasq configuration"),
        ("name,address\nnas,192.0.2.1\n", "CSV"),
    ],
)
def test_a_file_in_another_format_is_named(tmp_path: Path, text: str, name: str) -> None:
    with pytest.raises(ConfigError, match=f"v.zone: this looks like {name}, but only a zone file [a-z ]*$"):
        read(tmp_path, ZONE.replace("a.zone", "v.zone"), variant=text)


@pytest.mark.parametrize(
    ("key", "name"),
    [
        ("192.0.2.0/24", "2.0.192.in-addr.arpa."),
        ("2001:db8::/32", "8.b.d.0.1.0.0.2.ip6.arpa."),
        ("Bücher.example", "xn--bcher-kva.example."),
        ("bücher.example.", "xn--bcher-kva.example."),
        ("64/26.2.0.192.in-addr.arpa", "64/26.2.0.192.in-addr.arpa."),
        ("a/b.test.", "a/b.test."),
    ],
)
def test_names_are_read_as_on_the_command_line(tmp_path: Path, key: str, name: str) -> None:
    forwards = (
        f'[forwards."{each}"]\nservers = ["192.0.2.1"]\n' for each in (key, f"{key.rstrip('.')}..lan")
    )
    description = read(tmp_path, "".join(forwards) + ZONE.replace("a.test", key)).description
    assert list(description.zones) == [name]
    assert list(description.of("forward")) == [name, f"{name}.lan"]


@pytest.mark.parametrize("toml", [ZONE, '[forwards."a.test"]\nservers = ["192.0.2.1"]\n'])
def test_a_network_with_several_reverse_zones_is_refused(tmp_path: Path, toml: str) -> None:
    with pytest.raises(ConfigError, match=r"line 1: .* 192\.0\.2\.0/23 spans 2 reverse zones"):
        read(tmp_path, toml.replace("a.test", "192.0.2.0/23"))


def test_an_ignore_rule_may_have_an_international_name(tmp_path: Path) -> None:
    directory = read(tmp_path, ZONE.replace("a.test", "bücher.test") + 'ignore = ["*.bücher.test A"]')
    assert directory.description.zones["xn--bcher-kva.test."].ignore == ("*.xn--bcher-kva.test A",)


@pytest.mark.parametrize("target", ["../other", ".env"])
@pytest.mark.parametrize("link", ["dns.toml", "a.zone", "v.zone"])
def test_a_link_reaches_no_other_file(tmp_path: Path, link: str, target: str) -> None:
    (tmp_path / "dns").mkdir()
    (tmp_path / "dns" / link).symlink_to(target)
    with pytest.raises(ConfigError, match=r"is (hidden|outside)"):
        read(tmp_path / "dns", ZONE, "$INCLUDE v.zone")


def test_a_loop_of_links_is_a_mistake(tmp_path: Path) -> None:
    (tmp_path / "loop").symlink_to("loop")
    with pytest.raises(ConfigError, match=r"a.zone, line 4: .*loop"):
        read(tmp_path, ZONE, "$INCLUDE loop")


def test_the_directory_may_be_hidden_or_a_config_map(tmp_path: Path) -> None:
    (tmp_path / ".dns/..data").mkdir(parents=True)
    for name in ("dns.toml", "a.zone"):
        (tmp_path / ".dns" / name).symlink_to(f"..data/{name}")
    assert list(read(tmp_path / ".dns", ZONE).zone_files) == ["a.test."]


def test_any_text_survives_as_a_key_and_in_the_search_for_lines() -> None:
    text = 'a.b "c" \\ \n\x7f\0 é 🌲'
    assert tomllib.loads(f"{format_key('a', text)} = 1") == {"a": {text: 1}}
    assert key_lines('a = """\n[b]\n"""\r\n[b] # c = 1\r\nc = 1') == {("a",): 1, ("b",): 4, ("b", "c"): 5}


def test_narrowed_lists_admit_only_whom_both_admit() -> None:
    rng = random.Random(1)
    pool = [
        "10.0.0.0/8",
        "10.0.0.0/9",
        "10.128.0.0/9",
        "10.1.0.0/16",
        "10.1.1.0/24",
        "fd00::/8",
        *ALL_NETWORKS,
    ]
    for _ in range(500):
        old, new = (
            tuple(rng.choice(["", "", "!"]) + each for each in rng.sample(pool, rng.randrange(5)))
            for _ in "ab"
        )
        zone = narrow_zone(
            *(ZoneConfig(query_acl=acl, transfer_acl=acl) for acl in (old, new)), has_catalog=True
        )
        for parse, narrow in ((parse_query_acl, zone.query_acl), (Acl, zone.transfer_acl)):
            both = parse(old).unsigned.intersection(parse(new).unsigned)
            assert narrow == (NO_CLIENT,) or both.includes(parse(narrow).unsigned), (old, new)
        old, new = (("192.0.2.0/24", *texts) for texts in (old, new))
        view = narrow_view(ViewDefinition(old), ViewDefinition(new), taken=())
        assert Networks(view.networks).ranges() == Networks(old).intersection(Networks(new)).ranges(), (
            old,
            new,
        )


def test_every_setting_is_narrowed_or_known_not_to_restrict_access() -> None:
    settings = ZoneConfig().settings
    lists = [name for name, value in settings.items() if value == ()]
    old = ZoneConfig(**dict.fromkeys(lists, ("192.0.2.1", "192.0.2.2")))
    new = replace(old, **dict.fromkeys(lists, ("192.0.2.1",)), enabled=False)
    others = settings.keys() - changed_fields(old, narrow_zone(old, new, has_catalog=False))
    assert others == {"default_ttl_s", "consistency", "rotate_addresses", "powerdns_metadata"}


def test_a_view_loses_clients_before_its_records_change_and_gains_them_afterwards(tmp_path: Path) -> None:
    toml = ZONE + 'variants.v = "v.zone"\n[views.v]\nnetworks = '
    old = read(tmp_path, toml + '["10.1.0.0/16"]', "gone A 10.0.0.1", "gone TYPE65411 \\# 0")
    new = read(tmp_path, toml + '["10.2.0.0/16"]', "new A 10.0.0.2", "new TYPE65411 \\# 0")
    assert steps(old, new) == [
        'change v - networks = ["10.1.0.0/16"]',
        "change a.test..v + hidden: new.a.test.",
        "change a.test. - gone.a.test. 300 A 10.0.0.1 + new.a.test. 300 A 10.0.0.2",
        "change a.test..v - hidden: gone.a.test.",
        'change v + networks = ["10.2.0.0/16"]',
    ]


def test_updates_pause_while_their_key_is_between_views(tmp_path: Path) -> None:
    toml = ZONE + 'update_keys = ["k"]\n[views.{}]\n[views.{}]\nkeys = ["k"]'
    assert steps(read(tmp_path, toml.format("a", "b")), read(tmp_path, toml.format("b", "a"))) == [
        'change a.test. - update_keys = ["k."]',
        'change b - keys = ["k."]',
        'change a + keys = ["k."]',
        'change a.test. + update_keys = ["k."]',
    ]


def test_the_callers_own_grant_is_pruned_last(tmp_path: Path) -> None:
    old = read(tmp_path, ZONE + '[grants."group:a"]\nadmin = true\n[grants."group:b"]\nadmin = true')
    planned = steps(old, read(tmp_path, ""))
    assert (planned[0], planned[-1]) == ("delete group:b", "delete group:a")
