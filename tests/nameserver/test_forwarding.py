"""Forwarding, with a real node and scripted resolvers. test_only_name_server.py uses real resolvers."""

import asyncio
import json
import random

import aiohttp
import dns.asyncquery
import dns.edns
import dns.flags
import dns.message
import dns.opcode
import dns.rcode
import dns.rrset
import dns.tsig
import dns.update
import pytest
from prometheus_client.parser import text_string_to_metric_families
from structlog.testing import capture_logs

from aspen.base.networks import UNKNOWN_ADDRESS
from aspen.config import HttpsConfig
from aspen.dns.wire.message import matches_query, parse_query
from aspen.dns.wire.splice import (
    alias_targets,
    claimed_domains,
    join,
    only_aliases,
    parse_response,
    relevant_part,
    write_reply,
)
from aspen.errors import ConfigError, DnsWireError, NoLeader
from tests.support.dns.dns_servers import (
    KEY_NAME,
    Pairs,
    Served,
    Worker,
    extended_errors,
    publication,
    query_for,
)
from tests.support.dns.dns_zones import wire, zone_from_text
from tests.support.dns.forwarding import (
    CORP_RECORDS,
    INSIDE,
    OUTSIDE,
    ScriptedResolver,
    forwarder,
    send_from_another_port,
    summary,
    waiting_slots_per_client,
)
from tests.support.dns.packets import Z32
from tests.support.e2e.ports import free_port
from tests.support.real_node import COOKIE, config_of, set_limit, url_of
from tests.support.waiting import eventually

pytestmark = [pytest.mark.thorough, pytest.mark.both_loops]

PUBLIC = "NOERROR RA 198.51.100.1"


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    """Keep a busy machine from causing a failover. Tests of timeouts shorten these limits."""
    set_limit(monkeypatch, "DNS_UPSTREAM_NEXT_MS", 60_000)
    set_limit(monkeypatch, "DNS_UPSTREAM_RESEND_MS", 60_000)


@pytest.fixture
async def server(tmp_path):
    async with forwarder(tmp_path) as running:
        yield running


async def get(server, path, headers=None):
    async with aiohttp.request("GET", url_of(server.node) + path, headers=headers) as response:
        return await response.text(), response.headers


async def metric(server, name, **labels):
    page, _ = await get(server, "/metrics")
    samples = [sample for family in text_string_to_metric_families(page) for sample in family.samples]
    (value,) = [sample.value for sample in samples if sample.name == name and sample.labels == labels]
    return value


async def wait_for_metric(server, name, value, **labels):
    await eventually(
        lambda: metric(server, name, **labels), f"{name} is {value}", until=lambda seen: seen == value
    )


async def resolvers_check(server):
    page, _ = await get(server, "/health")
    (check,) = [check for check in json.loads(page)["checks"] if check["name"] == "resolvers"]
    return check


# --- which names are forwarded ----------------------------------------------------------------

ANSWERS = {
    "www.public. A": (PUBLIC, "REFUSED"),
    "alias.public. A": ("NOERROR RA www.public. 198.51.100.1", "REFUSED"),
    "absent.public. A": ("NXDOMAIN RA", "REFUSED"),
    "www.public. AAAA": ("NOERROR RA", "REFUSED"),
    "host.corp. A": ("NOERROR AA RA 192.0.2.1", "NOERROR AA 192.0.2.1"),
    "host.corp. AAAA": ("NOERROR AA RA", "NOERROR AA"),
    "absent.corp. A": ("NXDOMAIN AA RA", "NXDOMAIN AA"),
    "out.corp. A": ("NOERROR AA RA www.public. 198.51.100.1", "NOERROR AA www.public."),
    "out.corp. CNAME": ("NOERROR AA RA www.public.", "NOERROR AA www.public."),
    "dangling.corp. A": ("NXDOMAIN AA RA absent.public.", "NOERROR AA absent.public."),
    "www.moved.corp. A": ("NOERROR AA RA public. www.public. 198.51.100.1", "NOERROR AA public. www.public."),
    "www.child.corp. A": ("NOERROR RA 198.51.100.2", "NOERROR"),
    "child.corp. DS": ("NOERROR AA RA", "NOERROR AA"),
    "corp. DS": (f"NOERROR RA 1 13 2 {'ab' * 32}", "NOERROR AA"),
    "back.public. A": ("NOERROR RA host.corp. 192.0.2.1", "REFUSED"),
    "back.public. AAAA": ("NOERROR RA host.corp.", "REFUSED"),
    "loop.corp. A": ("SERVFAIL RA", "NOERROR AA loop.public."),
    f"out.{KEY_NAME} A": ("NOERROR AA RA www.public. 198.51.100.1", "NOERROR AA www.public."),
}
"""The answers for a client inside `forward_for`, and for one outside."""


