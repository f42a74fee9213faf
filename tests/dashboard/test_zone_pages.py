"""Browser tests of creating, signing, importing, transferring and deleting zones."""

import os
import re
import subprocess

import pytest
from dns.rcode import NOERROR, NXDOMAIN, REFUSED
from playwright.sync_api import expect

from tests.support.dns.name_servers import NameServer
from tests.support.e2e.browser import (
    NARROW,
    WIDE,
    api,
    button,
    cells,
    choose,
    downloaded,
    enter,
    link,
    look,
    shows,
    token,
    visit,
    zone,
)
from tests.support.e2e.clients import HOST
from tests.support.e2e.cluster import running
from tests.support.programs import found

pytestmark = [pytest.mark.slow, pytest.mark.root]

FILE = "$ORIGIN {}.\n@ 60 SOA ns1 me 1 7200 900 86400 60\n@ 60 NS ns1\nns1 60 A 192.0.2.53\nwww 60 A {}\n"
CHECKERS = {"BIND": "named-checkconf {}", "Knot": "knotc -c {} conf-check", "NSD": "nsd-checkconf {}"}


@pytest.fixture(scope="module")
def registry():
    """Serve `example.` and act as the node's resolver. Servers found through NS records use port 53."""
    address = "127.53.{}.{}".format(*divmod(os.getpid() % 65_536, 256))
    records = {("example.", "NS"): ["ns.example."], ("ns.example.", "A"): [address]}
    try:
        server = NameServer(records, "example.", at=(address, 53))
    except OSError:
        pytest.skip("port 53 can't be used")
    with server:
        yield server


@pytest.fixture(scope="module")
def ui_node(tmp_path_factory, registry):
    settings = {"ASPEN_DNS_SERVER_RESOLVERS": registry.address, "ASPEN_DNS_SERVER_QUERY_LOG_EVERY": "2"}
    with running(tmp_path_factory.mktemp("ui"), 1, settings=settings) as one:
        yield one.nodes[0]


@pytest.fixture
def name(page, request):
    return f"{request.node.originalname.split('_')[-1]}-{page.viewport_size['width']}.example"


def answers(node, name: str, kind: str = "A") -> list[str]:
    return [each.to_text() for rrset in node.dig(name, kind).answer for each in rrset]


def pick(page, text: str, encoding: str = "utf-8") -> None:
    file = {"name": "export.txt", "mimeType": "text/plain", "buffer": text.encode(encoding)}
    page.get_by_label("Zone file").set_input_files(file)


def test_web_server_mail_and_signed_delegation_of_a_bakery(page, ui_node, registry, name):
    registry.rcode = NXDOMAIN
    link(page, "New zone").click()
    page.get_by_label("Domain name").fill(f"https://www.{name}/")
    page.get_by_label("Mail server").fill("mail.provider.example")
    enter(page.get_by_label("Web server address"), "192.0.2.800")
    shows(page, "is not a valid IP address")
    page.get_by_label("Web server address").fill("192.0.2.80")
    page.reload()
    assert ["www", "CNAME", f"{name}."] in cells(page, "Records of the new zone")
    look(page, "new")
    button(page, f"Create {name}").click()
    shows(page, "The domain is new, so you can add its DS record now")
    look(page, "registrar")
    assert answers(ui_node, f"www.{name}")[-1] == "192.0.2.80"
    assert answers(ui_node, name, "MX") == ["10 mail.provider.example."]

    link(page, "All steps").click()
    page.context.grant_permissions(["clipboard-read", "clipboard-write"])
    fields = []
    for what in ("key tag", "algorithm", "digest type", "digest"):
        (copy := page.get_by_role("button", name=f"Copy {what}", exact=True)).click()
        expect(copy).to_have_text("Copied")
        fields.append(page.evaluate("navigator.clipboard.readText()"))
    registry.rcode = NOERROR
    button(page, "Check now").click()
    shows(page, "Last checked today at")
    look(page, "signing")
    registry.records[f"{name}.", "DS"] = [" ".join(fields)]
    button(page, "Check now").click()
    expect(page.locator(".steps .done")).to_have_count(4)
    assert {each["state"] for each in api(ui_node, "GET", f"/v1/zones/{name}/dnssec")["steps"]} == {"done"}

    shows(page, "The chain of trust is secure")
    registry.records[f"{name}.", "DS"] = [f"12345 13 2 {'ab' * 32}"]
    button(page, "Ask the parent").click()
    shows(page, "signed, but bogus")
    shows(page, "Bogus: validators reject this zone")
    shows(page, "Unless another provider still serves the zone")
    look(page, "signing-bogus")
    visit(page, "")
    problem = page.get_by_role("listitem").filter(has_text=f"{name} is rejected by validators")
    problem.get_by_role("link", name="Open zone").click()
    shows(page, "Bogus: validators reject this zone")
    api(ui_node, "POST", f"/v1/zones/{name}/dnssec", {"step": "ds-seen"})
    button(page, "Ask the parent").click()
    expect(page.locator(".steps .done")).to_have_count(3)

    choose(page, "Actions", "Delete")
    shows(page, "may still have a DS record")
    look(page, "delete")
    page.get_by_label("to confirm").fill(name)
    assert b"192.0.2.80" in downloaded(page, button(page, "Delete zone"))
    shows(page, f"Deleted {name}")
    assert not answers(ui_node, name)
    button(page, "Undo").click()
    shows(page, f"Restored {name}")
    assert answers(ui_node, name) == ["192.0.2.80"]


