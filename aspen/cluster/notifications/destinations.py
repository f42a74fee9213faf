"""The replicated destinations. Their URLs are encrypted with the cluster secret, and stay in this module."""

from __future__ import annotations

import re
import secrets
from collections.abc import Collection
from itertools import chain, count
from typing import Final

import msgspec
import structlog

from aspen.base import limits
from aspen.cluster.notifications.core.messages import Message
from aspen.cluster.notifications.core.policy import Failure, Record
from aspen.cluster.notifications.sender import NOT_INSTALLED, Job, Outcome, Sender, is_installed
from aspen.errors import CertificateError, HttpError, InputError
from aspen.state.key_encryption import KeyEncryptor
from aspen.state.ports import Consistency, Proposer, propose_setting
from aspen.state.setting_kinds import Description, Setting, SettingKind, json_codec, msgpack_codec
from aspen.state.settings import LmdbSettings

log = structlog.get_logger("aspen.notifications")

# How often a node tries to add a destination while other clients change them.
NOTIFICATION_ADD_ATTEMPTS: Final = 8


class StoredDestination(msgspec.Struct, frozen=True):
    id: str
    """The key of its record. A destination that is added again under the same name starts afresh."""
    service: str
    sealed_url: bytes


PREFIX: Final = "notifications/"
DESTINATIONS: Final = SettingKind[StoredDestination](
    PREFIX + "destination/",
    json_codec(StoredDestination),
    audit=Description(
        "destination",
        lambda destination: {"service": destination.service},
        hidden_change="URL encrypted with the new cluster secret",
    ),
)
RECORDS: Final = SettingKind(
    PREFIX + "record/", msgpack_codec(Record), is_bookkeeping=True, skips_undecodable=True
)

_UNREADABLE: Final = "the URL was encrypted with another cluster secret"


class Destinations:
    def __init__(self, proposer: Proposer, settings: LmdbSettings, encryptor: KeyEncryptor) -> None:
        self.proposer = proposer
        self.settings = settings
        self._encryptor = encryptor
        self._sender = Sender()

    def all(self) -> dict[str, StoredDestination]:
        return DESTINATIONS.all(self.settings)

    def record(self, destination: StoredDestination) -> Record:
        return RECORDS.get(self.settings, destination.id) or Record()

    def failure(self, name: str, destination: StoredDestination) -> str | None:
        """Return why a destination gets no messages, as far as that is known."""
        return _UNREADABLE if self._url(name, destination) is None else self.record(destination).failure

    async def find_service(self, url: str) -> str:
        """Check a URL without contacting its server, and return the name of its service."""
        if not 1 <= len(url) <= limits.NOTIFICATION_URL_CHARS or not url.isprintable():
            raise InputError(f"the URL must be one line of 1 to {limits.NOTIFICATION_URL_CHARS} characters")
        if not is_installed():
            raise HttpError(409, "not_installed", NOT_INSTALLED)
        for name, destination in self.all().items():
            if self._url(name, destination) == url:  # An earlier version may have checked less.
                return destination.service
        outcome = await self._sender.run(Job(url))
        if outcome.failure is not None:
            raise InputError(outcome.failure)
        return outcome.service

    async def add(self, url: str, service: str, name: str) -> tuple[str, StoredDestination]:
        """Store a destination unless it exists, and return it with its name. `name` may be empty."""
        for _ in range(NOTIFICATION_ADD_ATTEMPTS):
            await self.proposer.barrier(Consistency.CONSISTENT)
            stored = self.settings.under(DESTINATIONS.prefix)
            existing = DESTINATIONS.decode_all(stored.items())
            for known, destination in existing.items():
                if self._url(known, destination) == url:
                    if name not in ("", known):
                        raise HttpError(409, "exists", f"the destination {known} already has this URL")
                    return known, destination
            chosen = _choose_name(name, service, existing)
            destination = StoredDestination(secrets.token_hex(8), service, self._seal(chosen, url))
            if await propose_setting(self.proposer, DESTINATIONS.swap(stored, {chosen: destination})):
                log.info("destination_added", destination=chosen, service=service)
                return chosen, destination
        raise HttpError(409, "conflict", "other clients keep changing the destinations: try again")

    async def remove(self, name: str) -> bool:
        """Return False if there is no such destination. The leader deletes its record later."""
        existed = await propose_setting(self.proposer, DESTINATIONS.delete(name))
        if existed:
            log.info("destination_removed", destination=name)
        return existed

    async def send(self, name: str, destination: StoredDestination, message: Message) -> Failure | None:
        url = self._url(name, destination)
        outcome = Outcome(failure=_UNREADABLE) if url is None else await self._sender.run(Job(url, message))
        if outcome.failure is None:
            log.info("notification_sent", destination=name, title=message.title)
            return None
        log.warning("notification_failed", destination=name, reason=outcome.failure, reached=outcome.reach)
        return Failure(outcome.failure, outcome.reach)

    async def record_test(self, destination: StoredDestination, failure: Failure | None) -> None:
        """Store the result of a test, unless the leader stores that of another message first."""
        setting = Setting(RECORDS.name(destination.id), RECORDS.codec)
        stored = self.settings.get(setting.name)
        record = RECORDS.decode(stored) or Record()
        if (tested := record.with_failure(failure)) != record:
            await propose_setting(self.proposer, setting.swap(stored, tested))

    async def reencrypt(self) -> None:
        """Encrypt the URLs with the new cluster secret during a rotation."""
        stored = self.settings.under(DESTINATIONS.prefix)
        renewed = {
            name: msgspec.structs.replace(destination, sealed_url=self._seal(name, url))
            for name, destination in DESTINATIONS.decode_all(stored.items()).items()
            if self._encryptor.needs_reencryption(DESTINATIONS.name(name), destination.sealed_url)
            and (url := self._url(name, destination))
        }
        if renewed:
            await propose_setting(self.proposer, DESTINATIONS.swap(stored, renewed))

    def _seal(self, name: str, url: str) -> bytes:
        return self._encryptor.seal(DESTINATIONS.name(name), url.encode())

    def _url(self, name: str, destination: StoredDestination) -> str | None:
        try:
            return self._encryptor.open(DESTINATIONS.name(name), destination.sealed_url).decode()
        except CertificateError:
            return None


def _choose_name(wanted: str, service: str, taken: Collection[str]) -> str:
    if wanted in taken:
        raise HttpError(409, "exists", f"the destination {wanted} has another URL: remove it first")
    if len(taken) >= limits.NOTIFICATION_DESTINATIONS:
        reason = f"the limit of {limits.NOTIFICATION_DESTINATIONS} destinations is reached: remove one first"
        raise HttpError(409, "too_many_destinations", reason)
    stem = "-".join(re.findall(r"[a-z0-9]+", service.lower())) or "destination"
    candidates = chain([stem], (f"{stem}-{number}" for number in count(2)))
    return wanted or next(name for name in candidates if name not in taken)
