"""Ordering certificates from Pebble with http-01 (RFC 8555 §8.3) and tls-alpn-01 (RFC 8737)."""

import asyncio
import socket
import ssl
from contextlib import suppress

import aiohttp
import pytest
import requests

from aspen.base.limits import ACME_RETRY_MIN_MS
from aspen.config import HttpsConfig
from aspen.state.settings import SettingPut
from tests.support.dns.name_servers import NameServer
from tests.support.http.front_end import workers_ready
from tests.support.real_node import real_node, url_of
from tests.support.tls.acme_cluster import (
    ACCOUNT,
    CERTIFICATE,
    CHALLENGE,
    Cluster,
    acme_task,
    client_context,
    now_ms,
)
from tests.support.tls.pebble import needs_pebble, running_pebble

pytestmark = pytest.mark.thorough

ALPN = "acme-tls/1"
LOCAL_NAMES = [f"n{i}.example" for i in range(12)]
ACCOUNT_KEY = "zWNDZM6eQGHWpSRTPal5eIUYFTu7EajVIoguysqZ9wG44nMEtx3MUAsUDkMTQ12W"


@pytest.fixture
def names():
    """Yield the port of a DNS server that resolves `LOCAL_NAMES` to 127.0.0.1."""
    with NameServer({(f"{name}.", "A"): ["127.0.0.1"] for name in LOCAL_NAMES}, "example.") as server:
        yield server.server_address[1]


@pytest.fixture
def cluster(monkeypatch):
    monkeypatch.setattr("aspen.transport.tls.acme.ACME_POLL_MS", 50)
    return Cluster()


@pytest.fixture
def http_workers():
    return 0


@pytest.fixture
async def stale_node(cluster, tmp_path, http_workers):
    """Yield a follower-like node that orders nothing and is stale until it runs a read barrier."""

    async def catch_up(consistency="consistent") -> None:
        assert consistency == "consistent"
        node.barriers += 1
        for name, value in cluster.under("").items():
            await node.proposer.propose(SettingPut(name, value))

    async with real_node(tmp_path / "node") as node:  # Store a certificate that the node can't decrypt.
        foreign = Cluster("another cookie").seal(CERTIFICATE, b"x")
        await node.proposer.propose(SettingPut(CERTIFICATE, foreign))
    with socket.socket() as closed_port:
        closed_port.bind(("127.0.0.1", 0))
        dead_url = "https://{}:{}".format(*closed_port.getsockname())
        acme = {"acme_challenge": "tls-alpn-01", "acme_directory": dead_url}
        https = HttpsConfig(cert_mode="acme", domains=["own.example"], port=0, dot_port=0, doq_port=0, **acme)
        async with real_node(
            tmp_path / "node", dns={"https_config": https}, http_workers=http_workers
        ) as node:
            await node.leader_task_runner.stop()
            await workers_ready(node)
            node.barriers = 0
            node.proposer.barrier = catch_up
            yield node


async def loaded(node):
    """Let the node catch up and reload, then return its certificate."""
    await node.proposer.barrier()
    node.certificates.refresh()
    return node.certificates.bundle


@needs_pebble
async def test_the_leader_orders_and_another_node_answers(cluster, stale_node, tmp_path):
    cluster.put(CERTIFICATE, cluster.seal(CERTIFICATE, b"not a certificate"))
    # A temporary certificate.
    assert ((await loaded(stale_node)).names, stale_node.certificates.loads) == (("own.example",), 1)
    stale_node.barriers = 0
    with running_pebble(tmp_path, stale_node.http.address[1]) as pebble:
        first = acme_task(cluster, pebble, letsencrypt_contact="ops@example.com")
        await first.run(now_ms(), 0)
        assert first.failures == 0, pebble.log
        assert cluster.under(CHALLENGE) == {}  # The challenges were cleaned up.
        assert stale_node.barriers >= 1  # The node had to catch up to find the challenge.
        assert b"PRIVATE KEY" not in b"".join(cluster.under("").values())
        bundle = await loaded(stale_node)
        assert bundle.names == ("localhost",)
        assert "Pebble" in bundle.chain[0].issuer.rfc4514_string()

        second = acme_task(cluster, pebble)  # The next leader reuses the account for the renewal.
        await second.run(now_ms(), 0)
        assert await loaded(stale_node) is bundle
        await second.run(int((0.3 * bundle.not_before_s + 0.7 * bundle.not_after_s) * 1_000), 0)
        assert (second.failures, (await loaded(stale_node)).chain != bundle.chain) == (0, True), pebble.log
        assert len(cluster.under(ACCOUNT)) == pebble.log.count("There are now 1 accounts in memory") == 1

        # The name points to a node of another cluster, so validation fails.
        other_cluster = Cluster()
        at_ms = now_ms()
        failing = acme_task(other_cluster, pebble)
        wait_ms = ACME_RETRY_MIN_MS
        for after_ms, failures in ((0, 1), (wait_ms - 1, 1), (wait_ms, 2), (2 * wait_ms, 2)):
            await failing.run(at_ms + after_ms, 0)
            assert failing.failures == failures
            assert other_cluster.under(CERTIFICATE) == other_cluster.under(CHALLENGE) == {}


