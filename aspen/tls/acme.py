"""Certificates from an ACME authority (RFC 8555), for the whole cluster.

The leader orders one certificate for the names of all members (`wanted.py`) and stores it, encrypted, in the
replicated settings, from which every node loads it (`SharedCertificate`). There is only one order at a time.
The settings also contain the order, its time and whether it failed. So every node can report a failure, and
the next attempt, of this leader or another one, waits long enough and continues the same order. The account's
key is stored there, too.

So are the responses to the authority's challenges, because it may connect to any node.
`http/acme_challenge.py` answers HTTP-01 (RFC 8555 §8.3), and `AlpnAnswers` TLS-ALPN-01 (RFC 8737), with a
certificate for clients that offer the authority's application protocol.
"""

from __future__ import annotations

import asyncio
import hashlib
import ssl
import time
from asyncio import to_thread
from base64 import urlsafe_b64encode
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from ipaddress import ip_address
from typing import TYPE_CHECKING, Any, Final, Literal, Protocol

import msgspec
import structlog
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec

from aspen import limits
from aspen.base.files import UNDECODABLE
from aspen.config import HttpsConfig, is_address
from aspen.errors import CertificateError, ProposalError, RateLimited
from aspen.identity import fingerprint
from aspen.identity.key_encryption import Box
from aspen.state.ports import Consistency, Proposer
from aspen.state.settings import LmdbSettings, SettingDelete, SettingPut
from aspen.tls import certificates
from aspen.tls.certificates import CERTIFICATE, Bundle, SharedCertificate, key_pem
from aspen.tls.order_selection import Issuer, WantedCertificate, reconcile

if TYPE_CHECKING:
    from aspen.tls.acme_client import Authority, Order

log = structlog.get_logger("aspen.tls.acme")

Kind = Literal["http-01", "tls-alpn-01", "dns-01"]

CHALLENGE: Final = "tls/acme-challenge/"
"""Settings with this prefix contain the responses, by the challenge's token."""
_ALPN_CHALLENGE: Final = CHALLENGE + "alpn/"
"""Settings with this prefix contain them by the server name that the authority requests (RFC 6066 §3)."""

DNS_CHALLENGE: Final = CHALLENGE + "dns/"
"""Settings with this prefix name the records with responses, as `<name>/<text>`, so that any leader can
remove them."""

ALPN: Final = "acme-tls/1"
_OFFERED: Final = bytes((len(ALPN),)) + ALPN.encode()  # as a ClientHello has it (RFC 7301 §3.1)
_ACME_IDENTIFIER: Final = x509.ObjectIdentifier("1.3.6.1.5.5.7.1.31")
_OCTET_STRING_OF_32: Final = b"\x04\x20"


class ChallengeRecords(Protocol):
    """Writes TXT records at `_acme-challenge.<name>`. Raises `CertificateError`, `ProposalError`."""

    async def add(self, name: str, text: str) -> None: ...

    async def remove(self, name: str, text: str) -> None: ...

    async def lacking(self, name: str, text: str) -> Sequence[str]:
        """The name servers that answer without the record."""


class AlpnAnswers:
    """Provides the TLS contexts that answer TLS-ALPN-01, on any node."""

    def __init__(self, settings: LmdbSettings, proposer: Proposer) -> None:
        self._settings = settings
        self._proposer = proposer

    def context(self, hello: bytes) -> Coroutine[Any, Any, ssl.SSLContext] | None:
        """Provides the context for a connection with this ClientHello; None if the client isn't a CA."""
        return self._challenge_context() if _OFFERED in hello else None

    async def _challenge_context(self) -> ssl.SSLContext:
        with suppress(ProposalError):
            await self._proposer.barrier(Consistency.CONSISTENT)  # the answer may be a moment old
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        # The callback runs in a thread, so the store is read here.
        context.sni_callback = partial(self._choose, self._settings.under(_ALPN_CHALLENGE))
        return context

    def _choose(
        self,
        challenges: dict[str, bytes],
        connection: ssl.SSLSocket | ssl.SSLObject,
        name: str | None,
        _context: ssl.SSLContext,
    ) -> int | None:
        """Choose the certificate for the requested name, or end the handshake with an alert."""
        found = challenges.get(_ALPN_CHALLENGE + name.lower()) if name else None
        if found is None:
            return ssl.ALERT_DESCRIPTION_UNRECOGNIZED_NAME
        connection.context = certificates.server_context(_proof(*found.decode().split()), (ALPN,))
        return None


