"""Validates the Dockerfile, the Compose file and the StatefulSet against schemas and each other.

No container engine is used. Instead, nodes are started as plain processes with the environment variables that
their containers would have. tests/docs/test_containers.py does this for the production setups.
"""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from aspen.config import DEFAULT_DNS_PORT, DEFAULT_QUIC_PORT
from aspen.config.sources import NODE_DEFAULTS, load_config
from tests.support.cli.documented import BIN, ROOT, blocks_for
from tests.support.e2e.clients import http_request, sign
from tests.support.e2e.cluster import NodeProcess
from tests.support.e2e.forked import ASPEN
from tests.support.e2e.ports import free_port
from tests.support.packaging.containers import DOCKERFILE, IMAGE, IMAGE_VARIABLES, INSTRUCTIONS, fake_engines
from tests.support.programs import found
from tests.support.waiting import wait_until

SECRET = "0f5ac8d1e2b3a49687c5d4e3f2a1b0c9"
COMPOSE = ROOT / "deploy/docker/compose.yaml"
COMPOSE_PRODUCTION = ROOT / "deploy/docker/compose.production.yaml"
KUBERNETES = ROOT / "deploy/kubernetes/aspen.yaml"

SERVICES = yaml.safe_load(COMPOSE.read_text())["services"]
COMPOSE_VARIABLES = [{**one["environment"], "ASPEN_CLUSTER_SECRET": SECRET} for one in SERVICES.values()]
OBJECTS = list(yaml.safe_load_all(KUBERNETES.read_text()))
SPECS = {(one["kind"], one["metadata"]["name"]): one["spec"] for one in OBJECTS}
STATEFUL = SPECS["StatefulSet", "aspen"]
POD = STATEFUL["template"]["spec"]
(CONTAINER,) = POD["containers"]
POD_VARIABLES = {one["name"]: one.get("value", SECRET) for one in CONTAINER["env"]}
PORTS = {
    "dns": (DEFAULT_DNS_PORT, "UDP"),
    "dns-tcp": (DEFAULT_DNS_PORT, "TCP"),
    "quic": (DEFAULT_QUIC_PORT, "UDP"),
    "raft": (DEFAULT_QUIC_PORT, "TCP"),
    "http": (8080, "TCP"),
    "https": (8443, "TCP"),
}
PROBES = {
    "startupProbe": "/healthz",
    "livenessProbe": "/healthz",
    "readinessProbe": "/readyz?for=dns&promoted=true",
}
LINTERS = {
    "hadolint": ["--failure-threshold", "info", DOCKERFILE],
    "check-jsonschema": ["--builtin-schema", "vendor.compose-spec", COMPOSE, COMPOSE_PRODUCTION],
    "kubernetes-validate": ["--strict", KUBERNETES],  # also rejects unknown fields
}


@pytest.mark.slow
@pytest.mark.parametrize("program", LINTERS)
def test_lint_and_schemas(program):
    if not (BIN / program).exists():
        pytest.skip(f"no {program}")
    subprocess.run([BIN / program, *LINTERS[program]], check=True, timeout=120)


@pytest.mark.parametrize(
    ("variables", "admin_listen"), [(COMPOSE_VARIABLES[0], ("127.0.0.1", 8081)), (POD_VARIABLES, None)]
)
def test_container_variables_form_a_valid_configuration(variables, admin_listen):
    environment = IMAGE_VARIABLES | variables
    loaded = load_config(config_file=None, environment=environment, flags={}, defaults=NODE_DEFAULTS)
    loaded.validate()
    config = loaded.config
    assert (config.cluster_secret, config.auto_cluster, str(config.data_path)) == (
        SECRET,
        3,
        "/var/lib/aspen",
    )
    assert (config.http_listen, config.admin_listen) == (("0.0.0.0", 8080), admin_listen)
    assert config.iroh.bootstrap_nodes


def test_image_has_its_sources_and_runs_unprivileged():
    ignored = (ROOT / ".dockerignore").read_text().splitlines()
    copies = [words.split() for instruction, words in INSTRUCTIONS if instruction == "COPY"]
    sources = {name for copy in copies if not copy[0].startswith("--") for name in copy[:-1]}
    assert sources == {line[1:] for line in ignored if line.startswith("!")} >= {"README.md", "LICENSE"}
    assert "*" in ignored
    only_in_a_release = {"aspen_dns-*.whl"}
    assert all((ROOT / name).exists() for name in sources - only_in_a_release)
    assert json.loads(IMAGE["ENTRYPOINT"]) == ["aspen", "node", "run"]
    assert (IMAGE["USER"], IMAGE["VOLUME"]) == ("10001:10001", IMAGE_VARIABLES["ASPEN_DATA_DIR"])
    assert set(IMAGE["EXPOSE"].split()) == {f"{port}/{protocol.lower()}" for port, protocol in PORTS.values()}


