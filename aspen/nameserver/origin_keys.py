"""Distributes the DNSSEC keys of pkarr origins to the processes that answer queries.

The replicated settings list the origins that use online signing and hold their keys, encrypted with the
cluster secret. Only the node process knows that secret. It sends the decrypted keys to the UDP workers over
their socket pairs, so that the keys never appear in a file, a command line or the environment.

A worker that doesn't have a key yet truncates its reply. The client then retries over TCP and reaches the
node process, which can sign.
"""

from __future__ import annotations

import socket
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

import msgspec
import structlog

from aspen.base.limits import SETTING_VALUE_BYTES
from aspen.dns.dnssec.online import OnlineSigning
from aspen.dns.wire.name import name_from_text, name_to_text
from aspen.errors import SigningKeyUnusable
from aspen.state.setting_kinds import RAW, SettingKind
from aspen.state.settings import LmdbSettings
from aspen.state.zones.tables import ZoneInfo, ZoneTables

if TYPE_CHECKING:
    from aspen.dns.dnssec.rollover import ZoneKeys

log = structlog.get_logger("aspen.dnssec")

SIGNED_ORIGINS: Final = SettingKind("dnssec/origin/", RAW)
"""An empty setting for each signed origin."""

_MESSAGE: Final = msgspec.msgpack.Decoder(tuple[bytes, msgspec.Raw])
"""Decodes a message to a worker: an origin's name and its encoded `KeyRing`."""


def signed_origins(settings: LmdbSettings) -> frozenset[bytes]:
    """Return all signed origins in the cluster, including any that this node doesn't serve."""
    return frozenset(map(name_from_text, SIGNED_ORIGINS.keys(settings)))


def signed_online(settings: LmdbSettings, origins: Collection[bytes]) -> frozenset[bytes]:
    """Return the names whose answers a node with these origins signs online.

    A signed zone that becomes an origin gains names without stored signatures, so its keys sign online too.
    The zone of a former origin has no stored signatures, so the origin's keys go on signing it.
    """
    signed = signed_origins(settings)
    with settings.store.read() as txn:
        tables = ZoneTables(settings.store, txn)
        infos = {apex: tables.info(apex) for apex in (*signed, *origins)}

    def is_online(apex: bytes, info: ZoneInfo | None) -> bool:
        if apex not in origins:
            return info is not None and not info.signatures_id and not info.primaries
        return apex in signed or (info is not None and bool(info.signatures_id) and info.presigned is None)

    return frozenset(apex for apex, info in infos.items() if is_online(apex, info))


class ReceivedKeys:
    """Receives signing keys in a UDP worker."""

    def __init__(self, online: OnlineSigning, node_socket: socket.socket) -> None:
        """`node_socket` is the worker's end of the socket pair to the node process."""
        self._online = online
        self._node_socket = node_socket
        self._signed_origins: frozenset[bytes] = frozenset()
        self._keys: dict[bytes, ZoneKeys] = {}

    def update(self, signed: frozenset[bytes]) -> None:
        """Receive pending keys, and start signing for the `signed` origins."""
        has_changed = signed != self._signed_origins
        self._signed_origins = signed
        with suppress(OSError):  # BlockingIOError means that there are no more messages.
            while message := self._node_socket.recv(SETTING_VALUE_BYTES, socket.MSG_DONTWAIT):
                # This import costs 8 MB, which workers without signed origins shouldn't pay.
                from aspen.dns.dnssec.rollover import KeyRing, ZoneKeys

                origin, ring = _MESSAGE.decode(message)
                self._keys[origin] = ZoneKeys(msgspec.msgpack.decode(ring, type=KeyRing))
                has_changed = True
        if has_changed:
            self._online.replace({origin: self._keys.get(origin) for origin in signed})


@dataclass
class OriginKeys:
    """Loads signing keys in the node process."""

    _online: OnlineSigning
    _settings: LmdbSettings
    _origins: Collection[bytes]
    _load_keys: Callable[[bytes], ZoneKeys | None]
    """Returns the decrypted keys of an origin, or raises `SigningKeyUnusable`."""
    _current_keys: dict[bytes, ZoneKeys | None] = field(default_factory=dict, repr=False)
    messages: tuple[bytes, ...] = field(default=(), repr=False)
    """The encoded keys to send to the UDP workers."""

    def reload(self) -> None:
        """Reload the keys and start signing with them."""
        signed = signed_online(self._settings, self._origins)
        keys_by_origin = {origin: self._try_load_keys(origin) for origin in signed}
        if keys_by_origin == self._current_keys:
            return
        self._current_keys = keys_by_origin
        for origin, keys in keys_by_origin.items():
            if keys is None:
                log.error(
                    "origin_not_signed",
                    origin=name_to_text(origin),
                    reason="this node can't decrypt the signing keys",
                )
        self._online.replace(keys_by_origin)
        rings = [(origin, keys.ring) for origin, keys in keys_by_origin.items() if keys is not None]
        self.messages = tuple(map(msgspec.msgpack.encode, rings))

    def _try_load_keys(self, origin: bytes) -> ZoneKeys | None:
        try:
            return self._load_keys(origin)
        except SigningKeyUnusable:
            return None
