"""Measures the delay of typing in the dashboard, in a zone of 50,000 records. It needs Chromium.

    python -m bench dashboard

The delay is the time from a key press until the browser has drawn the next frame. It includes the wait for
that frame, which is up to 17 ms even on an empty page. The CPU time is that of the page's main thread until
the next key, so it includes background work, but it depends less on other load on the machine.
"""

from __future__ import annotations

import argparse
import tempfile
from pathlib import Path
from statistics import median
from typing import NamedTuple

from playwright.sync_api import Page

from bench.nodes import running
from tests.support.e2e.browser import chromium, opened, ui

ZONE = "large.example"
HEAD = "$TTL 300\n@ SOA ns1.example. hostmaster 1 7200 900 1209600 300\n@ NS ns1.example.\n"
FILTERS = ("host-4711", "10.0.128.0/17", "AAAA")
KEY_INTERVAL_MS = 100
IMPORT_TIMEOUT_S = 120
# A task that is posted from an animation frame runs once the browser has laid out and painted that frame.
RECORD_DELAY = """() => {
    addEventListener("keydown", ({ timeStamp }) => {
        const channel = new MessageChannel();
        const drawn = new Promise((resolve) => (channel.port1.onmessage = resolve));
        window.lastDelay = drawn.then(() => performance.now() - timeStamp);
        requestAnimationFrame(() => channel.port2.postMessage(null));
    }, true);
}"""


def zone_file(records: int) -> bytes:
    lines = (
        f"host-{number} A 10.{number >> 16}.{number >> 8 & 255}.{number & 255}\n" for number in range(records)
    )
    return (HEAD + "".join(lines)).encode()


class Sample(NamedTuple):
    delay_ms: float
    cpu_ms: float


class Typist:
    """Presses keys, and measures each."""

    def __init__(self, page: Page) -> None:
        self._page = page
        self._session = page.context.new_cdp_session(page)
        self._session.send("Performance.enable", {"timeDomain": "threadTicks"})
        page.evaluate(RECORD_DELAY)

    def _cpu_ms(self) -> float:
        metrics = self._session.send("Performance.getMetrics")["metrics"]
        return 1_000 * float(next(each["value"] for each in metrics if each["name"] == "TaskDuration"))

    def _press(self, key: str) -> Sample:
        before_ms = self._cpu_ms()
        self._page.keyboard.press(key)
        delay_ms = self._page.evaluate("lastDelay")
        self._page.wait_for_timeout(KEY_INTERVAL_MS)
        return Sample(delay_ms, self._cpu_ms() - before_ms)

    def type_and_erase(self, text: str) -> list[Sample]:
        return [self._press(key) for key in [*text, *["Backspace"] * len(text)]]


def report(name: str, samples: list[Sample]) -> None:
    for measure, values in zip(Sample._fields, zip(*samples, strict=True), strict=True):
        print(f"bench: dashboard_{name}_key_median_{measure} aspen={median(values):.1f}")
        print(f"bench: dashboard_{name}_key_max_{measure} aspen={max(values):.1f}")


def bench(folder: Path, records: int) -> None:
    with running(folder, 1, own_sessions=False) as cluster, chromium() as browser:
        node = cluster.leader()
        text = zone_file(records - 2)  # The head has two records.
        imported = node.request("POST", f"/v1/zones/{ZONE}/import", text, timeout_s=IMPORT_TIMEOUT_S)
        assert imported.status == 200, imported.body
        with opened(browser, ui(node, f"zones/{ZONE}")) as page:
            # Playwright's locators by role would keep the page busy, so these use CSS.
            page.locator(f"table[aria-rowcount='{records + 1}']").wait_for()
            typist = Typist(page)
            page.locator(".filter input[type=search]").focus()
            report("filter", [sample for text in FILTERS for sample in typist.type_and_erase(text)])
            page.locator("[aria-label^='Edit host-7 A']").click()
            samples = typist.type_and_erase("192.0.2.123")
            page.locator(".editor input").first.focus()
            report("editor", samples + typist.type_and_erase("renamed"))


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.dashboard", description=__doc__)
    parser.add_argument("--records", type=int, default=50_000)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="aspen-bench-") as folder:
        bench(Path(folder), options.records)
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
