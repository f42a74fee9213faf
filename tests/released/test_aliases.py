"""Renamed commands, options, settings, JSON fields and Python names work under both names."""

import json
from pathlib import Path

import pytest
from typer.testing import CliRunner

from aspen.cli.main import app
from aspen.client import Counter, NodeClient, NodeZones, Session
from aspen.client.calls import NodeCalls, parse_url
from aspen.config import ClusterBootstrapConfig, IrohConfig
from aspen.config.joined import JOINED_FILE, Joined, write_joined
from aspen.config.sources import load_config
from aspen.errors import ClientError, ConfigError
from aspen.node import bootstrap_node
from tests.support.real_node import settled

SECRET = "the secret of this test"
OTHER = "another secret of this test"
BOTH_NAMES = pytest.mark.parametrize("name", ["cluster_secret", "cookie"])
CONFLICT = "cookie is the old name of cluster_secret, but they have different values"


@pytest.fixture(autouse=True)
def empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def load(source, values):
    """Load settings from one kind of source."""
    file = Path("aspen.toml")
    file.write_text("".join(f'{name} = "{value}"\n' for name, value in values.items()))
    environment = {f"ASPEN_{name.upper()}": value for name, value in values.items()}
    return load_config(
        config_file=file if source == "file" else None,
        environment=environment if source == "environment" else {},
        flags=values if source == "flags" else {},
    ).config


def run(*arguments, **environment):
    return CliRunner().invoke(app, arguments, env=environment)


# --- settings ---------------------------------------------------------------------------------

SOURCES = pytest.mark.parametrize("source", ["file", "environment", "flags"])


@SOURCES
@BOTH_NAMES
def test_setting_is_read_under_either_name(source, name):
    config = load(source, {name: SECRET})
    assert config.cluster_secret == config.cookie == SECRET


@SOURCES
@BOTH_NAMES
def test_secret_file_is_read_under_either_name(source, name):
    Path("secret").write_text(f"{SECRET}\n{OTHER}\n")
    config = load(source, {f"{name}_file": "secret"})
    assert config.all_cluster_secrets == config.all_cookies == (SECRET, OTHER)


@SOURCES
def test_one_source_cannot_give_two_values(source):
    with pytest.raises(ConfigError, match=CONFLICT) as raised:
        load(source, {"cookie": SECRET, "cluster_secret": OTHER})
    assert SECRET not in str(raised.value)


@pytest.mark.parametrize(("old", "new"), [(SECRET, SECRET), (SECRET, ""), ("", SECRET)])
def test_equal_or_empty_value_is_no_conflict(old, new):
    assert load("environment", {"cookie": old, "cluster_secret": new}).cluster_secret == SECRET


@pytest.mark.parametrize(
    ("variable", "flag"),
    [
        ("ASPEN_COOKIE", "cluster_secret"),
        ("ASPEN_CLUSTER_SECRET", "cookie"),
        ("ASPEN_COOKIE_FILE", "cluster_secret"),
        ("ASPEN_CLUSTER_SECRET_FILE", "cookie"),
    ],
)
def test_later_source_wins_across_names(variable, flag):
    loaded = load_config(config_file=None, environment={variable: OTHER}, flags={flag: SECRET})
    assert loaded.config.all_cluster_secrets == (SECRET,)


@BOTH_NAMES
def test_python_names_stay_in_step(name):
    config = ClusterBootstrapConfig(**{name: SECRET, f"{name}_accepted": [OTHER]})
    assert config == ClusterBootstrapConfig(cluster_secret=SECRET, cookie_accepted=[OTHER])
    replaced = config.replace(**{name: ""})
    assert replaced.cluster_secret == replaced.cookie == ""
    setattr(config, name, OTHER)
    assert config.cluster_secret == config.cookie == OTHER


def test_python_rejects_two_values():
    with pytest.raises(ConfigError, match=CONFLICT):
        ClusterBootstrapConfig(cookie=SECRET, cluster_secret=OTHER)
    with pytest.raises(ConfigError, match=CONFLICT):
        ClusterBootstrapConfig().replace(cookie=SECRET, cluster_secret=OTHER)


