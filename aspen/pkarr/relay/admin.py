"""Admin routes for packets: show, delete, and list the keys that may or may not publish.

The lists are settings of the whole cluster. A node's configuration can add keys for that node.
"""

from __future__ import annotations

from functools import partial

import msgspec

from aspen.base.z32 import encode_key
from aspen.errors import HttpError, InvariantViolation
from aspen.http.server.routing import Call, Router
from aspen.operations import pkarr
from aspen.pkarr.core.explain import explain
from aspen.pkarr.relay.publish_policy import ALLOWED, DENIED
from aspen.state.packets.commands import PacketDelete, PacketOutcome, PacketResult
from aspen.state.packets.table import LmdbPackets, PacketClock, PacketLife
from aspen.state.ports import Proposer, propose_setting, require_data
from aspen.state.settings import LmdbSettings, SettingDelete, SettingPut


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


def add_packet_admin(
    router: Router,
    proposer: Proposer,
    packets: LmdbPackets,
    settings: LmdbSettings,
    life: PacketLife,
    clock: PacketClock,
) -> None:
    async def show(call: Call, public_key: bytes) -> PacketInfo:
        require_data(proposer)
        stored = packets.get(public_key)
        if stored is None:
            raise HttpError(404, "not_found", "nothing is stored under this key")
        if stored.tombstone:
            state = "unpublished" if stored.payload else "deleted"
        else:
            state = "expired" if life.is_over(stored, clock) else "live"
        explained = explain(stored.payload, public_key) if call.query.get("fields") and stored.payload else ()
        key, fields = encode_key(public_key), tuple(PacketField(*field) for field in explained)
        return PacketInfo(key, stored.timestamp_us, stored.received_at_ms, state, stored.payload, fields)

    async def delete(_call: Call, public_key: bytes) -> None:
        """Replace a packet by a tombstone."""
        result = await proposer.propose(PacketDelete(public_key))
        if not isinstance(result, PacketResult):
            raise InvariantViolation("the result is that of another command")
        if result.outcome is PacketOutcome.ABSENT:
            raise HttpError(404, "not_found", "there is no packet under this key")

    async def listed(prefix: str, _call: Call) -> ListedKeys:
        require_data(proposer)
        found = settings.under(prefix).items()
        return ListedKeys({name[len(prefix) :]: value.decode("utf-8", "replace") for name, value in found})

    async def put_on(prefix: str, _call: Call, public_key: bytes, reason: bytes) -> None:
        try:
            reason.decode("utf-8")
        except UnicodeDecodeError:
            raise HttpError(400, "bad_reason", "the reason is not UTF-8 text") from None
        await proposer.propose(SettingPut(prefix + encode_key(public_key), reason))

    async def take_off(prefix: str, _call: Call, public_key: bytes) -> None:
        if not await propose_setting(proposer, SettingDelete(prefix + encode_key(public_key))):
            raise HttpError(404, "not_found", "the key was not on the list")

    router.add({pkarr.SHOW: show, pkarr.DELETE: delete})
    for (to_list, to_put_on, to_take_off), prefix in (pkarr.DENIED, DENIED), (pkarr.ALLOWED, ALLOWED):
        router.add({to_list: partial(listed, prefix), to_put_on: partial(put_on, prefix)})
        router.add({to_take_off: partial(take_off, prefix)})
