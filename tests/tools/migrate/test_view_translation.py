"""The translation of BIND's views into views and variants, and what it reports."""

import pytest

from aspen.migrate import ServerDescription
from aspen.tools.migrate.core import content
from aspen.tools.migrate.core.bind import BindHost, translate_views
from aspen.tools.migrate.core.bind_views import merge_views
from aspen.tools.migrate.core.named_conf import parse_configuration
from tests.support.dns.acl_model import admits

SECRET = 'algorithm hmac-sha256; secret "c2VjcmV0";'
PREAMBLE = (
    f"key a {{ {SECRET} }}; key b {{ {SECRET} }}; options {{ recursion no; allow-transfer {{ none; }}; }};"
)
INSIDE = "10.0.0.0/8;"


def zone(file: str, options: str = "", name: str = "example.com") -> str:
    return f'zone "{name}" {{ type primary; file "{file}"; {options} }};'


def view(name: str, clients: str = "any;", body: str | None = None) -> str:
    return f'view "{name}" {{ match-clients {{ {clients} }}; {zone(name) if body is None else body} }};'


def merge(*views: str) -> ServerDescription:
    """Each zone has a record that names its file. The file `slow` has other SOA timers."""
    host = BindHost(("127.0.0.1", 53), (9, 18), "127.0.0.1")
    translations = translate_views(parse_configuration(PREAMBLE + "".join(views)), host, None)
    zones = [each for translation in translations for each in translation.zones]
    for each in zones:
        file = str(each.files.file)
        refresh_s = 9 if file == "slow" else 2
        text = f'@ SOA ns1 host 1 {refresh_s} 3 4 5\n@ NS ns1\nsame TXT all\nfile TXT "{file}"\n'
        each.description.records = content.read_zone_file(each.description.apex, text.encode())
    server = merge_views(translations, {each.description.name for each in zones})
    server.fill_problems()
    return server


def reports(problems, text: str) -> bool:
    return any(text in problem for problem in problems)


def test_first_match_beats_a_longer_network():
    wide, narrow = merge(
        view("wide", INSIDE), view("narrow", "10.1.0.0/16; 172.16.0.0/12;"), view("out")
    ).views
    assert wide.networks == ("10.0.0.0/8",)
    assert narrow.networks == ("172.16.0.0/12",)


def test_negated_address_falls_through():
    (inside,) = merge(view("in", f"!10.0.0.5; {INSIDE}"), view("out")).views
    assert admits(inside.networks, "10.0.0.4")
    assert not admits(inside.networks, "10.0.0.5")


def test_widest_view_is_the_zone_wherever_it_stands():
    server = merge(view("out", f"!{INSIDE} any;"), view("in"))
    assert [(each.name, each.networks) for each in server.views] == [("in", ("10.0.0.0/8",))]
    assert [variant.view for variant in server.zones[0].variants] == ["in"]


def test_clients_without_a_view_are_refused():
    (merged,) = merge(view("one", INSIDE), view("two", "172.16.0.0/12;")).zones
    assert merged.settings.query_acl == ("10.0.0.0/8", "172.16.0.0/12")


def test_private_zone_has_only_common_records():
    (merged,) = merge(view("one", INSIDE), view("two", "172.16.0.0/12;"), view("out", body="")).zones
    assert {record.owner[1:5] for record in merged.records} == {b"exam", b"same"}
    assert [variant.view for variant in merged.variants] == ["one", "two"]


def test_names_are_made_valid():
    server = merge(view("My LAN", INSIDE), view("my-lan", "172.16.0.0/12;"), view("out"))
    assert [each.name for each in server.views] == ["my-lan", "my-lan-2"]
    assert reports(server.problems, "view My LAN is called my-lan")


def test_keys_select_their_views():
    server = merge(view("in", f"!key b; key a; {INSIDE}"), view("out"))
    assert [each.keys for each in server.views] == [("a.",), ("b.",)]
    assert server.problems == []


def test_zone_in_two_views_with_keys_needs_no_acl():
    one = view("one", f"!key b; key a; {INSIDE}")
    (merged,) = merge(one, view("two", "key b; 172.16.0.0/12;"), view("out", body="")).zones
    assert (merged.settings.views, merged.settings.query_acl) == (("one", "two"), ())