@pytest.mark.nightly
def test_unsigned_zone_with_a_leftover_ds_is_bogus(page, ui_node, registry, name):
    zone(ui_node, name)
    registry.rcode = NOERROR
    registry.records[f"{name}.", "DS"] = [f"12345 13 2 {'ab' * 32}"]
    visit(page, f"zones/{name}/signing")
    shows(page, "Asking reveals the zone’s name")
    look(page, "unsigned-unchecked")
    button(page, "Ask the parent").click()
    shows(page, "unsigned, and bogus")
    shows(page, "Remove that record at your registrar")
    look(page, "unsigned-bogus")
    del registry.records[f"{name}.", "DS"]
    button(page, "Ask the parent").click()
    shows(page, "Insecure: validators treat this zone as unsigned")
    expect(page.get_by_text("unsigned, and bogus")).to_have_count(0)
    registry.records[f"{name}.", "DS"] = [f"12345 13 2 {'ab' * 32}"]
    api(ui_node, "POST", f"/v1/zones/{name}/dnssec", {"step": "check-parent"})
    return_to_tab = "document.dispatchEvent(new Event('visibilitychange'))"
    page.evaluate(return_to_tab)
    shows(page, "unsigned, and bogus")  # The header follows someone else's check.
    page.route(re.compile("/dnssec$"), lambda route: route.fulfill(status=409, json={"error": "busy"}))
    page.evaluate(return_to_tab)
    shows(page, "This may be outdated")
    shows(page, "unsigned, and bogus")


@pytest.mark.nightly
def test_signing_waits_for_caches_if_the_domain_is_known(page, ui_node, registry, name):
    zone(ui_node, name)
    registry.rcode = NOERROR
    visit(page, f"zones/{name}/signing")
    button(page, "Enable DNSSEC").click()
    shows(page, "didn’t confirm that this domain is new")
    ds = page.get_by_role("region", name="DS record")
    digest = api(ui_node, "GET", f"/v1/zones/{name}/dnssec")["ds"].split()[-1]
    expect(ds).to_contain_text(re.compile(f"Don’t give this record to your registrar.*{digest}"))
    look(page, "signing-waits")
    for registry.rcode, told in (
        (NXDOMAIN, "Waiting for your registrar"),
        (REFUSED, "Can’t query the parent zone"),
    ):
        expect(page.locator("[aria-busy=true]")).to_have_count(0)
        button(page, "Check now").click()
        shows(page, told)
        expect(button(page, "Confirm that the DS record is published")).to_be_visible()
    button(page, "Confirm that the DS record is published").click()
    page.get_by_role("button", name="Confirm", exact=True).click()
    expect(page.locator(".steps .done")).to_have_count(4)
    expect(ds).to_contain_text(re.compile(f"the record that your registrar needs.*{digest}"))
    look(page, "signing-done")
    for opener, action, step in (
        ("Roll over key", "Start", "Publish"),
        ("Disable DNSSEC", "Start", "Remove"),
    ):
        button(page, opener).click()
        button(page, action).click()
        expect(page.locator("[aria-current=step] h2")).to_contain_text(step)
    button(page, "Disable immediately").click()
    button(page, "Disable DNSSEC now").click()
    expect(button(page, "Enable DNSSEC")).to_be_visible()
    assert not answers(ui_node, name, "DNSKEY")


