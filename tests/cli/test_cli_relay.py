"""`aspen relay`: who must be told what, and a relay by TLS as a node reaches it."""

import asyncio
import sys

import pytest

from aspen.cli.relay import _access
from aspen.identity import Identity
from aspen.relay.core import RelayAccess, RelayLimits
from aspen.relay.server import StandaloneRelay
from aspen.tls.certificates import Certificates, SelfSigned

# A node's side, in a process of its own: what is trusted is settled when it starts.
CLIENT = """
import asyncio, sys
from aspen.identity import Identity
from aspen.relay.core import parse_relay_url
from aspen.relay.client import RelayClient

async def main():
    done = asyncio.Event()
    url = parse_relay_url("relay_url", sys.argv[1])
    client = RelayClient(url, Identity.generate(), (), lambda *_: None, lambda _: None, done.set)
    client.start()
    while not done.is_set() and not client.problem:
        await asyncio.sleep(0.01)
    print("connected" if client.connected else client.problem)
    await client.stop()

asyncio.run(main())
"""


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        ((), "say who may use this relay"),
        (("--allow", "nobody"), "--allow: "),
        (("--open", "--tls-cert", "x.pem"), "--tls-cert and --tls-key must be given together"),
        (("--open", "--tls-cert", "absent.pem", "--tls-key", "absent.key"), "absent.pem"),
        (("--open", "--listen", "3340"), "--listen: '3340' is not host:port"),
        (("--cookie-file", "absent"), "--cookie-file: can't read absent"),
    ],
)
def test_usage(aspen, monkeypatch, tmp_path, arguments, says):
    monkeypatch.delenv("ASPEN_COOKIE", raising=False)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("aspen.logs.configure", lambda *_: None)  # would last beyond this test
    result = aspen("relay", *arguments)
    assert result.exit_code == 2
    assert says in result.stderr


def test_a_cookie_from_the_documentation_protects_no_relay(aspen, monkeypatch):
    monkeypatch.setenv("ASPEN_COOKIE", "my-cluster-secret")
    result = aspen("relay")
    assert result.exit_code == 2
    assert "from the documentation" in result.stderr


async def test_a_relay_by_tls_is_used_if_its_certificate_is_trusted(tmp_path):
    certificates = Certificates(SelfSigned(tmp_path, ["localhost"]))
    relay = StandaloneRelay(RelayAccess(open=True), RelayLimits(), certificates)
    await relay.start(("127.0.0.1", 0))
    command = (sys.executable, "-c", CLIENT, f"https://localhost:{relay.address[1]}")
    trusted = {"SSL_CERT_FILE": str(tmp_path / "self-signed.pem")}
    for environment, says in ((trusted, b"connected"), ({}, b"CERTIFICATE_VERIFY_FAILED")):
        process = await asyncio.create_subprocess_exec(
            *command, env=environment, stdout=asyncio.subprocess.PIPE
        )
        out, _ = await asyncio.wait_for(process.communicate(), 60)
        assert says in out.splitlines()[-1]  # before it, what it logged
    await relay.close()


def test_an_endpoint_id_is_allowed_in_either_spelling(monkeypatch):
    monkeypatch.delenv("ASPEN_COOKIE", raising=False)
    one, two = Identity.generate(), Identity.generate()
    access = _access(None, [one.z32, two.endpoint_id.hex()], False, None)
    assert access.endpoint_ids == {one.endpoint_id, two.endpoint_id}
    assert not access.wants_key
