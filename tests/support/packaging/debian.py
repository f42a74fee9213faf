"""Servers that run a minimal Debian with systemd, systemd-resolved and Aspen's package, on a lab's hosts.

    lan = lab.network("lan")
    with closing(Server(lab.host("ns1").plug(lan, "192.0.2.1/24"))) as server:
        server.block("aspen version")
        server.reboot()

The package must be in `dist`, where `make deb` puts it.
"""

import platform
import subprocess
from contextlib import ExitStack
from pathlib import Path

from tests.support.lab.lab import Host
from tests.support.network_namespace import machine_network
from tests.support.packaging.booted import REPOSITORY, Machine, booted, skip_unless_systemd_boots
from tests.support.shared_folders import built_once
from tests.support.waiting import wait_until

_SERVER_PACKAGES = ("systemd-resolved", "bind9-dnsutils", "curl", "iproute2")
_APT_NETWORK_OPTIONS = ("Acquire::http", "Acquire::Check-Valid-Until", "Acquire::Check-Date")
_FULL_BOOT = """[Unit]
Wants=multi-user.target systemd-resolved.service
After=basic.target systemd-resolved.service
"""
"""Starts the enabled units. The boot doesn't wait for them, because a node may be waiting for its peers."""


def built_package() -> Path:
    (package,) = REPOSITORY.glob("dist/aspen_*.deb")
    return package


def bootstrap_debian(root: Path, *options: str) -> None:
    """Create a minimal Debian with systemd, of this machine's release. `options` are for mmdebstrap."""
    apt_options = root.with_name("apt.conf")
    dump = ["apt-config", "dump", "--no-empty", *_APT_NETWORK_OPTIONS]
    apt_options.write_bytes(subprocess.check_output(dump))
    suite = platform.freedesktop_os_release()["VERSION_CODENAME"]
    command = ["mmdebstrap", "--variant=apt", "--include=systemd,dbus", f"--aptopt={apt_options}", *options]
    with machine_network():
        subprocess.run(["unshare", "--mount", *command, suite, root], check=True)


def build_server_image(folder: Path) -> None:
    root = folder / "root"
    bootstrap_debian(
        root,
        f"--include={','.join(_SERVER_PACKAGES)}",
        f"--include={built_package()}",
        "--hook-dir=/usr/share/mmdebstrap/hooks/file-mirror-automount",  # lets dpkg read the package
    )
    (root / "etc/resolv.conf").unlink(missing_ok=True)
    (root / "etc/resolv.conf").symlink_to("../run/systemd/resolve/stub-resolv.conf")
    units = root / "lib/systemd/system"
    (units / "test.target.d").mkdir()
    (units / "test.target.d/server.conf").write_text(_FULL_BOOT)
    # A server shares /dev with this machine, so it must leave the terminals alone.
    for unit in ("getty.target", "systemd-logind.service"):
        (units / "multi-user.target.wants" / unit).unlink()


class Server(Machine):
    """A running machine on which the package is installed, but not configured. Close it before its lab."""

    def __init__(self, host: Host) -> None:
        skip_unless_systemd_boots()
        self.host = host
        self._image = built_once("debian-server", build_server_image) / "root"
        self._power = ExitStack()
        self._own_files = host.folder / "files"
        (self._own_files / "etc").mkdir(parents=True)
        (self._own_files / "etc/hostname").write_text(f"{host.name}\n")
        (self._own_files / "etc/hosts").write_text(f"127.0.0.1 localhost\n127.0.1.1 {host.name}\n")
        (host.folder / "disk").mkdir()
        self.boot()

    def boot(self) -> None:
        machine = booted(self.host.folder, self._own_files, self.host.path, self._image)
        self.pid = self._power.enter_context(machine).pid

    def reboot(self) -> None:
        """Shut down in an orderly way, and boot from the same disk."""
        self.run("systemctl", "exit")  # The shutdown may kill the command before it returns.
        wait_until(lambda: not Path(f"/proc/{self.pid}").exists(), "the machine is off", 120, 0.1)
        self.close()
        self.boot()

    def close(self) -> None:
        """Kill all processes at once. The disk remains, so the server can boot again."""
        self._power.close()
