"""Reports the DNSSEC status of a zone: its keys, the DS record for the parent zone, and the next step.

The next step is reported both as structured data and as a sentence for the operator. The stages that the
status refers to, such as `settle`, `join` and `resign` (re-sign), are explained in
`aspen.dns.dnssec.rollover`.

In this module, an *origin* is a pkarr origin: a domain under which pkarr packets are served. Its answers are
signed online.
"""

from __future__ import annotations

from typing import Final

import msgspec

from aspen.base.limits import (
    DNSSEC_CLOCK_SKEW_S,
    DNSSEC_DNSKEY_TTL_S,
    DNSSEC_LONGEST_WAIT_S,
    DNSSEC_MAX_CACHE_TTL_S,
    DNSSEC_REFRESH_S,
    DNSSEC_SCAN_NAMES,
)
from aspen.base.tasks import Pace
from aspen.dns.dnssec.keys import Role, ZoneKey, build_ds, key_tag
from aspen.dns.dnssec.parent_problems import decode_parent_problem, is_unreachable
from aspen.dns.dnssec.records import DNSKEY, NSEC3PARAM, RRSIG, seconds_left
from aspen.dns.dnssec.rollover import KeyRing, Rollover, Stage, ZoneKeys, foreign_key_records, format_utc_time
from aspen.dns.dnssec.signer import check_iterations, check_soa_expire
from aspen.dns.text.presentation import format_rdata
from aspen.dns.wire.message import DS, SOA
from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.zone import ZoneReader, soa_timers
from aspen.errors import Message, SigningKeyUnusable, with_advice
from aspen.operations.dnssec_types import ChainStatus, KeyStatus, SigningStatus, StepStatus
from aspen.state.zones.reader import LmdbZone
from aspen.zones.dnssec.chain_status import UNSIGNED_PARENT, ChainStatuses, describe_bogus
from aspen.zones.dnssec.chain_warnings import ChainWarnings
from aspen.zones.dnssec.parents import find_parents, serving_ancestor
from aspen.zones.dnssec.signers import OfflineSigner, Signers
from aspen.zones.signing.delegation import child_ds_records, find_undelegated, signed_parent
from aspen.zones.signing.previous_nsec3 import default_nsec3param

_NOT_SIGNED: Final = "{name} is not signed. To sign it, run `aspen zone secure {name}`."
_CANT_DECRYPT: Final = (
    "This node can't decrypt the zone's key, so it can't change the zone. "
    "The key was encrypted with a different cluster secret."
)
_PAUSED: Final = (
    "The next step is paused, because the clock has jumped or the members disagree about the time."
)
_NO_ACTION: Final = "; no action is needed"
"""Ends the description of an automatic step. It is taken out again if the zone is bogus."""
_ALGORITHM_OFFSET: Final = 3
"""The position of the algorithm in DNSKEY RDATA (RFC 4034 §2.1)."""


async def signing_status(
    signers: Signers, apex: bytes, *, is_paused: bool, observed: ChainStatus | None = None
) -> SigningStatus:
    """Return the status of a zone or origin.

    `observed` takes the place of the stored chain status of an unsigned zone.

    Raises `ZoneError.NotFound`, or `SigningKeyUnusable` for an origin.
    """
    status = await _key_status(signers, apex)
    statuses = ChainStatuses(signers.changes.zones)
    chain = statuses.of(apex)
    if not status.signed:
        if observed is None and statuses.stored(apex) is None:
            return status
        return _with_unsigned_chain(status, apex, observed or chain)
    status = status.with_warnings(*(message for _, message in ChainWarnings(signers.changes.zones).of(apex)))
    is_paused = is_paused and any(step.state == "now" for step in status.steps)
    next_step = f"{status.next} {_PAUSED}" if is_paused else status.next
    if chain.state == "bogus":
        problem = describe_bogus(apex, chain, is_signed=True).reason
        # The description of `JOIN` would only repeat the problem.
        is_joining = any(step.stage == "join" and step.state == "now" for step in status.steps)
        rest = "" if is_joining else f" {next_step.replace(_NO_ACTION, '')}"
        next_step = f"{problem[0].upper()}{problem[1:]}.{rest}"
    return msgspec.structs.replace(status, next=next_step, chain=chain, is_paused=is_paused)


def _with_unsigned_chain(status: SigningStatus, apex: bytes, chain: ChainStatus) -> SigningStatus:
    if chain.state != "bogus":
        return msgspec.structs.replace(status, chain=chain)
    problem = describe_bogus(apex, chain, is_signed=False).reason
    return msgspec.structs.replace(status, next=f"{problem[0].upper()}{problem[1:]}.", chain=chain)


