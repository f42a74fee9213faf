"""Obtains and renews the cluster's certificate from an ACME CA (RFC 8555).

The leader orders one certificate for `acme_domains` and the names of all members (see `order_selection`). It
stores the certificate, encrypted, in the *settings*, a small key-value table that Raft replicates. Every node
loads it from there (`SharedCertificate`).

The settings also contain the account key and the latest order, with its time and whether it failed. Every
node can therefore report a failure, and a new leader respects the backoff and resumes the same order. Only
one order is in progress at a time.

Challenge responses are replicated too, because the CA may connect to any node. `http/acme_challenge.py`
answers HTTP-01 (RFC 8555 §8.3). `AlpnResponder` answers TLS-ALPN-01 (RFC 8737) by presenting a special
certificate to clients that offer the `acme-tls/1` protocol.
"""

from __future__ import annotations

import asyncio
import hashlib
import ssl
import time
from asyncio import to_thread
from base64 import urlsafe_b64encode
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from importlib.util import find_spec
from ipaddress import ip_address
from typing import TYPE_CHECKING, Any, Final, Protocol

import msgspec
import structlog
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec

from aspen.base import limits
from aspen.base.files import DECODE_ERRORS
from aspen.config import HttpsConfig, is_address
from aspen.errors import CaUnavailable, CertificateError, ProposalError, RateLimited
from aspen.identity import fingerprint
from aspen.state.key_encryption import KeyEncryptor
from aspen.state.ports import Consistency, Proposer
from aspen.state.setting_kinds import RAW, Setting, SettingKind
from aspen.state.settings import LmdbSettings
from aspen.transport.tls import certificates
from aspen.transport.tls.certificates import CERTIFICATE, Bundle, SharedCertificate, key_pem
from aspen.transport.tls.contexts import ACME_ALPN
from aspen.transport.tls.order_conditions import Conditions, OrderGate, ReadConditions
from aspen.transport.tls.order_selection import CertificateRequest, Issuer, reconcile

if TYPE_CHECKING:
    from aspen.transport.tls.acme_client import AcmeClient, Order

log = structlog.get_logger("aspen.tls.acme")

# The leader checks at this interval whether the certificate needs to be renewed.
_ACME_CHECK_MS: Final = 5_000
# The CA's renewal information (ARI, RFC 9773) is polled at this interval, unless the CA requests another
# interval. A requested interval is clamped to the minimum and maximum.
_ACME_SUGGESTION_S: Final = 21_600
_ACME_SUGGESTION_MIN_S: Final = 60
_ACME_SUGGESTION_MAX_S: Final = 86_400

# A certificate is renewed when this fraction of its lifetime remains.
ACME_RENEW_FRACTION: Final = 1 / 3

# A certificate whose lifetime is shorter than this is instead renewed when half of its lifetime remains.
_ACME_SHORT_LIFETIME_S: Final = 10 * 86_400
ACME_RENEW_SHORT_FRACTION: Final = 1 / 2

# If the CA suggests a renewal time, renewal starts at the latest when this fraction of the lifetime remains.
ACME_RENEW_LATEST_FRACTION: Final = 0.3

# The name servers are polled for the dns-01 challenge records at this interval, until this timeout.
ACME_DNS_MS: Final = 3_000
ACME_DNS_MAX_MS: Final = 120_000

# An order must produce a certificate within this time.
ACME_ORDER_MS: Final = 240_000

# After a passing error from the CA, an order is resumed up to this many times. The delay doubles from this
# value. If the CA's Retry-After is longer than the maximum, the order fails instead.
ACME_RESUMPTIONS: Final = 3
ACME_RESUME_MS: Final = 1_000
_ACME_RESUME_MAX_MS: Final = 60_000

# The CA is asked to validate at most this many names at once with tls-alpn-01.
ACME_ALPN_NAMES: Final = 8

