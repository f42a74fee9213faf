"""The statistics and watches of one real node."""

import asyncio
import os
import signal
import socket
from contextlib import ExitStack, closing

import dns.message
import dns.tsig
import dns.update
import pytest

from aspen.api import ForwardClient, ViewClient
from aspen.base import limits
from aspen.errors import FieldError, Overloaded
from aspen.nameserver.queries.core.summary import Grant, Selection, WatchFilter
from aspen.nameserver.queries.watches import check_filter
from aspen.nameserver.query_samples import Report, Sample, SampleChannel, WorkerChannel
from tests.support.dns.dns_servers import query_for
from tests.support.dns.forwarding import INSIDE, OUTSIDE, forwarder
from tests.support.node_handle import NodeHandle
from tests.support.pkarr.small_dht import running, signed_item
from tests.support.real_node import COOKIE, config_of
from tests.support.state.signed_packets import packet, somebody

pytestmark = pytest.mark.thorough

EVERYTHING = Selection()
SECRET = "c2VjcmV0IG9mIHNpeHRlZW4gYnl0ZXM="


def watching(site, selection=EVERYTHING, **conditions):
    return site.node.dns.queries.watch(WatchFilter(**conditions), selection)


async def summary_of(site, selection=EVERYTHING):
    return await site.node.dns.queries.summary("5m", selection, 100)


async def take(watch, count):
    """Return the next entries, of which none may be skipped."""
    entries = []
    while len(entries) < count:
        batch = await asyncio.wait_for(watch.next_batch(), 20)
        assert (batch.skipped, batch.is_estimate) == (0, False)
        entries += batch.entries
    return entries


