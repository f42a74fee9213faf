"""The node's public certificate, used for HTTPS, DNS over TLS and DNS over QUIC.

A *source* provides it: the node itself (`SelfSigned`), files (`Files`), or the cluster (`Shared`), whose
leader orders it (`acme.py`). `Certificates` checks the source every few seconds and creates new TLS contexts
after a change. Open connections keep their certificate, new ones use the new one. If the new certificate is
unusable (half-written files, a key that doesn't match), this is logged once and the previous one stays in
use.
"""

from __future__ import annotations

import asyncio
import ctypes
import datetime
import os
import ssl
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

import msgspec
import structlog
from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID
from prometheus_client.metrics_core import Metric

from aspen import limits
from aspen.base.files import UNDECODABLE, replace_file
from aspen.base.tasks import Tasks
from aspen.errors import CertificateError
from aspen.identity.key_encryption import Box
from aspen.telemetry.metrics import counter, gauge

if TYPE_CHECKING:
    from aspen.state.settings import LmdbSettings

log = structlog.get_logger("aspen.tls")

PrivateKey = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey | ed25519.Ed25519PrivateKey

_DAY_S: Final = 86_400


class Bundle(NamedTuple):
    """A certificate, its intermediate certificates, and its private key."""

    chain: tuple[x509.Certificate, ...]
    """The node's own certificate comes first."""
    private_key: PrivateKey

    @classmethod
    def parse(cls, chain_pem_untrusted: bytes, key_pem_untrusted: bytes) -> Bundle:
        """Read PEM (RFC 7468). Raises `CertificateError`."""
        try:
            chain = tuple(x509.load_pem_x509_certificates(chain_pem_untrusted))
            public_key = chain[0].public_key()
        except (ValueError, UnsupportedAlgorithm, x509.InvalidVersion):
            raise CertificateError("the certificate is not PEM, or damaged") from None
        if len(chain) > limits.TLS_CHAIN_CERTIFICATES:
            raise CertificateError(f"more than {limits.TLS_CHAIN_CERTIFICATES} certificates in the chain")
        try:
            private_key = serialization.load_pem_private_key(key_pem_untrusted, None)
        except (ValueError, TypeError, UnsupportedAlgorithm) as error:  # TypeError: a password is needed
            detail = "it is encrypted" if isinstance(error, TypeError) else "it is not PEM, or damaged"
            raise CertificateError(f"the private key can't be read: {detail}") from None
        if not isinstance(private_key, PrivateKey):
            raise CertificateError("the private key is neither ECDSA, RSA nor Ed25519")
        if public_key != private_key.public_key():
            raise CertificateError("the private key doesn't belong to the first certificate of the chain")
        return cls(chain, private_key)

    @property
    def chain_pem(self) -> bytes:
        return b"".join(certificate.public_bytes(serialization.Encoding.PEM) for certificate in self.chain)

    @property
    def key_pem(self) -> bytes:
        return key_pem(self.private_key)

    @property
    def not_before_s(self) -> float:
        return self.chain[0].not_valid_before_utc.timestamp()

    @property
    def not_after_s(self) -> float:
        """Seconds since 1970."""
        return self.chain[0].not_valid_after_utc.timestamp()

    @property
    def names(self) -> tuple[str, ...]:
        """The DNS names and addresses in the certificate (RFC 5280 §4.2.1.6)."""
        try:
            found = self.chain[0].extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        except (x509.ExtensionNotFound, ValueError):
            return ()
        addresses = (str(address) for address in found.get_values_for_type(x509.IPAddress))
        return (*found.get_values_for_type(x509.DNSName), *addresses)


def key_pem(private_key: PrivateKey) -> bytes:
    """The key in PKCS #8, not encrypted. Seal it, or write it to a file of mode 0600."""
    return private_key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


