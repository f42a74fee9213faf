"""A pytest plugin that reports the tests that are skipped for a reason that `tests/skips.toml` doesn't list.

CI and the nightly tier pass `--strict-skips`, with which such a skip fails the run. Otherwise, a missing
privilege or a program that fails to install would only turn tests into skips. Other runs end with a hint.
"""

import re
import tomllib

import pytest

from tests.support import REPOSITORY

ALLOWED = REPOSITORY / "tests/skips.toml"
HINT = "Some tests lack a program or a privilege. `make test-setup` installs the programs."


class AvoidableSkips:
    def __init__(self, *, is_strict: bool) -> None:
        self._is_strict = is_strict
        entries = tomllib.loads(ALLOWED.read_text("utf-8"))["skip"]
        self._patterns = [re.compile(entry["message"]) for entry in entries if entry["reason"]]
        self._unlisted: list[str] = []

    def pytest_runtest_logreport(self, report: pytest.TestReport | pytest.CollectReport) -> None:
        if not report.skipped or hasattr(report, "wasxfail"):
            return
        _file, _line, message = report.longrepr
        if not any(pattern.search(message) for pattern in self._patterns):
            self._unlisted.append(f"{report.nodeid}: {message}")

    pytest_collectreport = pytest_runtest_logreport

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if self._is_strict and self._unlisted and session.exitstatus == pytest.ExitCode.OK:
            session.exitstatus = pytest.ExitCode.TESTS_FAILED

    def pytest_terminal_summary(self, terminalreporter) -> None:
        if not self._unlisted:
            return
        if self._is_strict:
            terminalreporter.section("skips that tests/skips.toml doesn't list", red=True)
            terminalreporter.write_line("\n".join(self._unlisted))
        else:
            terminalreporter.write_line(HINT, yellow=True)
