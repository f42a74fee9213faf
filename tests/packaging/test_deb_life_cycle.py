"""Installs, upgrades, removes and purges the Debian package on an empty Debian that runs systemd.

`make test-deb` builds the package and runs this file. The tests share one machine and must run in order.
The machine has no network, no compiler and no pip.

The upgrade starts from a copy of the package with a lower version.
"""

import json
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import REPOSITORY
from tests.support.cli.documented import blocks_for
from tests.support.packaging.booted import Machine, booted, skip_unless_systemd_boots
from tests.support.packaging.debian import bootstrap_debian, built_package

pytestmark = [pytest.mark.nightly, pytest.mark.root]

SERVICE = "aspen.service"
INSTANCE = "aspen@two.service"
SOCKET = "aspen-dns.socket"
SECRETS = "ASPEN_CLUSTER_SECRET=3b0c5c1f6e7d4a9980a7f2e4d6c8b1a0\n"
INSTANCE_SECRETS = "ASPEN_CLUSTER_SECRET=9d41e7a2c05b4f3e86a1d7c3b2e05f48\n"
SETTINGS = 'init = true\nhost = "127.0.0.1"\n'
INSTANCE_SETTINGS = f'{SETTINGS}quic_port = 7302\nhttp_addr = "127.0.0.1:8082"\ndns_port = 5302\n'
APT_SETTINGS = 'APT::Get::Assume-Yes "true";\nAPT::Install-Recommends "false";\n'
PYTHON = "/usr/lib/aspen/bin/python"
OLD = "/srv/old"
NEW = "/srv/new"


def host(*command: object) -> str:
    return subprocess.run(list(map(str, command)), stdout=subprocess.PIPE, text=True, check=True).stdout


def python_version(package: Path) -> str:
    """Return the version of Aspen in a package."""
    return re.search(r"/aspen_dns-(.+?)\.dist-info/", host("dpkg-deb", "--contents", package))[1]


def make_previous_package(package: Path, work: Path, target: Path) -> None:
    """Copy a package, with a lower version, another default configuration, and a module that is now gone."""
    tree = work / "previous"
    host("dpkg-deb", "--raw-extract", package, tree)
    (site_packages,) = tree.glob("usr/lib/aspen/lib/*/site-packages")
    (info,) = site_packages.glob("aspen_dns-*.dist-info")
    for file in (tree / "DEBIAN/control", info / "METADATA"):
        file.write_text(re.sub(r"(?m)^Version: .*", "Version: 0.0.1", file.read_text()))
    info.rename(site_packages / "aspen_dns-0.0.1.dist-info")
    (tree / "DEBIAN/md5sums").unlink()
    (tree / "etc/aspen/aspen.toml").write_text("# The previous default configuration.\n")
    (site_packages / "obsolete").mkdir()
    (site_packages / "obsolete/__init__.py").touch()
    host("dpkg-deb", "--root-owner-group", "-Znone", "--build", tree, target)


@pytest.fixture(scope="module")
def package() -> Path:
    return built_package()


@pytest.fixture(scope="module")
def machine(tmp_path_factory, package):
    """Yield an empty Debian that has the previous package in OLD/dist, and the current one in NEW/dist."""
    skip_unless_systemd_boots()
    work = tmp_path_factory.mktemp("deb")
    files = work / "files"
    old = files / OLD.lstrip("/") / "dist/aspen_previous.deb"
    new = files / NEW.lstrip("/") / "dist" / package.name
    old.parent.mkdir(parents=True)
    new.parent.mkdir(parents=True)
    shutil.copy(package, new)
    make_previous_package(package, work, old)
    # The package's dependencies are downloaded into apt's cache, but not installed.
    download = f"APT_CONFIG=$MMDEBSTRAP_APT_CONFIG apt-get install --yes --download-only {package}"
    bootstrap_debian(work / "debian", f"--customize-hook={download}", "--skip=cleanup/apt")
    with booted(work, files, base=work / "debian") as machine:
        machine.write("/etc/apt/apt.conf.d/test", APT_SETTINGS)
        yield machine