# The status of an order is polled at an interval that doubles from the first value to the second.
ACME_POLL_MS: Final = 250
_ACME_POLL_MAX_MS: Final = 4_000

# The backoff after a failed order doubles up to this maximum. CAs allow few failures per hour.
ACME_RETRY_MAX_MS: Final = 21_600_000

assert ACME_DNS_MAX_MS < ACME_ORDER_MS


ChallengeFor = Callable[[str], str]
"""Returns the type of challenge that validates a name."""

NOT_INSTALLED: Final = "the Python package acme is missing: install aspen-dns[acme]"

CHALLENGES: Final = SettingKind("tls/acme-challenge/", RAW)
"""All challenge responses, including the two kinds below. HTTP-01 responses are keyed by token."""
_ALPN_CHALLENGES: Final = SettingKind(CHALLENGES.name("alpn/"), RAW)
"""The TLS-ALPN-01 responses, keyed by the server name that the CA requests (RFC 6066 §3)."""
_DNS_CHALLENGES: Final = SettingKind(CHALLENGES.name("dns/"), RAW)
"""The published DNS-01 records, keyed by `<name>/<text>`. They allow a new leader to remove records that the
previous leader added."""

_ACME_IDENTIFIER: Final = x509.ObjectIdentifier("1.3.6.1.5.5.7.1.31")
_DER_DIGEST_HEADER: Final = b"\x04\x20"  # the tag and length of an OCTET STRING of 32 bytes


def is_installed() -> bool:
    return find_spec("acme") is not None


def published_challenges(settings: LmdbSettings) -> list[tuple[str, str]]:
    """Return the name and text of each DNS-01 challenge that the cluster has published for itself."""
    parts = (key.partition("/") for key in _DNS_CHALLENGES.all(settings))
    return [(name, text) for name, _, text in parts]


class ChallengeRecords(Protocol):
    """Manages the TXT records for DNS-01, which are at `_acme-challenge.<name>`.

    The methods raise `CertificateError` or `ProposalError`.
    """

    async def add(self, name: str, text: str) -> None: ...

    async def remove(self, name: str, text: str) -> None: ...

    async def servers_without_record(self, name: str, text: str) -> Sequence[str]:
        """Return the name servers whose responses do not contain the record."""


class AlpnResponder:
    """Provides the TLS contexts with which any node can answer a TLS-ALPN-01 challenge."""

    def __init__(self, settings: LmdbSettings, proposer: Proposer) -> None:
        self._settings = settings
        self._proposer = proposer

    async def context(self) -> ssl.SSLContext:
        """Create the context for a CA's connection. It always uses `ssl`, as utls has no SNI callback."""
        with suppress(ProposalError):
            # The leader may have stored the challenge response a moment ago, so catch up before reading it.
            await self._proposer.barrier(Consistency.CONSISTENT)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.sni_callback = partial(self._select_certificate, _ALPN_CHALLENGES.all(self._settings))
        return context

    def _select_certificate(
        self,
        challenges: dict[str, bytes],
        connection: ssl.SSLSocket | ssl.SSLObject,
        name: str | None,
        _context: ssl.SSLContext,
    ) -> int | None:
        """Select the certificate for the requested name, or abort the handshake with an alert."""
        response = challenges.get(name.lower()) if name else None
        if response is None:
            return ssl.ALERT_DESCRIPTION_UNRECOGNIZED_NAME
        identifier, key_authorization = response.decode().split()
        bundle = _challenge_certificate(identifier, key_authorization)
        connection.context = certificates.server_context(bundle, (ACME_ALPN,))
        return None


def _challenge_certificate(name: str, key_authorization: str) -> Bundle:
    """Build the certificate that contains the challenge response (RFC 8737 §3)."""
    digest = hashlib.sha256(key_authorization.encode()).digest()
    extension = x509.UnrecognizedExtension(_ACME_IDENTIFIER, _DER_DIGEST_HEADER + digest)
    key = ec.generate_private_key(ec.SECP256R1())
    return Bundle((certificates.make_self_signed(key, [name], time.time(), [extension]),), key)


