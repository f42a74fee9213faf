"""Reads the replicated state of health-checked addresses from the local replica.

| where | what | written by |
|---|---|---|
| setting `check/<service>` | the addresses and their check | an administrator |
| key `aspen/checks/ballots/<node id>` | a voter's verdicts, attached to a lease | that voter |
| key `aspen/checks/decisions/<service>` | the state of each address, and recent changes | the leader |
| key `aspen/services/<service>/<id>` | the address as an instance, without a lease | the leader |

Ballots and decisions are keys rather than settings, because a change to a setting makes the DNS workers check
their caches. `CheckStore.manages` tells the key-value routes which keys to protect from scoped tokens.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

import msgspec

from aspen.base import limits
from aspen.base.files import DECODE_ERRORS
from aspen.base.ratelimit import keep_latest
from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.variant_name import ZoneName
from aspen.operations import registry
from aspen.operations.checks import CHECK_OWNER, CHECK_SETTING_PREFIX, CheckConfig, ServiceAlias
from aspen.operations.kv_types import KvEntry
from aspen.services.checks.core.config import ServiceCheck
from aspen.services.checks.core.decision import Decision
from aspen.services.checks.core.verdicts import Ballot, Votes
from aspen.state.kv.reader import KvRange, LmdbKv, prefix_range
from aspen.state.setting_kinds import Description, Properties, SettingKind, json_codec
from aspen.state.settings import LmdbSettings
from aspen.state.zones import aliases

KEY_PREFIX: Final = b"aspen/checks/"
_BALLOTS: Final = KEY_PREFIX + b"ballots/"
_DECISIONS: Final = KEY_PREFIX + b"decisions/"


def _describe_check(config: CheckConfig) -> Properties:
    url, separator, _query = config.check.partition("?")  # A query string may contain a password.
    return msgspec.structs.asdict(config) | {"check": url + ("?…" if separator else "")}


CHECK_CONFIGS: Final = SettingKind(
    CHECK_SETTING_PREFIX,
    json_codec(CheckConfig),
    audit=Description("health_check", _describe_check, hidden_change="query string: replaced"),
)


def ballot_key(node_id: int) -> bytes:
    return _BALLOTS + str(node_id).encode()


def decision_key(service: str) -> bytes:
    return _DECISIONS + service.encode()


class Versioned[T](NamedTuple):
    value: T
    revision: int
    """The revision at which the key was last changed, or 0 if it doesn't exist."""


class _DecodedKeys[T]:
    """Reads JSON values, and decodes each revision of a key only once."""

    def __init__(self, kv: LmdbKv, kind: type[T]) -> None:
        self._kv = kv
        self._kind = kind
        self._cache: dict[bytes, tuple[bytes, Versioned[T]]] = {}
        """The stored value is kept too, because a repair changes it without a new revision."""

    def get(self, key: bytes) -> Versioned[T]:
        """Return a key's value. A missing key has the empty value, and so does one that is not valid."""
        entry = self._kv.get(key)
        if entry is None:
            self._cache.pop(key, None)
            return Versioned(self._kind(), 0)
        stored, cached = self._cache.pop(key, (b"", None))
        if cached is None or cached.revision != entry.mod_revision or stored != entry.value:
            try:
                value = msgspec.json.decode(entry.value, type=self._kind)
            except DECODE_ERRORS:
                value = self._kind()  # An administrator has overwritten the key. Its owner will restore it.
            cached = Versioned(value, entry.mod_revision)
        keep_latest(self._cache, key, (entry.value, cached), limits.CHECK_ADDRESSES)
        return cached


