"""The documents that Aspen grew from: every TOML block, name and command line works, or is answered.

The tables here hold their names and short inputs. Where the documents themselves lie beside the repository
(`../shared/reference`), they are read too, so that nothing was forgotten.
"""

import os
import re
import shlex
from pathlib import Path

import pytest

from aspen.config import ClusterBootstrapConfig, RelayMode, setting_types
from aspen.config.sources import LoadedConfig, load_config
from aspen.errors import ConfigError
from tests.support.cli.documented import ROOT
from tests.support.cli.runner import aspen

REFERENCE = Path(os.environ.get("ASPEN_TEST_REFERENCE", ROOT.parent / "shared" / "reference"))
STRUCTS = {"ClusterBootstrapConfig": "", "IrohConfig": "iroh.", "DnsServerConfig": "dns_server."}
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


def valid(toml: str) -> ClusterBootstrapConfig:
    (file := Path("block.toml")).write_text(toml)
    environment = {"ASPEN_COOKIE": COOKIE, "ASPEN_NODE_ID": "1", "ASPEN_DATA_DIR": "node"}
    loaded = load_config(config_file=file, environment=environment, flags={})
    loaded.validate()
    return loaded.config


@pytest.fixture
def refusal_of(monkeypatch):
    """What an `aspen-node` line is refused with; "" if a node would start."""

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


def test_every_documented_name_is_a_setting():
    assert NAMES - {*setting_types(), *(path.rpartition(".")[0] for path in setting_types())} == set()


def test_documented_blocks_mean_what_they_say():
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


def test_documented_commands_want_a_cookie_of_the_reader_s(refusal_of):
    line = "aspen-node --node-id 1 --relay-url https://relay.example --enable-dns-discovery --enable-pkarr"
    assert "cookie: the cluster secret is empty" in refusal_of(line)
    assert "an example from the documentation" in refusal_of(f"{line} --cookie production-cluster-secret")
    assert refusal_of(f"{line} --cookie 'of my own making'") == ""
    assert refusal_of("aspen-node --node-id 2 --ticket TICKET") == ""  # the ticket says whether it needs one


# --- the documents themselves -----------------------------------------------------------------


def blocks(language: str) -> list[str]:
    if not REFERENCE.is_dir():
        pytest.skip("the source documents do not lie beside the repository")
    text = "\n".join(file.read_text("utf-8") for file in sorted(REFERENCE.glob("*.md")))
    return re.findall(rf"^```{language}\n(.*?)^```", text, re.M | re.S)


def test_every_toml_block_loads_or_is_answered():
    assert len(blocks("toml")) >= 10
    for text in blocks("toml"):
        try:
            valid(text)
        except ConfigError as error:
            if "this looks like a Cargo.toml" not in str(error):
                raise


def test_every_field_of_their_structs_is_a_setting():
    for struct, prefix in STRUCTS.items():
        for body in re.findall(rf"\b{struct} \{{\n(.*?)^ *\}}", "\n".join(blocks("rust")), re.M | re.S):
            depth = 0
            for line in body.splitlines():
                if depth == 0 and (field := re.match(r"\s*(?:pub )?([a-z_]+): ", line)):
                    assert prefix + field[1] in NAMES
                depth += line.count("{") - line.count("}")


def test_every_command_line_works_or_has_a_word_instead(refusal_of):
    lines = "".join(blocks("bash")).replace("\\\n", " ").replace("|| exit 1", "").splitlines()
    lines = [" ".join(line.partition("#")[0].split()) for line in lines]
    lines = [line for line in lines if line and not line.startswith(("for ", "echo ", "done"))]
    assert len(lines) >= 12
    page = (ROOT / "docs" / "reference/configuration.md").read_text("utf-8")
    instead = re.findall(r"^\| `(.+?)` \|", page.partition("have an equivalent:")[2], re.M)
    for line in lines:
        if line.startswith("aspen-node"):
            assert "--ticket" in line or "cookie: the cluster secret is " in refusal_of(line), line
            own = re.sub(r"--(cookie|ticket) \S+", "", line)  # a ticket that is read is another test's
            assert refusal_of(f"{own} --cookie '{COOKIE}'") == "", line
        else:
            inner = re.search(r"\$\((curl \S+)", line)
            wanted = (inner[1] if inner else line).replace("$example", "NAME")
            assert any(re.fullmatch(re.escape(one).replace("NAME", r"\w+"), wanted) for one in instead), line
