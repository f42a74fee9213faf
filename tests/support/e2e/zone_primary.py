"""A standalone node that serves one zone, for transfer tests that need to kill their primary.

    python zone_primary.py DATA_DIR DNS_PORT COUNT HTTP_PORT QUIC_PORT [NOTIFY_TARGET…]

The zone and its TSIG key are created on the first start and reused afterwards.
"""

import asyncio
import os
import sys
import time
from contextlib import suppress
from pathlib import Path

import dns.zone

from aspen.api import ClusterNode, InitRequest, RaftControlClient
from aspen.config import ClusterBootstrapConfig
from aspen.dns.wire.name import name_from_text
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.tsig_keys import make_key
from aspen.errors import ControlPlaneError
from aspen.node import Node, bootstrap_node
from aspen.operations.zone_data import ZoneSettings
from aspen.state.zones.commands import ZoneActivate, ZoneConfigure, ZoneResult, ZoneStage, ZoneStatus
from aspen.state.zones.tsig_keys import put_key
from tests.support.real_node import settled

ZONE = "zone.example."
APEX = name_from_text(ZONE)
KEY_NAME = "transfer.example."
SECRET = bytes(range(32))
COOKIE = "secondaries-of-a-zone-under-test"
STAGE_RECORDS = 1_000
RECORDS = r"""
@ 300 SOA ns1 hostmaster 1 3600 600 86400 300
@ 300 NS ns1
@ 300 NS ns2.elsewhere.example.
@ 60 MX 10 Mail.Zone.Example.
@ 60 CAA 0 issue "ca.example"
@ 60 TXT "v=spf1 -all" "second string"
ns1 300 A 127.0.0.1
alias 60 CNAME www
www 60 A 192.0.2.80
www 60 AAAA 2001:db8::80
_sip._tcp 60 SRV 0 5 5060 WWW
_443._tcp 60 TLSA 3 1 0 0123456789abcdef
host 60 SSHFP 4 3 abcdef
old 60 DNAME new.zone.example.
naptr 60 NAPTR 100 10 "u" "E2U+sip" "!^.*$!sip:info@example.com!" .
svc 60 HTTPS 1 . alpn=h2,h3 ipv4hint=192.0.2.1
svc 60 SVCB 2 other.example. port=8443
unknown 60 TYPE65280 \# 4 0a000001
empty 60 TYPE65281 \# 0
sub 60 NS ns.sub
sub 60 DS 60485 5 1 2BB183AF5F22588179A53B0A98631FAD1A292118
ns.sub 60 A 192.0.2.53
* 60 TXT "wild" "card"
ptr 60 PTR WWW
weird\.dot\032space 60 A 192.0.2.9
loc 60 LOC 52 22 23.000 N 4 53 32.000 E -2.00m 0.00m 10000m 10m
uri 60 URI 10 1 "https://www.example/"
cds 60 CDS 60485 5 1 2BB183AF5F22588179A53B0A98631FAD1A292118
rp 60 RP Admin.Zone.Example. txt
afsdb 60 AFSDB 1 Afs
"""


def records(count: int) -> list[ZoneRecord]:
    """Return the zone's records: an assortment of types, plus `count` hosts."""
    zone = dns.zone.from_text(RECORDS, origin=ZONE, relativize=False)
    assorted = [
        ZoneRecord(name.to_wire().lower(), rdataset.rdtype, rdataset.ttl, rdata.to_wire())
        for name, rdataset in zone.iterate_rdatasets()
        for rdata in rdataset
    ]
    hosts = [
        ZoneRecord(b"\x06%06d\x05hosts" % i + APEX, 1, 300, (0x0A00_0000 + i).to_bytes(4, "big"))
        for i in range(count)
    ]
    return assorted + hosts


async def import_records(node: Node, zone: list[ZoneRecord], settings: ZoneSettings) -> int:
    """Import a zone in chunks and return its serial."""
    stage_id = b"0123456789abcdef"
    chunks = [zone[at : at + STAGE_RECORDS] for at in range(0, len(zone), STAGE_RECORDS)]
    for sequence, chunk in enumerate(chunks):
        await propose(node, ZoneStage(stage_id, APEX, sequence, tuple(chunk)))
    return (await propose(node, ZoneActivate(stage_id, len(chunks), settings))).serial


async def propose(node: Node, command: ZoneStage | ZoneActivate | ZoneConfigure) -> ZoneResult:
    result = await node.proposer.propose(command)
    assert isinstance(result, ZoneResult), result
    assert result.status is ZoneStatus.DONE, result
    return result


async def main(data_dir: str, dns_port: int, count: int, http_port: int, quic_port: int, notify: list[str]):
    ports = {"dns_port": dns_port, "http_addr": f"127.0.0.1:{http_port}", "quic_port": quic_port}
    config = ClusterBootstrapConfig(node_id=1, data_dir=Path(data_dir), cookie=COOKIE, **ports)
    config.dns_server.workers = 1
    config.dns_server.resolvers = [f"127.0.0.1:{dns_port}"]  # keep lookups on loopback
    async with await bootstrap_node(config) as node:
        with suppress(ControlPlaneError):  # already bootstrapped
            await RaftControlClient(node).init(InitRequest([ClusterNode(1, f"127.0.0.1:{quic_port}")]))
        await settled(node)
        keys = {"transfer_keys": (KEY_NAME,), "update_keys": (KEY_NAME,)}
        settings = ZoneSettings(transfer_acl=("127.0.0.0/8",), notify=tuple(notify), **keys)
        if node.zones.get(APEX) is None:
            key = make_key(KEY_NAME, "hmac-sha256", SECRET)
            await node.proposer.propose(put_key(key))
            await import_records(node, records(count), settings)
        else:
            await propose(node, ZoneConfigure(APEX, settings))
        print("ready", flush=True)
        await node.wait_closed()


def shift_clock(seconds: int) -> None:
    """Offset this process's wall clock."""
    real_time_ns = time.time_ns
    time.time_ns = lambda: real_time_ns() + seconds * 1_000_000_000


if __name__ == "__main__":
    shift_clock(int(os.environ.get("CLOCK_SHIFT_S", "0")))
    directory, dns_port, count, http, quic, *targets = sys.argv[1:]
    asyncio.run(main(directory, int(dns_port), int(count), int(http), int(quic), targets))
