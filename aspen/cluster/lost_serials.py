"""Advances the serials of zones past those that a restore or a recovery has lost.

A secondary may hold any lost version of a zone. If the new cluster reached that serial again, the secondary
would take its copy for the current one, and apply later diffs to it. So every serial jumps ahead and the
diffs are dropped, which makes each secondary transfer the whole zone.

As with revisions (see `aspen.cluster.numbering`), a backup knows nothing of the clusters that were restored
from it before. The margin therefore grows with the clock, faster than a zone changes. It counts from the
start of the backup's month, so that a second attempt also gets ahead if it uses a somewhat newer backup.

A stopped node can't sign, because it may lack the cluster secret. A signed zone therefore keeps its SOA
record, whose signature is valid, and only its counter jumps. Every change takes its serial from that counter,
so none can reuse a lost one. `SignatureRenewal` makes such a change soon after the start.
"""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Final

from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.entry_checks import ZONEMD
from aspen.state.zones.serving import put_serial
from aspen.state.zones.tables import ZoneTables
from aspen.zones.powerdns.serials import newest_serial, policy_serials

# The serials of zones advance by a margin that grows with time. A secondary takes a serial for older if it is
# 2^31 or more ahead of its own (RFC 1982), so the largest jump leaves room for one that lags.
ROLLBACK_SERIAL_MARGIN: Final = 1_000_000
ROLLBACK_SERIALS_PER_S: Final = 100
_ROLLBACK_SERIAL_JUMP_MAX: Final = 2_140_000_000


def skip_lost_serials(tables: ZoneTables, data_time_ms: int, now_ms: int) -> None:
    """`data_time_ms` is the time of the backup, or of the last write that a recovered node has."""
    margin = _margin(data_time_ms, now_ms)
    for apex, info in list(tables.infos()):
        if info.primaries or info.presigned is not None:
            continue  # Another server chooses the serial.
        counters = tables.clear_journal(info.zone_id, tables.counters(info.zone_id))
        # A lost change may have raised the serial to the date or the time.
        start = newest_serial(counters.serial, policy_serials(info.settings, now_ms / 1_000))
        jump = min((start - counters.serial) % 2**32 + margin, _ROLLBACK_SERIAL_JUMP_MAX)
        serial = (counters.serial + jump) % 2**32 or 1
        records = counters.records
        if not info.signatures_id:
            content = tables.content(info.content_id, apex)
            node = dict(content.get(apex))
            records -= len(node.pop(ZONEMD, RRset(0, ())).rdatas)  # The digest covers the old serial.
            content.put(apex, node)
            put_serial(content, serial)
            content.flush()
        tables.put_counters(info.zone_id, counters._replace(serial=serial, records=records))


def _margin(data_time_ms: int, now_ms: int) -> int:
    data_time = datetime.fromtimestamp(data_time_ms // 1_000, UTC)
    month_start = datetime(data_time.year, data_time.month, 1, tzinfo=UTC)
    elapsed_ms = max(now_ms, data_time_ms) - int(month_start.timestamp()) * 1_000
    return ROLLBACK_SERIAL_MARGIN + elapsed_ms * ROLLBACK_SERIALS_PER_S // 1_000