def test_kubernetes_names_and_ports_are_consistent():
    labels = STATEFUL["selector"]["matchLabels"]
    assert labels == {"app.kubernetes.io/name": "aspen"}  # It is immutable, so a change would break upgrades.
    assert labels.items() <= STATEFUL["template"]["metadata"]["labels"].items()
    assert {port["name"]: (port["containerPort"], port["protocol"]) for port in CONTAINER["ports"]} == PORTS
    for name, path in PROBES.items():
        assert (CONTAINER[name]["httpGet"]["path"], CONTAINER[name]["httpGet"]["port"]) == (path, "http")
    for service in (spec for (kind, _), spec in SPECS.items() if kind == "Service"):
        assert service["selector"] == labels
        assert all(PORTS[port["targetPort"]][1] == port["protocol"] for port in service["ports"])
    headless = SPECS["Service", STATEFUL["serviceName"]]
    assert (headless["clusterIP"], headless["publishNotReadyAddresses"]) == ("None", True)
    assert POD_VARIABLES["ASPEN_IROH_BOOTSTRAP_NODES"] == "aspen-peers:7300"
    assert SPECS["PodDisruptionBudget", "aspen"]["maxUnavailable"] == 1
    assert STATEFUL["replicas"] == int(POD_VARIABLES["ASPEN_AUTO_CLUSTER"])
    (claim,) = STATEFUL["volumeClaimTemplates"]
    mounts = {mount["name"]: mount["mountPath"] for mount in CONTAINER["volumeMounts"]}
    assert mounts[claim["metadata"]["name"]] == "/var/lib/aspen"
    # Otherwise Kubernetes adds variables such as ASPEN_PORT, which Aspen rejects as unknown settings.
    assert POD["enableServiceLinks"] is False


def test_pod_keeps_serving_while_it_is_drained():
    program, _, _, quorum_wait_s, drain_s = CONTAINER["lifecycle"]["preStop"]["exec"]["command"]
    assert program == "python3"  # available in the image, whose root is read-only
    assert int(quorum_wait_s) > int(POD_VARIABLES["ASPEN_REPLACE_AFTER_SECS"]) > 0
    hook_s = int(quorum_wait_s) + int(drain_s)
    assert POD["terminationGracePeriodSeconds"] >= hook_s + 60  # TimeoutStopSec= of the systemd unit


def test_compose_nodes_list_each_other():
    assert len(SERVICES) == 3
    for variables in COMPOSE_VARIABLES:
        hosts = variables["ASPEN_IROH_BOOTSTRAP_NODES"].split(",")
        assert [host.partition(":")[0] for host in hosts] == list(SERVICES)
    volumes = [service["volumes"][0].partition(":")[0] for service in SERVICES.values()]
    assert sorted(volumes) == sorted(yaml.safe_load(COMPOSE.read_text())["volumes"])


class ContainerNode(NodeProcess):
    """A node with a container's variables. Only addresses, ports and the data directory are overridden."""

    public_port: int

    def command(self) -> list[str]:
        return [*ASPEN, "node", "run"]

    def environment(self) -> dict[str, str]:
        overrides = {
            "ASPEN_IROH_BOOTSTRAP_NODES": ",".join(self.peers),
            "ASPEN_DATA_DIR": str(self.data_dir),
            "ASPEN_HOST": self.host,
            "ASPEN_DNS_PORT": str(self.dns_port),
            "ASPEN_QUIC_PORT": str(self.quic_port),
            "ASPEN_HTTP_ADDR": f"{self.host}:{self.public_port}",
            "ASPEN_ADMIN_ADDR": f"{self.host}:{self.http_port}",
        }
        inherited = {name: text for name, text in os.environ.items() if not name.startswith("ASPEN_")}
        return inherited | IMAGE_VARIABLES | COMPOSE_VARIABLES[self.node_id - 1] | overrides


def run_block(block: str, node: ContainerNode, state: Path) -> str:
    """Run a block of docs/how-to/docker.md against the node, with a fake `docker`."""
    (published,) = (port.split(":")[1] for port in SERVICES["aspen-1"]["ports"] if "/udp" in port)
    script = fake_engines(state)
    (state / "exec/aspen-1").write_text('exec "$@"')
    script += block.replace(f"-p {published} ", f"-p {node.dns_port} ")
    variables = {"PATH": f"{BIN}:{os.environ['PATH']}", "ASPEN_ADDR": node.addr}
    return subprocess.check_output(
        ["bash", "-euo", "pipefail", "-c", script], cwd=ROOT, env=variables, text=True
    )


@pytest.mark.slow
def test_compose_variables_form_a_cluster(request, tmp_path):
    nodes = [ContainerNode(number, tmp_path / f"node-{number}") for number in (1, 2, 3)]
    for node in nodes:
        node.peers = [f"{each.host}:{each.quic_port}" for each in nodes]
        node.public_port = free_port()
        node.start()
        request.addfinalizer(node.kill_all_processes)
    for node in nodes:
        node.wait_ready()
    assert [member["role"] for member in nodes[0].status()["members"]] == ["voter"] * 3
    packet = sign("from=a container")
    assert nodes[0].put(packet).status == 204
    for node in nodes:
        wait_until(lambda node=node: node.resolves(packet), f"{node} answers")
        # The published port serves the probes but no admin routes.
        for path, status in {**dict.fromkeys(PROBES.values(), 200), "/v1/cluster/status": 404}.items():
            assert http_request(node.public_port, "GET", path).status == status
    check = json.loads(IMAGE["HEALTHCHECK"][IMAGE["HEALTHCHECK"].index("[") :])[-1]
    assert "http://127.0.0.1:8080/healthz" in check
    compose_check = SERVICES["aspen-1"]["healthcheck"]["test"][-1]
    assert "/readyz?for=dns" in compose_check
    proxy = {"http_proxy": f"http://127.0.0.1:{free_port()}"}
    for port, code in ((nodes[0].public_port, 0), (free_port(), 1)):
        for script in (check, compose_check):
            command = [sys.executable, "-c", script.replace(":8080", f":{port}")]
            assert subprocess.call(command, env=proxy) == code
    if found("dig") and found("openssl"):
        build, start = blocks_for(request)["how-to/docker.md"]
        shutil.copytree(COMPOSE.parent, tmp_path / "deploy/docker", ignore=shutil.ignore_patterns(".env"))
        shown = run_block(f"{build}cd {tmp_path}\n{start}", nodes[0], tmp_path / "state")
        assert '"Aspen"' in shown
        assert len(re.findall(r"\bvoter\b", shown)) == 3
