"""The translation of BIND's and PowerDNS's settings, and the choice of serials."""

import random
from ipaddress import ip_address, ip_network

import pytest

from aspen.dns.wire.name import name_from_text
from aspen.errors import ConfigError, InputError
from aspen.tools.migrate.core import content, serials
from aspen.tools.migrate.core.access import loopback_findings
from aspen.tools.migrate.core.bind import BindHost, BindTranslation
from aspen.tools.migrate.core.bind_listeners import candidate_addresses
from aspen.tools.migrate.core.delegations import check_delegations, children_by_parent
from aspen.tools.migrate.core.differences import compare_records
from aspen.tools.migrate.core.named_conf import parse_configuration
from aspen.tools.migrate.core.powerdns import (
    ApiRecord,
    ApiRRset,
    ApiZone,
    GlobalSettings,
    ZoneTranslation,
    read_zone,
)
from tests.support.dns.acl_model import admits
from tests.support.tiers import scaled, seeded

APEX = name_from_text("example.com")
KEYS = "".join(f'key "{name}" {{ algorithm hmac-sha256; secret "c2VjcmV0"; }};' for name in ("a", "b"))
SOA = "@ 60 SOA ns1 hostmaster 1 2 3 4 5\n"


def translate(text: str, view: str | None = None, version=(9, 18)) -> BindTranslation:
    host = BindHost(("127.0.0.1", 53), version, "127.0.0.1")
    translation = BindTranslation(parse_configuration(KEYS + text), host, view)
    translation.server.fill_problems()
    return translation


def zone_clause(options: str = "", name: str = "example.com") -> str:
    return f'zone "{name}" {{ type primary; file "f"; {options} }};'


def bind_zone(options: str, before: str = ""):
    return translate(before + zone_clause(options)).server.zones[0]


@pytest.mark.parametrize(
    ("elements", "allowed", "denied"),
    [
        ("!10.0.0.5; 10.0.0.0/8;", "10.0.0.6", "10.0.0.5"),
        ("10.0.0.0/8; !10.0.0.5;", "10.0.0.5", "11.0.0.1"),
        ("{ !10.0.0.5; 10.0.0.0/8; }; 10.0.0.4/30;", "10.0.0.5", "11.0.0.1"),
        ("!{ !10.0.0.5; 10.0.0.0/8; }; any;", "10.0.0.5", "10.0.0.6"),
        ("10.0.0.1; none; 10.0.0.2;", "10.0.0.1", "10.0.0.2"),
        ("!2001:db8::/32; any;", "2001:db9::1", "2001:db8::1"),
        ("{ 10.0.0.5; 10.0.0.6; }; !{ 10.0.0.6; };", "10.0.0.5", "10.0.0.6"),
        ("10.0.0.5; any; 10.0.0.6; !{ any; };", "10.0.0.5", "10.0.0.6"),
        ("10.0.0.5; !{ 10.0.0.5; none; };", "10.0.0.5", "10.0.0.6"),
        ("!::1; any;", "203.0.113.1", "::1"),
        ('10.0.0.1; !geoip country "XX"; any;', "10.0.0.1", "10.0.0.2"),
        ("10.0.0.1; !localnets; any;", "10.0.0.1", "10.0.0.2"),
    ],
)
def test_first_match_decides(elements, allowed, denied):
    acl = bind_zone(f"allow-transfer {{ {elements} }};").settings.transfer_acl
    assert admits(acl, allowed)
    assert not admits(acl, denied)


def test_random_lists_keep_their_meaning_and_never_grow():
    rng = random.Random(seeded(5))
    for _ in range(scaled(60, large=2_000)):
        networks = [
            ip_network((f"10.0.0.{rng.randrange(32)}", rng.randint(27, 32)), strict=False) for _ in range(6)
        ]
        elements = [(rng.choice(("", "!")), network) for network in networks]
        text = "".join(f"{sign}{network};" for sign, network in elements)
        acl = bind_zone(f"allow-query {{ {text} }};").settings.query_acl
        assert len(acl) <= len(elements)
        for host in (f"10.0.0.{number}" for number in range(33)):
            first = next((sign for sign, network in elements if ip_address(host) in network), "!")
            assert admits(acl, host) == (first == ""), text


