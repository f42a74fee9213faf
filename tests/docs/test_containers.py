"""Follows the Docker and Kubernetes guides, with a lab machine in place of each container.

Such a machine has the container's environment variables, secrets and command, all unchanged.
"""

import json
import secrets
import shlex
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
import yaml

from tests.support.cli.documented import ROOT, blocks, blocks_for
from tests.support.lab.lab import Host, Lab, Network
from tests.support.lab.machines import Machine
from tests.support.packaging.containers import (
    IMAGE,
    Container,
    compose_container,
    compose_services,
    fake_engines,
    kubernetes_objects,
    pod_container,
    secret_value,
)
from tests.support.programs import needs
from tests.support.waiting import wait_until

PROGRAMS = ("openssl", "curl", "dig", "prometheus", "nft")
pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not all(map(shutil.which, PROGRAMS)), reason=f"needs {', '.join(PROGRAMS)}"),
]

DOCKER_GUIDE = "how-to/docker.md"
KUBERNETES_GUIDE = "how-to/kubernetes.md"
REFERENCE = "reference/containers.md"
HOST_ADDRESS = "192.0.2.10"
CLIENT_ADDRESS = "192.0.2.7"
GATEWAY = "10.88.0.1"
CONTAINER_ADDRESSES = ("10.88.0.11", "10.88.0.12", "10.88.0.13", "10.88.0.14")
"""The addresses of the three nodes and of the backup."""
SERVICE_NAME = "aspen.default.svc"


class Site:
    """The operator's machine, the containers' network behind it, and a client."""

    def __init__(self, lab: Lab, stack: ExitStack) -> None:
        self._lab = lab
        self._stack = stack
        self.state = lab.base / "engines"
        self.lan = lab.network("lan")
        self.bridge = lab.network("containers")
        host = lab.host("operator").plug(self.lan, f"{HOST_ADDRESS}/24").plug(self.bridge, f"{GATEWAY}/24")
        self.operator = self._machine(host.forward())
        shutil.copytree(ROOT / "deploy", self.operator.home / "deploy")
        self.names: dict[str, str] = {}
        """The host names that containers and the client can resolve."""

    def _machine(self, host: Host) -> Machine:
        return self._stack.enter_context(closing(Machine(host)))

    def run(self, block: str) -> str:
        return self.operator.run(fake_engines(self.state) + block)

    def machine(self, name: str, network: Network, address: str, gateway: str | None = None) -> Machine:
        host = self._lab.host(name).plug(network, f"{address}/24", gateway=gateway)
        host.set_hosts(self.names)
        return self._machine(host)

    def create(self, name: str, address: str, container: Container) -> Machine:
        """Create a container in which the fake `docker` and `kubectl` can run commands."""
        machine = self.machine(name, self.bridge, address, GATEWAY)
        machine.environment = container.variables
        machine.run(f"mount -t tmpfs tmpfs /run && mkdir -p {container.directory}")
        for path, text in container.files.items():
            machine.run(f"mkdir -p {Path(path).parent}")
            machine.write(path, text)
        idle = machine.start("echo up; exec sleep infinity", until="up")
        enter = ["nsenter", f"--target={idle.process.pid}", "--net", "--mount"]
        variables = [f"{variable}={value}" for variable, value in container.variables.items()]
        command = shlex.join([*enter, "env", f"--chdir={container.directory}", *variables])
        (self.state / "exec" / name).write_text(f'exec {command} "$@"\n')
        return machine

    def start_nodes(self, containers: dict[str, Container]) -> None:
        nodes = []
        for (name, container), address in zip(containers.items(), CONTAINER_ADDRESSES, strict=False):
            machine = self.create(name, address, container)
            nodes.append(machine.start(shlex.join(json.loads(IMAGE["ENTRYPOINT"])), until=""))
        for node in nodes:
            node.wait_for_output("node_started")
        for address in CONTAINER_ADDRESSES[:3]:
            self.operator.run(f"curl -sf --retry 60 --retry-delay 1 --retry-all-errors {address}:8080/readyz")


