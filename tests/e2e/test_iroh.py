"""Two real iroh endpoints find each other through Aspen's DNS, knowing nothing but the endpoint id.

iroh's packages look ids up at `_iroh.<z32>.dns.iroh.link.` through the system's resolver. So all of this
runs in a network namespace, in which port 53 and `/etc/resolv.conf` are ours: a node whose origin is
`dns.iroh.link.`, and two endpoints without relays, from PyPI (`iroh`) and npm (`@number0/iroh`).
What the one that listens is reachable at, `aspen pkarr publish` publishes.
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
from tests.support.e2e.processes import end_with_parent, wait_until

pytestmark = pytest.mark.long
HERE = SUPPORT / "e2e"
INSIDE = 'ip link set lo up && mount --bind "$0" /etc/resolv.conf && echo ready && exec cat'


@pytest.fixture(scope="module")
def enter(tmp_path_factory):
    """How a command begins that is to run in our namespaces, which a waiting process holds open."""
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
def node(enter, tmp_path_factory):
    """In the namespace, on DNS's own port."""
    node = NodeProcess(1, tmp_path_factory.mktemp("inside") / "node")
    node.init, node.dns_port, node.settings = True, 53, {"ASPEN_DNS_SERVER_ORIGINS": "dns.iroh.link."}
    command, ready = [*enter, *node.command()], [*enter, "curl", "-sf", f"{node.addr}/readyz"]
    node.command = lambda: command
    with node:
        wait_until(lambda: subprocess.call(ready) == 0, "the node is ready", 60)
        yield node


@pytest.fixture(scope="module")
def endpoints(enter):
    """How the endpoint programs are started, by the package registry that they are from."""
    pytest.importorskip("iroh")
    return {
        "PyPI": [*enter, sys.executable, HERE / "iroh_endpoint.py"],
        "npm": [*enter, "node", HERE / "js" / "iroh_endpoint.mjs", npm.installed("@number0/iroh@1.1.0")],
    }


def connect(program: list, endpoint_id: str) -> dict:
    *_, last = subprocess.check_output([*program, "connect", endpoint_id], timeout=90).splitlines()
    return json.loads(last)


@pytest.mark.parametrize(("listener", "dialler"), [("PyPI", "npm"), ("npm", "PyPI")])
def test_two_iroh_endpoints_connect_by_endpoint_id_alone(enter, node, endpoints, tmp_path, listener, dialler):
    identity, key_file = Identity.generate(), tmp_path / "endpoint.key"
    identity.save(key_file)
    with ExitStack() as stack:
        serve = ["timeout", "120", *endpoints[listener], "serve", key_file]
        endpoint = stack.enter_context(subprocess.Popen(serve, stdout=PIPE))
        stack.callback(endpoint.terminate)
        up = json.loads(endpoint.stdout.readline())
        assert up["id"] == identity.endpoint_id.hex()
        publish = [*enter, *ASPEN, "pkarr", "publish", "--key", key_file, "--addr", node.addr]
        subprocess.run([*publish, f"_iroh TXT addr={up['bound']}"], check=True, timeout=60)
        said = connect(endpoints[dialler], up["id"])
        assert (said.get("answer"), said.get("remote")) == ("heard: by id alone", up["id"]), said
        assert said["paths"]  # not always the address published: once connected, they tell each other of more
        assert json.loads(endpoint.stdout.readline()) == {"heard": "by id alone", "remote": said["id"]}


@pytest.mark.parametrize("dialler", ["PyPI", "npm"])
def test_an_id_that_published_nothing_is_not_found(node, endpoints, dialler):
    """So the connections above are Aspen's doing, and not some other way that endpoints find each other."""
    assert [*connect(endpoints[dialler], Identity.generate().endpoint_id.hex())] == ["error"]