def test_exception_for_unsigned_requests_spares_a_key():
    acl = bind_zone(
        "allow-transfer { { !{ !10.0.0.5; any; }; key a; }; !10.0.0.5; 10.0.0.0/8; };"
    ).settings.transfer_acl
    assert admits(acl, "10.0.0.5", "a.")
    assert not admits(acl, "10.0.0.5")


@pytest.mark.parametrize("count", [20, 70])
def test_blackhole_refuses_no_bystanders(count):
    hosts = [f"{3 * number + 1}.1.2.3" for number in range(count)]
    zone = bind_zone("", f"options {{ blackhole {{ {';'.join(hosts)}; }}; }};")
    assert not any(admits(zone.settings.transfer_acl, host) for host in hosts)
    if count == 20:
        assert zone.settings.query_acl == ("0.0.0.0/0", "::/0", *(f"!{host}/32" for host in hosts))
    assert ("would refuse ordinary clients" in zone.error) == (count == 70)


@pytest.mark.parametrize(
    "options",
    [
        "type forward; forwarders { };",
        "type forward; forwarders { 192.0.2.1 tls strict; };",
        'type static-stub; server-names { "ns.example"; };',
        "type static-stub; server-addresses { 192.0.2.1; }; allow-query { 10.0.0.1; };",
    ],
)
def test_forward_zone_without_an_equivalent_is_reported(options):
    server = translate(f'zone "ad" {{ {options} }};').server
    assert not server.forwards
    assert server.problems[0].startswith("ad. was not moved")


def test_address_and_key():
    settings = bind_zone('allow-update { !{ !10.0.0.0/8; any; }; key "a"; };').settings
    assert (settings.update_acl, settings.update_keys) == (("10.0.0.0/8#a.",), ())


def test_zone_overrides_inherited_option():
    options = "options { allow-transfer { any; }; allow-query { 10.0.0.0/8; }; };"
    settings = bind_zone("allow-transfer { none; };", options).settings
    assert (settings.transfer_acl, settings.query_acl) == ((), ("10.0.0.0/8",))


@pytest.mark.parametrize(
    "option", ["allow-query { none; };", 'allow-query { key "a"; };', "allow-query-on { 10.0.0.1; };"]
)
def test_closed_zone_is_not_public(option):
    assert bind_zone(option).settings.query_acl == ("0.0.0.0/32",)


def test_blackhole_applies_to_keys():
    settings = bind_zone('allow-transfer { key "a"; };', "options { blackhole { 10.0.0.0/8; }; };").settings
    assert not settings.transfer_keys
    assert not admits(settings.transfer_acl, "10.0.0.1", "a.")


def test_transfers_over_tls_stay_closed():
    assert not bind_zone("allow-transfer port 853 transport tls { any; };").settings.transfer_acl


@pytest.mark.parametrize(("version", "is_open"), [((9, 18), True), ((9, 20), False)])
def test_default_for_transfers_depends_on_the_version(version, is_open):
    settings = translate(zone_clause(), version=version).server.zones[0].settings
    assert admits(settings.transfer_acl, "203.0.113.1") == is_open


def test_long_list_is_cut_and_reported():
    zone = bind_zone("allow-transfer { " + "".join(f"10.0.{2 * i}.1;" for i in range(70)) + "};")
    assert len(zone.settings.transfer_acl) == 64
    assert "needs 70 entries" in zone.problems[0]


@pytest.mark.parametrize("option", ["allow-query", "allow-transfer", "allow-update"])
def test_cut_list_names_who_is_refused(option):
    (finding,) = bind_zone(f"{option} {{ {''.join(f'10.0.{2 * i}.1;' for i in range(65))} }};").findings
    assert finding.consequence.needs_action
    assert "from 10.0.128.1/32 are now refused" in finding.message


