"""The Metrics tab says why an address fails, and names the checks as the command line does."""

import pytest
from playwright.sync_api import expect

from aspen.config import IrohConfig
from tests.support.e2e.browser import look, opened, rows
from tests.support.real_node import COOKIE, node_in_thread, url_of

pytestmark = pytest.mark.slow


def test_failing_addresses_show_their_outcomes(browser, tmp_path):
    with node_in_thread(tmp_path / "stranger", cookie=COOKIE[::-1]) as stranger:
        host, port = stranger.node.quic_address
        iroh = IrohConfig(enable_mdns=False, bootstrap_nodes=[f"{host}:{port}", f"[::1]:{port}"])
        with (
            node_in_thread(tmp_path / "node", iroh=iroh) as running,
            opened(browser, f"{url_of(running.node)}/ui/#/cluster/load") as page,
        ):
            expect(rows(page, "Peers")).to_contain_text(
                [f"{host}:{port}: has another cluster secret", "IPv6, but this node listens only on IPv4"]
            )


@pytest.mark.nightly
def test_checks_and_rejections_have_the_names_of_the_api(browser, tmp_path):
    with node_in_thread(tmp_path / "node") as running:
        host, port = running.node.quic_address
        iroh = IrohConfig(enable_mdns=False, bootstrap_nodes=[f"{host}:{port}"])
        with (
            node_in_thread(tmp_path / "stranger", cookie=COOKIE[::-1], iroh=iroh),
            opened(browser, f"{url_of(running.node)}/ui/#/cluster/load") as page,
        ):
            facts = page.locator("dl", has_text="Health checks")
            for term in ("store_size", "dnssec_chain_of_trust", "secondary_zones", "wrong_cookie"):
                expect(facts).to_contain_text(term)
            facts.scroll_into_view_if_needed()
            look(page, "node-checks")
