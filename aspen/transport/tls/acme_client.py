"""A blocking ACME client (RFC 8555, RFC 9773), which the leader uses to talk to the CA.

Requests are signed by the optional `acme` library, which blocks and is slow to import. Import this module
only when it is needed, and do so in a worker thread.
"""

from __future__ import annotations

import datetime
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from email.utils import parsedate_to_datetime
from typing import Any, Final, cast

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
from aspen.base.files import DECODE_ERRORS
from aspen.base.limits import ACME_REASON_CHARS
from aspen.config import is_address
from aspen.errors import CaUnavailable, CertificateError, RateLimited
from aspen.transport.tls.certificates import general_name

# The timeout for one request to the CA.
_ACME_REQUEST_MS: Final = 10_000
# A Retry-After header from the CA is capped at this value.
_ACME_RETRY_AFTER_S: Final = 7 * 86_400

_BINDING_REQUIRED: Final = "urn:ietf:params:acme:error:externalAccountRequired"
_RATE_LIMITED: Final = "urn:ietf:params:acme:error:rateLimited"
_CONNECTION_ERRORS: Final = (
    requests.ConnectionError,
    requests.Timeout,
    requests.exceptions.ChunkedEncodingError,
)


class AcmeProblem(msgspec.Struct, frozen=True):
    type: str = ""
    detail: str = ""


class Identifier(msgspec.Struct, frozen=True):
    type: str
    value: str


class AcmeChallenge(msgspec.Struct, frozen=True):
    """A method of proving control of a name (RFC 8555 §8)."""

    type: str
    url: str
    token: str = ""
    status: str = "pending"
    error: AcmeProblem | None = None


class Authorization(msgspec.Struct, frozen=True):
    """The validation status of one name (RFC 8555 §7.1.4)."""

    status: str
    identifier: Identifier
    challenges: list[AcmeChallenge]


class Order(msgspec.Struct, frozen=True):
    """A request for a certificate, and its status (RFC 8555 §7.1.3)."""

    status: str
    authorizations: list[str]
    finalize: str
    certificate: str = ""
    error: AcmeProblem | None = None


class Window(msgspec.Struct, frozen=True):
    """The period in which the CA suggests renewing a certificate (RFC 9773 §4.2)."""

    start: datetime.datetime
    end: datetime.datetime


class Renewal(msgspec.Struct, frozen=True):
    window: Window = msgspec.field(name="suggestedWindow")
    explanation: str = msgspec.field(name="explanationURL", default="")


class _Meta(msgspec.Struct, frozen=True):
    profiles: dict[str, str] = {}


class _Directory(msgspec.Struct, frozen=True, rename="camel"):
    """The CA's directory of endpoint URLs (RFC 8555 §7.1.1)."""

    new_nonce: str
    new_account: str
    new_order: str
    renewal_info: str | None = None
    meta: _Meta = _Meta()


class _Payload(JSONDeSerializable):
    """Wraps a request body in the interface that the `acme` library needs for signing."""

    def __init__(self, fields: dict[str, Any]) -> None:
        self._fields = fields

    def to_partial_json(self) -> dict[str, Any]:
        return self._fields

    @classmethod
    def from_json(cls, jobj: Any) -> _Payload:
        return cls(jobj)