async def _key_status(signers: Signers, apex: bytes) -> SigningStatus:
    zones = signers.changes.zones
    name = name_to_text(apex)
    signer = signers.get(apex)
    if isinstance(signer, OfflineSigner):
        with zones.existing(apex) as stored_zone:
            return await _zone_status(signers, stored_zone)
    zone = zones.get(apex) or signers.origins.get(apex) or zones.existing(apex)
    keys = signer.keys()
    if keys is None:
        return SigningStatus(name, zone.serial, signed=False, next=_NOT_SIGNED.format(name=name))
    next_step = _describe_next_step(signers, zone, keys) or f"Answers are signed online{_NO_ACTION}."
    return await _signed_status(signers, zone, next_step, keys.ds_keys[0].dnskey, keys)


async def _zone_status(signers: Signers, zone: LmdbZone) -> SigningStatus:
    apex = zone.apex
    name = name_to_text(apex)
    dnssec = zone.dnssec_node(apex)
    if not dnssec:
        had_nsec3 = bool(default_nsec3param(signers.changes.proposer, signers.changes.zones, apex))
        status = SigningStatus(
            name, zone.serial, signed=False, next=_NOT_SIGNED.format(name=name), had_nsec3=had_nsec3
        )
        parent = signed_parent(signers.changes.zones, signers.origins, apex)
        if parent is None or not child_ds_records(parent, apex):
            return status
        parent_name = name_to_text(parent.apex)
        warning = with_advice(
            f"{parent_name} has a DS record for the zone, so resolvers reject its answers: sign it again",
            f", or run `aspen record delete --zone {parent_name} {name} DS`",
        )
        return status.with_warnings(warning)
    now_s = int(signers.changes.now_s())
    min_remaining_s = 1 << 31  # Longer than any signature can be valid.
    async for batch in Pace().batches(zone.walk_stored_dnssec(), DNSSEC_SCAN_NAMES):
        rrsigs = (rrsig for _, node in batch for rrsig in node[RRSIG].rdatas)
        min_remaining_s = min(min_remaining_s, *(seconds_left(rrsig, now_s) for rrsig in rrsigs))
    expires_s = now_s + min_remaining_s
    renews_s = expires_s - DNSSEC_REFRESH_S
    keys: ZoneKeys | None = None
    # Pick the key that the DS should refer to. The RDATA starts with the flags, so `max` prefers a key with
    # the Secure Entry Point flag.
    dnskey = max(dnssec[DNSKEY].rdatas)
    if zone.primaries:
        next_step = f"{name} is a secondary zone, signed by its primary."
    elif zone.presigned is not None:
        next_step = f"Another server signs this zone: import it again before {format_utc_time(expires_s)}."
    else:
        try:
            keys = signers.changes.signing.keys.of(zone.zone_id)
        except SigningKeyUnusable:
            next_step = _CANT_DECRYPT
        else:
            dnskey = keys.ds_keys[0].dnskey
            next_step = _describe_next_step(signers, zone, keys)
            if keys.ring.find_expired_key(now_s) is not None and DNSKEY in foreign_key_records(
                apex, dnssec, keys
            ):
                next_step = (
                    f"A key has reached the end of its lifetime. Another provider also signs the zone, so "
                    f"run `aspen zone rollover {name}`, then give that provider the new key."
                )
    if not next_step or (expires_s <= now_s and zone.presigned is None):
        next_step = _describe_renewal(now_s, renews_s, expires_s)
    status = await _signed_status(signers, zone, next_step, dnskey, keys)
    if keys is not None and (expire_warning := check_soa_expire(apex, (zone.node(apex) or {})[SOA])):
        status = status.with_warnings(expire_warning)
    return msgspec.structs.replace(status, renews_at_ms=renews_s * 1_000, expires_at_ms=expires_s * 1_000)


