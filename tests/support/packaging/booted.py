"""Boots a real systemd as PID 1 in private namespaces, with Aspen installed."""

import os
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from zipfile import ZipFile

import pytest

from tests.support.e2e.processes import children
from tests.support.network_namespace import machine_network
from tests.support.programs import found
from tests.support.shared_folders import built_once
from tests.support.waiting import wait_until

HERE = Path(__file__).parent
REPOSITORY = HERE.parents[2]
SYSTEM_PYTHON = os.path.realpath(sys.executable)
"""The interpreter behind the tests' virtual environment. A booted machine has it at the same path."""
CGROUPS = (Path("/sys/fs/cgroup/unified"), Path("/sys/fs/cgroup"))
PACKAGES = "/opt/packages"
"""The directory of Aspen's dependencies on a booted machine."""
SOURCES = "/usr/src/aspen"
"""The path of this repository on a booted machine."""
UNCOMPILED = {"HATCH_BUILD_NO_HOOKS": "true"}
"""Skips compilation, which takes a minute and is covered by `make test-installed`."""
NAMESPACES = ("--mount", "--pid", "--fork", "--cgroup", "--uts", "--ipc", "--kill-child")


def skip_unless_systemd_boots() -> None:
    if reason := _missing_requirement():
        pytest.skip(f"no boot of systemd here: {reason}")


def _missing_requirement() -> str:
    """Return the reason why systemd can't be booted here, or an empty string if it can."""
    for tool in ("systemd-analyze", "unshare", "nsenter", "dig", "make", "ip", "pgrep"):
        if not found(tool):
            return f"no {tool}"
    if not Path("/lib/systemd/systemd").exists():
        return "no systemd"
    if os.geteuid() != 0:
        return "namespaces need root"
    if _cgroup2() is None:
        return "no cgroup v2 to write to"
    if SYSTEM_PYTHON.startswith(("/root/", "/home/")):
        return "a service can't read the Python that runs the tests, which is under /root or /home"
    probe = (
        "mount -t tmpfs t /mnt && mkdir /mnt/u /mnt/w /mnt/r && "
        "mount -t overlay o -o lowerdir=/,upperdir=/mnt/u,workdir=/mnt/w /mnt/r"
    )
    result = subprocess.run(["unshare", "--net", *NAMESPACES, "sh", "-c", probe], capture_output=True)
    return "" if result.returncode == 0 else "no permission to create namespaces or overlays"


def _cgroup2() -> Path | None:
    return next((at for at in CGROUPS if (at / "cgroup.procs").exists() and os.access(at, os.W_OK)), None)