class AcmeClient:
    """A client for one CA. Its methods block, and raise `CertificateError` on failure."""

    def __init__(self, directory_url: str, account_key: bytes, ca_file: str | None = None) -> None:
        """Fetch the CA's directory.

        `account_key` is in PEM format. `ca_file` contains the root certificates for a CA whose own HTTPS
        certificate is not publicly trusted.
        """
        with _convert_errors():
            self._key = JWK.load(account_key)
            self._network = acme.client.ClientNetwork(
                self._key,
                alg=ES256,
                verify_ssl=ca_file or True,  # type: ignore[arg-type]  # passed to requests
                user_agent=f"aspen/{__version__}",
                timeout=_ACME_REQUEST_MS // 1_000,
            )
            self._network.session.hooks["response"].append(_check_response)
            self._directory = _decode(self._network.get(directory_url), _Directory)

    def register(self, contact: str, binding: tuple[str, str] | None) -> None:
        """Create the account, or look it up if the CA already has one for this key (§7.3).

        `binding` contains the key ID and the base64url HMAC key for external account binding (§7.3.4).
        """
        fields: dict[str, Any] = {"termsOfServiceAgreed": True}
        if contact:
            fields["contact"] = [f"mailto:{address}" for address in contact.split(",")]
        if binding is not None:
            directory = acme.messages.Directory({"newAccount": self._directory.new_account})
            with _convert_errors():
                fields["externalAccountBinding"] = acme.messages.ExternalAccountBinding.from_data(
                    self._key.public_key(), *binding, directory
                )
        url = self._create(self._directory.new_account, fields)
        self._network.account = acme.messages.RegistrationResource(body=acme.messages.Registration(), uri=url)

    def new_order(self, names: Sequence[str], profile: str | None, replaced: x509.Certificate | None) -> str:
        """Place an order and return its URL. `replaced` is the certificate that is being renewed, if any."""
        identifiers = [{"type": "ip" if is_address(name) else "dns", "value": name} for name in names]
        fields: dict[str, Any] = {"identifiers": identifiers}
        if profile is not None:
            profiles = self._directory.meta.profiles
            if profile not in profiles:
                offered = ", ".join(sorted(profiles)) or "none"
                raise CertificateError(f"the CA has no profile {profile!r}; its profiles: {offered}")
            fields["profile"] = profile
        supports_renewal_info = bool(self._directory.renewal_info)
        replaces = certificate_id(replaced) if replaced is not None and supports_renewal_info else None
        if replaces is not None:
            try:
                return self._create(self._directory.new_order, fields | {"replaces": replaces})
            except CertificateError as error:
                # The CA rejects `replaces` if the certificate has already been replaced or belongs to another
                # account (RFC 9773 §5). After an error from the CA, fall through to an ordinary order. For an
                # unknown certificate, that error can be a 404 or a 500, which wouldn't pass.
                may_be_refusal = isinstance(error, CaUnavailable) and error.status in (404, 500)
                if not may_be_refusal and not isinstance(error.__cause__, acme.errors.Error):
                    raise
        return self._create(self._directory.new_order, fields)

    def order(self, url: str) -> Order:
        return _decode(self._post(url), Order)

    def authorization(self, url: str) -> Authorization:
        return _decode(self._post(url), Authorization)

    def key_authorization(self, token: str) -> str:
        """Return the key authorization, which is the response to a challenge (§8.1)."""
        return f"{token}.{b64encode(self._key.thumbprint()).decode()}"

    def request_validation(self, challenge: AcmeChallenge) -> None:
        """Tell the CA that the response to `challenge` is ready to be validated (§7.5.1)."""
        # The body must be an empty JSON object. A request without a body would only fetch the challenge.
        self._post(challenge.url, fields={})

    def finalize(self, order: Order, key_pem: bytes, names: Sequence[str]) -> None:
        """Send the certificate signing request (§7.4)."""
        alt_names = x509.SubjectAlternativeName([general_name(name) for name in names])
        builder = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([]))
        with _convert_errors():
            key = cast(ec.EllipticCurvePrivateKey, serialization.load_pem_private_key(key_pem, None))
            request = builder.add_extension(alt_names, critical=False).sign(key, hashes.SHA256())
        der = request.public_bytes(serialization.Encoding.DER)
        self._post(order.finalize, {"csr": b64encode(der).decode()})

    def certificate(self, order: Order) -> bytes:
        """Download the certificate chain in PEM format (§7.4.2)."""
        return self._post(order.certificate).content

    def renewal(self, certificate: x509.Certificate) -> tuple[Renewal | None, int]:
        """Return a certificate's renewal information (RFC 9773) and the seconds to wait before polling again.

        The information is None if the CA offers none. The delay is 0 if the CA doesn't specify one.
        """
        identifier = certificate_id(certificate)
        if self._directory.renewal_info is None or identifier is None:
            return None, 0
        with _convert_errors():
            response = self._network.get(f"{self._directory.renewal_info}/{identifier}")
        renewal = _decode(response, Renewal)
        is_valid = renewal.window.start < renewal.window.end
        return (renewal if is_valid else None), _retry_after_s(response)

    def _create(self, url: str, fields: dict[str, Any]) -> str:
        """Create a resource at the CA and return its URL."""
        location = self._post(url, fields).headers.get("Location")
        if location is None:
            raise CertificateError(f"ACME: the response from {url} has no Location header")
        return str(location)

    def _post(self, url: str, fields: dict[str, Any] | None = None) -> requests.Response:
        """Send a signed request. Without `fields`, this is a POST-as-GET that fetches a resource (§6.3)."""
        payload = None if fields is None else _Payload(fields)
        with _convert_errors():
            return self._network.post(url, payload, new_nonce_url=self._directory.new_nonce)