@pytest.mark.parametrize(("workers", "tcp"), [(0, False), (1, False), (0, True)])
async def test_only_listed_clients_get_other_names(tmp_path, workers, tcp):
    async with forwarder(tmp_path, workers=workers) as server:
        await server.node.proposer.propose(publication("out 60 CNAME www.public."))
        for question, (inside, outside) in ANSWERS.items():
            # Each client asks after the other, whose answer may then be in the cache.
            for source, expected in [(OUTSIDE, outside), (INSIDE, inside)] * 2:
                reply = await server.ask(*question.split(), source=source, tcp=tcp)
                assert summary(reply) == expected, (question, source)


def test_other_clients_get_the_same_bytes_as_without_forwarding():
    def worker(**settings):
        zones = [zone_from_text("corp.", CORP_RECORDS)]
        return Worker(Served(zones=zones, origins=(".", "aspen.local"), **settings), forwards=True)

    plain = worker()
    forwarding = worker(forward_for=("10.0.0.0/8",))
    for question in [*ANSWERS, "single. A", ". SOA", "local. A"] * 2:
        query = query_for(*question.split())
        forwarding.ask_wire(query, bytes([10, 0, 0, 1]))
        assert forwarding.ask_wire(query, bytes([192, 0, 2, 9])) == plain.ask_wire(query), question


async def test_root_origin_holds_only_keys(tmp_path):
    async with forwarder(tmp_path, origins=[".", "keys.www.public"], workers=1) as server:
        await server.node.proposer.propose(publication("@ 60 A 192.0.2.7"))
        assert summary(await server.ask("single.", source=OUTSIDE)) == "NXDOMAIN AA"
        assert summary(await server.ask("single.")) == "NOERROR RA 198.51.100.3"
        assert summary(await server.ask("www.public.")) == PUBLIC
        assert summary(await server.ask(".", "NS")) == "NOERROR RA a.root."
        assert summary(await server.ask(f"{Z32}.")) == "NOERROR AA RA 192.0.2.7"


def test_root_origin_holds_services_without_healthy_instances():
    store = Pairs({b"aspen/services/web/a": b'{"addresses":["192.0.2.7"],"passing":false}'})
    served = Served(store=store, origins=(".",), forward_for=(INSIDE,))
    reply = Worker(served, forwards=True).ask(query_for("web.service."), served.client)
    assert summary(reply) == "NOERROR AA RA"


async def test_ds_stays_local_if_the_parent_is_held(server):
    await server.create_zone("inner.corp.", "")
    assert summary(await server.ask("inner.corp.", "DS")) == "NXDOMAIN AA RA"
    assert not server.first.queries


async def test_special_requests_are_never_forwarded(server):
    signed = dns.message.make_query("www.public.", "A")
    signed.use_tsig(dns.tsig.Key("unknown.", b"secret"))
    update = dns.update.UpdateMessage("public.")
    update.flags |= dns.flags.RD
    notify = dns.message.make_query("public.", "SOA")
    notify.set_opcode(dns.opcode.NOTIFY)
    requests = [update, notify, dns.message.make_query("www.public.", "A", flags=0)]
    requests += [dns.message.make_query("public.", rrtype) for rrtype in ("AXFR", "IXFR")]
    requests += [dns.message.make_query("www.public.", "A", rrclass) for rrclass in ("CH", "HS", "ANY")]
    for tcp in (False, True):
        for request in requests:
            assert (await server.send(request, tcp=tcp)).rcode() != dns.rcode.NOERROR
        with pytest.raises(dns.tsig.PeerBadKey):
            await server.send(signed, tcp=tcp)
    assert not server.first.queries


async def test_server_acl_also_denies_forwarding(tmp_path):
    async with forwarder(tmp_path, query_acl=[OUTSIDE]) as server:
        assert summary(await server.ask("www.public.")) == "REFUSED"


async def test_zone_acl_is_not_bypassed(server):
    await server.create_zone("public.", "sub NS ns.example.", query_acl=("192.0.2.0/24",))
    assert summary(await server.ask("www.public.")) == "REFUSED RA"
    assert summary(await server.ask("www.sub.public.")) == "REFUSED RA"
    assert summary(await server.ask("out.corp.")) == "NOERROR AA RA www.public."
    assert not server.first.queries