def _proof(name: str, key_authorization: str) -> Bundle:
    """The certificate with the response (RFC 8737 §3)."""
    digest = hashlib.sha256(key_authorization.encode()).digest()
    extension = x509.UnrecognizedExtension(_ACME_IDENTIFIER, _OCTET_STRING_OF_32 + digest)
    key = ec.generate_private_key(ec.SECP256R1())
    return Bundle((certificates.make_self_signed(key, [name], time.time(), [extension]),), key)


class StoredOrder(msgspec.Struct, frozen=True, array_like=True):
    """An order, as stored in the settings."""

    wanted: WantedCertificate
    at_ms: int
    """When a leader last worked on it."""
    url: str = ""
    """Empty until the authority has accepted the order, and after its certificate was stored."""
    key_pem: bytes = b""
    """The key of the new certificate."""
    pause_ms: int = 0
    """The least time from `at_ms` to the next try, if the authority limits the rate of requests."""
    failed: bool = False
    """Whether the last attempt failed, and its certificate is still needed."""


async def fulfil(
    authority: Authority, begun: StoredOrder, kind: Kind, proposer: Proposer, records: ChallengeRecords
) -> bytes:
    """Do the remaining steps of an order. Returns the chain in PEM. `kind` is the challenge that proves the
    names.

    Each request is a separate call in a thread. Threads can't be interrupted, so the caller sets a timeout.
    Raises `CertificateError` and `ProposalError`.
    """
    pause_ms = limits.ACME_POLL_MS
    proving = False
    while True:
        order = await to_thread(authority.order, begun.url)
        if order.status == "valid":
            return await to_thread(authority.certificate, order)
        if order.status == "invalid":
            raise CertificateError(f"ACME: {await _reason(authority, order)}")
        if order.status == "ready":
            await to_thread(authority.finalize, order, begun.key_pem, begun.wanted.names)
            pause_ms = limits.ACME_POLL_MS
        elif order.status == "pending" and not proving:
            await _prove(authority, order, kind, proposer, records)
            proving = True
        await asyncio.sleep(pause_ms / 1_000)
        pause_ms = min(2 * pause_ms, limits.ACME_POLL_MAX_MS)


async def _prove(
    authority: Authority, order: Order, kind: Kind, proposer: Proposer, records: ChallengeRecords
) -> None:
    """Make every node answer the authority's challenges, then tell the authority that they are ready."""
    answered, texts = [], []
    for url in order.authorizations:
        authorization = await to_thread(authority.authorization, url)
        if authorization.status != "pending":
            continue  # proved by an earlier order
        name = authorization.identifier.value
        challenge = next((one for one in authorization.challenges if one.type == kind), None)
        if challenge is None:
            offered = ", ".join(one.type for one in authorization.challenges)
            reason = f"{name} can't be proved with {kind}; the authority offers {offered}"
            raise CertificateError(f"ACME: {reason}")
        response = authority.key_authorization(challenge.token)
        if kind == "dns-01":  # RFC 8555 §8.4
            text = urlsafe_b64encode(hashlib.sha256(response.encode()).digest()).decode().rstrip("=")
            await proposer.propose(SettingPut(f"{DNS_CHALLENGE}{name}/{text}", b""))
            await records.add(name, text)
            texts.append((name, text))
        elif kind == "http-01":
            await proposer.propose(SettingPut(CHALLENGE + challenge.token, response.encode()))
        else:
            asked_for = ip_address(name).reverse_pointer if is_address(name) else name  # RFC 8738 §6
            await proposer.propose(SettingPut(_ALPN_CHALLENGE + asked_for, f"{name} {response}".encode()))
        answered.append((url, challenge))
    if texts:
        await _published(records, texts)
    for at, (_, challenge) in enumerate(answered):
        if kind == "tls-alpn-01" and at >= limits.ACME_ALPN_NAMES:
            # The authority's handshakes may come from one address, and a listener limits those of a client.
            await _checked(authority, answered[at - limits.ACME_ALPN_NAMES][0])
        await to_thread(authority.ready, challenge)


