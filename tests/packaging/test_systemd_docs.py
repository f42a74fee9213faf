"""What the documentation has an operator type, on a machine with systemd that has no Aspen yet."""

import json
from subprocess import CalledProcessError

import pytest

from tests.support.cli.documented import blocks_for
from tests.support.e2e.processes import wait_until
from tests.support.packaging.booted import (
    SOURCES,
    SYSTEM_PYTHON,
    UNCOMPILED,
    booted,
    skip_without_a_boot,
    wheels,
)

SERVICE = "aspen.service"
COOKIE = "ASPEN_CLUSTER_SECRET=3b0c5c1f6e7d4a9980a7f2e4d6c8b1a0\n"
SETTINGS = "/etc/aspen/aspen.toml"


@pytest.fixture(scope="module")
def bare(tmp_path_factory):
    """A machine without Aspen, and what `make` is told there."""
    skip_without_a_boot()
    work = tmp_path_factory.mktemp("boot")
    try:
        pip_arguments = wheels(work / "first")
    except CalledProcessError:
        pytest.skip("no network to fetch the tools that build the package")
    with booted(work, work / "first") as machine:
        yield machine, {"PYTHON": SYSTEM_PYTHON, "PIP_ARGS": pip_arguments, **UNCOMPILED}


def test_installing_as_the_page_says(request, bare):
    machine, environment = bare
    install, enable, sockets = blocks_for(request)["how-to/install.md"]
    told = machine.block(install, **environment)
    assert "Without compiled modules" in told
    assert "Aspen is installed in /usr/local/lib/aspen" in told
    program = "/usr/local/lib/aspen"
    assert machine.run("sh", "-c", f"ls {program}/lib/python*/site-packages/pip").returncode != 0
    for path in (SOURCES, f"{program}.new"):  # where it was made
        assert machine.run("grep", "-rlF", path, program).stdout == ""
    settings = machine.do("cat", SETTINGS).replace("# init = true", "init = true")
    settings = settings.replace('# host = "192.0.2.1"', 'host = "127.0.0.1"')
    machine.write(SETTINGS, settings)
    machine.write("/etc/aspen/aspen.env", COOKIE)
    check = f"aspen config check {SETTINGS}"
    told = machine.block(f"{check} --json")
    checked = json.loads(told)
    assert (checked["unit"], checked["still_needed"]) == (SERVICE, [])
    assert checked["settings"]["data_dir"]["value"] == "/var/lib/aspen"
    as_in_an_image = f"mount -t tmpfs none /run && {check} --json"
    assert machine.block(f"unshare --mount sh -c '{as_in_an_image}'") == told
    somebody = "setpriv --reuid=nobody --regid=nogroup --clear-groups"
    assert "aspen.env (Permission denied" in machine.block(f"! {somebody} {check} 2>&1")
    shown = machine.block(enable)
    assert "ready" in shown
    assert "node_started" in shown  # in the journal
    assert machine.answers_dns("-p", "5300")
    machine.write(SETTINGS, f'{settings}\n[dns_server.https_config]\ndomains = ["localhost"]\n')
    machine.block(sockets)
    assert machine.answers_dns("+notcp")
    assert machine.answers_dns("+tcp")
    machine.do("curl", "--silent", "--insecure", "--fail", "https://127.0.0.1/healthz")
    for unit in (SERVICE, "aspen-dns.socket", "aspen-doq.socket"):
        assert machine.do("systemctl", "is-enabled", unit) == "enabled"


def test_a_store_is_made_smaller_as_the_page_says(request, bare):
    machine, _ = bare
    in_place, elsewhere = blocks_for(request)["reference/data-directory.md"]
    machine.do("/usr/local/bin/aspen", "kv", "put", "kept", "as it was")
    for block in (in_place, elsewhere):
        assert "compacted the store" in machine.block(block)
        assert machine.do("/usr/local/bin/aspen", "kv", "get", "kept").strip() == "as it was"


def test_upgrading_as_the_page_says(request, bare):
    """What was installed above is the leader of two; the other member lives on the same machine."""
    machine, environment = bare
    (upgrade,) = blocks_for(request)["how-to/upgrade.md"]
    ticket = machine.do("/usr/local/bin/aspen", "cluster", "ticket", "--signed")
    machine.write("/etc/aspen/two.env", f"ASPEN_TICKET={ticket}\n")
    settings = 'host = "127.0.0.1"\nquic_port = 7302\nhttp_addr = "127.0.0.1:8082"\ndns_server.port = 5302\n'
    machine.write("/etc/aspen/two.toml", settings)
    machine.do("systemctl", "start", "aspen@two.service")
    wait_until(lambda: "2 voters" in machine.journal(), "the second has its vote", 60, 0.3)
    old_program, old_pid = "/usr/local/lib/aspen/of-before", machine.show(SERVICE, "MainPID")
    machine.do("touch", old_program)
    assert "ready" in machine.block(upgrade, **environment)
    assert machine.show(SERVICE, "MainPID") != old_pid
    assert machine.run("test", "-e", old_program).returncode == 1
    status = json.loads(machine.do("/usr/local/bin/aspen", "cluster", "status", "--json"))
    assert [member["role"] for member in status["members"]] == ["voter", "voter"]
