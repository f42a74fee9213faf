"""Manages the certificate that the node presents for HTTPS, DNS over TLS and DNS over QUIC.

The certificate comes from one of three sources: the node itself (`SelfSigned`), files on disk (`FileSource`),
or the cluster (`ClusterSource`), whose leader orders it through ACME (`acme.py`).

`Certificates` polls the source every few seconds and creates new TLS contexts when the certificate changes.
Existing connections are not affected. If a new certificate is unusable, for example because its files are
half written or its key does not match, the error is logged once and the previous certificate stays in use.
"""

from __future__ import annotations

import asyncio
import datetime
import ssl
import time
from collections.abc import Callable, Iterator, Sequence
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

from aspen.base import limits
from aspen.base.decoding import NotText, decode_text
from aspen.base.files import DECODE_ERRORS, replace_file
from aspen.base.internal_errors import log_internal_error
from aspen.base.tasks import Tasks
from aspen.base.telemetry.metrics import counter, gauge
from aspen.errors import CertificateError
from aspen.state.key_encryption import KeyEncryptor
from aspen.transport.tls.contexts import create_context

if TYPE_CHECKING:
    from aspen.state.settings import LmdbSettings

log = structlog.get_logger("aspen.tls")

# A self-signed certificate is valid for this many days, and is renewed this many days before it expires.
TLS_SELF_SIGNED_DAYS: Final = 397
TLS_SELF_SIGNED_RENEW_DAYS: Final = 30


PrivateKey = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey | ed25519.Ed25519PrivateKey

_DAY_S: Final = 86_400


class Bundle(NamedTuple):
    """A certificate, its intermediate certificates, and its private key."""

    chain: tuple[x509.Certificate, ...]
    """The certificate chain, starting with the leaf certificate."""
    private_key: PrivateKey

    @classmethod
    def parse(cls, chain_pem_untrusted: bytes, key_pem_untrusted: bytes) -> Bundle:
        """Parse and validate a chain and a key in PEM format (RFC 7468). Raises `CertificateError`."""
        try:
            chain = tuple(x509.load_pem_x509_certificates(chain_pem_untrusted))
            public_key = chain[0].public_key()
        except ValueError, UnsupportedAlgorithm, x509.InvalidVersion:
            raise CertificateError("the certificate is not PEM, or damaged") from None
        if len(chain) > limits.TLS_CHAIN_CERTIFICATES:
            raise CertificateError(f"more than {limits.TLS_CHAIN_CERTIFICATES} certificates in the chain")
        try:
            private_key = serialization.load_pem_private_key(key_pem_untrusted, password=None)
        except (ValueError, TypeError, UnsupportedAlgorithm) as error:  # TypeError means it needs a password.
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
    def leaf_pem(self) -> str:
        return self.chain[0].public_bytes(serialization.Encoding.PEM).decode()

    @property
    def key_pem(self) -> bytes:
        return key_pem(self.private_key)

    @property
    def not_before_s(self) -> float:
        return self.chain[0].not_valid_before_utc.timestamp()

    @property
    def not_after_s(self) -> float:
        """The expiry time as a Unix timestamp."""
        return self.chain[0].not_valid_after_utc.timestamp()

    @property
    def names(self) -> tuple[str, ...]:
        """The DNS names and IP addresses that the certificate covers (RFC 5280 §4.2.1.6)."""
        try:
            alt_names = self.chain[0].extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        except x509.ExtensionNotFound, ValueError:
            return ()
        addresses = (str(address) for address in alt_names.get_values_for_type(x509.IPAddress))
        return (*alt_names.get_values_for_type(x509.DNSName), *addresses)

    def covers(self, name: str) -> bool:
        return not {name, f"*.{name.partition('.')[2]}"}.isdisjoint(self.names)


def key_pem(private_key: PrivateKey) -> bytes:
    """Return the key as unencrypted PKCS #8. Encrypt it before storing it, or use a file with mode 0600."""
    return private_key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