def test_private_zones_get_no_registrar_advice(page, ui_node, name):
    api(ui_node, "PUT", "/v1/views/office", {"networks": ["10.0.0.0/8"]})
    for private, views in ((f"{name}.lan", []), (name, ["office"])):
        new = {"name": private, "nameservers": ["ns.example."], "settings": {"views": views}}
        api(ui_node, "POST", "/v1/zones", new)
        api(ui_node, "POST", f"/v1/zones/{private}/dnssec", {})
        for part, text in (("registrar", "is a private zone"), ("signing", "your parent zone or resolver")):
            visit(page, f"zones/{private}/{part}")
            shows(page, text)
            expect(page.locator("main")).not_to_contain_text("registrar", ignore_case=True)
            look(page, f"private-{part}")
        api(ui_node, "DELETE", f"/v1/zones/{private}")
    api(ui_node, "DELETE", "/v1/views/office")


@pytest.mark.nightly
def test_zone_is_signed_with_nsec3_and_switches(page, ui_node, registry, name):
    registry.rcode = NXDOMAIN
    link(page, "New zone").click()
    page.get_by_label("Domain name").fill(name)
    page.get_by_label("Use NSEC3").check()
    button(page, f"Create {name}").click()
    shows(page, "The domain is new")
    link(page, "All steps").click()
    shows(page, "NSEC3 (1 0 0 -)")
    look(page, "nsec3")
    for kind, other, served in (("NSEC", "NSEC3", []), ("NSEC3", "NSEC", ["1 0 0 -"])):
        button(page, f"Switch to {kind}…").click()
        button(page, f"Use {kind}").click()
        expect(button(page, f"Switch to {other}…")).to_be_visible()
        assert answers(ui_node, name, "NSEC3PARAM") == served

    for had_nsec3 in (True, False):
        api(ui_node, "DELETE", f"/v1/zones/{name}/dnssec?force=true")
        page.reload()
        expect(page.get_by_label("Use NSEC3")).to_be_checked(checked=had_nsec3)
        look(page, "unsigned")
        page.get_by_label("Use NSEC3").click()
        with page.expect_response(lambda response: "check-parent" in (response.request.post_data or "")):
            button(page, "Enable DNSSEC").click()
        assert bool(answers(ui_node, name, "NSEC3PARAM")) != had_nsec3


@pytest.mark.nightly
def test_files_are_shown_before_they_are_imported(page, ui_node, name):
    visit(page, "zones/new/file")
    pick(page, FILE.format(name, "nowhere"))
    shows(page, "Line 5: ")
    pick(page, FILE.format(name, "192.0.2.1").replace("\n", "\r\n"), "utf-16")
    shows(page, "4 records to add")
    look(page, "file")
    button(page, f"Create {name}").click()
    link(page, "View records").click()
    choose(page, "Actions", "Import zone file")
    pick(page, FILE.format(name, "192.0.2.2") + "; Grüße\n", "cp1252")
    expect(page.locator("dialog .added")).to_contain_text(["192.0.2.2"])
    look(page, "import")
    page.get_by_role("button", name="Import", exact=True).click()
    shows(page, "Imported export.txt")
    assert answers(ui_node, f"www.{name}") == ["192.0.2.2"]
    button(page, "Undo").click()
    shows(page, "Undid the import")
    choose(page, "Actions", "Disable")
    shows(page, f"Disabled {name}")
    assert not answers(ui_node, f"www.{name}")
    button(page, "Undo").click()
    shows(page, f"Enabled {name}")
    assert answers(ui_node, f"www.{name}") == ["192.0.2.1"]


