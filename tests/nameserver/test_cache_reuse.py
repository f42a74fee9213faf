"""Which replies the cache reuses, what it keeps, and how much memory that takes.

`Process.ask` and `Worker.is_hit` also check each reply against the pipeline.
"""

import gc
import tracemalloc
from contextlib import closing
from itertools import product

import dns.message
import dns.rcode
import dns.rdatatype
import pytest
from dns.edns import ECSOption, GenericOption

from aspen.base import limits
from aspen.base.z32 import encode_key
from aspen.operations.zone_data import PolicyChange
from aspen.state.kv.commands import KvSet
from aspen.state.settings import SettingPut
from tests.nameserver.cache_site import Site
from tests.nameserver.external_source import FakePacketSource
from tests.support.dns.dns_servers import (
    IROH,
    IROH_AND_OTHERS,
    KEY_NAME,
    Served,
    Worker,
    publication,
    query_for,
)
from tests.support.dns.dns_zones import zone_from_text
from tests.support.dns.packets import KEY, OTHER_Z32
from tests.support.dns.signed_world import FILE_HEAD

pytestmark = pytest.mark.thorough

RECORDS = """
@ 300 MX 10 Mail
@ 300 HTTPS 1 . alpn=h2
www 300 A 192.0.2.80
mail 300 A 192.0.2.25
alias 300 CNAME www
away 300 CNAME www.example.net.
web 300 CNAME Web.service.aspen.local.
services 300 DNAME service.aspen.local.
_sip._tcp 300 SRV 0 0 5060 www
1 300 PTR www
*.wild 300 A 192.0.2.99
*.aliases 300 CNAME www
sub 300 NS ns.sub
ns.sub 300 A 192.0.2.54
"""
QUESTIONS = {
    "address": ("www.example.com", "A"),
    "no data": ("www.example.com", "HTTPS"),
    "empty non-terminal": ("_tcp.example.com", "A"),
    "alias": ("alias.example.com", "A"),
    "alias to elsewhere": ("away.example.com", "A"),
    **{rrtype: ("example.com", rrtype) for rrtype in ("MX", "HTTPS", "NS", "SOA", "DNSKEY")},
    "SRV": ("_sip._tcp.example.com", "SRV"),
    "PTR": ("1.example.com", "PTR"),
    "wildcard": ("x.wild.example.com", "A"),
    "referral": ("www.sub.example.com", "A"),
    "cut": ("sub.example.com", "NS"),
    "DS": ("sub.example.com", "DS"),
    "missing name": ("nope.example.com", "A"),
    "missing parent": ("a.nope.example.com", "A"),
    "restricted zone": ("www.closed.test", "A"),
    "refusal": ("www.example.net", "A"),
    "packet": (IROH, "TXT"),
    "unknown key": (f"{OTHER_Z32}.aspen.local", "TXT"),
    "service": ("web.service.aspen.local", "A"),
    "service with ports": ("web.service.aspen.local", "SRV"),
}
INSIDER = "10.9.0.1"
each_signing = pytest.mark.parametrize("site", ["unsigned", "nsec", "nsec3"], indirect=True)


def registration(count):
    instance = b'{"addresses":["192.0.2.%d"],"port":80}'
    return KvSet(tuple((b"aspen/services/web/i%d" % number, instance % number) for number in range(count)))


@pytest.fixture
async def site(request, tmp_path):
    with closing(Site(tmp_path, subnet_from=(INSIDER,))) as site:
        await site.bring_in(FILE_HEAD + RECORDS)
        await site.bring_in(FILE_HEAD + RECORDS, "closed.test")
        site.configure("closed.test", query_acl=("192.0.2.0/24", INSIDER))
        site.apply(publication(IROH_AND_OTHERS), registration(1))
        denial = getattr(request, "param", "unsigned")
        if denial != "unsigned":
            await site.secure(PolicyChange(denial=denial))
            await site.secure(zone="aspen.local")
        site.notify()
        yield site


def kinds_that_need_the_pipeline(process, case=str.lower, transport="udp", **options):
    return [
        kind
        for kind, (name, rrtype) in QUESTIONS.items()
        if process.ask(query_for(case(name), rrtype, want_dnssec=True, **options), transport, INSIDER)
        == "pipeline"
    ]


def numbered(pattern, count, rrtype="A", **options):
    """Return queries for a name with each number in place of its `#`."""
    sample = query_for(pattern.replace("#", "#####"), rrtype, id=0, **options)
    return [sample.replace(b"#####", b"%05d" % number) for number in range(count)]


