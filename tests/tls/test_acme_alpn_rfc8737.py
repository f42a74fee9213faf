"""Names proved on the HTTPS port (RFC 8737), to a Pebble that wants external account binding."""

import asyncio
import socket
import ssl
import sys
from pathlib import Path

import dns.message
import dns.rcode
import dns.rdatatype
import dns.rrset
import pytest

sys.path.insert(0, str(Path(__file__).parent))

from acme_cluster import BOX, Cluster, duty, now_ms
from pebble import needs_pebble, running_pebble

from aspen.http.server.listeners import Https, HttpServer
from aspen.tls.acme import ALPN, AlpnAnswers, answer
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


class Node:
    """Another one than the leader: what it knows is old until it asks."""

    def __init__(self, folder: Path) -> None:
        self.cluster = Cluster()
        self.cluster.behind = {}
        self.certificates = Certificates(Shared(self.cluster, BOX, SelfSigned(folder, ["localhost"])))
        answers = AlpnAnswers(self.cluster, self.cluster)  # type: ignore[arg-type]  # enough
        https = Https(("127.0.0.1", 0), self.certificates.context, answers.context)
        self.http = HttpServer(listen=("127.0.0.1", 0), https=https)

    async def shown(self, name: str, *alpn: str) -> tuple[str | None, bytes]:
        """The protocol and the certificate that a client sees."""
        context = ssl.create_default_context()
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        context.set_alpn_protocols(alpn)
        assert self.http.https_address is not None
        _, writer = await asyncio.open_connection(*self.http.https_address, ssl=context, server_hostname=name)
        session: ssl.SSLObject = writer.get_extra_info("ssl_object")
        writer.close()
        return session.selected_alpn_protocol(), session.getpeercert(binary_form=True) or b""


@pytest.fixture
async def node(tmp_path):
    node = Node(tmp_path / "tls")
    await node.http.start()
    yield node
    await node.http.close()


@needs_pebble
async def test_names_are_proved_on_the_https_port(
    node,
    names,
    tmp_path,
    capsys,
    monkeypatch,
):
    monkeypatch.setattr("aspen.limits.ACME_POLL_MS", 50)
    assert node.http.https_address is not None
    port = node.http.https_address[1]
    accounts = {"kid-1": ACCOUNT_KEY}
    good = [*(f"n{i}.example" for i in range(12)), "127.0.0.1"]
    with running_pebble(tmp_path, dns_port=names, tls_port=port, accounts=accounts) as pebble:
        await duty(node.cluster, pebble, *good, acme_challenge="tls-alpn-01").run(now_ms(), 0)
        assert "acme_eab_kid and acme_eab_hmac_key are needed" in capsys.readouterr().out

        settings = {
            "acme_challenge": "tls-alpn-01",
            "acme_eab_kid": "kid-1",
            "acme_eab_hmac_key": ACCOUNT_KEY,
        }
        await duty(node.cluster, pebble, *good, "gone.example", **settings).run(now_ms(), 0)
        told = capsys.readouterr().out
        assert "gone.example: " in told
        assert "n1.example: " not in told
        assert CERTIFICATE not in node.cluster.values

        node.cluster.behind = {}
        await duty(node.cluster, pebble, *good, **settings).run(now_ms(), 0)
        assert node.certificates.refresh(), capsys.readouterr().out
        assert set(node.certificates.bundle.names) == set(good)


async def test_only_an_authority_is_shown_the_answer(node):
    await node.cluster.propose(answer("tls-alpn-01", "a.example", "token", "token.thumbprint"))
    own = ssl.PEM_cert_to_DER_cert(node.certificates.bundle.chain_pem.decode())
    assert await node.shown("a.example", "http/1.1") == ("http/1.1", own)
    assert await node.shown("a.example") == (None, own)
    assert node.cluster.barriers == 0
    alpn, proof = await node.shown("a.example", ALPN)
    assert alpn == ALPN
    assert proof != own
    with pytest.raises(OSError):  # noqa: PT011  # asyncio loses the alert
        await node.shown("b.example", ALPN)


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