@pytest.mark.parametrize("hosts", [1, 40])
def test_denied_key_stays_denied(hosts):
    zone = bind_zone(f"allow-update {{ !key a; {''.join(f'10.0.{2 * i}.1;' for i in range(hosts))} }};")
    assert not admits(zone.settings.update_acl, "10.0.0.1", "a.")
    assert admits(zone.settings.update_acl, "10.0.0.1")
    assert bool(zone.findings) == (hosts == 40)


@pytest.mark.parametrize(("kind", "more"), [("acl", "key a;"), ("acl", "!10.0.0.2;"), ("primaries", "")])
def test_list_that_is_named_twice_is_evaluated_once(kind, more):
    lists = f"{kind} l0 {{ 10.0.0.1; }};"
    lists += "".join(f"{kind} l{i + 1} {{ l{i}; {more} l{i}; }};" for i in range(30))
    option = "allow-query" if kind == "acl" else "also-notify"
    (zone,) = translate(lists + zone_clause(f"{option} {{ l30; }};")).zones
    assert [*zone.description.settings.query_acl, *zone.also_notify] == [
        "10.0.0.1/32" if kind == "acl" else "10.0.0.1:53"
    ]


@pytest.mark.parametrize(
    ("option", "is_reported"),
    [
        ("listen-on { !10.0.0.1; any; };", True),
        ("listen-on-v6 { ::1; };", True),
        ("listen-on { 0.0.0.0/0; }; listen-on-v6 { none; };", False),
        ("listen-on { localhost; };", False),
    ],
)
def test_restricted_listeners_are_reported(option, is_reported):
    assert bool(translate(f"options {{ recursion no; {option} }};").server.problems) == is_reported


@pytest.mark.parametrize("destinations", ["localhost;", "localnets;", "10.0.0.0/8;"])
def test_destinations_that_cover_all_listeners_restrict_nothing(destinations):
    options = "options { listen-on { 10.0.0.1; }; listen-on-v6 { none; }; };"
    zone = bind_zone(f"allow-query-on {{ {destinations} }};", options)
    assert (zone.settings.query_acl, zone.findings) == ((), [])


@pytest.mark.parametrize(
    ("option", "consequence"),
    [
        ("", "not_moved"),
        ("allow-recursion { localnets; };", "not_moved"),
        ("allow-recursion { localhost; };", "note"),
        ("allow-recursion { none; };", "note"),
    ],
)
def test_recursion_for_unknown_local_networks_needs_action(option, consequence):
    (finding,) = translate(f"options {{ {option} }};").server.findings
    assert finding.consequence == consequence


def test_recursive_acl_is_an_error():
    with pytest.raises(ConfigError, match="refers to itself"):
        bind_zone('allow-query { "x"; };', 'acl "x" { "x"; };')


@pytest.mark.parametrize("text", ["key k { secret hush;", "secret hush; };", "secret hush", "{" * 100])
def test_syntax_errors_do_not_quote_the_text(text):
    with pytest.raises(ConfigError) as error:
        parse_configuration(text)
    assert "hush" not in str(error.value)


def test_unknown_options_are_reported():
    server = translate("options { recursion no; dns64 64:ff9b::/96 { }; pid-file none; };").server
    assert server.problems == ["these options were ignored: dns64"]


@pytest.mark.parametrize(
    ("options", "address"),
    [
        ("", ("127.0.0.1", 53)),
        ("listen-on port 54 { 10.0.0.0/8; };", ("10.0.0.1", 54)),
        ("listen-on { none; };", ("::1", 53)),
        ("listen-on { 192.0.2.9/32; };", ("192.0.2.9", 53)),
    ],
)
def test_address_comes_from_listen_on(options, address):
    configuration = parse_configuration(f"options {{ {options} }};")
    assert candidate_addresses(configuration, ["127.0.0.1", "::1", "10.0.0.1"])[0] == address


