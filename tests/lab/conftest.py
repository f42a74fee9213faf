"""Provides the `lab` fixture, which skips the test if this machine doesn't allow network namespaces."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.e2e.cluster import LOG_TAIL_BYTES
from tests.support.lab.lab import Lab


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo[None]):  # type: ignore[no-untyped-def]
    """Attach the tail of each node's log to the report of a failed test."""
    report = yield
    lab = getattr(item, "funcargs", {}).get("lab")
    for node in lab.nodes if report.failed and isinstance(lab, Lab) else ():
        report.sections.append((f"{node}, {node.log_path}", node.log()[-LOG_TAIL_BYTES:]))
    return report


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[Lab]:
    with closing(Lab(tmp_path)) as lab_instance:
        yield lab_instance