async def _checked(authority: Authority, url: str) -> None:
    """Wait until the authority has decided on an authorization."""
    pause_ms = limits.ACME_POLL_MS
    while (await to_thread(authority.authorization, url)).status == "pending":
        await asyncio.sleep(pause_ms / 1_000)
        pause_ms = min(2 * pause_ms, limits.ACME_POLL_MAX_MS)


async def _published(records: ChallengeRecords, texts: Sequence[tuple[str, str]]) -> None:
    """Wait until secondaries have the records, too: the authority may ask any name server."""
    deadline, before = time.monotonic() + limits.ACME_DNS_MAX_MS / 1_000, list[str]()
    while True:
        await asyncio.sleep(limits.ACME_DNS_MS / 1_000)
        found = await asyncio.gather(*(records.lacking(name, text) for name, text in texts))
        servers = sorted({server for lacking in found for server in lacking})
        if not servers:
            return
        if time.monotonic() >= deadline:
            raise CertificateError(f"name servers lack the record for dns-01: {', '.join(servers)}")
        if servers != before:
            log.warning("name servers lack the record for dns-01; waiting", servers=servers)
            before = servers


async def _reason(authority: Authority, order: Order) -> str:
    """Why an order failed: the names that could not be proved, or else the error of the whole order."""
    problems = []
    for url in order.authorizations:
        authorization = await to_thread(authority.authorization, url)
        name = authorization.identifier.value
        problems += [f"{name}: {one.error.detail}" for one in authorization.challenges if one.error]
    if not problems and order.error is not None:
        problems = [order.error.detail]
    reason = "; ".join(problems)[: limits.ACME_REASON_CHARS]
    return reason or "the order is invalid, and the authority doesn't say why"


def renew_at_s(bundle: Bundle, suggested_s: float | None) -> float:
    """The time in seconds since 1970. The authority's suggestion counts, unless it is dangerously late."""
    life_s = bundle.not_after_s - bundle.not_before_s
    if suggested_s is not None:
        return min(suggested_s, bundle.not_after_s - limits.ACME_RENEW_LATEST_PART * life_s)
    part = limits.ACME_RENEW_SHORT_PART if life_s < limits.ACME_SHORT_LIFE_S else limits.ACME_RENEW_PART
    return bundle.not_after_s - part * life_s


@dataclass(slots=True)
class _Stopwatch:
    """Measures the time since a wall-clock timestamp, so that a wrong clock never prolongs a wait.

    The timestamp may be another leader's, so only the wall clock can tell its age. A large step of that clock
    in either direction ends the wait, and the monotonic clock ends it at the latest.
    """

    _since_ms: int | None = None
    _first_seen_s: float = 0.0

    def elapsed_ms(self, since_ms: int, now_ms: int) -> float:
        if since_ms != self._since_ms:
            self._since_ms = since_ms
            self._first_seen_s = time.monotonic()
        return max(abs(now_ms - since_ms), (time.monotonic() - self._first_seen_s) * 1_000)


