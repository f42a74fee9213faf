"""Tests for configuration loading, validation and error messages.

In increasing precedence, the sources are defaults, environment variables, the TOML file and flags.
"""

# ruff: noqa: E501  a row of a table is one line: an input and its answer

import difflib
import json
import os
import shutil
import stat
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from aspen import config as settings
from aspen.base import limits
from aspen.config import ClusterBootstrapConfig, DnsServerConfig, IrohConfig, parse_address, parse_peer
from aspen.config.cluster import permission_fix_command
from aspen.config.joined import JOINED_FILE, read_joined
from aspen.config.security import apply_security_defaults, security_report
from aspen.config.sources import LoadedConfig, load_config
from aspen.config.values import CONFIG_KEY_PARTS
from aspen.errors import ConfigError, IdentityError
from aspen.identity import Identity
from tests.support.cli.runner import aspen, on_terminal

pytestmark = pytest.mark.usefixtures("empty_folder_and_environment")

PEER, OTHER = (Identity.from_seed(bytes([n]) * 32) for n in (7, 8))
CLUSTER_SECRET = "correct horse battery"
TOKEN = "a-token-of-sixteen-and-more"
HTTPS = "[dns_server.https_config]\n"
FILE = Path("aspen.toml")
ONLY_NEGATED = (
    "has only negated networks: also list those that it includes, or 0.0.0.0/0 and ::/0 for everybody"
)


@pytest.fixture(autouse=True)
def _with_room_on_the_disk(fill_disk):
    fill_disk(80)  # the highest usage that causes no warning


def expand_placeholders(text: str) -> str:
    for name, replacement in {
        "KEY2": OTHER.z32,
        "KEY": PEER.z32,
        "LONG": "x" * 256,
        "DIR": os.getcwd(),
    }.items():
        text = text.replace(name, replacement)
    return text


def load(toml: str | bytes = "", environment: dict[str, str] | None = None, **flags: object) -> LoadedConfig:
    """Load a configuration. The required settings are supplied through the environment."""
    FILE.write_bytes(expand_placeholders(toml).encode() if isinstance(toml, str) else toml)
    needed = {
        "ASPEN_NODE_ID": "1",
        "ASPEN_CLUSTER_SECRET": CLUSTER_SECRET,
        "ASPEN_DATA_DIR": os.path.abspath("n"),
    }
    return load_config(config_file=FILE, environment=needed | (environment or {}), flags=flags)


def load_error(toml: str | bytes = "", environment: dict[str, str] | None = None, **flags) -> ConfigError:
    with pytest.raises(ConfigError) as caught:
        load(toml, environment, **flags).validate()
    return caught.value


def make_config(**changes: object) -> ClusterBootstrapConfig:
    """Build a configuration in code, as a program that embeds a node would."""
    return ClusterBootstrapConfig(
        **{"node_id": 1, "cookie": CLUSTER_SECRET, "data_dir": Path("n"), **changes}
    )


# --- sources ----------------------------------------------------------------------------------


def test_defaults_are_the_documented_ones():
    config = ClusterBootstrapConfig()
    assert (config.host, config.dns_port, config.quic_port) == ("127.0.0.1", 5300, 7300)
    assert config.http_listen == ("127.0.0.1", 8080)
    assert config.heartbeat_interval_ms == 500
    assert (config.election_timeout_min_ms, config.election_timeout_max_ms) == (1500, 3000)
    iroh = config.iroh
    assert (iroh.enable_gossip, iroh.enable_mdns, iroh.enable_pkarr) == (True, True, False)
    assert config.iroh.pkarr_republish_delay_secs == 600
    assert config.dns_server.all_origins == ("aspen.test", "aspen.local")
    assert load().validate() == []


def test_source_precedence_and_origin():
    toml = 'quic_port = 2\nnode_id = 3\nprofile = "lan"\nelection_timeout_max_ms = 3000\n'
    loaded = load(toml + "dns_server.port = 5301", {"ASPEN_QUIC_PORT": "1", "ASPEN_HOST": "::1"}, node_id=4)
    for name, value, origin in (
        ("host", "::1", "environment variable ASPEN_HOST"),
        ("quic_port", 2, "aspen.toml"),
        ("node_id", 4, "flag --node-id"),
        ("dns_port", 5301, "aspen.toml, as dns_server.port"),
        ("heartbeat_interval_ms", 50, "profile lan (aspen.toml)"),
        ("election_timeout_min_ms", 150, "profile lan (aspen.toml)"),
        ("election_timeout_max_ms", 3000, "aspen.toml"),
    ):
        assert (getattr(loaded.config, name), loaded.origin(name)) == (value, origin)
    assert loaded.origin("iroh.enable_mdns") == "default"
    by_variable = load_config(config_file=None, environment={"ASPEN_CONFIG": str(FILE)}, flags={})
    assert by_variable.config.node_id == 3
    config = make_config(profile="lan", election_timeout_max_ms=3000)
    assert (config.heartbeat_interval_ms, config.election_timeout_max_ms, config.validate()) == (50, 3000, [])


def test_setting_aliases():
    assert load("dns_server.dns_port = 5399", dns_port=5300).config.dns_port == 5300
    assert load("dns_port = 5301", {"ASPEN_DNS_SERVER_DNS_PORT": "5302"}).config.dns_port == 5301
    both = '[dns_server]\norigin = "a.example."\norigins = [".", "B.example"]'
    assert load(both).config.dns_server.all_origins == ("a.example", ".", "b.example")
    with pytest.raises(ConfigError, match="same setting"):
        make_config(dns_port=1, dns_server=DnsServerConfig(port=2))


