"""Certificates by ACME from Pebble: names proved over HTTP (RFC 8555 §8.3) and by TLS (RFC 8737)."""

import asyncio
import socket
import ssl
from types import SimpleNamespace

import aiohttp
import dns.message
import dns.rcode
import dns.rdatatype
import dns.rrset
import pytest
from acme_cluster import BOX, Cluster, duty, now_ms
from pebble import needs_pebble, running_pebble

from aspen.http.acme_challenge import add_acme_challenge
from aspen.http.server.listeners import Https, HttpServer
from aspen.limits import ACME_RETRY_MIN_MS
from aspen.tls.acme import ACCOUNT, ALPN, CHALLENGE, AlpnAnswers, answer
from aspen.tls.certificates import CERTIFICATE, Certificates, SelfSigned, Shared
from aspen.tls.listener import client_hello

ACCOUNT_KEY = "zWNDZM6eQGHWpSRTPal5eIUYFTu7EajVIoguysqZ9wG44nMEtx3MUAsUDkMTQ12W"


class Names(asyncio.DatagramProtocol):
    """A DNS server for which all names but `gone.example` lead here."""

    def connection_made(self, transport: asyncio.DatagramTransport) -> None:  # type: ignore[override]
        self.transport = transport

    def datagram_received(self, data: bytes, address: tuple[str, int]) -> None:
        query = dns.message.from_wire(data)
        (question,) = query.question
        response = dns.message.make_response(query)
        if question.name.to_text() == "gone.example.":
            response.set_rcode(dns.rcode.NXDOMAIN)
        elif question.rdtype == dns.rdatatype.A:
            response.answer.append(dns.rrset.from_text(question.name, 60, "IN", "A", "127.0.0.1"))
        self.transport.sendto(response.to_wire(), address)


@pytest.fixture
async def names():
    """Its port."""
    transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(Names, ("127.0.0.1", 0))
    yield transport.get_extra_info("sockname")[1]
    transport.close()


@pytest.fixture
def cluster(monkeypatch):
    monkeypatch.setattr("aspen.limits.ACME_POLL_MS", 50)
    return Cluster()


@pytest.fixture
async def node(cluster, tmp_path):
    """Another one than the leader: what it knows is old until it asks."""
    member = cluster.follower()
    certificates = Certificates(Shared(member, BOX, SelfSigned(tmp_path / "tls", ["localhost"])))
    https = Https(("127.0.0.1", 0), certificates.context, AlpnAnswers(member, member).context)
    http = HttpServer(listen=("127.0.0.1", 0), https=https)
    add_acme_challenge(http.public, member, member)
    await http.start()
    yield SimpleNamespace(member=member, certificates=certificates, http=http)
    await http.close()


@needs_pebble
async def test_the_leader_orders_and_another_node_answers(cluster, node, tmp_path):
    certificates = node.certificates
    assert certificates.bundle.chain[0].issuer == certificates.bundle.chain[0].subject  # its own, for now
    with running_pebble(tmp_path, node.http.address[1]) as pebble:
        first = duty(cluster, pebble, letsencrypt_contact="ops@example.com")
        await first.run(now_ms(), 0)
        assert first.failures == 0, pebble.log
        assert cluster.under(CHALLENGE) == {}  # tidied up
        assert node.member.barriers >= 1  # it had not heard of the challenge
        assert b"PRIVATE KEY" not in b"".join(cluster.under("").values())
        assert certificates.refresh()
        bundle = certificates.bundle
        assert bundle.names == ("localhost",)
        assert "Pebble" in bundle.chain[0].issuer.rfc4514_string()

        second = duty(cluster, pebble)  # the next leader goes on with the same account, when it is due
        await second.run(now_ms(), 0)
        assert not certificates.refresh()
        await second.run(int((0.3 * bundle.not_before_s + 0.7 * bundle.not_after_s) * 1_000), 0)
        assert (second.failures, certificates.refresh()) == (0, True), pebble.log
        assert len(cluster.under(ACCOUNT)) == pebble.log.count("There are now 1 accounts in memory") == 1

        elsewhere, at_ms = Cluster(), now_ms()  # a node of another cluster answers at the name
        failing = duty(elsewhere, pebble)
        wait_ms = ACME_RETRY_MIN_MS
        for after_ms, failures in ((0, 1), (wait_ms - 1, 1), (wait_ms, 2), (2 * wait_ms, 2)):
            await failing.run(at_ms + after_ms, 0)
            assert failing.failures == failures
            assert elsewhere.under(CERTIFICATE) == elsewhere.under(CHALLENGE) == {}


