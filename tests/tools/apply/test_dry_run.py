"""A node tries a plan without any effect, foresees its warnings, and tells a token only what it may read."""

import asyncio
import json

import pytest

from aspen.apply import apply
from aspen.client import NodeClient
from aspen.errors import ClientError, ConfigError
from tests.support.real_node import set_limit, url_of
from tests.tools.apply.test_apply import ENVIRONMENT, EVERYTHING, FILES, HEAD, VARIANT, VIEW, ZONE, Site, site

__all__ = ["site"]

SECOND = '[zones."b.test"]\nfile = "b.zone"\n'


async def plan_as(site: Site, access: dict, **options):
    token = (await site.client.token_put("planner", access))["token"]
    async with NodeClient(url_of(site.node), token=token) as client:
        return await apply(client, site.path, dry_run=True, force=True, **options)


async def test_a_plan_writes_nothing_and_asks_no_server(site: Site) -> None:
    connections = []
    async with await asyncio.start_server(
        lambda *streams: connections.append(streams), "127.0.0.1"
    ) as server:
        address = "{}:{}".format(*server.sockets[0].getsockname())
        secondary = f'[zones."s.test"]\nprimaries = ["{address}"]\n'
        site.write(EVERYTHING.replace("127.0.0.1:5399", address) + secondary, **FILES)
        index = site.node.proposer.freshness().applied_index
        report = await site.apply(dry_run=True)
    assert {step.kind for step in report.steps} >= {"zone", "signing", "view", "forward", "token", "grant"}
    assert (site.node.proposer.freshness().applied_index, connections) == (index, [])


async def test_a_plan_has_the_warnings_about_zones_that_the_directory_lacks(site: Site) -> None:
    site.write(ZONE + SECOND, a=HEAD + "db A 192.0.2.1\nx TXT x\ny TXT y", b=HEAD + "www ALIAS db.a.test.")
    await site.apply()
    site.write(ZONE, a=HEAD + "x TXT x\ny TXT y")
    planned = await plan_as(site, {"read": ["zone:*"]})
    assert planned.new_warnings == ["b.test.: www.b.test. ALIAS: db.a.test. has no addresses"]
    assert (await site.apply()).warnings == planned.warnings
    (finding,) = (await site.zones.check("b.test"))["findings"]
    assert planned.new_warnings[0].endswith(finding["reason"])


async def test_a_plan_warns_of_signing_without_the_previous_keys(site: Site) -> None:
    async def signed_zone():
        yield f"{HEAD}@ DNSKEY 257 3 15 {'A' * 43}=\n".encode()

    await site.zones.import_zone("a.test", signed_zone, drop_dnssec=True)
    site.write(ZONE + 'dnssec.parents = ["127.0.0.1:5399"]', a=HEAD)
    with pytest.raises(ClientError, match="is not among the DNSKEY records"):
        await site.apply(strict=True)
    report = await site.apply()
    assert [text.startswith("a.test.: ") for text in report.notes] == [True]


async def test_a_plan_finds_a_secret_that_is_in_use(site: Site) -> None:
    await site.client.token_put("other", {"read": ["zone:*"], "secret": ENVIRONMENT["TOKEN_CI"]})
    site.write('[tokens.ci]\nread = ["zone:*"]\nsecret_env = "TOKEN_CI"')
    with pytest.raises(ConfigError, match=r"line 1: tokens\.ci: .*secret"):
        await site.apply(dry_run=True)


async def test_a_check_is_pruned(site: Site) -> None:
    site.write('[checks.web]\ncheck = "tcp:5399"\naddresses = ["192.0.2.1"]')
    await site.converge()
    site.write("")
    assert await site.converge(prune=True) == ["delete check web"]


async def test_a_limited_token_cannot_publish_a_zone_that_it_may_not_read(site: Site) -> None:
    child = '[zones."lan.a.test"]\nfile = "a.zone"\nquery_acl = ["10.0.0.0/8"]\n'
    site.write(ZONE + child, a=HEAD)
    await site.apply()
    site.write(ZONE + 'dnssec.parents = ["127.0.0.1:5399"]')
    with pytest.raises(ConfigError, match="nameservers of another zone") as raised:
        await plan_as(site, {"write": ["zone:a.test"]})
    assert "lan." not in str(raised.value)


