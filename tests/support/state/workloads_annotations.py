"""The golden logs of `ZoneLayers`. The state machine doesn't decode annotations, so any bytes will do."""

from aspen.dns.zones.annotation import fingerprint
from aspen.dns.zones.rules import ZoneRecord
from aspen.operations.zone_data import ChangeChannel
from aspen.state.zones import commands as zones
from tests.support.state.golden_log import Log, golden, succeeded
from tests.support.state.zone_world import STAGE, WWW, ZONE, A, a, add, basics, n

APEX = n(ZONE)
AUTHOR = zones.Author("a test", ChangeChannel.PYTHON)
ALIAS = 65_536
NO_EDIT = zones.ZoneEdit(APEX, ())


def annotation(owner: str, data: bytes, rrtype: int = A) -> ZoneRecord:
    return ZoneRecord(n(owner), 131_072 + rrtype, 0, data)


def annotated(
    command: zones.ZoneAttributed | zones.ZoneChunk, *records: ZoneRecord, revision: int = 0
) -> zones.ZoneLayers:
    return zones.ZoneLayers(command, (zones.AnnotationChanges(records, revision),))


class Annotator:
    """Wraps commands in `ZoneLayers`, and tracks the revision that they need."""

    def __init__(self, log: Log) -> None:
        self._log = log
        self.revision = 0

    def apply(self, command: zones.AttributableCommand, *records: ZoneRecord) -> None:
        index = self._log.next_index
        attributed = zones.ZoneAttributed(command, AUTHOR)
        result = self._log.apply(annotated(attributed, *records, revision=self.revision))
        if succeeded(result):
            self.revision = index + 1


@golden
def annotations(log: Log) -> None:
    annotator = Annotator(log)
    annotator.apply(NO_EDIT, annotation(WWW, b"no zone"))
    annotator.apply(
        zones.ZoneCreate(APEX, zones.ZoneSettings(), tuple(basics(ZONE))), annotation(WWW, b"first")
    )
    annotator.apply(NO_EDIT, annotation(WWW, b"second"), annotation(ZONE, b"alias", ALIAS))
    annotator.apply(zones.ZoneEdit(APEX, (add(a(WWW)),)), annotation(WWW, b""))
    annotator.apply(zones.ZoneEdit(APEX, (add(a("example.net.")),)), annotation(WWW, b"rejected edit"))
    annotator.apply(NO_EDIT, annotation("example.net.", b"outside the zone"))
    annotator.apply(NO_EDIT, a(WWW))
    annotator.apply(zones.ZoneDelete(APEX), annotation(WWW, b"wrong command"))
    log.apply(annotated(zones.ZoneAttributed(NO_EDIT, AUTHOR), annotation(WWW, b"stale"), revision=1))
    # The revision is stale, but that doesn't matter while the replaced annotation is unchanged.
    for replaces in (b"too short", fingerprint([b"alias"]), fingerprint([b"alias"])):
        changes = zones.AnnotationChanges((annotation(ZONE, b"rebased", ALIAS),), 1, replaces)
        index = log.next_index
        if succeeded(log.apply(zones.ZoneLayers(zones.ZoneAttributed(NO_EDIT, AUTHOR), (changes,)))):
            annotator.revision = index + 1
    for layers in ((), (zones.AnnotationChanges(()),) * 2):
        log.apply(zones.ZoneLayers(zones.ZoneAttributed(NO_EDIT, AUTHOR), layers))
    first_chunk = zones.ZoneChunk(STAGE, APEX, 0, tuple(basics(ZONE)))
    log.apply(annotated(first_chunk, annotation(WWW, b"imported")))
    log.apply(annotated(first_chunk, annotation(WWW, b"duplicate chunk")))
    annotator.apply(zones.ZoneActivate(STAGE, 1))
    log.apply(zones.ZoneAttributed(zones.ZoneDelete(APEX), AUTHOR))
    log.apply(zones.ZoneCollect())
    assert succeeded(log.apply(zones.ZoneRestore(APEX, 6)))
    log.apply(zones.ZoneDelete(APEX))
    for _ in range(4):
        log.apply(zones.ZoneCollect(1))


@golden
def annotation_sizes(log: Log) -> None:
    log.hash_every = 0
    annotator = Annotator(log)
    log.apply(zones.ZoneCreate(APEX, zones.ZoneSettings(), tuple(basics(ZONE))))
    for size in (65_535, 65_536):
        annotator.apply(NO_EDIT, annotation(WWW, bytes(size)))
    for rrtype in range(2, 18):  # The name can't hold the last one.
        annotator.apply(NO_EDIT, annotation(WWW, bytes(65_535), rrtype))
    size = 65_536 - len(n(f"h0.{ZONE}"))  # With their names, eight of these fill a command.
    filling = [annotation(f"h{number}.{ZONE}", bytes(size)) for number in range(8)]
    annotator.apply(NO_EDIT, *filling)
    annotator.apply(NO_EDIT, *filling[:7], annotation(f"h7.{ZONE}", bytes(size + 1)))
    # This import has too many annotations for a diff, and its last chunk exceeds the limit for a zone.
    log.apply(zones.ZoneChunk(STAGE, APEX, 0, tuple(basics(ZONE))))
    size = 65_536 - len(n(f"h0.c00.{ZONE}"))
    for sequence in range(1, 66):
        records = tuple(annotation(f"h{number}.c{sequence:02}.{ZONE}", bytes(size)) for number in range(8))
        log.apply(annotated(zones.ZoneChunk(STAGE, APEX, sequence, ()), *records))
    log.apply(zones.ZoneAttributed(zones.ZoneActivate(STAGE, 65), AUTHOR))
