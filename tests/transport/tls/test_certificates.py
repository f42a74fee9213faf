"""Self-signed and file-based certificates: renewal, reloading, and rejection of invalid files."""

import asyncio
import os
import ssl
import time

import aiohttp
import pytest
from aioquic.asyncio.client import connect
from aioquic.quic.configuration import QuicConfiguration
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa

from aspen.base.limits import TLS_FILE_BYTES, TLS_REFRESH_MS
from aspen.config import HttpsConfig
from aspen.errors import CertificateError
from aspen.transport.tls.certificates import TLS_SELF_SIGNED_DAYS, TLS_SELF_SIGNED_RENEW_DAYS
from tests.support.e2e.ports import free_port
from tests.support.real_node import HOST, real_node, url_of
from tests.support.tls.acme_cluster import client_context, make_bundle
from tests.support.waiting import eventually

pytestmark = pytest.mark.thorough

QUERY = bytes.fromhex("00000100000100000000000005617370656e056c6f63616c0000060001")  # aspen.local SOA
DAY_S = 86_400
NEARLY_DUE_DAYS = TLS_SELF_SIGNED_RENEW_DAYS + 600 / DAY_S


def https_on(port: int = 0, **https):
    """Return the DNS settings of a node that serves DoT and DoQ on `port`."""
    return {"https_config": HttpsConfig(port=0, dot_port=port, doq_port=port, **https)}


async def test_a_self_signed_certificate_is_kept_and_renewed_with_its_key(tmp_path, turn_clock, monkeypatch):
    async def at_start(*names: str):
        async with real_node(tmp_path, dns=https_on(domains=[*names])) as node:
            return node.certificates.bundle

    folder = tmp_path / "tls"
    names = ["Node.Example.", "192.0.2.1", "2001:db8::1"]
    with monkeypatch.context() as patched:
        patched.setattr("aspen.transport.tls.certificates.TLS_SELF_SIGNED_DAYS", NEARLY_DUE_DAYS)
        first = await at_start(*names)
    assert set(first.names) == {"node.example", "192.0.2.1", "2001:db8::1"}
    assert [path.stat().st_mode & 0o777 for path in (folder, folder / "self-signed.key")] == [0o700, 0o600]
    async with real_node(tmp_path, dns=https_on(domains=names)) as node:
        assert (node.certificates.refresh(), node.certificates.bundle.chain) == (False, first.chain)
        monkeypatch.setattr("aspen.transport.tls.certificates.TLS_SELF_SIGNED_RENEW_DAYS", NEARLY_DUE_DAYS)
        turn_clock(TLS_REFRESH_MS / 1_000)
        await wait_for_metric(node, "loads_total", 2)
        renewed = node.certificates.bundle
    assert renewed.not_after_s == pytest.approx(time.time() + TLS_SELF_SIGNED_DAYS * DAY_S, abs=600)
    renamed = await at_start("b.example")
    assert renamed.names == ("b.example",)
    assert renewed.chain[0].public_key() == renamed.chain[0].public_key() == first.chain[0].public_key()

    for broken in ("self-signed.pem", "self-signed.key"):
        (folder / broken).write_bytes(b"not PEM")
        assert (await at_start("b.example")).names == ("b.example",)
    folder.rename(tmp_path / "gone")
    folder.touch()
    with pytest.raises(CertificateError, match="tls: Not a directory"):
        await at_start()


async def test_self_signed_certificate_from_the_future_is_replaced(tmp_path, turn_clock):
    async with real_node(tmp_path, dns=https_on()) as node:
        for step_s in (1_000 * DAY_S, -1_000 * DAY_S):
            turn_clock(step_s, timers=False)
            node.certificates.refresh()
        assert node.certificates.bundle.not_before_s < time.time()


async def wait_for_metric(node, name: str, value: float) -> None:
    async def read() -> float:
        async with aiohttp.request("GET", url_of(node) + "/metrics") as response:
            return float((await response.text()).split(f"\naspen_tls_certificate_{name} ")[1].split()[0])

    await eventually(read, f"{name} is {value}", until=lambda seen: seen == value)