async def test_alias_in_a_consistent_zone_waits_for_the_leader(server):
    async def no_leader(_consistency):
        raise NoLeader("no leader")

    await server.create_zone("strict.", "out CNAME www.public.", consistency="consistent")
    assert summary(await server.ask("out.strict.")) == "NOERROR AA RA www.public. 198.51.100.1"
    server.node.proposer.barrier = no_leader
    assert summary(await server.ask("out.strict.")) == "SERVFAIL RA"


@pytest.mark.parametrize("tcp", [False, True])
async def test_chain_into_a_consistent_zone_waits_for_the_leader(server, tcp):
    async def no_leader(_consistency):
        raise NoLeader("no leader")

    await server.create_zone("host.corp.", "@ A 192.0.2.2", consistency="consistent")
    assert summary(await server.ask("back.public.", tcp=tcp)) == "NOERROR RA host.corp. 192.0.2.2"
    assert len(server.first.queries) == 1
    server.node.proposer.barrier = no_leader
    assert summary(await server.ask("back.public.", tcp=tcp)) == "SERVFAIL RA"
    assert await metric(server, "aspen_dns_upstream_waiting") == 0


async def test_dht_fallback_keeps_the_read_barrier(tmp_path):
    async def no_leader(_consistency):
        raise NoLeader("no leader")

    dht = {"enable_dht_fallback": True, "dht_bootstrap_nodes": [f"{INSIDE}:{free_port()}"]}
    async with forwarder(tmp_path, **dht) as server:
        await server.create_zone("strict.", "host A 192.0.2.1", consistency="consistent")
        server.node.proposer.barrier = no_leader
        assert summary(await server.ask("host.strict.", source=OUTSIDE)) == "SERVFAIL"
        assert summary(await server.ask("www.public.")) == PUBLIC


@pytest.mark.parametrize("origin", [".", "aspen.local"])
@pytest.mark.parametrize(("staleness", "is_forwarded"), [("stale_failing", True), ("no_data", False)])
def test_forwarding_needs_data_but_no_leader(origin, staleness, is_forwarded):
    served = Served(origins=(origin,), forward_for=(INSIDE,))
    served.become(staleness)
    worker = Worker(served, forwards=True)
    assert worker.ask(query_for("www.public."), UNKNOWN_ADDRESS).rcode() != dns.rcode.NOERROR
    assert (worker.ask(query_for("www.public."), served.client) is None) == is_forwarded


# --- what is sent and returned ----------------------------------------------------------------


async def test_resolver_learns_only_the_question(server):
    options = [dns.edns.GenericOption(10, b"8 bytes!"), dns.edns.ECSOption("10.1.2.0", 24)]
    flags = dns.flags.RD | dns.flags.CD | dns.flags.AD
    reply = await server.ask("WwW.Public.", want_dnssec=True, flags=flags, options=options)
    (sent,) = server.first.queries
    assert sent.question[0].name.to_text() == "www.public."
    assert dns.flags.to_text(sent.flags) == "RD CD"
    assert sent.ednsflags == dns.flags.DO
    assert not sent.options
    assert summary(reply) == "NOERROR RA CD 198.51.100.1"
    assert reply.answer[0].name.to_text() == "WwW.Public."


async def test_each_query_has_a_new_id_and_port(server):
    for _ in range(8):
        await server.ask("www.public.", id=7)
    assert len({query.id for query in server.first.queries}) > 4
    assert len(set(server.first.ports)) > 4


@pytest.mark.parametrize("tcp", [False, True])
async def test_forwarded_reply_has_a_cookie(server, tcp):
    await eventually(lambda: server.node.dns.tcp.cookies() is not None)
    reply = await server.ask("www.public.", tcp=tcp, options=[dns.edns.GenericOption(10, b"8 bytes!")])
    (cookie,) = reply.options
    assert len(cookie.to_wire()) == 24


async def test_large_response_is_fetched_over_tcp(server):
    assert summary(await server.ask("big.public.", "TXT")) == "NOERROR TC RA"
    assert len((await server.ask("big.public.", "TXT", tcp=True)).answer[0]) == 10


async def test_client_without_edns_gets_no_opt_record(server):
    reply = await server.ask("www.public.", use_edns=False)
    assert summary(reply) == PUBLIC
    assert reply.edns == -1