async def test_the_reader_of_one_zone_cannot_probe_the_views(site: Site) -> None:
    site.write(VIEW + 'secondaries = ["10.0.0.1"]\n' + ZONE + 'views = ["inside"]', a=HEAD)
    await site.apply()
    reports = []
    for guess in ("10.0.0.1", "192.0.2.1"):
        site.write(ZONE + f'views = ["inside"]\ntransfer_acl = ["{guess}"]', a=HEAD + "x CNAME gone")
        reports.append(await plan_as(site, {"read": ["zone:a.test"]}))
        await site.client.token_delete("planner")
    assert reports[0].warnings == reports[1].warnings
    assert reports[0].warnings[0].startswith("only the records were checked")
    assert "no such name" in reports[0].new_warnings[0]
    assert reports[0].changes[-1].diff == ["+ x.a.test. 300 CNAME gone.a.test."]


async def events(client: NodeClient, method: str, target: str, body: str = "") -> list[dict]:
    plan = {"requests": [{"method": method, "target": target, "body": body}]}
    response = await client.request("POST", "/v1/plan", body=json.dumps(plan).encode())
    return [json.loads(line) for line in response.body.splitlines()]


async def test_a_plan_reveals_no_other_zone_and_takes_only_writes(site: Site) -> None:
    site.write(ZONE + SECOND, a=HEAD, b=HEAD + "secret A 10.0.0.1")
    await site.apply()
    token = (await site.client.token_put("reader", {"read": ["zone:a.test"]}))["token"]
    async with NodeClient(url_of(site.node), token=token) as client:
        for method, target in (("POST", "/v1/zones/b.test/import"), ("DELETE", "/v1/tokens/reader")):
            event, _ = await events(client, method, target, HEAD)
            assert (event["type"], "may not" in event["forbidden"]) == ("tried", True)
        for method, target in (("GET", "/v1/zones/a.test"), ("DELETE", "/v1/zones/a.test?if%5Funchanged=x")):
            with pytest.raises(ClientError, match="a plan can't have the request"):
                await events(client, method, target)


@pytest.mark.source
async def test_a_plan_that_needs_too_much_memory_is_refused(site: Site, monkeypatch) -> None:
    set_limit(monkeypatch, "PLAN_STORED_BYTES", 2_000)
    site.write(ZONE, a=HEAD + "$GENERATE 1-200 h$ A 192.0.2.$")
    with pytest.raises(ClientError, match="too large to plan"):
        await site.apply()
    assert await site.zones.list_all() == []


async def test_a_plan_that_is_cut_off_changes_nothing(site: Site, monkeypatch) -> None:
    """A proxy that speaks HTTP/1.0 to the node turns a broken connection into a complete response."""
    parts = site.client.parts

    async def cut_off(path, *arguments, **options):
        body = b"".join([chunk async for chunk in parts(path, *arguments, **options)])
        yield body.splitlines(keepends=True)[0] if path == "/v1/plan" else body

    site.write(VIEW + ZONE + 'views = ["inside"]', a=HEAD)
    await site.apply()
    site.write(VIEW + ZONE)
    monkeypatch.setattr(site.client, "parts", cut_off)
    with pytest.raises(ClientError, match="didn't finish the plan"):
        await site.apply()
    assert (await site.zones.show("a.test"))["settings"]["views"] == ["inside"]


async def test_a_stalled_upload_does_not_delay_the_plans_of_others(site: Site) -> None:
    token = (await site.client.token_put("slow", {"read": ["zone:*"]}))["token"]
    _, writer = await asyncio.open_connection(site.client.base.host, site.client.base.port)
    head = f"POST /v1/plan HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token}\r\n"
    writer.write(f"{head}Content-Length: 100\r\n\r\n{{".encode())
    site.write(ZONE, a=HEAD)
    assert await site.converge() == ["create zone a.test."]
    writer.close()


async def test_a_variant_can_gain_a_warning_that_its_zone_has(site: Site) -> None:
    site.write(VIEW + ZONE + VARIANT, a=HEAD + "m MX 1 t", inside="t 60 A 10.0.0.1\nu 60 TXT u")
    await site.apply()
    site.write(inside="u 60 TXT u")
    (warning,) = (await site.apply(dry_run=True)).new_warnings
    assert "in a.test..inside: m.a.test. MX" in warning


async def test_an_old_doubt_about_a_changed_record_is_not_new(site: Site) -> None:
    head = HEAD.replace("1209600 300", "1209600 172800")
    site.write(ZONE, a=head)
    assert sum("negative TTL" in text for text in (await site.apply()).new_warnings) == 1
    site.write(a=head.replace("hostmaster", "admin"))
    assert (await site.apply(dry_run=True)).new_warnings == []
