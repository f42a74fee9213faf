"""The leader's requests to a certificate authority (RFC 8555, RFC 9773). Each method is one request.

The optional `acme` library signs the requests. It blocks and its import takes a while, so import this module
only when it is needed, and in a thread.
"""

from __future__ import annotations

import datetime
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from email.utils import parsedate_to_datetime
from typing import Any, Final, TypeVar, cast

import acme.client
import acme.errors
import acme.messages
import josepy.errors
import msgspec
import requests
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from josepy.b64 import b64encode
from josepy.interfaces import JSONDeSerializable
from josepy.jwa import ES256
from josepy.jwk import JWK

from aspen import __version__
from aspen.base.files import UNDECODABLE
from aspen.config import is_address
from aspen.errors import CertificateError, RateLimited
from aspen.limits import ACME_REASON_CHARS, ACME_REQUEST_MS, ACME_RETRY_AFTER_S
from aspen.tls.certificates import general_name

_T = TypeVar("_T")
_BINDING_WANTED: Final = "urn:ietf:params:acme:error:externalAccountRequired"
_RATE_LIMITED: Final = "urn:ietf:params:acme:error:rateLimited"


class AcmeProblem(msgspec.Struct, frozen=True):
    type: str = ""
    detail: str = ""


class Identifier(msgspec.Struct, frozen=True):
    type: str
    value: str


class AcmeChallenge(msgspec.Struct, frozen=True):
    """A way to prove control of a name (RFC 8555 §8)."""

    type: str
    url: str
    token: str = ""
    error: AcmeProblem | None = None


class Authorization(msgspec.Struct, frozen=True):
    """Whether control of a name was proved (§7.1.4)."""

    status: str
    identifier: Identifier
    challenges: list[AcmeChallenge]


class Order(msgspec.Struct, frozen=True):
    """§7.1.3."""

    status: str
    authorizations: list[str]
    finalize: str
    certificate: str = ""
    error: AcmeProblem | None = None


class Window(msgspec.Struct, frozen=True):
    """The time in which the authority wants a certificate renewed (RFC 9773 §4.2)."""

    start: datetime.datetime
    end: datetime.datetime


class Renewal(msgspec.Struct, frozen=True):
    window: Window = msgspec.field(name="suggestedWindow")
    explanation: str = msgspec.field(name="explanationURL", default="")


class _Meta(msgspec.Struct, frozen=True):
    profiles: dict[str, str] = {}


class _Directory(msgspec.Struct, frozen=True, rename="camel"):
    """§7.1.1."""

    new_nonce: str
    new_account: str
    new_order: str
    renewal_info: str | None = None
    meta: _Meta = _Meta()


class _Payload(JSONDeSerializable):
    """The content of a request, in the form that the library signs."""

    def __init__(self, fields: dict[str, Any]) -> None:
        self._fields = fields

    def to_partial_json(self) -> dict[str, Any]:
        return self._fields

    @classmethod
    def from_json(cls, jobj: Any) -> _Payload:
        return cls(jobj)


