"""The fixture `lab`: hosts of a test's own, or a skip where this machine doesn't grant them."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.e2e.cluster import LOG_TAIL_BYTES
from tests.support.lab.lab import Lab


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo[None]):  # type: ignore[no-untyped-def]
    """A failure shows the end of each node's log."""
    report = yield
    lab = getattr(item, "funcargs", {}).get("lab")
    for node in lab.nodes if report.failed and isinstance(lab, Lab) else ():
        report.sections.append((f"{node}, {node.log_path}", node.log()[-LOG_TAIL_BYTES:]))
    return report


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[Lab]:
    with closing(Lab(tmp_path)) as made:
        yield made