@pytest.mark.nightly
@pytest.mark.parametrize("page_width", [NARROW])
def test_a_catalog_is_consumed(page, ui_node, single, name):
    (other,) = single.nodes
    catalog = f"catalog-{name}"
    zone(other, catalog, ("version", "TXT", "2"), ("member.zones", "PTR", f"{name}."))
    zone(other, name, ("www", "A", "192.0.2.9"))
    for each in (catalog, name):
        api(other, "PATCH", f"/v1/zones/{each}", {"settings": {"transfer_acl": [HOST]}})
    visit(page, "zones/new/catalog")
    page.get_by_label("Catalog zone name").fill(catalog)
    look(page, "catalog")
    enter(page.get_by_label("Server addresses"), f"{HOST}:{other.dns_port}")
    shows(page, "1 member listed.")
    assert answers(ui_node, f"www.{name}") == ["192.0.2.9"]
    api(
        other, "POST", f"/v1/zones/{catalog}/records", {"changes": [{"op": "delete", "name": "member.zones"}]}
    )
    button(page, "Retransfer").click()
    shows(page, "The removal of 1 zone must be confirmed")
    look(page, "held")
    button(page, "Confirm removals").click()
    button(page, "Delete 1 zone").click()
    expect(button(page, "Confirm removals")).to_have_count(0)
    button(page, "Stop consuming").click()
    shows(page, f"Stopped consuming {catalog}")


@pytest.mark.nightly
def test_a_zone_is_copied_by_and_from_another_server(page, ui_node, single, name, tmp_path):
    (other,) = single.nodes
    zone(other, name, ("www", "A", "192.0.2.9"))
    api(other, "PATCH", f"/v1/zones/{name}", {"settings": {"transfer_keys": [name]}})
    visit(page, "zones/new/server")
    page.get_by_label("Domain name").fill(name)
    page.get_by_label("Secondary zone").check()
    enter(page.get_by_label("Server address"), f"{HOST}:{other.dns_port}")
    shows(page, "must allow zone transfers")
    page.get_by_text("Use a TSIG key").click()
    page.get_by_label("Key name").fill(name)
    enter(page.get_by_label("Secret", exact=True), api(other, "PUT", f"/v1/tsig-keys/{name}", {})["secret"])
    shows(page, "records to add")
    look(page, "server")
    button(page, f"Create {name}").click()
    link(page, "Settings").click()
    button(page, "Retransfer").click()
    shows(page, f"Transferred {name} at serial")
    button(page, "Promote to primary").click()
    shows(page, "is now a primary zone")
    assert answers(ui_node, f"www.{name}") == ["192.0.2.9"]

    button(page, "Add secondary").click()
    enter(page.get_by_label("IP address"), secondary := f"{HOST}:{other.dns_port}")
    for program, checker in CHECKERS.items():
        page.get_by_label("Server software").select_option(program)
        (tmp_path / program).write_text(lines := page.locator("dialog code").inner_text() + "\n")
        command, *arguments = checker.format(program).split()
        if path := found(command):
            subprocess.run([path, *arguments], cwd=tmp_path, check=True)
    look(page, "secondary")
    page.keyboard.press("Escape")
    key, secret = re.findall(r'name: (\S+)\n.*\n  secret: "(.*)"', lines)[0]
    api(other, "PUT", f"/v1/tsig-keys/{key}", {"secret": secret})
    api(other, "POST", f"/v1/zones/{name}/import?from={HOST}:{ui_node.dns_port}%23{key}")
    assert cells(page, "Secondaries")[0][:2] == [secondary, key]
    page.get_by_label("Allow queries from").fill("127.0.0.0/8")
    page.reload()
    look(page, "settings")
    button(page, "Save 1 change").click()
    shows(page, "Saved 1 change")
    button(page, "Remove").click()
    look(page, "secondary-remove")
    page.get_by_role("button", name="Remove", exact=True).click()
    shows(page, "Deleted its key")
    assert key not in str(api(ui_node, "GET", "/v1/tsig-keys"))
    now = api(ui_node, "GET", f"/v1/zones/{name}")["settings"]
    assert (now["query_acl"], now["notify"], now["transfer_keys"]) == (["127.0.0.0/8"], [], [])


