"""A migration's dry run fails wherever the migration does."""

import base64
import socket

import pytest

from aspen.base import limits
from aspen.client import NodeClient
from aspen.client.zones import NodeZones
from aspen.dns.wire.name import name_from_text
from aspen.migrate import (
    ForwardDescription,
    KeyDescription,
    ServerDescription,
    ViewDescription,
    ZoneDescription,
    migrate,
)
from aspen.operations.zone_data import ZoneSettings
from aspen.tools.migrate.core.content import read_zone_file
from tests.support.real_node import real_node, url_of

pytestmark = pytest.mark.both_loops

HEAD = "$TTL 300\n@ SOA ns.invalid. admin 1 3600 600 604800 60\n@ NS ns.invalid.\n"
KEY = KeyDescription("new.", "hmac-sha256", base64.b64encode(bytes(32)).decode())
INSIDE = ViewDescription("inside", ("10.0.0.0/8",))


def zone(records="", name="example.com", reference="files", **fields):
    apex = name_from_text(name)
    return ZoneDescription(
        apex, records=read_zone_file(apex, (HEAD + records).encode()), reference=reference, **fields
    )


@pytest.fixture
def stopped():
    """An address that refuses connections."""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield bound.getsockname()


@pytest.fixture
async def node(tmp_path):
    async with real_node(tmp_path, dns={}) as running:
        yield running


@pytest.fixture
async def client(node):
    async with NodeClient(url_of(node)) as opened:
        yield opened


async def check_both_runs(client, server, expected):
    """`expected` has a part of the message for each subject that must need action."""
    for dry_run in (True, False):
        report = await migrate(client, server, dry_run=dry_run)
        found = {each.subject: each.message for each in report.findings if each.consequence.needs_action}
        assert found.keys() == expected.keys(), (dry_run, found)
        assert all(text in found[subject] for subject, text in expected.items()), (dry_run, found)
        assert not report.ok


async def test_rules_for_zones(client, stopped):
    zones = [
        zone(name="fine", settings=ZoneSettings(views=("inside",), transfer_keys=("new.",))),
        zone(name="long", settings=ZoneSettings(query_acl=tuple(f"10.0.{n}.0/24" for n in range(65)))),
        zone(name="variant", variants=[zone("* NS ns.invalid.", "variant", view="inside")]),
        zone(name="secondary", primaries=(f"127.0.0.1:{stopped[1]}#new.",)),
        zone(name="silent", reference="server"),
        zone("www 60 A 192.0.2.1\nwww 90 A 192.0.2.2", "ttls"),
        zone("www ALIAS fine.\nwww ALIAS ttls.", "aliases"),
    ]
    expected = {
        "long.": "at most 64",
        "variant.": "a wildcard can't be delegated",
        "secondary.": str(stopped[1]),
        "silent.": "no server accepts TCP connections",
        "ttls.": "www.ttls. A",
        "aliases.": "was skipped",
    }
    await check_both_runs(client, ServerDescription(stopped, zones, {"new.": KEY}, views=[INSIDE]), expected)


async def test_rules_for_views(client, stopped):
    await NodeZones(client).set_view("taken", networks=INSIDE.networks)
    count = limits.VIEW_SECONDARIES // 2 + 1
    halves = [
        ViewDescription(f"half{half}", secondaries=tuple(f"10.0.{half}.{n}" for n in range(count)))
        for half in (1, 2)
    ]
    country = ViewDescription("country", tuple(f"2001:db8:{n}::/48" for n in range(limits.VIEW_NETWORKS + 1)))
    private = zone(settings=ZoneSettings(views=("inside",)))
    expected = {
        "view inside": "belongs to the view taken",
        "view half2": "at most 256 secondaries",
        "view country": "at most 4,096 networks",
        "example.com.": "the view inside was not moved",
    }
    await check_both_runs(
        client, ServerDescription(stopped, [private], views=[INSIDE, *halves, country]), expected
    )


async def test_view_that_nobody_creates(client, stopped):
    server = ServerDescription(stopped, [zone(chosen_settings={"views": ["missing"]})])
    await check_both_runs(client, server, {"example.com.": "there is no view missing"})


@pytest.mark.source
async def test_rules_for_forwarding(node, client, stopped, monkeypatch):
    monkeypatch.setattr(limits, "FORWARD_RULE_COUNT", 1)
    ports = {"loop.": node.dns_address[1], "first.": stopped[1], "second.": stopped[1]}
    rules = [ForwardDescription(suffix, (f"127.0.0.1:{port}",)) for suffix, port in ports.items()]
    expected = {"loop.": "would loop", "second.": "at most 1 forwarding rules"}
    await check_both_runs(client, ServerDescription(stopped, forwards=rules), expected)


@pytest.mark.source
async def test_limits_that_zones_reach_together(client, stopped, monkeypatch):
    for name in (
        "base.limits.ZONES",
        "state.zones.apply.ZONES",
        "base.limits.ALIASES",
        "base.limits.VARIANT_RECORDS",
    ):
        monkeypatch.setattr(f"aspen.{name}", 2)
    large = zone("$GENERATE 1-3 h$ A 10.0.0.$", "a", view="inside")
    aliases = "one ALIAS www\ntwo ALIAS www\nwww A 192.0.2.1"
    zones = [zone(name="a", variants=[large]), zone(aliases, "b"), zone(aliases, "c")]
    zones += [zone(name="d"), zone(name="e")]
    expected = {"a.": "a variant can differ", "c.": "ALIAS", "e.": "has reached the limit"}
    await check_both_runs(client, ServerDescription(stopped, zones, views=[INSIDE]), expected)


async def test_problems_that_the_caller_adds_are_reported(client, stopped):
    server = ServerDescription(stopped, [zone(problems=["passed"])])
    server.zones[0].problems.append("appended")
    server.problems = ["assigned"]
    for dry_run in (True, False):
        report = await migrate(client, server, dry_run=dry_run)
        assert report.problems == ["assigned"]
        assert report.zones[0].problems[:2] == ["passed", "appended"]
        assert report.ok
