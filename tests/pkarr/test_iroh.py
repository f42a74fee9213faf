"""Tests that two real iroh endpoints find each other through Aspen's DNS, given only an endpoint ID.

iroh looks up `_iroh.<z32>.dns.iroh.link.` through the system resolver, so the tests run in a network
namespace where they control port 53 and `/etc/resolv.conf`. It contains a node with the pkarr origin
`dns.iroh.link.` and two endpoints without NAT relays, from PyPI (`iroh`) and npm (`@number0/iroh`). The
listening endpoint's address is published with `aspen pkarr publish`.
"""

import json
import subprocess
import sys
from contextlib import ExitStack
from subprocess import PIPE

import pytest

from aspen.identity import Identity
from tests.support import SUPPORT
from tests.support.e2e import npm
from tests.support.e2e.cluster import NodeProcess
from tests.support.e2e.forked import ASPEN
from tests.support.e2e.processes import end_with_parent
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.root]
HERE = SUPPORT / "e2e"
INSIDE = 'ip link set lo up && mount --bind "$0" /etc/resolv.conf && echo ready && exec cat'


@pytest.fixture(scope="module")
def enter(tmp_path_factory):
    """Yield the command prefix that enters the test's namespaces, which an idle process keeps alive."""
    resolv_conf = tmp_path_factory.mktemp("iroh") / "resolv.conf"
    resolv_conf.write_text("nameserver 127.0.0.1\noptions timeout:2 attempts:2\n")
    for new, same in (([], []), (["--user", "--map-root-user"], ["--user", "--preserve-credentials"])):
        command = ["env", "unshare", *new, "--mount", "--net", "sh", "-c", INSIDE, resolv_conf]
        with subprocess.Popen(command, stdin=PIPE, stdout=PIPE, preexec_fn=end_with_parent) as holder:
            if holder.stdout.readline() == b"ready\n":
                yield ["nsenter", f"--target={holder.pid}", *same, "--mount", "--net", "--"]
                return
    pytest.skip("unshare makes no namespaces here")


@pytest.fixture(scope="module")
def port_53_node(enter, tmp_path_factory):
    """Yield a node that serves DNS on port 53 inside the namespace."""
    node = NodeProcess(1, tmp_path_factory.mktemp("inside") / "node")
    node.init = True
    node.dns_port = 53
    node.settings = {"ASPEN_DNS_SERVER_ORIGINS": "dns.iroh.link."}
    command = [*enter, *node.command()]
    ready = [*enter, "curl", "-sf", f"{node.addr}/readyz"]
    node.command = lambda: command
    with node:
        wait_until(lambda: subprocess.call(ready) == 0, "the node is ready", 60)
        yield node


@pytest.fixture(scope="module")
def endpoints(enter):
    """Return the command of each endpoint program, keyed by its package registry."""
    pytest.importorskip("iroh")
    return {
        "PyPI": [*enter, sys.executable, HERE / "iroh_endpoint.py"],
        "npm": [*enter, "node", HERE / "js" / "iroh_endpoint.mjs", npm.installed(npm.IROH)],
    }


def connect(program: list, endpoint_id: str) -> dict:
    *_, last = subprocess.check_output([*program, "connect", endpoint_id], timeout=90).splitlines()
    return json.loads(last)


@pytest.mark.parametrize(("listener", "dialler"), [("PyPI", "npm"), ("npm", "PyPI")])
def test_two_iroh_endpoints_connect_by_endpoint_id_alone(
    enter, port_53_node, endpoints, tmp_path, listener, dialler
):
    identity = Identity.generate()
    key_file = tmp_path / "endpoint.key"
    identity.save(key_file)
    with ExitStack() as stack:
        serve = ["timeout", "120", *endpoints[listener], "serve", key_file]
        endpoint = stack.enter_context(subprocess.Popen(serve, stdout=PIPE))
        stack.callback(endpoint.terminate)
        up = json.loads(endpoint.stdout.readline())
        assert up["id"] == identity.endpoint_id.hex()
        publish = [*enter, *ASPEN, "pkarr", "publish", "--key", key_file, "--addr", port_53_node.addr]
        subprocess.run([*publish, f"_iroh TXT addr={up['bound']}"], check=True, timeout=60)
        report = connect(endpoints[dialler], up["id"])
        assert (report.get("answer"), report.get("remote")) == ("heard: by id alone", up["id"]), report
        assert report["paths"]  # may differ from the published address, as connected endpoints exchange more
        assert json.loads(endpoint.stdout.readline()) == {"heard": "by id alone", "remote": report["id"]}


@pytest.mark.parametrize("dialler", ["PyPI", "npm"])
def test_unpublished_endpoint_id_is_not_found(port_53_node, endpoints, dialler):
    """This control shows that the endpoints above connect through Aspen and not by another mechanism."""
    assert [*connect(endpoints[dialler], Identity.generate().endpoint_id.hex())] == ["error"]
