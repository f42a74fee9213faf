"""Runs CLI commands in tests, and lists the exit codes that `aspen --help` documents."""

import io
import os
import socket
from contextlib import contextmanager, redirect_stdout
from enum import IntEnum
from unittest.mock import patch

import pytest
from typer.testing import CliRunner

from aspen.cli.root import app
from tests.support.e2e.forked import ForkedAspen
from tests.support.e2e.ports import free_port
from tests.support.waiting import wait_until

Exit = IntEnum("Exit", "FAILED USAGE NOT_FOUND UNAVAILABLE OUTCOME_UNKNOWN COMPARE_FAILED NO_MEMBER")


def aspen(*arguments, code=0, says="", stdin=None):
    """Run a command in this process. Check its exit code (unless `code` is None) and that stderr contains
    `says`.
    """
    result = CliRunner().invoke(app, list(map(str, arguments)), input=stdin, prog_name="aspen")
    assert code in (result.exit_code, None), (
        f"{arguments}: {result.exit_code}\n{result.stdout}\n{result.stderr}"
    )
    assert says in result.stderr, arguments
    return result


class _Screen(io.StringIO):
    def isatty(self) -> bool:
        return True


def on_terminal(*arguments, code=0) -> str:
    """Run a command in this process, and return what it prints if standard output is a wide terminal."""
    with (
        patch.dict(os.environ, COLUMNS="200", TERM="xterm"),
        redirect_stdout(_Screen()) as screen,
        pytest.raises(SystemExit) as ended,
    ):
        app(list(map(str, arguments)), prog_name="aspen")
    assert ended.value.code == code, screen.getvalue()
    return screen.getvalue()


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@contextmanager
def running_relay(log, *options, **environment):
    """Run `aspen relay` in a subprocess and yield its port."""
    arguments = ["relay", "--listen", f"127.0.0.1:{(port := free_port())}", *map(str, options)]
    process = ForkedAspen(arguments, environment, stdout=log, stderr=log)
    try:
        wait_until(lambda: is_listening(port), "the relay listens", 60)
        yield port
    finally:
        process.terminate()
        process.wait(60)
