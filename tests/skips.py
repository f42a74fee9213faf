"""A pytest plugin that fails the run if a test is skipped for a reason that `tests/skips.toml` doesn't list.

`make test-all` and `make test-nightly` enable it with `--strict-skips`. Without it, a missing privilege or a
program that fails to install would only turn tests into skips.
"""

import re
import tomllib

import pytest

from tests.support import REPOSITORY

ALLOWED = REPOSITORY / "tests/skips.toml"


class StrictSkips:
    def __init__(self) -> None:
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
        if self._unlisted and session.exitstatus == pytest.ExitCode.OK:
            session.exitstatus = pytest.ExitCode.TESTS_FAILED

    def pytest_terminal_summary(self, terminalreporter) -> None:
        if self._unlisted:
            terminalreporter.section("skips that tests/skips.toml doesn't list", red=True)
            terminalreporter.write_line("\n".join(self._unlisted))
