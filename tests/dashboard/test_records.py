"""Browser tests of the Records and History tabs. Saved edits are verified with DNS queries."""

import itertools

import pytest
from playwright.sync_api import Locator, Page, expect

from tests.support.e2e.browser import (
    WIDE,
    api,
    button,
    cells,
    choose,
    enter,
    link,
    look,
    opened,
    rows,
    shows,
    token,
    ui,
    visit,
)
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

SCRIPT = "<script>document.title = 'run'</script>"
SHOP = f"""$TTL 3600
@ SOA ns1 hostmaster 1 7200 900 1209600 300
@ 86400 NS ns1
@ MX 10 mail
@ TXT "v=spf1 mx -all"
api 300 A 192.0.2.17
api 300 A 192.0.2.18
blog CNAME pages.hosting.example.
evil TXT "{SCRIPT}"
key TXT "{"k" * 255}" "{"e" * 200}"
mail A 192.0.2.25
ns1 A 192.0.2.53
raw TYPE65280 \\# 3 00ff0a
xn--bcher-kva A 192.0.2.80
"""
NUMBERS = itertools.count()


class Shop:
    """A separate zone for each test."""

    def __init__(self, node, more: str = "") -> None:
        self.node, self.name = node, f"shop{next(NUMBERS)}.example"
        self.path, self.place = f"/v1/zones/{self.name}", f"zones/{self.name}"
        api(node, "POST", f"{self.path}/import", (SHOP + more).encode())

    def change(self, op: str, name: str, kind: str, *data: str) -> None:
        change = {"op": op, "name": name, "type": kind, "data": data}
        api(self.node, "POST", f"{self.path}/records", {"changes": [change]})

    def answers(self, name: str, kind: str = "A") -> list[str]:
        reply = self.node.dig(f"{name}.{self.name}.".removeprefix("@."), kind, tcp=True)
        return sorted(each.to_text() for rrset in reply.answer for each in rrset)


@pytest.fixture
def shop(ui_node):
    return Shop(ui_node)


@pytest.fixture
def wide(browser, ui_node):
    with opened(browser, ui(ui_node), WIDE) as page:
        yield page


def field(page: Page, label: str) -> Locator:
    return page.locator(".editor").get_by_role("textbox", name=label, exact=True)


def edit(page: Page, record: str, value: str) -> None:
    button(page, f"Edit {record}").click()
    page.keyboard.insert_text(value)


def unsaved(page: Page, *lines: str) -> None:
    expect(page.get_by_role("list", name="Diff").get_by_role("listitem")).to_have_text(list(lines))


def catch_up(page: Page) -> None:
    """Make the page poll the node immediately."""
    page.evaluate("document.dispatchEvent(new Event('visibilitychange'))")


def save(page: Page, changes: str) -> None:
    button(page, f"Save {changes}").click()
    expect(page.get_by_role("region", name="Unsaved changes")).to_be_hidden()
    shows(page, f"Saved {changes}.")


def test_edits_are_reviewed_and_saved_atomically(page, ui_node):
    """The wide screenshot `edit` is in the manual. Two ordinary records push the odd ones out of it."""
    shop = Shop(ui_node, "cart A 192.0.2.30\ncart AAAA 2001:db8::30\n")
    visit(page, shop.place)
    assert {SCRIPT, "k" * 255 + "e" * 200, "\\# 3 00ff0a"} <= {row[2] for row in cells(page, "Records of")}
    button(page, "Add record").click()
    page.get_by_role("combobox", name="Type", exact=True).select_option("MX")
    field(page, "Priority").fill("20")
    field(page, "Mail server").fill("backup")
    edit(page, "api A 192.0.2.17", "192.0.2")
    shows(page, "Not a valid IPv4 address")
    page.keyboard.type(".47")
    unsaved(page, f"+ @ MX 20 backup.{shop.name}.", "− api A 192.0.2.17", "+ api A 192.0.2.47")
    shows(page, f"backup.{shop.name} has no address record, so it can’t receive mail.")
    look(page, "edit")
    page.reload()
    button(page, "Add address record").click()
    page.keyboard.insert_text("192.0.2.26")
    button(page, "Edit bücher A").click()
    button(page, "Delete").last.click()
    assert shop.answers("backup") == []
    save(page, "4 changes")
    expect(button(page, "Edit raw")).to_be_focused()
    assert shop.answers("api") + shop.answers("backup") == ["192.0.2.18", "192.0.2.47", "192.0.2.26"]
    assert (len(shop.answers("@", "MX")), shop.answers("xn--bcher-kva")) == (2, [])
    assert api(shop.node, "GET", shop.path)["serial"] == 2