async def _signed_status(
    signers: Signers, zone: ZoneReader, next_step: str, dnskey: bytes, keys: ZoneKeys | None
) -> SigningStatus:
    """Build the status of a signed zone or origin. `keys` is None if this node doesn't have the keys."""
    name = name_to_text(zone.apex)
    is_leaving = keys is not None and keys.ring.rollover_at(Stage.LEAVE) is not None
    parent = _expected_parent(signers, zone.apex, None if keys is None else keys.ring)
    nsec3param = b"" if zone.signed is None else zone.signed.nsec3param
    status = SigningStatus(
        zone=name,
        serial=zone.serial,
        signed=True,
        next=next_step,
        key_tag=key_tag(dnskey),
        algorithm=dnskey[_ALGORITHM_OFFSET],
        dnskey=format_rdata(DNSKEY, dnskey),
        ds="" if is_leaving else format_rdata(DS, build_ds(zone.apex, dnskey)),
        keys=() if keys is None else _key_statuses(keys),
        steps=() if keys is None else _step_statuses(keys.ring),
        parent="" if parent is None or parent.presigned or parent.primaries else name_to_text(parent.apex),
        needs_signed_parent=keys is not None and _parent_to_sign(signers, zone.apex, keys.ring) is not None,
        parent_servers=() if keys is None else keys.ring.policy.parents,
        denial="nsec3" if nsec3param else "nsec",
        nsec3param=format_rdata(NSEC3PARAM, nsec3param) if nsec3param else "",
    )
    if warning := check_iterations(zone.apex, nsec3param, is_signed_by_aspen=keys is not None):
        status = status.with_warnings(warning)
    undelegated = await find_undelegated(signers.changes.zones, signers.origins, zone)
    return status.with_warnings(*(_undelegated_warning(name, child) for child in undelegated))


def _undelegated_warning(name: str, child: str) -> Message:
    return with_advice(
        f"this cluster also serves {child}, but {name} doesn't delegate it: resolvers reject its answers",
        f" until you run `aspen record set --zone {name} {child} NS <server>`",
    )


def _describe_next_step(signers: Signers, zone: ZoneReader, keys: ZoneKeys) -> str:
    """Describe each key rollover, and then the chain of trust. Returns "" if nothing is in progress."""
    now_s = int(signers.changes.now_s())
    key_rollovers = [rollover for rollover in keys.ring.rollovers if rollover.new_keys]
    sentences = [_describe_key_rollover(zone, keys.ring, rollover, now_s) for rollover in key_rollovers]
    sentences.append(_describe_chain_of_trust(signers, zone.apex, keys.ring))
    return " ".join(filter(None, sentences))


def _expected_parent(signers: Signers, apex: bytes, ring: KeyRing | None) -> LmdbZone | None:
    """Return the parent in this cluster, or the zone that will become it by being signed.

    Return None if the operator has to deal with a parent elsewhere.
    """
    zones = signers.changes.zones
    parents = find_parents(zones, apex, () if ring is None else ring.policy.parents)
    if parents.has_outside:
        is_changing_ds = ring is not None and ring.rollover_at(Stage.SUBMIT, Stage.LEAVE) is not None
        if parents.listed or is_changing_ds or ChainStatuses(zones).of(apex).state in ("secure", "bogus"):
            return None
    return serving_ancestor(zones, apex)


def _parent_to_sign(signers: Signers, apex: bytes, ring: KeyRing) -> bytes | None:
    """Return the apex of the parent zone in this cluster, if signing it would complete the chain of trust."""
    zones = signers.changes.zones
    is_ready_for_ds = not ring.rollovers or ring.rollover_at(Stage.JOIN) is not None
    parent = _expected_parent(signers, apex, ring)
    if is_ready_for_ds and parent is not None and signed_parent(zones, signers.origins, apex) is None:
        return parent.apex
    return None


def _describe_chain_of_trust(signers: Signers, apex: bytes, ring: KeyRing) -> str:
    """Describe what the parent zone has to do apart from key rollovers, or return an empty string."""
    if (parent := _parent_to_sign(signers, apex, ring)) is not None:
        return f"Validators trust the zone once you run `aspen zone secure {name_to_text(parent)}`."
    rollover = ring.rollover_at(Stage.LEAVE, Stage.SETTLE, Stage.JOIN)
    if rollover is None:
        return ""
    name = name_to_text(apex)
    chain = ChainStatuses(signers.changes.zones).of(apex)
    if chain.state == "secure" and rollover.stage is Stage.SETTLE:
        return "Validators trust the zone. Since its parent has the DS record already, leave it there."
    if chain.state == "secure" and rollover.stage is Stage.JOIN and not rollover.propagated_by_s:
        detail = f" ({rollover.waits_for})" if rollover.waits_for else ""
        return (
            f"Validators trust the zone. Aspen waits until all of the parent's servers confirm the DS record"
            f"{detail}.{_describe_override(name, rollover)}"
        )
    if chain.reason.startswith(UNSIGNED_PARENT) and rollover.stage is Stage.JOIN:
        return (
            "Validators trust the zone once its parent zone is signed, and has the DS record from "
            f"`aspen zone ds {name}`."
        )
    return _describe_rollover(name, rollover, ring.may_have_ds)


