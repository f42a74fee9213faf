"""The golden log of the commands that write the audit log."""

from aspen.operations.zone_data import ChangeChannel
from aspen.state.audit.commands import (
    Actor,
    Audited,
    AuditMembership,
    AuditTrim,
    MemberDescription,
    Note,
    RecordedMembership,
)
from aspen.state.settings import SettingDelete, SettingPut
from aspen.state.zones import commands as zones
from tests.support.state.golden_log import Log, golden
from tests.support.state.zone_world import STAGE, WWW, ZONE, a, add, basics, n, remove, txt

APEX = n(ZONE)
ACTOR = Actor("a test", "python")
AUTHOR = zones.Author("a test", ChangeChannel.PYTHON)
NOTE = Note("token", "created", "deploy", added=("read: cluster",))


@golden
def audited_zone_commands(log: Log) -> None:
    def apply(command: zones.ZoneCommand, *notes: Note) -> None:
        log.apply(Audited(command, ACTOR, (APEX,), notes))

    def attributed(command: zones.AttributableCommand) -> None:
        apply(zones.ZoneAttributed(command, AUTHOR))

    create = zones.ZoneCreate(APEX, zones.ZoneSettings(default_ttl_s=60), tuple(basics(ZONE)))
    apply(zones.ZoneEdit(APEX, (add(a(WWW)),)), NOTE)  # There is no zone yet.
    for record in (apply, attributed):
        record(create)
        record(zones.ZoneEdit(APEX, (add(a(WWW)),)))
        record(zones.ZoneEdit(APEX, (add(a(WWW)),)))  # This changes nothing.
        record(zones.ZoneEdit(APEX, (remove(a(WWW)),)))
        for count in (100, 101):
            record(zones.ZoneEdit(APEX, tuple(add(a(f"h{index}.c{count}.{ZONE}")) for index in range(count))))
        record(zones.ZoneEdit(APEX, tuple(add(txt(f"t{index}.{ZONE}", "x" * 250)) for index in range(70))))
        log.apply(zones.ZoneChunk(STAGE, APEX, 0, tuple(basics(ZONE, serial=100))))
        record(zones.ZoneActivate(STAGE, 1))
        apply(zones.ZoneConfigure(APEX, zones.ZoneSettings(notify=("192.0.2.9",))), NOTE)
        record(zones.ZoneDelete(APEX))
    log.apply(Audited(create, ACTOR, (b"",)))


@golden
def audited_settings_and_members(log: Log) -> None:
    for command in (SettingPut("token/a", b"1"), SettingPut("token/a", b"1"), SettingDelete("token/a"), None):
        log.apply(Audited(command, ACTOR, notes=(NOTE,)))
    log.apply(Audited(SettingPut("", b""), ACTOR, notes=(NOTE,)))
    log.apply(Audited(None, ACTOR, notes=(Note("token", "created", "x" * 262_144),)))
    voter = MemberDescription(1, ("role: voter",))
    learner = MemberDescription(2, ("role: learner",))
    promoted = MemberDescription(2, ("role: voter",))
    for cluster_id, version, members in (
        (b"a", 1, (voter,)),
        (b"a", 2, (voter, learner)),
        (b"a", 3, (voter, promoted)),
        (b"a", 2, (voter, learner)),  # This one is outdated.
        (b"b", 1, (promoted,)),
    ):
        log.apply(AuditMembership(ACTOR, RecordedMembership(cluster_id, version, members)))
    for numbers in ((1, 3, 3, 99), (-1,), tuple(range(1_001)), tuple(range(1_000))):
        log.apply(AuditTrim(numbers))
    log.apply(Audited(None, ACTOR, notes=(NOTE,)))