class CheckStore:
    def __init__(self, settings: LmdbSettings, kv: LmdbKv) -> None:
        self.kv = kv
        self._settings = settings
        self._stored: dict[str, bytes] = {}
        """The settings from which `_checks` was parsed."""
        self._checks: dict[str, ServiceCheck] = {}
        self._ballots = _DecodedKeys(kv, Ballot)
        self._decisions = _DecodedKeys(kv, Decision)
        self._votes = Votes((), {})
        self._ballot_revisions: dict[int, int] = {}
        """The voters and the revisions of their ballots, from which `_votes` was built."""

    def is_in_use(self) -> bool:
        """Return True if there is a check, or a ballot or decision that has yet to be deleted."""
        return self._settings.any_under(CHECK_CONFIGS.prefix) or self.kv.has_at_least(
            prefix_range(KEY_PREFIX), 1
        )

    def checks(self) -> Mapping[str, ServiceCheck]:
        """Return all checks, sorted by service. An unchanged check, or mapping, is the same object again."""
        stored = self._settings.under(CHECK_CONFIGS.prefix)
        if stored != self._stored:
            checks = {}
            for name, value in stored.items():
                service = CHECK_CONFIGS.key(name)
                if value == self._stored.get(name):
                    checks[service] = self._checks[service]
                else:
                    checks[service] = ServiceCheck(service, CHECK_CONFIGS.codec.decode(value))
            self._checks = checks
            self._stored = stored
        return self._checks

    def is_current(self, service: str, check: ServiceCheck | None) -> bool:
        """Return True if `check` is still the service's check. None stands for a service without one."""
        name = CHECK_CONFIGS.name(service)
        return self._checks.get(service) is check and self._settings.get(name) == self._stored.get(name)

    def votes(self, voters: Sequence[int]) -> Votes:
        """Return the votes of `voters`. While they are unchanged, this is the same object again."""
        ballots = {node_id: self._ballots.get(ballot_key(node_id)) for node_id in voters}
        revisions = {node_id: ballot.revision for node_id, ballot in ballots.items()}
        if revisions != self._ballot_revisions:
            existing = {node_id: ballot.value for node_id, ballot in ballots.items() if ballot.revision}
            self._votes = Votes(voters, existing)
            self._ballot_revisions = revisions
        return self._votes

    def decision(self, service: str) -> Versioned[Decision]:
        return self._decisions.get(decision_key(service))

    def decided_services(self) -> list[str]:
        """Return the services that have a stored decision, including those that are no longer checked."""
        page = self.kv.scan(
            prefix_range(_DECISIONS), limits.KV_SCAN_MAX, limits.KV_SCAN_BYTES, keys_only=True
        )
        names = (entry.key.removeprefix(_DECISIONS).decode("latin-1") for entry in page.entries)
        return [name for name in names if registry.is_service(name)]

    def service_entries(self, service: str) -> tuple[KvEntry, ...]:
        """Return the keys of a service in the registry."""
        keys = prefix_range(registry.service_key(service))
        page = self.kv.scan(keys, limits.SERVICE_KEYS, limits.KV_SCAN_BYTES)
        if not page.more:
            return page.entries
        # Other keys must not hide the checked addresses, or the leader would keep writing those.
        decision = self.decision(service).value
        address_keys = [
            registry.service_key(service, name) for name in (*decision.addresses, *decision.retired)
        ]
        own_keys = {key + suffix for key in address_keys for suffix in (b"", registry.DRAINED)}
        hidden_keys = sorted(own_keys - {entry.key for entry in page.entries})
        return (*page.entries, *filter(None, map(self.kv.get, hidden_keys)))

    def aliases_of(self, names: Sequence[str]) -> tuple[ServiceAlias, ...]:
        """Return the ALIAS records whose target is one of these absolute names."""
        return tuple(
            ServiceAlias(
                str(ZoneName(alias.apex, alias.view)), name_to_text(alias.owner), alias.target, alias.ttl
            )
            for alias in aliases.aliases_with_targets(self._settings, names)
        )

    def manages(self, key: bytes) -> bool:
        """Return True if only the voters and the leader should write a key."""
        if key.startswith(KEY_PREFIX):
            return True
        if not key.startswith(registry.PREFIX):
            return False
        service, _, instance_id = key.removeprefix(registry.PREFIX).decode("latin-1").partition("/")
        if not registry.is_service(service) or not CHECK_CONFIGS.exists(self._settings, service):
            return False
        check = self.checks().get(service)
        return check is not None and instance_id in check.targets

    def has_primaries(self, service: str) -> bool:
        """Return True if a service has checked addresses other than backups, so that nothing may register."""
        check = self.checks().get(service) if CHECK_CONFIGS.exists(self._settings, service) else None
        return check is not None and bool(check.config.addresses)

    def registered_ids(self, service: str) -> set[str]:
        """Return the IDs of a service's instances, other than its checked addresses."""
        pairs = ((entry.key, entry.value) for entry in self.service_entries(service))
        return {name for name, instance in registry.read_instances(pairs) if instance.owner != CHECK_OWNER}

    def manages_any(self, keys: KvRange) -> bool:
        """Return True if a range contains an existing key that the voters or the leader have written."""
        own_keys = _intersect(keys, prefix_range(KEY_PREFIX))
        if own_keys is not None and self.kv.has_at_least(own_keys, 1):
            return True
        if _intersect(keys, prefix_range(registry.PREFIX)) is None:
            return False
        return any(
            keys.has(registry.service_key(service, instance_id))
            for service, check in self.checks().items()
            for instance_id in check.targets
        )

    def managed_leases(self) -> set[int]:
        """Return the leases of the ballots."""
        page = self.kv.scan(prefix_range(_BALLOTS), limits.RAFT_MEMBERS, limits.KV_SCAN_BYTES, keys_only=True)
        return {entry.lease for entry in page.entries}


def _intersect(first: KvRange, second: KvRange) -> KvRange | None:
    start = max(first.start, second.start)
    end = min((end for end in (first.end, second.end) if end is not None), default=None)
    return KvRange(start, end) if end is None or start < end else None
