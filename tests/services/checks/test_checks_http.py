"""Health-checked addresses on a real node. It probes only loopback servers that the test has started."""

import asyncio
import base64
import json
import socketserver
import ssl
from collections import Counter
from contextlib import AsyncExitStack

import pytest
from aiohttp import web

from aspen.api import CheckClient, CheckConfig, KvClient, WriteCommand
from aspen.client import NodeClient, Services
from aspen.errors import CheckError, ClientError, ClientNotFound, HttpError, OutcomeUnknown
from aspen.state.kv.commands import KvSet
from aspen.state.settings import SettingPut
from tests.support.e2e.load import in_background
from tests.support.e2e.ports import free_port
from tests.support.lab.failover import make_certificate
from tests.support.waiting import eventually

pytestmark = [pytest.mark.thorough, pytest.mark.both_loops]

A = "127.0.0.1"
B = "127.0.0.2"
SPARE = "127.0.0.3"
FAST = {"every_ms": 200, "timeout_ms": 200, "failures": 2, "successes": 1}
PATIENT = {"every_ms": 60_000}
"""For tests of the first result, which must not time out on a busy machine."""
INSTANCE_KEY = "aspen/services/web/127-0-0-1"


class Site:
    """A web server on three loopback addresses."""

    def __init__(self, stack: AsyncExitStack) -> None:
        self.stack = stack
        self.port = 0
        self.broken: set[str] = set()
        self.hits: Counter[str] = Counter()
        """The number of requests for each path."""
        self.seen: set[tuple[str, str]] = set()
        """The address and the `Host` header of each request."""

    async def start(self, tls: ssl.SSLContext | None = None) -> None:
        runner = web.ServerRunner(web.Server(self.answer, handler_cancellation=True))
        await runner.setup()
        self.stack.push_async_callback(runner.cleanup)
        self.port = free_port()  # a port that the kernel picks for one address may be in use on another
        for address in (A, B, SPARE):
            await web.TCPSite(runner, address, self.port, ssl_context=tls).start()

    async def answer(self, request: web.BaseRequest) -> web.Response:
        address = request.get_extra_info("sockname")[0]
        self.hits[request.raw_path] += 1
        self.seen.add((address, request.host))
        if request.path == "/moved":
            return web.Response(status=302, headers={"Location": f"http://{A}:{self.port}/"})
        if request.path == "/silent":
            await asyncio.Event().wait()
        return web.Response(status=503 if address in self.broken else 200, text="a private body")

    def url(self, path: str = "/") -> str:
        return f"http://www.example.com:{self.port}{path}"


@pytest.fixture
async def site():
    async with AsyncExitStack() as stack:
        site = Site(stack)
        await site.start()
        yield site


@pytest.fixture
async def check_node(site, nodes):
    return await nodes.start("first", check_local=True, CHECK_POLL_MS=20)


@pytest.fixture
async def services(check_node):
    async with NodeClient(check_node.url) as client:
        yield Services(client)


async def check(services, url: str, *addresses: str, service: str = "web", **fields):
    await services.check(service, CheckConfig(url, addresses, **fields))
    return await services.check_status(service, wait_ms=30_000)


async def wait_served(services, *addresses: str) -> None:
    async with asyncio.timeout(30):
        listing = await services.instances("web", passing=True)
        while {instance.addresses[0] for instance in listing.instances} != set(addresses):
            listing = await services.instances("web", passing=True, after=listing.revision, wait_ms=30_000)


async def let_probes_run(services, site) -> None:
    """Wait for three probes of another service."""
    await services.check("clock", CheckConfig(site.url("/clock"), (A,), **FAST))
    enough = site.hits["/clock"] + 3
    await eventually(lambda: site.hits["/clock"] >= enough)


