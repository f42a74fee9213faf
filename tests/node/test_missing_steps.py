"""A node that lacks a step of its setup names that step."""

import socket
from collections import defaultdict

import pytest
from structlog.testing import capture_logs

from aspen.api import KvClient, RaftControlClient, WriteCommand
from aspen.client import NodeClient
from aspen.config import HttpsConfig
from aspen.errors import ClientError, ConfigError, ControlPlaneError, KeyValueStoreError
from aspen.node import bootstrap_node
from tests.support.real_node import COOKIE, HOST, config_of, url_of

# A node that is joining or has lost its disk says the same, so the harmless steps must come first.
INIT_STEP = (
    "not initialized.*try another node.*--ticket.*Only if no cluster exists.*--init.*aspen cluster init"
)


@pytest.mark.source
async def test_node_without_a_cluster_says_how_to_get_one(tmp_path, monkeypatch):
    monkeypatch.setattr("aspen.base.limits.RAFT_PROPOSE_MS", 1)
    monkeypatch.setattr("aspen.base.limits.RAFT_READ_MS", 1)
    with capture_logs() as logs:
        node = await bootstrap_node(config_of(tmp_path, node_id=1, cluster_secret=COOKIE, profile="lan"))
    async with node, NodeClient(url_of(node)) as client:
        (waiting,) = [entry for entry in logs if entry["event"] == "waiting_for_cluster"]
        assert "--init" in waiting["says"]
        for method, path, status, code in (
            ("GET", "/cluster-ticket", 409, "no_cluster"),
            ("PUT", "/v1/kv/greeting", 503, "no_leader"),
            ("GET", "/v1/kv/greeting", 503, "no_leader"),
        ):
            with pytest.raises(ClientError, match=INIT_STEP) as raised:
                await client.request(method, path)
            assert (raised.value.status, raised.value.code) == (status, code)
        with pytest.raises(ClientError, match=INIT_STEP):
            await client.request("GET", "/v1/kv/greeting", {"consistency": "stale"})
        with pytest.raises(KeyValueStoreError.Timeout, match=INIT_STEP):
            await KvClient(node).write(WriteCommand.Set("greeting", "hello"))
        with pytest.raises(ControlPlaneError.NotInitialized, match=INIT_STEP):
            await RaftControlClient(node).current_state()


@pytest.mark.parametrize(
    "setting", ["quic_port", "dns_port", "http_addr", "admin_addr", "port", "dot_port", "doq_port"]
)
async def test_port_in_use_names_its_setting(tmp_path, setting):
    is_udp = setting in ("quic_port", "doq_port")
    with socket.socket(type=socket.SOCK_DGRAM if is_udp else socket.SOCK_STREAM) as taken:
        taken.bind((HOST, 0))
        ports = defaultdict(int, {setting: taken.getsockname()[1]})
        https = HttpsConfig(port=ports["port"], dot_port=ports["dot_port"], doq_port=ports["doq_port"])
        config = config_of(
            tmp_path,
            {"dns_port": ports["dns_port"], "https_config": https},
            node_id=1,
            cluster_secret=COOKIE,
            quic_port=ports["quic_port"],
            http_addr=f"{HOST}:{ports['http_addr']}",
            admin_addr=f"{HOST}:{ports['admin_addr']}",
        )
        with pytest.raises(ConfigError, match=rf"in use: .* change (dns_server.https_config.)?{setting} "):
            await bootstrap_node(config)
