"""Signing out ends every tab, and a hidden tab catches up.

These tests drive Chromium directly, because Playwright hides no page.
"""

import json
import subprocess
from itertools import count

import pytest

from tests.support.e2e.browser import FLAGS, api, ui
from tests.support.e2e.cluster import NodeProcess, wait_settled
from tests.support.programs import program
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

TOKEN = "a token that only tests know"


class Chromium:
    """Speaks the DevTools protocol, whose messages end in a zero byte, over the browser's pipes."""

    def __init__(self, process: subprocess.Popen) -> None:
        self._process = process
        self._ids = count(1)

    def send(self, method: str, session: str = "", **params) -> dict:
        request = {"id": next(self._ids), "method": method, "params": params, "sessionId": session}
        self._process.stdin.write(json.dumps(request).encode() + b"\0")
        self._process.stdin.flush()
        while True:
            message = json.loads(bytes(iter(lambda: self._process.stdout.read(1)[0], 0)))
            if message.get("id") == request["id"]:
                return message.get("result", {})


class Tab:
    def __init__(self, browser: Chromium, url: str, *, is_hidden: bool = False) -> None:
        self._browser = browser
        target = browser.send("Target.createTarget", url="about:blank", newWindow=True)
        self._session = browser.send("Target.attachToTarget", flatten=True, **target)["sessionId"]
        self._window = browser.send("Browser.getWindowForTarget", **target)["windowId"]
        if is_hidden:
            self.set_window("minimized")
        self.open(url)

    def set_window(self, state: str) -> None:
        self._browser.send("Browser.setWindowBounds", windowId=self._window, bounds={"windowState": state})

    def open(self, url: str) -> None:
        self._browser.send("Page.navigate", self._session, url=url)
        self.wait_for("document.readyState === 'complete'")

    def evaluate(self, script: str):
        """Return the script's value, or None while the page is being replaced."""
        options = {"expression": script, "awaitPromise": True, "returnByValue": True}
        return self._browser.send("Runtime.evaluate", self._session, **options).get("result", {}).get("value")

    def wait_for(self, script: str) -> None:
        wait_until(lambda: self.evaluate(script), script, timeout_s=60)

    def shows(self, text: str) -> None:
        self.wait_for(f"document.body.textContent.includes({json.dumps(text)})")

    def click(self, selector: str, text: str = "") -> None:
        found = f"[...document.querySelectorAll('{selector}')].find(e => e.textContent.includes('{text}'))"
        self.wait_for(found + " !== undefined")
        self.evaluate(found + ".click()")

    def sign_in(self, token: str, *, stays: bool = False) -> None:
        self.wait_for("document.querySelector('dialog[open] input') !== null")
        self.evaluate(f"document.querySelector('dialog[open] input').value = {json.dumps(token)}")
        self.evaluate(f"document.querySelector('dialog[open] [type=checkbox]').checked = {json.dumps(stays)}")
        self.click("dialog[open] button", "Sign in")
        self.shows("(this node)")


@pytest.fixture
def devtools(tmp_path):
    options = [*FLAGS.split(), "--remote-debugging-pipe", f"--user-data-dir={tmp_path / 'profile'}"]
    command = ["sh", "-c", 'exec "$@" 3<&0 4>&1 >&2', "-", program("chromium-headless-shell"), *options]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        yield Chromium(process)  # It exits when its input is closed.


def test_sign_out_ends_hidden_tabs_absent_tabs_and_those_with_other_tokens(devtools, tmp_path):
    node = NodeProcess(1, tmp_path / "node")
    node.init = True
    node.settings |= {"ASPEN_ADMIN_TOKEN": TOKEN}
    with node:
        wait_settled(node)
        as_admin = {"Authorization": f"Bearer {TOKEN}"}
        limited = node.request("PUT", "/v1/tokens/reader", {"read": ["cluster"]}, as_admin).json["token"]
        url = ui(node, "cluster")
        first, other, absent = (Tab(devtools, url) for _ in range(3))
        other.sign_in(limited)
        absent.sign_in(TOKEN)
        absent.open("about:blank")
        first.sign_in(TOKEN, stays=True)
        hidden = Tab(devtools, url, is_hidden=True)
        assert hidden.evaluate("document.visibilityState") == "hidden"

        first.click("#who")
        first.click("[role=menuitem]", "Sign out")
        hidden.shows("Signed out")
        other.shows("Signed out")
        absent.open(url)
        absent.wait_for("document.querySelector('dialog[open] input') !== null")
        for tab in (hidden, other, absent):
            assert tab.evaluate("localStorage.length + sessionStorage.length") == 0


def test_hidden_tab_catches_up_without_waiting_for_its_interval(devtools, single_node):
    tab = Tab(devtools, ui(single_node, "access"))
    tab.shows("No TSIG keys yet")
    tab.evaluate("performance.now = () => 0")  # No interval ever ends.
    tab.set_window("minimized")
    tab.wait_for("document.hidden")
    api(single_node, "PUT", "/v1/tsig-keys/meanwhile", {})
    tab.set_window("normal")
    tab.shows("meanwhile")
