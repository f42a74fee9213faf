"""An interactive shell, for tests of how commands behave on a real terminal."""

import os
import select
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

from tests.support.e2e.cluster import environment_without_aspen


class Shell:
    """An interactive shell on a pseudo-terminal."""

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self._screen = ""

    def type(self, keys: str, expect: str) -> str:
        """Type the keys, wait for `expect`, and return the output before it."""
        os.write(self._fd, keys.encode())
        while expect not in self._screen:
            assert select.select([self._fd], [], [], 60)[0], f"no {expect!r} in {self._screen!r}"
            self._screen += os.read(self._fd, 4_096).decode()
        before, _, self._screen = self._screen.partition(expect)
        return before


@contextmanager
def interactive_shell(addr: str):
    controller, terminal = os.openpty()
    environment = environment_without_aspen() | {"ASPEN_ADDR": addr, "TERM": "dumb", "HISTFILE": ""}
    environment["PS1"] = "prompt>"
    environment["PATH"] = f"{Path(sys.executable).parent}:{environment['PATH']}"
    # The test run may have inherited ignored signals, and the shell would pass those on.
    command = ["env", "--default-signal", "setsid", "--ctty", "bash", "--norc", "-o", "pipefail", "-i"]
    with subprocess.Popen(command, env=environment, stdin=terminal, stdout=terminal, stderr=terminal):
        os.close(terminal)
        try:
            yield Shell(controller)
        finally:
            os.close(controller)
