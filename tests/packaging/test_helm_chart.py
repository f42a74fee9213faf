"""Lints and renders the Helm chart. tests/docs/test_containers.py runs nodes from its output."""

import subprocess
from base64 import b64encode
from pathlib import Path

import pytest
import yaml

from aspen.config import SECRET_SETTINGS
from aspen.config.sources import NODE_DEFAULTS, load_config
from tests.support.cli.documented import BIN, ROOT
from tests.support.packaging.containers import Objects, by_kind_and_name, pod_container
from tests.support.programs import needs

# They are quick, but only `make test-installed` installs Helm.
pytestmark = [pytest.mark.slow, needs("helm")]

CHART = ROOT / "deploy/helm/aspen"
ALERTS = ROOT / "deploy/prometheus/alerts.yml"
LOAD_BALANCER = {
    "type": "LoadBalancer",
    "annotations": {"example.com/pool": "dns"},
    "clusterIP": "10.96.0.53",
    "loadBalancerSourceRanges": ["192.0.2.0/24"],
}
PUBLIC = {"publicService": {"enabled": True}, "adminAccess": "http"}
LOCAL = {"adminAccess": "local", "backup": {"enabled": False}}
EVERYTHING = {
    "image": {"digest": "sha256:" + "0" * 64, "pullPolicy": "IfNotPresent"},
    "imagePullSecrets": [{"name": "registry"}],
    "replicas": 5,
    "extraEnv": [{"name": "TZ", "value": "UTC"}],
    "extraVolumes": [{"name": "scratch", "emptyDir": {}}],
    "extraVolumeMounts": [{"name": "scratch", "mountPath": "/scratch"}],
    "persistence": {"size": "1Ti", "storageClass": "fast"},
    "service": {"type": "NodePort", "annotations": {"example.com/team": "dns"}},
    "dnsService": {"enabled": True, **LOAD_BALANCER},
    "backup": {"enabled": True, "timeZone": "Etc/UTC", "storageClass": "slow"},
    "podAntiAffinity": "preferred",
    "nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": []},
    "nodeSelector": {"disk": "ssd"},
    "tolerations": [{"operator": "Exists"}],
    "topologySpreadConstraints": [
        {"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule"}
    ],
    "priorityClassName": "high",
    "podAnnotations": {"example.com/team": "dns"},
    "podLabels": {"team": "dns"},
}


def helm(*arguments: str | Path, **values) -> subprocess.CompletedProcess[str]:
    command = ["helm", *arguments, "--values", "-"]
    values = {"existingSecret": "aspen"} | values
    return subprocess.run(command, input=yaml.safe_dump(values), capture_output=True, text=True)


def render(release: str = "aspen", **values) -> Objects:
    result = helm("template", release, CHART, **values)
    assert result.returncode == 0, result.stderr
    return by_kind_and_name(result.stdout)


def with_secret(objects: Objects) -> Objects:
    """Add the Secret that the operator creates."""
    data = {
        key: b64encode(f"the {key} of these tests".encode()).decode() for key in ("cookie", "admin-token")
    }
    return objects | {("Secret", "aspen"): {"data": data}}


def node_config(**values):
    objects = with_secret(render(**values))
    container = pod_container(objects["StatefulSet", "aspen"]["spec"]["template"]["spec"], objects)
    loaded = load_config(config_file=None, environment=container.variables, flags={}, defaults=NODE_DEFAULTS)
    loaded.validate()
    return loaded.config


@pytest.mark.parametrize("values", [{}, EVERYTHING], ids=["defaults", "everything"])
def test_chart_passes_lint(values):
    result = helm("lint", "--strict", CHART, **values)
    assert result.returncode == 0, result.stdout + result.stderr


def test_manifest_is_current():
    generated = subprocess.check_output([ROOT / "scripts/manifest.sh"], text=True)
    assert generated == (ROOT / "deploy/kubernetes/aspen.yaml").read_text(), "run make manifest"


def test_all_options_yield_valid_objects(tmp_path):
    manifest = tmp_path / "everything.yaml"
    manifest.write_text(yaml.safe_dump_all([*render(**EVERYTHING).values(), *render(**PUBLIC).values()]))
    subprocess.run([BIN / "kubernetes-validate", "--strict", manifest], check=True, timeout=120)


def test_settings_reach_the_node():
    dns_server = {"origins": ["a.example", "b.example"], "rrl_rate": 1_000_000, "version": ""}
    config = node_config(replicas=5, settings={"dns_server": dns_server, "iroh": {"enable_mdns": True}})
    assert config.auto_cluster == 5
    assert list(config.dns_server.origins) == ["a.example", "b.example"]
    assert config.dns_server.rrl_rate == 1_000_000
    assert config.dns_server.version == ""
    assert config.iroh.enable_mdns is True


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ({}, 60),
        ({"settings": {"replace_after_secs": 0}}, 0),
        ({"settings": {"auto_cluster": 0, "init": True}}, 0),
        ({"extraEnv": [{"name": "ASPEN_REPLACE_AFTER_SECS", "value": "90"}]}, 90),
    ],
)
def test_lost_voters_are_replaced_unless_configured_otherwise(values, expected):
    assert node_config(**values).replace_after_secs == expected