def certificate_id(certificate: x509.Certificate) -> str | None:
    """Return the ID that identifies a certificate in renewal requests (RFC 9773 §4.1).

    Return None if the certificate has no authority key identifier.
    """
    try:
        issuer = certificate.extensions.get_extension_for_class(x509.AuthorityKeyIdentifier).value
    except x509.ExtensionNotFound, ValueError:
        return None
    if issuer.key_identifier is None:
        return None
    serial = certificate.serial_number
    octets = serial.to_bytes(serial.bit_length() // 8 + 1, "big")  # DER requires room for a sign bit.
    return f"{b64encode(issuer.key_identifier).decode()}.{b64encode(octets).decode()}"


def _decode[T](response: requests.Response, struct_type: type[T]) -> T:
    """Decode a JSON response. Raises `CertificateError` if it is invalid."""
    try:
        return msgspec.json.decode(response.content, type=struct_type)
    except DECODE_ERRORS as error:
        raise CertificateError(f"ACME: {response.url} sent an invalid response: {error}") from None


def _check_response(response: requests.Response, *_: Any, **_options: Any) -> None:
    """Raise `RateLimited` if a response reports a rate limit, and `CaUnavailable` for a passing error.

    This is a `requests` response hook, because the `acme` library's exceptions omit `Retry-After`.
    """
    if response.ok:
        return
    try:
        problem = msgspec.json.decode(response.content, type=AcmeProblem)
    except DECODE_ERRORS:
        problem = AcmeProblem()
    status = response.status_code
    detail = problem.detail or f"{response.url} answered {status}"
    reason = f"ACME: {detail[:ACME_REASON_CHARS]}"
    retry_after_s = _retry_after_s(response)
    if status == 429 or problem.type == _RATE_LIMITED or (status == 503 and retry_after_s):
        raise RateLimited(reason, retry_after_s)
    # Every POST goes to a URL that the CA has named, so a 404 may come from a replica that lags.
    if status >= 500 or (status == 404 and response.request.method == "POST"):
        raise CaUnavailable(reason, status)


def _retry_after_s(response: requests.Response) -> int:
    """Return the Retry-After delay, given as seconds or as a date (RFC 9110 §10.2.3), or 0 if absent."""
    text = response.headers.get("Retry-After", "")
    try:
        after_s = int(text) if text.isdecimal() else parsedate_to_datetime(text).timestamp() - time.time()
    except ValueError, OverflowError:
        return 0
    return int(min(max(after_s, 0), _ACME_RETRY_AFTER_S))


@contextmanager
def _convert_errors() -> Iterator[None]:
    """Convert the library's exceptions to `CertificateError`."""
    try:
        yield
    except (acme.errors.Error, josepy.errors.Error, OSError, ValueError, KeyError) as error:
        reason = str(error)
        if error.args and isinstance(response := error.args[0], requests.Response):
            reason = f"{response.url} answered {response.status_code}"
        elif getattr(error, "typ", None) == _BINDING_REQUIRED:
            reason = f"the CA requires the settings acme_eab_kid and acme_eab_hmac_key: {reason}"
        error_type = CaUnavailable if _is_connection_error(error) else CertificateError
        raise error_type(f"ACME: {reason[:ACME_REASON_CHARS]}") from error


def _is_connection_error(error: Exception) -> bool:
    """Return True if a connection has failed, unless that was because of TLS, which won't pass."""
    return isinstance(error, _CONNECTION_ERRORS) and not isinstance(error, requests.exceptions.SSLError)
