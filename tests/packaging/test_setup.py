"""Runs `aspen setup` under a real systemd. `test_deb_setup.py` adds other networks, mistakes and crashes."""

import json
import re
from contextlib import ExitStack

import pytest

from tests.support.packaging.booted import booted, install, skip_unless_systemd_boots
from tests.support.waiting import wait_until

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


@pytest.mark.nightly
def test_a_backup_and_the_secret_make_a_complete_first_node(machines):
    old, new = machines
    old.block("aspen setup --origin aspen.example.com")
    old.block("aspen zone create example.org --ns ns.example.net && aspen zone secure example.org")
    token = old.block("aspen token create reader --read cluster")
    old.block("aspen cluster backup /root/aspen.backup")
    secret = old.block("sed -n s/^ASPEN_CLUSTER_SECRET=//p /etc/aspen/aspen.env")
    new.write("/root/backup.txt", old.block("base64 /root/aspen.backup"))
    new.block("base64 --decode /root/backup.txt >/root/aspen.backup")
    restore = "aspen setup --restore /root/aspen.backup"
    set_aside = old.block(f"! {restore} 2>&1").splitlines()[-1]

    files = new.block("ls -lR --full-time /etc/aspen /var/lib/aspen 2>&1 || true")
    assert "doesn't decrypt" in new.block(f"! {restore} 2>&1", ASPEN_CLUSTER_SECRET=secret[::-1])
    assert secret not in new.block(f"{restore} --dry-run", ASPEN_CLUSTER_SECRET=secret)
    assert new.block("ls -lR --full-time /etc/aspen /var/lib/aspen 2>&1 || true") == files

    old.block(set_aside)
    new.write("/root/aspen.env", old.block("cat /etc/aspen/aspen.env") + "\n")
    new.block("install -m 600 /root/aspen.env /etc/aspen/aspen.env")
    printed = new.block(f"{restore} 2>&1")
    print(printed)
    for unit in ("aspen.service", "aspen-backup.timer"):
        assert (new.show(unit, "ActiveState"), new.show(unit, "UnitFileState")) == ("active", "enabled")
    assert not new.block("find /var/lib/aspen ! -user aspen")
    assert "has a node's data" in new.block(f"! {restore} 2>&1")

    print(old.block(f"{printed.splitlines()[-1]} 2>&1"))
    assert old.block("aspen cluster check").count("in sync") == 2
    old.block(f"aspen cluster status --token {token}")
    assert old.block("dig +short @192.0.2.2 ns1.aspen.example.com | sort").split() == [
        "192.0.2.1",
        "192.0.2.2",
    ]
    new.block("aspen record set www.example.org A 192.0.2.80")
    assert "RRSIG" in old.block("dig +dnssec @192.0.2.2 www.example.org")

    # The node can read the file that was put back, so it takes a new admin token without a restart.
    rotated = "a1" * 32
    new.block(f"sed -i 's/^ASPEN_ADMIN_TOKEN=.*/ASPEN_ADMIN_TOKEN={rotated}/' /etc/aspen/aspen.env")
    new.systemctl("reload aspen")
    use_token = ("/usr/local/bin/aspen", "token", "list", "--token", rotated)
    wait_until(lambda: new.run(*use_token).returncode == 0, "the new token works")


@pytest.mark.nightly
def test_acme_prints_the_delegation_and_a_private_url_once(machines):
    first, second = machines
    create = "aspen setup --origin dns.example.com --acme 2>&1"
    first.block("systemd-run --unit other python3 -m http.server 443")
    wait_until(lambda: ":443" in first.block("ss -ltn"), "another program has the port")
    assert "in use by" in first.block(f"! {create}")
    assert first.block("ls /etc/aspen").split() == ["aspen.env", "aspen.toml"]
    first.systemctl("stop other")
    assert json.loads(first.block(f"{create} --dry-run --json"))["new_cluster"]["acme"]

    printed = first.block(create)
    joined = second.block(f"{printed.splitlines()[-1]} 2>&1")
    repeated = first.block(create)
    print(printed, joined, repeated, sep="\n\n")
    assert "warning" not in printed + joined + repeated
    assert re.findall(r"^  (\S+) +3600 +(\w+) +(\S+)$", joined, re.MULTILINE) == [
        ("dns.example.com.", "NS", "ns1.dns.example.com."),
        ("ns1.dns.example.com.", "A", "192.0.2.1"),
        ("ns1.dns.example.com.", "A", "192.0.2.2"),
    ]
    token = re.search(r"Relay: +https://dns.example.com/pkarr/(\S+)", printed)[1]
    assert token not in joined + repeated
    assert "aspen token create" in repeated
    publish = "aspen pkarr publish --key /root/key 'a TXT b' --relay http://127.0.0.1:8080/pkarr"
    second.block(f"{publish}/{token}")
    assert "403" in second.block(f"! {publish} 2>&1")

    remedy = re.search("`(.*)`", first.block("! aspen setup --no-acme 2>&1").splitlines()[-1])[1]
    first.block(remedy)
    assert json.loads(first.block("aspen setup --no-acme --json"))["relay_url"] is None