async def test_addresses_fail_over_and_return(services, site):
    await check(services, site.url(), A, B, backups=(SPARE,), **FAST)
    await wait_served(services, A, B)
    for broken, served in (({A}, [B]), ({A, B}, [SPARE]), ({A, B, SPARE}, [A, B]), ({B}, [A])):
        site.broken = broken
        await wait_served(services, *served)


async def test_status_has_votes_and_changes(services, site):
    site.broken = {A}
    status = await check(services, site.url(), A, B, **PATIENT)
    failing, passing = status.addresses
    assert (status.mode, status.settled, status.voters) == ("primary", True, (1,))
    assert (failing.state, failing.in_dns, failing.last_failure) == ("failing", False, "status 503")
    assert (passing.state, passing.in_dns, passing.passes) == ("passing", True, 1)
    assert [(vote.node_id, vote.verdict) for vote in failing.votes] == [(1, "failing")]
    assert {(change.address, change.reason) for change in status.changes} >= {(A, "status 503")}


async def test_metrics_have_each_address(check_node, services, site):
    site.broken = {A}
    await check(services, site.url(), A, B, **PATIENT)
    metrics = (await check_node.get("/metrics")).body.decode()
    assert 'aspen_check_passing{id="127-0-0-1",service="web"} 0.0' in metrics
    assert 'aspen_check_passing_votes{id="127-0-0-2",service="web"} 1.0' in metrics
    assert 'aspen_check_mode{mode="primary",service="web"} 1.0' in metrics


async def test_host_of_the_url_is_never_connected_to(services, site):
    await check(services, f"http://{SPARE}:{site.port}/", A, via={A: B}, **PATIENT)
    assert site.seen == {(B, f"{SPARE}:{site.port}")}
    await wait_served(services, A)


@pytest.mark.parametrize(
    ("path", "fields", "failure"),
    [
        ("/", {"contains": "private"}, ""),
        ("/", {"contains": "public"}, "the response doesn't contain the expected text"),
        ("/moved", {}, "status 302"),
        ("/silent", {"timeout_ms": 50}, "no answer within 0.05 s"),
    ],
)
async def test_http_probe(services, site, path, fields, failure):
    status = await check(services, site.url(path), A, **PATIENT, **fields)
    assert status.addresses[0].last_failure == failure


async def test_url_is_sent_as_written(services, site):
    await check(services, site.url("/a/../%7e?b=%2F"), A, **PATIENT)
    assert list(site.hits) == ["/a/../%7e?b=%2F"]


async def test_tcp_probe(services, site):
    await check(services, f"tcp:{site.port}", A, **FAST)
    await wait_served(services, A)
    await site.stack.aclose()
    status = await eventually(
        lambda: services.check_status("web"),
        "the address fails",
        until=lambda status: status.addresses[0].state == "failing",
    )
    assert status.addresses[0].last_failure == "connection refused"


async def test_invalid_responses_are_not_quoted(services):
    async def answer(reader, writer) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"a private banner\r\n\r\n")
        writer.close()

    async with await asyncio.start_server(answer, A, 0) as server:
        port = server.sockets[0].getsockname()[1]
        status = await check(services, f"http://www.example.com:{port}/", A, **PATIENT)
    assert status.addresses[0].last_failure == "the response doesn't start with an HTTP/1 status line"


async def test_https_probe_verifies_the_name(services, site, tmp_path, monkeypatch):
    pem = await asyncio.to_thread(make_certificate, tmp_path, "www.example.com")
    monkeypatch.setenv("SSL_CERT_FILE", str(pem))
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(pem)
    await site.start(tls)
    right = await check(services, f"https://www.example.com:{site.port}/", A, service="right", **PATIENT)
    other_url = f"https://other.example.com:{site.port}/"
    wrong = await check(services, other_url, A, service="wrong", **PATIENT)
    insecure = await check(services, other_url, A, service="insecure", insecure=True, **PATIENT)
    assert (right.mode, insecure.mode) == ("primary", "primary")
    assert wrong.addresses[0].last_failure.startswith("invalid certificate: Hostname mismatch")