def test_environment_variables_of_every_type():
    environment = {
        "ASPEN_IROH_ENABLE_MDNS": "false",
        "ASPEN_DNS_SERVER_ORIGINS": "a.example, b.example",
        "ASPEN_DNS_SERVER_HTTPS_CONFIG_PORT": "8444",
        "ASPEN_PROFILE": "lan",
        "ASPEN_CONTROL_BACKEND": "RaftActor",
        "ASPEN_PEERS": "",
        "ASPEN_ADDR": "the client's, not ours",
        "ASPEN_TOKEN": "also the client's",
        "HOME": "/root",
    }
    config = load("", environment).config
    assert config.iroh.enable_mdns is False
    assert config.dns_server.origins == ["a.example", "b.example"]
    assert config.dns_server.https_config.port == 8444
    assert (config.profile.name, config.heartbeat_interval_ms) == ("LAN", 50)
    assert (config.control_backend.name, config.peers) == ("RAFT", [])
    assert len({path.replace(".", "_") for path in settings.setting_types()}) == len(settings.setting_types())


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_windows_encodings_are_accepted(encoding):
    config = load('node_id = 7\r\n[dns_server]\r\nnsid = "Büro"\r\n'.encode(encoding)).config
    assert (config.node_id, config.dns_server.nsid) == (7, "Büro")


def test_peers_are_read():
    text = f"2@{PEER.z32}@[::1]:7301"
    peer = parse_peer(text)
    assert (peer.node_id, peer.endpoint_id, peer.address) == (2, PEER.endpoint_id, ("::1", 7301))
    assert parse_peer(f"3@{PEER.endpoint_id.hex()}").address is None
    assert [len(make_config(node_id=own, peers=[text]).manual_peers) for own in (1, 2)] == [1, 0]
    for bad in ("", "x@y", f"2@{PEER.z32}@h:1@x"):
        with pytest.raises(ConfigError):
            parse_peer(bad)


def test_addresses_are_read():
    assert parse_address("x", "[::]:53") == ("::", 53)
    assert parse_address("x", "localhost:0") == ("localhost", 0)
    for bad in ("::1:53", "host", ":80", "host:", "host:70000", "host:٣"):
        with pytest.raises(ConfigError):
            parse_address("x", bad)
    hosts = ["127.8.8.8", "::1", "0.0.0.0", "example.com"]
    assert [*filter(settings.is_loopback, hosts)] == hosts[:2]


def test_cert_mode_spellings_and_inference():
    for mode, spellings in {
        "manual": ['cert_mode = "manual"', 'cert_file = "a.pem"\nkey_file = "a.key"'],
        "lets_encrypt": ['cert_mode = "lets_encrypt"', 'cert_mode = "LetsEncrypt"', 'cert_mode = "acme"'],
        "self_signed": ['cert_mode = "Self_Signed"', 'cert_mode = "self-signed"', "port = 8443"],
    }.items():
        for lines in spellings:
            https = load(HTTPS + lines).config.dns_server.https_config
            assert (https.mode, https.dot_port, https.doq_port) == (mode, 8853, 8853), lines


# --- errors -------------------------------------------------------------------------------------