@pytest.mark.nightly
def test_removing_a_secondary_keeps_an_earlier_permission(page, ui_node, name):
    zone(ui_node, name)
    api(ui_node, "PATCH", f"/v1/zones/{name}", {"settings": {"transfer_acl": [HOST]}})
    visit(page, f"zones/{name}/settings")
    button(page, "Add secondary").click()
    page.get_by_role("combobox", name="TSIG key").select_option("No key (allow by IP address)")
    enter(page.get_by_label("IP address"), f"{HOST}:{ui_node.dns_port}")
    shows(page, "Configuration for")
    page.keyboard.press("Escape")
    button(page, "Remove").click()
    page.get_by_role("button", name="Remove", exact=True).click()
    shows(page, "No secondaries")
    assert api(ui_node, "GET", f"/v1/zones/{name}")["settings"]["transfer_acl"] == [HOST]


@pytest.mark.nightly
def test_ds_record_of_an_origin(page, ui_node, registry):
    origin = api(ui_node, "GET", "/v1/cluster/status")["dns"]["origins"][0]
    visit(page, "cluster/load")
    link(page, origin).click()
    button(page, "Enable DNSSEC").click()
    shows(page, "Key tag")
    shows(page, api(ui_node, "GET", f"/v1/zones/{origin}/dnssec")["ds"].split()[-1])
    button(page, "Set parent servers").click()
    enter(page.get_by_role("textbox", name="Parent servers"), registry.address)
    shows(page, registry.address)
    look(page, "signing-origin")
    api(ui_node, "DELETE", f"/v1/zones/{origin}/dnssec?force=true")


@pytest.mark.nightly
def test_kept_edit_of_a_setting_conflicts_with_a_later_change(page, ui_node, name):
    zone(ui_node, name)
    visit(page, f"zones/{name}/settings")
    page.get_by_label("Default TTL").fill("60")
    page.reload()
    networks = page.get_by_label("Allow queries from")
    networks.fill("10")
    networks.clear()
    api(ui_node, "PATCH", f"/v1/zones/{name}", {"settings": {"default_ttl_s": 77, "query_acl": [HOST]}})
    expect(networks).to_have_value(re.compile(HOST))
    page.reload()
    button(page, "Save 1 change").click()
    expect(page.get_by_label("Their change")).to_contain_text("77")
    button(page, "Overwrite").click()
    button(page, "Undo").click()
    shows(page, "Undid 1 change")
    assert api(ui_node, "GET", f"/v1/zones/{name}")["settings"]["default_ttl_s"] == 77


@pytest.mark.nightly
def test_settings_turn_on_address_rotation(page, ui_node, name):
    zone(ui_node, name)
    visit(page, f"zones/{name}/settings")
    page.get_by_label("Rotate addresses").select_option("on")
    button(page, "Save 1 change").click()
    shows(page, "Saved 1 change")
    assert api(ui_node, "GET", f"/v1/zones/{name}")["settings"]["rotate_addresses"] is True


@pytest.mark.nightly
def test_settings_keep_the_types_of_a_self_rule_together(page, ui_node, name):
    zone(ui_node, name)
    visit(page, f"zones/{name}/settings")
    page.get_by_label("Keys that may update their own name").fill("*.lan A,AAAA; pc.lan TXT")
    button(page, "Save 1 change").click()
    shows(page, "Saved 1 change")
    assert api(ui_node, "GET", f"/v1/zones/{name}")["settings"]["update_self"] == [
        "*.lan A,AAAA",
        "pc.lan TXT",
    ]


