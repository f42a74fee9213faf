"""Admin routes that list, inspect and delete packets, and manage the allow list and the deny list of keys.

Both lists are replicated settings. A node's configuration can add further keys, which apply only to that
node.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

from aspen.base.z32 import encode_key
from aspen.errors import HttpError, InvariantViolation
from aspen.http.server.routing import Call, Router
from aspen.operations import pkarr
from aspen.operations.pkarr import PacketField, PacketInfo
from aspen.pkarr.core.explain import explain
from aspen.pkarr.core.packet import parse_key
from aspen.pkarr.relay.listing import PacketListing
from aspen.pkarr.relay.publish_policy import ALLOWED, DENIED
from aspen.state.idempotency.attempt import part_of
from aspen.state.packets.commands import PacketDelete, PacketOutcome, PacketResult
from aspen.state.packets.table import LmdbPackets, PacketClock, PacketRetention
from aspen.state.ports import Consistency, Proposer, propose_setting, require_data
from aspen.state.setting_kinds import SettingKind
from aspen.state.settings import LmdbSettings


def add_packet_admin(
    router: Router,
    proposer: Proposer,
    packets: LmdbPackets,
    settings: LmdbSettings,
    retention: PacketRetention,
    clock: PacketClock,
    close_publishing: Callable[[], Awaitable[None]],
) -> None:
    async def show(call: Call, public_key: bytes) -> PacketInfo:
        require_data(proposer)
        stored = packets.get(public_key)
        if stored is None:
            raise HttpError(404, "not_found", "nothing is stored for this key")
        if stored.tombstone:
            state = "unpublished" if stored.payload else "deleted"
        else:
            state = "expired" if retention.is_expired(stored, clock) else "live"
        explained = explain(stored.payload, public_key) if call.query.get("fields") and stored.payload else ()
        key = encode_key(public_key)
        fields = tuple(PacketField(*field) for field in explained)
        return PacketInfo(key, stored.timestamp_us, stored.received_at_ms, state, stored.payload, fields)

    async def delete(_call: Call, public_key: bytes) -> None:
        """Replace a packet with a tombstone."""
        result = await proposer.propose(PacketDelete(public_key))
        if not isinstance(result, PacketResult):
            raise InvariantViolation("unexpected result type for this command")
        if result.outcome is PacketOutcome.ABSENT:
            raise HttpError(404, "not_found", "no packet is stored for this key")

    async def list_keys(key_list: SettingKind[str], _call: Call) -> pkarr.ListedKeys:
        require_data(proposer)
        return pkarr.ListedKeys(key_list.all(settings))

    async def stay_closed() -> None:
        with part_of(None):  # This only prepares the requested change.
            await close_publishing()

    async def add_key(key_list: SettingKind[str], _call: Call, public_key: bytes, reason: bytes) -> None:
        try:
            text = reason.decode("utf-8")
        except UnicodeDecodeError:
            raise HttpError(400, "bad_reason", "the reason must be UTF-8 text") from None
        if key_list is ALLOWED:
            await proposer.barrier(Consistency.CONSISTENT)
            await stay_closed()
        await proposer.propose(key_list.put(encode_key(public_key), text))

    async def remove_key(key_list: SettingKind[str], _call: Call, public_key: bytes) -> None:
        if key_list is ALLOWED:  # The list may be older than this rule, or the setting may have changed.
            await proposer.barrier(Consistency.CONSISTENT)
            if ALLOWED.exists(settings, encode_key(public_key)):
                await stay_closed()
        if not await propose_setting(proposer, key_list.delete(encode_key(public_key))):
            raise HttpError(404, "not_found", "the key is not on the list")

    listing = PacketListing(proposer, packets, retention, clock)
    router.add({pkarr.LIST: listing.page, pkarr.SHOW: show, pkarr.DELETE: delete}, {pkarr.KEY: parse_key})
    for routes, key_list in (pkarr.DENIED, DENIED), (pkarr.ALLOWED, ALLOWED):
        list_route, add_route, remove_route = routes
        router.add(
            {
                list_route: partial(list_keys, key_list),
                add_route: partial(add_key, key_list),
                remove_route: partial(remove_key, key_list),
            },
            {pkarr.KEY: parse_key},
        )