class Authority:
    """A session with one authority. Every method blocks and raises `CertificateError`."""

    def __init__(self, directory_url: str, account_key: bytes, ca_file: str | None = None) -> None:
        """`account_key` is in PEM. `ca_file` has the trusted CA certificates, if the authority isn't publicly
        trusted."""
        with _failures():
            self._key = JWK.load(account_key)
            self._network = acme.client.ClientNetwork(
                self._key,
                alg=ES256,
                verify_ssl=ca_file or True,  # type: ignore[arg-type]  # passed to requests
                user_agent=f"aspen/{__version__}",
                timeout=ACME_REQUEST_MS // 1_000,
            )
            self._network.session.hooks["response"].append(_check_limit)
            self._directory = _read(self._network.get(directory_url), _Directory)

    def sign_in(self, contact: str, binding: tuple[str, str] | None) -> None:
        """Create the account, unless the authority already has one with this key (§7.3). `binding` is the key
        id and the key (base64url) for external account binding (§7.3.4)."""
        wanted: dict[str, Any] = {"termsOfServiceAgreed": True}
        if contact:
            wanted["contact"] = [f"mailto:{address}" for address in contact.split(",")]
        if binding is not None:
            directory = acme.messages.Directory({"newAccount": self._directory.new_account})
            with _failures():
                wanted["externalAccountBinding"] = acme.messages.ExternalAccountBinding.from_data(
                    self._key.public_key(), *binding, directory
                )
        url = self._make(self._directory.new_account, wanted)
        self._network.account = acme.messages.RegistrationResource(body=acme.messages.Registration(), uri=url)

    def new_order(self, names: Sequence[str], profile: str | None, replaced: x509.Certificate | None) -> str:
        """Order a certificate. Returns the order's URL. `replaced` is the certificate that it replaces."""
        identifiers = [{"type": "ip" if is_address(name) else "dns", "value": name} for name in names]
        wanted: dict[str, Any] = {"identifiers": identifiers}
        if profile is not None:
            profiles = self._directory.meta.profiles
            if profile not in profiles:
                offered = ", ".join(sorted(profiles)) or "none"
                raise CertificateError(f"the authority has no profile {profile!r}; its profiles: {offered}")
            wanted["profile"] = profile
        replaces = certificate_id(replaced) if replaced is not None and self._directory.renewal_info else None
        if replaces is not None:
            try:
                return self._make(self._directory.new_order, wanted | {"replaces": replaces})
            except CertificateError as error:
                # It may be replaced already, or of another account (RFC 9773 §5): then it's a new one.
                if not isinstance(error.__cause__, acme.errors.Error):
                    raise
        return self._make(self._directory.new_order, wanted)

    def order(self, url: str) -> Order:
        return _read(self._post(url), Order)

    def authorization(self, url: str) -> Authorization:
        return _read(self._post(url), Authorization)

    def key_authorization(self, token: str) -> str:
        """The response to a challenge (§8.1)."""
        return f"{token}.{b64encode(self._key.thumbprint()).decode()}"

    def ready(self, challenge: AcmeChallenge) -> None:
        """Tell the authority that it can check the response to `challenge` (§7.5.1)."""
        self._post(challenge.url, {})

    def finalize(self, order: Order, key_pem: bytes, names: Sequence[str]) -> None:
        """Send the certificate signing request (§7.4)."""
        wanted = x509.SubjectAlternativeName([general_name(name) for name in names])
        builder = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([]))
        with _failures():
            key = cast(ec.EllipticCurvePrivateKey, serialization.load_pem_private_key(key_pem, None))
            request = builder.add_extension(wanted, critical=False).sign(key, hashes.SHA256())
        der = request.public_bytes(serialization.Encoding.DER)
        self._post(order.finalize, {"csr": b64encode(der).decode()})

    def certificate(self, order: Order) -> bytes:
        """The chain in PEM (§7.4.2)."""
        return self._post(order.certificate).content

    def renewal(self, certificate: x509.Certificate) -> tuple[Renewal | None, int]:
        """When to renew the certificate, and after how many seconds to ask again, if the authority says so
        (RFC 9773)."""
        name = certificate_id(certificate)
        if self._directory.renewal_info is None or name is None:
            return None, 0
        with _failures():
            response = self._network.get(f"{self._directory.renewal_info}/{name}")
        renewal = _read(response, Renewal)
        is_valid = renewal.window.start < renewal.window.end
        return renewal if is_valid else None, _retry_after_s(response)

    def _make(self, url: str, fields: dict[str, Any]) -> str:
        """Make the authority create a resource. Returns its URL."""
        made = self._post(url, fields).headers.get("Location")
        if made is None:
            raise CertificateError(f"ACME: {url} answered without a Location")
        return str(made)

    def _post(self, url: str, fields: dict[str, Any] | None = None) -> requests.Response:
        """Send a signed request. Without `fields` it fetches a resource (§6.3)."""
        payload = None if fields is None else _Payload(fields)
        with _failures():
            return self._network.post(url, payload, new_nonce_url=self._directory.new_nonce)


def certificate_id(certificate: x509.Certificate) -> str | None:
    """The authority's identifier of a certificate (RFC 9773 §4.1); None if the certificate doesn't name its
    issuer."""
    try:
        issuer = certificate.extensions.get_extension_for_class(x509.AuthorityKeyIdentifier).value
    except (x509.ExtensionNotFound, ValueError):
        return None
    if issuer.key_identifier is None:
        return None
    serial = certificate.serial_number
    octets = serial.to_bytes(serial.bit_length() // 8 + 1, "big")  # with room for the sign, as DER has it
    return f"{b64encode(issuer.key_identifier).decode()}.{b64encode(octets).decode()}"


def _read(response: requests.Response, kind: type[_T]) -> _T:
    """Raises `CertificateError`."""
    try:
        return msgspec.json.decode(response.content, type=kind)
    except UNDECODABLE as error:
        raise CertificateError(f"ACME: {response.url} sent an unreadable answer: {error}") from None


def _check_limit(response: requests.Response, *_: Any, **_options: Any) -> None:
    """Called by `requests` for each answer. The errors of the `acme` library lack `Retry-After`. Raises
    `RateLimited`."""
    if response.ok:
        return
    try:
        problem = msgspec.json.decode(response.content, type=AcmeProblem)
    except UNDECODABLE:
        problem = AcmeProblem()
    if response.status_code in (429, 503) or problem.type == _RATE_LIMITED:
        reason = problem.detail or f"{response.url} answered {response.status_code}"
        raise RateLimited(f"ACME: {reason[:ACME_REASON_CHARS]}", _retry_after_s(response))


def _retry_after_s(response: requests.Response) -> int:
    """Of a number or a date (RFC 9110 §10.2.3); 0 if there is neither."""
    text = response.headers.get("Retry-After", "")
    try:
        after_s = int(text) if text.isdecimal() else parsedate_to_datetime(text).timestamp() - time.time()
    except (ValueError, OverflowError):
        return 0
    return int(min(max(after_s, 0), ACME_RETRY_AFTER_S))


@contextmanager
def _failures() -> Iterator[None]:
    """Raise `CertificateError` instead of the library's errors."""
    try:
        yield
    except (acme.errors.Error, josepy.errors.Error, OSError, ValueError, KeyError) as error:
        reason = str(error)
        if error.args and isinstance(response := error.args[0], requests.Response):
            reason = f"{response.url} answered {response.status_code}"
        elif getattr(error, "typ", None) == _BINDING_WANTED:
            reason = f"acme_eab_kid and acme_eab_hmac_key are needed: {reason}"
        raise CertificateError(f"ACME: {reason[:ACME_REASON_CHARS]}") from error