def _describe_override(name: str, rollover: Rollover) -> str:
    """Return a further sentence that says how to go on, if the parent zone can't be asked."""
    if not is_unreachable(rollover.waits_for):
        return ""
    if rollover.stage is Stage.LEAVE:
        return f" If the DS is gone and its TTL has passed, run `aspen zone unsecure {name} --force`."
    return f" If the leader can't query it, check the record yourself, and run `aspen zone ds-seen {name}`."


def _describe_key_rollover(zone: ZoneReader, ring: KeyRing, rollover: Rollover, now_s: int) -> str:
    """Say that a key is being replaced, and when the new one will be used."""
    roles = " and ".join(Role(key.role).name for key in rollover.new_keys)
    if ring.rollover_at(Stage.LEAVE) is not None:
        return f"The {roles} rollover is suspended."
    is_early = rollover.stage <= Stage.PUBLISH
    sentences = [f"A {roles} rollover {'has begun' if is_early else 'is in progress'}."]
    settle = ring.rollover_at(Stage.SETTLE)
    if settle is None:
        sentences.append(_describe_rollover(name_to_text(zone.apex), rollover, ring.may_have_ds))
    else:
        sentences.append("It waits until answers from before Aspen signed the zone have expired from caches.")
    # An algorithm rollover signs with the new keys from the start, and a deadline needs no estimate.
    if is_early and not rollover.changes_algorithm and (settle is not None or not rollover.until_s):
        start_s = now_s if settle is None else max(now_s, settle.until_s)
        date = format_utc_time(start_s + _shortest_publish_s(zone, ring))
        if rollover.roles & Role.KSK:
            sentences.append(f"The new key takes over after its DS is submitted, on {date} at the earliest.")
        else:
            sentences.append(f"The new key starts signing on {date} at the earliest.")
    return " ".join(sentences)


def _shortest_publish_s(zone: ZoneReader, ring: KeyRing) -> int:
    """Estimate how long the `PUBLISH` stage lasts at least, before the leader has set its deadline.

    Secondaries need REFRESH and RETRY to get the new DNSKEY RRset, and caches then need its TTL.
    """
    refresh_s, retry_s, _expire_s = soa_timers((zone.node(zone.apex) or {})[SOA].rdatas[0])
    ttl_s = min(max(DNSSEC_DNSKEY_TTL_S, ring.foreign_ttl_s), DNSSEC_MAX_CACHE_TTL_S)
    return min(refresh_s + retry_s + ttl_s, DNSSEC_LONGEST_WAIT_S - DNSSEC_CLOCK_SKEW_S)


def _most_urgent(ring: KeyRing) -> Rollover:
    """Choose the rollover whose stages are listed.

    A rollover without a deadline (`until_s` is 0) sorts first, because it may be waiting for the operator.
    """
    return ring.rollover_at(Stage.LEAVE, Stage.SETTLE) or min(
        ring.rollovers, key=lambda rollover: rollover.until_s
    )


def _step_statuses(ring: KeyRing) -> tuple[StepStatus, ...]:
    if not ring.rollovers:
        return StepStatus("settle", "done"), StepStatus("join", "done")
    current = _most_urgent(ring)
    steps = []
    for stage in current.stages:
        name = stage.name.lower()
        if stage is current.stage:
            asks_parent = stage in (Stage.JOIN, Stage.SUBMIT, Stage.RESIGN, Stage.LEAVE)
            problem, server = decode_parent_problem(current.waits_for if asks_parent else "")
            steps.append(StepStatus(name, "now", current.until_s * 1_000, current.waits_for, problem, server))
        else:
            steps.append(StepStatus(name, "done" if stage < current.stage else "later"))
    return tuple(steps)


def _key_statuses(keys: ZoneKeys) -> tuple[KeyStatus, ...]:
    def status(key: ZoneKey) -> KeyStatus:
        role = Role(key.role).name.lower()
        # Every published KSK or CSK signs the DNSKEY RRset. That is all a pure KSK does, whereas a CSK is
        # reported as signing only while it also signs the zone's data.
        signs = key in keys.zone_signers or (key in keys.key_signers and key.role is Role.KSK)
        policy = keys.ring.policy
        since_ms = key.stored.since_s * 1_000
        # `&` matches a CSK too, so a CSK has the lifetime of a KSK.
        lifetime_s = policy.ksk_lifetime_s if key.role & Role.KSK else policy.zsk_lifetime_s
        return KeyStatus(key.tag, key.algorithm, role, key in keys.published, signs, since_ms, lifetime_s)

    return tuple(status(key) for key in dict.fromkeys((*keys.published, *keys.zone_signers)))


