"""Refuses a change of the shared settings that would publish or delete data as a side effect.

A shared value affects only the members that have no value of their own. So the checks compare the values that
each member uses now with those that it would use.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from aspen.base import limits
from aspen.base.networks import EVERY_ADDRESS, NO_ADDRESS
from aspen.config import ClusterBootstrapConfig
from aspen.dns.wire.name import name_from_text, name_to_text
from aspen.dns.zones.audience import EVERYONE, Audience
from aspen.dns.zones.variant_name import ZoneName
from aspen.errors import FieldError, with_advice
from aspen.node.base import NodeBase
from aspen.pkarr.eviction import packets_over_limit
from aspen.state.audit.actor import may_publish
from aspen.state.kv.reader import LmdbKvSource
from aspen.state.member_config import highest_limit
from aspen.state.zones.audiences import Audiences
from aspen.zones.privacy import admits_unnamed, refusal

# How many keys and packets `aspen config set` reads at most, to say what a value would publish or delete.
SHARED_SETTINGS_KEYS_READ: Final = 100
SHARED_SETTINGS_PACKETS_READ: Final = 2_000


CHECKED_SETTINGS: Final = frozenset(
    {
        "dns_server.origins",
        "dns_server.kv_prefix",
        "dns_server.query_acl",
        "dns_server.forward_for",
        "pkarr.max_packets",
        "pkarr.max_mib",
        "pkarr.retention_secs",
    }
)


class MemberChange(NamedTuple):
    """The shareable settings of one member, before and after a change."""

    is_voter: bool
    before: ClusterBootstrapConfig
    after: ClusterBootstrapConfig


def check_effects(
    node: NodeBase, members: Sequence[MemberChange], alias_origins: Collection[bytes], *, force: bool
) -> None:
    """Raise `InputError` or `ZoneError` if the change is unsafe. ALIAS records need `alias_origins`."""
    old_origins = _origins_of(member.before for member in members)
    new_origins = _origins_of(member.after for member in members)
    node.dnssec.origins.check_change(old_origins, new_origins)
    if not may_publish():
        for member in members:
            for effect in _publications(node, member):
                raise refusal(effect)
    if not force:
        # The leader applies the most generous value among the voters.
        voters = [member for member in members if member.is_voter]
        needed = (old_origins - new_origins).intersection(alias_origins)
        loss = _evictions(node, voters) or _expiries(node, voters) or _orphaned_aliases(needed)
        if loss:
            raise FieldError("force", with_advice(loss, ": add --force to allow that"))


def _origins_of(configs: Iterable[ClusterBootstrapConfig]) -> set[bytes]:
    return {name_from_text(origin) for config in configs for origin in config.dns_server.all_origins}


# --- publishing -------------------------------------------------------------------------------------


def _publications(node: NodeBase, member: MemberChange) -> Iterator[str]:
    before = member.before.dns_server
    after = member.after.dns_server
    store = LmdbKvSource(node.store)
    if not (node.zones.count() or node.packets.count() or store.any_under(b"")):
        return
    if after.kv_prefix:
        yield from _published_keys(store, before.kv_prefix, after.kv_prefix)
    if admits_unnamed(before.query_acl, after.query_acl, empty=EVERY_ADDRESS):
        yield "dns_server.query_acl would admit clients that it refuses now, without naming them"
    if admits_unnamed(before.forward_for, after.forward_for, empty=NO_ADDRESS):
        yield "dns_server.forward_for would show internal names to clients that it doesn't name"
    old_origins = _origins_of([member.before])
    old_audiences = [_audience(node, origin) for origin in old_origins]
    for origin in sorted(_origins_of([member.after]) - old_origins):
        if not any(audience.includes(_audience(node, origin)) for audience in old_audiences):
            yield (
                f"the origin {name_to_text(origin)} would show the generated names to clients that the "
                "current origins hide them from, unless you first give it a zone with the same restrictions"
            )


def _published_keys(store: LmdbKvSource, old_prefix: str | None, new_prefix: str) -> Iterator[str]:
    if old_prefix and new_prefix.startswith(old_prefix):
        return
    keys = [key for key, _ in store.first_under(new_prefix.encode(), SHARED_SETTINGS_KEYS_READ)]
    new_keys = [key for key in keys if not (old_prefix and key.startswith(old_prefix.encode()))]
    effect = "dns_server.kv_prefix would let whoever may query read"
    if len(keys) == SHARED_SETTINGS_KEYS_READ:
        yield f"{effect} at least {len(keys)} stored keys in DNS"
    elif new_keys:
        count = "1 stored key" if len(new_keys) == 1 else f"{len(new_keys)} stored keys"
        yield f"{effect} {count} in DNS, such as {new_keys[0].decode(errors='replace')!r}"


def _audience(node: NodeBase, origin: bytes) -> Audience:
    return Audiences(node.zones).of(ZoneName(origin)) if node.zones.has(origin) else EVERYONE


# --- deleting ---------------------------------------------------------------------------------------


def _evictions(node: NodeBase, voters: Sequence[MemberChange]) -> str:
    usage = node.packets.usage()

    def excess(configs: Sequence[ClusterBootstrapConfig]) -> dict[str, int]:
        max_packets = highest_limit(config.pkarr.max_packets for config in configs)
        max_bytes = highest_limit(config.pkarr.max_mib for config in configs) * 1_048_576
        return {
            "pkarr.max_packets": max_packets and max(0, usage.packets - max_packets),
            "pkarr.max_mib": max_bytes and packets_over_limit(usage.packets, usage.disk_bytes, max_bytes),
        }

    old_excess = excess([voter.before for voter in voters])
    for name, count in excess([voter.after for voter in voters]).items():
        if count > old_excess[name]:
            return f"{name} would delete up to {count} of the {usage.packets} stored packets"
    return ""


def _expiries(node: NodeBase, voters: Sequence[MemberChange]) -> str:
    """Count the packets that a shorter retention has expired by the leader's next run."""
    old_s = max(voter.before.pkarr.retention_secs for voter in voters)
    new_s = max(voter.after.pkarr.retention_secs for voter in voters)
    old_cutoff_ms = node.cluster_clock.cutoff_ms(old_s * 1_000)
    new_cutoff_ms = node.cluster_clock.cutoff_ms(new_s * 1_000) + limits.PKARR_EXPIRE_MAX_MS
    if new_s >= old_s or not node.packets.has_expired(new_cutoff_ms, tombstones_before_ms=0):
        return ""
    # Keys are random, so the first ones are a fair sample of a large store.
    sample = node.packets.records(b"", SHARED_SETTINGS_PACKETS_READ)
    live = (record for record in sample if not record.tombstone)
    count = sum(old_cutoff_ms <= record.received_at_ms < new_cutoff_ms for record in live)
    total = node.packets.count()
    if len(sample) < total:
        amount = f"about {count * total // len(sample)}" if count else "a few"
    elif count:
        amount = str(count)
    else:
        return ""
    return f"pkarr.retention_secs would delete {amount} of the {total} stored packets within a minute"


def _orphaned_aliases(origins: Collection[bytes]) -> str:
    if not origins:
        return ""
    return (
        f"without the origin {name_to_text(min(origins))}, failover names that point below it would stop "
        "failing over, and other ALIAS records would lose their addresses, unless you change their targets "
        "first"
    )
