"""ddclient and inadyn with the settings of docs/how-to/dynamic-updates.md, and tokens with rules on an
earlier version."""

import re
import shutil
import subprocess

import pytest

from tests.support.cli.documented import blocks_for
from tests.support.e2e.clients import texts
from tests.support.e2e.cluster import Cluster, started
from tests.support.e2e.releases import WITH_ROOT, released, tree_of

pytestmark = pytest.mark.long
NAME = "home.example.com"


def token_of(node) -> str:
    node.told("zone", "create", "example.com", "--ns", "ns.example.net.")
    return node.told("token", "create", "router", "--write=zone:example.com", f"--only={NAME} A")["token"]


@pytest.mark.skipif(not all(map(shutil.which, ("ddclient", "inadyn"))), reason="needs ddclient and inadyn")
def test_clients_set_their_address_while_leaders_change(request, cluster, tmp_path):
    token, file = token_of(cluster.leader()), tmp_path / "settings"
    ((ddclient, inadyn),) = blocks_for(request).values()
    file.touch(0o600)

    def update(node, address: str, settings: str, *command: object) -> None:
        settings = settings.replace("dns.example.com", f"{node.host}:{node.http_port}")
        settings = re.sub(r"ssl ?= ?\w+", "ssl=no", settings.replace("<token>", token))
        settings = settings.replace("use=if, if=ppp0", f"use=ip, ip={address}")
        file.write_text(settings.replace('iface = "ppp0"', f'checkip-command = "echo {address}"'))
        done = subprocess.run(command, capture_output=True, text=True, timeout=60)
        assert done.returncode == 0, done
        cluster.wait_caught_up()
        assert all(texts(each.dig(NAME, "A"), "A") == [address] for each in cluster.living), done

    for prefix in ("", "custom-"):  # by version; without its file inadyn asks the machine's resolver
        (tmp_path / f"{prefix}{NAME}.cache").write_text("192.0.2.1")
    for turn, node in enumerate(cluster.followers()):
        if turn:
            cluster.leader().kill()
            cluster.leader()
        run = ("ddclient", "-daemon=0", "-file", file, "-cache", tmp_path / f"{turn}.cache")
        update(node, f"198.51.100.{turn + 1}", ddclient, *run)
        run = ("inadyn", "--once", "--foreground", "--no-pidfile", "-f", file, f"--cache-dir={tmp_path}")
        update(node, f"203.0.113.{turn + 1}", inadyn, *run)
    assert not any(token.partition(".")[2] in node.log() for node in cluster)


def test_an_earlier_version_gives_a_token_with_rules_no_right(tmp_path):
    cluster = Cluster(tmp_path, 2)
    new, old = cluster
    _, old.tree = tree_of(tmp_path / "old", lambda: released(WITH_ROOT))
    with started(cluster):
        bearer = {"Authorization": f"Bearer {token_of(new)}"}
        cluster.wait_caught_up()
        for method, path in (("POST", "/records"), ("POST", "/import"), ("DELETE", "")):
            assert old.request(method, f"/v1/zones/example.com{path}", b"", bearer).status == 403