UNREADABLE = {
    "auto_cluster = 17": "auto_cluster: 17 is not an integer from 0 to 16",
    "node_id = -1": "node_id: -1 is not an integer from 0 to 9007199254740991",
    'node_id = "1"': "node_id: '1' is not an integer from 0 to 9007199254740991",
    "node_id = 9223372036854775808": "node_id: 9223372036854775808 is not an integer from 0 to 9007199254740991",
    "cookie_file = 'x'": "no such setting: cookie_file (did you mean cluster_secret_file?)",
    "nod_id = 1": "no such setting: nod_id (did you mean node_id?)",
    "[iroh]\nenable_mds = true": "no such setting: iroh.enable_mds (did you mean iroh.enable_mdns?)",
    "iroh = 3": "iroh is a section, not a value",
    "[server]\nx = 1": "no such setting: server",
    "node_id = ": "invalid TOML: Invalid value (at end of document)",
    "cluster_secret = 7391445": "cluster_secret: not a string",
    'cluster_secret = "correct horse battery"\ncluster_secret_file = "x"': "give cluster_secret or cluster_secret_file, not both",
    "election_timeout_max_ms = 3600001": "election_timeout_max_ms: 3600001 is not an integer from 0 to 3600000",
    'control_backend = "paxos"': "control_backend: 'paxos' is not one of raft, deterministic",
    'profile = "wan"': "profile: 'wan' is not one of default, lan",
    'log_level = "loud"': "log_level: 'loud' is not one of debug, info, warning, error",
    'log_format = "xml"': "log_format: 'xml' is not one of auto, console, json",
    "dns_port = 65536": "dns_port: 65536 is not an integer from 0 to 65535",
    "quic_port = -1": "quic_port: -1 is not an integer from 0 to 65535",
    "dns_port = 5300\n[dns_server]\nport = 5301": "dns_port and dns_server.port are the same setting, but have different values",
    'peers = "2@KEY"': "peers: '2@KEY' is not a list of strings",
    '[iroh]\nrelay_mode = "sometimes"': "iroh.relay_mode: 'sometimes' is not one of default, custom, disabled",
    "[dns_server]\nworkers = 65": "dns_server.workers: 65 is not an integer from 0 to 64",
    '[dns_server]\ncookies = "maybe"': "dns_server.cookies: 'maybe' is not one of off, on, required",
    '[dns_server]\nstale_answers = "lie"': "dns_server.stale_answers: 'lie' is not one of mark, refuse",
    '[dns_server.https_config]\nacme_challenge = "dns-02"': "dns_server.https_config.acme_challenge: 'dns-02' is not one of http-01, tls-alpn-01, dns-01",
    "[pkarr]\nretention_secs = 0": "pkarr.retention_secs: 0 is not an integer of at least 1",
}
INVALID = {
    "node_id = 0": "node_id must not be 0: to run a single node, set init (ASPEN_INIT=true). In a cluster, give each node a unique positive ID, or set ticket or auto_cluster to have one assigned. An installed node, new or without its data, can use `aspen setup` instead",
    "init = true\nauto_cluster = 3": "init and auto_cluster can't be combined: both bootstrap a cluster",
    'init = true\nticket = "aspenx"': "init and ticket can't be combined: init bootstraps a new cluster, ticket joins an existing one",
    "learner = true\nauto_cluster = 3": "learner and auto_cluster can't be combined: a learner must join with a ticket",
    "replace_after_secs = 3600": "replace_after_secs requires auto_cluster, which makes new nodes wait as spares",
    "auto_cluster = 3\nreplace_after_secs = 29": "replace_after_secs must be 0 or at least 30, to give a node time to restart",
    'cluster_secret = ""': "cluster_secret: the cluster secret is empty: set ASPEN_CLUSTER_SECRET to the same text on every node",
    'cluster_secret = "   "': "cluster_secret: the cluster secret is empty: set ASPEN_CLUSTER_SECRET to the same text on every node",
    'cluster_secret = "production-cluster-secret"': "cluster_secret: the cluster secret is an example from the documentation: choose another one",
    'cluster_secret = "short"': "cluster_secret: the cluster secret is shorter than 8 characters",
    'cluster_secret_file = "/no/such/file"': "cluster_secret_file: can't read /no/such/file: No such file or directory",
    'cluster_secret_accepted = ["short"]': "cluster_secret_accepted, entry 1: the cluster secret is shorter than 8 characters",
    'cluster_secret_accepted = ["aaaaaaaa1","aaaaaaaa2","aaaaaaaa3","aaaaaaaa4","aaaaaaaa5"]': "cluster_secret_accepted: more than 4 entries; remove unused ones",
    'admin_token = " "': "admin_token is empty",
    'admin_token_accepted = ["a-token-of-its-own"]': "admin_token_accepted requires admin_token",
    "heartbeat_interval_ms = 0": "heartbeat_interval_ms must be greater than 0",
    "election_timeout_min_ms = 0": "election_timeout_min_ms must be greater than 0",
    "election_timeout_max_ms = 0": "election_timeout_max_ms must be greater than 0; election_timeout_max_ms (0) must be greater than election_timeout_min_ms (1500)",
    "election_timeout_min_ms = 3000\nelection_timeout_max_ms = 3000": "election_timeout_max_ms (3000) must be greater than election_timeout_min_ms (3000)",
    'data_dir = "/no/such/parent/node"': "data_dir: its parent directory /no/such/parent does not exist: create it first",
    'control_backend = "deterministic"': "control_backend: only raft can run a node",
    'http_addr = "8080"': "http_addr: '8080' is not host:port (or [v6]:port)",
    'http_addr = "::1:8080"': "http_addr: '::1:8080' is not host:port (or [v6]:port)",
    'admin_addr = "0.0.0.0:8081"': "admin_addr 0.0.0.0:8081 is not loopback: set admin_token, or bind 127.0.0.1",
    'peers = ["2"]': "peers: '2' is not <node id>@<endpoint id>[@host:port]",
    'peers = ["0@KEY"]': "peers: '0@KEY': the node ID must be from 1 to 9007199254740991",
    'peers = ["2@short"]': "peers: '2@short': a z-base-32 key has 52 characters, not 5",
    'peers = ["2@KEY@host"]': "peers: 'host' is not host:port (or [v6]:port)",
    'peers = ["2@KEY", "2@KEY2"]': "peers: node 2 is listed with two different endpoint IDs",
    'trusted_proxies = ["!10.0.0.1"]': f"trusted_proxies {ONLY_NEGATED}",
    '[dns_server]\nquery_acl = ["!10.0.0.1"]': f"dns_server.query_acl {ONLY_NEGATED}",
    '[dns_server]\nrrl_exempt = ["!10.0.0.1"]': f"dns_server.rrl_exempt {ONLY_NEGATED}",
    'proxy_from = ["!10.0.0.1"]': f"proxy_from {ONLY_NEGATED}",
    'trusted_proxies = ["10.0.0.1/8"]': "trusted_proxies: 10.0.0.1/8 has host bits set",
    '[iroh]\nsecret_key = "abcd"': "iroh.secret_key must be 64 hexadecimal digits",
    "[iroh]\nenable_pkarr = true\npkarr_republish_delay_secs = 0": "iroh.pkarr_republish_delay_secs must be greater than 0",
    '[iroh]\npkarr_relay_url = "ftp://x"': "iroh.pkarr_relay_url: 'ftp://x' is not an http or https URL",
    '[dns_server]\norigin = "a..b"': "dns_server.origins: 'a..b' is not a domain name",
    'node_name = "db 1"': "node_name: 'db 1' is not a single word of at most 64 characters",
    '[dns_server]\nrrl_exempt = ["10.0.0"]': "dns_server.rrl_exempt: '10.0.0' is not an address or a network such as 192.0.2.0/24",
    '[dns_server]\nquery_acl = ["everybody"]': "dns_server.query_acl: 'everybody' is not an address or a network such as 192.0.2.0/24",
    '[dns_server]\nnsid = "LONG"': "dns_server.nsid: longer than the DNS limit of 255 bytes",
    '[dns_server]\ndht_bootstrap_nodes = ["router"]': "dns_server.dht_bootstrap_nodes: 'router' is not host:port (or [v6]:port)",
    '[dns_server.https_config]\ncert_mode = "manual"': "dns_server.https_config: cert_mode manual requires cert_file and key_file",
    '[dns_server.https_config]\ncert_mode = "self_signed"\ncert_file = "a"': "dns_server.https_config: cert_file and key_file don't apply to cert_mode self_signed",
    '[dns_server.https_config]\ncert_mode = "acme"\ndomains = ["a.test"]\ncert_file = "a"': "dns_server.https_config: cert_file and key_file must be set together",
    "[dns_server.https_config]\ndot_port = 8443": "dns_server.https_config: port and dot_port are both 8443: HTTPS and DoT need different ports",
    '[dns_server.https_config]\ndomains = ["a..b"]': "dns_server.https_config.domains: 'a..b' is not a domain name",
    '[dns_server.https_config]\ncert_mode = "lets_encrypt"': "dns_server.https_config: cert_mode lets_encrypt requires domains",
    '[dns_server.https_config]\ncert_mode = "acme"\ndomains = ["a.example"]\nacme_directory = "http://x/"': "dns_server.https_config.acme_directory must be an https:// URL",
    '[dns_server.https_config]\ncert_mode = "acme"\ndomains = ["a.example", "192.0.2.1"]\nacme_eab_kid = "k"': "dns_server.https_config: acme_eab_kid and acme_eab_hmac_key must be set together",
    '[dns_server.https_config]\ncert_mode = "acme"\ndomains = ["a.example"]\nacme_eab_kid = "k"\nacme_eab_hmac_key = "no/secret"': "dns_server.https_config.acme_eab_hmac_key is not base64url",
    '[pkarr]\ndenied_keys = ["short"]': "pkarr.denied_keys: 'short': a z-base-32 key has 52 characters, not 5",
}
WARNINGS = {
    "heartbeat_interval_ms = 1500": "heartbeat_interval_ms (1500) is not below election_timeout_min_ms (1500): followers will start elections although the leader is healthy",
    "election_timeout_min_ms = 999": "election_timeout_min_ms (999) is below 1000 outside the lan profile",
    "election_timeout_max_ms = 10001": "election_timeout_max_ms (10001) is above 10000: writes will be unavailable for a long time if the leader fails",
    'http_addr = "127.0.0.1:80"': "http_addr uses a well-known port (127.0.0.1:80): binding it requires privileges, and another program may already be using it",
    'admin_addr = "127.0.0.1:443"': "admin_addr uses a well-known port (127.0.0.1:443): binding it requires privileges, and another program may already be using it",
    'host = "0.0.0.0"\nhttp_addr = "0.0.0.0:8080"': "http_addr 0.0.0.0:8080 is not a loopback address and neither admin_addr nor admin_token is set: the kv and cluster routes are not served",
    'trusted_proxies = ["192.0.2.1", "::/0"]': 'a proxy on this machine forwards to the port that also serves the admin routes: set admin_addr = "127.0.0.1:8081"',
    'admin_token = "short"': "admin_token is shorter than 16 characters",
    'admin_token = "long enough for a token"\nadmin_token_accepted = ["short"]': "admin_token_accepted is shorter than 16 characters",
    "[iroh]\nenable_pkarr = true\nenable_pkarr_dht = false\nenable_pkarr_relay = false": "iroh.enable_pkarr_relay and enable_pkarr_dht are both off: enable_pkarr has no effect",
    "[iroh]\nenable_pkarr = true\ninclude_pkarr_direct_addresses = false": "iroh.include_pkarr_direct_addresses is off and no relay is set: there is nothing to publish",
    '[iroh]\npkarr_relay_url = "http://localhost:8080"': "iroh.pkarr_relay_url has no effect: iroh.enable_pkarr is off",
    f'peers = ["22@{Identity.from_hex("11" * 32).z32}"]\n[iroh]\nenable_mdns = false': "peers: no entry has an address, and no discovery method that could find one is on: write <node id>@<endpoint id>@host:port",
    "ractor_port = 0": "ractor_port has no effect: nodes use quic_port for connections between them",
    '[dns_server]\ndata_dir = "/var/lib/aspen/dns"': "dns_server.data_dir has no effect: records are stored in the top-level data_dir",
    '[dns_server.https_config]\ncert_mode = "acme"\ndomains = ["a.example"]': "dns_server.https_config: certificates from the Let's Encrypt staging CA are only for testing: set letsencrypt_prod to get trusted ones",
}
KEY_PARTS = "a." * CONFIG_KEY_PARTS + "a"
LONGEST = "x" * limits.CONFIG_TEXT_CHARS
SHORT_ERRORS = {
    '[iroh]\nrelay_mode = "custom"': "relay_urls",
    HTTPS + 'cert_mode = "lets_encrypt"\ndomains = ["*.example.com"]': "wildcard domains require",
    "node_id = 7\n".encode("utf-16-le"): "line 1: the text is not UTF-8: save it as UTF-8",
    # Configuration files of other programs
    '[dependencies]\niroh-dns-server = { version = "0.x" }': "aspen.toml: no such setting: dependencies; this looks like a",
    "[features]\ndefault = []": "aspen.toml: no such setting: features; this looks like a Cargo.toml",
    "[mainline]\nenabled = true": "aspen.toml: no such setting: mainline; write [dns_server] with enable_dht",
    "[https]\nport = 8443": "aspen.toml: no such setting: https; write [dns_server.https_config]",
    # Oversized input
    "#" * (limits.CONFIG_FILE_BYTES + 1): f"it is longer than {limits.CONFIG_FILE_BYTES} bytes",
    "a = " + "[" * 5_000: "nested too deeply",
    "a = " + "{a=" * 5_000: "nested too deeply",
    f"\n{KEY_PARTS} = 1": "parts (at line 2)",
    "[" + KEY_PARTS.replace("a", " 'b' ") + "]": "parts (at line 1)",
    "node_id = " + "9" * 5_000: "invalid TOML",
    "node_id = [" + "'abc', " * 10_000 + "]": "is not an integer",
    f"{'a' * 100_000} = 1": "no such setting: aaa",
    f'data_dir = "{LONGEST}x"': f"longer than {limits.CONFIG_TEXT_CHARS} characters",
    f'data_dir = "{LONGEST}"': "File name too long",
    f'peers = ["{LONGEST}"]': "is not <node id>@<endpoint id>",
}


