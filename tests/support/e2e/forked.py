"""Runs Aspen commands in processes forked from a server that has already imported their modules.

Imports account for most of a node's startup CPU time, and nearly all of a short command's. In every other
respect, a fork behaves like `python -m aspen.cli.main`, except that `init` doesn't look for a cluster first.
"""

import ctypes
import faulthandler
import gc
import multiprocessing
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from multiprocessing import forkserver
from pathlib import Path

from tests.support.e2e.processes import end_with_parent
from tests.support.overrides import home_of, modules_with

ASPEN = (sys.executable, "-m", "aspen.cli.main")
"""The command that runs Aspen without forking."""

_server = multiprocessing.get_context("forkserver")
# `aspen.base.telemetry.logs` comes first: it keeps structlog from loading rich.
_MODULES = (
    "base.telemetry.logs",
    "cli.root",
    "cli.node.run",
    "cli.node.service",
    "node",
    "node.bootstrap",
    "node.node",
    "client",
)
_server.set_forkserver_preload([*(f"aspen.{name}" for name in _MODULES), "uvloop"])


def can_fork(command: Sequence[str], environment: Mapping[str, str]) -> bool:
    """Return True if a fork is equivalent to executing the command. Only exec applies `LD_PRELOAD`."""
    return tuple(command[: len(ASPEN)]) == ASPEN and "LD_PRELOAD" not in environment


class ForkedAspen:
    """A running command, with the methods of `subprocess.Popen` that tests use."""

    def __init__(
        self, arguments, environment, *, stdout, stderr, stdin=os.devnull, start_new_session=False, enter=None
    ):
        """Start the command. The streams are file paths, and the new process calls `enter` first."""
        streams = (stdin, stdout, stderr)
        given = (list(arguments), dict(environment), streams, start_new_session, enter)
        self._process = _server.Process(target=_run, args=given, daemon=True)
        self._process.start()
        self.pid = self._process.pid

    def poll(self) -> int | None:
        return self._process.exitcode

    returncode = property(poll)

    def wait(self, timeout: float | None = None) -> int:
        self._process.join(timeout)
        code = self._process.exitcode
        if code is None:
            raise subprocess.TimeoutExpired("aspen", timeout or 0)
        return code

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            with suppress(ProcessLookupError):  # the fork server has reaped it, and not reported that yet
                os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


def run_aspen(*arguments: str, environment=None, given="", timeout_s=60.0, check=False, enter=None):
    """Run a command to completion, like `subprocess.run` with `capture_output` and `text`."""
    with tempfile.TemporaryDirectory() as folder:
        stdin, stdout, stderr = (Path(folder, name) for name in ("stdin", "stdout", "stderr"))
        stdin.write_text(given, "utf-8")
        environment = os.environ if environment is None else environment
        process = ForkedAspen(arguments, environment, stdin=stdin, stdout=stdout, stderr=stderr, enter=enter)
        try:
            code = process.wait(timeout_s)
        finally:
            process.kill()
        printed = stdout.read_text("utf-8"), stderr.read_text("utf-8")
        done = subprocess.CompletedProcess(["aspen", *arguments], code, *printed)
    if check:
        assert code == 0, f"{done.args}: exit code {code}: {done.stderr}"
    return done


def with_limits(**limits: float) -> Callable[[], None]:
    """Return an `enter` function that overrides limits, wherever they are defined."""
    # The forked processes import this module too, and don't need pytest.
    from tests.support.compiled_constants import check_override

    for name in limits:
        check_override(home_of(name), name)
    return partial(_set_limits, limits)


def _set_limits(limits: Mapping[str, float]) -> None:
    for name, value in limits.items():
        for module in modules_with(name):
            setattr(module, name, value)


_CLONE_NEWNS = 0x2_0000
_CLONE_NEWNET = 0x4000_0000
_MS_BIND = 0x1000
_MS_REC = 0x4000
_MS_PRIVATE = 0x4_0000


def enter_namespace(network: str, files: Mapping[str, str]) -> None:
    """Move this process into a network namespace, and bind-mount `files` (source → target)."""
    libc = ctypes.CDLL(None, use_errno=True)

    def done(code: int) -> None:
        if code:
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))

    with open(network) as namespace:
        done(libc.setns(namespace.fileno(), _CLONE_NEWNET))
    done(libc.unshare(_CLONE_NEWNS))
    done(libc.mount(None, b"/", None, ctypes.c_ulong(_MS_REC | _MS_PRIVATE), None))
    for file, target in files.items():
        done(libc.mount(file.encode(), target.encode(), None, ctypes.c_ulong(_MS_BIND), None))


def _run(arguments: list[str], environment: dict[str, str], streams: tuple, new_session: bool, enter) -> None:
    """Set up the forked process as exec would, then run the command."""
    gc.freeze()  # garbage collection would copy the pages shared with the server
    # The fork server exits when all copies of this descriptor are closed, and its forks exit with it.
    os.close(forkserver._forkserver._forkserver_alive_fd)
    if new_session:
        os.setsid()
    end_with_parent()
    signal.signal(signal.SIGHUP, signal.SIG_DFL)  # `nohup` sets it to be ignored
    os.environ.clear()
    os.environ.update(environment)
    flags = (os.O_RDONLY, *[os.O_WRONLY | os.O_APPEND | os.O_CREAT] * 2)
    for number, (path, flag) in enumerate(zip(streams, flags, strict=True)):
        descriptor = os.open(path, flag, 0o644)
        os.dup2(descriptor, number)
        os.close(descriptor)
    sys.stdin = os.fdopen(0, encoding="utf-8", closefd=False)
    sys.stdout, sys.stderr = (os.fdopen(i, "w", 1, encoding="utf-8", closefd=False) for i in (1, 2))
    faulthandler.enable()
    sys.argv = [ASPEN[-1], *arguments]
    sys.orig_argv = [*ASPEN, *arguments]  # a node uses these to restart itself
    bootstrap = sys.modules["aspen.node.bootstrap"]
    assert hasattr(bootstrap, "INIT_SEARCH_MS")
    bootstrap.INIT_SEARCH_MS = 0  # The tests' clusters share a secret, and most don't lose a node.
    if enter is not None:
        enter()

    from aspen.cli.main import main

    main()
