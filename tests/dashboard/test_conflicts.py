"""No form overwrites what someone else has changed since the user saw it.

A form is a call of `dialog`, `form` or `new SaveBar`. It is named `FILE:FUNCTION`, after the named function
around it, and further forms there end in `#2`, `#3` and so on. Each one needs a case here, or an entry in
`WITHOUT_CASE`. A button that writes without a form isn't found, so its case names none.
"""

import re
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from operator import itemgetter
from pathlib import Path
from secrets import token_hex
from tempfile import TemporaryDirectory

import pytest
from playwright.sync_api import Locator, Page, Route, expect

from tests.support import REPOSITORY
from tests.support.e2e.browser import WIDE, api, button, choose, look, opened, shows, token, ui, visit, zone
from tests.support.e2e.cluster import HOST, NodeProcess, running
from tests.support.tiers import matrix
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

UI = REPOSITORY / "aspen/dashboard"
FORM = re.compile(r"(?<![\w.`])(?<!function )(?:dialog|form|new SaveBar)\((?!\w*\) \{)")
FUNCTION = re.compile(r"\bfunction (\w+)\(|^(?:export )?class (\w+)")

WITHOUT_CASE: dict[str, list[str]] = {
    "It stores nothing on the node.": [
        "cluster/access.js:showSecret",
        "cluster/changes.js:addMember",
        "cluster/changes.js:showReferences",
        "header.js:showShortcuts",
        "header.js:signOut",
        "keys/folder.js:exportFolder",
        "packets/packets.js:mount",
        "packets/stored.js:filterForm",
        "queries/lookup.js:questionForm",
        "services/services.js:showRegisterHelp",
        "token.js:promptForToken",
        "zones/bulk.js:replaceAddress#2",
        "zones/records/findings.js:showZoneCheck",
        "zones/secondaries.js:showConfiguration",
        "zones/views/page.js:remove",
        "zones/views/page.js:remove#2",
        "zones/views/picker.js:openAsAddress",
    ],
    "It is a step of another form.": [
        "api.js:confirmPublishing",
        "cluster/settings.js:saveValues",
        "dialog.js:dialog",
        "keys/folder.js:askForDestination",
        "keys/keys.js:createKey",
        "save.js:confirmConflicts",
        "services/check_changes.js:confirmWithoutPassing",
        "zones/records/bulk.js:setTtls",
    ],
    "It creates something, and the node never replaces what exists.": [
        "cluster/access.js:create",
        "cluster/notifications.js:add",
        "zones/bulk.js:copyZone",
        "zones/questions.js:guidedSetup",
    ],
    "It confirms an action on something that no user can edit.": [
        "cluster/changes.js:removeMember",
        "cluster/notifications.js:remove",
        "overview/attention.js:overrideButton",
    ],
    "It sets a flag, and a colleague can only have done the same.": ["services/services.js:confirmDrain"],
    "Its route takes no condition, so it deletes whatever a client has stored by then.": [
        "keys/value.js:ValuePanel",
        "packets/packets.js:confirmDeletion",
    ],
}


@dataclass
class Race:
    """A form that is filled in, and whose object someone else has changed since."""

    submit: Locator
    read: Callable[[], object]
    """Returns the stored object."""
    message: str = "Conflict"


Case = Callable[[Page, NodeProcess], Race]
CASES: dict[Case, tuple[str, ...]] = {}


def case(*forms: str) -> Callable[[Case], Case]:
    def register(function: Case) -> Case:
        CASES[function] = forms
        return function

    return register


def in_dialog(page: Page, name: str) -> Locator:
    return page.get_by_role("dialog").last.get_by_role("button", name=name, exact=True)


def getter(node: NodeProcess, path: str) -> Callable[[], object]:
    return partial(api, node, "GET", path)


def hold_poll(page: Page, text: str) -> None:
    """Leave the next poll of a URL unanswered, so that a button without a form stays outdated."""
    held = []

    def hold_first(route: Route) -> None:
        held.append(route)
        if len(held) > 1:
            route.continue_()

    page.route(re.compile(re.escape(text)), hold_first)
    wait_until(lambda: page.title() and held, "the page polls")  # Handlers run during Playwright's calls.


@pytest.fixture(scope="module")
def ui_node(tmp_path_factory):
    with running(tmp_path_factory.mktemp("conflicts"), 1, settings={"ASPEN_CHECK_LOCAL": "true"}) as cluster:
        yield cluster.nodes[0]


# Views and forwarding