@pytest.mark.parametrize("toml", UNREADABLE)
def test_parse_errors_name_the_file(toml):
    assert str(load_error(toml)) == f"aspen.toml: {expand_placeholders(UNREADABLE[toml])}"


@pytest.mark.parametrize("toml", INVALID)
def test_invalid_settings_are_rejected(toml):
    assert str(load_error(toml)) == expand_placeholders(INVALID[toml])


@pytest.mark.parametrize("toml", WARNINGS)
def test_warnings(toml):
    assert load(toml).validate() == [WARNINGS[toml]]


@pytest.mark.parametrize("toml", SHORT_ERRORS, ids=SHORT_ERRORS.values())
def test_error_messages_stay_short(toml):
    error = load_error(toml)
    assert SHORT_ERRORS[toml] in str(error)
    assert len(str(error)) < len(error.problems) * 3 * limits.CONFIG_SHOWN_CHARS


def test_errors_name_the_variable_or_flag():
    modes = "default, custom, disabled"
    for name, text, says in (
        ("ASPEN_NODE_ID", "one", ": node_id: 'one' is not an integer from 0 to 9007199254740991"),
        ("ASPEN_COOKIE_FILE", "x", ": no such setting (did you mean ASPEN_CLUSTER_SECRET_FILE?)"),
        ("ASPEN_NODEID", "1", ": no such setting (did you mean ASPEN_NODE_ID?)"),
        ("ASPEN_INIT", "perhaps", ": init: 'perhaps' is not true or false"),
        ("ASPEN_IROH_RELAY_MODE", "never", f": iroh.relay_mode: 'never' is not one of {modes}"),
    ):
        assert str(load_error("", {name: text})) == f"environment variable {name}{says}"
    assert str(load_error(node_id=0)) == INVALID["node_id = 0"]
    too_high = load_error(dns_port=70000)
    assert str(too_high) == "flag --dns-port: dns_port: 70000 is not an integer from 0 to 65535"
    assert str(load_error(profile="wan")) == "flag --profile: profile: 'wan' is not one of default, lan"
    with pytest.raises(ConfigError, match=r"absent\.toml"):
        load_config(config_file=Path("absent.toml"), environment={}, flags={})


