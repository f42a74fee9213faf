"""Runs the manual's installation and compaction commands on a fresh machine with systemd."""

import json
from subprocess import CalledProcessError

import pytest

from tests.support.cli.documented import blocks_for
from tests.support.packaging.booted import (
    SOURCES,
    SYSTEM_PYTHON,
    UNCOMPILED,
    booted,
    skip_unless_systemd_boots,
    wheels,
)

pytestmark = [pytest.mark.slow, pytest.mark.nightly, pytest.mark.root]

SERVICE = "aspen.service"
COOKIE = "ASPEN_CLUSTER_SECRET=3b0c5c1f6e7d4a9980a7f2e4d6c8b1a0\n"
SETTINGS = "/etc/aspen/aspen.toml"


@pytest.fixture(scope="module")
def fresh_machine(tmp_path_factory):
    """Yield a machine without Aspen, and the environment variables for `make` on it."""
    skip_unless_systemd_boots()
    work = tmp_path_factory.mktemp("boot")
    try:
        pip_arguments = wheels(work / "first")
    except CalledProcessError:
        pytest.skip("no network to fetch the tools that build the package")
    with booted(work, work / "first") as machine:
        yield machine, {"PYTHON": SYSTEM_PYTHON, "PIP_ARGS": pip_arguments, **UNCOMPILED}


def test_documented_install(request, fresh_machine):
    machine, environment = fresh_machine
    install, enable, verify, sockets = blocks_for(request)["how-to/install.md"]
    # The service must start even if the installation ran with a strict umask.
    # So must it if Python is reached through a home directory, as it is with pyenv.
    machine.do("ln", "--symbolic", SYSTEM_PYTHON, "/root/python3")
    output = machine.block(f"umask 077\n{install}", **environment | {"PYTHON": "/root/python3"})
    assert "Without compiled modules" in output
    assert "Aspen is installed in /usr/local/lib/aspen" in output
    assert machine.block("stat -c %F /usr/local/bin/aspen") == "regular file"  # SELinux follows a link.
    program = "/usr/local/lib/aspen"
    assert machine.run("sh", "-c", f"ls {program}/lib/python*/site-packages/pip").returncode != 0
    for path in (SOURCES, f"{program}.new"):  # the build paths must not be embedded
        assert machine.run("grep", "-rlF", path, program).stdout == ""
    settings = machine.do("cat", SETTINGS).replace("# init = true", "init = true")
    settings = settings.replace('# host = "192.0.2.1"', 'host = "127.0.0.1"')
    machine.write(SETTINGS, settings)
    machine.write("/etc/aspen/aspen.env", COOKIE)
    check = f"aspen config check {SETTINGS}"
    output = machine.block(f"{check} --json")
    checked = json.loads(output)
    assert (checked["unit"], checked["still_needed"]) == (SERVICE, [])
    assert checked["settings"]["data_dir"]["value"] == "/var/lib/aspen"
    as_in_an_image = f"mount -t tmpfs none /run && {check} --json"
    assert machine.block(f"unshare --mount sh -c '{as_in_an_image}'") == output
    as_nobody = "setpriv --reuid=nobody --regid=nogroup --clear-groups"
    assert "aspen.env (Permission denied" in machine.block(f"! {as_nobody} {check} 2>&1")
    shown = machine.block(f"exec 2>&1\n{enable}{verify}")
    assert "ready" in shown
    assert "node_started" in shown  # in the journal
    assert machine.answers_dns("-p", "5300")
    # Apprise must work in the unit's sandbox. The node's own key-value store serves as the webhook.
    machine.block("aspen notifications add 'json://127.0.0.1:8080/v1/kv/message?method=PUT'")
    assert "Aspen: test message" in machine.block("aspen notifications test && aspen kv get message")
    machine.block("aspen notifications remove json")
    machine.write(SETTINGS, f'{settings}\n[dns_server.https_config]\ndomains = ["localhost"]\n')
    machine.block(sockets)
    assert machine.answers_dns("+notcp")
    assert machine.answers_dns("+tcp")
    machine.do("curl", "--silent", "--insecure", "--fail", "https://127.0.0.1/healthz")
    for unit in (SERVICE, "aspen-dns.socket", "aspen-doq.socket"):
        assert machine.do("systemctl", "is-enabled", unit) == "enabled"


def test_documented_compaction(request, fresh_machine):
    machine, _ = fresh_machine
    in_place, elsewhere = blocks_for(request)["reference/data-directory.md"]
    machine.do("/usr/local/bin/aspen", "kv", "put", "kept", "as it was")
    for block in (in_place, elsewhere):
        assert "compacted the store" in machine.block(block)
        assert machine.do("/usr/local/bin/aspen", "kv", "get", "kept").strip() == "as it was"
