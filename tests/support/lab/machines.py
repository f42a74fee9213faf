"""Lab hosts with a private /etc and /var, on which the manual's commands can run unmodified.

The commands can use the ports, addresses and directories that a page names. Writes to /etc and /var are kept
in memory and discarded with the machine. The working directory is the machine's `home`.
"""

import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

from tests.support.e2e.processes import end_with_parent, session_members
from tests.support.lab.lab import Host, Lab, LabUnavailable
from tests.support.waiting import wait_until

BIN = Path(sys.executable).parent
_MOUNT_SCRIPT = """
set -e
mkdir -p "$1/memory"
mount -t tmpfs tmpfs "$1/memory"
for folder in etc var; do
  own="$1/memory/$folder"
  mkdir -p "$own/upper" "$own/work"
  mount -t overlay overlay -o "lowerdir=/$folder,upperdir=$own/upper,workdir=$own/work" "/$folder"
done
for name in hosts resolv.conf; do
  rm -f "/etc/$name"
  touch "/etc/$name"
  mount --bind "$1/$name" "/etc/$name"
done
rm -rf /var/lib/aspen /etc/aspen
mkdir -p /var/lib/aspen /etc/aspen /var/backups
echo up
exec cat
"""
"""Sets up the private mounts, then blocks until this process closes its stdin."""


class Running:
    """A long-running command on a machine."""

    def __init__(self, process: subprocess.Popen[bytes], log_path: Path) -> None:
        self.process = process
        self._log_path = log_path

    def log(self) -> str:
        return self._log_path.read_text("utf-8", errors="replace")

    def wait_for_output(self, text: str, timeout_s: float = 120) -> None:
        try:
            wait_until(lambda: text in self.log() or self.process.poll() is not None, text, timeout_s, 0.05)
        finally:
            assert text in self.log(), f"{text!r} is not in the output:\n{self.log()[-4_000:]}"

    def stop(self, timeout_s: float = 30) -> None:
        """Send Ctrl-C and expect a clean exit. Death by SIGINT is accepted, because make always exits that
        way.
        """
        os.killpg(self.process.pid, signal.SIGINT)
        assert self.process.wait(timeout_s) in (0, -signal.SIGINT), self.log()[-4_000:]

    def kill(self) -> None:
        for pid in {self.process.pid, *session_members(self.process.pid)}:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self.process.wait()


class Machine:
    """A host that runs shell scripts. Close it before closing its lab."""

    def __init__(self, host: Host, **environment: str) -> None:
        self.host = host
        self.home = host.folder / "home"
        self.home.mkdir()
        self.environment = environment
        self._running: list[Running] = []
        own_mounts = ["unshare", "--mount", "--propagation", "private", "sh", "-c", _MOUNT_SCRIPT, "sh"]
        command = ["nsenter", f"--net={host.path}", *own_mounts, str(host.folder)]
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        self._holder = subprocess.Popen(command, **pipes, preexec_fn=end_with_parent)
        if self._holder.stdout.readline() != b"up\n":
            stderr = self._holder.stderr.read().decode(errors="replace").strip()
            self.close()
            raise LabUnavailable(f"no machine with an /etc and /var of its own: {stderr}")

    def _there(self, script: str, more: dict[str, str]) -> dict:
        """Return the `subprocess` arguments that run the script on this machine."""
        enter = ["nsenter", f"--target={self._holder.pid}", "--net", "--mount"]
        # If the tests run in the background of a shell script, they inherit an ignored SIGINT.
        enter += ["env", "--default-signal=INT", f"--chdir={self.home}"]
        excluded_prefixes = (
            "ASPEN_",
            "PYTEST_",
            "MAKE",
            "ARGS",
        )  # don't inherit from an outer `make test ARGS=…`
        environment = {
            name: text for name, text in os.environ.items() if not name.startswith(excluded_prefixes)
        }
        environment |= {"PATH": f"{BIN}:{os.environ['PATH']}", "PYTHONUNBUFFERED": "1"}
        environment |= self.environment | more
        command = [*enter, "bash", "-euo", "pipefail", "-c", script]
        return {"args": command, "env": environment, "stdin": subprocess.DEVNULL}

    def run(self, script: str, *, code: int = 0, **environment: str) -> str:
        """Run a script, check its exit code and return its stdout."""
        result = subprocess.run(
            **self._there(script, environment), capture_output=True, text=True, timeout=240
        )
        assert result.returncode == code, (
            f"exit code {result.returncode}: {script}\n{result.stdout}\n{result.stderr}"
        )
        return result.stdout

    def succeeds(self, script: str) -> bool:
        return subprocess.run(**self._there(script, {}), capture_output=True, timeout=240).returncode == 0

    def start(self, script: str, until: str, **environment: str) -> Running:
        """Start a long-running script, and wait until its output contains `until`."""
        log_path = self.home / f"{len(self._running)}.log"
        with log_path.open("wb") as log:
            options = {"stdout": log, "stderr": log, "start_new_session": True, "preexec_fn": end_with_parent}
            process = subprocess.Popen(**self._there(script, environment), **options)
        self._running.append(Running(process, log_path))
        self._running[-1].wait_for_output(until)
        return self._running[-1]

    def write(self, path: str, text: str) -> None:
        """Write a file on the machine that only its owner can read."""
        self.run(f"umask 077 && printf %s {shlex.quote(text)} > {shlex.quote(path)}")

    def close(self) -> None:
        for running in self._running:
            running.kill()
        self._holder.communicate()


def add_ipv6(machines: list[Machine]) -> None:
    """Give the machines from `on_one_lan` IPv6 addresses too, starting at 2001:db8::1."""
    for number, machine in enumerate(machines, start=1):
        machine.host.ip(f"address add 2001:db8::{number}/64 dev lan nodad")


@contextmanager
def on_one_lan(folder: Path, count: int, **environment: str) -> Iterator[list[Machine]]:
    """Yield machines on one LAN in a new lab, with addresses starting at 192.0.2.1."""
    with closing(Lab(folder)) as lab, ExitStack() as stack:
        lan = lab.network("lan")
        hosts = [lab.host(f"host-{i}").plug(lan, f"192.0.2.{i}/24") for i in range(1, count + 1)]
        yield [stack.enter_context(closing(Machine(host, **environment))) for host in hosts]
