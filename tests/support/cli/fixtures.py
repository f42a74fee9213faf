"""Fixtures for the tests of commands."""

import shutil
import socket
from types import SimpleNamespace

import pytest

from tests.support.cli.fake_node import FakeNode


@pytest.fixture(scope="session")
def _running_node():
    with FakeNode() as running:
        yield running


@pytest.fixture
def fake_node(_running_node):
    """Return a fake node with an empty store and no injected failures."""
    _running_node.reset()
    return _running_node


@pytest.fixture
def closed():
    """Return an address that refuses connections for the duration of the test."""
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))  # bound but never listening
        yield f"127.0.0.1:{taken.getsockname()[1]}"


@pytest.fixture
def fill_disk(monkeypatch):
    """Return a function that sets the reported usage of every disk, in percent."""
    usage = SimpleNamespace(total=100, used=0, free=100)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    return lambda percent: vars(usage).update(used=percent, free=100 - percent)