async def test_mismatched_datagrams_are_ignored(server):
    def forge(response):
        forged = response.replace(bytes([198, 51, 100, 1]), bytes([203, 0, 113, 6]))
        send_from_another_port(forged, (INSIDE, server.first.ports[-1]))
        return [
            bytes([forged[0] ^ 1]) + forged[1:],  # Another ID.
            forged[:2] + bytes([forged[2] & 0x7F]) + forged[3:],  # Not a response.
            forged[:2] + bytes([forged[2] | 0x28]) + forged[3:],  # Another opcode.
            forged.replace(b"www", b"xxx"),
            forged.replace(b"public\0\0\1", b"public\0\0\2"),  # Another type.
            forged.replace(b"public\0\0\1\0\1", b"public\0\0\1\0\3"),  # Another class.
            forged[:3] + bytes([dns.rcode.NXDOMAIN]) + bytes(8),  # No question.
            forged[:5],
            response,
        ]

    server.first.tamper = forge
    assert summary(await server.ask("www.public.")) == PUBLIC
    assert not server.second.queries


def test_fuzzed_responses_are_rejected_or_rewritten():
    rng = random.Random(1)
    resolver = ScriptedResolver()
    queries = [query_for(name, "TXT", id=1, use_edns=0) for name in ("alias.public.", "back.public.", "no.")]
    signature = "CNAME 13 2 60 20300101000000 20200101000000 1 public. AAAA"
    samples = []
    for query in queries:
        response = resolver.respond(dns.message.from_wire(query))
        response.answer.append(dns.rrset.from_text("alias.public.", 60, "IN", "RRSIG", signature))
        response.answer.append(dns.rrset.from_text("public.", 60, "IN", "DNAME", "other."))
        response.authority.append(dns.rrset.from_text("public.", 60, "IN", "NSEC", "z.public. A"))
        proof_signature = signature.replace("CNAME", "NSEC")
        response.authority.append(dns.rrset.from_text("public.", 60, "IN", "RRSIG", proof_signature))
        samples.append((query, response.to_wire()))
    accepted = 0
    for _ in range(10_000):
        query, response = rng.choice(samples)
        mutant = bytearray(response)
        for _ in range(rng.randint(1, 3)):
            start = rng.randrange(len(mutant))
            byte = bytes([rng.choice((0, 1, 12, 46, 0xC0, rng.randrange(256)))])
            mutant[start : start + rng.choice((0, 1, 1, 1, 1, 9))] = byte
        matches_query(bytes(mutant), query)
        try:
            parsed = parse_response(bytes(mutant))
        except DnsWireError:
            continue
        accepted += 1
        names = [wire("alias.public."), *alias_targets(parsed, wire("alias.public."))]
        relevant = relevant_part(parsed, names, parse_query(query).qtype, claimed_domains(parsed, names))
        joined = join(only_aliases(relevant, names), parsed)
        assert len(write_reply(query, parse_query(query), joined, 150)) <= 150
        rewritten = parse_response(write_reply(query, parse_query(query), parsed, 65_535))
        assert rewritten.rcode == parsed.rcode
        assert data_in(rewritten) == data_in(parsed)
    assert accepted > 1_000


def data_in(response):
    return sorted(rdata for records in (*response.answer, *response.authority) for rdata in records.rdatas)


# --- failing resolvers ------------------------------------------------------------------------

REFERRAL = b"\xc0\x0c\x00\x02\x00\x01\x00\x00\x00\x3c\x00\x02\xc0\x0c"
FAILURES = {
    "servfail": lambda response: response[:3] + b"\x82" + response[4:],
    "refused": lambda response: response[:3] + b"\x85" + response[4:],
    "bare refusal": lambda response: response[:3] + b"\x05" + bytes(8),
    "referral": lambda response: response[:6] + b"\0\0\0\1\0\0" + response[12:28] + REFERRAL,
    "malformed": lambda response: response[:-3],
}


@pytest.mark.parametrize("failure", FAILURES)
async def test_next_resolver_is_asked_after_a_failure(server, failure):
    server.first.tamper = lambda response: [FAILURES[failure](response)]
    assert summary(await server.ask("www.public.")) == PUBLIC
    assert len(server.second.queries) == 1


async def test_nxdomain_is_final(server):
    assert summary(await server.ask("absent.public.")) == "NXDOMAIN RA"
    assert not server.second.queries