class StoredOrder(msgspec.Struct, frozen=True, array_like=True):
    """An ACME order, as stored in the replicated settings."""

    wanted: CertificateRequest
    """The certificate that was ordered."""
    at_ms: int
    """When a leader last worked on the order."""
    url: str = ""
    """The order's URL. It is empty before the CA accepts the order and after the certificate is stored."""
    key_pem: bytes = b""
    """The private key for the new certificate."""
    pause_ms: int = 0
    """The minimum time from `at_ms` to the next attempt, if the CA has imposed a rate limit."""
    failed: bool = False
    """Whether the last attempt failed and the certificate is still needed."""


async def complete_order(
    client: AcmeClient,
    stored: StoredOrder,
    challenge_for: ChallengeFor,
    proposer: Proposer,
    records: ChallengeRecords,
) -> bytes:
    """Complete an order, and return the certificate chain in PEM format.

    The caller must apply a timeout. Each blocking request runs in a thread of its own, so that the timeout
    can cancel the order between two requests. Raises `CertificateError` and `ProposalError`.
    """
    poll_ms = ACME_POLL_MS
    challenges_sent = False
    while True:
        order = await to_thread(client.order, stored.url)
        if order.status == "valid":
            return await to_thread(client.certificate, order)
        if order.status == "invalid":
            raise CertificateError(f"ACME: {await _failure_reason(client, order)}")
        if order.status == "ready":
            await to_thread(client.finalize, order, stored.key_pem, stored.wanted.names)
            poll_ms = ACME_POLL_MS
        elif order.status == "pending" and not challenges_sent:
            await _respond_to_challenges(client, order, challenge_for, proposer, records)
            challenges_sent = True
        await asyncio.sleep(poll_ms / 1_000)
        poll_ms = min(2 * poll_ms, _ACME_POLL_MAX_MS)


async def _respond_to_challenges(
    client: AcmeClient,
    order: Order,
    challenge_for: ChallengeFor,
    proposer: Proposer,
    records: ChallengeRecords,
) -> None:
    """Publish the challenge responses to every node, and then ask the CA to validate them."""
    answered = []
    txt_records = []
    for url in order.authorizations:
        authorization = await to_thread(client.authorization, url)
        if authorization.status != "pending":
            continue  # An earlier order has already validated this name.
        name = authorization.identifier.value
        challenge_type = challenge_for(name)
        challenge = next(
            (candidate for candidate in authorization.challenges if candidate.type == challenge_type), None
        )
        if challenge is None:
            offered = ", ".join(candidate.type for candidate in authorization.challenges)
            reason = f"{name} can't be validated with {challenge_type}; the CA offers {offered}"
            raise CertificateError(f"ACME: {reason}")
        response = client.key_authorization(challenge.token)
        if challenge_type == "dns-01":  # RFC 8555 §8.4
            text = urlsafe_b64encode(hashlib.sha256(response.encode()).digest()).decode().rstrip("=")
            await proposer.propose(_DNS_CHALLENGES.put(f"{name}/{text}", b""))
            await records.add(name, text)
            txt_records.append((name, text))
        elif challenge_type == "http-01":
            await proposer.propose(CHALLENGES.put(challenge.token, response.encode()))
        else:
            server_name = ip_address(name).reverse_pointer if is_address(name) else name  # RFC 8738 §6
            await proposer.propose(_ALPN_CHALLENGES.put(server_name, f"{name} {response}".encode()))
        answered.append((url, challenge))
    if txt_records:
        await _wait_for_propagation(records, txt_records)
    for index, (_, challenge) in enumerate(answered):
        if challenge.type == "tls-alpn-01" and index >= ACME_ALPN_NAMES:
            # The CA may connect from a single address. Limit the number of concurrent validations, so that
            # it stays below our per-client limit on TLS handshakes.
            earlier_url, _ = answered[index - ACME_ALPN_NAMES]
            await _wait_for_validation(client, earlier_url)
        if challenge.status == "pending":  # Otherwise the CA got the request before the order was resumed.
            await to_thread(client.request_validation, challenge)