@case("zones/views/page.js:edit")
def edit_view(page, node):
    api(node, "PUT", "/v1/views/edited", {"networks": ["10.1.0.0/16"]})
    visit(page, "zones/views")
    button(page, "Edit edited").click()
    page.get_by_label("Networks").fill("10.1.0.0/16\n10.2.0.0/16")
    api(node, "PATCH", "/v1/views/edited", {"networks": ["10.1.0.0/16", "10.3.0.0/16"]})
    return Race(in_dialog(page, "Save"), getter(node, "/v1/views/edited"))


@case("zones/views/page.js:remove#3")
def delete_view(page, node):
    api(node, "PUT", "/v1/views/deleted", {})
    visit(page, "zones/views")
    button(page, "Delete deleted").click()
    api(node, "PATCH", "/v1/views/deleted", {"networks": ["10.4.0.0/16"]})
    return Race(in_dialog(page, "Delete view"), getter(node, "/v1/views/deleted"))


def forward(node: NodeProcess, suffix: str, server: str) -> None:
    api(node, "POST", "/v1/forwards", {"suffix": suffix, "servers": [server]})


@case("zones/forwarding.js:edit")
def edit_rule(page, node):
    forward(node, "edited.corp", "127.0.0.10")
    visit(page, "zones/forwarding")
    button(page, "Edit edited.corp").click()
    page.get_by_label("Servers").fill("127.0.0.11")
    forward(node, "edited.corp", "127.0.0.12")
    return Race(in_dialog(page, "Save"), getter(node, "/v1/forwards"))


@case("zones/forwarding.js:remove")
def delete_rule(page, node):
    forward(node, "deleted.corp", "127.0.0.10")
    visit(page, "zones/forwarding")
    button(page, "Delete deleted.corp").click()
    forward(node, "deleted.corp", "127.0.0.12")
    return Race(in_dialog(page, "Delete rule"), getter(node, "/v1/forwards"))


# Access


@case("cluster/access.js:editToken")
def edit_token(page, node):
    token(node, "edited", read=["cluster", "packets"])
    visit(page, "access")
    button(page, "Edit edited").click()
    page.get_by_label("Read all zones").check()
    api(node, "PATCH", "/v1/tokens/edited", {"read": ["cluster"]})
    return Race(in_dialog(page, "Save"), getter(node, "/v1/tokens"))


@case("cluster/access.js:editToken")
def set_secret_of_token(page, node):
    token(node, "rotated", read=["cluster"])
    visit(page, "access")
    button(page, "Edit rotated").click()
    page.get_by_label("New secret").fill(token_hex())
    theirs = {"secret": token_hex()}
    api(node, "PATCH", "/v1/tokens/rotated", theirs)
    return Race(in_dialog(page, "Save"), partial(api, node, "POST", "/v1/tokens/rotated/verify", theirs))


@case("cluster/access.js:deleteButton")
def remove_tsig_key_that_a_zone_has_begun_to_use(page, node):
    api(node, "PUT", "/v1/tsig-keys/spare", {})
    zone(node, "keyed.example")
    visit(page, "access")
    button(page, "Remove spare").click()
    api(node, "PATCH", "/v1/zones/keyed.example", {"settings": {"transfer_keys": ["spare"]}})
    return Race(in_dialog(page, "Remove spare"), getter(node, "/v1/tsig-keys"))


def open_grant(page: Page, node: NodeProcess, group: str, action: str) -> None:
    """Open a dialog of a new grant, and then take one of its permissions away."""
    api(node, "PUT", f"/v1/grants/group:{group}", {"read": ["cluster", "packets"]})
    visit(page, "access")
    choose(page, f"Actions for group {group}", action)
    page.get_by_role("dialog").wait_for()
    api(node, "PUT", f"/v1/grants/group:{group}", {"read": ["cluster"]})


@case("access/users.js:edit")
def edit_grant(page, node):
    open_grant(page, node, "edited", "Edit")
    page.get_by_label("Read all zones").check()
    return Race(in_dialog(page, "Save"), getter(node, "/v1/grants"))


@case("access/users.js:revoke")
def revoke_grant(page, node):
    open_grant(page, node, "revoked", "Revoke")
    return Race(in_dialog(page, "Revoke"), getter(node, "/v1/grants"))


# Services and health checks


def show_stale_instance(page: Page, node: NodeProcess, service: str, query: str = "") -> Race:
    path = f"/v1/kv/aspen/services/{service}/a"
    api(node, "PUT", path + query, {"addresses": ["192.0.2.7"]})
    visit(page, f"services?q={service}", token(node, service, write=[f"keys:aspen/services/{service}/"]))
    remove = button(page, f"Remove {service} a")
    remove.wait_for()
    hold_poll(page, "/v1/leases?")
    return Race(remove, lambda: api(node, "GET", path)["value"])