@pytest.mark.nightly
def test_edit_survives_full_local_storage(wide, shop):
    shop.change("add", f"www.{shop.name}.{shop.name}.", "A", "192.0.2.1")
    visit(wide, shop.place)
    wide.evaluate("() => { Storage.prototype.setItem = () => { throw new Error('full') } }")
    edit(wide, f"www.{shop.name} A", "192.0.2.2")
    link(wide, "History").click()
    shows(wide, "Newest first")
    shows(wide, "The browser can’t store these changes")
    save(wide, "1 change")
    assert shop.answers(f"www.{shop.name}") == ["192.0.2.2"]


@pytest.mark.nightly
@pytest.mark.parametrize(("slow", "said"), [("./export*", "was not deleted"), (".", "Deleted shop")])
def test_dismissed_dialog_reports_its_result(wide, shop, slow, said):
    visit(wide, shop.place)
    choose(wide, "Actions", "Delete…")

    def dismiss(route) -> None:
        button(wide, "Cancel").click()
        shows(wide, "is already in progress")
        route.continue_()

    wide.route(f"**{shop.path}{slow}", dismiss)
    enter(wide.get_by_label("to confirm"), shop.name)
    shows(wide, said)
    if "not" not in said:
        visit(wide, shop.place)
        button(wide, "Restore zone").click()
        shows(wide, "Restored shop")
    assert shop.answers("mail") == ["192.0.2.25"]


def test_only_the_same_record_is_a_conflict(page, shop):
    visit(page, shop.place)
    edit(page, "mail A", "192.0.2.26")
    edit(page, "api A 192.0.2.17", "192.0.2.47")
    shop.change("add", "news", "A", "192.0.2.7")
    catch_up(page)
    expect(button(page, "Edit news A")).to_be_attached()
    expect(field(page, "IPv4 address")).to_be_focused()
    shop.change("set", "api", "A", "192.0.2.99")
    button(page, "Save 2 changes").click()
    shows(page, "Conflict: admin changed the same record")
    look(page, "conflict")
    assert shop.answers("mail") == ["192.0.2.25"]
    page.get_by_label("saved by admin today").check()
    expect(button(page, "Save 1 change")).to_be_visible()
    page.get_by_label("your version").check()
    page.keyboard.press("Control+s")
    shows(page, "Saved 3 changes.")
    assert shop.answers("api") + shop.answers("mail") == ["192.0.2.18", "192.0.2.47", "192.0.2.26"]


def test_merged_save_is_applied_once_despite_lost_response(wide, shop):
    visit(wide, shop.place)
    edit(wide, "api A 192.0.2.17", "192.0.2.47")
    shop.change("add", "api", "A", "192.0.2.19")
    catch_up(wide)
    wide.get_by_label("merge both").check()
    wide.route(f"**{shop.path}./records", lambda at: (at.fetch(), at.abort("connectionrefused")), times=1)
    save(wide, "1 change")
    assert shop.answers("api") == ["192.0.2.18", "192.0.2.19", "192.0.2.47"]
    assert api(shop.node, "GET", shop.path)["serial"] == 3