def test_denied_key_stays_denied_in_a_view_that_resolves_the_zone():
    inside = view("in", f"!key a; {INSIDE}", body="recursion yes; allow-recursion { any; };")
    (merged,) = merge(inside, view("out", body=zone("out", "allow-query { !key a; any; };"))).zones
    assert merged.settings.query_acl == ("0.0.0.0/0", "::/0", "!0.0.0.0/0#a.", "!::/0#a.")


def test_key_that_is_denied_recursion_does_not_get_the_zone():
    inside = view("in", INSIDE, body="recursion yes; allow-recursion { !key a; any; };")
    (merged,) = merge(inside, view("out")).zones
    assert merged.settings.query_acl == ("0.0.0.0/0", "::/0", "!10.0.0.0/8#a.")


def test_key_of_a_view_that_resolves_the_zone_gets_it_from_any_address():
    inside = view("in", f"key a; {INSIDE}", body="recursion yes; allow-recursion { any; };")
    (merged,) = merge(inside, view("out")).zones
    assert merged.settings.query_acl == ()


@pytest.mark.parametrize(
    ("denial", "count", "difference"),
    [("!key a;", 40, "answer queries with the key a. from 10.48."), ("", 70, "refuse queries from 10.128.")],
)
def test_advice_for_a_catalog_says_what_its_acl_cannot_hold(denial, count, difference):
    networks = "".join(f"10.{2 * number}.0.0/16;" for number in range(count))
    body = f'allow-query {{ {denial} {networks} }}; catalog-zones {{ zone "catalog.example"; }};'
    server = merge(view("in", "172.16.0.0/12;"), view("out", body=body + zone("out")))
    assert reports(server.problems, f"Unlike BIND, they will {difference}")


def test_key_with_too_many_exceptions_is_denied_in_the_whole_network():
    body = zone("out", "allow-query { 2001:db8::1; !key a; 2001:db8::/32; };")
    (merged,) = merge(view("in", INSIDE, body), view("out", body=body)).zones
    assert merged.settings.query_acl == ("2001:db8::/32", "!2001:db8::/32#a.")
    assert reports(merged.problems, "queries with the key a. from 2001:db8::1/128 are now refused")


def test_key_that_also_needs_an_address_selects_nothing():
    server = merge(view("in", "!{ !10.0.0.0/8; any; }; key a;"), view("out"))
    assert server.views[0].keys == ()
    assert reports(server.problems, "the key a. selects no view")


def test_key_behind_an_earlier_view_is_reported():
    server = merge(view("guest", "172.16.0.0/12;"), view("in", f"key a; {INSIDE}"), view("out"))
    assert reports(server.problems, "selects view in from every address, but in BIND not from 172.16.0.0/12")


def test_default_views_update_key_changes_the_zone_itself():
    server = merge(view("in", f"!key b; {INSIDE}"), view("out", body=zone("out", "allow-update { key b; };")))
    assert [each.name for each in server.views] == ["in"]
    assert server.zones[0].settings.update_keys == ("b.",)


def test_keys_of_the_same_name_are_not_merged():
    other = 'key c { algorithm hmac-sha256; secret "b3RoZXI="; };'
    server = merge(view("in", INSIDE, f"key c {{ {SECRET} }};"), view("out", body=other + zone("out")))
    assert "c." not in server.keys
    assert reports(server.problems, "different keys of that name")


def test_single_machine_becomes_a_secondary_of_its_view():
    server = merge(view("in", INSIDE, zone("in", "allow-transfer { 10.0.0.2; 10.0.0.3; };")), view("out"))
    assert server.views[0].secondaries == ("10.0.0.2", "10.0.0.3")
    assert server.zones[0].settings.transfer_acl == ("10.0.0.2/31",)


def test_public_key_of_an_internal_machine_never_gets_the_variant():
    private = zone("in", "allow-transfer { 10.0.0.2; };")
    public = zone("out", "allow-transfer { key b; }; allow-update { key b; };")
    server = merge(view("in", f"!key b; {INSIDE}", private), view("out", body=public))
    assert server.views[0].secondaries == ()
    assert server.zones[0].settings.transfer_keys == ("b.",)
    assert reports(server.zones[0].problems, "view in: transfers from 10.0.0.2")


@pytest.mark.parametrize("file", ["in", "out"])
@pytest.mark.parametrize("allowed", [INSIDE, "key a;"])
def test_internal_update_never_reaches_the_public_zone(file, allowed):
    (merged,) = merge(view("in", INSIDE, zone(file, f"allow-update {{ {allowed} }};")), view("out")).zones
    assert merged.settings.update_acl == merged.settings.update_keys == ()
    assert reports(merged.problems, "view in: updates")