def test_config_built_in_code_is_validated():
    all_three = "(?=.*node_id)(?=.*cluster_secret)(?=.*heartbeat_interval_ms)"
    for config, says in (
        (make_config(node_id="1"), "node_id"),
        (make_config(control_backend="deterministic"), "control_backend"),
        (make_config(data_dir="/no/such/parent/node"), "/no/such/parent"),
        (make_config(dns_server=DnsServerConfig(workers=65)), "workers"),
        (ClusterBootstrapConfig(heartbeat_interval_ms=0), all_three),
    ):
        with pytest.raises(ConfigError, match=says):
            config.validate()
    (warning,) = make_config(iroh=IrohConfig(dns_discovery_url="dns://127.0.0.1")).validate()
    assert "no effect" in warning


def test_full_disk_warns_but_production_certificates_do_not(fill_disk):
    fill_disk(81)
    loaded = load(HTTPS + 'cert_mode = "acme"\ndomains = ["a.example"]\nletsencrypt_prod = true')
    assert loaded.validate() == ["data_dir: its disk is 81 % full"]


def test_repeated_errors_are_truncated(monkeypatch):
    named = limits.CONFIG_PROBLEMS_LISTED
    monkeypatch.setattr(difflib, "get_close_matches", searches := Mock(wraps=difflib.get_close_matches))
    unknown = load_error("".join(f"nod_id{n} = 1\n" for n in range(5_000))).problems
    assert "no such setting: nod_id0 (did you mean node_id?)" in unknown[0]
    assert unknown[-1].endswith(f"{5_000 - named} more unknown settings")
    variables = load_error("", {f"ASPEN_X{n}": "1" for n in range(5_000)}).problems
    assert searches.call_count == 2 * named
    entries = load_error(f"peers = {['x'] * 5_000}").problems
    assert entries[-1] == f"peers: {5_000 - named} more problems like these"
    assert len(unknown) == len(variables) == len(entries) == named + 1
    assert max(map(len, unknown + variables + entries)) < 3 * limits.CONFIG_SHOWN_CHARS


def test_file_size_is_limited(tmp_path):
    assert load("node_id = 7\n".ljust(limits.CONFIG_FILE_BYTES, "#")).config.node_id == 7
    FILE.write_text("0" * (limits.SECRET_FILE_BYTES + 1))
    with pytest.raises(IdentityError, match=f"longer than {limits.SECRET_FILE_BYTES} bytes"):
        Identity.load(FILE)
    for text in ("#" * (limits.CONFIG_FILE_BYTES + 1), "a = " + "[" * 5_000):
        Path(JOINED_FILE).write_text(text)
        with pytest.raises(ConfigError, match=SHORT_ERRORS[text].removeprefix("it is ")):
            read_joined(tmp_path)


# --- security ---------------------------------------------------------------------------------