@pytest.mark.nightly
def test_undo_skips_records_changed_since(page, shop):
    gone = [{"op": "delete", "name": name} for name in ("api", "blog", "evil", "xn--bcher-kva")]
    api(shop.node, "POST", f"{shop.path}/records", {"changes": gone})
    shop.change("add", "blog", "A", "192.0.2.60")
    visit(page, shop.place)
    link(page, "History").click()
    removal = page.get_by_role("listitem").filter(has_text="5 records removed")
    removal.get_by_role("button", name="Show 2 more").click()
    removal.get_by_role("button", name="Undo").click()
    shows(page, "Skipped blog CNAME: admin changed it again today")
    look(page, "history")
    button(page, "Restore anyway").click()
    save(page, "6 changes")
    shows(page, "1 record changed, 4 added")
    assert (shop.answers("blog", "CNAME"), len(shop.answers("api"))) == (["pages.hosting.example."], 2)


@pytest.mark.nightly
@pytest.mark.parametrize("label", ["IPv4 address", "Comment"])
def test_toast_undoes_its_own_save_despite_a_later_comment(wide, shop, label):
    visit(wide, shop.place)
    button(wide, "Edit mail A").click()
    field(wide, label).fill("192.0.2.26")
    save(wide, "1 change")
    comment = {"op": "comment", "name": "api", "type": "A", "comments": [{"content": "theirs"}]}
    api(shop.node, "POST", f"{shop.path}/records", {"changes": [comment]})
    button(wide, "Undo").click()
    if label == "Comment":
        unsaved(wide, "− mail A ; 192.0.2.26")
    else:
        unsaved(wide, "− mail A 192.0.2.26", "+ mail A 192.0.2.25")


@pytest.mark.nightly
def test_record_takes_only_the_ttl_of_the_rrset_that_it_joins(wide, ui_node):
    shop = Shop(ui_node, "@ 60 A 192.0.2.1\n")
    default_ttl = str(api(ui_node, "GET", shop.path)["settings"]["default_ttl_s"])
    ttl = wide.locator(".editor").get_by_role("combobox", name="TTL")
    visit(wide, shop.place)
    button(wide, "Add record").click()
    expect(ttl).to_have_value(default_ttl)
    field(wide, "IPv4 address").fill("192.0.2.2")
    expect(ttl).to_have_value("60")
    field(wide, "Name").fill("new")
    expect(ttl).to_have_value(default_ttl)
    button(wide, "Edit mail A").click()
    for name, seconds in (("api", "300"), ("api2", "3600")):
        field(wide, "Name").fill(name)
        expect(ttl).to_have_value(seconds)


@pytest.mark.nightly
def test_address_of_a_name_with_an_alias_is_refused(wide, shop):
    shop.change("set", "www", "ALIAS", f"mail.{shop.name}.")
    wait_until(lambda: shop.answers("www"), "the ALIAS has its address")
    visit(wide, shop.place)
    button(wide, "Add record").click()
    field(wide, "Name").fill("www")
    field(wide, "IPv4 address").fill("192.0.2.9")
    expect(wide.locator(".editor").get_by_role("alert")).to_contain_text("gets its addresses from its ALIAS")
    button(wide, "Save 1 change").click()
    shows(wide, "Nothing was saved")
    assert shop.answers("www") == ["192.0.2.25"]


@pytest.mark.nightly
def test_save_and_its_undo_survive_leaving_the_page(wide, shop):
    def leave(route) -> None:
        visit(wide, "keys")
        shows(wide, "Shared configuration")
        route.continue_()

    visit(wide, shop.place)
    edit(wide, "mail A", "192.0.2.26")
    wide.route(f"**/v1/dry-run/zones/{shop.name}./records*", leave, times=1)
    wide.keyboard.press("Control+s")
    shows(wide, "Saved 1 change")
    assert shop.answers("mail") == ["192.0.2.26"]
    button(wide, "Undo").click()
    wide.get_by_role("dialog").get_by_role("button", name="Undo").click()
    shows(wide, "Undid the change")
    assert shop.answers("mail") == ["192.0.2.25"]


