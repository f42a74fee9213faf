"""Certificates: made by the node, read from files and read again, never replaced by what is broken."""

import asyncio
import os
import ssl
import warnings
from types import SimpleNamespace

import pytest
from acme_cluster import made
from aioquic.asyncio.client import connect
from aioquic.quic.configuration import QuicConfiguration
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa

from aspen.dns.answer.lookup import DnsSettings, View
from aspen.dns.server.answers import MessageAnswers
from aspen.dns.server.sockets import bind_tcp, bind_udp
from aspen.dns.server.stream import TcpServer
from aspen.errors import CertificateError
from aspen.identity import Identity
from aspen.limits import TLS_FILE_BYTES, TLS_SELF_SIGNED_DAYS, TLS_SELF_SIGNED_RENEW_DAYS
from aspen.tls.certificates import Bundle, Certificates, Files, SelfSigned, make_self_signed
from aspen.tls.doq import DoqServer
from aspen.tls.listener import TlsListener

QUERY = bytes.fromhex("00000100000100000000000005617370656e056c6f63616c0000060001")  # aspen.local SOA
NOW_S = 1_800_000_000.0
DAY_S = 86_400


def test_a_self_signed_certificate_outlives_restarts_is_renewed_in_time_and_keeps_its_key(tmp_path):
    folder, names = tmp_path / "tls", ["Node.Example.", "192.0.2.1", "2001:db8::1"]
    source = SelfSigned(folder, names)
    first = source.load(NOW_S)
    assert set(first.names) == {"node.example", "192.0.2.1", "2001:db8::1"}
    assert SelfSigned(folder, names).load(NOW_S + DAY_S).chain == first.chain
    assert [path.stat().st_mode & 0o777 for path in (folder, folder / "self-signed.key")] == [0o700, 0o600]

    due_s = NOW_S + (TLS_SELF_SIGNED_DAYS - TLS_SELF_SIGNED_RENEW_DAYS) * DAY_S
    assert source.load(NOW_S + DAY_S) is source.load(due_s - 60) is None  # nothing new
    renewed = source.load(due_s + 60)
    assert renewed.not_after_s > first.not_after_s
    renamed = SelfSigned(folder, ["b.example"]).load(due_s + 60)
    assert renamed.names == ("b.example",)
    assert renewed.chain[0].public_key() == renamed.chain[0].public_key() == first.chain[0].public_key()

    for broken in ("self-signed.pem", "self-signed.key"):
        (folder / broken).write_bytes(b"not PEM")
        assert SelfSigned(folder, names).load(NOW_S) is not None
    with pytest.raises(CertificateError, match=r"self-signed\.pem"):  # no folder can be made there
        SelfSigned(folder / "self-signed.pem" / "tls", names).load(NOW_S)


@pytest.fixture
def write(tmp_path):
    """Writes the two files; each time they are others, as far as `stat` can tell."""
    certificate_file, key_file = tmp_path / "chain.pem", tmp_path / "key.pem"
    count = iter(range(1, 1_000))

    def write(chain: bytes | None = None, key: bytes | None = None) -> Files:
        for file, content in ((certificate_file, chain), (key_file, key)):
            if content is not None:
                file.write_bytes(content)
                os.utime(file, ns=(0, next(count)))
        return Files(certificate_file, key_file)

    return write


async def test_when_files_change_connections_stand_and_new_ones_see_them_if_they_can_be_used(write, tmp_path):
    first, second = made("a.example", now_s=NOW_S), made("b.example", now_s=NOW_S)
    source = write(first.chain_pem + made("ca.example").chain_pem, first.key_pem)
    certificates = Certificates(source, wall_s=lambda: NOW_S)
    view = View.build(SimpleNamespace(packet_answers=lambda key: None), DnsSettings())
    dot = TcpServer(view, encrypted=True)
    doq = DoqServer(MessageAnswers(view), certificates, Identity.generate())
    listener = TlsListener(lambda: certificates.context("dot"), lambda _: dot.new_connection())
    by_tls, by_quic = listener.start(bind_tcp("127.0.0.1", 0)), doq.start(bind_udp("127.0.0.1", 0, 1)[0])
    context, connections = ssl.create_default_context(), []
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.set_alpn_protocols(["dot"])

    async def is_shown(bundle: Bundle) -> None:
        connections.append(await asyncio.open_connection(*by_tls, ssl=context))
        session = connections[-1][1].get_extra_info("ssl_object")
        assert session.selected_alpn_protocol() == "dot"
        assert x509.load_der_x509_certificate(session.getpeercert(binary_form=True)) == bundle.chain[0]
        configuration = QuicConfiguration(alpn_protocols=["doq"], verify_mode=ssl.CERT_NONE)
        async with connect(*by_quic, configuration=configuration) as client:
            assert client._quic.tls._peer_certificate == bundle.chain[0]
        for reader, writer in connections:
            writer.write(len(QUERY).to_bytes(2, "big") + QUERY)
            size = int.from_bytes(await asyncio.wait_for(reader.readexactly(2), 30), "big")
            assert (await reader.readexactly(size))[7] == 1  # one answer

    assert (len(certificates.bundle.chain), certificates.refresh()) == (2, False)
    assert certificates.context("http/1.1").minimum_version is ssl.TLSVersion.TLSv1_2
    for chain in (second.chain_pem, second.chain_pem[:-50]):  # without its key, and half
        write(chain)
        assert not certificates.refresh()
    await is_shown(first)
    write(second.chain_pem, second.key_pem)
    assert certificates.refresh()
    assert certificates.bundle.not_after_s == NOW_S + TLS_SELF_SIGNED_DAYS * DAY_S
    assert (certificates.loads, certificates.failures) == (2, 2)
    (tmp_path / "chain.pem").unlink()
    assert not certificates.refresh()
    await is_shown(second)
    for _, writer in connections:
        writer.close()
    doq.close()
    await listener.close()
    await dot.close()


def test_at_the_start_there_must_be_a_certificate(write, tmp_path):
    with pytest.raises(CertificateError, match=r"missing\.pem: No such file"):
        Certificates(Files(tmp_path / "missing.pem", tmp_path / "missing.key"))
    one, other = made(), made()
    how = (serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8)
    encrypted = one.private_key.private_bytes(*how, serialization.BestAvailableEncryption(b"password"))
    for chain, key, reason in (
        (one.chain_pem, other.key_pem, "doesn't belong"),
        (b"", one.key_pem, "not PEM"),
        (one.chain_pem, b"", "not PEM"),
        (one.chain_pem, encrypted, "encrypted"),
        (one.chain_pem * 20, one.key_pem, "more than"),
        (b"x" * (TLS_FILE_BYTES + 1), one.key_pem, "longer than"),
    ):
        with pytest.raises(CertificateError, match=reason):
            Certificates(write(chain, key))


def test_a_key_openssl_finds_too_weak_is_refused(write):
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        weak = rsa.generate_private_key(65_537, 1024)
    certificate = make_self_signed(weak, ["a.example"], NOW_S)  # type: ignore[arg-type]  # signs alike
    source = write(Bundle((certificate,), weak).chain_pem, Bundle((certificate,), weak).key_pem)
    with pytest.raises(CertificateError, match="OpenSSL"):
        Certificates(source).context("dot")