@case()
def remove_instance_that_was_rewritten(page, node):
    race = show_stale_instance(page, node, "rewritten")
    api(node, "PUT", "/v1/kv/aspen/services/rewritten/a", {"addresses": ["192.0.2.8"]})
    return race


@case()
def remove_instance_whose_lease_was_renewed(page, node):
    lease = api(node, "POST", "/v1/leases", {"ttl_ms": 600_000})["lease"]

    def age(route: Route) -> None:
        route.fulfill(json={"leases": [{"lease": lease, "ttl_ms": 600_000, "remaining_ms": 1}]})

    page.route(re.compile(r"/v1/leases\?"), age)  # Only the page sees the lease run low.
    return show_stale_instance(page, node, "renewed", f"?lease={lease}")


def put_check(node: NodeProcess, service: str, address: str) -> Callable[[], object]:
    """Store a check, and return the function that reads it."""
    api(node, "PUT", f"/v1/checks/{service}", {"check": f"tcp:{node.dns_port}", "addresses": [address]})
    return lambda: api(node, "GET", f"/v1/checks/{service}")["config"]


def set_www(node: NodeProcess, name: str, /, **change: object) -> Callable[[], object]:
    """Change the RRset `www A`, and return the function that reads the zone's records."""
    path = f"/v1/zones/{name}/records"
    api(node, "POST", path, {"changes": [{"op": "set", "name": "www", "type": "A", **change}]})
    return getter(node, path)


@case("services/check_changes.js:editCheck", "services/check_changes.js:editAndReview")
def edit_check(page, node):
    put_check(node, "edited", "127.0.43.1")
    visit(page, "services/edited")
    button(page, "Edit").click()
    page.get_by_label("Addresses", exact=True).fill("127.0.43.2")
    in_dialog(page, "Review").click()
    return Race(in_dialog(page, "Save"), put_check(node, "edited", "127.0.43.3"))


@case("services/check_changes.js:endCheck")
def end_check(page, node):
    put_check(node, "ended", "127.0.43.1")
    visit(page, "services/ended")
    button(page, "End check").click()
    in_dialog(page, "End check").wait_for()
    return Race(in_dialog(page, "End check"), put_check(node, "ended", "127.0.43.3"))


@case("services/check_changes.js:failOver")
def fail_over(page, node):
    zone(node, "failover.example", ("www", "A", HOST))
    visit(page, "zones/failover.example")
    button(page, f"Edit www A {HOST}").click()
    button(page, "Fail over").click()
    page.get_by_label("Health check").fill(f"tcp:{node.dns_port}")
    page.get_by_text("More options").click()
    page.get_by_label("Interval").fill("0.2")
    page.get_by_label("Timeout").fill("0.2")
    in_dialog(page, "Review").click()
    in_dialog(page, "Save").wait_for()
    records = set_www(node, "failover.example", data=["127.0.43.2"])
    check = "/v1/checks/www-failover-example"
    return Race(in_dialog(page, "Save"), lambda: (records(), node.request("GET", check).status))


# Zones


@case("zones/settings.js:editor")
def edit_zone_settings(page, node):
    zone(node, "settings.example")
    visit(page, "zones/settings.example/settings")
    page.get_by_label("Default TTL").fill("60")
    api(node, "PATCH", "/v1/zones/settings.example", {"settings": {"default_ttl_s": 120}})
    return Race(button(page, "Save 1 change"), getter(node, "/v1/zones/settings.example"))


@case("zones/menu.js:importFile")
def import_file(page, node):
    zone(node, "import.example", ("www", "A", "192.0.2.1"))
    text = node.request("GET", "/v1/zones/import.example/export").body.replace(b"www", b"web")
    visit(page, "zones/import.example")
    choose(page, "Actions", "Import zone file")
    page.get_by_label("Zone file").set_input_files({"name": "db", "mimeType": "text/dns", "buffer": text})
    shows(page, "1 record to add")
    read = set_www(node, "import.example", op="comment", comments=[{"content": "Keep this."}])
    return Race(in_dialog(page, "Import"), read)


def preview_paste(page: Page, node: NodeProcess, name: str, resource: str = "zone") -> None:
    """Paste a new address for `www`, with a token that may change nothing else."""
    zone(node, name, ("www", "A", "192.0.2.1"))
    secret = token(node, name.replace(".", "-"), write=[f"{resource}:{name}"], only=[f"www.{name} A"])
    visit(page, f"zones/{name}", secret)
    choose(page, "Actions", "Paste records")
    page.get_by_label("Replace the records").check()
    page.get_by_role("textbox", name="Records").fill("www A 192.0.2.2")
    shows(page, "1 record to add")