@pytest.mark.nightly
def test_editing_with_the_keyboard_only(wide, shop):
    visit(wide, f"{shop.place}?q=api.{shop.name}")
    expect(rows(wide, "Records of")).to_have_count(2)
    wide.get_by_label("Filter by name").focus()
    keys = wide.keyboard
    for key in ("Enter", "Enter", "x", "Escape", "Delete", "Escape", "ArrowDown", "Delete", "n"):
        keys.press(key)
    keys.insert_text("grüße")
    for key in ("Tab", "T", "Tab"):
        keys.press(key)
    keys.insert_text('Say "grüß" \\ dich')
    keys.press("Enter")
    unsaved(wide, "− api A 192.0.2.18", '+ grüße TXT Say "grüß" \\ dich')
    keys.press("Control+s")
    expect(wide.get_by_role("status")).to_contain_text("Saved 2 changes. Press Control Z")
    expect(button(wide, "Edit grüße TXT")).to_be_focused()
    expect(wide.locator("table [tabindex='0']")).to_have_count(1)
    assert shop.answers("xn--gre-6ka8l", "TXT") == [r'"Say \"gr\195\188\195\159\" \\ dich"']
    keys.press("Control+z")
    save(wide, "2 changes")
    assert (len(shop.answers("api")), shop.answers("xn--gre-6ka8l", "TXT")) == (2, [])


@pytest.mark.nightly
def test_bulk_edit_in_a_large_zone(wide, ui_node):
    shop = Shop(ui_node, "".join(f"host-{at} A 10.0.{at // 250}.{at % 250}\n" for at in range(5_000)))
    visit(wide, shop.place)
    expect(wide.get_by_role("table")).to_have_attribute("aria-rowcount", "5014")
    assert rows(wide, "Records of").count() < 400
    wide.locator("tbody").evaluate("body => body.scrollIntoView({block: 'center'})")
    expect(button(wide, "Edit host-2500 A")).to_be_in_viewport()
    wide.locator("table [tabindex='0']").press("End")
    expect(button(wide, "Edit bücher A")).to_be_in_viewport()
    wide.get_by_label("Filter by name").fill("10.0.7.")
    choose(wide, "Edit all 250", "Delete")
    save(wide, "250 changes")
    assert api(ui_node, "GET", shop.path)["records"] == 5_013 - 250


def test_buttons_follow_token_permissions(page, shop):
    name, right = shop.name.replace(".", "-"), [f"zone:{shop.name}"]
    visit(page, shop.place, token(shop.node, f"reads-{name}", read=right))
    shows(page, "Read-only access. Editing requires write permission for this zone.")
    shows(page, "192.0.2.25")
    expect(page.get_by_role("button", name="Edit").or_(button(page, "Add record"))).to_have_count(0)
    visit(page, shop.place, token(shop.node, name, write=right, only=[f"api.{shop.name} A"]))
    expect(button(page, "Edit")).to_have_count(2)
    edit(page, "api A 192.0.2.17", "192.0.2.47")
    save(page, "1 change")
    edit(page, "api A 192.0.2.18", "192.0.2.48")
    api(shop.node, "DELETE", f"/v1/tokens/{name}")
    catch_up(page)
    expect(button(page, "Copy your changes")).to_be_visible()
    expect(button(page, "Save")).to_have_count(0)
    look(page, "right-ended")
    assert shop.answers("api") == ["192.0.2.18", "192.0.2.47"]


ANNOTATED = """old A 192.0.2.8 ; in rack 7
;aspen-disabled spare A 192.0.2.9
;aspen-comment planned A ; reserved for the new shop
"""


