"""The golden log of the command that ties writes to an idempotency key."""

from aspen.state.audit.commands import Actor, Audited
from aspen.state.idempotency.commands import Idempotent, StoredResponse
from aspen.state.kv.commands import KvDelete, KvOnce, KvSet
from aspen.state.settings import SettingDelete, SettingPut
from aspen.state.zones import commands as zones
from tests.support.state.golden_log import Log, golden
from tests.support.state.zone_world import WWW, ZONE, a, add, basics, n

APEX = n(ZONE)
DIGEST = b"d" * 16


@golden
def idempotent_requests(log: Log) -> None:
    edit = zones.ZoneEdit(APEX, (add(a(WWW)),))
    create = zones.ZoneCreate(APEX, zones.ZoneSettings(), tuple(basics(ZONE)))
    steps = (
        edit,  # There is no zone yet.
        Audited(create, Actor("a test", "python"), (APEX,)),
        edit,
        SettingDelete("name"),
        SettingPut("name", b"value"),
        SettingPut("", b""),
        KvSet(((b"key", b"value"),)),
        StoredResponse(200, None),
        StoredResponse(200, bytes(4_096)),
        StoredResponse(200, bytes(4_097)),
    )
    for number, step in enumerate(steps):
        key = b"%016d" % number
        for each in (step, StoredResponse(200, b"{}"), step):
            log.apply(Idempotent(key, DIGEST, each))
            log.apply(Idempotent(key, DIGEST, each, continues=True))
        log.apply(Idempotent(key, b"e" * 16, step, continues=True))
        log.apply(KvOnce(key, KvDelete((b"key",))))
    log.apply(Idempotent(b"short", DIGEST, edit))
    log.apply(Idempotent(b"k" * 16, DIGEST, edit, planned_count=2**63))
    log.apply(Idempotent(b"k" * 16, DIGEST, edit, continuations={"c": bytes(524_281)}))
    put = Audited(SettingPut("audited", b"value"), Actor("a test", "python"))
    log.apply(Idempotent(b"s" * 16, DIGEST, put, continuations={"a": b"first"}))
    for step, continuations in (
        (SettingPut("keeps", b""), None),
        (SettingDelete("has no effect"), {"a": b"ignored"}),
        (SettingPut("replaces", b""), {"b": b"second"}),
        (StoredResponse(200, b""), None),
    ):
        log.apply(Idempotent(b"s" * 16, DIGEST, step, continues=True, continuations=continuations))
    log.apply(Idempotent(b"r" * 16, DIGEST, SettingPut("saves", b""), continuations={"a": b"kept"}))
    log.time_ms += 9_998
    for name in ("too soon to restart the retention", "restarts it"):
        log.apply(Idempotent(b"r" * 16, DIGEST, SettingPut(name, b""), continues=True))
    counted = Idempotent(
        b"k" * 16, DIGEST, edit, planned_count=5, extra_count=-2, continuations={"c": bytes(524_280)}
    )
    log.apply(counted)
    log.time_ms += 599_998
    for _ in range(2):  # The key expires between these.
        log.apply(counted)