async def test_unknown_challenge_gets_404(cluster, stale_node):
    async def get(token: str) -> tuple[int, bytes]:
        async with aiohttp.request(
            "GET", f"{url_of(stale_node)}/.well-known/acme-challenge/{token}"
        ) as response:
            return response.status, await response.read()

    for token in ("t" * 43, "", "short", "%2e%2e%2f" * 10, "x" * 129):
        assert (await get(token))[0] == 404
        assert stale_node.barriers == 1  # A malformed token causes no read barrier.
    cluster.put(CHALLENGE + "t" * 43, b"answer")
    assert await get("t" * 43) == (200, b"answer")


@needs_pebble
async def test_tls_alpn_with_an_external_account(cluster, stale_node, names, tmp_path, capsys):
    port = stale_node.http.https_address[1]
    good = [*LOCAL_NAMES, "127.0.0.1"]
    with running_pebble(tmp_path, dns_port=names, tls_port=port, accounts={"kid-1": ACCOUNT_KEY}) as pebble:
        settings = {"acme_challenge": "tls-alpn-01"}
        await acme_task(cluster, pebble, *good, **settings).run(now_ms(), 0)
        assert "requires the settings acme_eab_kid and acme_eab_hmac_key" in capsys.readouterr().out

        settings |= {"acme_eab_kid": "kid-1", "acme_eab_hmac_key": ACCOUNT_KEY}
        await acme_task(cluster, pebble, *good, "gone.example", **settings).run(now_ms(), 0)
        output = capsys.readouterr().out
        assert "gone.example: " in output
        assert "n1.example: " not in output
        assert cluster.get(CERTIFICATE) is None

        cluster.is_behind = True  # As on a newly elected leader.
        await acme_task(cluster, pebble, *good, **settings).run(now_ms(), 0)
        assert set((await loaded(stale_node)).names) == set(good), capsys.readouterr().out


@needs_pebble
async def test_tls_alpn_validations_are_batched(cluster, stale_node, names, tmp_path, monkeypatch):
    """The CA's handshakes count against the listener's per-client limit."""
    monkeypatch.setattr("aspen.transport.tls.acme.ACME_ALPN_NAMES", 1)
    post = requests.Session.request
    challenges = []
    earlier = []

    def record_request(session, method, url, **options):
        response = post(session, method, url, **options)
        if "/chalZ/" in url:
            challenges.append(len(earlier))
        elif "/authZ/" in url and response.json()["status"] == "valid":
            earlier.append(url)
        return response

    monkeypatch.setattr(requests.Session, "request", record_request)
    with running_pebble(tmp_path, dns_port=names, tls_port=stale_node.http.https_address[1]) as pebble:
        await acme_task(cluster, pebble, *LOCAL_NAMES[:3], acme_challenge="tls-alpn-01").run(now_ms(), 0)
    assert challenges == [0, 1, 2]  # The number of names validated before each challenge.


@pytest.mark.parametrize("http_workers", [0, 1])
async def test_challenge_certificate_is_served_only_for_acme_tls(cluster, stale_node, monkeypatch):
    async def handshake(name: str, *alpn: str) -> tuple[str | None, bool]:
        """Return the negotiated protocol, and whether the node served its regular certificate."""
        context = client_context(*alpn)
        _, writer = await asyncio.open_connection(
            *stale_node.http.https_address, ssl=context, server_hostname=name
        )
        session = writer.get_extra_info("ssl_object")
        writer.close()
        own = ssl.PEM_cert_to_DER_cert(stale_node.certificates.bundle.chain_pem.decode())
        return session.selected_alpn_protocol(), session.getpeercert(binary_form=True) == own

    monkeypatch.setattr("aspen.base.limits.TLS_HANDSHAKE_MS", 600_000)
    cluster.put(CHALLENGE + "alpn/a.example", b"a.example token.thumbprint")
    assert await handshake("a.example", "http/1.1") == ("http/1.1", True)
    assert await handshake("a.example") == (None, True)
    assert stale_node.barriers == 0
    assert await handshake("a.example", ALPN) == (ALPN, False)
    with pytest.raises(OSError):  # noqa: PT011  # asyncio loses the alert
        await handshake("b.example", ALPN)

    incoming = ssl.MemoryBIO()
    outgoing = ssl.MemoryBIO()
    authority = client_context(ALPN).wrap_bio(incoming, outgoing, server_hostname="a.example")
    with suppress(ssl.SSLWantReadError):
        authority.do_handshake()
    hello = outgoing.read()
    whole = hello[:3], hello[3:60], hello[60:]
    for fragments, is_truncated in ((whole, False), ([b"GET / "], False), ([hello[:60]], True)):
        reader, writer = await asyncio.open_connection(*stale_node.http.https_address)
        for fragment in fragments:
            writer.write(fragment)
            await handshake("a.example")  # This gives the node time to read the fragment.
        if is_truncated:
            writer.write_eof()
        with suppress(ConnectionError):  # The node replies or closes without waiting for more.
            incoming.write(await asyncio.wait_for(reader.read(65_536), 30))
        writer.close()
    with suppress(ssl.SSLError):
        authority.do_handshake()
    assert authority.selected_alpn_protocol() == ALPN, "a fragmented ClientHello is reassembled"
