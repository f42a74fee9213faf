"""A token in the relay's URL admits publishers and readers, and does nothing else."""

import pytest
from structlog.testing import capture_logs

from aspen.base.token_secrets import hide_url_tokens
from aspen.client import NodeClient
from aspen.errors import ConfigError, NetworkError
from aspen.operations import Permission
from aspen.pkarr.client import PkarrRelayClient
from tests.support.http.front_end import is_in_node, start_with_workers
from tests.support.http.http2_client import http2
from tests.support.http.pkarr_helpers import put
from tests.support.state.signed_packets import ALICE, BOB, PACKET, PATH, PAYLOAD, later, packet, somebody

ADMIN_TOKEN = "0a1b2c3d4e5f60718293a4b5c6d7e8f9-admin"
ADMIN = {"Authorization": f"Bearer {ADMIN_TOKEN}"}
REFUSED = (403, "no_right")
SECRET = "q7Zr+1mXk9Tb4WcYh2Ln8VdJs5Fg0PeA3uHi6oKx="


async def create(client, name: str, **fields) -> str:
    created = await client.send("PUT", f"/v1/tokens/{name}", fields, **ADMIN)
    assert created.status == 201, created.body
    return created.json.get("token") or f"{name}.{fields['secret']}"


def path(token: str, key: str = ALICE.z32) -> str:
    return f"/pkarr/{token}/{key}"


async def close(client, *settings: str) -> None:
    change = {"set": dict.fromkeys(settings, False)}
    assert (await client.send("PATCH", "/v1/config", change, **ADMIN)).status == 200


async def test_token_admits_any_key_that_is_not_denied(start):
    client = await start(open_publishing=False, allowed_keys=[somebody(1).z32], denied_keys=[BOB.z32])
    token = await create(client, "fleet", write=["relay"], secret=SECRET, expires_in_s=60)
    assert (await client.put(PATH, PAYLOAD)).error == (403, "not_allowed")
    assert (await client.put(path(token), PAYLOAD)).status == 204
    assert (await client.put(path(token.replace("+", "%2B")), PAYLOAD)).status == 204
    assert (await client.put(path(token, BOB.z32), packet(by=BOB).payload)).error == (403, "denied")
    preflight = await client.send("OPTIONS", path(token))
    assert (preflight.status, preflight.headers["access-control-allow-origin"]) == (204, "*")
    client.later_ms = 61_000
    assert (await client.put(path(token), PAYLOAD)).error == REFUSED


async def test_only_a_relay_token_works_in_the_url_and_only_there(nodes):
    client = await nodes.start(admin_token=ADMIN_TOKEN)
    token = await create(client, "fleet", write=["relay"])
    broader = await create(client, "operator", write=["packets"])
    for other in (ADMIN_TOKEN, broader, token[:-1], f"{token}/more", "%zz"):
        assert (await client.put(path(other), PAYLOAD)).error == REFUSED
        assert (await client.get(path(other))).error == REFUSED
    assert (await client.put(path(await create(client, "reader", read=["relay"])), PAYLOAD)).error == REFUSED

    guarded = [
        operation
        for operation in client.node.http.router.handlers
        if operation.right not in (Permission.PUBLIC, Permission.PAGE)
    ]
    assert len(guarded) > 100
    for operation in guarded:
        target = operation.path.replace("{", "").replace("}", "")
        answer = await client.send(operation.method, target, Authorization=f"Bearer {token}")
        assert b"a relay token works only" in answer.body, operation.route


@pytest.mark.parametrize(
    ("method", "target", "body", "status"),
    [
        ("PUT", "/v1/tokens/new", {"write": ["relay"], "read": ["cluster"]}, 400),
        ("PUT", "/v1/tokens/new", {"write": ["relay"], "secret": SECRET.replace("+", "/")}, 400),
        ("PATCH", "/v1/tokens/fleet", {"secret": SECRET.replace("+", "/")}, 400),
        ("PATCH", "/v1/tokens/fleet", {"write": ["packets"]}, 409),
        ("PUT", "/v1/grants/user:ann", {"write": ["relay"]}, 400),
    ],
)
async def test_relay_token_stays_limited_and_fit_for_a_url(client, method, target, body, status):
    await create(client, "fleet", write=["relay"])
    assert (await client.send(method, target, body)).status == status


async def test_token_lifts_only_the_limits_per_address(start):
    bursts = {"puts_per_address": 1, "gets_per_address": 1, "puts_per_key": 2, "puts_in_all": 3}
    settings = dict.fromkeys(bursts, 0.001) | {f"{name}_burst": burst for name, burst in bursts.items()}
    client = await start(limit_loopback=True, **settings)
    token = await create(client, "fleet", write=["relay"])
    assert [(await client.put(path("wrong"), PAYLOAD)).status for _ in range(2)] == [403, 429]
    assert [(await client.get(path("wrong"))).status for _ in range(2)] == [403, 429]
    answers = [await client.put(path(token), later(step)) for step in (1, 2, 3)]
    for other in (packet(by=BOB), packet(by=somebody(1))):
        answers.append(await client.put(path(token, other.z32), other.payload))
    limits = [answer.status == 204 or answer.json["limit"] for answer in answers]
    assert limits == [True, True, "put_per_key", True, "put_in_all"]
    assert (await client.get(path(token))).status == 200