@case("zones/bulk.js:pasteRecords")
def paste(page, node):
    preview_paste(page, node, "paste.example")
    return Race(in_dialog(page, "Add records"), set_www(node, "paste.example", data=["192.0.2.3"]))


@case("zones/bulk.js:replaceAddress")
def replace_address(page, node):
    zone(node, "replace.example", ("www", "A", "198.51.100.71"))
    button(page, "Replace address").click()
    page.get_by_label("Old address").fill("198.51.100.71")
    page.get_by_label("New address").fill("198.51.100.72")
    shows(page, "1 record in 1 zone to change")
    read = set_www(node, "replace.example", name="web", data=["198.51.100.71"])
    return Race(in_dialog(page, "Replace"), read, "Some zones still have the address")


@case("zones/menu.js:deleteZone")
def delete_zone(page, node):
    zone(node, "deleted.example")
    visit(page, "zones/deleted.example")
    choose(page, "Actions", "Delete")
    page.get_by_label("to confirm").fill("deleted.example")
    return Race(in_dialog(page, "Delete zone"), set_www(node, "deleted.example", data=["192.0.2.3"]))


@case("zones/menu.js:deleteVariant")
def delete_variant(page, node):
    api(node, "PUT", "/v1/views/office", {})
    zone(node, "variant.example")
    set_www(node, "variant.example..office", data=["10.0.0.1"])
    visit(page, "zones/variant.example..office")
    choose(page, "Actions", "Delete variant")
    in_dialog(page, "Delete variant").wait_for()
    return Race(
        in_dialog(page, "Delete variant"), set_www(node, "variant.example..office", data=["10.0.0.2"])
    )


@contextmanager
def other_server() -> Iterator[NodeProcess]:
    with TemporaryDirectory() as folder, running(Path(folder), 1) as cluster:
        yield cluster.nodes[0]


def offer_zone(server: NodeProcess, name: str, *records: tuple[str, str, str]) -> str:
    """Create a zone that may be transferred, and return the address to transfer it from."""
    zone(server, name, *records)
    api(server, "PATCH", f"/v1/zones/{name}", {"settings": {"transfer_acl": [HOST]}})
    return f"{HOST}:{server.dns_port}"


@case("zones/new.js:importForm")
def create_secondary_zone(page, node):
    route = "/v1/zones/copied.example"
    with other_server() as primary:
        address = offer_zone(primary, "copied.example")
        visit(page, "zones/new/server")
        page.get_by_label("Domain name").fill("copied.example")
        page.get_by_label("Server address").fill(address)
        page.get_by_label("Secondary zone").check()
        button(page, "Preview records").click()
        button(page, "Create copied.example").wait_for()
        api(node, "POST", f"{route}/primaries", {"primaries": [address, f"{HOST}:{node.dns_port}"]})
    return Race(
        button(page, "Create copied.example"), lambda: api(node, "GET", route)["secondary"]["primaries"]
    )


@case("zones/catalog.js:fromCatalog")
def consume_catalog(page, node):
    route = "/v1/zones/consumed.example"
    visit(page, "zones/new/catalog")
    page.get_by_label("Catalog zone name").fill("consumed.example")
    page.get_by_label("Server addresses").fill(f"{HOST}:{node.dns_port}")
    with other_server() as primary:
        address = offer_zone(primary, "consumed.example", ("version", "TXT", "2"))
        api(node, "POST", f"{route}/consumer", {"primaries": [address]})
    return Race(button(page, "Consume catalog"), lambda: api(node, "GET", route)["secondary"]["primaries"])


def change_primaries(page: Page, node: NodeProcess, name: str, part: str) -> Callable[[], object]:
    """Show the settings of a secondary zone or a consumed catalog, and then give it another primary."""
    route = f"/v1/zones/{name}"
    with other_server() as primary:
        address = offer_zone(primary, name, ("version", "TXT", "2"))
        api(node, "POST", f"{route}/{part}", {"primaries": [address]})
        visit(page, f"zones/{name}/settings")
        shows(page, f"Transferred from {address}")
        hold_poll(page, f"{name}.?consistency=stale")
        api(node, "POST", f"{route}/{part}", {"primaries": [address, own_address(node)]})
    return lambda: api(node, "GET", route).keys() & {"secondary", "consumer"}