async def flood(site, name, count, source=OUTSIDE):
    query = query_for(name)
    with socket.socket(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as udp:
        udp.bind((source, 0))
        for _ in range(count // 50):
            for _ in range(50):
                udp.sendto(query, (INSIDE, site.port))
            for _ in range(50):
                await asyncio.get_running_loop().sock_recv(udp, 4_096)


async def add_view(site, **definition):
    """Add the view `lan`, with a variant of `corp.` and the private zone `secret.corp.`."""
    await ViewClient(site.node).set_view("lan", networks=[INSIDE], **definition)
    await site.create_zone("secret.corp.", "db A 10.0.0.9")
    http = NodeHandle(site.node)
    assert (await http.send("PATCH", "/v1/zones/secret.corp", {"settings": {"views": ["lan"]}})).status == 200
    changes = [{"op": "set", "name": "db", "type": "CNAME", "data": ["db.secret.corp."]}]
    assert (await http.send("POST", "/v1/zones/corp..lan/records", {"changes": changes})).status == 200


@pytest.mark.parametrize(("workers", "tcp"), [(2, False), (0, False), (0, True)])
async def test_each_kind_of_answer_counts_once_and_names_its_source(tmp_path, workers, tcp):
    key_name = f"{'y' * 52}.aspen.local."
    expected = {
        "host.corp.": ("NOERROR", "zone", "corp.", ("A 192.0.2.1",)),
        "\\027\\255.corp.": ("NXDOMAIN", "zone", "corp.", ()),
        "www.public.": ("NOERROR", "forwarded", "", ("A 198.51.100.1",)),
        "out.corp.": ("NOERROR", "forwarded", "corp.", ("CNAME www.public.", "A 198.51.100.1")),
        "refused.public.": ("REFUSED", "none", "", ()),
        "www.strict.": ("NOERROR", "zone", "strict.", ("A 192.0.2.2",)),
        "web.service.aspen.local.": ("NXDOMAIN", "service", "aspen.local.", ()),
        key_name: ("NXDOMAIN", "packet", "aspen.local.", ()),
    }
    async with forwarder(tmp_path, workers=workers) as site:
        await site.create_zone("strict.", "www A 192.0.2.2", consistency="consistent")
        with watching(site) as watch:
            await site.send(dns.update.UpdateMessage("corp."), tcp=tcp)
            with socket.socket(type=socket.SOCK_DGRAM) as udp:
                stray_response = dns.message.make_response(dns.message.make_query("stray.corp.", "A"))
                udp.sendto(stray_response.to_wire(), (INSIDE, site.port))
            for name, (_, source, _, _) in expected.items():
                await site.ask(name.upper(), source=INSIDE if source == "forwarded" else OUTSIDE, tcp=tcp)
            entries = await take(watch, len(expected))
        assert {each.name: (each.rcode, each.source, each.zone, each.answers) for each in entries} == expected
        assert {entry.transport for entry in entries} == {"tcp" if tcp else "udp"}
        summary = await summary_of(site)
        assert {row.key: row.count for row in summary.names.rows} == dict.fromkeys(expected, 1)
        assert {row.key: row.count for row in summary.clients.rows} == {OUTSIDE: 6, INSIDE: 2}
        assert not summary.is_estimate


async def test_filters_find_every_match_during_a_flood(tmp_path):
    async with forwarder(tmp_path, workers=1) as site:
        await site.create_zone("sub.corp.", "host A 192.0.2.3")
        await add_view(site)
        with ExitStack() as stack:
            watches = [
                stack.enter_context(watch)
                for watch in (
                    watching(site, client="127.0.0.0/31"),
                    watching(site, client=f"::ffff:{INSIDE}"),
                    watching(site, name="A.rare.corp"),
                    watching(site, name="*.rare.corp"),
                    watching(site, type="any"),
                    watching(site, rcode="nxdomain"),
                    watching(site, Selection(zone="corp.")),
                    watching(site, Selection(view="lan")),
                    watching(site, Selection(grants=(Grant("corp.", "lan"),))),
                )
            ]
            stalled = stack.enter_context(watching(site))
            for _ in range(20):
                await flood(site, "host.sub.corp", 1_000)
                await site.ask("a.RARE.corp.", "ANY")
            for watch in watches:
                assert [entry.name for entry in await take(watch, 20)] == ["a.rare.corp."] * 20
            seen = 0
            while seen < 20_020:
                batch = await stalled.next_batch()
                assert not batch.is_estimate
                seen += len(batch.entries) + batch.skipped
            assert seen == 20_020
        summary = await summary_of(site)
        assert summary.is_estimate
        assert summary.names.rows[0].count == pytest.approx(20_000, rel=0.5)


async def test_watch_of_a_zone_shows_nothing_of_other_zones(tmp_path):
    async with forwarder(tmp_path) as site:
        await add_view(site)
        selection = Selection(grants=(Grant("corp."),))
        with watching(site, selection) as watch:
            await flood(site, "db.secret.corp", 2_000, source=INSIDE)
            await site.ask("db.corp.")
            await site.ask("out.corp.")
            await site.ask("db.secret.corp.", source=OUTSIDE)
            entries = await take(watch, 3)
        assert [(each.variant, each.source, each.answers, each.has_more_answers) for each in entries] == [
            ("lan", "zone", ("CNAME db.secret.corp.",), False),
            ("lan", "zone", ("CNAME www.public.",), False),
            ("", "zone", (), False),
        ]
        assert (await summary_of(site, selection)).total == 3


async def test_deleting_a_variant_does_not_show_its_last_answers_to_a_watch_of_the_zone(tmp_path):
    async with forwarder(tmp_path) as site:
        await add_view(site)
        with watching(site, Selection(grants=(Grant("corp.", ""),))) as watch:
            for tcp in (False, False, True):
                await site.ask("db.corp.", tcp=tcp)
            assert (await NodeHandle(site.node).send("DELETE", "/v1/zones/corp..lan")).status < 300
            await site.ask("host.corp.")
            assert [entry.name for entry in await take(watch, 1)] == ["host.corp."]


async def test_names_that_a_rule_forwards_do_not_count_for_the_zone_above(tmp_path):
    async with forwarder(tmp_path) as site:
        await ForwardClient(site.node).set_forward("ad.corp", [site.first.address])
        await site.ask("inside.ad.corp.")
        await site.ask("outside.ad.corp.", source=OUTSIDE)
        assert (await summary_of(site)).total == 2
        summary = await summary_of(site, Selection(grants=(Grant("corp."),)))
        assert [row.key for row in summary.names.rows] == ["outside.ad.corp."]


@pytest.mark.parametrize("source", [INSIDE, OUTSIDE])
async def test_answers_from_the_dht_count_once(tmp_path, source):
    owner = somebody(1)
    signed = packet(by=owner)
    async with running(INSIDE) as (_, dht):
        for node in dht:
            node.item = signed_item(owner, signed.payload[72:], signed.timestamp_us)
        bootstrap = ["{}:{}".format(*dht[0].address)]
        async with forwarder(tmp_path, enable_dht_fallback=True, dht_bootstrap_nodes=bootstrap) as site:
            with watching(site) as watch:
                for tcp in (False, True):
                    await site.ask(f"{signed.z32}.aspen.local.", source=source, tcp=tcp)
                entries = await take(watch, 2)
            assert {(each.client, each.rcode, each.source) for each in entries} == {
                (source, "NOERROR", "packet")
            }
            assert (await summary_of(site)).total == 2


async def test_signed_queries_and_transfers_count_for_the_view_that_answers_them(tmp_path):
    async with forwarder(tmp_path) as site:
        body = {"algorithm": "hmac-sha256", "secret": SECRET}
        assert (await NodeHandle(site.node).send("PUT", "/v1/tsig-keys/lan", body)).status < 300
        await add_view(site, keys=["lan"])
        with watching(site) as watch:
            query = dns.message.make_query("db.secret.corp.", "A")
            query.use_tsig(dns.tsig.Key("lan.", SECRET))
            await site.send(query, source=OUTSIDE)
            await site.ask("corp.", "AXFR", tcp=True)
            assert [(each.zone, each.view) for each in await take(watch, 2)] == [
                ("secret.corp.", "lan"),
                ("corp.", ""),
            ]


async def test_crash_of_a_worker_makes_counts_estimates_and_its_successor_keeps_watching(tmp_path):
    async with forwarder(tmp_path, workers=1) as site:
        with watching(site, name="host.corp") as watch:
            os.kill(site.node.dns.udp.pids[0], signal.SIGKILL)
            assert (await watch.next_batch()).is_estimate
            await site.ask("host.corp.")
            assert len(await take(watch, 1)) == 1
        assert (await summary_of(site)).is_estimate


def test_worker_reports_what_it_has_dropped_for_a_stalled_node():
    report = Report(counted=[Sample("udp", b"", None, b"", False, bytes(255), 1, 0, 0, 1)] * 64)
    with closing(SampleChannel()) as channel:
        worker = WorkerChannel(channel.worker_end)
        for _ in range(200):
            worker.send(report)
        losses = []
        while (received := channel.receive()) is not None:
            losses.append(received.follows_loss)
            worker.send_backlog()
    assert 50 < losses.index(True) == len(losses) - 1 < 100


def test_log_samples_that_a_stalled_node_has_missed_are_counted():
    samples = [Sample("udp", b"", None, b"", False, bytes(255), 1, 0, 0, 1)] * 64
    logged = 0
    unlogged = 0
    with closing(SampleChannel()) as channel:
        worker = WorkerChannel(channel.worker_end)
        for burst in (200, 2):
            for _ in range(burst):
                worker.send(Report(logged=samples, unlogged=1))
            while (received := channel.receive()) is not None:
                logged += len(received.logged)
                unlogged += received.unlogged
                worker.send_backlog()
    assert logged < unlogged == 202 * 65 - logged


async def test_addresses_answers_and_watches_are_limited(tmp_path):
    async with forwarder(tmp_path, query_client_ipv4_bits=24) as site:
        await site.create_zone("many.", "".join(f"@ A 192.0.2.{number}\n" for number in range(9)))
        with ExitStack() as stack:
            with pytest.raises(FieldError, match=r"watch 127\.0\.0\.0/24 instead"):
                stack.enter_context(watching(site, client=INSIDE))
            for _ in range(limits.QUERY_WATCHES):
                stack.enter_context(watching(site))
            with pytest.raises(Overloaded):
                stack.enter_context(watching(site))
        with watching(site, client="127.0.0.0/24") as watch:
            await site.ask("many.")
            await site.ask("big.public.", "TXT", tcp=True)
            entries = await take(watch, 2)
        assert [(len(entry.answers), entry.has_more_answers) for entry in entries] == [(4, True), (3, True)]
        assert entries[0].client == (await summary_of(site)).clients.rows[0].key == "127.0.0.0/24"


@pytest.mark.parametrize("is_enabled", [True, False])
async def test_metric_counts_types_unless_statistics_are_off(tmp_path, is_enabled):
    async with forwarder(tmp_path, query_statistics=is_enabled, query_log_every=1) as site:
        for rrtype in ("A", "TYPE4000", "TYPE4001"):
            await site.ask("host.corp.", rrtype)
        lines = (await NodeHandle(site.node).send("GET", "/metrics")).body.decode().splitlines()
    metric = "aspen_dns_type_queries_total"
    expected = [f'{metric}{{type="A"}} 1.0', f'{metric}{{type="other"}} 2.0']
    assert [line for line in lines if line.startswith(metric)] == (expected if is_enabled else [])
    assert 'aspen_dns_zone_queries_total{zone="corp."} 3.0' in lines


@pytest.mark.parametrize(
    "text", ["", "a..b", "9" * 5_000, "\ud800"], ids=["empty", "dots", "long", "surrogate"]
)
@pytest.mark.parametrize("field", ["client", "name", "type", "rcode"])
def test_invalid_filter_names_its_field(field, text):
    with pytest.raises(FieldError) as caught:
        check_filter(WatchFilter(**{field: text}))
    assert caught.value.field == field


@pytest.mark.parametrize("every", [0, 1])
def test_query_log_without_sampling_gets_a_warning(tmp_path, every):
    config = config_of(
        tmp_path, {"query_log": "queries.jsonl", "query_log_every": every}, node_id=1, cookie=COOKIE
    )
    assert any("query_log has no effect" in warning for warning in config.validate()) == (every == 0)