class CertificateSource(Protocol):
    def load(self, now_s: float) -> Bundle | None:
        """The certificate at wall-clock time `now_s`; None if it is the one that was loaded last.

        This is called on the event loop, so it must be quick. Raises `CertificateError`.
        """


class Certificates:
    """The present certificate and its TLS contexts."""

    def __init__(self, source: CertificateSource) -> None:
        """Raises `CertificateError` if there is no certificate."""
        self._source = source
        self._tasks = Tasks()
        self._problem: str | None = None
        self._expiry_logged_s = -float("inf")
        self.loads = 0
        """How often the certificate was replaced since the start."""
        self.failures = 0
        """How often a new certificate was unusable."""
        first = source.load(time.time())
        if first is None:
            raise CertificateError("there is no certificate")
        self._adopt(first)

    def context(self, *alpn: str) -> ssl.SSLContext:
        """The server's TLS context for these application protocols, preferred first (RFC 7301).

        Call this for each connection, because the context changes with the certificate.
        """
        if alpn not in self._contexts:
            self._contexts[alpn] = server_context(self.bundle, alpn)
        return self._contexts[alpn]

    def refresh(self) -> bool:
        """Check the source. Returns whether there is a new certificate."""
        now_s = time.time()
        try:
            new = self._source.load(now_s)
            if new is not None:
                server_context(new, ())  # OpenSSL must be able to use it before it replaces anything
        except CertificateError as error:
            self.failures += 1
            if str(error) != self._problem:
                self._problem = str(error)
                log.error("certificate not replaced", reason=self._problem)
            return False
        self._problem = None
        if new is not None:
            self._adopt(new)
        if now_s > self.bundle.not_after_s and time.monotonic() - self._expiry_logged_s > _DAY_S:
            self._expiry_logged_s = time.monotonic()
            log.error("the certificate has expired", names=list(self.bundle.names))
        return new is not None

    def start(self) -> None:
        """Check the source every few seconds from now on."""
        self._tasks.start(self._keep_fresh(), "certificates")

    async def stop(self) -> None:
        await self._tasks.stop()

    async def _keep_fresh(self) -> None:
        while True:
            await asyncio.sleep(limits.TLS_REFRESH_MS / 1_000)
            try:
                self.refresh()
            except Exception:
                log.exception("looking for a new certificate failed")

    def _adopt(self, bundle: Bundle) -> None:
        self.bundle = bundle
        self._contexts: dict[tuple[str, ...], ssl.SSLContext] = {}
        self.loads += 1
        days_left = int((bundle.not_after_s - time.time()) // _DAY_S)
        log.info("certificate", names=list(bundle.names), days_left=days_left)


def server_context(bundle: Bundle, alpn: Sequence[str]) -> ssl.SSLContext:
    """TLS 1.2 and 1.3 (RFC 9325). Raises `CertificateError`."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.options |= ssl.OP_NO_COMPRESSION | ssl.OP_NO_RENEGOTIATION
    # All enabled ciphers are strong, so the client may choose the one that is fastest for it.
    context.options &= ~ssl.OP_CIPHER_SERVER_PREFERENCE
    # Each session ticket costs a tenth of a handshake. A client that resumes gets a new one.
    context.num_tickets = 1
    if alpn:
        context.set_alpn_protocols(list(alpn))
    # OpenSSL wants a file, and keys must not be written to disk. So the file is in memory.
    # Pythons that are built for older systems, such as conda's, lack `os.memfd_create`. 1 is MFD_CLOEXEC.
    descriptor = ctypes.CDLL(None, use_errno=True).memfd_create(b"certificate", 1)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    try:
        os.write(descriptor, bundle.chain_pem + bundle.key_pem)
        context.load_cert_chain(f"/proc/self/fd/{descriptor}")
    except ssl.SSLError as error:
        raise CertificateError(f"OpenSSL can't use the certificate: {error.reason}") from None
    finally:
        os.close(descriptor)
    return context


def certificate_metrics(certificates: Certificates) -> Iterator[Metric]:
    meaning = "When the certificate in use expires, in seconds since 1970."
    yield gauge("aspen_tls_certificate_not_after_timestamp_seconds", meaning, certificates.bundle.not_after_s)
    meaning = "When the certificate in use became valid, in seconds since 1970."
    yield gauge(
        "aspen_tls_certificate_not_before_timestamp_seconds", meaning, certificates.bundle.not_before_s
    )
    yield counter("aspen_tls_certificate_loads", "Certificates loaded.", certificates.loads)
    meaning = "Certificates that could not be loaded."
    yield counter("aspen_tls_certificate_failures", meaning, certificates.failures)


_BACKDATED: Final = datetime.timedelta(hours=1)  # for clients whose clock is behind
_COMMON_NAME_CHARS: Final = 64  # RFC 5280, ub-common-name


class SelfSigned:
    """A self-signed certificate, stored in the node's data directory.

    The key never changes, so that clients can pin it. The certificate is renewed before it expires, and when
    the names change.
    """

    def __init__(self, directory: Path, names: Sequence[str]) -> None:
        """`names` are domain names and IP addresses."""
        self._certificate_file = directory / "self-signed.pem"
        self._key_file = directory / "self-signed.key"
        self._names = tuple(dict.fromkeys(name.lower().rstrip(".") for name in names)) or ("localhost",)
        self._bundle: Bundle | None = None

    def load(self, now_s: float) -> Bundle | None:
        """See `CertificateSource`. Raises `CertificateError` if the data directory can't be used."""
        if self._bundle is not None and not self._is_due(self._bundle, now_s):
            return None
        try:
            self._bundle = self._stored(now_s) or self._create(now_s)
        except OSError as error:
            raise CertificateError(f"{self._key_file.parent}: {error.strerror}") from None
        return self._bundle

    def _is_due(self, bundle: Bundle, now_s: float) -> bool:
        if now_s < bundle.not_before_s:
            return True  # it was created while the clock was ahead
        return bundle.not_after_s - now_s < limits.TLS_SELF_SIGNED_RENEW_DAYS * _DAY_S

    def _stored(self, now_s: float) -> Bundle | None:
        try:
            bundle = Bundle.parse(_read_bounded(self._certificate_file), _read_bounded(self._key_file))
        except FileNotFoundError:
            return None
        except CertificateError as error:
            log.warning("the self-signed certificate is made anew", reason=str(error))
            return None
        return None if self._is_due(bundle, now_s) or set(bundle.names) != set(self._names) else bundle

    def _create(self, now_s: float) -> Bundle:
        self._key_file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        private_key = self._key()
        bundle = Bundle((make_self_signed(private_key, self._names, now_s),), private_key)
        replace_file(self._certificate_file, bundle.chain_pem)
        return bundle

    def _key(self) -> ec.EllipticCurvePrivateKey:
        with suppress(FileNotFoundError, CertificateError, ValueError, TypeError):
            stored = serialization.load_pem_private_key(_read_bounded(self._key_file), None)
            if isinstance(stored, ec.EllipticCurvePrivateKey):
                return stored
        private_key = ec.generate_private_key(ec.SECP256R1())
        replace_file(self._key_file, key_pem(private_key))
        return private_key


def make_self_signed(
    private_key: ec.EllipticCurvePrivateKey,
    names: Sequence[str],
    now_s: float,
    critical: Sequence[x509.ExtensionType] = (),
) -> x509.Certificate:
    """Create a server certificate for `names`, valid for `TLS_SELF_SIGNED_DAYS` (RFC 5280). `critical` are
    extensions that clients must understand."""
    begins = datetime.datetime.fromtimestamp(now_s, datetime.UTC)
    common = next((name for name in names if len(name) <= _COMMON_NAME_CHARS), "aspen")
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common)])
    usage = x509.KeyUsage(
        digital_signature=True,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=False,
        crl_sign=False,
        encipher_only=False,
        decipher_only=False,
    )
    builder = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(subject)
        .public_key(private_key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(begins - _BACKDATED)
        .not_valid_after(begins + datetime.timedelta(days=limits.TLS_SELF_SIGNED_DAYS))
        .add_extension(x509.SubjectAlternativeName([general_name(name) for name in names]), critical=False)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
    )
    for extension in critical:
        builder = builder.add_extension(extension, critical=True)
    return builder.sign(private_key, hashes.SHA256())