# --- what is reused ---------------------------------------------------------------------------


@each_signing
@pytest.mark.parametrize("transport", ["udp", "tcp"])
async def test_ordinary_answers_are_reused_in_another_letter_case(site, transport):
    for process in (site.worker, site.node_process):
        assert "address" in kinds_that_need_the_pipeline(process, str.upper, transport)
        assert kinds_that_need_the_pipeline(process, str.title, transport) == []


async def test_cookies_and_subnets_share_the_entries(site):
    kinds_that_need_the_pipeline(site.worker)
    for option in (GenericOption(10, bytes(8)), ECSOption("10.1.0.0", 24), ECSOption("fd00::", 56)):
        assert kinds_that_need_the_pipeline(site.worker, options=[option]) == []


@pytest.mark.parametrize("site", ["unsigned", "nsec"], indirect=True)
async def test_one_entry_serves_every_order_of_a_service(site):
    site.apply(registration(5))
    site.notify()
    names = ("web.service.aspen.local", "WEB.Service.aspen.local", "web.example.com", "WEB.Example.com")
    for name, rrtype in product((*names, "web.services.example.com"), ("A", "SRV")):
        query = query_for(name, rrtype, want_dnssec=True)
        sources = [site.worker.ask(query, "tcp", INSIDER) for _ in range(10)]
        assert sources == ["pipeline"] + ["entry"] * 9, (name, rrtype)


@each_signing
async def test_random_names_share_an_entry(site):
    """With NSEC3, a wildcard needs an entry for each gap of the chain."""
    links = sum(record.rrtype == dns.rdatatype.NSEC3 for record in site.served())
    entries = site.worker.responder.cache.entries.by_key
    patterns = [f"{below}.example.com" for below in ("r#", "a.r#", "r#.wild", "r#.aliases", "r#.sub")]
    for pattern in (*patterns, "r#.closed.test", "r#.example.net"):
        before = len(entries)
        sources = [site.worker.ask(query) for query in numbered(pattern, 100, want_dnssec=True)]
        assert sources.count("pipeline") <= max(1, links), pattern
        assert len(entries) - before <= max(1, links), pattern


async def test_hosts_and_packets_that_were_never_asked_for_skip_the_pipeline(site):
    site.apply(publication("@ 30 A 192.0.2.2", bytes(32)))
    site.notify()
    for first, second in (("www.example.com", "mail.example.com"), (KEY_NAME, f"{OTHER_Z32}.aspen.local")):
        sources = [site.worker.ask(query_for(name)) for name in (first, second, second)]
        assert sources == ["pipeline", "frame", "entry"]


# --- what is kept -----------------------------------------------------------------------------


async def test_changes_to_other_data_keep_the_entries(site):
    changes = [
        lambda: site.create(zone="other.com"),
        lambda: site.change("set new A 192.0.2.1", zone="other.com"),
        lambda: site.bring_in(FILE_HEAD + RECORDS, "other.com"),
        lambda: site.secure(zone="other.com"),
        lambda: site.bring_in(FILE_HEAD + RECORDS, "imported.com"),
        lambda: site.delete("imported.com"),
        lambda: site.propose(publication("@ 30 A 192.0.2.2", b"k" * 32)),
        lambda: site.propose(KvSet(((b"some/key", b"value"),))),
    ]
    processes = site.worker, site.node_process
    for process in processes:
        kinds_that_need_the_pipeline(process)
    for change in changes:
        await change()
        site.notify()
        for process in processes:
            # These two replies depend on the absence of a zone.
            assert set(kinds_that_need_the_pipeline(process)) <= {"refusal", "alias to elsewhere"}


@pytest.mark.parametrize("seconds_per_round", [0, 60])
def test_flood_does_not_evict_popular_names(monkeypatch, seconds_per_round):
    """Each name below a DNAME has its own reply. Each round of the flood would fill the cache twice."""
    monkeypatch.setattr(limits, "DNS_CACHE_BYTES", 200_000)
    worker = Worker(Served(zones=[zone_from_text("test.", "moved DNAME example.")]))
    popular = numbered("popular#.moved.test", 50)
    for query in 2 * popular:
        worker.ask_wire(query)
    for round_number in range(6):
        worker.served.context.status.now_s += seconds_per_round
        for query in numbered(f"r#-{round_number}.moved.test", 1_000):
            worker.ask_wire(query)
        assert all(map(worker.is_hit, popular))
    assert len(worker.cached) < 500


