"""Test certificates, and clients for DNS over TLS and QUIC."""

import asyncio
import ssl
from pathlib import Path

from aspen.transport.tls.certificates import Certificates, SelfSigned

SECONDS = 30.0
V4_AND_V6 = ["127.0.0.1", "::1"]


def self_signed(directory: Path) -> Certificates:
    return Certificates(SelfSigned(directory / "tls", ["localhost", "127.0.0.1", "::1"]))


def ca_file(directory: Path) -> str:
    return str(directory / "tls" / "self-signed.pem")


def client_context(directory: Path, *alpn: str) -> ssl.SSLContext:
    """Return a client context that verifies the server's certificate."""
    context = ssl.create_default_context(cafile=ca_file(directory))
    if alpn:
        context.set_alpn_protocols(list(alpn))
    return context


async def run(*command: str) -> str:
    """Run a command, assert success and return its output."""
    process = await asyncio.create_subprocess_exec(
        *command, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT
    )
    async with asyncio.timeout(SECONDS):
        output, _ = await process.communicate()
    text = output.decode(errors="replace")
    assert process.returncode == 0, text
    return text


async def ask_by_tls(dig: str, host: str, port: int, directory: Path, transport_flag: str, name: str) -> str:
    """Query with dig or kdig, verifying the server's certificate, and return the output."""
    trust = f"+tls-ca={ca_file(directory)}", "+tls-hostname=localhost"
    return await run(dig, f"@{host}", "-p", str(port), "+time=30", *trust, transport_flag, name, "A")
