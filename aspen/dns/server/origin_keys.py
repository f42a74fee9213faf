"""How the keys of signed origins reach the processes that answer DNS.

The replicated settings say which origins are signed while answering, and have their keys, encrypted with the
cluster secret. Only the node process knows that secret. It sends the opened keys to the UDP workers through
their socket pairs, so they are never in a file, an argument or an environment. A worker that doesn't have a
key yet sends clients to TCP, where the node process answers.
"""

from __future__ import annotations

import socket
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

import msgspec
import structlog

from aspen.dns.dnssec.online import OnlineSigning
from aspen.dns.wire.name import name_from_text, name_to_text
from aspen.errors import SigningKeyUnusable
from aspen.limits import SETTING_VALUE_BYTES
from aspen.state.settings import LmdbSettings

if TYPE_CHECKING:
    from aspen.dns.dnssec.rollover import ZoneKeys

log = structlog.get_logger("aspen.dnssec")

SIGNED_ORIGIN: Final = "dnssec/origin/{}"
"""A setting that is there if the origin of this name is signed."""

_MESSAGE: Final = msgspec.msgpack.Decoder(tuple[bytes, msgspec.Raw])
"""An origin, and its keys as they are stored."""


def signed_origins(settings: LmdbSettings) -> frozenset[bytes]:
    """The origins that are signed, also those that this node doesn't have."""
    prefix = SIGNED_ORIGIN.format("")
    return frozenset(name_from_text(name.removeprefix(prefix)) for name in settings.under(prefix))


class ReceivedKeys:
    """The keys in a UDP worker."""

    def __init__(self, online: OnlineSigning, node: socket.socket) -> None:
        """`node` is the worker's end of its pair with the node process."""
        self._online = online
        self._node = node
        self._signed: frozenset[bytes] = frozenset()
        self._keys: dict[bytes, ZoneKeys] = {}

    def look(self, signed: frozenset[bytes]) -> bool:
        """Take the keys that have arrived, and sign for these origins. Returns whether anything is new."""
        has_changed = signed != self._signed
        self._signed = signed
        with suppress(OSError):  # BlockingIOError: none left
            while message := self._node.recv(SETTING_VALUE_BYTES, socket.MSG_DONTWAIT):
                # Importing it takes 8 MB, which a worker without signed origins does without.
                from aspen.dns.dnssec.rollover import KeyRing, ZoneKeys

                origin, ring = _MESSAGE.decode(message)
                self._keys[origin] = ZoneKeys(msgspec.msgpack.decode(ring, type=KeyRing))
                has_changed = True
        if has_changed:
            self._online.replace({origin: self._keys.get(origin) for origin in signed})
        return has_changed


@dataclass
class OriginKeys:
    """The keys in the node process."""

    _online: OnlineSigning
    _settings: LmdbSettings
    _origins: Collection[bytes]
    _keys_of: Callable[[bytes], ZoneKeys | None]
    """Returns the keys of an origin, or raises `SigningKeyUnusable`."""
    _known: dict[bytes, ZoneKeys | None] = field(default_factory=dict, repr=False)
    messages: tuple[bytes, ...] = field(default=(), repr=False)
    """For the UDP workers."""

    def look(self) -> bool:
        """Sign with the present keys from now on. Returns whether anything has changed."""
        signed = signed_origins(self._settings).intersection(self._origins)
        found = {origin: self._open(origin) for origin in signed}
        if found == self._known:
            return False
        self._known = found
        for origin in (each for each, keys in found.items() if keys is None):
            log.error(
                "origin_not_signed", origin=name_to_text(origin), reason="this node can't open its keys"
            )
        self._online.replace(found)
        rings = [(origin, keys.ring) for origin, keys in found.items() if keys is not None]
        self.messages = tuple(map(msgspec.msgpack.encode, rings))
        return True

    def _open(self, origin: bytes) -> ZoneKeys | None:
        try:
            return self._keys_of(origin)
        except SigningKeyUnusable:
            return None
