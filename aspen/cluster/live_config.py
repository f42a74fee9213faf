"""Combines a node's own configuration with the settings that its cluster shares (see `aspen.config.shared`).

The shared values are read from the local replica, so a node has them from its first moment, even without a
quorum. A replica that hasn't finished its initial sync is ignored, because it may hold any earlier values.
The node then uses the values that it last saw, as it does if damage has destroyed those in the replica.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import msgspec
import structlog

from aspen.base.files import DECODE_ERRORS
from aspen.base.networks import Networks
from aspen.cluster.initial_sync import InitialSync
from aspen.config import ClusterBootstrapConfig
from aspen.config.cluster import shareable_errors
from aspen.config.received import read_received, write_received
from aspen.config.shared import (
    Values,
    adopt,
    local_sources,
    shareable_defaults,
    shareable_settings,
    shareable_values,
    with_values,
)
from aspen.config.values import Sharing, limit_per_setting
from aspen.dns.answer.origin import compile_origins
from aspen.dns.answer.settings import DnsSettings
from aspen.errors import ConfigError
from aspen.identity import Address
from aspen.operations.config import SettingSource, SettingState
from aspen.state.setting_kinds import Description, Properties, Setting, json_codec
from aspen.state.settings import LmdbSettings
from aspen.state.store.environment import Store

log = structlog.get_logger("aspen.node")


def _describe(values: Values) -> Properties:
    return {
        name: value if value and isinstance(value, list) else msgspec.json.encode(value).decode()
        for name, value in values.items()
    }


SHARED_VALUES: Final = Setting[dict[str, Any]](
    "config/shared", json_codec(dict[str, Any]), audit=Description("config", _describe)
)
"""One entry holds all values, because some are valid only together."""


def check_values(config: ClusterBootstrapConfig, listen: Sequence[Address]) -> None:
    """Raise `ConfigError` unless a node that answers DNS at `listen` can use the shareable settings."""
    if errors := list(limit_per_setting(shareable_errors(config, listen))):
        raise ConfigError(*errors)
    # The following would otherwise fail only when the value takes effect.
    dns = config.dns_server
    compile_origins(DnsSettings(origins=dns.all_origins))
    Networks(dns.forward_for)


class LiveConfig:
    def __init__(self, local: ClusterBootstrapConfig, store: Store, initial_sync: InitialSync) -> None:
        """Raises `ConfigError` if the file of received settings is damaged."""
        self._local = local
        self._store = store
        self._initial_sync = initial_sync
        self._local_sources = local_sources(local)
        self._defaults = {
            name: default for name, default in shareable_defaults().items() if name not in self._local_sources
        }
        """The defaults of the settings that this node leaves to the cluster."""
        self._listen: Sequence[Address] = local.dns_addresses
        self._values: dict[str, Any] = {}
        """The values in effect, for the same settings as in `_defaults`."""
        self._sources: dict[str, SettingSource] = {}
        self.errors: dict[str, str] = {}
        """For each setting whose value this node can't use, the reason."""
        self.awaiting_restart: list[str] = []
        self.load()

    @property
    def shared_values(self) -> Values:
        return self._received.shared

    @property
    def inherited_values(self) -> Values:
        return self._received.inherited

    def unshared_values(self) -> dict[str, Any]:
        """Return the local and inherited values, which a node inherits if this one admits it."""
        values = shareable_values(self._local)
        return self._received.inherited | {name: values[name] for name in self._local_sources}

    def load(self) -> None:
        """Start from the file of received settings, which a join may have written since the early start."""
        self._received = self._saved = read_received(self._local.data_path)
        self._adopt(self._read_shared(), is_starting=True)

    def listen_on(self, addresses: Sequence[Address]) -> None:
        """Check the values against the actual DNS addresses, which may come from systemd."""
        self._listen = addresses
        self._adopt(self._read_shared())

    def refresh(self) -> bool:
        """Follow the replica. Return True if the shared values have changed."""
        shared = self._read_shared()
        if shared == self._received.shared:
            return False
        self._adopt(shared)
        return True

    def apply_to(self, config: ClusterBootstrapConfig) -> ClusterBootstrapConfig:
        """Return this node's configuration with the received values that are in effect."""
        return with_values(config, self._values)

    def remove_from(self, config: ClusterBootstrapConfig) -> ClusterBootstrapConfig:
        return with_values(config, self._defaults)

    def states(self) -> dict[str, SettingState]:
        return {
            name: SettingState(
                value=value,
                source=self._sources.get(name, "local"),
                origin=self._local_sources.get(name, ""),
                awaits_restart=name in self.awaiting_restart,
                error=self.errors.get(name, ""),
            )
            for name, value in shareable_values(self.apply_to(self._local)).items()
        }

    def _read_shared(self) -> Values:
        damage = self._store.integrity.damage
        if self._initial_sync.is_pending or (damage is not None and damage.is_empty):
            return self._received.shared
        try:
            return SHARED_VALUES.get(LmdbSettings(self._store)) or {}
        except DECODE_ERRORS:  # The store's scan reports the damage, and only a running node can repair it.
            return self._received.shared

    def _adopt(self, shared: Values, *, is_starting: bool = False) -> None:
        wanted = self._without_local({**self._received.inherited, **shared})
        adopted, errors = adopt(wanted, self._without_local(self._received.adopted), self._find_error)
        for name, reason in sorted(errors.items() - self.errors.items()):
            log.warning("setting_unusable", setting=name, reason=reason)
        self.errors = errors
        self._received = msgspec.structs.replace(self._received, shared=dict(shared), adopted=adopted)

        self.awaiting_restart = []
        for name, value in (self._defaults | adopted).items():
            if is_starting or shareable_settings()[name] is Sharing.LIVE or value == self._values[name]:
                self._values[name] = value
                self._sources[name] = self._source_of(name)
            else:
                self.awaiting_restart.append(name)
        try:
            self._save()
        except OSError as error:  # The node must start on a full disk too. The store has the shared values.
            log.warning("settings_not_written", error=str(error))

    def _without_local(self, values: Values) -> Values:
        return {name: value for name, value in values.items() if name not in self._local_sources}

    def _source_of(self, name: str) -> SettingSource:
        if name not in self._received.adopted:
            return "default"
        return "inherited" if self._received.is_inherited(name) else "cluster"

    def _find_error(self, values: Values) -> str:
        try:
            check_values(with_values(self._local, values), self._listen)
        except ConfigError as error:
            return error.problems[0]
        return ""

    def _save(self) -> None:
        if self._received != self._saved:
            write_received(self._local.data_path, self._received)
            self._saved = self._received