def general_name(name: str) -> x509.GeneralName:
    """A domain name or an IP address in the form for certificates (RFC 5280 §4.2.1.6)."""
    try:
        return x509.IPAddress(ip_address(name))
    except ValueError:
        return x509.DNSName(name)


class Files:
    """A PEM chain and a PEM key in files that another program maintains (certbot, a configuration tool)."""

    def __init__(self, certificate_file: Path, key_file: Path) -> None:
        self._files = (certificate_file, key_file)
        self._seen: object = None

    def load(self, now_s: float) -> Bundle | None:
        """Two files can't be replaced at the same time. Until both are new, the key doesn't
        match, which raises `CertificateError`."""
        try:
            states = [file.stat() for file in self._files]
            seen = [(state.st_ino, state.st_mtime_ns, state.st_size) for state in states]
            if seen == self._seen:
                return None
            bundle = Bundle.parse(*(_read_bounded(file) for file in self._files))
        except OSError as error:
            raise CertificateError(f"{error.filename}: {error.strerror}") from None
        except CertificateError as error:
            raise CertificateError(f"{self._files[0]}, {self._files[1]}: {error}") from None
        self._seen = seen
        return bundle


def _read_bounded(file: Path) -> bytes:
    with open(file, "rb") as opened:
        content = opened.read(limits.TLS_FILE_BYTES + 1)
    if len(content) > limits.TLS_FILE_BYTES:
        raise CertificateError(f"{file} is longer than {limits.TLS_FILE_BYTES} bytes")
    return content


