"""Commands, and the exit codes that `aspen --help` promises."""

import socket
from contextlib import contextmanager
from enum import IntEnum

from typer.testing import CliRunner

from aspen.cli.main import app
from tests.support.e2e.forked import ForkedAspen
from tests.support.e2e.ports import free_port
from tests.support.e2e.processes import wait_until

Exit = IntEnum("Exit", "FAILED USAGE NOT_FOUND UNAVAILABLE OUTCOME_UNKNOWN COMPARE_FAILED NO_MEMBER")


def aspen(*arguments, code=0, says="", stdin=None):
    """Run a command in this process. It must end with `code` (`None`: any), and say this among its errors."""
    done = CliRunner().invoke(app, list(map(str, arguments)), input=stdin, prog_name="aspen")
    assert code in (done.exit_code, None), f"{arguments}: {done.exit_code}\n{done.stdout}\n{done.stderr}"
    assert says in done.stderr, arguments
    return done


def is_listening(port):
    with socket.socket() as asking:
        return asking.connect_ex(("127.0.0.1", port)) == 0


@contextmanager
def running_relay(log, *options, **environment):
    """`aspen relay` as a process. Gives its port."""
    arguments = ["relay", "--listen", f"127.0.0.1:{(port := free_port())}", *map(str, options)]
    process = ForkedAspen(arguments, environment, stdout=log, stderr=log)
    try:
        wait_until(lambda: is_listening(port), "the relay listens", 60)
        yield port
    finally:
        process.terminate()
        process.wait(60)