@case()
def promote_zone(page, node):
    read = change_primaries(page, node, "promoted.example", "primaries")
    return Race(button(page, "Promote to primary"), read)


@case()
def stop_consuming(page, node):
    return Race(button(page, "Stop consuming"), change_primaries(page, node, "stopped.example", "consumer"))


@case("zones/catalog.js:confirmRemovals")
def confirm_removals_of_a_catalog(page, node):
    route = "/v1/zones/catalog.example"
    members = [(f"{label}.zones", "PTR", f"{label}.member.example.") for label in "ab"]

    def wait_for(**counts: int) -> None:
        wait_until(lambda: counts.items() <= api(node, "GET", route)["consumer"].items(), f"{counts}")

    with other_server() as primary:
        address = offer_zone(primary, "catalog.example", ("version", "TXT", "2"), *members)
        for _, _, name in members:
            offer_zone(primary, name)
        api(node, "POST", f"{route}/consumer", {"primaries": [address]})
        wait_for(members=2, pending=0)
        deletions = [{"op": "delete", "name": owner} for owner, _, _ in members]
        api(primary, "POST", f"{route}/records", {"changes": deletions})
        api(node, "POST", f"{route}/retransfer")
        wait_for(held=2)
        visit(page, "zones/catalog.example/settings")
        button(page, "Confirm removals").click()
        change = {"op": "add", "name": "a.zones", "type": "PTR", "data": ["a.member.example."]}
        api(primary, "POST", f"{route}/records", {"changes": [change]})
        api(node, "POST", f"{route}/retransfer")
        wait_for(members=1)
    return Race(
        in_dialog(page, "Delete 2 zones"), lambda: api(node, "GET", "/v1/zones/a.member.example")["serial"]
    )


# Records, secondaries and signing


def own_address(node: NodeProcess) -> str:
    """The node stands in for secondaries and parents, so that it sends nothing elsewhere."""
    return f"{HOST}:{node.dns_port}"


def set_address(node: NodeProcess, name: str, address: str) -> None:
    change = {"op": "set", "name": "www", "type": "A", "data": [address]}
    api(node, "POST", f"/v1/zones/{name}/records", {"changes": [change]})


@case("zones/records/saving.js:SaveController")
def edit_record(page, node):
    zone(node, "record.example", ("www", "A", "192.0.2.1"))
    visit(page, "zones/record.example")
    button(page, "Edit www A").click()
    page.keyboard.insert_text("192.0.2.2")
    set_address(node, "record.example", "192.0.2.3")
    return Race(page.locator(".dock .primary"), getter(node, "/v1/zones/record.example/records"))


@case("zones/records/undo.js:undoOnServer")
def undo_in_a_view(page, node):
    api(node, "PUT", "/v1/views/undone", {"networks": ["10.77.0.0/16"]})
    zone(node, "undo.example")
    variant = "undo.example..undone"
    for address in ("192.0.2.1", "192.0.2.2"):
        set_address(node, variant, address)
    visit(page, f"zones/{variant}/history")
    button(page, "Undo the change").first.click()
    shows(page, "This immediately")
    set_address(node, variant, "192.0.2.3")
    return Race(in_dialog(page, "Undo"), getter(node, f"/v1/zones/{variant}/records"))


@case("zones/secondaries.js:add")
def add_secondary(page, node):
    zone(node, "added.example")
    visit(page, "zones/added.example/settings")
    button(page, "Add secondary").click()
    page.get_by_label("IP address").fill(own_address(node))
    api(node, "PATCH", "/v1/zones/added.example", {"settings": {"notify": [own_address(node)]}})
    return Race(in_dialog(page, "Add"), getter(node, "/v1/zones/added.example"), "already a secondary")


@case("zones/secondaries.js:remove")
def remove_secondary(page, node):
    path = "/v1/zones/removed.example"
    zone(node, "removed.example")
    api(node, "PATCH", path, {"settings": {"notify": [own_address(node)], "transfer_acl": [HOST]}})
    visit(page, "zones/removed.example/settings")
    button(page, f"Remove: {HOST}").click()
    page.get_by_label("Stop allowing transfers").check()
    api(node, "PATCH", path, {"settings": {"notify": [f"{own_address(node)}#their-key"]}})
    return Race(in_dialog(page, "Remove"), getter(node, path))


def open_signed_zone(page: Page, node: NodeProcess, name: str) -> Callable[[], object]:
    zone(node, name)
    api(node, "POST", f"/v1/zones/{name}/dnssec", {"policy": {"parents": [own_address(node)]}})
    visit(page, f"zones/{name}/signing")
    return lambda: itemgetter("signed", "parent_servers")(api(node, "GET", f"/v1/zones/{name}/dnssec"))