@BOTH_NAMES
def test_secret_is_hidden_under_both_names(name):
    variable = f"ASPEN_{name.upper()}"
    result = run("config", "show", "--json", **{variable: SECRET, f"{variable}_ACCEPTED": OTHER})
    settings = json.loads(result.stdout)
    expected = {"value": "(secret)", "source": f"environment variable {variable}"}
    assert settings["cluster_secret"] == settings["cookie"] == expected
    assert SECRET not in result.stdout
    assert SECRET not in repr(ClusterBootstrapConfig(**{name: SECRET, f"{name}_accepted": [OTHER]}))


def test_joined_file_keeps_the_old_name(tmp_path):
    write_joined(tmp_path, Joined(node_id=1, cookie=SECRET))
    assert f'\ncookie = "{SECRET}"\n' in (tmp_path / JOINED_FILE).read_text()
    loaded = load_config(config_file=None, environment={}, flags={"data_dir": str(tmp_path)})
    assert loaded.config.cluster_secret == SECRET


# --- the command line -------------------------------------------------------------------------


class RecordingNode(NodeCalls):
    """Records requests, and answers each with the same JSON."""

    base = parse_url("http://node.test")

    def __init__(self):
        self.requests = []

    async def exchange(self, method, path, query, body, headers, timeout_ms):
        self.requests.append((body, headers))
        return 200, b'{"revision": 1, "changed": 1, "value": 1}', ""


@pytest.mark.parametrize(("old", "new"), [("follow", "secondary"), ("unfollow", "promote")])
def test_old_command_is_hidden_but_runs(old, new):
    assert run("zone", old, "--help").stdout == run("zone", new, "--help").stdout
    assert f"\n  {old} " not in run("zone", "--help").stdout


@pytest.mark.parametrize(
    ("command", "old", "new"),
    [
        ("kv put", "--once", "--idempotency-key"),
        ("zone dnssec", "--look", "--check-parent"),
        ("relay", "--cookie", "--cluster-secret-file"),
        ("node run", "--cookie", "--cluster-secret-file"),
    ],
)
def test_help_shows_only_the_new_option(command, old, new):
    help_text = run(*command.split(), "--help").stdout
    assert new in help_text
    assert old not in help_text


@pytest.mark.parametrize("option", ["--idempotency-key", "--once"])
def test_idempotency_key_option_is_sent(option, monkeypatch):
    node = RecordingNode()
    monkeypatch.setattr("aspen.client.plain.BlockingNodeClient.exchange", node.exchange)
    assert run("kv", "put", "key", "value", option, "abc").exit_code == 0
    assert node.requests == [(b"value", {"Idempotency-Key": "abc"})]


@pytest.mark.parametrize("option", ["--check-parent", "--look"])
def test_check_parent_option_sends_the_old_step(option, monkeypatch):
    node = RecordingNode()
    monkeypatch.setattr("aspen.client.plain.BlockingNodeClient.exchange", node.exchange)
    run("zone", "dnssec", "example.com", option, "--json")
    assert node.requests == [(b'{"step":"look"}', None)]


@pytest.mark.parametrize("option", ["--cluster-secret-file", "--cookie-file"])
def test_relay_reads_the_secret_file(option):
    assert "can't read missing" in run("relay", option, "missing").stderr


@pytest.mark.parametrize(
    "arguments",
    [
        ("kv", "put", "key", "value", "--once", "a", "--idempotency-key", "b"),
        ("node", "run", "--cookie", SECRET, "--cluster-secret", OTHER),
    ],
)
def test_options_with_two_values_are_rejected(arguments):
    result = run(*arguments)
    assert result.exit_code == 2
    assert "is the old name of" in result.stderr


def test_relay_rejects_two_secrets_in_the_environment():
    assert "is the old name of" in run("relay", ASPEN_COOKIE=SECRET, ASPEN_CLUSTER_SECRET=OTHER).stderr


# --- the Python client ------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("cls", "old", "new"),
    [
        (Session, "patiently", "retry"),
        (Session, "living", "while_alive"),
        (Session, "gone", "wait_deleted"),
        (Session, "changed", "wait_changed"),
        (NodeZones, "bring_in", "import_zone"),
        (NodeZones, "follow", "make_secondary"),
        (NodeZones, "unfollow", "promote"),
        (NodeZones, "look", "check_parent"),
        (NodeZones, "of", "find_zone"),
        (NodeClient, "ask", "request"),
    ],
)
def test_old_method_is_the_new_one(cls, old, new):
    assert getattr(cls, old) is getattr(cls, new)


