"""Creates a server's TLS contexts, with the standard `ssl` module (OpenSSL) or with utls (BoringSSL)."""

from __future__ import annotations

import ssl
import sys
from collections.abc import Sequence
from importlib import import_module
from typing import Any, Final

from aspen.base.memory_file import memory_file
from aspen.errors import CertificateError, ConfigError

ACME_ALPN: Final = "acme-tls/1"  # RFC 8737 §6.2
_ACME_ALPN_WIRE: Final = bytes([len(ACME_ALPN)]) + ACME_ALPN.encode()
_UTLS_CIPHERS: Final = "ECDHE+AESGCM:ECDHE+CHACHA20"
"""The ciphers for TLS 1.2. BoringSSL's defaults include some without forward secrecy."""


def is_acme_validation(client_hello: bytes) -> bool:
    """Return True if the client offers the protocol with which a CA validates a TLS-ALPN-01 challenge."""
    return _ACME_ALPN_WIRE in client_hello


def load_library(name: str) -> Any:
    """Return the module that `tls_library` names. Raises `ConfigError` if it isn't installed."""
    try:
        return import_module(name)
    except ImportError as error:
        raise ConfigError(
            f'tls_library = "{name}" needs an optional package ({error}): install aspen-dns[{name}]'
        ) from None


def create_buffer(context: ssl.SSLContext) -> ssl.MemoryBIO:
    """Create a buffer for a session of the context. With a standard one, utls misreports `pending`."""
    library = ssl if type(context) is ssl.SSLContext else sys.modules["utls"]
    buffer: ssl.MemoryBIO = library.MemoryBIO()
    return buffer


def create_context(chain_pem: bytes, key_pem: bytes, alpn: Sequence[str], library: str) -> ssl.SSLContext:
    """Create a server context for TLS 1.2 and 1.3 (RFC 9325). Raises `CertificateError`."""
    create = _utls_context if library == "utls" else _openssl_context
    context = create(chain_pem, key_pem)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    # Each session ticket adds a tenth to the cost of a handshake. One ticket is enough, because the client
    # receives a new one whenever it resumes a session.
    context.num_tickets = 1
    if alpn:
        context.set_alpn_protocols(list(alpn))
    return context


def _openssl_context(chain_pem: bytes, key_pem: bytes) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.options |= ssl.OP_NO_COMPRESSION | ssl.OP_NO_RENEGOTIATION
    # All enabled ciphers are strong, so the client may choose the one that is fastest for it.
    context.options &= ~ssl.OP_CIPHER_SERVER_PREFERENCE
    try:
        # OpenSSL needs a file, but the key must not be written to disk.
        with memory_file("certificate", chain_pem + key_pem) as file:
            context.load_cert_chain(f"/proc/self/fd/{file.fileno()}")
    except ssl.SSLError as error:
        raise CertificateError(f"OpenSSL can't use the certificate: {error.reason}") from None
    return context


def _utls_context(chain_pem: bytes, key_pem: bytes) -> ssl.SSLContext:
    utls = load_library("utls")
    context: ssl.SSLContext = utls.SSLContext(utls.PROTOCOL_TLS_SERVER)
    context.set_ciphers(_UTLS_CIPHERS)
    try:
        context.load_cert_chain(chain_pem, key_pem)
    except (ssl.SSLError, ValueError) as error:
        raise CertificateError(f"utls can't use the certificate: {error}") from None
    return context
