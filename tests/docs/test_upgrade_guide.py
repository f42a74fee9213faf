"""Follows docs/how-to/upgrade.md on a machine with systemd, and checks the table of versions.

The guide's commands act on `aspen.service`. Two instances of `aspen@.service` stand in for the other
machines. tests/released/test_upgrade.py tests a rolling upgrade under load.
"""

import json
import re
import shutil
from collections.abc import Iterator

import pytest

from aspen.state.level import BASE_LEVEL, LEVEL
from tests.support.cli.documented import ROOT, blocks_for, fill_placeholders
from tests.support.packaging.booted import (
    SYSTEM_PYTHON,
    UNCOMPILED,
    Machine,
    booted,
    skip_unless_systemd_boots,
    wheels,
)
from tests.support.releases import PREVIOUS_RELEASE, RELEASES
from tests.support.waiting import wait_until

PAGE = "how-to/upgrade.md"
LEVELS_PAGE = (ROOT / "docs/reference/feature-levels.md").read_text("utf-8")
OLD_SOURCE = "/srv/old"
PROGRAM = "/usr/local/lib/aspen"
OTHERS = "aspen@two aspen@three"
ADDRESSES = {"aspen": "192.0.2.1", "two": "192.0.2.2", "three": "192.0.2.3"}
ADMIN_TOKEN = "admin-token-of-this-test"
SECRETS = f"ASPEN_CLUSTER_SECRET=3b0c5c1f6e7d4a9980a7f2e4d6c8b1a0\nASPEN_ADMIN_TOKEN={ADMIN_TOKEN}\n"


class Site:
    """A machine with three members."""

    def __init__(self, machine: Machine, pip_arguments: str, old_pip_arguments: str) -> None:
        self.machine = machine
        self._variables = {"PYTHON": SYSTEM_PYTHON, "PIP_ARGS": pip_arguments}
        self.old_build = UNCOMPILED | {"PIP_ARGS": old_pip_arguments}
        """The variables for installing the previous release."""

    def run(self, script: str, **variables: str) -> str:
        return self.machine.block(script, **self._variables | variables)

    def reinstall(self, script: str, **variables: str) -> None:
        """Run the steps for one node, and repeat the last until the node is ready, as the guide says."""
        steps, _, health = script.strip().rpartition("\n")
        self.run(steps, **variables)
        probe = f'if report=$(exec 2>&1; {health}); then echo "$report"; fi'
        wait_until(lambda: ", ready" in self.run(probe), "the node is ready", 60, 0.3)

    def configure(self) -> None:
        peers = [f"{address}:7300" for address in ADDRESSES.values()]
        for port, (name, address) in enumerate(ADDRESSES.items(), 8080):
            self.run(f"ip address add {address} dev lo")
            settings = (
                f'auto_cluster = 3\nhost = "{address}"\nhttp_addr = "127.0.0.1:{port}"\n'
                f"iroh.bootstrap_nodes = {peers}\ndns_server.workers = 0\n"
            )
            self.machine.write(f"/etc/aspen/{name}.toml", settings)
            # The other members keep running the old code, whichever version is installed.
            old_code = "" if name == "aspen" else f"PYTHONPATH={OLD_SOURCE}\n"
            self.machine.write(f"/etc/aspen/{name}.env", SECRETS + old_code)

    def wait_for_voters(self, *, old: int) -> None:
        """Wait until there are three voters, of which this many run the previous release."""

        def has_them() -> bool:
            members = json.loads(self.run("aspen cluster status --json"))["members"]
            versions = [each["version"] for each in members if each["role"] == "voter" and each["version"]]
            releases = [version.partition("+")[0] for version in versions]
            return len(releases) == 3 and releases.count(PREVIOUS_RELEASE.name) == old

        try:
            wait_until(has_them, f"{old} of three voters run {PREVIOUS_RELEASE}", 60, 0.3)
        except AssertionError as error:
            # The machine's files are gone after the test.
            error.add_note(self.machine.journal())
            error.add_note(self.run("aspen cluster status --json 2>&1 || true"))
            raise

    def wait_served(self, text: str) -> None:
        queries = "\n".join(f"dig @{each} -p 5300 +short www.example.org TXT" for each in ADDRESSES.values())
        wait_until(lambda: self.run(queries).split() == [f'"{text}"'] * 3, f"all serve {text}", 60, 0.3)

    def wait_logged(self, pattern: str) -> None:
        journal = "journalctl --unit 'aspen*' --output cat"
        wait_until(lambda: re.search(pattern, self.run(journal)), f"the log has {pattern}", 60, 0.3)