def test_internal_transfer_never_gets_the_public_zone():
    (merged,) = merge(view("in", INSIDE, zone("in", "allow-transfer { any; };")), view("out")).zones
    assert merged.settings.transfer_acl == ()
    assert reports(merged.problems, "view in: transfers from 10.0.0.0/8 are refused")


def test_key_keeps_the_update_rules_of_one_view():
    narrow = zone("in", "update-policy { grant a name x.example.com. A; };")
    wide = zone("out", "allow-update { key a; };", "example.net")
    server = merge(view("in", INSIDE, narrow), view("out", body=wide))
    assert server.zones[1].settings.update_acl == ()
    assert reports(server.zones[1].problems, "other update rules in another view")


def test_secondary_zone_gets_no_variant():
    secondary = 'zone "example.com" { type secondary; primaries { 192.0.2.1; }; };'
    (merged,) = merge(view("in", INSIDE), view("out", body=secondary)).zones
    assert "a secondary zone can't have variants" in merged.variants[0].error
    assert not admits(merged.settings.query_acl, "10.0.0.1")


def test_different_soa_is_reported():
    (merged,) = merge(view("in", INSIDE, zone("slow")), view("out")).zones
    assert merged.variants[0].problems == ["it gets the SOA record of view out"]


def test_private_child_zone_exists_only_in_its_view():
    _, child = merge(view("in", INSIDE, zone("in") + zone("in", name="corp.example.com")), view("out")).zones
    assert (child.settings.views, child.settings.query_acl, child.problems) == (("in",), (), [])


def test_key_behind_an_earlier_view_gains_no_private_zone():
    guest = view("guest", "172.16.0.0/12;", body="")
    (merged,) = merge(guest, view("in", f"key a; {INSIDE}"), view("out", body="")).zones
    assert (merged.settings.views, merged.settings.query_acl) == (("in",), ("10.0.0.0/8",))


def test_private_zone_keeps_updates_that_select_no_view():
    dynamic = zone("in", "allow-update { key a; };", "corp.example.com")
    _, child = merge(view("in", INSIDE, zone("in") + dynamic), view("out")).zones
    assert (child.settings.views, child.settings.update_acl) == ((), ("10.0.0.0/8#a.",))
    assert child.settings.query_acl == ("10.0.0.0/8",)
    assert reports(child.problems, "BIND answers them from a parent zone")


def test_forwarders_are_reported_for_each_view():
    def resolving(forwarder: str) -> str:
        return f"recursion yes; allow-recursion {{ any; }}; forwarders {{ {forwarder}; }};"

    server = merge(
        view("in", INSIDE, resolving("192.0.2.1")),
        view("guest", "172.16.0.0/12;", resolving("192.0.2.2")),
        view("out"),
    )
    assert reports(
        server.problems, "add 10.0.0.0/8 to each node's `forward_for`, with 192.0.2.1:53 in `resolvers`"
    )
    assert reports(server.problems, "the views in, guest use different forwarders")


@pytest.mark.parametrize("condition", ["match-destinations { 10.0.0.1; };", "match-recursive-only yes;"])
@pytest.mark.parametrize("file", ["in", "out"])
def test_client_whose_view_is_unknown_gets_only_what_all_views_show(condition, file):
    (merged,) = merge(view("in", INSIDE, condition + zone(file)), view("out")).zones
    assert merged.settings.query_acl == (() if file == "out" else ("0.0.0.0/0", "::/0", "!10.0.0.0/8"))
    assert reports(merged.problems, "queries from 10.0.0.0/8 are now refused") == (file == "in")


def test_view_without_a_listener_takes_no_clients():
    (merged,) = merge(view("in", INSIDE, "match-destinations { none; };" + zone("in")), view("out")).zones
    assert (merged.settings.query_acl, merged.problems) == ((), [])


@pytest.mark.parametrize("allowed", [f"!{INSIDE} any;", f"{INSIDE} 192.0.2.1;"])
def test_recursion_opens_no_restricted_zone(allowed):
    resolver = view("in", INSIDE, "recursion yes; allow-recursion { any; };")
    (merged,) = merge(resolver, view("out", body=zone("out", f"allow-query {{ {allowed} }};"))).zones
    assert merged.settings.query_acl
    assert not admits(merged.settings.query_acl, "10.0.0.1")