def test_full_cache_admits_a_name_that_repeats(monkeypatch):
    monkeypatch.setattr(limits, "DNS_CACHE_BYTES", 20_000)
    worker = Worker(Served(zones=[zone_from_text("test.", "moved DNAME example.")]))
    for query in numbered("r#.moved.test", 100):
        worker.ask_wire(query)
    assert [worker.is_hit(query_for("new.moved.test")) for _ in range(3)] == [False, False, True]


def test_full_cache_admits_a_frame_for_names_that_never_repeat(monkeypatch):
    monkeypatch.setattr(limits, "DNS_CACHE_BYTES", 20_000)
    worker = Worker(Served(zones=[zone_from_text("test.", "moved DNAME example.")]))
    for query in numbered("r#.moved.test", 100):
        worker.ask_wire(query)
    *first, last = (query_for(f"{encode_key(bytes([number] * 32))}.aspen.local") for number in range(5))
    for query in first:
        worker.ask_wire(query)
    assert worker.skips_pipeline(last)


async def test_denied_client_causes_no_dht_lookup():
    governor = zone_from_text("aspen.local", "", query_acl=("10.0.0.0/8",))
    packets = Served(IROH_AND_OTHERS).records.packets
    source = FakePacketSource({}, ours=packets, zones=[governor])

    async def rcode(name, client):
        reply = await source.ask(query_for(name), "datagram", (client, 1))
        return dns.message.from_wire(reply).rcode()

    assert await rcode(KEY_NAME, "10.0.0.1") == dns.rcode.NOERROR  # This caches a frame for all packets.
    unknown = f"{OTHER_Z32}.aspen.local"
    for name in (KEY_NAME, unknown):
        assert await rcode(name, "192.0.2.1") == dns.rcode.REFUSED
    assert (source.looked_up, source.served_keys) == ([], [KEY])
    assert await rcode(unknown, "10.0.0.1") == dns.rcode.NXDOMAIN
    assert source.looked_up == [bytes(32)]


# --- memory -----------------------------------------------------------------------------------

NAMES = 1_500


def hosts(**settings):
    records = "".join(f"h{number:05} A 192.0.2.{last}\n" for number in range(NAMES) for last in (1, 2))
    return Served(zones=[zone_from_text("test.", records, **settings)]), numbered("h#.test", NAMES)


def rotating_hosts():
    return hosts(rotate_addresses=True)


def packets():
    served = Served("@ 30 A 192.0.2.1")
    keys = [number.to_bytes(32, "big") for number in range(NAMES)]
    served.records.packets.update(dict.fromkeys(keys, served.records.packets[KEY]))
    return served, [query_for(f"{encode_key(key)}.aspen.local") for key in keys]


def aliases(first_acl=(), second_acl=()):
    first = zone_from_text("test.", "moved DNAME other.", query_acl=first_acl)
    second = zone_from_text("other.", "* A 192.0.2.1", query_acl=second_acl)
    return Served(zones=[first, second]), numbered("r#.moved.test", NAMES)


def aliases_between_restricted_zones():
    offices = [f"10.{2 * number}.0.0/16" for number in range(10)]
    return aliases(("127.0.0.1", *offices), ("127.0.0.0/8", "10.0.0.0/8"))


@pytest.mark.parametrize("world", [hosts, rotating_hosts, packets, aliases, aliases_between_restricted_zones])
def test_full_cache_uses_about_as_much_memory_as_its_limit(monkeypatch, world):
    capacity = 400_000
    monkeypatch.setattr(limits, "DNS_CACHE_BYTES", capacity)
    served, queries = world()
    worker = Worker(served)
    entries = worker.responder.cache.entries
    served.context.status.now_s = 1_800_000_000
    gc.collect()
    tracemalloc.start()
    try:
        for query in queries:
            for _ in range(2):  # A full cache admits only names that repeat.
                worker.ask_wire(query, served.client)
            assert entries.size < capacity + 2_000
        gc.collect()
        used, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert 0.7 < used / capacity < 1.2


@each_signing
async def test_dropped_entries_leave_no_cycles(site):
    """A worker's garbage collector is off."""
    gc.collect()
    gc.disable()
    try:
        for number in range(3):
            assert "address" in kinds_that_need_the_pipeline(site.worker)
            site.configure(default_ttl_s=100 + number)  # The zone's entries are replaced.
            site.notify()
            assert "address" in kinds_that_need_the_pipeline(site.worker)
            site.apply(SettingPut(f"view/v{number}", b"{}"))  # The cache is cleared.
            site.notify()
        assert gc.collect() == 0
    finally:
        gc.enable()