async def test_silent_resolver_is_asked_last_until_it_recovers(server, monkeypatch):
    set_limit(monkeypatch, "DNS_UPSTREAM_PROBE_MS", 10)
    set_limit(monkeypatch, "DNS_UPSTREAM_NEXT_MS", 50)
    server.first.is_silent = True
    assert summary(await server.ask("www.public.")) == PUBLIC
    check = await resolvers_check(server)
    assert check["status"] == "degraded"
    headline, _, details = check["reason"].partition(": ")
    assert headline == "a resolver is failing for this node"
    assert details.startswith(f"{server.first.address} has not answered since ")
    assert server.second.address not in details
    assert await metric(server, "aspen_dns_resolver_up", resolver=server.first.address) == 0

    set_limit(monkeypatch, "DNS_UPSTREAM_NEXT_MS", 60_000)
    await server.ask("www.public.")
    assert len(server.first.queries) == 1

    server.first.release()
    await wait_for_metric(server, "aspen_dns_resolver_up", 1, resolver=server.first.address)
    assert (await resolvers_check(server))["status"] == "healthy"
    await server.ask("www.public.")
    assert len(server.first.queries) == 2


async def test_resolver_that_recovers_between_probes_stays_monitored(server, monkeypatch):
    set_limit(monkeypatch, "DNS_UPSTREAM_PROBE_MS", 500)
    set_limit(monkeypatch, "DNS_UPSTREAM_NEXT_MS", 50)
    server.first.is_silent = server.second.is_silent = True
    with capture_logs() as logs:
        asking = asyncio.create_task(server.ask("www.public."))
        await eventually(lambda: server.second.held, "the first resolver has had its turn")
        server.first.release()
        assert summary(await asking) == PUBLIC
        await eventually(lambda: any(entry["event"] == "resolver_recovered" for entry in logs))


async def test_simultaneous_responses_count_once(server, monkeypatch):
    set_limit(monkeypatch, "DNS_UPSTREAM_NEXT_MS", 10)
    set_limit(monkeypatch, "DNS_UPSTREAM_TIMEOUT_MS", 60_000)
    resolvers = (server.first, server.second)
    server.first.is_silent = server.second.is_silent = True
    asking = asyncio.create_task(server.ask("www.public."))
    await eventually(lambda: server.second.queries)
    for resolver in resolvers:
        resolver.release()
    assert summary(await asking) == PUBLIC
    name = "aspen_dns_resolver_requests_total"
    assert (
        sum([await metric(server, name, resolver=each.address, result="answered") for each in resolvers]) == 1
    )


async def test_slow_resolver_can_still_answer(server, monkeypatch):
    set_limit(monkeypatch, "DNS_UPSTREAM_NEXT_MS", 10)
    set_limit(monkeypatch, "DNS_UPSTREAM_TIMEOUT_MS", 60_000)
    server.first.is_silent = True
    server.second.rcode = dns.rcode.SERVFAIL
    asking = asyncio.create_task(server.ask("www.public."))
    await eventually(lambda: server.second.queries)
    server.first.release()
    assert summary(await asking) == PUBLIC


@pytest.mark.parametrize(
    ("rcode", "reason"), [("REFUSED", "has refused recursion since"), ("FORMERR", "has returned only errors")]
)
async def test_resolver_that_fails_for_every_name_degrades_health(server, rcode, reason):
    server.first.rcode = dns.rcode.from_text(rcode)
    await server.ask("www.public.")
    await wait_for_metric(server, "aspen_dns_resolver_up", 0, resolver=server.first.address)
    assert reason in (await resolvers_check(server))["reason"]


@pytest.mark.parametrize(
    ("rcode", "given", "passed_on"), [("SERVFAIL", 6, 6), ("REFUSED", 15, 15), ("REFUSED", 18, 22)]
)
async def test_error_for_one_name_is_explained_and_is_no_fault(server, rcode, given, passed_on):
    probes = []

    def fail(wire):
        response = dns.message.from_wire(wire)
        if b"absent" in wire:
            response.use_edns(0, options=[dns.edns.EDEOption(given)])
            response.set_rcode(dns.rcode.from_text(rcode))
        else:
            probes.append(response)
        return [response.to_wire()]

    server.first.tamper = server.second.tamper = fail
    reply = await server.ask("absent.public.")
    assert (summary(reply), extended_errors(reply)) == ("SERVFAIL RA", [passed_on])
    await eventually(lambda: len(probes) == 2)
    assert (await resolvers_check(server))["status"] == "healthy"


async def test_lost_datagram_is_sent_again(server, monkeypatch):
    set_limit(monkeypatch, "DNS_UPSTREAM_RESEND_MS", 20)
    server.first.tamper = lambda response: [response] if len(server.first.queries) > 2 else []
    assert summary(await server.ask("www.public.")) == PUBLIC
    assert not server.second.queries


