"""Settings and flags that version 0.1.0 accepted under other names or in other sections still work."""

import shlex
from pathlib import Path

import pytest

from aspen.config import ClusterBootstrapConfig, RelayMode, setting_types
from aspen.config.joined import JOINED_FILE
from aspen.config.sources import LoadedConfig, load_config
from aspen.errors import ConfigError
from tests.support.cli.runner import aspen

SECTIONS = {
    "": "node_id data_dir host ractor_port cookie http_addr control_backend heartbeat_interval_ms "
    "election_timeout_min_ms election_timeout_max_ms peers iroh",
    "iroh.": "secret_key relay_url relay_mode relay_urls enable_gossip gossip_ticket enable_mdns "
    "enable_dns_discovery dns_discovery_url enable_pkarr enable_pkarr_dht enable_pkarr_relay "
    "include_pkarr_direct_addresses pkarr_republish_delay_secs pkarr_relay_url bootstrap_nodes "
    "enable_raft_auth",
    "dns_server.": "enable dns_port port http_addr https_config origin data_dir enable_dht_fallback",
}
NAMES = {prefix + name for prefix, names in SECTIONS.items() for name in names.split()}
IROH_BLOCKS = (
    'bootstrap_nodes = ["node1.aspen.example.com", "node2.aspen.example.com"]',
    'pkarr_relay_url = "http://localhost:8080"',
    "enable_mdns = false\nenable_dns_discovery = true\nenable_pkarr = true\nenable_pkarr_dht = true",
    'enable_mdns = true\nenable_gossip = true\nenable_pkarr = false\nrelay_mode = "disabled"',
    'enable_gossip = true\n[dns_server]\nenable = true\nport = 5300\norigin = "cluster.internal"',
)
COOKIE = "correct horse battery"


@pytest.fixture(autouse=True)
def in_empty_directory(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)


def valid(toml: str) -> ClusterBootstrapConfig:
    (file := Path("block.toml")).write_text(toml)
    environment = {"ASPEN_COOKIE": COOKIE, "ASPEN_NODE_ID": "1", "ASPEN_DATA_DIR": "node"}
    loaded = load_config(config_file=file, environment=environment, flags={})
    loaded.validate()
    return loaded.config


@pytest.fixture
def refusal_of(monkeypatch):
    """Return the error for an `aspen-node` command line, or "" if the node would start."""

    def validate_and_end(loaded, validate=LoadedConfig.validate):
        validate(loaded)
        raise SystemExit(0)

    def run(line: str) -> str:
        with monkeypatch.context() as patched:
            patched.setattr(LoadedConfig, "validate", validate_and_end)
            done = aspen("node", "run", "--data-dir", "node", *shlex.split(line)[1:], code=None)
        assert done.exit_code == (2 if done.stderr else 0), line
        return done.stderr

    return run


def test_old_names_are_settings():
    assert NAMES - {*setting_types(), *(path.rpartition(".")[0] for path in setting_types())} == set()


def test_old_sections_keep_their_meaning():
    for block in IROH_BLOCKS:
        valid(f"[iroh]\n{block}")
    server = valid(
        '[dns_server]\nenable = true\ndns_port = 5300\nhttp_addr = "0.0.0.0:8080"\n'
        'origin = "cluster.aspen.local"\ndata_dir = "/var/lib/aspen/dns"\nenable_dht_fallback = true\n'
    )
    assert (server.dns_port, server.http_listen) == (5300, ("0.0.0.0", 8080))
    assert (server.dns_server.all_origins, server.iroh.enable_raft_auth) == (("cluster.aspen.local",), True)
    client = valid(
        '[dns_server]\nenable = false\n[iroh]\nenable_pkarr = true\npkarr_relay_url = "https://internal"\n'
        'enable_dns_discovery = true\ndns_discovery_url = "dns://internal:5300"\nenable_pkarr_dht = false\n'
        'relay_mode = "custom"\nrelay_urls = ["https://us.internal", "https://eu.internal"]\n'
    )
    assert client.dns_server.enable is False
    assert (client.iroh.relay_mode, len(client.iroh.relay_urls)) == (RelayMode.CUSTOM, 2)


def test_cookie_sets_the_cluster_secret():
    assert valid("").cluster_secret == ClusterBootstrapConfig(cookie=COOKIE).cluster_secret == COOKIE


def test_later_source_wins_across_the_names_of_the_secret():
    for variable, flag in ("ASPEN_COOKIE", "cluster_secret"), ("ASPEN_CLUSTER_SECRET", "cookie"):
        loaded = load_config(config_file=None, environment={variable: "another secret"}, flags={flag: COOKIE})
        assert loaded.config.all_cluster_secrets == (COOKIE,)


def test_one_source_cannot_give_two_secrets():
    with pytest.raises(ConfigError, match="different values") as raised:
        load_config(config_file=None, environment={}, flags={"cookie": COOKIE, "cluster_secret": "another"})
    assert COOKIE not in str(raised.value)


def test_cookie_is_not_shown(monkeypatch):
    monkeypatch.setenv("ASPEN_COOKIE", COOKIE)
    shown = aspen("config", "show", "--json").stdout
    assert "ASPEN_COOKIE" in shown
    assert COOKIE not in shown + repr(ClusterBootstrapConfig(cookie=COOKIE))


def test_cookie_in_a_joined_file_is_read():
    Path(JOINED_FILE).write_text(f'node_id = 1\ncookie = "{COOKIE}"\n')
    loaded = load_config(config_file=None, environment={}, flags={"data_dir": "."})
    assert loaded.config.cluster_secret == COOKIE


def test_aspen_node_needs_its_own_cluster_secret(refusal_of):
    line = "aspen-node --node-id 1 --relay-url https://relay.example --enable-dns-discovery --enable-pkarr"
    assert "cluster_secret: " in refusal_of(line)
    assert "an example from the documentation" in refusal_of(f"{line} --cookie production-cluster-secret")
    assert refusal_of(f"{line} --cookie 'of my own making'") == ""
    # The ticket says whether a secret is needed.
    assert refusal_of("aspen-node --node-id 2 --ticket TICKET") == ""