async def _wait_for_validation(client: AcmeClient, url: str) -> None:
    """Wait until an authorization is no longer pending."""
    poll_ms = ACME_POLL_MS
    while (await to_thread(client.authorization, url)).status == "pending":
        await asyncio.sleep(poll_ms / 1_000)
        poll_ms = min(2 * poll_ms, _ACME_POLL_MAX_MS)


async def _wait_for_propagation(records: ChallengeRecords, txt_records: Sequence[tuple[str, str]]) -> None:
    """Wait until the secondaries also serve the records, because the CA may query any name server."""
    deadline = time.monotonic() + ACME_DNS_MAX_MS / 1_000
    logged_servers: list[str] = []
    while True:
        await asyncio.sleep(ACME_DNS_MS / 1_000)
        results = await asyncio.gather(
            *(records.servers_without_record(name, text) for name, text in txt_records)
        )
        servers = sorted({server for stale_servers in results for server in stale_servers})
        if not servers:
            return
        if time.monotonic() >= deadline:
            raise CertificateError(f"name servers lack the record for dns-01: {', '.join(servers)}")
        if servers != logged_servers:
            log.warning("acme_waiting_for_dns", servers=servers, reason="name servers lack the dns-01 record")
            logged_servers = servers


async def _failure_reason(client: AcmeClient, order: Order) -> str:
    """Explain why an order failed, using the errors for individual names or else the order's own error."""
    problems = []
    for url in order.authorizations:
        authorization = await to_thread(client.authorization, url)
        name = authorization.identifier.value
        problems += [
            f"{name}: {challenge.error.detail}" for challenge in authorization.challenges if challenge.error
        ]
    if not problems and order.error is not None:
        problems = [order.error.detail]
    reason = "; ".join(problems)[: limits.ACME_REASON_CHARS]
    return reason or "the order is invalid, and the CA gave no reason"


def renew_at_s(bundle: Bundle, suggested_s: float | None) -> float:
    """Return the Unix time at which to renew. Follow the CA's suggestion unless it is dangerously late."""
    lifetime_s = bundle.not_after_s - bundle.not_before_s
    if suggested_s is not None:
        return min(suggested_s, bundle.not_after_s - ACME_RENEW_LATEST_FRACTION * lifetime_s)
    fraction = ACME_RENEW_SHORT_FRACTION if lifetime_s < _ACME_SHORT_LIFETIME_S else ACME_RENEW_FRACTION
    return bundle.not_after_s - fraction * lifetime_s


@dataclass(slots=True)
class _Stopwatch:
    """Measures the time since a wall-clock timestamp, in a way that a wrong clock cannot prolong a wait.

    The timestamp may come from another leader, so only the wall clock can determine its age. Two rules guard
    against a wrong clock. First, a timestamp in the future counts as if it were equally far in the past, so a
    large clock step in either direction ends the wait. Second, the result is never less than the monotonic
    time since this stopwatch first saw the timestamp.
    """

    _since_ms: int | None = None
    _first_seen_s: float = 0.0

    def elapsed_ms(self, since_ms: int, now_ms: int) -> float:
        if since_ms != self._since_ms:
            self._since_ms = since_ms
            self._first_seen_s = time.monotonic()
        return max(abs(now_ms - since_ms), (time.monotonic() - self._first_seen_s) * 1_000)