def shell(machine: Machine, script: str, directory: str = "/") -> str:
    """Run a script, and return its output including errors. pytest shows it with `-s`."""
    output = machine.block(f"exec 2>&1\ncd {directory}\n{script}", DEBIAN_FRONTEND="noninteractive")
    print(f"\n$ {script.strip()}\n{output}")
    return output


def running_version(machine: Machine) -> str:
    (member,) = json.loads(machine.block("aspen cluster status --json"))["members"]
    return member["version"]


def leftovers(machine: Machine) -> set[str]:
    """List the paths that are named after Aspen, apart from the test's own files and dpkg's database."""
    skipped = "-path /srv -o -path /usr/src -o -path /opt -o -path /var/lib/dpkg"
    return set(
        shell(machine, rf"find / -xdev \( {skipped} \) -prune -o -iname '*aspen*' -print -prune").split()
    )


def test_lintian_reports_no_errors(package):
    print(host("lintian", "--fail-on=error", "--tag-display-limit=0", package))


def test_install_needs_no_compiler(request, machine):
    build, install = blocks_for(request)["how-to/install.md"]
    assert build == "make deb\n"  # `make test-deb` has run it
    assert machine.run("sh", "-c", "ls /usr/bin/python3*").returncode != 0
    assert "aspen setup" in shell(machine, install, OLD)
    assert machine.run("sh", "-c", "command -v cc || command -v gcc || command -v pip").stdout == ""
    assert "Without compiled modules" not in shell(machine, "aspen version")


def test_bundled_python_finds_all_its_libraries(machine):
    script = """
import importlib, pathlib, sys, zoneinfo
for file in pathlib.Path(sys.prefix).glob("lib/python*/lib-dynload/*.so"):
    importlib.import_module(file.name.partition(".")[0])
zoneinfo.ZoneInfo("Europe/Berlin")
"""
    machine.do(PYTHON, "-c", script)


def test_bundled_python_ignores_the_packages_of_the_user(machine):
    assert machine.do(PYTHON, "-c", "import site; print(site.ENABLE_USER_SITE)") == "False"


def test_only_the_cas_of_the_system_are_trusted(machine):
    script = "import certifi, ssl; print(certifi.where(), *ssl.get_default_verify_paths()[:2])"
    trusted = machine.block(f"realpath $({PYTHON} -c '{script}')")
    assert set(trusted.split()) == {"/etc/ssl/certs/ca-certificates.crt", "/etc/ssl/certs"}


def test_no_path_of_the_build_remains(machine):
    paths = ["-e", f"{REPOSITORY}/", "-e", f"{sys.base_prefix}/lib"]
    assert machine.run("grep", "-rlF", *paths, "/usr/lib/aspen", "/usr/bin/aspen").stdout == ""


def test_copyright_covers_the_bundled_python(machine):
    text = machine.do("cat", "/usr/share/doc/aspen/copyright")
    names = set(re.findall(r"^=+\n(\S+) \d", text, re.MULTILINE))
    assert names >= {"python", "openssl", "libexpat", "libmpdec", "aioquic"}
    assert not names & {"pip", "tk", "ca-certificates"}


def test_unconfigured_node_is_not_started(machine):
    assert machine.show(SERVICE, "ActiveState") == "inactive"
    assert machine.show(SERVICE, "UnitFileState") == "disabled"


def test_only_the_service_can_read_the_configuration(machine):
    modes = machine.block("stat --format '%U:%G %a' /etc/aspen /etc/aspen/aspen.{toml,env}")
    assert modes.splitlines() == ["root:aspen 750", "root:aspen 640", "root:aspen 640"]


def test_monitoring_files_are_installed(machine):
    machine.block("cd /usr/share/aspen && ls prometheus/{prometheus,alerts}.yml grafana/aspen.json")
    machine.block("cd /usr/share/aspen/proxies && ls nginx.conf haproxy.cfg")


def test_nodes_start(machine):
    machine.write("/etc/aspen/aspen.toml", SETTINGS)
    machine.write("/etc/aspen/aspen.env", SECRETS)
    machine.write("/etc/aspen/two.toml", INSTANCE_SETTINGS)
    machine.write("/etc/aspen/two.env", INSTANCE_SECRETS)
    shell(machine, f"systemctl enable --now {SOCKET} {SERVICE} {INSTANCE} aspen-backup.timer")
    shell(machine, "aspen kv put greeting hello")
    shell(machine, "aspen zone create example.org --ns ns1 --record 'ns1 300 A 192.0.2.53'")


