"""A test fails if it overrides a constant that a compiled module has inlined or copied."""

import sys
from unittest.mock import patch

import pytest

from aspen.base import limits
from aspen.dns.text import presentation
from aspen.transport.tls import listener
from tests.support.e2e.forked import with_limits
from tests.support.overrides import home_of
from tests.support.real_node import set_limit

OVERRIDES = {
    "set_limit": lambda monkeypatch, name: set_limit(monkeypatch, name, 7),
    "monkeypatch": lambda monkeypatch, name: monkeypatch.setattr(listener, name, 7),
    "mock": lambda _, name: patch.object(listener, name, 7).start(),
    "with_limits": lambda _, name: with_limits(**{name: 7}),
}


@pytest.mark.parametrize("method", OVERRIDES)
def test_inlined_limit_cannot_be_overridden(monkeypatch, method):
    before = listener.TLS_SWEEP_MS
    with pytest.raises(
        pytest.fail.Exception, match=r"no effect on the compiled module aspen\.transport\.tls\.listener"
    ):
        OVERRIDES[method](monkeypatch, "TLS_SWEEP_MS")
    assert before == listener.TLS_SWEEP_MS


@pytest.mark.parametrize(
    "constant",
    [
        "aspen.base.limits.PKARR_CACHE_MAX_MS",
        "aspen.state.packets.table.PKARR_CACHE_MAX_MS",
        "aspen.raft.shell.writer.WRITER_YIELD_MS",
        "aspen.dns.dnssec.signer._EMPTY_NODE",
    ],
)
def test_imported_or_own_constant_cannot_be_overridden(monkeypatch, constant):
    with pytest.raises(pytest.fail.Exception, match=f"{constant} has no effect"):
        monkeypatch.setattr(constant, 7)


@pytest.mark.parametrize(
    "name",
    ["TLS_HANDSHAKE_MS", "TLS_NEW_BATCH", "ACME_POLL_MS"],
    ids=["not final", "own global", "not compiled"],
)
def test_other_limits_can_be_overridden(monkeypatch, name):
    set_limit(monkeypatch, name, 7)
    assert getattr(sys.modules[home_of(name)], name) == 7


@pytest.mark.source
def test_source_test_can_override_an_inlined_limit(monkeypatch):
    set_limit(monkeypatch, "TLS_SWEEP_MS", 7)
    assert listener.TLS_SWEEP_MS == 7


@pytest.mark.parametrize("method", ["set_limit", "with_limits"])
def test_unknown_limit_cannot_be_overridden(monkeypatch, method):
    with pytest.raises(AssertionError, match="NO_SUCH_MS"):
        OVERRIDES[method](monkeypatch, "NO_SUCH_MS")


@pytest.mark.source
def test_unrelated_constant_with_the_same_name_is_kept(monkeypatch):
    set_limit(monkeypatch, "ALIASES", 7)
    assert limits.ALIASES == 7 != presentation.ALIASES
