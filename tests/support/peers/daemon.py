"""Starts a server, waits until it is ready, and stops it."""

import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Self

from tests.support.e2e.clients import HOST
from tests.support.e2e.ports import free_port
from tests.support.e2e.processes import end_with_parent
from tests.support.lab.lab import Host
from tests.support.programs import program
from tests.support.waiting import wait_until

_START_TIMEOUT_S = 60
_STOP_TIMEOUT_S = 10


class ExitedEarly(AssertionError):
    """A server exited while a test was waiting for it."""


class Daemon:
    """A program that runs in `folder`, on this machine or on a lab host. A missing program skips the test.

    It is stopped when its `with` block ends or its lab is closed. Use it directly only for a program that has
    no module in this package.
    """

    def __init__(self, command: Sequence[str], folder: Path, *, ready_text="", host: Host | None = None):
        self.name = Path(command[0]).name
        self.folder = folder
        self.host = host
        self.environment: dict[str, str] = {}
        """Additional environment variables."""
        self.user: str | None = None
        """The user to run as, instead of the current one."""
        self.process: subprocess.Popen[bytes] | None = None
        self._command = [program(command[0]), *command[1:]]
        self._ready_text = ready_text
        self._log_path = folder / f"{self.name}.log"
        folder.mkdir(parents=True, exist_ok=True)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    @property
    def alive(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def start(self) -> Self:
        """Start the program with an empty log, and wait until it prints its `ready_text`."""
        assert not self.alive, f"{self.name} is already running"
        self._log_path.write_text("")
        self.process = self._spawn()
        try:
            self.wait_for_log(self._ready_text)
        except BaseException:
            self.kill()
            raise
        return self

    def _spawn(self) -> subprocess.Popen[bytes]:
        variables = [f"{name}={value}" for name, value in self.environment.items()]
        command = ["env", f"--chdir={self.folder}", *variables, *self._command]
        if self.host is not None:
            assert self.user is None, "a lab host can't run a program as another user"
            return self.host.start(*command, log=self._log_path)
        with self._log_path.open("ab") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            return subprocess.Popen(command, **streams, user=self.user, preexec_fn=end_with_parent)

    def log(self) -> str:
        return self._log_path.read_text(errors="replace")

    def wait_for_log(self, text: str) -> None:
        wait_until(
            lambda: text in self.log() or not self.alive, f"{self.name} logs {text!r}", _START_TIMEOUT_S
        )
        if not self.alive:
            raise ExitedEarly(f"{self.name} exited with {self.process.returncode}:\n{self.log()[-4_000:]}")

    def reload(self) -> None:
        self.process.send_signal(signal.SIGHUP)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def stop(self) -> None:
        if self.alive:
            self.process.terminate()
            try:
                self.process.wait(_STOP_TIMEOUT_S)
            except subprocess.TimeoutExpired:
                self.kill()


class Peer(Daemon):
    """A server whose configuration file consists of `common_settings()` and the test's `settings()`.

    It listens on a free port of 127.0.0.1, or on port 53 of a lab host, unless `address` or `port` is given.
    """

    command: str
    """The command line, in which `{}` stands for the path of the configuration file."""
    config_name: str
    ready_text: str

    def __init__(self, folder: Path, settings="", *, host: Host | None = None, address="", port=0) -> None:
        self.config_path = folder / self.config_name
        self.ip_address = address or (host.address if host else HOST)
        self.port = port or (53 if host else free_port())
        self._settings = settings
        command = [word.format(self.config_path) for word in self.command.split()]
        super().__init__(command, folder, ready_text=self.ready_text, host=host)

    def common_settings(self) -> str:
        raise NotImplementedError

    def settings(self) -> str:
        return self._settings

    def write_configuration(self) -> None:
        self.config_path.write_text(f"{self.common_settings()}{self.settings()}\n")

    def start(self) -> Self:
        self.write_configuration()
        return self.start_verbatim()

    def start_verbatim(self) -> Self:
        """Start the server with the complete configuration file that the test has put at `config_path`."""
        return super().start()