async def test_tls_error_after_the_handshake_is_reported(services, tmp_path):
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(await asyncio.to_thread(make_certificate, tmp_path, "www.example.com"))

    class AnswersWithoutTls(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with tls.wrap_socket(self.request.dup(), server_side=True) as encrypted:
                encrypted.recv(65_536)
                self.request.sendall(b"HTTP/1.1 200 OK\r\n\r\n")

    with socketserver.TCPServer((A, 0), AnswersWithoutTls) as server:
        server.timeout = 0.05
        url = f"https://www.example.com:{server.server_address[1]}/"
        with in_background(server.handle_request):
            status = await check(services, url, A, insecure=True, **PATIENT)
    assert status.addresses[0].last_failure.startswith("TLS error: ")


async def test_equal_checks_are_made_once(services, site):
    await check(services, site.url(), A, **PATIENT)
    status = await check(services, site.url(), A, service="other", **PATIENT)
    assert (status.mode, site.hits["/"]) == ("primary", 1)


async def test_drain_brings_in_the_backup(services, site):
    await check(services, site.url(), A, backups=(SPARE,), **PATIENT)
    await services.drain("web", "127-0-0-1")
    await wait_served(services, SPARE)
    await services.undrain("web", "127-0-0-1")
    await wait_served(services, A)


async def test_a_drain_ends_when_its_address_is_removed(services, site):
    await check(services, site.url(), A, B, **PATIENT)
    await services.drain("web", "127-0-0-1")
    await services.drain("web", "127-0-0-2")
    await check(services, site.url(), A, **PATIENT)
    status = await check(services, site.url(), A, B, **PATIENT)
    assert [address.drained for address in status.addresses] == [True, False]
    await services.uncheck("web")
    await check(services, site.url(), A, B, **PATIENT)
    await wait_served(services, A, B)


async def test_a_ballot_keeps_its_lease_while_writes_time_out(nodes, check_node, services, site, monkeypatch):
    node = check_node.node
    propose = node.proposer.propose
    ballots = []

    async def slow_propose(command):
        if not isinstance(command, KvSet):
            return await propose(command)
        ballots.append(command)
        if site.broken:
            await asyncio.Event().wait()
        await propose(command)
        raise OutcomeUnknown("no quorum confirmed the write in time")

    monkeypatch.setattr(node.proposer, "propose", slow_propose)
    await check(services, site.url(), A, **FAST)
    await wait_served(services, A)
    site.broken = {A}
    await eventually(lambda: b"failing" in ballots[-1].pairs[0][1])
    nodes.limit(CHECK_LEASE_MS=100, CHECK_SLOW_BALLOT_MS=1)  # The existing lease keeps its TTL.
    renewals = node.lease_keeper.renewals.total()
    await eventually(lambda: node.lease_keeper.renewals.total() > renewals + 1)
    assert sum(bool(ballot.ttl_ms) for ballot in ballots) == 1
    assert any("verdicts aren't being committed" in reason for reason in node.health.health().reasons)


async def test_a_new_list_replaces_the_old_one(services, site):
    await check(services, site.url(), A, **PATIENT)
    written = await services.check("web", CheckConfig(site.url(), (B,), **PATIENT))
    assert (written.added, written.removed) == ((B,), (A,))
    await services.check_status("web", wait_ms=30_000)
    assert [instance.id for instance in (await services.instances("web")).instances] == ["127-0-0-2"]


async def test_uncheck_ends_the_probes(nodes, check_node, services, site):
    nodes.limit(CHECK_REMOVE_MS=5_000)
    await check(services, site.url(), A, B, **FAST)
    assert (await services.uncheck("web")).removed == (A, B)
    hits = site.hits["/"]
    assert (await KvClient(check_node.node).scan("aspen/")).entries == ()
    await let_probes_run(services, site)
    assert site.hits["/"] == hits


async def test_dry_run_changes_nothing(services, site):
    written = await services.check("web", CheckConfig(site.url(), (A,)), dry_run=True)
    assert (written.added, written.failover_ms) == ((A,), 20_000)
    assert written.names[0].startswith("web.service.")
    with pytest.raises(ClientNotFound):
        await services.check_status("web")


async def test_steady_verdicts_write_nothing(check_node, services, site):
    site.broken = {B}
    await check(services, site.url(), A, B, **FAST | {"failures": 100})
    await wait_served(services, A)
    await services.check_status("web", wait_ms=30_000)
    revision = check_node.node.kv.revision()
    enough = site.hits["/"] + 6
    await eventually(lambda: site.hits["/"] >= enough)
    assert check_node.node.kv.revision() == revision


async def test_loopback_is_rejected_without_check_local(nodes, site):
    node = await nodes.start()
    response = await node.put("/v1/checks/web", json.dumps({"check": site.url(), "addresses": [A]}).encode())
    assert (response.status, "check_local" in response.json["reason"]) == (400, True)


async def test_a_voter_without_check_local_abstains(nodes, check_node, services, site):
    await check(services, site.url(), A, **PATIENT)
    await check_node.stop()
    site.hits.clear()
    restarted = await nodes.start("first")
    await eventually(
        lambda: any("too few voters" in reason for reason in restarted.node.health.health().reasons)
    )
    (address,) = (await CheckClient(restarted.node).check_status("web")).addresses
    assert (address.votes[0].verdict, address.in_dns) == ("abstaining", True)
    assert not site.hits


async def test_a_registered_instance_keeps_its_id(check_node, services, site):
    await check_node.put("/v1/services/web/127-0-0-1", b'{"addresses":["192.0.2.7"]}')
    with pytest.raises(ClientError, match="registered itself"):
        await services.check("web", CheckConfig(site.url(), backups=(A,)))


async def test_registered_instances_combine_only_with_backups(check_node, services, site):
    await check_node.put("/v1/services/web/own", b'{"addresses":["192.0.2.7"]}')
    await services.check("web", CheckConfig(site.url(), backups=(B,)))
    with pytest.raises(ClientError, match="can only have checked backups"):
        await services.check("web", CheckConfig(site.url(), (A,), backups=(B,)))
    assert (await check_node.send("PUT", "/v1/services/web/two", {"addresses": [SPARE]})).status == 200


@pytest.mark.parametrize("overtaken", [SettingPut, KvSet])
async def test_one_of_a_racing_check_and_registration_fails(check_node, site, overtaken):
    requests = {
        SettingPut: ("/v1/checks/web", {"check": site.url(), "addresses": [A]}),
        KvSet: ("/v1/services/web/own", {"addresses": ["192.0.2.7"]}),
    }
    later = requests.pop(overtaken)
    (earlier,) = requests.values()

    async def overtake(command):
        if isinstance(command, overtaken):
            check_node.instead = None
            assert (await check_node.send("PUT", *earlier)).status == 200
        return await check_node.propose(command)

    check_node.instead = overtake
    assert (await check_node.send("PUT", *later)).status == 409
    has_check = (await check_node.send("GET", "/v1/checks/web")).status == 200
    has_instance = check_node.node.kv.get(b"aspen/services/web/own") is not None
    assert (has_check, has_instance) == (overtaken is KvSet, overtaken is SettingPut)


async def test_an_overwritten_instance_is_restored(check_node, services, site):
    await check(services, site.url(), A, **PATIENT)
    await KvClient(check_node.node).write(WriteCommand.Set(INSTANCE_KEY, '{"addresses":["192.0.2.7"]}'))
    await wait_served(services, A)


async def test_embedded_api(check_node, site):
    checks = CheckClient(check_node.node)
    await checks.check("web", CheckConfig(site.url(), (A,), **PATIENT))
    assert (await checks.check_status("web", wait_ms=30_000)).mode == "primary"
    assert [(summary.service, summary.in_dns) for summary in (await checks.list_checks()).checks] == [
        ("web", 1)
    ]
    await checks.uncheck("web")
    assert (await checks.list_checks()).checks == ()
    with pytest.raises(CheckError.NotFound) as caught:
        await checks.uncheck("web")
    assert isinstance(caught.value, HttpError)
    assert (caught.value.status, caught.value.code) == (404, "not_found")


@pytest.fixture
async def as_token(check_node, services, site):
    """Check a service, and return a function that sends a request with a token for all keys."""
    await check(services, site.url(), A, **PATIENT)
    token = (await check_node.put("/v1/tokens/all-keys", b'{"write":["keys:"],"read":["cluster"]}')).json[
        "token"
    ]

    async def request(method: str, path: str, body: object = None):
        encoded = None if body is None else json.dumps(body).encode()
        return await check_node.request(method, path, encoded, Authorization=f"Bearer {token}")

    return request


async def test_checks_are_for_administrators(as_token):
    for method, path in (("GET", ""), ("GET", "/web"), ("PUT", "/web"), ("DELETE", "/web")):
        assert (await as_token(method, f"/v1/checks{path}")).error == (403, "no_right")


@pytest.mark.parametrize("key", [INSTANCE_KEY, "aspen/checks/ballots/1", "aspen/checks/decisions/web"])
async def test_tokens_cannot_write_managed_keys(as_token, key):
    encoded = base64.b64encode(key.encode()).decode()
    for method, path, body in (
        ("PUT", f"/v1/kv/{key}", 1),
        ("PUT", f"/v1/kv/{key}?if_mod_revision=1", 1),
        ("POST", f"/v1/kv/{key}", {"delta": 1}),
        ("DELETE", f"/v1/kv/{key}", None),
        ("DELETE", f"/v1/kv?prefix={key}", None),
        ("DELETE", "/v1/kv?prefix=", None),
        ("POST", "/v1/kv", {"pairs": [{"key": encoded, "value": ""}]}),
        ("POST", "/v1/txn", {"failure": [{"op": "delete", "key": encoded}]}),
    ):
        assert (await as_token(method, path, body)).error == (403, "no_right"), (method, path)


async def test_tokens_cannot_add_an_instance_that_poses_as_checked(as_token):
    instance = {"addresses": ["192.0.2.7"], "owner": "aspen-check"}
    assert (await as_token("PUT", "/v1/kv/aspen/services/web/other", instance)).error == (403, "no_right")


async def test_tokens_cannot_touch_the_lease_of_a_ballot(check_node, as_token):
    lease = check_node.node.kv.get(b"aspen/checks/ballots/1").lease
    assert (await as_token("DELETE", f"/v1/leases/{lease}")).error == (403, "no_right")
    assert (await as_token("POST", f"/v1/leases/{lease}")).error == (403, "no_right")


async def test_checked_instances_cannot_be_registered_or_removed(as_token):
    path = "/v1/services/web/127-0-0-1"
    assert (await as_token("PUT", path, {"addresses": ["192.0.2.7"]})).error == (409, "checked")
    assert (await as_token("DELETE", path)).error == (409, "checked")


async def test_no_instance_joins_checked_primary_addresses(as_token):
    instance = {"addresses": ["192.0.2.7"]}
    assert (await as_token("PUT", "/v1/services/web/own", instance)).error == (409, "checked")
    assert (await as_token("PUT", "/v1/kv/aspen/services/web/own", instance)).error == (403, "no_right")


async def test_tokens_keep_their_other_permissions(as_token):
    assert (await as_token("PATCH", "/v1/services/web/127-0-0-1", {"drained": True})).status == 200
    assert (await as_token("DELETE", "/v1/kv?prefix=aspen/services/other/")).status == 200