@pytest.mark.nightly
def test_key_list_shows_the_zones_of_self_rules(page, ui_node, name):
    zone(ui_node, name)
    api(ui_node, "PUT", f"/v1/tsig-keys/pc.{name}", {})
    api(ui_node, "PATCH", f"/v1/zones/{name}", {"settings": {"update_self": [f"*.{name} A"]}})
    visit(page, "access")
    button(page, f"Remove pc.{name}").click()
    shows(page, f"Transfers and updates of {name} that use this key")


@pytest.mark.nightly
def test_errors_name_labels_instead_of_settings_and_commands(page, ui_node, name):
    zone(ui_node, name)
    visit(page, f"zones/{name}/settings")
    page.get_by_label("Allow queries from").fill("office")
    button(page, "Save 1 change").click()
    shows(page, "Allow queries from: 'office' is not a valid")
    expect(page.get_by_text("query_acl")).to_have_count(0)
    choose(page, "Actions", "Import")
    pick(page, FILE.format(name, "192.0.2.80") + "$INCLUDE hosts\n")
    shows(page, "Line 6: $INCLUDE is not supported here.")
    look(page, "import-error")
    page.keyboard.press("Escape")
    visit(page, "access")
    button(page, "New token…").click()
    page.get_by_label(f"Write {name}").check()
    enter(token_name := page.get_by_label("Name", exact=True), "what!")
    expect(token_name).to_have_attribute("aria-invalid", "true")


@pytest.mark.nightly
def test_settings_warn_of_unsigned_updates(page, ui_node, name):
    zone(ui_node, name)
    visit(page, f"zones/{name}/settings")
    page.get_by_label("Allow dynamic updates from").fill("::/0")
    button(page, "Save 1 change").click()
    shows(page, "Anyone can change this zone")
    shows(page, "open to unsigned updates")
    look(page, "open-updates")


def test_the_list_and_what_is_left_for_a_reader(page, ui_node, name):
    zone(ui_node, name := f"xn--bcher-kva.{name}")
    for _ in range(10):
        ui_node.dig(name, "SOA")
    page.reload()
    look(page, "list")
    page.get_by_label("Filter zones").fill(f"www.{name.encode().decode('idna')}")
    assert [row[1:5] for row in cells(page, "Zones")] == [["active", "unsigned", "2", "10"]]
    visit(page, "zones", token(ui_node, name.split(".")[1], read=[f"zone:{name}"]))
    assert len(cells(page, "Zones")) == 1
    expect(link(page, "New zone")).to_have_count(0)
    for part, why in (("signing", "Changing DNSSEC requires"), ("settings", "Editing requires")):
        visit(page, f"zones/{name}/{part}")
        shows(page, why)
        expect(page.locator("main").get_by_role("button")).to_have_text(["Actions"])
    look(page, "reader")


@pytest.mark.parametrize("page_width", [WIDE])
def test_the_root_opens_and_the_catalog_needs_the_right_to_all_zones(page, ui_node):
    api(ui_node, "POST", "/v1/zones", {"name": ".", "nameservers": ["ns.example."]})
    visit(page, "zones/.")
    assert ["@", "NS", "ns.example."] in [row[:3] for row in cells(page, "Records of")]
    api(ui_node, "DELETE", "/v1/zones/...")

    api(
        ui_node,
        "POST",
        "/v1/zones/catalog.example/catalog",
        {"settings": {"notify": [f"{HOST}:{ui_node.dns_port}"]}},
    )
    visit(page, "zones/catalog.example", token(ui_node, "catalog", write=["zone:catalog.example"]))
    shows(page, "requires write permission for all zones")
    sort_buttons = ["Name", "Type", "Value", "TTL"]
    expect(page.locator("main").get_by_role("button")).to_have_text(["Actions", *sort_buttons])
    api(ui_node, "DELETE", "/v1/zones/catalog.example")
    shows(page, "Restoring this zone requires")
    expect(button(page, "Restore zone")).to_have_count(0)