@case("zones/signing.js:confirmAndRun")
def switch_to_nsec3(page, node):
    read = open_signed_zone(page, node, "nsec3.example")
    button(page, "Switch to NSEC3").click()
    api(node, "DELETE", "/v1/zones/nsec3.example/dnssec?force=true")
    return Race(in_dialog(page, "Use NSEC3"), read)


@case("zones/signing.js:editParents")
def set_parent_servers(page, node):
    read = open_signed_zone(page, node, "parents.example")
    button(page, "Set parent servers").click()
    page.get_by_role("textbox", name="Parent servers").fill("")
    api(node, "POST", "/v1/zones/parents.example/dnssec", {"policy": {"denial": "nsec3"}})
    return Race(in_dialog(page, "Save"), read)


# Keys


def key_reader(node: NodeProcess, key: str) -> Callable[[], object]:
    return lambda: api(node, "GET", f"/v1/kv/{key}")["value"]


@case("keys/editor.js:openEditor")
def edit_key(page, node):
    api(node, "PUT", "/v1/kv/edited", b"old")
    visit(page, "keys/?key=edited")
    button(page, "Edit").click()
    page.get_by_role("textbox", name="Value").fill("mine")
    api(node, "PUT", "/v1/kv/edited", b"theirs")
    return Race(button(page, "Save"), key_reader(node, "edited"))


@case("keys/folder.js:copyFolder")
def copy_folder(page, node):
    for key in ("source/a", "copy/a"):
        api(node, "PUT", f"/v1/kv/{key}", b"old")
    visit(page, "keys/source/")
    choose(page, "Folder", "Copy")
    page.get_by_label("Destination").fill("copy/")
    page.get_by_label("Overwrite keys").check()
    in_dialog(page, "Preview").click()
    shows(page, "will be overwritten")
    api(node, "PUT", "/v1/kv/copy/a", b"theirs")
    return Race(in_dialog(page, "Copy"), key_reader(node, "copy/a"), "Skipped 1")


@case("keys/folder.js:deleteFolder")
def delete_folder(page, node):
    api(node, "PUT", "/v1/kv/deleted/a", b"old")
    visit(page, "keys/deleted/")
    choose(page, "Folder", "Delete")
    shows(page, "This can’t be undone")
    api(node, "PUT", "/v1/kv/deleted/a", b"theirs")
    return Race(in_dialog(page, "Delete 1 key"), key_reader(node, "deleted/a"), "Kept 1 that changed")


# Packets and the cluster


@case("packets/key_lists.js:edit")
def edit_allowed_key(page, node):
    key = "y" * 52
    api(node, "PUT", f"/v1/packets/allowed/{key}", b"laptop")
    visit(page, "packets")
    button(page, f"Edit allowed key {key}").click()
    page.get_by_role("textbox", name="Reason").fill("old laptop")
    api(node, "PUT", f"/v1/packets/allowed/{key}", b"server")
    return Race(in_dialog(page, "Save"), getter(node, "/v1/packets/allowed"))


@case("packets/key_lists.js:edit")
def deny_key(page, node):
    key = "o" * 52
    visit(page, f"packets/{key}")
    button(page, "Deny this key").click()
    api(node, "PUT", f"/v1/packets/denied/{key}", b"spam")
    return Race(in_dialog(page, "Deny"), getter(node, "/v1/packets/denied"), "already denied")


@case("cluster/settings.js:set")
def set_setting(page, node):
    visit(page, "cluster/settings")
    button(page, "Set dns_server.rrl_slip").click()
    page.get_by_role("textbox", name="rrl_slip").fill("3")
    api(node, "PATCH", "/v1/config", {"set": {"rrl_slip": 4}})
    return Race(in_dialog(page, "Set for the cluster"), getter(node, "/v1/config"))


@case("cluster/settings.js:unset")
def unset_setting(page, node):
    api(node, "PATCH", "/v1/config", {"set": {"future_secs": 100}})
    visit(page, "cluster/settings")
    button(page, "Unset pkarr.future_secs").click()
    api(node, "PATCH", "/v1/config", {"set": {"future_secs": 200}})
    return Race(in_dialog(page, "Unset"), getter(node, "/v1/config"))


# Notifications


# The tests


@pytest.mark.parametrize("prepare", matrix(CASES, in_ci=[edit_token]), ids=lambda prepare: prepare.__name__)
def test_form_shows_a_conflict_and_keeps_the_other_change(browser, ui_node, prepare):
    with opened(browser, ui(ui_node, "zones"), WIDE) as page:
        race = prepare(page, ui_node)
        theirs = race.read()
        race.submit.click()
        shows(page, race.message)
        assert race.read() == theirs


