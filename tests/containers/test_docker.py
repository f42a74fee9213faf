"""Follows docs/how-to/docker.md with a real Docker daemon and Compose."""

from collections.abc import Iterator

import pytest

from tests.support.cli.documented import blocks_for
from tests.support.containers.shell import DOCKER_GUIDE, IMAGE_PYTHON, Deployment, documented

pytestmark = pytest.mark.nightly

IN_PROJECT = "cd deploy/docker\n"


def client_python(image: str) -> str:
    return f"docker run --rm -i --no-healthcheck --network host --entrypoint {IMAGE_PYTHON} {image}"


def test_single_container(request, shell, under_load):
    (start,) = blocks_for(request)[DOCKER_GUIDE]
    request.addfinalizer(lambda: shell.run("docker rm --force aspen-single; docker volume rm aspen-single"))
    assert '"Aspen"' in shell.run(start)
    node = Deployment(shell, "docker exec aspen-single", client_python(shell.name), "127.0.0.1,5300,8080")
    node.add_data()
    with under_load(node):
        assert shell.run("docker exec aspen-single id --user") == "10001\n"
        voters = node.wait_for_voters(1)

    shell.run("docker stop aspen-single")
    assert shell.run("docker wait aspen-single") == "0\n"
    shell.run(f"docker rm aspen-single\n{start}")
    assert node.wait_for_voters(1) == voters
    node.assert_has_data()


@pytest.fixture(scope="module")
def compose(shell) -> Iterator[Deployment]:
    on_node = f"{IN_PROJECT}docker compose exec -T aspen-1"
    servers = " ".join(f"127.0.0.1,{5300 + number},{8080 + number}" for number in (1, 2, 3))
    cluster = Deployment(shell, on_node, client_python(shell.name), servers)
    try:
        assert '"Aspen"' in shell.run(documented("cd deploy/docker"))
        cluster.wait_for_voters(3)
        shell.run(IN_PROJECT + documented("HOST_ADDRESS=").replace("192.0.2.10", "127.0.0.2"))
        cluster.wait_for_voters(3)
        cluster.add_data()
        yield cluster
    finally:
        print(shell.attempt(f"{IN_PROJECT}docker compose logs --tail 50").stdout)
        shell.run(f"{IN_PROJECT}docker compose --profile backup down --volumes")


def test_compose_up_in_another_shell(shell, compose, under_load):
    list_containers = f"{IN_PROJECT}docker compose ps --quiet"
    containers = shell.run(list_containers)
    with under_load(compose):
        shell.run(documented("cd deploy/docker"))
        without_secret = f"{IN_PROJECT}grep -v ASPEN_CLUSTER_SECRET .env > other.env\n"
        up = "docker compose --env-file other.env up --wait"
        refusal = shell.attempt(without_secret + up)
        assert refusal.returncode != 0
        assert "set ASPEN_CLUSTER_SECRET in .env" in refusal.stderr
    assert shell.run(list_containers) == containers


def test_compose_restart(shell, compose, under_load):
    voters = compose.wait_for_voters(3)
    with under_load(compose, may_fail=("queries", "PUTs")):
        shell.run(f"{IN_PROJECT}docker compose restart")
        assert compose.wait_for_voters(3) == voters


def test_compose_rolling_upgrade(request, shell, compose, under_load):
    (upgrade,) = blocks_for(request)[DOCKER_GUIDE]
    shell.build_next_image(shell.name)
    with under_load(compose):
        shell.run(IN_PROJECT + upgrade)
    for number in (1, 2, 3):
        assert shell.run(f"{IN_PROJECT}docker compose exec aspen-{number} printenv UPGRADED") == "yes\n"


def test_compose_restore(request, shell, compose, under_load):
    back_up, restore = blocks_for(request)[DOCKER_GUIDE]
    nightly_backup = documented("run --rm backup").partition("&&")[2]
    shell.run(IN_PROJECT + nightly_backup + back_up)
    compose.aspen("zone create after-the-backup.test --ns ns.example.net.")
    with under_load(compose, may_fail=("queries", "PUTs")):
        shell.run(IN_PROJECT + restore)
        compose.wait_for_voters(3)
    assert "after-the-backup" not in compose.aspen("zone list")
    assert "Z.backup" in shell.run(f"{IN_PROJECT}docker compose run --rm -T --entrypoint ls backup")
