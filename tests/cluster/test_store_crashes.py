"""A real node on a broken store: an error or a crash leads to a scan, and the next start survives."""

import os
import signal
from contextlib import suppress

import pytest

from tests.support.e2e.browser import chromium, opened
from tests.support.e2e.cluster import running
from tests.support.state.disk_damage import damage_at, zero_block
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow


def wait_until_quarantined(node):
    def says_so():
        with suppress(OSError):  # It isn't listening yet.
            return b"accept-damage" in node.request("GET", "/readyz").body

    wait_until(says_so, "the node has started, and names the remedy")


def test_failed_query_leads_to_a_scan_and_only_a_crash_is_reported_as_one(tmp_path):
    with running(tmp_path, 1, settings={"ASPEN_HASH_CHECK_INTERVAL_SECS": "0"}) as cluster:
        (node,) = cluster
        lines = ["$TTL 300", "@ SOA ns admin 1 3600 600 604800 300", "@ NS ns", "ns A 192.0.2.53"]
        lines += [f'h{number} TXT "text of host {number}"' for number in range(400)]
        (tmp_path / "zone").write_text("\n".join(lines) + "\n")
        node.cli_json("zone", "import", "example.com", str(tmp_path / "zone"))
        node.kill_all_processes()
        cluster.restore()
        assert "previous_run_crashed" not in node.log()
        assert "store_damaged" not in node.log()

        def is_synced():
            folder = node.data_dir / "state-1"
            return (folder / "data.mdb").read_bytes()[:8_192] in (folder / "root").read_bytes()

        wait_until(is_synced, "a restart would not replay the import")
        damage_at(node.data_dir, b"text of host 250", zero_block)
        assert node.dig("h0.example.com").answer  # The worker caches this reply.
        assert not node.dig("h250.example.com").answer
        wait_until(lambda: "store_damaged" in node.log(), "the worker's error leads to a scan")
        assert node.request("GET", "/v1/cluster/backup").status == 503
        assert not node.dig("h0.example.com").answer

        os.kill(node.pid, signal.SIGABRT)
        node.process.wait()
        node.start()
        wait_until_quarantined(node)
        assert "previous_run_crashed" in node.log()
        assert node.request("GET", "/health").json["status"] == "unhealthy"
        assert not node.dig("h0.example.com").answer
        node.cli_json("cluster", "accept-damage")
        node.wait_ready()
        assert node.dig("h0.example.com").answer


@pytest.mark.nightly
def test_the_dashboard_accepts_damaged_data(tmp_path):
    with running(tmp_path, 1) as cluster:
        (node,) = cluster
        assert node.request("PUT", "/v1/kv/k", b"the damaged value").status == 200
        node.stop()
        damage_at(node.data_dir, b"the damaged value")
        node.start()
        wait_until_quarantined(node)
        assert node.request("GET", "/v1/cluster/backup").status == 503
        with chromium() as browser, opened(browser, f"{node.addr}/ui/") as page:
            page.get_by_role("button", name="Accept data…").click()
            page.get_by_role("dialog").get_by_role("button", name="Accept data").click()
            page.get_by_role("dialog").wait_for(state="detached")
        node.wait_ready()
        assert node.request("GET", "/v1/cluster/backup").status == 200