@pytest.fixture
def write(tmp_path, monkeypatch):
    """Return a function that writes the certificate and key files and returns their settings.

    Every write changes the mtime. Periodic reloading is disabled, so tests must call `refresh`.
    """
    files = {"cert_file": tmp_path / "chain.pem", "key_file": tmp_path / "key.pem"}
    count = iter(range(1, 99))
    monkeypatch.setattr("aspen.base.limits.TLS_REFRESH_MS", 3_600_000)

    def write(chain: bytes, key: bytes | None = None) -> dict[str, str]:
        for file, content in zip(files.values(), (chain, key), strict=True):
            if content is not None:
                file.write_bytes(content)
                os.utime(file, ns=(0, next(count)))
        return {setting: str(file) for setting, file in files.items()}

    return write


async def test_reload_keeps_connections_and_ignores_invalid_files(write, tmp_path, capsys):
    first = make_bundle("a.example")
    second = make_bundle("b.example")
    port = free_port()
    connections = []
    weak = make_bundle("a.example", key=rsa.generate_private_key(65_537, 1024))
    context = client_context("dot")
    context.maximum_version = ssl.TLSVersion.TLSv1_2

    async def assert_serves(bundle) -> None:
        connections.append(await asyncio.open_connection(HOST, port, ssl=context))
        session = connections[-1][1].get_extra_info("ssl_object")
        assert session.selected_alpn_protocol() == "dot"
        assert x509.load_der_x509_certificate(session.getpeercert(binary_form=True)) == bundle.chain[0]
        trusted = {"server_name": bundle.names[0], "cadata": bundle.chain_pem}
        async with connect(HOST, port, configuration=QuicConfiguration(alpn_protocols=["doq"], **trusted)):
            pass
        for reader, writer in connections:
            writer.write(len(QUERY).to_bytes(2, "big") + QUERY)
            size = int.from_bytes(await asyncio.wait_for(reader.readexactly(2), 30), "big")
            assert (await reader.readexactly(size))[7] == 1  # ANCOUNT is 1.

    files = write(first.chain_pem + make_bundle("ca.example").chain_pem, first.key_pem)
    async with real_node(tmp_path / "node", dns=https_on(port, **files)) as node:
        certificates = node.certificates
        assert (len(certificates.bundle.chain), certificates.refresh()) == (2, False)
        assert certificates.context("http/1.1").minimum_version is ssl.TLSVersion.TLSv1_2
        for unusable in ([second.chain_pem], [second.chain_pem[:-50]], [weak.chain_pem, weak.key_pem]):
            write(*unusable)
            assert not certificates.refresh()
        assert "OpenSSL can't use" in capsys.readouterr().out
        await assert_serves(first)
        write(second.chain_pem, second.key_pem)
        assert certificates.refresh()
        await wait_for_metric(node, "not_after_timestamp_seconds", second.not_after_s)
        await wait_for_metric(node, "loads_total", 2)
        await wait_for_metric(node, "failures_total", 3)
        (tmp_path / "chain.pem").unlink()
        assert not certificates.refresh()
        await assert_serves(second)
        for _, writer in connections:
            writer.close()


async def test_startup_fails_without_a_valid_certificate(write, tmp_path):
    one = make_bundle()
    other = make_bundle()
    key_format = (serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8)
    encrypted = one.private_key.private_bytes(*key_format, serialization.BestAvailableEncryption(b"password"))
    for chain, key, reason in (
        (one.chain_pem, None, r"key\.pem: No such file"),
        (one.chain_pem, other.key_pem, "doesn't belong"),
        (b"", one.key_pem, "not PEM"),
        (one.chain_pem, b"", "not PEM"),
        (one.chain_pem, encrypted, "encrypted"),
        (one.chain_pem * 20, one.key_pem, "more than"),
        (b"x" * (TLS_FILE_BYTES + 1), one.key_pem, "longer than"),
    ):
        with pytest.raises(CertificateError, match=reason):
            await real_node(tmp_path / "node", dns=https_on(**write(chain, key))).__aenter__()