def _describe_rollover(name: str, rollover: Rollover, may_have_ds: bool) -> str:
    """Describe a rollover's next step. A stage without a deadline is waiting for an event instead."""
    # `on_date` is empty if the stage has no deadline, and `detail` is empty if it isn't waiting for a server.
    on_date = f"On {format_utc_time(rollover.until_s)}" if rollover.until_s else ""
    detail = f" ({rollover.waits_for})" if rollover.waits_for else ""
    ending = f"{detail}.{_describe_override(name, rollover)}"
    ds_hint = f"the DS record from `aspen zone ds {name}`"
    # `propagated_by_s` stays set until the secondaries have the change that started this stage. If the
    # rollover is waiting for a server during that time, a secondary is holding it up.
    if rollover.propagated_by_s and detail:
        return f"The next step is delayed: {rollover.waits_for}."
    if on_date and detail:  # The wait for caches is over, but the parent has stopped answering.
        override = f"unsecure {name} --force" if rollover.stage is Stage.LEAVE else f"ds-seen {name}"
        return (
            f"The next step is delayed until the parent zone confirms its change again{detail}. If the "
            f"leader can't query it, run `aspen zone {override}`."
        )
    match rollover.stage:
        case Stage.SETTLE if may_have_ds:
            later = f"on {format_utc_time(rollover.until_s)}" if on_date else "later"
            return f"If the parent zone has {ds_hint} already, leave it there. If not, add it {later}."
        case Stage.SETTLE if on_date:
            return (
                f"{on_date}, when unsigned answers have expired from caches, the parent zone can get "
                f"{ds_hint}."
            )
        case Stage.SETTLE:
            return f"The parent zone can get {ds_hint} later: the leader is calculating when."
        case Stage.JOIN:
            return f"Validators trust the zone once its parent zone has {ds_hint}{ending}"
        case Stage.PRESIGN if on_date:
            return f"{on_date}, when caches have signatures of both algorithms, the new key is published."
        case Stage.PRESIGN:
            return "The leader is adding signatures with the new key; then it publishes the key."
        case Stage.PUBLISH if detail:
            return (
                f"The new key signs the zone once all its servers publish it{detail}. If the leader can't "
                f"query them, run `aspen zone key-seen {name}`."
            )
        case Stage.PUBLISH | Stage.WITHDRAW if not on_date:
            return "The leader is calculating when every resolver will have the new key."
        case Stage.PUBLISH if rollover.roles & Role.KSK:
            return f"{on_date}, when every resolver has the new key, its DS can replace the old one."
        case Stage.PUBLISH:
            return f"{on_date}, when every resolver has the new key, it starts signing the zone."
        case Stage.SUBMIT if on_date:
            return f"{on_date}, when the TTL of the old DS has passed, the new key takes over."
        case Stage.SUBMIT:
            return f"The new key takes over once the parent zone has {ds_hint}, and no old one{ending}"
        case Stage.RESIGN if on_date:
            return f"{on_date}, when its signatures have left caches, the old key is removed{_NO_ACTION}."
        case Stage.RESIGN:
            return f"The leader is re-signing the zone with the new key{_NO_ACTION}."
        case Stage.WITHDRAW:
            return f"{on_date}, the signatures of the old algorithm are removed{_NO_ACTION}."
        case Stage.LEAVE if on_date:
            return f"{on_date}, when the TTL of its DS has passed, the zone becomes unsigned."
    return f"The zone becomes unsigned once its parent zone has removed the DS{ending}"


def _describe_renewal(now_s: int, renews_s: int, expires_s: int) -> str:
    expiry = format_utc_time(expires_s)
    if expires_s <= now_s:
        return (
            f"Signatures expired on {expiry}: validators reject answers until the cluster has a leader that "
            "can decrypt the zone's key."
        )
    if renews_s <= now_s:
        return f"The leader renews the signatures before they start to expire on {expiry}{_NO_ACTION}."
    return f"The next signatures are renewed automatically on {format_utc_time(renews_s)}{_NO_ACTION}."