def test_authentication_cannot_be_disabled():
    for enable_pkarr, why in (
        (False, "nodes always authenticate each other"),
        (True, "nodes discovered through a public directory (iroh.enable_pkarr) must be authenticated"),
    ):
        config = make_config(iroh=IrohConfig(enable_raft_auth=False, enable_pkarr=enable_pkarr))
        text = f"iroh.enable_raft_auth = false is overruled: {why}"
        assert apply_security_defaults(config) == {"iroh.enable_raft_auth": text}
        assert config.iroh.enable_raft_auth
        assert apply_security_defaults(config) == {}


@pytest.mark.parametrize(
    ("toml", "environment", "topic", "says"),
    [
        ("", {}, "trust", "cluster secret from environment variable ASPEN_CLUSTER_SECRET"),
        ('cluster_secret_file = "DIR/cookie"', {}, "trust", "cluster secret in the file DIR/cookie; 1 more accepted from other nodes"),
        ("", {}, "admin", "this machine at 127.0.0.1:8080, without a token: root, the node's user, members of sudo and wheel"),
        (f'admin_token = "{TOKEN}"', {}, "admin", "this machine at 127.0.0.1:8080, with the token"),
        ('http_addr = "0.0.0.0:8080"', {}, "admin", "not served: http_addr is open to the network, and there is no admin_token"),
        (f'http_addr = "0.0.0.0:8080"\nadmin_token = "{TOKEN}"', {}, "admin", "all clients of 0.0.0.0:8080, with the token; over plain HTTP others can read the token"),
        ('http_addr = "0.0.0.0:8080"', {"ASPEN_ADMIN_ADDR": ""}, "admin", "not served: http_addr is open to the network, and there is no admin_token"),
        ('http_addr = "0.0.0.0:8080"\nadmin_addr = "127.0.0.1:8081"', {}, "admin", "this machine at 127.0.0.1:8081, without a token: root, the node's user, members of sudo and wheel"),
        ("[iroh]\nenable_pkarr = true", {}, "peers", "at 0.0.0.0:7300, authenticated by identity key and cluster secret, encrypted by QUIC (required by iroh.enable_pkarr); also on IPv6 if this machine or a peer has no IPv4"),
        ("[iroh]\nenable_mdns = false\nenable_gossip = false", {}, "announced", "nowhere"),
        ("[dns_server]\nenable = false", {}, "dns", "off"),
        (f'admin_token = "{TOKEN}"\n[dns_server.https_config]\nhost = "::"', {}, "admin", "all clients of [::]:8443 (HTTPS) and this machine at 127.0.0.1:8080, with the token"),
        ('[dns_server.https_config]\nhost = "0.0.0.0"', {}, "publishing", "accepts signed packets from everybody at 0.0.0.0:8443 (HTTPS) and this machine at 127.0.0.1:8080, for any key, 2/s per address"),
        ('admin_addr = "10.0.0.1:81"\ntrusted_proxies = ["::1"]', {}, "publishing", "accepts signed packets from everybody at 10.0.0.1:81 and this machine at 127.0.0.1:8080, for any key, 2/s per address; also through the proxies ::1"),
        ("[dns_server]\nenable = false\n[dns_server.https_config]\nport = 8443", {}, "encrypted", "HTTPS; certificate self_signed"),
        ("", {"ASPEN_CLUSTER_SECRET": ""}, "trust", "no cluster secret yet: set ASPEN_CLUSTER_SECRET"),
        ("", {}, "identity", "DIR/n/identity.key, which will be created, readable only by its owner"),
        ('ticket = "aspensigned…"', {"ASPEN_CLUSTER_SECRET": ""}, "trust", "no cluster secret yet: the signed ticket contains it"),
        ("[iroh]\nrelay_server = true", {}, "relays", "for nodes that know the cluster secret, at /relay"),
        ("[dns_server.https_config]", {}, "encrypted", "HTTP and DNS are not encrypted (no https_config)"),
        ("[dns_server.https_config]\nport = 8443", {}, "encrypted", "HTTPS, DoT, DoQ; certificate self_signed"),
    ],
)  # fmt: skip
def test_security_report(toml, environment, topic, says):
    Path("cookie").touch(0o600)
    Path("cookie").write_text("the new one of all\nthe old one of all\n")
    loaded = load(toml, environment)
    report = security_report(loaded.config, loaded.origin)
    assert report[topic] == expand_placeholders(says)
    assert not any(secret in str(report) for secret in (TOKEN, "one of all", CLUSTER_SECRET))


@pytest.mark.parametrize(
    ("acl", "clients"),
    [
        (["!10.9.0.0/16"], "everybody except 10.9.0.0/16"),
        (["!10.9.0.0/16", "10.0.0.0/8"], "10.0.0.0/8 except 10.9.0.0/16"),
        (["!10.0.0.0/8", "10.9.0.1"], "!10.0.0.0/8, 10.9.0.1 (the longest prefix decides)"),
        (["!10.0.0.0/8", "10.0.0.0/8"], "nobody"),
    ],
)
def test_security_report_explains_negated_networks(acl, clients):
    loaded = load(f"[dns_server]\nquery_acl = {acl}")
    assert security_report(loaded.config, loaded.origin)["dns"].startswith(f"answers {clients} at ")


