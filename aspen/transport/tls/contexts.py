"""Creates a server's TLS contexts, with the standard `ssl` module (OpenSSL) or with utls (BoringSSL)."""

from __future__ import annotations

import ssl
import sys
from collections.abc import Sequence
from importlib import import_module
from typing import Any, Final

import msgspec

from aspen.base.memory_file import memory_file
from aspen.errors import CertificateError, ConfigError
from aspen.transport.tcp.transport import TcpTransport

ACME_ALPN: Final = "acme-tls/1"  # RFC 8737 §6.2
_ACME_ALPN_WIRE: Final = bytes([len(ACME_ALPN)]) + ACME_ALPN.encode()
_UTLS_CIPHERS: Final = "ECDHE+AESGCM:ECDHE+CHACHA20"
"""The ciphers for TLS 1.2. BoringSSL's defaults include some without forward secrecy."""


def is_acme_validation(client_hello: bytes) -> bool:
    """Return True if the client offers the protocol with which a CA validates a TLS-ALPN-01 challenge."""
    return _ACME_ALPN_WIRE in client_hello


class ClusterOffer(msgspec.Struct, frozen=True):
    """The certificate for `acme_domains`, and the clients that get it instead of the node's own."""

    chain_pem: bytes
    key_pem: bytes
    library: str
    server_names: tuple[str, ...]
    """Clients that ask for one of these names get it on any port."""
    port: int | None
    """All clients of this port get it."""


class ClusterContexts:
    """Provides the TLS contexts for the current `ClusterOffer`, in the node and in its workers."""

    def __init__(self) -> None:
        self.use(None)

    def use(self, offer: ClusterOffer | None) -> None:
        self.offer = offer
        self._contexts: dict[tuple[str, ...], ssl.SSLContext] = {}
        self._entries = [] if offer is None else [_server_name_entry(name) for name in offer.server_names]

    def select(self, alpn: tuple[str, ...], client_hello: bytes, tcp: TcpTransport) -> ssl.SSLContext | None:
        """Return None if the client gets the node's own certificate.

        This searches the ClientHello for the name, because utls has no SNI callback.
        """
        if (offer := self.offer) is None:
            return None
        if tcp.get_extra_info("sockname")[1] != offer.port:
            lowered = client_hello.lower()
            if not any(entry in lowered for entry in self._entries):
                return None
        if alpn not in self._contexts:
            self._contexts[alpn] = create_context(offer.chain_pem, offer.key_pem, alpn, offer.library)
        return self._contexts[alpn]


def _server_name_entry(name: str) -> bytes:
    """Encode a host name (RFC 6066 §3). Its length may look like a capital, so that is lower-cased too."""
    return (b"\x00" + len(name).to_bytes(2) + name.encode()).lower()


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
