import os
import shutil
import socket
from types import SimpleNamespace

import pytest
from fake_node import FakeNode
from one_node import OneNode
from typer.testing import CliRunner

from aspen.cli.main import app


@pytest.fixture(scope="session")
def _running_node():
    with FakeNode() as running:
        yield running


@pytest.fixture
def node(_running_node):
    """A node's HTTP interface, empty and in good health."""
    _running_node.reset()
    return _running_node


@pytest.fixture
def one(monkeypatch):
    with OneNode() as running:
        monkeypatch.setenv("ASPEN_ADDR", running.url)
        yield running


@pytest.fixture
def closed():
    """An address where nobody answers, and nobody will for the while."""
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))  # bound, and never listening
        yield f"127.0.0.1:{taken.getsockname()[1]}"


@pytest.fixture
def fill_disk(monkeypatch):
    """Makes every disk seem this many percent full."""
    usage = SimpleNamespace(total=100, used=0, free=100)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    return lambda percent: vars(usage).update(used=percent, free=100 - percent)


@pytest.fixture(autouse=True)
def _clean_environment(monkeypatch):
    for name in [name for name in os.environ if name.startswith("ASPEN_")]:
        monkeypatch.delenv(name)


@pytest.fixture
def aspen():
    """Run `aspen` with these arguments, in this process."""
    return lambda *arguments, stdin=None: CliRunner().invoke(app, arguments, input=stdin, prog_name="aspen")