@pytest.fixture
def site(tmp_path) -> Iterator[Site]:
    """Yield a cluster that runs the previous release and has a signed zone."""
    skip_unless_systemd_boots()
    files = tmp_path / "files"
    shutil.copytree(PREVIOUS_RELEASE.tree(), files / OLD_SOURCE.lstrip("/"))
    (files / OLD_SOURCE.lstrip("/")).chmod(0o755)
    pip_arguments = wheels(files), wheels(files, OLD_SOURCE)
    with booted(tmp_path, files) as machine:
        site = Site(machine, *pip_arguments)
        site.run(f"make -C {OLD_SOURCE} install", **site.old_build)
        site.configure()
        site.run(f"systemctl enable --now aspen {OTHERS}")
        site.wait_for_voters(old=3)
        site.wait_logged("feature_level_raised")
        site.run("aspen zone create example.org --ns ns.example.net. --record 'www TXT before'")
        site.run("aspen zone secure example.org")
        yield site


@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.root
def test_upgrade_and_both_ways_back(request, site):
    prepare, upgrade, check, roll_back, move_aside, restore = blocks_for(request)[PAGE]
    site.run(prepare)
    site.run(f"touch {PROGRAM}/obsolete")
    site.reinstall(upgrade, ASPEN_BUILD_VERSION="99", **UNCOMPILED)
    site.wait_for_voters(old=2)
    assert "obsolete" not in site.run(f"ls {PROGRAM}")
    site.run("aspen record set www.example.org TXT during")
    site.run(f"cp -a {PROGRAM} /srv/new-program")  # A copy is much faster than another installation.

    site.reinstall(fill_placeholders(roll_back, old_source_directory=OLD_SOURCE), **site.old_build)
    site.wait_for_voters(old=3)
    site.wait_served("during")

    # Upgrade all members.
    site.run(f"""
        systemctl stop aspen {OTHERS}
        mv {PROGRAM} /srv/old-program
        mv /srv/new-program {PROGRAM}
        sed -i /PYTHONPATH/d /etc/aspen/*.env
        systemctl start aspen {OTHERS}
    """)
    site.wait_for_voters(old=0)
    site.wait_logged(f'"feature_level": ?{LEVEL}')
    site.run(check)
    site.run("aspen record set www.example.org TXT upgraded")

    # Rolling back is still possible unless the feature level has risen.
    site.run(f"""
        systemctl stop aspen {OTHERS}
        rm -r {PROGRAM}
        mv /srv/old-program {PROGRAM}
        systemctl start --no-block aspen
    """)
    if PREVIOUS_RELEASE.level < LEVEL:
        site.wait_logged(f"this cluster is at feature level {LEVEL}")
    else:
        site.run(f"systemctl start aspen {OTHERS}")
        site.wait_for_voters(old=3)
        site.wait_served("upgraded")
        site.run(f"systemctl stop {OTHERS}")

    site.run(move_aside)  # The instances have their data below the same directory.
    site.run(restore)
    site.run(f"systemctl start {OTHERS}")
    site.wait_for_voters(old=3)
    site.wait_served("before")
    site.run("aspen record set www.example.org TXT after")  # This needs the zone's private key.
    site.wait_served("after")


@pytest.mark.nightly
@pytest.mark.root
def test_switch_to_the_debian_package_and_back(request, site):
    """`make deb` or `make release` must have built the package."""
    switch, switch_back = blocks_for(request)[PAGE]
    site.machine.write(
        "/etc/apt/apt.conf.d/test", 'APT::Get::Assume-Yes "true";\nAPT::Install-Recommends "0";\n'
    )
    site.run(f"{switch.rstrip()} {OTHERS}")
    site.wait_for_voters(old=2)
    assert site.run("command -v aspen") == "/usr/bin/aspen"
    site.run("aspen record set www.example.org TXT during")

    remove, reinstall = fill_placeholders(switch_back, old_source_directory=OLD_SOURCE).split("\n", 1)
    site.run(remove)
    assert site.machine.run("pgrep", "--uid", "aspen").returncode == 1
    site.run(f"{reinstall.rstrip()} {OTHERS}", **site.old_build)
    site.wait_for_voters(old=3)
    site.wait_served("during")


def test_table_of_versions_matches_the_releases():
    rows = re.findall(r"^\| (\d+\.\d+\.\d+|Unreleased) \| (\d+) \| (\d+) \|", LEVELS_PAGE, re.MULTILINE)
    documented = {(name, int(level), int(schema)) for name, level, schema in rows}
    assert documented >= {(each.name, each.level, each.schema) for each in RELEASES if "." in each.name}
    assert max(level for _, level, _ in documented) == LEVEL


def test_guide_names_the_previous_release_and_both_levels():
    guide = " ".join((ROOT / "docs" / PAGE).read_text("utf-8").split())
    assert f"from {PREVIOUS_RELEASE} to this version" in guide
    assert f"works as long as `aspen cluster status` shows feature level {PREVIOUS_RELEASE.level}." in guide
    assert f"should be at feature level {LEVEL}," in guide
    assert ("doesn't raise the [feature level]" in guide) == (PREVIOUS_RELEASE.level == LEVEL)
    assert f"only in a cluster at level {BASE_LEVEL} or higher" in LEVELS_PAGE