def test_unsigned_updates_from_loopback_are_reported():
    (finding,) = loopback_findings([bind_zone("allow-update { 127.0.0.1; };")])
    assert finding.message.endswith("example.com.")


# --- views --------------------------------------------------------------------------------------

VIEWS = f"""
view "in" {{ match-clients {{ 10.0.0.0/8; key "a"; }}; allow-update {{ any; }}; {zone_clause()} }};
view "out" {{ zone "example.com" {{ in-view "in"; }}; }};
"""


def test_several_views_need_a_choice():
    with pytest.raises(InputError, match="--view"):
        translate(VIEWS)


def test_view_limits_all_access():
    settings = translate(VIEWS, "in").server.zones[0].settings
    assert settings.query_acl == settings.transfer_acl == settings.update_acl == ("10.0.0.0/8",)


def test_earlier_view_takes_its_clients():
    acl = translate(VIEWS, "out").server.zones[0].settings.query_acl
    assert admits(acl, "203.0.113.1")
    assert not admits(acl, "10.0.0.1")


def test_old_server_is_asked_only_in_the_selected_view():
    assert translate(VIEWS, "in").server.zones[0].credentials == ("a.",)


# --- update-policy ------------------------------------------------------------------------------


def rules_of(policy: str) -> tuple[str, ...] | None:
    """Return the rules of the key `a`, or None if it may not update the zone."""
    server = translate(zone_clause(f"update-policy {{ {policy} }};")).server
    return server.keys["a."].update_rules if "a." in server.zones[0].settings.update_keys else None


@pytest.mark.parametrize(
    ("policy", "rules"),
    [
        ("grant a name x.example.com. TXT;", ("x.example.com TXT",)),
        ("grant a wildcard *.x.example.com. A;", ("*.x.example.com A",)),
        ("grant * subdomain x.example.com. ANY;", ("x.example.com", "*.x.example.com")),
        ("grant a zonesub ANY;", ()),
        ("grant a name x.example.com. A(1) TXT;", ("x.example.com TXT",)),
        ("deny a name x.example.com. A; grant a wildcard *.example.com. A TXT;", ("*.example.com TXT",)),
        ("deny b name x.example.com. A; grant a name x.example.com. A;", ("x.example.com A",)),
        ("deny * zonesub ANY; grant a name x.example.com. A;", None),
        ("DENY * ZONESUB ANY; grant a name x.example.com. A;", None),
        ("grant a name *.example.com. A;", None),
        ("grant a name x.example.net. A;", None),
        ("grant a tcp-self . PTR;", None),
        ("grant b zonesub ANY;", None),
    ],
)
def test_update_policy(policy, rules):
    assert rules_of(policy) == rules


@pytest.mark.parametrize(
    ("policy", "loss"),
    [
        ("deny a name x.example.com. ANY; grant a zonesub A;", "the names below example.com."),
        ("deny a name x.example.com. A; grant a zonesub A TXT;", "A at the names below example.com."),
        ("grant a name x.example.com. A(1) TXT;", "A(1)"),
    ],
)
def test_narrowed_grant_names_what_is_lost(policy, loss):
    (finding,) = bind_zone(f"update-policy {{ {policy} }};").findings
    assert finding.consequence.needs_action
    assert f"may no longer update {loss}," in finding.message


@pytest.mark.parametrize(("record", "needs_action"), [("TXT text", False), ("TYPE999 \\# 0", True)])
def test_grant_without_types_needs_action_for_a_rare_type(record, needs_action):
    (zone,) = translate(zone_clause("update-policy { grant a zonesub; };")).zones
    (finding,) = zone.update_policy.type_findings(content.read_zone_file(APEX, f"{SOA}@ {record}\n".encode()))
    assert finding.consequence.needs_action == needs_action


def test_grant_without_types_excludes_soa_and_ns():
    (rule,) = rules_of("grant a name example.com.;")
    types = set(rule.split()[1].split(","))
    assert "TXT" in types
    assert not types & {"SOA", "NS"}