class CertificateSource(Protocol):
    def load(self, now_s: float) -> Bundle | None:
        """Return the certificate to use at Unix time `now_s`, or None if it has not changed.

        This runs on the event loop, so it must be fast. Raises `CertificateError`.
        """


class Certificates:
    """Keeps the current certificate and its TLS contexts up to date."""

    def __init__(
        self, source: CertificateSource, library: str = "ssl", now_s: Callable[[], float] = time.time
    ) -> None:
        """Load the initial certificate. Raises `CertificateError` if there is none."""
        self._now_s = now_s
        self._source = source
        self.library = library
        self.on_change: list[Callable[[], None]] = []
        self._tasks = Tasks()
        self._last_error: str | None = None
        self._expiry_logged_at_s = -float("inf")
        self.loads = 0
        """The number of certificates loaded since startup."""
        self.failures = 0
        """The number of attempts that found an unusable certificate."""
        initial_bundle = source.load(now_s())
        if initial_bundle is None:
            raise CertificateError("there is no certificate")
        self._install(initial_bundle)

    def context(self, *alpn: str) -> ssl.SSLContext:
        """Return the server's TLS context for these ALPN protocols (RFC 7301), in order of preference.

        Call this for each connection, because the context changes with the certificate.
        """
        if alpn not in self._contexts:
            self._contexts[alpn] = server_context(self.bundle, alpn, self.library)
        return self._contexts[alpn]

    def refresh(self) -> bool:
        """Poll the source, and return True if a new certificate was loaded."""
        now_s = self._now_s()
        try:
            new_bundle = self._source.load(now_s)
            if new_bundle is not None:
                # Make sure that the library accepts the certificate before replacing the old one.
                server_context(new_bundle, alpn=(), library=self.library)
        except CertificateError as error:
            self.failures += 1
            if str(error) != self._last_error:
                self._last_error = str(error)
                log.error("certificate_reload_failed", reason=self._last_error)
            return False
        self._last_error = None
        if new_bundle is not None:
            self._install(new_bundle)
        if now_s > self.bundle.not_after_s and time.monotonic() - self._expiry_logged_at_s > _DAY_S:
            self._expiry_logged_at_s = time.monotonic()
            log.error("certificate_expired", names=list(self.bundle.names))
        return new_bundle is not None

    def start(self) -> None:
        """Start polling the source in the background."""
        self._tasks.start(self._poll(), "certificates")

    async def stop(self) -> None:
        await self._tasks.stop()

    async def _poll(self) -> None:
        while True:
            await asyncio.sleep(limits.TLS_REFRESH_MS / 1_000)
            try:
                self.refresh()
            except Exception:
                log_internal_error(log, "certificate_check_failed")

    def _install(self, bundle: Bundle) -> None:
        self.bundle = bundle
        self._contexts: dict[tuple[str, ...], ssl.SSLContext] = {}
        self.loads += 1
        days_left = int((bundle.not_after_s - self._now_s()) // _DAY_S)
        log.info("certificate", names=list(bundle.names), days_left=days_left)
        for callback in self.on_change:
            callback()


def server_context(bundle: Bundle, alpn: Sequence[str], library: str = "ssl") -> ssl.SSLContext:
    """Create a server context for a certificate. Raises `CertificateError`."""
    return create_context(bundle.chain_pem, bundle.key_pem, alpn, library)


def certificate_metrics(certificates: Certificates, bundle: Bundle | None = None) -> Iterator[Metric]:
    """`bundle` is the certificate whose validity is reported, if the server presents several."""
    bundle = bundle or certificates.bundle
    yield gauge(
        "aspen_tls_certificate_not_after_timestamp_seconds",
        "Unix time at which the current certificate expires.",
        bundle.not_after_s,
    )
    yield gauge(
        "aspen_tls_certificate_not_before_timestamp_seconds",
        "Unix time at which the current certificate became valid.",
        bundle.not_before_s,
    )
    yield counter("aspen_tls_certificate_loads", "Certificates loaded.", certificates.loads)
    yield counter(
        "aspen_tls_certificate_failures", "Failed attempts to load a certificate.", certificates.failures
    )


_BACKDATED: Final = datetime.timedelta(hours=1)  # Allows for clients with a slow clock.
_COMMON_NAME_CHARS: Final = 64  # RFC 5280, ub-common-name


class SelfSigned:
    """A `CertificateSource` that keeps a self-signed certificate in a directory.

    The key never changes, so that clients can pin it. The certificate is renewed before it expires, and when
    the names change.
    """

    def __init__(self, directory: Path, names: Sequence[str], days: int | None = None) -> None:
        """Create a source for `names`, which may contain both domain names and IP addresses."""
        self._certificate_file = directory / "self-signed.pem"
        self._key_file = directory / "self-signed.key"
        self._names = tuple(dict.fromkeys(name.lower().rstrip(".") for name in names)) or ("localhost",)
        self._days = days
        self._bundle: Bundle | None = None

    def load(self, now_s: float) -> Bundle | None:
        """Load or renew the certificate. Raises `CertificateError` if the data directory is unusable."""
        if self._bundle is not None and not self._needs_renewal(self._bundle, now_s):
            return None
        try:
            self._bundle = self._load_stored(now_s) or self._create(now_s)
        except OSError as error:
            raise CertificateError(f"{self._key_file.parent}: {error.strerror}") from None
        return self._bundle

    def _needs_renewal(self, bundle: Bundle, now_s: float) -> bool:
        if now_s < bundle.not_before_s:
            return True  # The certificate was created while the clock was ahead.
        return bundle.not_after_s - now_s < TLS_SELF_SIGNED_RENEW_DAYS * _DAY_S

    def _load_stored(self, now_s: float) -> Bundle | None:
        try:
            bundle = Bundle.parse(_read_bounded(self._certificate_file), _read_bounded(self._key_file))
        except FileNotFoundError:
            return None
        except CertificateError as error:
            log.warning("self_signed_certificate_regenerated", reason=str(error))
            return None
        if self._needs_renewal(bundle, now_s) or set(bundle.names) != set(self._names):
            return None
        return bundle

    def _create(self, now_s: float) -> Bundle:
        self._key_file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        private_key = self._load_or_create_key()
        bundle = Bundle((make_self_signed(private_key, self._names, now_s, days=self._days),), private_key)
        replace_file(self._certificate_file, bundle.chain_pem)
        return bundle

    def _load_or_create_key(self) -> ec.EllipticCurvePrivateKey:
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
    days: int | None = None,
) -> x509.Certificate:
    """Create a server certificate for `names` (RFC 5280). `days` defaults to `TLS_SELF_SIGNED_DAYS`.

    The extensions in `critical` are added and marked as critical.
    """
    start = datetime.datetime.fromtimestamp(now_s, datetime.UTC)
    common_name = next((name for name in names if len(name) <= _COMMON_NAME_CHARS), "aspen")
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])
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
    key_id = x509.SubjectKeyIdentifier.from_public_key(private_key.public_key())
    builder = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(subject)
        .public_key(private_key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(start - _BACKDATED)
        .not_valid_after(start + datetime.timedelta(days=days or TLS_SELF_SIGNED_DAYS))
        .add_extension(x509.SubjectAlternativeName([general_name(name) for name in names]), critical=False)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(usage, critical=True)
        # Strict clients, such as aioquic, require these even of a self-signed certificate.
        .add_extension(key_id, critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(key_id), critical=False)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
    )
    for extension in critical:
        builder = builder.add_extension(extension, critical=True)
    return builder.sign(private_key, hashes.SHA256())