EDNS_REJECTIONS = {
    "formerr": lambda response: response[:3] + b"\x81" + response[4:],
    "notimp": lambda response: response[:3] + b"\x84" + response[4:],
    "header with counts": lambda response: response[:3] + b"\x81" + response[4:12],
    "servfail without opt": lambda response: response[:3] + b"\x82" + bytes(8),
}


@pytest.mark.parametrize("kind", EDNS_REJECTIONS)
async def test_query_is_repeated_without_edns(server, kind):
    queries = server.first.queries
    server.first.tamper = lambda response: [
        response if queries[-1].edns < 0 else EDNS_REJECTIONS[kind](response)
    ]
    assert summary(await server.ask("www.public.")) == PUBLIC
    assert [query.edns for query in queries] == [0, -1]
    assert not server.second.queries


async def test_unrelated_records_are_dropped(server):
    soa = "SOA a. b. 1 1 1 1 1"
    extras = [
        "host.corp. A 203.0.113.6",
        "other. A 203.0.113.6",
        "www.public. MX 1 other.",
        "corp. NS other.",
    ]
    extras += ["corp. DNAME other.", f"corp. {soa}", f"other. {soa}", "a.corp. NSEC z.corp. A"]
    extras += ["a.corp. RRSIG NSEC 13 2 60 20300101000000 20200101000000 1 corp. AAAA"]

    def pad(wire):
        response = dns.message.from_wire(wire)
        for owner, rrtype, data in (line.split(maxsplit=2) for line in extras):
            for section in (response.answer, response.authority):
                section.append(dns.rrset.from_text(owner, 60, "IN", rrtype, data))
        return [response.to_wire()]

    names = ("absent.public.", "alias.public.", "back.public.", "www.child.corp.", "absent.child.corp.")
    clean = [await server.ask(name, id=1) for name in names]
    assert clean[0].authority
    server.first.tamper = pad
    assert [await server.ask(name, id=1) for name in names] == clean
    assert not server.second.queries


@pytest.mark.parametrize("name", ["www.public.", "out.corp."])
async def test_servfail_if_all_resolvers_fail(server, monkeypatch, name):
    set_limit(monkeypatch, "DNS_UPSTREAM_NEXT_MS", 10)
    set_limit(monkeypatch, "DNS_UPSTREAM_TIMEOUT_MS", 30)
    server.first.is_silent = True
    server.second.transport.close()
    reply = await server.ask(name)
    assert summary(reply) == "SERVFAIL RA"
    assert extended_errors(reply) == [22]


# --- limits -----------------------------------------------------------------------------------


async def test_equal_questions_share_one_query(server):
    server.first.is_silent = True
    asking = asyncio.gather(server.ask("www.public."), server.ask("WWW.public."), server.ask("out.corp."))
    await wait_for_metric(server, "aspen_dns_upstream_shared_total", 2)
    server.first.release()
    assert all(summary(reply).endswith("198.51.100.1") for reply in await asking)
    assert len(server.first.queries) == 1


async def test_questions_with_other_flags_get_their_own_query(server):
    server.first.is_silent = True
    asking = asyncio.gather(server.ask("www.public."), server.ask("www.public.", want_dnssec=True))
    await wait_for_metric(server, "aspen_dns_upstream_waiting", 2)
    server.first.release()
    assert [summary(reply) for reply in await asking] == [PUBLIC, PUBLIC]
    assert {query.ednsflags for query in server.first.queries} == {0, dns.flags.DO}


async def test_one_client_gets_half_of_the_waiting_slots(tmp_path, monkeypatch):
    set_limit(monkeypatch, "DNS_UPSTREAM_WAITING", 4)
    async with forwarder(tmp_path, forward_for=["127.0.0.0/8"]) as server:
        server.first.is_silent = True
        waiting = asyncio.gather(server.ask("a.public."), server.ask("b.public."))
        await wait_for_metric(server, "aspen_dns_upstream_waiting", 2)
        assert summary(await server.ask("www.public.")) == "SERVFAIL RA"
        other_client = asyncio.create_task(server.ask("www.public.", source=OUTSIDE))
        await wait_for_metric(server, "aspen_dns_upstream_waiting", 3)
        server.first.release()
        assert summary(await other_client) == PUBLIC
        await waiting
        assert await metric(server, "aspen_dns_upstream_queries_total", result="limited") == 1


@pytest.mark.parametrize(("file_limit", "slots"), [(1_024, 256), (20_480, 512), (65_536, 1_024)])
async def test_waiting_slots_depend_on_the_file_limit(file_limit, slots):
    assert waiting_slots_per_client(file_limit) == slots


