"""Runs `aspen setup` under a real systemd. `test_deb_setup.py` adds other networks, mistakes and crashes."""

import json
import re
from contextlib import ExitStack

import pytest

from tests.support.packaging.booted import booted, install, skip_unless_systemd_boots

pytestmark = pytest.mark.slow


@pytest.fixture
def machines(lab, tmp_path):
    skip_unless_systemd_boots()
    install(tmp_path / "installed")
    lan = lab.network("lan")
    hosts = [lab.host(f"ns{i}").plug(lan, f"192.0.2.{i}/24") for i in (1, 2)]
    with ExitStack() as stack:
        yield [stack.enter_context(booted(host.folder, tmp_path / "installed", host.path)) for host in hosts]


def test_the_printed_command_adds_a_member_with_the_same_token_and_settings(machines):
    first, second = machines
    printed = first.block("aspen setup --origin aspen.example.com")
    assert "two members, which tolerate no failure" in second.block(printed.splitlines()[-1])
    assert first.block("dig +short @192.0.2.2 aspen.example.com SOA")
    assert second.show("aspen-backup.timer", "ActiveState") == "active"

    fields = dict(re.findall(r"^(\w+): +(\S+)$", printed, re.MULTILINE))
    first.write("/root/aspen.crt", second.block("aspen cluster certificates"))
    assert fields["Fingerprint"] in first.block("openssl x509 -in /root/aspen.crt -fingerprint -sha256")
    client = {"SSL_CERT_FILE": "/root/aspen.crt", "ASPEN_TOKEN": fields["Token"]}
    listed = first.block("aspen config list open_publishing --json --addr https://192.0.2.2:8443", **client)
    assert [setting["value"] for setting in json.loads(listed)["settings"]] == [False]
    assert "200" in second.block("aspen config list rrl_rate")

    for repeated in (first.block("aspen setup"), first.block("aspen setup --json")):
        assert fields["Token"] not in repeated
        assert "aspensetup" not in repeated