@pytest.fixture
def site(lab) -> Iterator[Site]:
    with ExitStack() as stack:
        yield Site(lab, stack)


def give_credentials(client: Machine, folder: Path) -> None:
    for name in ("tls.crt", "web.token", "prometheus.token"):
        shutil.copy(folder / name, client.home)
    client.run("mkdir -p /etc/prometheus && cp tls.crt /etc/prometheus/aspen.crt")
    client.run("cp prometheus.token /etc/prometheus/aspen-token")


def assert_registers(client: Machine, register: str, dns_server: str) -> None:
    client.start(register, until="")
    lookup = f"dig {dns_server} web.service.aspen.test +short"
    wait_until(lambda: client.run(lookup) == f"{CLIENT_ADDRESS}\n", "the service is in DNS", 60, 0.2)


def assert_dashboard_needs_a_token(client: Machine, url: str) -> None:
    status_of = "curl --silent --cacert tls.crt --output /dev/null --write-out '%{http_code}'"
    assert client.run(f"{status_of} {url}/ui/") == "200"
    assert client.run(f"{status_of} {url}/v1/cluster/status") == "401"


def start_prometheus(client: Machine, config: str) -> None:
    settings = yaml.safe_load(config) | {"global": {"scrape_interval": "500ms"}}
    for discovery in settings["scrape_configs"][0].get("http_sd_configs", ()):
        discovery["refresh_interval"] = "1s"
    client.write("prometheus.yml", yaml.safe_dump(settings))
    client.start("prometheus --config.file prometheus.yml --storage.tsdb.path /var/lib/metrics", "ready")


def assert_three_targets_are_up(client: Machine) -> None:
    def healths() -> list[str]:
        response = json.loads(client.run("curl --silent 127.0.0.1:9090/api/v1/targets"))
        return [target["health"] for target in response["data"]["activeTargets"]]

    wait_until(lambda: healths() == ["up"] * 3, "Prometheus scrapes all nodes", 60, 0.3)


def assert_backs_up(site: Site, backup: Machine, command: str) -> None:
    """Run the operator's command, which must add a valid backup and delete an expired one."""
    backup.run("touch --date '20 days ago' /var/backups/aspen/aspen-20200101T030000Z.backup")
    site.run(command)
    (file,) = backup.run("ls /var/backups/aspen").split()
    backup.run(f"aspen cluster verify /var/backups/aspen/{file}")


def publish_ports(site: Site, services: list[dict]) -> None:
    """Forward the ports that the services publish on the host's address, as Docker does."""
    rules = []
    for service, address in zip(services, CONTAINER_ADDRESSES, strict=False):
        for port in service["ports"]:
            host, published, target = port.split(":")
            number, protocol = target.split("/")
            if host != "127.0.0.1":
                rules.append(f"ip daddr {host} {protocol} dport {published} dnat to {address}:{number};")
    chain = f"chain published {{ type nat hook prerouting priority dstnat; {' '.join(rules)} }};"
    site.operator.host.run("nft", f"table ip nat {{ {chain} }}")


@pytest.mark.nightly
def test_compose_serves_other_machines(request, site):
    start, create_tokens, register, crontab = blocks_for(request)[DOCKER_GUIDE]
    (prometheus,) = blocks_for(request)[REFERENCE]
    folder = site.operator.home / "deploy/docker"
    fake_engines(site.state)
    (site.state / "created").write_text("image aspen\n")
    (folder / ".env").write_text(f"ASPEN_CLUSTER_SECRET={secrets.token_hex(32)}\n")
    site.run(f"cd {folder}\n{start}")
    services = compose_services(folder, {})
    backup_service = services.pop("backup")
    site.names = dict(zip(services, CONTAINER_ADDRESSES, strict=False))
    site.start_nodes({name: compose_container(service) for name, service in services.items()})
    publish_ports(site, list(services.values()))
    site.run(f"cd {folder}\n{create_tokens}")

    client = site.machine("client", site.lan, CLIENT_ADDRESS)
    give_credentials(client, folder / "secrets")
    start_prometheus(client, prometheus)
    assert_registers(client, register, f"@{HOST_ADDRESS} -p 5302")
    assert_dashboard_needs_a_token(client, f"https://{HOST_ADDRESS}:8441")

    backup = site.create("backup", CONTAINER_ADDRESSES[3], compose_container(backup_service))
    nightly = crontab.split(maxsplit=5)[5].replace("/srv/aspen/", "")
    assert_backs_up(site, backup, nightly)
    assert_three_targets_are_up(client)


