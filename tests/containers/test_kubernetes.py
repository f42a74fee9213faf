"""Follows docs/how-to/kubernetes.md with Helm and a real Kubernetes cluster. The cases share one release."""

import json
import os
import shlex
import subprocess
from collections.abc import Iterator

import pytest

from tests.support.cli.documented import blocks_for, fill_placeholders
from tests.support.containers.shell import IMAGE_PYTHON, KUBERNETES_GUIDE, Deployment, Shell, documented
from tests.support.waiting import wait_until

pytestmark = pytest.mark.nightly


@pytest.fixture(scope="module")
def repository(shell) -> Iterator[str]:
    """Push the image with the tags NAME and NAME-next."""
    repository = os.environ["ASPEN_TEST_REPOSITORY"]
    image = f"{repository}:{shell.name}"
    shell.run(f"docker tag {shell.name} {image}")
    shell.build_next_image(f"{image}-next")
    try:
        shell.run(f"docker push {image}; docker push {image}-next")
        yield repository
    finally:
        shell.run(f"docker image rm {image} {image}-next")


@pytest.fixture(scope="module")
def namespace(shell) -> Iterator[None]:
    """Confine the shell to a new namespace, without changing the contributor's configuration."""
    context = shlex.quote(os.environ["ASPEN_TEST_KUBE_CONTEXT"])
    config = shell.directory / "kubeconfig"
    shell.run(f"umask 077; kubectl config view --context {context} --minify --flatten > {config}")
    shell.environment["KUBECONFIG"] = str(config)
    try:
        shell.run(f"kubectl config set-context --current --namespace {shell.name}")
        shell.run(f"kubectl create namespace {shell.name}")
        yield
        print(shell.run("kubectl get events --sort-by lastTimestamp"))
        shell.run(f"kubectl delete namespace {shell.name} --wait=false")
    finally:
        config.unlink()


@pytest.fixture(scope="module")
def release(shell, repository, namespace) -> Deployment:
    shell.run("kubectl wait serviceaccount/default --for create")
    shell.run(f"kubectl run client --image {repository}:{shell.name} --command -- sleep infinity")
    shell.run(f"kubectl label namespace {shell.name} pod-security.kubernetes.io/enforce=restricted")
    values = f"{repository},image.tag={shell.name},podAntiAffinity=preferred"
    shell.run(documented("helm install").replace("registry.example.com/aspen", values))
    # At 03:00, a scheduled backup would start in the middle of a test.
    shell.run("""kubectl patch cronjob/aspen-backup --patch '{"spec": {"suspend": true}}'""")
    shell.run(documented("get secret aspen-tls"))
    wait_until_ready(shell, "client")
    service = shell.run("kubectl get service/aspen --output jsonpath={.spec.clusterIP}")
    python = f"kubectl exec --stdin client -- {IMAGE_PYTHON}"
    release = Deployment(shell, "kubectl exec aspen-1 --", python, f"{service},53,80")
    release.wait_for_voters(3)
    release.add_data()
    return release


def wait_until_ready(shell: Shell, *pods: str) -> None:
    for pod in pods:
        shell.run(f"kubectl wait pod/{pod} --for create --timeout 5m")
        shell.run(f"kubectl wait pod/{pod} --for condition=Ready --timeout 5m")


def delete_pods(shell: Shell, *pods: str) -> None:
    """Delete pods, and wait until they are gone.

    kubectl's own wait can hang when the StatefulSet recreates a pod with the same name.
    """
    names = " ".join(pods)
    get_uids = (
        f"kubectl get pod {names} --ignore-not-found --no-headers --output custom-columns=:metadata.uid"
    )
    old = set(shell.run(get_uids).split())
    assert len(old) == len(pods)
    shell.run(f"kubectl delete pod {names} --wait=false")
    wait_until(lambda: old.isdisjoint(shell.run(get_uids).split()), "the pods are gone", 400, poll_s=1)