def general_name(name: str) -> x509.GeneralName:
    """Convert a domain name or IP address to a subject alternative name (RFC 5280 §4.2.1.6)."""
    try:
        return x509.IPAddress(ip_address(name))
    except ValueError:
        return x509.DNSName(name)


class FileSource:
    """A `CertificateSource` for PEM files that another program, such as certbot, maintains."""

    def __init__(self, certificate_file: Path, key_file: Path) -> None:
        self._files = (certificate_file, key_file)
        self._loaded_versions: object = None
        """The inode, modification time and size of each file at the last successful load."""

    def load(self, now_s: float) -> Bundle | None:
        """Reload the files if either has changed.

        The two files cannot be replaced in one atomic step. If only one has been replaced so far, the key
        does not match the certificate, and this method raises `CertificateError`.
        """
        try:
            stats = [file.stat() for file in self._files]
            versions = [(stat.st_ino, stat.st_mtime_ns, stat.st_size) for stat in stats]
            if versions == self._loaded_versions:
                return None
            bundle = Bundle.parse(*(_read_bounded(file) for file in self._files))
        except OSError as error:
            raise CertificateError(f"{error.filename}: {error.strerror}") from None
        except CertificateError as error:
            raise CertificateError(f"{self._files[0]}, {self._files[1]}: {error}") from None
        self._loaded_versions = versions
        return bundle