def test_security_report_includes_enabled_socket_units(tmp_path, monkeypatch):
    units = shutil.copytree(Path(__file__).parents[2] / "deploy/systemd", tmp_path / "units")
    monkeypatch.setattr("aspen.base.systemd.UNIT_DIRECTORIES", [units])
    monkeypatch.setattr("aspen.cli.node.installed._query_systemctl", lambda _unit: {})
    config = tmp_path / "node.toml"
    config.write_text('host = "127.0.0.1"\n[dns_server.https_config]\ndot_port = 8853\n')
    (units / "aspen.service").write_text(f"[Service]\nExecStart=aspen node run --config {config}\n")
    (units / "sockets.target.wants").mkdir()
    for name in ("aspen-dns.socket", "aspen-doq.socket", "aspen-https.socket"):
        (units / "sockets.target.wants" / name).symlink_to(units / name)
    output = aspen("config", "check", str(config)).stdout
    assert "answers everybody at [::]:53 or [::]:853 (DoQ) and this machine at 127.0.0.1:8853 (DoT)" in output
    assert "DoH for everybody at [::]:443 (HTTPS) and this machine at 127.0.0.1:8080" in output
    assert "packets from everybody at [::]:443 (HTTPS)" in output


def test_cluster_secret_flag_overrides_the_file_and_is_reported():
    loaded = load('cluster_secret_file = "/no/such/file"', cluster_secret="of the command line")
    assert loaded.config.all_cluster_secrets == ("of the command line",)
    assert "every process on this machine can see" in security_report(loaded.config, loaded.origin)["trust"]


def test_no_secret_is_shown():
    loaded = load(f'admin_token = "{TOKEN}"\niroh.secret_key = "{"ab" * 32}"')
    assert not any(secret in f"{loaded!r} {loaded.config}" for secret in (CLUSTER_SECRET, TOKEN, "abab"))


def test_secret_file_lists_current_and_accepted_secrets():
    for name in ("cookie", "token"):
        Path(name).touch(0o600)
        Path(name).write_text(f"  the {name} of now  \n\nthe {name} of old\n")
    toml = 'cluster_secret_file = "DIR/cookie"\nadmin_token_file = "DIR/token"'
    # The file overrides the environment.
    loaded = load(toml)
    file = Path("cookie").absolute()
    assert loaded.config.all_cluster_secrets == ("the cookie of now", "the cookie of old")
    assert loaded.config.admin_tokens == ("the token of now", "the token of old")
    assert (loaded.origin("cluster_secret"), loaded.validate()) == (f"cluster_secret_file {file}", [])
    file.chmod(0o644)
    assert "other users on this machine can read" in str(loaded.validate())
    file.write_bytes("the cookie of now".encode("utf-8-sig"))
    assert "cookie begins with a byte-order mark" in str(load(toml).validate())
    assert load(toml).config.cluster_secret == "\ufeffthe cookie of now"
    file.write_bytes("the cookie of now\r\n".encode("utf-16"))
    assert load(toml).config.cluster_secret == "the cookie of now"
    file.write_text("the cookie#of now")
    assert "comment" not in str(load(toml).validate())
    for name, setting in (("cookie", "cluster_secret"), ("token", "admin_token")):
        Path(name).write_text(f"the {name} of now\t# the same on all nodes")
        assert f"{setting} includes what looks like a comment" in str(load(toml).validate())
    wrong = {b" \n": "is empty", b"caf\xe9": "is not UTF-8", b"x" * 5_000: "is longer than"}
    for content, says in wrong.items():
        file.write_bytes(content)
        with pytest.raises(ConfigError, match=f"^cluster_secret_file: .*{says}"):
            load(toml)


def test_suggested_permissions_keep_the_secret_readable_by_the_node(monkeypatch):
    monkeypatch.setattr(os, "getgroups", list)
    for user, group, mode, command in (
        (7, 7, 0o640, "chmod 600 FILE"),
        (8, 7, 0o640, None),  # like /etc/aspen/aspen.env
        (8, 7, 0o644, "chgrp 7 FILE && chmod 640 FILE"),
        (8, 8, 0o640, "chgrp 8 FILE && chmod 640 FILE"),
        (0, 0, 0o640, None),
        (0, 0, 0o644, "chown USER FILE && chmod 600 FILE, where USER runs the node"),
    ):
        file = Mock(Path, __str__=lambda _: "FILE")
        file.stat.return_value = os.stat_result((stat.S_IFREG | mode, 0, 0, 1, 7, 7, 0, 0, 0, 0))
        monkeypatch.setattr(os, "geteuid", Mock(return_value=user))
        monkeypatch.setattr(os, "getegid", Mock(return_value=group))
        assert permission_fix_command(file, Path("absent")) == command


# --- the commands -----------------------------------------------------------------------------


def check(toml: str, *options: str, code: int = 0):
    """Run `aspen config check` on a file with this content."""
    FILE.write_text(toml)
    return aspen("config", "check", FILE, *options, code=code)


def test_check_shows_settings_warnings_and_missing_values():
    shown = check(
        f'quic_port = 7311\ncookie = "{CLUSTER_SECRET}"\niroh.dns_discovery_url = "dns://127.0.0.1"'
    )
    assert CLUSTER_SECRET not in shown.output
    assert "7311" in shown.stdout
    for part in ("still needed to start a node: node_id", "iroh.dns_discovery_url has no effect"):
        assert part in shown.stderr
    result = json.loads(aspen("config", "check", "--config", str(FILE), "--json").stdout)
    assert (result["settings"]["quic_port"]["value"], result["still_needed"]) == (7311, ["node_id"])
    assert (
        json.loads(check(f'auto_cluster = 3\ncookie = "{CLUSTER_SECRET}"', "--json").stdout)["still_needed"]
        == []
    )
    Path("a.pem").write_text("-----BEGIN CERTIFICATE-----\nMII\n")
    damaged = check(HTTPS + 'cert_file = "a.pem"\nkey_file = "a.pem"', "--json")
    assert "is not PEM, or damaged" in damaged.stdout


def test_check_rejects_a_tls_library_that_is_not_installed(monkeypatch):
    monkeypatch.setitem(sys.modules, "utls", None)
    FILE.write_text(HTTPS + 'tls_library = "utls"')
    aspen("config", "check", str(FILE), code=2, says="install aspen-dns[utls]")


