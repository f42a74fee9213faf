"""The fixtures of all TLS tests."""

import pytest

from tests.support.http.fixtures import nodes  # noqa: F401


@pytest.fixture(autouse=True)
def quick_resumption(monkeypatch):
    monkeypatch.setattr("aspen.transport.tls.acme.ACME_RESUME_MS", 1)