def evict(shell: Shell, pod: str) -> subprocess.CompletedProcess[str]:
    """Request an eviction, as `kubectl drain` does."""
    eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}})
    path = f"/api/v1/namespaces/{shell.name}/pods/{pod}/eviction"
    return shell.attempt(f"kubectl create --raw {path} --filename - <<< '{eviction}'")


def test_restart_of_all_pods(shell, release, under_load):
    voters = release.wait_for_voters(3)
    with under_load(release, may_fail=("queries", "PUTs")):
        delete_pods(shell, "aspen-0", "aspen-1", "aspen-2")
        wait_until_ready(shell, "aspen-0", "aspen-1", "aspen-2")
        assert release.wait_for_voters(3) == voters


def test_rolling_upgrade(request, shell, release, under_load):
    (upgrade,) = blocks_for(request)[KUBERNETES_GUIDE]
    voters = release.wait_for_voters(3)
    with under_load(release):
        shell.run(fill_placeholders(upgrade, new_tag=f"{shell.name}-next"))
        assert release.wait_for_voters(3) == voters
    for number in range(3):
        assert shell.run(f"kubectl exec aspen-{number} -- printenv UPGRADED") == "yes\n"


def test_lost_volume_then_eviction(request, shell, release, under_load):
    """Like a drain, the test repeats the eviction until it is granted."""
    (discard_volume,) = blocks_for(request)[KUBERNETES_GUIDE]
    voters = release.wait_for_voters(3)
    with under_load(release):
        shell.run(discard_volume)
        assert "disruption budget" in evict(shell, "aspen-2").stderr
        wait_until(lambda: evict(shell, "aspen-2").returncode == 0, "the eviction is granted", 300, poll_s=2)
        assert "learner" not in release.aspen("cluster status")
        delete_pods(shell, "aspen-2")  # This waits until the evicted pod is gone.
        wait_until_ready(shell, "aspen-2")
        assert len(release.wait_for_voters(3) - voters) == 1


def test_lost_volume_then_rolling_update(shell, release, under_load):
    """The update deletes aspen-2 although aspen-0 is unready, so only the preStop hook keeps the quorum."""
    voters = release.wait_for_voters(3)
    with under_load(release):
        shell.run(documented("persistentvolumeclaim/state-aspen-0"))
        shell.run("kubectl rollout restart statefulset/aspen; kubectl rollout status statefulset/aspen")
        assert len(release.wait_for_voters(3) - voters) == 1


def test_restore(request, shell, release, under_load):
    start_pod, restore = blocks_for(request)[KUBERNETES_GUIDE]
    shell.run("kubectl create job first-backup --from=cronjob/aspen-backup")
    shell.run("kubectl wait job/first-backup --for condition=Complete --timeout 5m")
    release.aspen("zone create after-the-backup.test --ns ns.example.net.")
    with under_load(release, may_fail=("queries", "PUTs")):
        # The chart's schedule may have added an older backup before it was suspended.
        file = max(line for line in shell.run(start_pod).splitlines() if line.endswith(".backup"))
        shell.run(fill_placeholders(restore, backup_file=file))
        release.wait_for_voters(3)
    assert "after-the-backup" not in release.aspen("zone list")


def test_dns_without_a_quorum(shell, release, under_load):
    def is_unhealthy() -> bool:
        return "unhealthy" in shell.attempt("kubectl exec aspen-0 -- aspen health").stdout

    with under_load(release, may_fail=("PUTs",)):
        shell.run("kubectl scale statefulset/aspen --replicas 1")
        wait_until(is_unhealthy, "the last node has had no leader for several probes", 400, poll_s=5)
        shell.run("kubectl scale statefulset/aspen --replicas 3")
        wait_until_ready(shell, "aspen-1", "aspen-2")
        release.wait_for_voters(3)


def test_scaling_up(shell, release, under_load):
    with under_load(release):
        shell.run("helm upgrade aspen deploy/helm/aspen --reuse-values --set replicas=5")
        shell.run("kubectl rollout status statefulset/aspen")
        release.wait_for_voters(5)