async def test_closed_reading_needs_a_token_on_every_public_route(nodes):
    client = await nodes.start(admin_token=ADMIN_TOKEN)
    reader = await create(client, "reader", read=["relay"])
    await client.put(PATH, PAYLOAD)
    assert (await client.get(PATH)).headers["cache-control"].startswith("public")
    await close(client, "open_reading")
    watch = f"/v1/packets/watch?key={ALICE.z32}"
    unrelated = {"Authorization": f"Bearer {await create(client, 'monitor', read=['cluster'])}"}
    for target in (PATH, f"/{ALICE.z32}", f"/pkarr//{ALICE.z32}", f"{PATH}?policy=NetworkOnly", watch):
        assert (await client.send("GET", target, If_None_Match="*")).error == REFUSED
        assert (await client.send("HEAD", target, **unrelated)).status == 403
    assert (await client.send("GET", watch, Authorization=f"Bearer {reader}")).error == REFUSED
    await client.stream(watch, **ADMIN)
    for answer in (await client.get(path(reader)), await client.get(PATH, **ADMIN)):
        assert (answer.body, answer.headers["cache-control"].split(",")[0]) == (PAYLOAD, "private")
    assert (await client.get(path(reader, BOB.z32))).headers["cache-control"] == "private"


async def test_python_clients_use_the_token_and_never_quote_it(client):
    token = await create(client, "fleet", write=["relay"])
    await close(client, "open_publishing", "open_reading")
    async with NodeClient(client.url, token=token) as api:
        await api.pkarr_put(ALICE.z32, PAYLOAD)
        assert await api.pkarr_get(ALICE.z32) == PAYLOAD
    async with PkarrRelayClient(f"{client.url}/pkarr/{token}/") as relay:
        assert await relay.publish(PACKET) is None
        await client.send("DELETE", "/v1/tokens/fleet")
        with pytest.raises(NetworkError, match=r"/pkarr/\[redacted\] responded with status 403"):
            await relay.find(PACKET.public_key)
    async with PkarrRelayClient(f"{client.url}/pkarr") as relay:
        with pytest.raises(NetworkError, match=r"allow this key, or set pkarr\.open_publishing"):
            await relay.publish(PACKET)
    with pytest.raises(ConfigError, match=r"'relay.test/pkarr/\[redacted\]'"):
        PkarrRelayClient(f"relay.test/pkarr/{token}")


async def test_token_is_neither_logged_nor_echoed(client):
    token = await create(client, "fleet", write=["relay"])
    secret = token.partition(".")[2]
    targets = [
        path(token),
        f"/pkarr/{token}",
        f"/{token}/{ALICE.z32}",
        f"/ui{path(token)}",
        path(f"a%2E{secret}"),
    ]
    with capture_logs() as logs:
        answers = [await client.send("PUT", target, PAYLOAD, X_Request_Id="traced") for target in targets]
        client.failure = RuntimeError("a bug")
        answers.append(await client.send("PUT", path(token), later(1)))
    paths = [entry["path"] for entry in logs if "path" in entry]
    assert len(paths) > len(targets)
    assert paths[0] == path("[redacted]")
    assert secret not in f"{logs} {[(answer.headers, answer.body) for answer in answers]}"


def test_long_host_and_key_are_not_taken_for_tokens():
    url = f"https://a-rather-long-name-for-a-relay.example.com/pkarr/{ALICE.z32}"
    assert hide_url_tokens(url) == url


async def test_relay_url_may_end_with_a_slash(client):
    token = await create(client, "fleet", write=["relay"])
    for step, url in enumerate(("/pkarr/", "/", f"/pkarr/{token}/"), start=1):
        assert (await client.put(f"{url}/{ALICE.z32}", later(step))).status == 204
        assert (await client.get(f"{url}/{ALICE.z32}")).body == later(step)


async def test_token_works_through_a_worker_and_http2_until_it_is_revoked(nodes):
    client = await start_with_workers(nodes)
    token = await create(client, "fleet", write=["relay"])
    await close(client, "open_publishing")
    conn = await client.connect()
    h2 = await http2(client)

    async def statuses(target: str) -> set[int]:
        await conn.send(put(PAYLOAD, target))
        return {(await conn.response()).status, (await h2.request(target, "PUT", PAYLOAD)).status}

    assert await statuses(path(token)) == await statuses(path(f"{token}/")) == {204}
    assert await statuses(f"//{ALICE.z32}") == {403}
    await client.send("DELETE", "/v1/tokens/fleet")
    assert await statuses(path(token)) == {403}
    assert not is_in_node(conn)
