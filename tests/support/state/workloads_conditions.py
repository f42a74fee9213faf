"""The golden log of the command that applies a step only if an object is unchanged."""

from aspen.base.limits.format import SETTING_NAME_BYTES
from aspen.operations.zone_data import ChangeChannel
from aspen.state.idempotency.commands import Idempotent
from aspen.state.idempotency.conditions import Aspect, Conditional, Subject, subject_digest
from aspen.state.settings import SettingDelete, SettingPut
from aspen.state.zones import commands as zones
from tests.support.state.golden_log import Log, golden
from tests.support.state.zone_world import WWW, ZONE, a, add, basics, n

APEX = n(ZONE)
AUTHOR = zones.Author("a test", ChangeChannel.PYTHON)


@golden
def conditional_steps(log: Log) -> None:
    subjects = [Subject(aspect, "name", APEX) for aspect in Aspect]
    subjects.append(Subject(Aspect.RECORDS, "n" * SETTING_NAME_BYTES, APEX, "office"))
    variant = zones.VariantChanges("office", 1, zones.VariantAction.IMPORT)
    steps = (
        zones.ZoneCreate(APEX, zones.ZoneSettings(), tuple(basics(ZONE))),
        zones.ZoneAttributed(zones.ZoneEdit(APEX, (add(a(WWW)),)), AUTHOR),
        zones.ZoneLayers(zones.ZoneAttributed(zones.ZoneEdit(APEX, ()), AUTHOR), (variant,)),
        zones.ZoneConfigure(APEX, zones.ZoneSettings(enabled=False)),
        SettingPut("name1", b"belongs to the zone"),
        Idempotent(b"k" * 16, b"d" * 16, SettingPut("name", b"")),
        SettingPut("", b""),
        SettingDelete("name"),
        zones.ZoneDelete(APEX),
    )
    for step in steps:
        with log.store.read() as txn:
            digests = {subject: subject_digest(log.store, txn, subject) for subject in subjects}
        log.apply(Conditional(subjects[0], digests[subjects[0]], step))
        for subject, digest in digests.items():
            log.apply(Conditional(subject, digest, SettingPut("other", digest)))
    for subject in (Subject(Aspect.SETTING, ""), Subject(Aspect.ZONE, "name", b"\7short")):
        log.apply(Conditional(subject, b"", SettingPut("other", b"")))