@dataclass(slots=True)
class _RenewalSuggestion:
    """The CA's suggested renewal time for the certificate with this serial number (ARI, RFC 9773)."""

    serial: int
    at_s: float | None = None
    """The suggestion as a Unix time, or None if there is none."""
    fetched_at_ms: int = 0
    refresh_after_ms: int = 0
    stopwatch: _Stopwatch = field(default_factory=_Stopwatch)

    def is_outdated(self, now_ms: int) -> bool:
        return self.stopwatch.elapsed_ms(self.fetched_at_ms, now_ms) >= self.refresh_after_ms


ACCOUNT: Final = "tls/acme-account/"
"""The prefix of the settings that contain encrypted account keys, keyed by a hash of the CA's URL."""
ORDER: Final = Setting("tls/acme-order", RAW)
"""The setting that contains the latest order, encrypted."""
_SEALED_CERTIFICATE: Final = Setting(CERTIFICATE, RAW)
_NO_REQUEST: Final = CertificateRequest("", (), None)


@dataclass(eq=False, repr=False)
class AcmeRenewalTask:
    """The periodic leader task that orders the certificate and renews it before it expires."""

    name = "acme"
    has_long_runs = True
    interval_ms = _ACME_CHECK_MS

    _https: Callable[[], HttpsConfig]
    """Returns the current settings for the CA."""
    _proposer: Proposer
    _settings: LmdbSettings
    _encryptor: KeyEncryptor
    _records: ChallengeRecords
    _member_requests: Callable[[], Sequence[CertificateRequest]]
    """Returns all certificate requests, in the order that `reconcile` expects. There may be none."""
    _challenge_for: ChallengeFor
    _read_conditions: ReadConditions

    def __post_init__(self) -> None:
        self._request = _NO_REQUEST
        """The certificate to order. This changes only between orders."""
        self._suggestion = _RenewalSuggestion(serial=-1)  # A placeholder that matches no certificate.
        self._order_stopwatch = _Stopwatch()
        self._gate = OrderGate()
        self._attempts = 0
        """The number of orders attempted since the certificate became due. It determines the backoff."""
        self.orders = 0
        """The number of orders that this node has attempted."""
        self.failures = 0
        """The number of those orders that failed."""

    @property
    def last_order_failed(self) -> bool:
        """Whether the last order failed and its certificate is still needed. This also works on followers."""
        order = self._stored_order
        return order is not None and order.failed

    @property
    def conditions(self) -> Conditions:
        """What this node last found in DNS as the leader, if a certificate was due."""
        return self._gate.latest or Conditions()

    async def run(self, now_ms: int, led_for_ms: int) -> bool:
        """Order a certificate if one is due. Errors from the CA are logged and retried with backoff.

        Always return False, which means that the task has no more work to do right away.
        """
        self._follow_requests()
        await self._reencrypt()
        if await self._should_order(now_ms):
            # A previous leader may already have obtained the certificate, so catch up and check again.
            await self._proposer.barrier(Consistency.CONSISTENT)
            self._follow_requests()
            if await self._should_order(now_ms):
                await self._order(now_ms)
        return False

    def _follow_requests(self) -> None:
        request = _NO_REQUEST
        if requests := self._member_requests():
            stored = self._stored_certificate
            current = None if stored is None else Issuer(stored.authority, stored.profile)
            request = reconcile(requests, current)
        if request != self._request:
            self._request = request
            self._gate = OrderGate()

    async def _reencrypt(self) -> None:
        """Re-encrypt the stored values with the new cluster secret during a rotation."""
        accounts = (Setting(name, RAW) for name in self._settings.under(ACCOUNT))
        for setting in (_SEALED_CERTIFICATE, *accounts, ORDER):
            ciphertext = setting.get(self._settings)
            if ciphertext is not None and self._encryptor.needs_reencryption(setting.name, ciphertext):
                await self._put_encrypted(setting, self._encryptor.open(setting.name, ciphertext))
                log.info("acme_setting_reencrypted", setting=setting.name)

    # --- scheduling -----------------------------------------------------------------------------

    async def _should_order(self, now_ms: int) -> bool:
        if not (self._request.names and await self._is_due(now_ms)):
            self._attempts = 0
            self._gate = OrderGate()
            await self._clear_failure()
            return False
        is_backing_off = False
        if (stored := self._resumable_order) is not None:
            elapsed_ms = self._order_stopwatch.elapsed_ms(stored.at_ms, now_ms)
            is_backing_off = elapsed_ms < self._backoff_ms
            if elapsed_ms < stored.pause_ms or (is_backing_off and not stored.failed):
                return False
        https = self._https()
        conditions = await self._read_conditions(self._request.names)
        conditions = conditions._replace(account=(https.acme_ca_file, https.letsencrypt_contact))
        return self._gate.allows(conditions, is_backing_off=is_backing_off)

    async def _clear_failure(self) -> None:
        """Clear a failure that no longer matters, for example because a mistyped name was removed."""
        if self.last_order_failed:
            await self._proposer.barrier(Consistency.CONSISTENT)  # Avoid overwriting a newer order.
            if (order := self._stored_order) is not None:
                await self._save_order(order, failed=False)

    @property
    def _backoff_ms(self) -> int:
        """The current backoff between orders."""
        doublings = max(self._attempts - 1, 0)
        return int(min(limits.ACME_RETRY_MIN_MS * 2**doublings, ACME_RETRY_MAX_MS))

    async def _is_due(self, now_ms: int) -> bool:
        """Return True if the certificate is missing, due for renewal, or has the wrong issuer or names."""
        wanted = self._request
        current = self._current_certificate
        if current is None:
            return True
        profile, bundle = current
        covers_all_names = set(wanted.names) <= set(bundle.names)
        if profile != wanted.profile or not covers_all_names:
            return True
        certificate = bundle.chain[0]
        now_s = now_ms / 1_000
        if certificate.serial_number != self._suggestion.serial:
            self._suggestion = _RenewalSuggestion(certificate.serial_number)
        if now_s < bundle.not_after_s and self._suggestion.is_outdated(now_ms):
            retry_after_s = await self._fetch_suggestion(certificate) or _ACME_SUGGESTION_S
            retry_after_s = min(max(retry_after_s, _ACME_SUGGESTION_MIN_S), _ACME_SUGGESTION_MAX_S)
            self._suggestion.fetched_at_ms = now_ms
            self._suggestion.refresh_after_ms = retry_after_s * 1_000
        return now_s >= renew_at_s(bundle, self._suggestion.at_s)

    async def _fetch_suggestion(self, certificate: x509.Certificate) -> int:
        """Fetch the CA's renewal information. Return the seconds until the next poll, or 0 if unspecified."""
        try:
            client = await self._connect()
            renewal, retry_after_s = await to_thread(client.renewal, certificate)
        except CertificateError as error:
            log.info("acme_renewal_info_unavailable", reason=str(error))
            return 0
        if renewal is not None:
            start = renewal.window.start
            end = renewal.window.end
            # Derive the point in the window from the serial number, so that every leader picks the same one.
            fraction = certificate.serial_number % 1_000 / 1_000
            self._suggestion.at_s = start.timestamp() + (end.timestamp() - start.timestamp()) * fraction
            if renewal.explanation:
                log.info("acme_renewal_suggested", at=start, why=renewal.explanation)
        return retry_after_s

    @property
    def _stored_certificate(self) -> SharedCertificate | None:
        try:
            return certificates.decrypt_certificate(
                self._encryptor, _SEALED_CERTIFICATE.get(self._settings) or b""
            )
        except CertificateError:
            return None

    @property
    def _current_certificate(self) -> tuple[str | None, Bundle] | None:
        """The profile and bundle of the stored certificate, provided that it is from the wanted CA."""
        stored = self._stored_certificate
        if stored is None or stored.authority != self._request.authority:
            return None
        try:
            return stored.profile, stored.bundle
        except CertificateError:
            return None

    @property
    def _stored_order(self) -> StoredOrder | None:
        try:
            content = self._encryptor.open(ORDER.name, ORDER.get(self._settings) or b"")
            return msgspec.msgpack.decode(content, type=StoredOrder)
        except (CertificateError, *DECODE_ERRORS):
            return None

    @property
    def _resumable_order(self) -> StoredOrder | None:
        """The latest order, provided that it is for the currently wanted names, CA and profile."""
        order = self._stored_order
        return order if order is not None and order.wanted == self._request else None

    # --- ordering -------------------------------------------------------------------------------

    async def _order(self, now_ms: int) -> None:
        stored = self._resumable_order or StoredOrder(self._request, now_ms)
        # Save the order before contacting the CA. If the cluster cannot write, this fails early, instead of
        # obtaining a certificate that could not be stored.
        stored = await self._save_order(stored, at_ms=now_ms, pause_ms=0)
        started_at = time.monotonic()
        self._attempts += 1
        self._gate.record_attempt()
        self.orders += 1
        log.info("acme_order_started", authority=self._request.authority, names=self._request.names)
        try:
            async with asyncio.timeout(ACME_ORDER_MS / 1_000):
                await self._obtain_patiently(stored)
        except RateLimited as error:
            # The pause is measured from the start of the order, so add the time that has passed since then.
            pause_ms = int((time.monotonic() - started_at + error.retry_after_s) * 1_000)
            await self._record_failure(stored, str(error), pause_ms)
        except (CertificateError, ProposalError) as error:
            await self._record_failure(stored, str(error))
        except TimeoutError:
            await self._record_failure(stored, f"no certificate within {ACME_ORDER_MS // 1_000} seconds")
        except Exception as error:  # This is a bug, or a broken installation of the ACME library.
            await self._record_failure(stored, repr(error))
            raise
        await self._remove_challenges()

    async def _remove_challenges(self) -> None:
        """Delete all challenge responses, including the TXT records for DNS-01."""
        for key in CHALLENGES.keys(self._settings):
            setting = CHALLENGES.name(key)
            if setting.startswith(_DNS_CHALLENGES.prefix):
                name, text = _DNS_CHALLENGES.key(setting).split("/")
                try:
                    await self._records.remove(name, text)
                except CertificateError as error:  # The zone no longer exists.
                    log.warning("acme_challenge_cleanup_failed", reason=str(error))
            await self._proposer.propose(CHALLENGES.delete(key))

    async def _record_failure(self, stored: StoredOrder, reason: str, pause_ms: int = 0) -> None:
        """Log and store a failure. `pause_ms` is the delay that the CA's rate limit requires."""
        self.failures += 1
        log.error("acme_order_failed", reason=reason, next_try_s=max(self._backoff_ms, pause_ms) // 1_000)
        await self._save_order(self._resumable_order or stored, pause_ms=pause_ms, failed=True)

    async def _obtain_patiently(self, stored: StoredOrder) -> None:
        """Obtain the certificate despite a few passing errors.

        A request whose response was lost may have taken effect, and not every request can be repeated. So the
        order is resumed, which starts by reading its state from the CA.
        """
        for attempt in range(ACME_RESUMPTIONS):
            delay_ms = ACME_RESUME_MS * 2**attempt
            try:
                return await self._obtain(self._resumable_order or stored)
            except CaUnavailable as error:
                reason = str(error)
            except RateLimited as error:
                if not 0 < 1_000 * error.retry_after_s <= _ACME_RESUME_MAX_MS:
                    raise
                reason = str(error)
                delay_ms = max(delay_ms, 1_000 * error.retry_after_s)
            log.info("acme_request_failed", reason=reason, next_try_s=delay_ms // 1_000)
            await asyncio.sleep(delay_ms / 1_000)
        return await self._obtain(self._resumable_order or stored)

    async def _obtain(self, stored: StoredOrder) -> None:
        """Place or resume the order and store its certificate. CA errors raise `CertificateError`."""
        client = await self._connect()
        https = self._https()
        contact = (https.letsencrypt_contact or "").removeprefix("mailto:")
        binding = https.acme_binding if self._uses_configured_ca else None
        await to_thread(client.register, contact, binding)
        wanted = self._request
        current = self._current_certificate
        if not await _can_resume(client, stored):
            replaced = None
            if current is not None:
                _, current_bundle = current
                replaced = current_bundle.chain[0]
            url = await to_thread(client.new_order, wanted.names, wanted.profile, replaced)
            key = ec.generate_private_key(ec.SECP256R1())
            stored = await self._save_order(stored, url=url, key_pem=key_pem(key))
        chain_pem = await complete_order(client, stored, self._challenge_for, self._proposer, self._records)
        bundle = Bundle.parse(chain_pem, stored.key_pem)
        shared = SharedCertificate(wanted.authority, bundle.chain_pem, bundle.key_pem, wanted.profile)
        await self._put_encrypted(_SEALED_CERTIFICATE, msgspec.msgpack.encode(shared))
        await self._save_order(stored, url="", key_pem=b"", failed=False)

    async def _connect(self) -> AcmeClient:
        account_key = await self._account_key()
        ca_file = self._https().acme_ca_file if self._uses_configured_ca else None
        return await to_thread(_create_client, self._request.authority, account_key, ca_file)

    @property
    def _uses_configured_ca(self) -> bool:
        """Whether the cluster uses the CA in this node's settings.

        Only then do this node's `acme_ca_file` and external account binding apply.
        """
        https = self._https()
        return self._request.authority in (https.directory_url, https.production_url)

    # --- replicated settings --------------------------------------------------------------------

    @property
    def _account_setting(self) -> Setting[bytes]:
        return Setting(ACCOUNT + fingerprint(self._request.authority.encode()), RAW)

    async def _account_key(self) -> bytes:
        """Return the account key in PEM format, creating it if no leader has done so yet."""
        setting = self._account_setting
        if setting.get(self._settings) is None:
            new_key = key_pem(ec.generate_private_key(ec.SECP256R1()))
            await self._put_encrypted(setting, new_key, only_if_absent=True)
            await self._proposer.barrier(Consistency.CONSISTENT)
        ciphertext = setting.get(self._settings)
        if ciphertext is None:
            raise CertificateError("the ACME account key could not be stored")
        return self._encryptor.open(setting.name, ciphertext)

    async def _save_order(self, stored: StoredOrder, **changes: Any) -> StoredOrder:
        changed = msgspec.structs.replace(stored, **changes)
        await self._put_encrypted(ORDER, msgspec.msgpack.encode(changed))
        return changed

    async def _put_encrypted(
        self, setting: Setting[bytes], value: bytes, *, only_if_absent: bool = False
    ) -> None:
        sealed = self._encryptor.seal(setting.name, value)
        await self._proposer.propose(setting.put(sealed, only_if_absent=only_if_absent))


def _create_client(directory_url: str, account_key: bytes, ca_file: str | None) -> AcmeClient:
    """Create a client for the CA. This blocks, and the first call also imports the slow `acme` library."""
    if not is_installed():
        raise CertificateError(NOT_INSTALLED)
    from aspen.transport.tls.acme_client import AcmeClient

    return AcmeClient(directory_url, account_key, ca_file)


async def _can_resume(client: AcmeClient, stored: StoredOrder) -> bool:
    """Return True if the CA still has this order and it is not invalid.

    The CA has just answered other requests, so a refusal is taken to mean that the order no longer exists.
    """
    if not stored.url:
        return False
    try:
        order = await to_thread(client.order, stored.url)
    except RateLimited:
        raise
    except CaUnavailable as error:
        if error.status != 404:
            raise
        return False
    except CertificateError:
        return False
    return order.status != "invalid"
