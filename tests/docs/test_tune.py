"""Starts a node with all settings of the tuning guide."""

import pytest

from tests.support.cli.documented import blocks_for
from tests.support.lab.guide_settings import configure
from tests.support.lab.machines import on_one_lan
from tests.support.lab.public_dns import NODE_COMMAND
from tests.support.programs import needs
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.root]

SECRETS = {
    "ASPEN_CLUSTER_SECRET": "c47e09b2d6a1f8353e7b90d2a4c6f118",
    "ASPEN_ADMIN_TOKEN": "71f3a8c05d9e2b46a0c8e5d7f1b3924e",
}


@needs("dig", "curl", "openssl")
def test_tuned_node_serves_another_machine(request, tmp_path):
    *fragments, list_workers = blocks_for(request)["how-to/tune.md"]
    with on_one_lan(tmp_path, 2, **SECRETS) as (server, client):
        configure(server, *fragments, "init = true", without=("auto_cluster", "iroh"))
        server.start(NODE_COMMAND, "node_started")

        def count_workers() -> tuple[int, int]:
            metrics = server.run(list_workers, ASPEN_TOKEN=SECRETS["ASPEN_ADMIN_TOKEN"])
            return metrics.count("aspen_dns_worker"), metrics.count("aspen_http_worker")

        wait_until(lambda: count_workers() == (4, 2), "all workers are running", 60, 0.2)
        client.write("tls.crt", server.run("cat /etc/aspen/tls.crt"))
        publish = "aspen pkarr publish --key test.key --relay https://192.0.2.1:8443/pkarr '@ TXT hello'"
        client.run(publish, SSL_CERT_FILE="tls.crt")
        look_up = "dig @192.0.2.1 +short $(aspen pkarr show test.key).aspen.example.com TXT"
        assert client.run(look_up) == '"hello"\n'
