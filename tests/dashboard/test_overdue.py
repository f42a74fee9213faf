"""The dashboard shows failing ALIAS records and overdue work without being asked."""

from types import SimpleNamespace

import pytest
from playwright.sync_api import expect

from tests.support.cli.listeners import listening
from tests.support.e2e.browser import look, shows, visit
from tests.support.overdue import REASON, break_commands, report_quickly
from tests.support.real_node import node_in_thread, set_limit, url_of

pytestmark = pytest.mark.slow

FIRST = "127.0.43.1"
SECOND = "127.0.43.2"


@pytest.fixture
def ui_node(tmp_path, monkeypatch):
    report_quickly(monkeypatch)
    with node_in_thread(tmp_path, check_local=True) as thread:
        yield SimpleNamespace(addr=url_of(thread.node), node=thread.node, loop=thread.loop)


def test_pages_show_what_is_overdue_until_it_recovers(page, ui_node, monkeypatch):
    def send(method: str, path: str, **body) -> dict:
        return page.request.fetch(
            ui_node.addr + path, method=method, data=body, fail_on_status_code=True
        ).json()

    def check(*addresses: str) -> str:
        return send("PUT", "/v1/checks/web", check=f"tcp:{servers.port}", addresses=addresses)["names"][0]

    def expect_warning(text: str) -> None:
        expect(warnings.filter(has_text=text)).to_contain_text(REASON, timeout=30_000)

    warnings = page.locator(".overdue .callout")
    with listening(FIRST, SECOND) as servers:
        alias = {"op": "set", "name": "www", "type": "ALIAS", "data": [check(FIRST)]}
        text = {"op": "set", "name": "@", "type": "TXT", "data": ["hello"]}
        for zone in ("broken.example", "fine.example"):
            send("POST", "/v1/zones", name=zone, nameservers=["ns.example.net."])
            for change in (text, alias):
                send("POST", f"/v1/zones/{zone}/records", changes=[change])

        with break_commands(ui_node.node):
            check(SECOND)
            set_limit(monkeypatch, "HISTORY_ZONE_ENTRIES", 1)
            ui_node.loop.call_soon_threadsafe(ui_node.node.leader_task_runner.wake)
            page.reload()
            expect_warning("www.broken.example. can't follow")
            expect_warning("“history expiry” is overdue")
            look(page, "overdue-overview")

            visit(page, "")
            attention = page.get_by_role("list", name="Needs attention")
            expect(attention).to_contain_text("The zone broken.example has an ALIAS")
            expect(attention).to_contain_text("Background work is overdue")

            visit(page, "services/web")
            shows(page, "Recent changes")
            expect_warning("www.broken.example may have outdated addresses")
            expect(warnings.filter(has_text="fine.example")).to_have_count(0)
            look(page, "overdue-service")

            visit(page, "zones/broken.example")
            shows(page, "hello")
            expect_warning("www.broken.example may have outdated addresses")
            expect_warning("“history expiry” is overdue")
            expect_warning("Background work is overdue.")
            look(page, "overdue-zone")

            other_zone = f"{ui_node.addr}/v1/zones/fine.example/check?overdue=true"
            assert "broken" not in page.request.get(other_zone, fail_on_status_code=True).text()
            assert page.request.get(f"{other_zone}&name=www").status == 400
        expect(warnings).to_have_count(0, timeout=30_000)