def _read_bounded(file: Path) -> bytes:
    with open(file, "rb") as stream:
        content = stream.read(limits.TLS_FILE_BYTES + 1)
    if len(content) > limits.TLS_FILE_BYTES:
        raise CertificateError(f"{file} is longer than {limits.TLS_FILE_BYTES} bytes")
    try:
        # PEM allows any bytes between its blocks.
        return decode_text(content, keep_bytes=True).encode(errors="surrogateescape")
    except NotText as error:
        raise CertificateError(f"{file} is not PEM: {error}") from None


CERTIFICATE: Final = "tls/certificate"
"""The replicated setting that contains the cluster's certificate."""


class SharedCertificate(msgspec.Struct, frozen=True, array_like=True):
    """The decrypted contents of the `CERTIFICATE` setting."""

    authority: str
    """The URL of the CA's ACME directory."""
    chain_pem: bytes
    key_pem: bytes
    profile: str | None = None
    """The certificate profile that was requested from the CA."""

    @property
    def bundle(self) -> Bundle:
        """The parsed certificate and key. Raises `CertificateError` if they are invalid."""
        return Bundle.parse(self.chain_pem, self.key_pem)


class ClusterSource:
    """A `CertificateSource` for the cluster's certificate. It uses `fallback` until that has been issued."""

    def __init__(
        self, settings: LmdbSettings, encryptor: KeyEncryptor, fallback: CertificateSource | None = None
    ) -> None:
        self._settings = settings
        self._encryptor = encryptor
        self._fallback = fallback
        self._loaded_ciphertext: bytes | None = None

    def load(self, now_s: float) -> Bundle | None:
        ciphertext = self._settings.get(CERTIFICATE)
        if ciphertext is None:
            return self._load_fallback(now_s)
        if ciphertext == self._loaded_ciphertext:
            return None
        try:
            bundle = decrypt_certificate(self._encryptor, ciphertext).bundle
        except CertificateError:
            if self._loaded_ciphertext is not None:
                raise  # Keep the certificate that is in use.
            # A node needs some certificate in order to start, so use the fallback if it has one to offer.
            fallback_bundle = self._load_fallback(now_s)
            if fallback_bundle is None:
                raise
            return fallback_bundle
        self._loaded_ciphertext = ciphertext
        return bundle

    def _load_fallback(self, now_s: float) -> Bundle | None:
        return None if self._fallback is None else self._fallback.load(now_s)


def decrypt_certificate(encryptor: KeyEncryptor, ciphertext: bytes) -> SharedCertificate:
    """Decrypt and decode the `CERTIFICATE` setting. Raises `CertificateError`."""
    try:
        return msgspec.msgpack.decode(encryptor.open(CERTIFICATE, ciphertext), type=SharedCertificate)
    except DECODE_ERRORS as error:
        raise CertificateError(f"the setting {CERTIFICATE} can't be read: {error}") from None
