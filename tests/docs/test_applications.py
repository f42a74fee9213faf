"""Follows the guides to pkarr records, services, keys and locks from a client machine, with limited tokens.

The node has the secrets and the configuration of docs/how-to/production.md, but is its cluster's only member.
"""

import asyncio
import json
import re
import shlex
import sys
from collections.abc import Iterator
from typing import NamedTuple

import pytest

from aspen.client import Client
from tests.support.cli.documented import block_with, blocks_for, fill_placeholders
from tests.support.lab.machines import Machine, on_one_lan
from tests.support.lab.public_dns import NODE_COMMAND
from tests.support.programs import needs
from tests.support.real_node import real_node, url_of
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.root, needs("openssl", "curl", "dig")]

URL = "https://192.0.2.1:8443"
PYTHON = shlex.quote(sys.executable)


class Site(NamedTuple):
    node: Machine
    client: Machine

    def create_token(self, name: str, resource: str) -> str:
        return json.loads(self.node.run(f"aspen token create {name} --write {resource} --json"))["token"]


@pytest.fixture(scope="module")
def site(tmp_path_factory) -> Iterator[Site]:
    config = block_with("production.md", "auto_cluster").replace("auto_cluster = 3", "init = true")
    with on_one_lan(tmp_path_factory.mktemp("applications"), 4) as (node, _, _, client):
        node.run(block_with("production.md", "ASPEN_CLUSTER_SECRET="))
        node.write("/etc/aspen/aspen.toml", config)
        # Without the systemd unit, neither the node nor the commands read aspen.env by themselves.
        node.environment = dict(line.split("=") for line in node.run("cat /etc/aspen/aspen.env").split())
        node.start(NODE_COMMAND, "node_started")
        client.write("tls.crt", node.run("cat /etc/aspen/tls.crt"))
        client.environment = {"ASPEN_ADDR": URL, "SSL_CERT_FILE": str(client.home / "tls.crt")}
        wait_until(lambda: client.succeeds(f"curl -f --cacert tls.crt {URL}/readyz"), "readiness", 60, 0.2)
        yield Site(node, client)


def test_packet_is_published_from_another_machine(request, site):
    (lookup,) = blocks_for(request)["how-to/pkarr.md"]
    publish = re.sub("publish|resolve", rf"\g<0> --relay {URL}/pkarr", block_with("pkarr.md", "keygen"))
    assert "signature verified" in site.client.run(publish)
    assert site.client.run(lookup) == '"addr=192.0.2.1:7300"\n'


def test_keys_are_denied(request, site):
    (script,) = blocks_for(request)["how-to/pkarr.md"]
    key = "y" * 52
    deny, listing, allow = fill_placeholders(script, key=[key, key]).splitlines()
    token = site.create_token("moderator", "packets")
    site.node.run(deny, ASPEN_TOKEN=token)
    shown = site.node.run(listing, ASPEN_TOKEN=token)
    assert key in shown
    assert "abuse" in shown
    site.node.run(allow, ASPEN_TOKEN=token)
    assert key not in site.node.run(listing, ASPEN_TOKEN=token)


def test_instance_is_registered_and_drained(request, site):
    set_view, register, check, maintenance = blocks_for(request)["how-to/services.md"]
    site.node.run(set_view)
    listing, lookup = check.splitlines()
    drain, undrain = maintenance.splitlines()
    client = site.client
    token = site.create_token("web", "keys:aspen/services/web/")
    client.host.set_hosts({"web": client.host.address})  # the web server looks up its own name
    client.start(f"{PYTHON} -m http.server --bind {client.host.address} 80", "Serving HTTP")

    client.start(register.strip(), "registered", ASPEN_TOKEN=token)
    wait_until(lambda: client.run(lookup) == "192.0.2.4\n", "the instance is in DNS", 30)
    assert "web-1" in client.run(listing, ASPEN_TOKEN=token)

    client.run(drain, ASPEN_TOKEN=token)
    wait_until(lambda: client.run(lookup) == "", "the instance has left DNS", 30)
    client.run(undrain, ASPEN_TOKEN=token)
    wait_until(lambda: client.run(lookup) == "192.0.2.4\n", "the instance is back in DNS", 30)


def test_key_is_served_over_dns(request, site):
    set_prefix, script = blocks_for(request)["how-to/kv.md"]
    site.node.run(set_prefix)
    token = site.create_token("dns", "keys:dns/")
    assert site.client.run(script, ASPEN_TOKEN=token).endswith('\n"8000"\n')


def test_deleted_key_is_restored(request, site):
    (restore,) = blocks_for(request)["how-to/kv.md"]
    site.node.run("aspen kv put app/colour blue && aspen kv delete app/colour")
    changes = site.node.run("aspen kv watch app/colour --from 1 --count 2")
    deleted_at = int(re.search(r"(\d+)\s+delete", changes)[1])
    site.node.run(fill_placeholders(restore, revision=str(deleted_at - 1)))
    assert site.node.run("aspen kv get app/colour -o -") == "blue"


async def test_python_candidate_campaigns_again(request, tmp_path):
    (program,) = blocks_for(request)["how-to/kv.md"]
    names = {}
    exec(program, names)
    terms = asyncio.Queue()

    async def lead(term):
        terms.put_nowait(term)
        await asyncio.Event().wait()

    async with real_node(tmp_path) as node, Client([url_of(node)]) as client:
        candidate = asyncio.create_task(names["campaign"](client, "a", lead))
        first_term = await terms.get()
        await client.kv_delete_prefix("scheduler/")
        assert await terms.get() > first_term
        candidate.cancel()
        await asyncio.wait([candidate])
        assert (await client.kv_scan("scheduler/")).entries == ()


def test_python_program_takes_a_lock(request, site):
    (program,) = blocks_for(request)["how-to/kv.md"]
    site.client.write("report.py", program.replace("…", site.create_token("report", "keys:nightly-report/")))
    site.client.run(f"{PYTHON} report.py")
    # The lock's own key is gone again.
    assert site.node.run("aspen kv scan nightly-report/ --keys-only") == "nightly-report/status\n"