def test_key_keeps_full_access_where_it_had_it():
    text = zone_clause("update-policy { grant a name example.com. TXT; };")
    text += zone_clause('allow-update { key "a"; };', "example.net")
    assert translate(text).server.keys["a."].update_rules == (
        "example.com TXT",
        "example.net",
        "*.example.net",
    )


def test_restricted_key_is_reported_where_an_address_is_enough():
    text = zone_clause("update-policy { grant a name example.com. TXT; };")
    text += zone_clause("allow-update { 10.0.0.1; };", "example.net")
    (problem,) = translate(text).server.zones[1].problems
    assert "with the key a., whose rules" in problem


def test_rules_for_a_parent_do_not_open_its_child():
    text = zone_clause('allow-update { key "a"; };')
    text += zone_clause("update-policy { grant a zonesub TXT; };", "child.example.com")
    parent, child = translate(text).server.zones
    assert (parent.settings.update_keys, child.settings.update_keys) == (("a.",), ())


def test_self_rule_of_a_private_zone_is_limited_to_its_clients():
    key = 'key "h.example.com" { algorithm hmac-sha256; secret "c2VjcmV0"; };'
    settings = bind_zone("allow-query { 10.0.0.0/8; }; update-policy { grant * self * A; };", key).settings
    assert (settings.update_self, settings.update_acl) == ((), ("10.0.0.0/8#h.example.com.",))


# --- NOTIFY and primaries -----------------------------------------------------------------------


@pytest.mark.parametrize(
    ("options", "targets"),
    [
        ("", ("10.0.0.2:53#a.",)),
        ("notify-to-soa yes;", ("10.0.0.1:53", "10.0.0.2:53#a.")),
        ("notify explicit; also-notify port 54 { ::2; };", ("[::2]:54",)),
        ("notify no; also-notify { 10.0.0.3; };", ()),
    ],
)
def test_notify_targets(options, targets):
    translation = translate('server 10.0.0.2/32 { keys "a"; };' + zone_clause(options))
    (zone,) = translation.zones
    zone.description.records = content.read_zone_file(APEX, f"{SOA}@ NS ns1\n@ NS ns2\n".encode())
    addresses = {name_from_text(f"ns{i}.example.com"): [f"10.0.0.{i}"] for i in (1, 2)}
    translation.set_notify(zone, addresses)
    assert zone.description.settings.notify == targets


def test_primaries_inherit_port_and_key():
    text = 'primaries "p" port 54 { 10.0.0.1; 10.0.0.2 port 55 key "b"; };'
    text += 'zone "example.com" { type slave; masters { "p" key "a"; }; };'
    assert translate(text).server.zones[0].primaries == ("10.0.0.1:54#a.", "10.0.0.2:55#b.")


def test_keys_of_rndc_are_not_moved():
    text = 'controls { inet 127.0.0.1 allow { "localhost"; } keys { "b"; }; };'
    assert list(translate(text).server.keys) == ["a."]


# --- PowerDNS -----------------------------------------------------------------------------------


def powerdns_zone(metadata: dict[str, list[str]], settings: dict[str, str], kind: str = "Master"):
    name_server = ApiRRset("example.com.", "NS", 60, [ApiRecord("ns.example.net.")])
    document = ApiZone("example.com.", "example.com.", kind, masters=["10.0.0.9"], rrsets=[name_server])
    translation = ZoneTranslation(read_zone(document), document, metadata, GlobalSettings(settings))
    translation.translate({name_from_text("ns.example.net"): ["10.0.0.2"]}, own=())
    return translation.zone


UPDATES = {"ALLOW-DNSUPDATE-FROM": ["10.0.0.0/8"], "TSIG-ALLOW-DNSUPDATE": ["a"]}