def test_only_the_edited_field_is_saved_and_the_list_follows(page, ui_node):
    name = f"merged{page.viewport_size['width']}"
    token(ui_node, name, read=["cluster", "packets"], write=["zone:*"])
    visit(page, "access")
    button(page, f"Edit {name}").click()
    page.get_by_label("Expires").select_option("In 1 day")
    api(ui_node, "PATCH", f"/v1/tokens/{name}", {"read": ["cluster"]})
    expect(page.locator("tr", has_text=name)).not_to_contain_text("packets")
    in_dialog(page, "Save").click()
    shows(page, f"Saved {name}.")
    (stored,) = (each for each in api(ui_node, "GET", "/v1/tokens")["tokens"] if each["name"] == name)
    assert stored["read"] == ["cluster"]
    assert stored["expires_s"] > 0


def test_user_may_overwrite_after_seeing_the_conflict(page, ui_node):
    name = f"insisted{page.viewport_size['width']}.example"
    zone(ui_node, name)
    visit(page, f"zones/{name}/settings")
    page.get_by_label("Allow queries from").fill("10.1.0.0/16")
    theirs = {"query_acl": ["10.2.0.0/16"], "default_ttl_s": 77}
    api(ui_node, "PATCH", f"/v1/zones/{name}", {"settings": theirs})
    expect(page.get_by_label("Default TTL")).to_have_value("77")
    button(page, "Save 1 change").click()
    expect(page.get_by_label("Their change")).to_contain_text("Allow queries from: 10.2.0.0/16")
    look(page, "conflict")
    in_dialog(page, "Overwrite").click()
    shows(page, "Saved 1 change.")
    look(page, "conflict-saved")
    settings = api(ui_node, "GET", f"/v1/zones/{name}")["settings"]
    assert (settings["query_acl"], settings["default_ttl_s"]) == (["10.1.0.0/16"], 77)


@pytest.mark.parametrize("page_width", [WIDE])
def test_change_between_the_read_and_the_write_is_a_conflict(page, ui_node):
    forward(ui_node, "late.corp", "127.0.0.10")
    visit(page, "zones/forwarding")
    button(page, "Edit late.corp").click()
    page.get_by_label("Servers").fill("127.0.0.11")

    def overtake(route):
        forward(ui_node, "late.corp", "127.0.0.12")
        route.continue_()

    page.route(re.compile("if_unchanged"), overtake)
    in_dialog(page, "Save").click()
    expect(page.get_by_label("Their change")).to_contain_text("127.0.0.12")


@pytest.mark.nightly
@pytest.mark.parametrize("page_width", [WIDE])
def test_paste_ignores_a_change_to_another_name(page, ui_node):
    preview_paste(page, ui_node, "busy.example")
    set_www(ui_node, "busy.example", name="other", data=["192.0.2.3"])
    in_dialog(page, "Add records").click()
    shows(page, "Added 1 record and removed 1.")


@pytest.mark.parametrize("page_width", [WIDE])
def test_paste_without_a_fingerprint_shows_a_conflict(page, ui_node):
    preview_paste(page, ui_node, "bare.example", "zone-only")
    set_www(ui_node, "bare.example", data=["192.0.2.3"])
    in_dialog(page, "Add records").click()
    shows(page, "the zone has changed since the preview")
    in_dialog(page, "Add records").click()
    shows(page, "Added 1 record and removed 1.")


@pytest.mark.nightly
@pytest.mark.parametrize("page_width", [WIDE])
def test_save_continues_after_leaving_the_page(page, ui_node):
    zone(ui_node, "left.example", ("www", "A", "192.0.2.1"))
    visit(page, "zones/left.example")
    held = []
    page.route(re.compile("/v1/dry-run/"), lambda route: held.append(route))
    button(page, "Edit www A 192.0.2.1").click()
    page.keyboard.press("Control+a")
    page.keyboard.type("192.0.2.2")
    button(page, "Save 1 change").click()
    visit(page, "services")
    shows(page, "DNS returns all instances")
    page.unroute_all()
    shows(page, "Saved 1 change.")
    (stored,) = api(ui_node, "GET", "/v1/zones/left.example/records?name=www")["records"]
    assert stored["data"] == ["192.0.2.2"]