class Machine:
    """A booted system."""

    def __init__(self, pid: int) -> None:
        self.pid = pid

    def run(self, *command: str, timeout_s: float = 60) -> subprocess.CompletedProcess[str]:
        """Run a command on the machine without checking its exit code."""
        enter = ["nsenter", "--target", str(self.pid), "--all", "--root", "--wd", "--"]
        return subprocess.run([*enter, *command], capture_output=True, text=True, timeout=timeout_s)

    def do(self, *command: str, timeout_s: float = 60) -> str:
        """Run a command that must succeed and return its stdout."""
        result = self.run(*command, timeout_s=timeout_s)
        assert result.returncode == 0, f"{command}: {result.stdout}{result.stderr}\n{self.journal()}"
        return result.stdout.strip()

    def block(self, script: str, **environment: str) -> str:
        """Run a script from the manual as root, in the checkout."""
        given = {"PATH": "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "HOME": "/root", **environment}
        shell = ["env", "-i", f"--chdir={SOURCES}", *(f"{name}={text}" for name, text in given.items())]
        return self.do(*shell, "bash", "-euo", "pipefail", "-c", script, timeout_s=300)

    def systemctl(self, words: str) -> str:
        return self.do("systemctl", *words.split())

    def answers_dns(self, *options: str) -> bool:
        """Return True if the node answers a single query without retries."""
        dig = ["dig", "@127.0.0.1", "+short", "+tries=1", "+time=20", *options, "version.bind", "CH", "TXT"]
        return self.run(*dig).stdout == '"Aspen"\n'

    def show(self, unit: str, what: str) -> str:
        return self.do("systemctl", "show", "--value", "--property", what, unit)

    def journal(self) -> str:
        """Return the tail of the journal, without kernel messages, which concern other tests' networks."""
        sources = [f"_TRANSPORT={each}" for each in ("stdout", "journal", "syslog")]
        return self.run("journalctl", "--no-pager", "--output", "cat", "--lines", "60", *sources).stdout

    def write(self, path: str, text: str) -> None:
        Path(f"/proc/{self.pid}/root{path}").parent.mkdir(parents=True, exist_ok=True)
        Path(f"/proc/{self.pid}/root{path}").write_text(text)


def install(into: Path) -> None:
    """Create a directory with the result of `make install`, which can be passed to `booted`."""
    shutil.copytree(built_once("installed", _make_install), into, symlinks=True)


def _make_install(into: Path) -> None:
    arguments = [f"DESTDIR={into}", f"PYTHON={SYSTEM_PYTHON}"]
    # The installation runs the program on this machine, and the tests then run it on a booted one.
    folder = _write_dependency_wheel(into / "wheels", PACKAGES, sysconfig.get_path("purelib"))
    arguments += [f"PIP_ARGS=--no-deps --find-links={folder} aspen-test-packages"]
    arguments += [f"{name}={text}" for name, text in UNCOMPILED.items()]
    result = make("install", *arguments)
    if result.returncode and "connection" in result.stderr.lower():
        pytest.skip("no network to build the package")
    assert result.returncode == 0, result.stdout + result.stderr


def make(target: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = ["make", "--no-print-directory", "-C", str(REPOSITORY), target, *arguments]
    with machine_network():
        return subprocess.run(command, capture_output=True, text=True, timeout=300)


def wheels(into: Path, source: str = "") -> str:
    """Prepare the wheels that `make install` needs offline, and return the arguments for pip.

    They are for a machine that is booted with the directory `into`. To install an earlier release, give the
    path of its tree on that machine as `source`. The tree has its own pins, and some older libraries.
    """
    path = f"{source}/wheels"
    folder = _write_dependency_wheel(into / path.lstrip("/"), *filter(None, (source, PACKAGES)))
    tree = folder.parent if source else REPOSITORY
    pip = [sys.executable, "-m", "pip", "download", "--quiet", "--disable-pip-version-check"]
    constraints = str(tree / "constraints.txt")
    with machine_network():
        subprocess.run([*pip, "--constraint", constraints, "--dest", str(folder), "hatchling"], check=True)
    return f"--no-deps --no-index --find-links={path} aspen-test-packages"


def _write_dependency_wheel(folder: Path, *import_paths: str) -> Path:
    """Write a wheel that finds all of Aspen's dependencies in `import_paths`, and return its directory."""
    folder.mkdir(parents=True)
    info = "aspen_test_packages-1.dist-info"
    files = {
        "packages.pth": "".join(f"{path}\n" for path in import_paths),
        f"{info}/METADATA": "Metadata-Version: 2.1\nName: aspen-test-packages\nVersion: 1\n",
        f"{info}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        f"{info}/RECORD": f"packages.pth,,\n{info}/METADATA,,\n{info}/WHEEL,,\n{info}/RECORD,,\n",
    }
    with ZipFile(folder / "aspen_test_packages-1-py3-none-any.whl", "w") as wheel:
        for name, text in files.items():
            wheel.writestr(name, text)
    return folder


@contextmanager
def booted(work: Path, installed: Path, network: str = "", base: Path = Path("/")) -> Iterator[Machine]:
    """Boot a machine into `test.target` for the duration of the block.

    `network` is the path of a network namespace. Without one, the machine has only loopback.
    `base` is the root file system, which the machine doesn't modify.
    """
    group = _cgroup2() / f"aspen-test-{os.getpid()}-{work.name}"
    group.mkdir()
    given = [work, installed, sysconfig.get_path("purelib"), REPOSITORY, base]
    net = ["nsenter", f"--net={network}"] if network else ["unshare", "--net"]
    command = [*net, "unshare", *NAMESPACES, str(HERE / "boot.sh"), *map(str, given)]

    def enter_group() -> None:
        (group / "cgroup.procs").write_text(str(os.getpid()))

    log_path = work / "boot.log"
    with open(log_path, "wb") as log:
        streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
        process = subprocess.Popen(command, **streams, preexec_fn=enter_group)
    try:
        (init,) = wait_until(lambda: children(process.pid), "the namespaces exist", 30)
        machine = Machine(init)

        def up() -> bool:
            assert process.poll() is None, f"no boot: {log_path.read_text(errors='replace')}"
            return machine.run("systemctl", "is-active", "test.target").stdout == "active\n"

        wait_until(up, "systemd has booted", 60, 0.2)
        yield machine
    finally:
        process.kill()  # also kills PID 1, and with it the whole machine
        process.wait()
        wait_until(lambda: _removed(group), "its control group is gone", 30, 0.1)


def _removed(group: Path) -> bool:
    try:
        for folder in [*sorted(group.rglob("*/"), reverse=True), group]:
            folder.rmdir()
    except OSError:
        return False
    return True