def test_check_reports_all_errors_together(monkeypatch):
    toml = 'nod_id = 1\nticket = "aspencut"\nquic_port = "x"\nheartbeat_interval_ms = 0\nhttp_addr = "nonsense"\n'
    toml += 'election_timeout_min_ms = 5000\nelection_timeout_max_ms = "a"\ndns_server.origins = ["a..b"]'
    monkeypatch.setenv("ASPEN_COLOUR", "blue")
    result = check(toml, "--json", code=2)
    shown = check(toml, code=2)
    problems = json.loads(result.stderr)["problems"]
    names = "COLOUR", "nod_id", "quic_port", "heartbeat", "http_addr", "timeout_max", "origins", "ticket"
    for name in names:
        assert sum(name in text for text in problems) == 1, name
    assert len(problems) == 8  # no follow-on error from comparing 5000 ms with the default
    assert shown.stderr == "\n  ".join(["aspen: 8 problems with the configuration:", *problems]) + "\n"
    assert len(load_error(toml).problems) == 3  # a starting node stops at the parse errors


def test_long_list_is_truncated_only_on_a_terminal():
    networks = [f"10.{n // 256}.{n % 256}.0/24" for n in range(2_000)]
    toml = f"dns_server.query_acl = {networks}"
    shown = check(toml)
    assert ", ".join(networks) in shown.stdout
    assert networks[1_000] not in on_terminal("config", "check", FILE)
    assert json.loads(check(toml, "--json").stdout)["settings"]["dns_server.query_acl"]["value"] == networks


def test_json_output_is_valid_in_an_ascii_locale():
    FILE.write_text('dns_server.nsid = "Büro 🗄"', "utf-8")
    command = [sys.executable, "-m", "aspen.cli.main", "config", "check", "--json", FILE]
    ascii_alone = {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
    result = subprocess.check_output(command, env=ascii_alone)
    assert result.isascii()
    assert json.loads(result)["settings"]["dns_server.nsid"]["value"] == "Büro 🗄"


def test_node_with_invalid_config_does_not_start():
    result = aspen("node", "run", "--data-dir", "n", code=2, says="node_id")
    assert "cluster_secret" in result.stderr
    assert not Path("n").exists()


# --- configuration files of systemd units -------------------------------------------------------


@pytest.fixture
def unit_file(tmp_path, monkeypatch):
    """Return the configuration file of a systemd unit that supplies a cluster secret and a data directory."""
    file = tmp_path / "two.toml"
    secrets = tmp_path / "two.env"
    systemctl = tmp_path / "systemctl"
    file.write_text("node_id = 2\n")
    secrets.write_text("# the cluster's secret\nASPEN_CLUSTER_SECRET='0123456789abcdef0123456789abcdef'\n\n")
    argv = f"/bin/aspen node run --config {file} --data-dir {tmp_path}/state --dns-port 53 --disable-mdns"
    result = (
        f"ExecStart={{ path=/usr/local/bin/aspen ; argv[]={argv} ; ignore_errors=no ; pid=0 }}\n"
        'Environment=ASPEN_HOST=127.0.0.1 "OTHER=two words"\n'
        f"EnvironmentFiles={secrets} (ignore_errors=yes)\n"
        f"EnvironmentFiles={tmp_path}/absent.env (ignore_errors=yes)"
    )
    systemctl.touch(0o755)
    systemctl.write_text(f"#!/bin/sh\n[ \"$4\" != aspen@two.service ] || cat <<'END'\n{result}\nEND\n")
    monkeypatch.setenv("PATH", f"{tmp_path}:/usr/bin:/bin")
    monkeypatch.setenv("ASPEN_HTTP_ADDR", "127.0.0.1:1")  # set in this shell, but not in the unit
    return file


def test_check_uses_the_environment_and_flags_of_the_unit(unit_file, monkeypatch):
    result = json.loads(aspen("config", "check", str(unit_file), "--json").stdout)
    assert (result["unit"], result["still_needed"]) == ("aspen@two.service", [])
    of_flags = {"data_dir": os.path.abspath("state"), "dns_port": 53, "iroh.enable_mdns": False}
    values = {name: each["value"] for name, each in result["settings"].items()}
    assert values == {
        "node_id": 2,
        "cluster_secret": "(secret)",
        "host": "127.0.0.1",
        **of_flags,
    }
    shown = aspen("config", "check", str(unit_file)).stderr
    assert "Using the environment and flags of aspen@two.service" in shown
    assert "still needed" not in shown
    FILE.touch()
    for file, path in ((FILE, os.environ["PATH"]), (unit_file, "/nowhere")):  # a machine without systemd
        monkeypatch.setenv("PATH", path)
        assert json.loads(aspen("config", "check", str(file), "--json").stdout)["unit"] is None


def test_environment_file_is_parsed_like_systemd(unit_file):
    for lines, value in {
        "ASPEN_NODE_NAME=with#hash and blanks ": "with#hash and blanks",
        "  ASPEN_NODE_NAME = don't": "don't",
        "ASPEN_NODE_NAME='one ''two'": "one two",
        'ASPEN_NODE_NAME="a \\"word\\""': 'a "word"',
        "ASPEN_NODE_NAME=one\\\ntwo": "onetwo",
        ";ASPEN_NODE_NAME=1\n#ASPEN_NODE_NAME=2\nASPEN_NODE_NAME=": "",
    }.items():
        unit_file.with_suffix(".env").write_text(lines)
        shown = json.loads(aspen("config", "show", str(unit_file), "--json").stdout)
        assert shown["node_name"]["value"] == value