@dataclass(slots=True)
class _Suggestion:
    """When the CA suggests to renew the certificate with this serial (RFC 9773)."""

    serial: int
    at_s: float | None = None
    """In seconds since 1970."""
    asked_at_ms: int = 0
    ask_after_ms: int = 0
    stopwatch: _Stopwatch = field(default_factory=_Stopwatch)

    def is_outdated(self, now_ms: int) -> bool:
        return self.stopwatch.elapsed_ms(self.asked_at_ms, now_ms) >= self.ask_after_ms


ACCOUNT: Final = "tls/acme-account/"
"""Settings with this prefix contain the account's key, sealed, by the authority's fingerprint."""
ORDER: Final = "tls/acme-order"
"""The setting with the latest order, sealed."""


@dataclass(eq=False, repr=False)
class AcmeDuty:
    """A duty of the leader: order the certificate, and renew it in time."""

    name = "acme"
    interval_ms = limits.ACME_CHECK_MS

    _https: HttpsConfig
    _proposer: Proposer
    _settings: LmdbSettings
    _box: Box
    _records: ChallengeRecords
    _requests: Callable[[], Sequence[WantedCertificate]]
    """What the members ask for, including this one, in the order of their node ids."""

    def __post_init__(self) -> None:
        self._wanted = self._reconciled()
        """It is updated between orders only."""
        self._suggestion = _Suggestion(-1)
        self._since_order = _Stopwatch()
        self._tries = 0
        """Orders since the last usable certificate."""
        self.orders = 0
        """Orders that this node has attempted."""
        self.failures = 0
        """Those of them that failed."""

    @property
    def last_order_failed(self) -> bool:
        """Whether the cluster still needs a certificate whose last order failed. Followers know this, too."""
        order = self._stored_order
        return order is not None and order.failed

    async def run(self, now_ms: int, led_for_ms: int) -> bool:
        """See `Duty`. Errors of the authority are logged; the pauses between attempts grow."""
        self._wanted = self._reconciled()
        await self._seal_anew()
        if await self._is_time(now_ms):
            await self._proposer.barrier(Consistency.CONSISTENT)  # an earlier leader may have done it
            self._wanted = self._reconciled()
            if await self._is_time(now_ms):
                await self._order(now_ms)
        return False

    def _reconciled(self) -> WantedCertificate:
        stored = self._stored_certificate
        current = None if stored is None else Issuer(stored.authority, stored.profile)
        return reconcile(self._requests(), current)

    async def _seal_anew(self) -> None:
        """While the cluster secret is being changed: seal the values again with the new one."""
        for name in (CERTIFICATE, self._account_name, ORDER):
            sealed = self._settings.get(name)
            if sealed is not None and self._box.is_old(name, sealed):
                await self._put_sealed(name, self._box.open(name, sealed))
                log.info("sealed under the new cookie", setting=name)

    # --- when -----------------------------------------------------------------------------------

    async def _is_time(self, now_ms: int) -> bool:
        if not await self._is_due(now_ms):
            self._tries = 0
            await self._forget_failure()
            return False
        begun = self._begun
        if begun is None:
            return True
        return self._since_order.elapsed_ms(begun.at_ms, now_ms) >= max(self._pause_ms, begun.pause_ms)

    async def _forget_failure(self) -> None:
        """A failed order no longer matters: a mistyped name was removed, or a wrong clock was corrected."""
        if self.last_order_failed:
            await self._proposer.barrier(Consistency.CONSISTENT)  # don't overwrite a newer order
            if (order := self._stored_order) is not None:
                await self._remember(order, failed=False)

    @property
    def _pause_ms(self) -> int:
        """Time between two orders."""
        return int(min(limits.ACME_RETRY_MIN_MS * 2 ** max(self._tries - 1, 0), limits.ACME_RETRY_MAX_MS))

    async def _is_due(self, now_ms: int) -> bool:
        """Whether a new certificate is needed: from another authority, for more names, or for more time."""
        wanted, current = self._wanted, self._current
        if current is None:
            return True
        profile, bundle = current
        if profile != wanted.profile or not set(wanted.names) <= set(bundle.names):
            return True
        certificate, now_s = bundle.chain[0], now_ms / 1_000
        if certificate.serial_number != self._suggestion.serial:
            self._suggestion = _Suggestion(certificate.serial_number)
        if now_s < bundle.not_after_s and self._suggestion.is_outdated(now_ms):
            after_s = await self._ask_suggestion(certificate) or limits.ACME_SUGGESTION_S
            after_s = min(max(after_s, limits.ACME_SUGGESTION_MIN_S), limits.ACME_SUGGESTION_MAX_S)
            self._suggestion.asked_at_ms = now_ms
            self._suggestion.ask_after_ms = after_s * 1_000
        return now_s >= renew_at_s(bundle, self._suggestion.at_s)

    async def _ask_suggestion(self, certificate: x509.Certificate) -> int:
        """Returns after how many seconds to ask again; 0 if the authority doesn't say."""
        try:
            renewal, after_s = await to_thread((await self._connect()).renewal, certificate)
        except CertificateError as error:
            log.info("the authority suggests no time for the renewal", reason=str(error))
            return 0
        if renewal is not None:
            start, end = renewal.window.start, renewal.window.end
            # The time in the window depends on the certificate, so that every leader chooses the same.
            part = certificate.serial_number % 1_000 / 1_000
            self._suggestion.at_s = start.timestamp() + (end.timestamp() - start.timestamp()) * part
            if renewal.explanation:
                log.info("the authority suggests a time for the renewal", at=start, why=renewal.explanation)
        return after_s

    @property
    def _stored_certificate(self) -> SharedCertificate | None:
        try:
            return certificates.opened(self._box, self._settings.get(CERTIFICATE) or b"")
        except CertificateError:
            return None

    @property
    def _current(self) -> tuple[str | None, Bundle] | None:
        """The latest certificate from this authority, and its profile."""
        stored = self._stored_certificate
        if stored is None or stored.authority != self._wanted.authority:
            return None
        try:
            return stored.profile, stored.bundle
        except CertificateError:
            return None

    @property
    def _stored_order(self) -> StoredOrder | None:
        try:
            content = self._box.open(ORDER, self._settings.get(ORDER) or b"")
            return msgspec.msgpack.decode(content, type=StoredOrder)
        except (CertificateError, *UNDECODABLE):
            return None

    @property
    def _begun(self) -> StoredOrder | None:
        """The latest order, if it was for the present names, authority and profile."""
        order = self._stored_order
        return order if order is not None and order.wanted == self._wanted else None

    # --- an order -------------------------------------------------------------------------------

    async def _order(self, now_ms: int) -> None:
        begun = self._begun or StoredOrder(self._wanted, now_ms)
        # First, so that nothing is ordered that couldn't be stored.
        begun = await self._remember(begun, at_ms=now_ms, pause_ms=0)
        began = time.monotonic()
        self._tries += 1
        self.orders += 1
        log.info("ordering a certificate", authority=self._wanted.authority, names=self._wanted.names)
        try:
            async with asyncio.timeout(limits.ACME_ORDER_MS / 1_000):
                await self._obtain(begun)
        except RateLimited as error:
            pause_ms = int((time.monotonic() - began + error.retry_after_s) * 1_000)
            await self._failed(begun, str(error), pause_ms)
        except (CertificateError, ProposalError) as error:
            await self._failed(begun, str(error))
        except TimeoutError:
            await self._failed(begun, f"no certificate within {limits.ACME_ORDER_MS // 1_000} seconds")
        except Exception as error:  # a defect, or a broken installation of the ACME library
            await self._failed(begun, repr(error))
            raise
        for name in self._settings.under(CHALLENGE):
            if name.startswith(DNS_CHALLENGE):
                try:
                    await self._records.remove(*name[len(DNS_CHALLENGE) :].split("/"))
                except CertificateError as error:  # the zone is gone
                    log.warning("a record of an ACME challenge was not removed", reason=str(error))
            await self._proposer.propose(SettingDelete(name))

    async def _failed(self, begun: StoredOrder, reason: str, pause_ms: int = 0) -> None:
        """`pause_ms` is the wait that the CA's rate limit demands."""
        self.failures += 1
        log.error("no certificate", reason=reason, next_try_s=max(self._pause_ms, pause_ms) // 1_000)
        await self._remember(self._begun or begun, pause_ms=pause_ms, failed=True)

    async def _obtain(self, begun: StoredOrder) -> None:
        """Raises `CertificateError` for every error at the authority."""
        authority = await self._connect()
        contact = (self._https.letsencrypt_contact or "").removeprefix("mailto:")
        await to_thread(authority.sign_in, contact, self._https.acme_binding if self._is_own_ca else None)
        wanted, current = self._wanted, self._current
        if not await _is_open(authority, begun):
            replaced = None if current is None else current[1].chain[0]
            url = await to_thread(authority.new_order, wanted.names, wanted.profile, replaced)
            key = ec.generate_private_key(ec.SECP256R1())
            begun = await self._remember(begun, url=url, key_pem=key_pem(key))
        chain_pem = await fulfil(authority, begun, self._https.acme_challenge, self._proposer, self._records)
        bundle = Bundle.parse(chain_pem, begun.key_pem)
        shared = SharedCertificate(wanted.authority, bundle.chain_pem, bundle.key_pem, wanted.profile)
        await self._put_sealed(CERTIFICATE, msgspec.msgpack.encode(shared))
        await self._remember(begun, url="", key_pem=b"", failed=False)

    async def _connect(self) -> Authority:
        account_key = await self._account_key()
        ca_file = self._https.acme_ca_file if self._is_own_ca else None
        return await to_thread(_session, self._wanted.authority, account_key, ca_file)

    @property
    def _is_own_ca(self) -> bool:
        """Whether this node's trust root and account binding are meant for the CA that the cluster uses."""
        return self._wanted.authority == self._https.directory_url

    # --- what the settings hold -----------------------------------------------------------------

    @property
    def _account_name(self) -> str:
        return ACCOUNT + fingerprint(self._wanted.authority.encode())

    async def _account_key(self) -> bytes:
        """The account's key in PEM. The first leader creates it."""
        name = self._account_name
        if self._settings.get(name) is None:
            new = key_pem(ec.generate_private_key(ec.SECP256R1()))
            await self._put_sealed(name, new, only_if_absent=True)
            await self._proposer.barrier(Consistency.CONSISTENT)
        sealed = self._settings.get(name)
        if sealed is None:
            raise CertificateError("the account's key was not stored")
        return self._box.open(name, sealed)

    async def _remember(self, begun: StoredOrder, **changes: Any) -> StoredOrder:
        changed = msgspec.structs.replace(begun, **changes)
        await self._put_sealed(ORDER, msgspec.msgpack.encode(changed))
        return changed

    async def _put_sealed(self, name: str, value: bytes, *, only_if_absent: bool = False) -> None:
        await self._proposer.propose(SettingPut(name, self._box.seal(name, value), only_if_absent))


def _session(directory_url: str, account_key: bytes, ca_file: str | None) -> Authority:
    """Blocks. The first call imports the `acme` library, which takes a while."""
    from aspen.tls.acme_client import Authority

    return Authority(directory_url, account_key, ca_file)


async def _is_open(authority: Authority, begun: StoredOrder) -> bool:
    """Whether the authority still has this order. It has just answered other requests, so an error means that
    it hasn't."""
    if not begun.url:
        return False
    try:
        order = await to_thread(authority.order, begun.url)
    except RateLimited:
        raise
    except CertificateError:
        return False
    return order.status != "invalid"