CERTIFICATE: Final = "tls/certificate"
"""The setting with the certificate."""


class SharedCertificate(msgspec.Struct, frozen=True, array_like=True):
    """The content of the setting, before it is sealed."""

    authority: str
    """URL of the ACME directory."""
    chain_pem: bytes
    key_pem: bytes
    profile: str | None = None
    """The requested certificate profile of the authority."""

    @property
    def bundle(self) -> Bundle:
        """Raises `CertificateError`."""
        return Bundle.parse(self.chain_pem, self.key_pem)


class Shared:
    """A `CertificateSource`: the cluster's certificate, else that of `fallback`."""

    def __init__(self, settings: LmdbSettings, box: Box, fallback: CertificateSource) -> None:
        self._settings = settings
        self._box = box
        self._fallback = fallback
        self._seen: bytes | None = None

    @property
    def is_fallback(self) -> bool:
        """Whether the cluster's certificate hasn't been loaded yet."""
        return self._seen is None

    def load(self, now_s: float) -> Bundle | None:
        sealed = self._settings.get(CERTIFICATE)
        if sealed is None:
            return self._fallback.load(now_s)
        if sealed == self._seen:
            return None
        try:
            bundle = opened(self._box, sealed).bundle
        except CertificateError:
            # At the start there must be some certificate.
            if self._seen is not None or (first := self._fallback.load(now_s)) is None:
                raise
            return first
        self._seen = sealed
        return bundle


def opened(box: Box, sealed: bytes) -> SharedCertificate:
    """Raises `CertificateError`."""
    try:
        return msgspec.msgpack.decode(box.open(CERTIFICATE, sealed), type=SharedCertificate)
    except UNDECODABLE as error:
        raise CertificateError(f"the setting {CERTIFICATE} can't be read: {error}") from None