@pytest.mark.parametrize("keyword", ["idempotency_key", "once"])
async def test_idempotency_key_argument_is_sent(keyword):
    node = RecordingNode()
    await node.kv_put(b"key", b"value", **{keyword: "abc"})
    await Counter(node, b"key").add(**{keyword: "abc"})
    assert [headers for _body, headers in node.requests] == [{"Idempotency-Key": "abc"}] * 2


async def test_two_idempotency_keys_are_rejected():
    with pytest.raises(TypeError, match="once is the old name of idempotency_key"):
        await RecordingNode().kv_put(b"key", b"value", once="a", idempotency_key="b")


async def test_client_sends_the_precondition_under_the_old_name():
    node = RecordingNode()
    await NodeZones(node).change("example.com", [{"name": "www", "expected": {"data": []}}])
    assert json.loads(node.requests[0][0]) == {"changes": [{"name": "www", "was": {"data": []}}]}


# --- JSON -------------------------------------------------------------------------------------


@pytest.fixture
async def client(tmp_path):
    """A client of a one-node cluster that has the zone example.com."""
    config = ClusterBootstrapConfig(
        data_dir=tmp_path / "node",
        cluster_secret=SECRET,
        init=True,
        profile="lan",
        host="127.0.0.1",
        dns_port=0,
        quic_port=0,
        http_addr="127.0.0.1:0",
        iroh=IrohConfig(enable_mdns=False),
    )
    async with (
        await bootstrap_node(config) as node,
        NodeClient(f"127.0.0.1:{node.http.address[1]}") as client,
    ):
        await settled(node)
        await NodeZones(client).create({"name": "example.com", "nameservers": ["ns.example.net."]})
        yield client


async def test_responses_have_both_names(client):
    status = await client.status()
    assert status["voters_reachable"] == status["voters_heard"] == 1
    assert status["failure_tolerance"] == status["losses_borne"] == 0
    assert status["quorum_summary"] == status["outlook"] != ""
    assert status["old_data_dir"] == status["former_data"] == ""
    assert status["members"][0]["reachable"] is status["members"][0]["heard"] is True
    check = await client.control("check", {})
    assert check["consistent"] is check["alike"] is True
    zone = await NodeZones(client).show("example.com")
    assert zone["secondary"] is zone["follows"] is None
    profile = await client.profile(0.2)
    assert profile["sampling_rounds"] == profile["looks"]
    change = (await NodeZones(client).history("example.com"))["changes"][0]
    assert change["source"] == change["way"] == "http"


async def test_identity_rotation_has_both_names(client):
    before = (await client.status())["endpoint_id"]
    rotated = await client.control("rotate-identity", {})
    assert rotated["old_endpoint_id"] == rotated["was"] == before
    assert rotated["new_endpoint_id"] == rotated["becomes"] != before


async def test_precondition_is_checked_under_either_name(client):
    async def change(**precondition):
        body = {"op": "set", "name": "www", "type": "A", "data": ["192.0.2.1"], **precondition}
        await client.json("POST", "/v1/zones/example.com/records", value={"changes": [body]})

    absent = {"data": []}
    wrong = {"data": ["192.0.2.9"], "ttl": 60}
    for name in ("expected", "was"):
        with pytest.raises(ClientError, match="changed since"):
            await change(**{name: wrong})
    with pytest.raises(ClientError, match="`was` is the old name of `expected`"):
        await change(was=wrong, expected=absent)
    await change(was=absent, expected=absent)


async def test_parent_check_has_two_names(client):
    # The zone is private, so the node asks no other server.
    path = "/v1/zones/example.com"
    await client.exchange("PATCH", path, None, b'{"settings":{"query_acl":["127.0.0.1"]}}', None, None)
    for step in (b"check-parent", b"look"):
        status, body, _ = await client.exchange(
            "POST", f"{path}/dnssec", None, b'{"step":"%s"}' % step, None, None
        )
        assert status == 200
        assert b"for a private zone" in body


async def test_openapi_marks_old_fields(client):
    schemas = (await client.json("GET", "/openapi.json"))["components"]["schemas"]
    fields = schemas["ClusterStatus"]["properties"]
    assert fields["losses_borne"]["deprecated"]
    assert "deprecated" not in fields["failure_tolerance"]