async def test_datagrams_far_above_the_limit_are_dropped(tmp_path, monkeypatch):
    set_limit(monkeypatch, "DNS_UPSTREAM_DATAGRAMS_PER_S", 0.001)
    set_limit(monkeypatch, "DNS_UPSTREAM_DATAGRAMS_BURST", 1)
    async with forwarder(tmp_path) as server:
        assert summary(await server.ask("www.public.")) == PUBLIC
        send_from_another_port(query_for("www.public."), (INSIDE, server.port))
        await wait_for_metric(server, "aspen_dns_udp_forwarded_dropped_total", 1)
        assert summary(await server.send(dns.update.UpdateMessage("corp."))) == "REFUSED"


async def test_answers_are_the_same_in_batches(tmp_path, monkeypatch):
    set_limit(monkeypatch, "DNS_BATCH_WINDOW_MS", 0)
    set_limit(monkeypatch, "DNS_UPSTREAM_BATCH_PER_S", 0)
    async with forwarder(tmp_path, workers=1) as server:
        await server.node.proposer.propose(publication("out 60 CNAME www.public."))
        for threshold in (0, 1e12, 0):  # The node switches to batches, and back.
            set_limit(monkeypatch, "DNS_UPSTREAM_BATCH_PER_S", threshold)
            replies = await asyncio.gather(*(server.ask(*question.split()) for question in ANSWERS))
            assert list(map(summary, replies)) == [inside for inside, _ in ANSWERS.values()]
        assert await metric(server, "aspen_dns_upstream_waiting") == 0


def test_flooding_client_leaves_a_reserve_for_others():
    worker = Worker(Served(forward_for=("10.0.0.0/8",)), forwards=True, now_s=0.0)
    query = query_for("www.public.")
    replies = [worker.ask_wire(query, bytes([10, 0, 0, 1])) for _ in range(2_000)]
    assert replies.count(None) == 1_700
    assert summary(dns.message.from_wire(replies[-1])) == "SERVFAIL RA"
    assert worker.ask_wire(query, bytes([10, 0, 0, 2])) is None


async def test_rate_limit_covers_tcp(tmp_path, monkeypatch):
    set_limit(monkeypatch, "DNS_UPSTREAM_PER_S", 0.001)
    set_limit(monkeypatch, "DNS_UPSTREAM_BURST", 1)
    async with forwarder(tmp_path) as server:
        assert summary(await server.ask("www.public.")) == PUBLIC
        assert summary(await server.ask("www.public.", tcp=True)) == "SERVFAIL RA"


async def test_waiting_queries_leave_room_for_updates(tmp_path, monkeypatch):
    set_limit(monkeypatch, "DNS_FORWARDED", 2)
    async with forwarder(tmp_path) as server:
        server.first.is_silent = True
        waiting = asyncio.create_task(server.ask("www.public."))
        await eventually(lambda: server.first.queries)
        assert summary(await server.send(dns.update.UpdateMessage("corp."))) == "REFUSED"
        server.first.release()
        await waiting


async def test_response_rate_limiting_applies(tmp_path):
    async with forwarder(tmp_path, rrl_rate=1, rrl_slip=1, rrl_exempt=[]) as server:
        replies = await asyncio.gather(*(server.ask("www.public.") for _ in range(30)))
        assert "NOERROR TC RA" in map(summary, replies)
        assert await metric(server, "aspen_dns_udp_slipped_total") > 0


# --- encrypted transports and proxies ---------------------------------------------------------


async def test_reply_over_tls_is_padded(tmp_path):
    https = HttpsConfig(port=0, dot_port=free_port(), enable_doq=False)
    async with forwarder(tmp_path, https_config=https):
        query = dns.message.make_query("www.public.", "A", use_edns=0, pad=128)
        reply = await dns.asyncquery.tls(query, INSIDE, timeout=30, port=https.dot_port, verify=False)
    assert summary(reply) == PUBLIC
    assert len(reply.wire) == 468


async def test_shared_http_caches_must_not_store_forwarded_answers(server):
    _, headers = await get(server, "/resolve?name=www.public")
    assert headers["Cache-Control"] == "private, max-age=60"


@pytest.mark.parametrize("header", ["X-Forwarded-For", "Forwarded", "Via", "X-Real-IP"])
async def test_untrusted_proxy_is_not_served(server, header):
    await server.create_zone("strict.", "out CNAME www.public.", consistency="consistent")
    for name in ("www.public", "out.strict"):
        page, _ = await get(server, f"/resolve?name={name}", {header: INSIDE})
        assert not json.loads(page)["RA"]
    assert not server.first.queries