@pytest.mark.parametrize("page_width", [WIDE])
def test_double_click_acts_once(page, ui_node):
    for instance in ("a", "b"):
        api(ui_node, "PUT", f"/v1/kv/aspen/services/twice/{instance}", {"addresses": ["192.0.2.7"]})
    visit(page, "services?q=twice")
    button(page, "Drain twice a").click()
    undrain = button(page, "Undrain twice a")
    undrain.hover()
    page.mouse.down(click_count=2)
    page.mouse.up(click_count=2)
    assert undrain.get_attribute("aria-busy") is None
    button(page, "Drain twice b").click()
    shows(page, "Drain the last healthy instance")


@pytest.mark.nightly
@pytest.mark.parametrize("page_width", [WIDE])
def test_second_click_on_a_link_misses_the_next_page(page):
    page.get_by_role("link", name="Services").click()
    button(page, "Register a service").hover()
    page.mouse.down(click_count=2)
    page.mouse.up(click_count=2)
    assert page.get_by_role("dialog").count() == 0


@pytest.mark.parametrize("page_width", [WIDE])
def test_undo_restores_the_version_that_was_deleted_anyway(page, ui_node):
    api(ui_node, "PUT", "/v1/views/restored", {"networks": ["10.5.0.0/16"]})
    visit(page, "zones/views")
    button(page, "Delete restored").click()
    api(ui_node, "PATCH", "/v1/views/restored", {"networks": ["10.6.0.0/16"]})
    in_dialog(page, "Delete view").click()
    shows(page, "Conflict: someone else has changed restored")
    in_dialog(page, "Delete anyway").click()
    page.locator("#toast").get_by_role("button", name="Undo").click()
    shows(page, "Restored the view")
    assert api(ui_node, "GET", "/v1/views/restored")["networks"] == ["10.6.0.0/16"]


@pytest.mark.nightly
@pytest.mark.parametrize("page_width", [WIDE])
def test_dismissed_dialog_reports_the_end_of_its_work(page, ui_node):
    def leave(route):
        visit(page, "services")
        shows(page, "already in progress")
        route.continue_()

    open_signed_zone(page, ui_node, "dismissed.example")
    button(page, "Switch to NSEC3").click()
    page.route(re.compile("if_unchanged"), leave)
    in_dialog(page, "Use NSEC3").click()
    shows(page, "“Use NSEC3” has finished")


@pytest.mark.nightly
@pytest.mark.parametrize("page_width", [WIDE])
def test_refresh_keeps_the_focus_on_a_link(page, ui_node):
    focused, added = (letter * 51 + "y" for letter in "bn")
    api(ui_node, "PUT", f"/v1/packets/denied/{focused}", b"first")
    visit(page, "packets")
    page.get_by_role("link", name=focused).focus()
    api(ui_node, "PUT", f"/v1/packets/denied/{added}", b"added later")
    shows(page, "added later")
    expect(page.get_by_role("link", name=focused)).to_be_focused()


@pytest.mark.parametrize("page_width", [WIDE])
def test_user_may_replace_a_secret_after_seeing_the_conflict(page, ui_node):
    token(ui_node, "insisted", read=["cluster"])
    visit(page, "access")
    button(page, "Edit insisted").click()
    page.get_by_label("New secret").fill(mine := token_hex())
    api(ui_node, "PATCH", "/v1/tokens/insisted", {"secret": token_hex()})
    in_dialog(page, "Save").click()
    shows(page, "Save again to replace it")
    in_dialog(page, "Save").click()
    shows(page, "Saved insisted.")
    assert api(ui_node, "POST", "/v1/tokens/insisted/verify", {"secret": mine})["matches"]


@pytest.mark.nightly
@pytest.mark.parametrize("page_width", [WIDE])
def test_registrar_page_follows_the_name_servers(page, ui_node):
    zone(ui_node, "delegated.example")
    visit(page, "zones/delegated.example/registrar")
    shows(page, "ns1.delegated.example")
    set_www(ui_node, "delegated.example", op="add", name="@", type="NS", data=["ns.other.example."])
    shows(page, "ns.other.example")
    look(page, "registrar-follows")


def find_forms() -> set[str]:
    counts: Counter[str] = Counter()
    for path in UI.rglob("*.js"):
        function = ""
        for line in path.read_text().splitlines():
            if match := FUNCTION.search(line):
                function = match[1] or match[2]
            counts[f"{path.relative_to(UI)}:{function}"] += len(FORM.findall(line))
    return {f"{name}#{index + 1}" if index else name for name in counts for index in range(counts[name])}


def test_every_form_has_a_case():
    assert find_forms() == set().union(*CASES.values(), *WITHOUT_CASE.values())