def test_powerdns_updates_need_address_and_key():
    settings = powerdns_zone(UPDATES, {"dnsupdate": "yes", "allow-dnsupdate-from": "::1"}).settings
    assert (settings.update_acl, settings.update_keys) == (("10.0.0.0/8#a.", "::1/128#a."), ())


@pytest.mark.parametrize("settings", [{}, {"dnsupdate": "yes", "lua-dnsupdate-policy-script": "policy.lua"}])
def test_powerdns_updates_stay_off(settings):
    assert not powerdns_zone(UPDATES, settings).settings.update_acl


def test_longest_prefix_decides_in_powerdns():
    acl = powerdns_zone({}, {"allow-axfr-ips": "10.0.0.0/8, !10.1.0.0/16, 10.1.0.1"}).settings.transfer_acl
    assert [admits(acl, address) for address in ("10.0.0.1", "10.1.0.1", "10.1.0.2")] == [True, True, False]


def test_disable_axfr_overrides_metadata():
    metadata = {"ALLOW-AXFR-FROM": ["10.0.0.0/8"], "TSIG-ALLOW-AXFR": ["a"]}
    settings = powerdns_zone(metadata, {"disable-axfr": "yes"}).settings
    assert (settings.transfer_acl, settings.transfer_keys) == ((), ())


def test_auto_ns_becomes_addresses():
    assert powerdns_zone({"ALLOW-AXFR-FROM": ["AUTO-NS"]}, {}).settings.transfer_acl == ("10.0.0.2/32",)


def test_secondary_that_relied_on_notify_is_reported():
    zone = powerdns_zone({}, {"primary": "yes", "only-notify": "0.0.0.0/0"})
    assert zone.settings.notify == ("10.0.0.2:53",)
    assert "10.0.0.2 could transfer the zone only right after a NOTIFY" in zone.findings[0].message


def test_powerdns_secondary_uses_its_key():
    assert powerdns_zone({"AXFR-MASTER-TSIG": ["a"]}, {}, "Slave").primaries == ("10.0.0.9:53#a.",)


def test_lua_records_are_reported():
    rrset = ApiRRset("example.com.", "LUA", 60, [ApiRecord('A "ifportup(443, {})"')])
    zone = read_zone(ApiZone("z", "example.com.", "Native", rrsets=[rrset]))
    assert "LUA was left out" in zone.findings[0].message


# --- serials and comparison ---------------------------------------------------------------------


@pytest.mark.parametrize(
    ("current", "secondaries", "is_exact_copy", "serial"),
    [
        (None, [6, 7], True, 7),
        (5, [], True, 7),
        (None, [], False, 107),
        (None, [9], True, 109),
        (7, [], True, 107),
        (None, [2**32 - 1], True, 7),
    ],
)
def test_serial_never_goes_backward(current, secondaries, is_exact_copy, serial):
    assert serials.choose_serial(current, 7, secondaries, is_exact_copy=is_exact_copy) == serial


def test_signed_zone_must_delegate_its_children():
    parent, child = translate(zone_clause() + zone_clause(name="child.example.com")).server.zones
    parent.signing_keys = ("a key",)
    check_delegations(parent, children_by_parent([parent, child])[APEX])
    assert "doesn't delegate child.example.com." in parent.error


def test_serial_is_raised_when_a_signing_server_catches_up():
    assert not serials.is_behind(107, 7, [107], is_exact_copy=False)
    assert serials.is_behind(107, 100, [107], is_exact_copy=False)


@pytest.mark.parametrize(
    ("ours", "theirs", "different"),
    [
        (SOA, SOA.replace(" 1 ", " 9 "), 0),
        ("@ 60 MX 1 mail", "@ 60 MX 1 MAIL", 0),
        ("@ 60 TXT text", "@ 60 TXT TEXT", 2),
        ("@ 60 A 192.0.2.1", "@ 61 A 192.0.2.1", 2),
    ],
)
def test_comparison(ours, theirs, different):
    zones = (content.read_zone_file(APEX, text.encode()) for text in (ours, theirs))
    assert len(compare_records(*zones).records) == different
