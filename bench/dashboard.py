"""Measures the delay of typing in the dashboard, in a zone of 50,000 records. It needs Chromium.

    python -m bench dashboard

Each sample is the time from a key press until the browser has drawn the next frame. It includes the wait for
that frame, which is up to 17 ms even on an empty page.
"""

from __future__ import annotations

import argparse
import tempfile
from pathlib import Path
from statistics import median

from playwright.sync_api import Page

from bench.nodes import running
from tests.support.e2e.browser import api, button, chromium, opened, ui

ZONE = "large.example"
HEAD = "$TTL 300\n@ SOA ns1.example. hostmaster 1 7200 900 1209600 300\n@ NS ns1.example.\n"
FILTERS = ("host-4711", "10.0.128.0/17", "AAAA")
KEY_INTERVAL_MS = 100
# A task that is posted from an animation frame runs once the browser has laid out and painted that frame.
RECORD_DELAYS = """() => {
    window.delays = [];
    addEventListener("keydown", ({ timeStamp }) => {
        const channel = new MessageChannel();
        channel.port1.onmessage = () => delays.push(performance.now() - timeStamp);
        requestAnimationFrame(() => channel.port2.postMessage(null));
    }, true);
}"""


def zone_file(records: int) -> bytes:
    lines = (
        f"host-{number} A 10.{number >> 16}.{number >> 8 & 255}.{number & 255}\n" for number in range(records)
    )
    return (HEAD + "".join(lines)).encode()


def type_and_erase(page: Page, text: str) -> list[float]:
    """Type a text, erase it again, and return the delay of each key."""
    keys = [*text, *["Backspace"] * len(text)]
    for count, key in enumerate(keys, 1):
        page.keyboard.press(key)
        page.wait_for_function("count => delays.length >= count", arg=count)
        page.wait_for_timeout(KEY_INTERVAL_MS)
    delays: list[float] = page.evaluate("delays.splice(0)")
    return delays


def report(name: str, delays: list[float]) -> None:
    print(f"bench: dashboard_{name}_key_median_ms aspen={median(delays):.1f}")
    print(f"bench: dashboard_{name}_key_max_ms aspen={max(delays):.1f}")


def bench(folder: Path, records: int) -> None:
    with running(folder, 1, own_sessions=False) as cluster, chromium() as browser:
        node = cluster.leader()
        api(node, "POST", f"/v1/zones/{ZONE}/import", zone_file(records - 2))  # The head has two records.
        with opened(browser, ui(node, f"zones/{ZONE}")) as page:
            page.locator(f"table[aria-rowcount='{records + 1}']").wait_for()
            page.evaluate(RECORD_DELAYS)
            page.get_by_role("searchbox", name="Filter by").focus()
            report("filter", [delay for text in FILTERS for delay in type_and_erase(page, text)])
            button(page, "Edit host-7 A").click()
            delays = type_and_erase(page, "192.0.2.123")
            page.locator(".editor").get_by_role("textbox", name="Name").focus()
            report("editor", delays + type_and_erase(page, "renamed"))


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.dashboard", description=__doc__)
    parser.add_argument("--records", type=int, default=50_000)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="aspen-bench-") as folder:
        bench(Path(folder), options.records)
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
