"""Admin routes for packets: show, delete, and list the keys that may or may not publish.

The lists are settings of the whole cluster. A node's configuration can add keys for that node.
"""

from __future__ import annotations

import time
from collections.abc import Iterable
from functools import partial

import msgspec

from aspen.errors import HttpError, InvariantViolation
from aspen.http.server.routing import Call, Router
from aspen.operations import pkarr
from aspen.pkarr.core.explain import Field, explain
from aspen.pkarr.relay.publish_policy import ALLOWED, DENIED
from aspen.state.packets.commands import PacketDelete, PacketOutcome, PacketResult
from aspen.state.packets.table import LmdbPackets, PacketLife, PacketRecord
from aspen.state.ports import Proposer, propose_setting
from aspen.state.settings import LmdbSettings, SettingDelete, SettingPut
from aspen.z32 import encode_key


class PacketField(msgspec.Struct, frozen=True, omit_defaults=True):
    """A field of a payload, with its offset and size in octets."""

    offset: int
    size: int
    name: str
    value: str
    problem: str = ""
    """What is wrong with it, if anything."""


class PacketInfo(msgspec.Struct, frozen=True, omit_defaults=True):
    """What is stored under a key."""

    key: str
    timestamp_us: int
    """The signer's."""
    last_seen_ms: int
    """When it was last published, by the clock of the leader."""
    state: str
    """`live`, `expired` (and about to be removed), `unpublished` by its owner or `deleted`."""
    payload: bytes
    """Empty if it was deleted."""
    fields: tuple[PacketField, ...] = ()
    """The fields of the payload, if requested."""


class ListedKeys(msgspec.Struct, frozen=True):
    """The keys on a list and the reason for each."""

    keys: dict[str, str]


class PacketAdmin:
    def __init__(
        self, proposer: Proposer, packets: LmdbPackets, settings: LmdbSettings, life: PacketLife
    ) -> None:
        self._proposer = proposer
        self._packets = packets
        self._settings = settings
        self._life = life

    def add_routes(self, router: Router) -> None:
        router.add({pkarr.SHOW: self.show, pkarr.DELETE: self.delete})
        for (listed, put_on, take_off), prefix in (pkarr.DENIED, DENIED), (pkarr.ALLOWED, ALLOWED):
            router.add({listed: partial(self.listed, prefix), put_on: partial(self.put_on, prefix)})
            router.add({take_off: partial(self.take_off, prefix)})

    async def show(self, call: Call, public_key: bytes) -> PacketInfo:
        stored = self._packets.get(public_key)
        if stored is None:
            raise HttpError(404, "not_found", "nothing is stored under this key")
        fields: Iterable[Field] = ()
        if call.query.get("fields") and stored.payload:
            fields = explain(stored.payload, public_key)
        return PacketInfo(
            encode_key(public_key),
            stored.timestamp_us,
            stored.received_at_ms,
            self._state(stored),
            stored.payload,
            tuple(PacketField(*field) for field in fields),
        )

    def _state(self, stored: PacketRecord) -> str:
        if stored.tombstone:
            return "unpublished" if stored.payload else "deleted"
        return "expired" if self._life.is_over(stored, time.time_ns() // 1_000_000) else "live"

    async def delete(self, _call: Call, public_key: bytes) -> None:
        """Replace a packet by a tombstone."""
        result = await self._proposer.propose(PacketDelete(public_key))
        if not isinstance(result, PacketResult):
            raise InvariantViolation("the result is that of another command")
        if result.outcome is PacketOutcome.ABSENT:
            raise HttpError(404, "not_found", "there is no packet under this key")

    # --- lists of keys --------------------------------------------------------------------------

    async def listed(self, prefix: str, _call: Call) -> ListedKeys:
        found = self._settings.under(prefix).items()
        return ListedKeys({name[len(prefix) :]: value.decode("utf-8", "replace") for name, value in found})

    async def put_on(self, prefix: str, _call: Call, public_key: bytes, reason: bytes) -> None:
        try:
            reason.decode("utf-8")
        except UnicodeDecodeError:
            raise HttpError(400, "bad_reason", "the reason is not UTF-8 text") from None
        await self._proposer.propose(SettingPut(prefix + encode_key(public_key), reason))

    async def take_off(self, prefix: str, _call: Call, public_key: bytes) -> None:
        if not await propose_setting(self._proposer, SettingDelete(prefix + encode_key(public_key))):
            raise HttpError(404, "not_found", "the key was not on the list")