@pytest.mark.nightly
def test_record_is_disabled_with_a_comment(page, ui_node):
    shop = Shop(ui_node, ANNOTATED)
    visit(page, shop.place)
    button(page, "Edit api A 192.0.2.17").click()
    field(page, "Comment").fill("until Monday")
    page.get_by_role("checkbox", name="Disabled").check()
    unsaved(page, "− api A 192.0.2.17", "+ api A 192.0.2.17 (disabled)", "+ api A ; until Monday")
    look(page, "annotate")
    save(page, "1 change")
    assert shop.answers("api") == ["192.0.2.18"]
    page.get_by_role("searchbox", name="Filter by").fill("rack")
    expect(rows(page, "Records of")).to_have_count(1)
    page.get_by_role("searchbox", name="Filter by").fill("")
    look(page, "annotated")
    link(page, "History").click()
    button(page, "Undo the change").first.click()
    unsaved(page, "− api A 192.0.2.17 (disabled)", "+ api A 192.0.2.17", "− api A ; until Monday")
    look(page, "annotated-history")
    assert len(shop.answers("api")) == 1
    save(page, "2 changes")  # The comment is shown with the other record now.
    assert len(shop.answers("api")) == 2


@pytest.mark.nightly
@pytest.mark.parametrize(
    "edit",
    [
        {"op": "comment", "comments": [{"content": "new"}]},
        {"op": "set", "ttl": 60, "data": ["192.0.2.3"], "comments": []},
        {"op": "set", "name": "fresh", "data": ["192.0.2.3"], "comments": [{"content": "new"}]},
        {"op": "disable"},
        {"op": "enable"},
        {"op": "delete"},
    ],
    ids=lambda edit: edit["op"],
)
def test_staged_undo_restores_comments_and_disabled_records(wide, shop, edit):
    def change(**fields):
        api(shop.node, "POST", f"{shop.path}/records", {"changes": [{"name": "db", "type": "A"} | fields]})

    def addresses():
        return api(shop.node, "GET", f"{shop.path}/records?type=A&inactive=true")["records"]

    change(op="set", ttl=77, data=["192.0.2.1"], disabled=["192.0.2.2"], comments=[{"content": "old"}])
    before = addresses()
    change(**edit)
    visit(wide, f"{shop.place}/history")
    button(wide, "Undo the change").first.click()
    shows(wide, "To undo the change made")
    assert addresses() != before
    button(wide, "Save").click()
    shows(wide, "Saved")
    assert addresses() == before


@pytest.mark.nightly
def test_comment_of_another_user_appears(wide, shop):
    visit(wide, shop.place)
    button(wide, "Edit mail A").wait_for()
    change = {"op": "comment", "name": "mail", "type": "A", "comments": [{"content": "by the window"}]}
    api(shop.node, "POST", f"{shop.path}/records", {"changes": [change]})
    shows(wide, "; by the window")
    visit(wide, "search?q=by the window")
    assert cells(wide, "Comments")[0][2] == "by the window"


def test_comment_is_shown_as_text(page, ui_node):
    shop = Shop(ui_node, f"old A 192.0.2.8 ; {SCRIPT}\x1b\u202e{'x' * 300}\n")
    visit(page, shop.place)
    shows(page, rf"; {SCRIPT}\x1b\xe2\x80\xae")
    button(page, "Edit old A").click()
    checkbox = page.get_by_role("checkbox", name="Disabled").bounding_box()
    assert checkbox["x"] < page.viewport_size["width"]


@pytest.mark.nightly
def test_inactive_rrsets_can_be_edited(wide, ui_node):
    shop = Shop(ui_node, ANNOTATED)
    visit(wide, shop.place)
    edit(wide, "planned A", "192.0.2.10")
    button(wide, "Edit spare A").click()
    wide.get_by_role("checkbox", name="Disabled").uncheck()
    button(wide, "Edit old A").click()
    button(wide, "Delete").last.click()
    shows(wide, "− old A ; in rack 7")
    save(wide, "3 changes")
    assert shop.answers("planned") + shop.answers("spare") == ["192.0.2.10", "192.0.2.9"]
    listed = api(ui_node, "GET", f"{shop.path}/records?inactive=true")["records"]
    assert [each["name"] for each in listed if "comments" in each] == [f"planned.{shop.name}."]