async def test_a_challenge_nobody_set_is_not_found(cluster, node):
    async def get(token: str) -> tuple[int, bytes]:
        url = f"http://127.0.0.1:{node.http.address[1]}/.well-known/acme-challenge/{token}"
        async with aiohttp.request("GET", url) as response:
            return response.status, await response.read()

    for token in ("t" * 43, "", "short", "%2e%2e%2f" * 10, "x" * 129):
        assert (await get(token))[0] == 404
        assert node.member.barriers == 1  # what can't be a token costs nothing
    cluster.put(CHALLENGE + "t" * 43, b"answer")
    assert await get("t" * 43) == (200, b"answer")


@needs_pebble
async def test_tls_alpn_with_an_external_account(cluster, node, names, tmp_path, capsys):
    port, good = node.http.https_address[1], [*(f"n{i}.example" for i in range(12)), "127.0.0.1"]
    with running_pebble(tmp_path, dns_port=names, tls_port=port, accounts={"kid-1": ACCOUNT_KEY}) as pebble:
        settings = {"acme_challenge": "tls-alpn-01"}
        await duty(cluster, pebble, *good, **settings).run(now_ms(), 0)
        assert "acme_eab_kid and acme_eab_hmac_key are needed" in capsys.readouterr().out

        settings |= {"acme_eab_kid": "kid-1", "acme_eab_hmac_key": ACCOUNT_KEY}
        await duty(cluster, pebble, *good, "gone.example", **settings).run(now_ms(), 0)
        told = capsys.readouterr().out
        assert "gone.example: " in told
        assert "n1.example: " not in told
        assert cluster.get(CERTIFICATE) is None

        await duty(cluster.follower(), pebble, *good, **settings).run(now_ms(), 0)  # a new leader
        assert node.certificates.refresh(), capsys.readouterr().out
        assert set(node.certificates.bundle.names) == set(good)


async def test_only_an_authority_is_shown_the_answer(cluster, node):
    async def shown(name: str, *alpn: str) -> tuple[str | None, bool]:
        """The protocol that a client sees, and whether the node's own certificate."""
        context = ssl.create_default_context()
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        context.set_alpn_protocols(alpn)
        _, writer = await asyncio.open_connection(*node.http.https_address, ssl=context, server_hostname=name)
        session = writer.get_extra_info("ssl_object")
        writer.close()
        own = ssl.PEM_cert_to_DER_cert(node.certificates.bundle.chain_pem.decode())
        return session.selected_alpn_protocol(), session.getpeercert(binary_form=True) == own

    await cluster.propose(answer("tls-alpn-01", "a.example", "token", "token.thumbprint"))
    assert await shown("a.example", "http/1.1") == ("http/1.1", True)
    assert await shown("a.example") == (None, True)
    assert node.member.barriers == 0
    assert await shown("a.example", ALPN) == (ALPN, False)
    with pytest.raises(OSError):  # noqa: PT011  # asyncio loses the alert
        await shown("b.example", ALPN)


async def test_a_hello_in_pieces_is_seen_whole_and_stays():
    loop = asyncio.get_running_loop()
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as client,
    ):
        sock, _ = server.accept()
        sock.setblocking(False)
        hello = b"\x16\x03\x01\x08\x00" + bytes(2_048)
        seen = asyncio.ensure_future(client_hello(sock))
        for piece in (hello[:3], hello[3:1_000]):
            client.sendall(piece)
            for _ in range(5):
                await asyncio.sleep(0)
            assert not seen.done()
        client.sendall(hello[1_000:])
        assert await seen == hello
        assert await loop.sock_recv(sock, 4_096) == hello
        client.sendall(b"GET / HTTP/1.1")  # no TLS
        assert await client_hello(sock) == b"GET /"
        await loop.sock_recv(sock, 4_096)
        client.sendall(hello[:1_000])
        client.close()
        assert await client_hello(sock) == hello[:1_000]
        sock.close()