def test_image_tag_may_be_a_number():
    assert "image: aspen:1234\n" in helm("template", CHART, "--set", "image.tag=1234").stdout
    assert "image: aspen:20260101\n" in helm("template", CHART, image={"tag": 20260101}).stdout


def test_local_access_keeps_the_admin_routes_on_loopback():
    config = node_config(**LOCAL)
    assert config.admin_listen == ("127.0.0.1", 8081)
    assert config.admin_token is None


def test_http_access_needs_a_token_but_no_certificate():
    config = node_config(adminAccess="http")
    assert config.admin_listen is None
    assert config.admin_token
    assert config.dns_server.https_config is None


def test_only_the_certificate_is_ever_generated():
    assert [name for kind, name in render() if kind == "Secret"] == ["aspen-tls"]
    objects = render(existingSecret="mine", tls={"existingSecret": "my-tls"})
    assert "Secret" not in {kind for kind, _name in objects}
    pod = objects["StatefulSet", "aspen"]["spec"]["template"]["spec"]
    assert {"name": "tls", "secret": {"secretName": "my-tls"}} in pod["volumes"]
    assert pod["containers"][0]["env"][0]["valueFrom"]["secretKeyRef"]["name"] == "mine"


def test_releases_share_no_objects_or_pods():
    first = render("aspen", **EVERYTHING)
    second = render("staging", **EVERYTHING)
    assert first.keys().isdisjoint(second)
    selector = first["Service", "aspen"]["spec"]["selector"]
    other_pods = second["StatefulSet", "staging-aspen"]["spec"]["template"]["metadata"]["labels"]
    assert not selector.items() <= other_pods.items()


def test_dns_service_publishes_only_dns():
    service = render(dnsService={"enabled": True})["Service", "aspen-dns"]["spec"]
    assert {port["port"] for port in service["ports"]} == {53}


def test_public_relay_keeps_backups_and_metrics_on_the_admin_port():
    objects = with_secret(render(**PUBLIC, serviceMonitor={"enabled": True}))

    def ports(service: str) -> dict[str, int]:
        return {port["name"]: port["port"] for port in objects["Service", service]["spec"]["ports"]}

    assert ports("aspen-public") == {"dns": 53, "dns-tcp": 53, "https": 443}
    (endpoint,) = objects["ServiceMonitor", "aspen"]["spec"]["endpoints"]
    assert ports("aspen-peers")[endpoint["port"]] == ports("aspen")["admin"] == 8081
    backup = objects["CronJob", "aspen-backup"]["spec"]["jobTemplate"]["spec"]["template"]["spec"]
    assert pod_container(backup, objects).variables["ASPEN_ADDR"] == "http://aspen.default.svc:8081"


def test_public_relay_works_with_local_access():
    config = node_config(**PUBLIC | LOCAL)
    assert (config.admin_listen, config.dns_server.https_config.port) == (("127.0.0.1", 8081), 8443)


def test_public_relay_mounts_an_existing_certificate():
    pod = render(**PUBLIC, tls={"existingSecret": "my-tls"})["StatefulSet", "aspen"]["spec"]["template"]
    assert {"name": "tls", "secret": {"secretName": "my-tls"}} in pod["spec"]["volumes"]


def test_prometheus_rule_has_the_shipped_alerts():
    rule = render(prometheusRule={"rules": ALERTS.read_text()})["PrometheusRule", "aspen"]
    assert rule["spec"] == yaml.safe_load(ALERTS.read_text())


@pytest.mark.parametrize(
    ("values", "reason"),
    [
        ({"existingSecret": ""}, "--set existingSecret=aspen"),
        ({"replicaCount": 3}, "replicaCount"),
        ({"image": {"tag": 1.10}}, "tag"),
        (PUBLIC | {"adminAccess": "https"}, "would publish the admin routes"),
        (PUBLIC | {"settings": {"admin_addr": ""}}, "would publish the admin routes"),
        (
            PUBLIC | {"extraEnv": [{"name": "ASPEN_ADMIN_ADDR", "value": ""}]},
            "would publish the admin routes",
        ),
        ({"replicas": 0}, "replicas"),
        ({"persistence": {"size": "10"}}, "size"),
        *(({"settings": {name: "plain"}}, "as plain text") for name in sorted(SECRET_SETTINGS)),
        ({"settings": {"iroh": {"secret_key": "plain"}}}, "as plain text"),
        ({"settings": {"admin-token": "plain"}}, "as plain text"),
        ({"adminAccess": "local"}, "needs the admin routes"),
        (LOCAL | {"serviceMonitor": {"enabled": True}}, "needs the admin routes"),
    ],
)
def test_invalid_values_are_rejected(values, reason):
    result = helm("template", "aspen", CHART, **values)
    assert result.returncode != 0
    assert reason in result.stderr