async def test_trusted_proxy_must_identify_the_client(tmp_path):
    cases = [
        ({"X-Forwarded-For": "10.0.0.1"}, True),
        ({"Forwarded": "for=10.0.0.1", "X-Forwarded-For": "10.0.0.1"}, True),
        ({"X-Forwarded-For": "192.0.2.1"}, False),
        ({"X-Forwarded-For": "192.0.2.1, 10.0.0.1"}, False),  # The hop at 10.0.0.1 is an untrusted proxy.
        ({"Forwarded": "for=10.0.0.1", "X-Forwarded-For": "192.0.2.1"}, False),
        ({"Forwarded": "for=unknown"}, False),
        ({"X-Real-IP": "192.0.2.1"}, False),
        ({"X-Real-IP": "192.0.2.1", "X-Forwarded-For": "10.0.0.1"}, False),
        ({"X-Real-IP": "10.0.0.1", "X-Forwarded-For": "10.0.0.1"}, True),
    ]
    async with forwarder(tmp_path, trusted_proxies=(INSIDE,), forward_for=[INSIDE, "10.0.0.0/8"]) as server:
        for headers, is_forwarded in cases:
            page, _ = await get(server, "/resolve?name=www.public", headers)
            assert ("Answer" in json.loads(page)) == is_forwarded, headers


# --- the query log and the settings -----------------------------------------------------------


async def test_query_log_marks_forwarded_queries(tmp_path):
    log = tmp_path / "queries.jsonl"
    async with forwarder(tmp_path, query_log=str(log), query_log_every=1) as server:
        await server.ask("www.public.")
        await server.ask("out.corp.", tcp=True)
        await server.ask("host.corp.", tcp=True)
    lines = [json.loads(line) for line in log.read_text().splitlines()]
    assert [(line["transport"], line["zone"], line.get("forwarded")) for line in lines] == [
        ("udp", "other", True),
        ("tcp", "corp.", True),
        ("tcp", "corp.", None),
    ]


def validate(folder, **settings):
    usual = {"dns_port": 53, "forward_for": ["10.0.0.0/8", "fc00::/7"], "resolvers": ["192.0.2.1", "::1"]}
    return config_of(folder, usual | settings, node_id=1, cluster_secret=COOKIE).validate()


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"forward_for": ["0.0.0.0/0"]}, "open resolver"),
        ({"forward_for": ["::/0"]}, "open resolver"),
        ({"forward_for": ["10.0.0.1/0"]}, "open resolver"),
        ({"forward_for": ["0.0.0.0/1", "128.0.0.0/1"]}, "open resolver"),
        ({"forward_for": ["2000::/3"]}, "open resolver"),
        ({"forward_for": ["::ffff:0:0/96"]}, "IPv4-mapped"),
        ({"forward_for": ["lan"]}, "not an address or a network"),
        ({"resolvers": []}, "requires dns_server.resolvers"),
        ({"resolvers": ["dns.example"]}, "must be an IP address"),
        ({"resolvers": ["0.0.0.0"]}, "not the address of a single host"),
        ({"resolvers": ["192.0.2.1:0"]}, "not a host or host:port"),
        ({"resolvers": [f"192.0.2.{host}" for host in range(1, 10)]}, "at most 8"),
        ({"resolvers": ["127.0.0.1"]}, "own DNS address"),
        ({"resolvers": ["[::ffff:127.0.0.1]:53"]}, "own DNS address"),
        ({"resolvers": ["127.0.0.53"], "host": "::"}, "own DNS address"),
    ],
)
def test_unsafe_settings_are_rejected(tmp_path, settings, message):
    with pytest.raises(ConfigError, match=message):
        validate(tmp_path, **settings)


def test_resolver_may_share_the_host(tmp_path):
    assert validate(tmp_path, resolvers=["127.0.0.1:5335", "127.0.0.53"]) == validate(tmp_path)


def test_network_outside_the_acl_gets_a_warning(tmp_path):
    warnings = validate(tmp_path, query_acl=["10.1.0.0/16"])
    assert [warning for warning in warnings if "forward_for" in warning] == [
        "dns_server.forward_for: fc00::/7 has no effect, because query_acl refuses its queries"
    ]


async def test_own_address_is_rejected_after_binding(tmp_path):
    port = free_port()
    with pytest.raises(ConfigError, match="own DNS address"):
        async with forwarder(tmp_path, host="localhost", dns_port=port, resolvers=[f"{INSIDE}:{port}"]):
            pass