def test_reload_and_backup_have_their_programs(machine):
    shell(machine, f"systemctl reload {SERVICE} && systemctl start aspen-backup.service")


def test_upgrade_restarts_running_nodes(request, machine, package):
    (upgrade,) = blocks_for(request)["how-to/upgrade.md"]
    before = {unit: machine.show(unit, "InvocationID") for unit in (SERVICE, INSTANCE, SOCKET)}
    assert running_version(machine) != python_version(package)
    output = shell(machine, upgrade, NEW)
    assert "warning" not in output.lower()
    assert running_version(machine) == python_version(package)
    restarted = {unit for unit in before if machine.show(unit, "InvocationID") != before[unit]}
    assert restarted == {SERVICE, INSTANCE}


def test_upgrade_keeps_the_data(machine):
    assert shell(machine, "aspen kv get greeting") == "hello"
    assert "192.0.2.53" in shell(machine, "aspen dig ns1.example.org A --server 127.0.0.1:53")


def test_upgrade_keeps_the_configuration(machine):
    assert machine.do("cat", "/etc/aspen/aspen.toml") == SETTINGS.strip()
    assert machine.do("cat", "/etc/aspen/aspen.env") == SECRETS.strip()


def test_upgrade_leaves_a_stopped_node_stopped(machine):
    shell(machine, f"systemctl stop {INSTANCE} && dpkg-reconfigure aspen")
    assert machine.show(INSTANCE, "ActiveState") == "inactive"
    machine.systemctl(f"start {INSTANCE}")


def test_remove_stops_everything(request, machine):
    (remove,) = blocks_for(request)["how-to/install.md"]
    assert "warning" not in shell(machine, remove).lower()
    assert machine.block("systemctl list-units --all --no-legend 'aspen*'") == ""
    assert machine.run("pgrep", "--uid", "aspen").returncode == 1


def test_remove_keeps_only_configuration_and_data(machine):
    timer_stamp = "/var/lib/systemd/timers/stamp-aspen-backup.timer"
    assert leftovers(machine) == {"/etc/aspen", "/var/lib/aspen", "/var/backups/aspen", timer_stamp}


def test_reinstall_finds_the_data(machine):
    shell(machine, f"apt-get install ./dist/aspen_*.deb && systemctl enable --now {SERVICE}", NEW)
    assert shell(machine, "aspen kv get greeting") == "hello"


def test_purge_keeps_the_data_and_its_secret(machine):
    machine.block("rm /etc/aspen/two.*")  # The package didn't create these, so it wouldn't delete them.
    assert "Kept /var/lib/aspen" in shell(machine, "apt-get purge aspen")
    assert leftovers(machine) == {"/var/lib/aspen", "/var/backups/aspen"}
    assert machine.do("cat", "/var/lib/aspen/aspen.env.saved") == SECRETS.strip()
    assert "data.mdb" in shell(machine, "find /var/lib/aspen /var/backups/aspen -type f")


def test_package_is_configured_in_a_bare_chroot(machine):
    """The chroot has no systemd, /proc or /dev/shm."""
    script = """
        mount --bind / /mnt
        mount --bind /dev /mnt/dev
        mount -t tmpfs -o ro none /mnt/dev/shm
        chroot /mnt sh -c "dpkg --install /srv/new/dist/aspen_*.deb"
        ls /usr/lib/aspen/lib/*/site-packages/aspen/__pycache__
        chroot /mnt dpkg --purge aspen
    """
    output = shell(machine, f"unshare --mount sh -ec {shlex.quote(script)}")
    assert "bytecode" not in output


def test_purge_of_an_unused_package_leaves_nothing(machine):
    machine.block("rm -r /var/lib/aspen /var/backups/aspen")
    shell(machine, "apt-get install ./dist/aspen_*.deb && apt-get purge aspen", NEW)
    assert leftovers(machine) == set()