def start_pods(site: Site) -> None:
    objects = kubernetes_objects(site.state)
    stateful_set = objects["StatefulSet", "aspen"]["spec"]
    container = pod_container(stateful_set["template"]["spec"], objects)
    pods = [f"aspen-{number}" for number in range(stateful_set["replicas"])]
    # The headless Service resolves to all pods, and the other one leads to the second.
    for pod, address in zip(pods, CONTAINER_ADDRESSES, strict=False):
        site.names[f"{pod} {stateful_set['serviceName']}"] = address
    site.names[SERVICE_NAME] = CONTAINER_ADDRESSES[1]
    site.start_nodes(dict.fromkeys(pods, container))


def client_pod(site: Site, connect: str) -> Machine:
    assert "voter" in site.run(connect)
    client = site.machine("client", site.bridge, "10.88.0.20")
    give_credentials(client, site.operator.home)
    return client


def assert_cron_job_backs_up(site: Site) -> None:
    objects = kubernetes_objects(site.state)
    pod = objects["CronJob", "aspen-backup"]["spec"]["jobTemplate"]["spec"]["template"]["spec"]
    container = pod_container(pod, objects)
    assert not any("PRIVATE KEY" in text for text in container.files.values())
    backup = site.create("backup", CONTAINER_ADDRESSES[3], container)
    command = ["bash", str(site.state / "exec/backup"), *pod["containers"][0]["command"]]
    assert_backs_up(site, backup, shlex.join(command))


def test_manifest_serves_other_pods(request, site):
    apply, connect, register = blocks_for(request)[KUBERNETES_GUIDE]
    (prometheus,) = blocks_for(request)[REFERENCE]
    site.run(apply)
    start_pods(site)
    client = client_pod(site, connect)
    start_prometheus(client, prometheus)
    assert_registers(client, register, f"@{SERVICE_NAME} -p 5300")
    assert_dashboard_needs_a_token(client, f"https://{SERVICE_NAME}:8443")
    assert_cron_job_backs_up(site)
    assert_three_targets_are_up(client)


@pytest.mark.nightly
@needs("helm")
def test_chart_serves_other_pods(request, site):
    """The generated certificate works, and the ServiceMonitor describes a scrape that succeeds."""
    install, monitor = blocks_for(request)[KUBERNETES_GUIDE]
    (connect,) = (
        block.code for block in blocks(ROOT / "docs" / KUBERNETES_GUIDE) if "get secret" in block.code
    )
    site.run(install)
    start_pods(site)
    client = client_pod(site, connect)
    assert_cron_job_backs_up(site)

    site.run(monitor)
    objects = kubernetes_objects(site.state)
    (endpoint,) = objects["ServiceMonitor", "aspen"]["spec"]["endpoints"]
    ports = {port["name"]: port["port"] for port in objects["Service", "aspen-peers"]["spec"]["ports"]}
    token = secret_value(objects, **endpoint["authorization"]["credentials"])
    client.write("ca.crt", secret_value(objects, **endpoint["tlsConfig"]["ca"]["secret"]))
    url = f"{endpoint['scheme']}://{endpoint['tlsConfig']['serverName']}:{ports[endpoint['port']]}/metrics"
    for address in CONTAINER_ADDRESSES[:3]:
        scrape = f"curl -sf --cacert ca.crt --oauth2-bearer {token} --connect-to ::{address}: {url}"
        assert "aspen_raft_role" in client.run(scrape)
