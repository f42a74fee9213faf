"""Golden logs of rejections that random commands rarely trigger. A rejected command must stay rejected."""

from aspen.dns.zones.rules import ZoneRecord
from aspen.state.kv import commands as kv
from aspen.state.zones import commands as zones
from tests.support.state.golden_log import Log, golden
from tests.support.state.workloads_bounds import APEX, add, create
from tests.support.state.workloads_random import HTTPS
from tests.support.state.zone_world import MX, NS, ZONE, A, a, n, named, soa

HINFO = 13
ANY = 255


@golden
def key_refusals(log: Log) -> None:
    """Each command has an idempotency key, so the text of its rejection is stored."""
    log.apply(kv.KvSet(((b"text", b"one"), (b"highest", b"%d" % (2**63 - 1)), (b"long", b"0" * 21))))
    no_lease = 999
    for command in (
        kv.KvIncrement(b"text", 1),
        kv.KvIncrement(b"highest", 1),
        kv.KvIncrement(b"long", 1),
        kv.KvSet(((b"", b""),)),
        kv.KvSet(((b"k", b""),), lease=no_lease),
        kv.KvTxn((), (kv.TxnPut(b"k", b"", no_lease),)),
        kv.KvTxn((), (kv.TxnGet(b"k"),) * 101),
        kv.LeaseKeepAlive((no_lease,)),
        kv.LeaseRevoke(no_lease),
    ):
        log.apply(kv.KvOnce(b"%d" % log.next_index, command))


@golden
def record_refusals(log: Log) -> None:
    log.apply(zones.ZoneCreate(APEX, zones.ZoneSettings(), (soa(ZONE),)))
    create(log)
    www = n(f"www.{ZONE}")
    alpn = b"\x00\x01\x00\x03\x02h2"
    port = b"\x00\x03\x00\x02\x01\xbb"
    records = [
        ZoneRecord(www.upper(), A, 300, bytes(4)),
        ZoneRecord(www, A, 300, bytes(5)),
        ZoneRecord(www, ANY, 300, b""),
        ZoneRecord(www, MX, 300, b"\x00\x01\xc0\x00"),
        ZoneRecord(www, HINFO, 300, b"\x03cpu\x02os"),
        ZoneRecord(www, HINFO, 300, b"\x03cpu"),
        *(
            ZoneRecord(www, HTTPS, 300, b"\x00\x01\x00" + each)
            for each in (alpn + port, port + alpn, alpn[:-1])
        ),
        *(named(f"sub.{ZONE}", NS, target) for target in ("192.0.2.1.", f"192.0.2.1.{ZONE}", "2001:db8::1.")),
    ]
    for record in records:
        add(log, [record])
        log.apply(zones.ZoneStage(b"%016d" % log.next_index, APEX, 0, (record,)))
    log.apply(
        zones.ZoneUpdate(APEX, (), (zones.RecordUpdate(zones.ChangeKind.DELETE_RECORD, APEX, NS, 0, b"x"),))
    )
    log.apply(zones.ZoneStage(b"short", APEX, 0, (a(ZONE),)))
    log.apply(zones.ZoneConfigure(APEX, zones.ZoneSettings(default_ttl_s=-1)))
