"""The command line and the Python clients repeat a write exactly when its idempotency key makes that safe."""

import asyncio
import json
import shlex
import signal
import sys
from contextlib import asynccontextmanager
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from aspen.client import Client, Lock, NodeClient, NodeZones, Session, SyncClient, idempotent_writes
from aspen.client.calls import HttpResponse
from aspen.client.failover import ClusterCalls
from aspen.errors import ClientOutcomeUnknown, ClientUnavailable, NoLeader
from aspen.state.idempotency.commands import Idempotent
from tests.support.cli.runner import aspen
from tests.support.e2e.cluster import environment_without_aspen
from tests.support.waiting import eventually

pytestmark = pytest.mark.thorough

ZONE_FILE = b"$TTL 300\n@ SOA ns1 h 1 7200 900 1209600 300\n@ NS ns1\nns1 A 192.0.2.1\n"
SET = "record set www.a.test A 192.0.2.10"
CHANGE = {"op": "set", "name": "www", "type": "A", "data": ["192.0.2.10"]}


async def nothing():
    pass


@asynccontextmanager
async def losing_responses(url, *, before=nothing, after=nothing, answers=0):
    """Run a proxy that passes writes on to a node, between `before` and `after`, and loses the responses.

    Only the first `answers` writes are answered.
    """
    proxy = SimpleNamespace(keys=[], replayed=[])

    async def forward(request, body):
        is_write = request.method != "GET"
        if is_write:
            proxy.keys.append(request.headers.get("Idempotency-Key"))
            await before()
        headers = {name: value for name, value in request.headers.items() if name.endswith("-Key")}
        target = url + request.raw_path
        async with aiohttp.request(request.method, target, data=body, headers=headers) as response:
            content = await response.read()
        if is_write and response.ok:
            proxy.replayed.append("Aspen-Replayed" in response.headers)
            await after()
            if request.transport is not None and len(proxy.replayed) > answers:
                request.transport.abort()
        return web.Response(status=response.status, body=content)

    async def handle(request):
        return await asyncio.shield(forward(request, await request.read()))

    async with RawTestServer(handle) as server:
        proxy.url = f"http://127.0.0.1:{server.port}"
        yield proxy


@pytest.fixture
async def node(nodes):
    node = await nodes.start()
    await node.send("POST", "/v1/zones/a.test/import", ZONE_FILE)
    return node


async def run(line, *targets, **expected):
    addrs = ",".join(target.url for target in targets)
    return await asyncio.to_thread(aspen, *shlex.split(line), "--addr", addrs, **expected)


async def test_commands_move_to_the_next_node(node):
    await node.send("PUT", "/v1/services/web/a", {"addresses": ["192.0.2.1"]})
    async with losing_responses(node.url) as dying:
        for line, output in (
            ("kv incr app/n", "1\n"),
            ("kv copy app/ other/", "copied 1 key"),
            ("kv delete --prefix app/", "deleted 1 keys"),
            ("service drain web a", "drained"),
            (SET, "changed, serial 2"),
            ("record delete www.a.test A", "changed, serial 3"),
            ("zone undo a.test --yes", "undid serial 3"),
            ("record set a.test MX '10 mail.eu.a.test.'", "changed, serial 5"),
            ("record delete a.test MX '10 mail.eu'", "changed, serial 6"),
            ("zone import b.test - --no-replace", "imported 3 records"),
            ("zone create 198.51.100.0/23 --ns ns.a.test", "created 100.51.198.in-addr.arpa.\ncreated 101"),
            ("zone key add k", "secret"),
        ):
            dying.replayed.clear()
            assert output in (await run(line, dying, node, stdin=ZONE_FILE)).stdout
            assert dying.replayed == [False]


async def test_packet_moves_to_the_next_node_without_a_key(node, tmp_path):
    async with losing_responses(node.url) as dying:
        for line, output in (("publish '@ A 192.0.2.1'", "published"), ("delete", "deleted all records")):
            command = f"pkarr {line} --key {tmp_path / 'key'}"
            await run(command, dying, code=5)
            assert output in (await run(command, dying, node)).stdout
    assert dying.keys == 4 * [None]


async def test_exit_code_5_gives_the_key(node):
    async with losing_responses(node.url) as dying:
        for line, output in (("kv incr n", "1\n"), (SET, "a.test. changed, serial 2\n")):
            option = " ".join((await run(line, dying, code=5)).stderr.split()[-2:])
            failure = json.loads((await run(f"{line} {option} --json", dying, code=5)).stderr)
            assert option == f"--idempotency-key {failure['idempotency_key']}"
            assert (await run(f"{line} {option}", node)).stdout == output
        for line in ("token create t --read cluster", "kv delete --prefix n"):
            assert "--idempotency-key" not in (await run(line, dying, code=5)).stderr


async def test_refused_repeat_leaves_the_outcome_unknown(node, nodes):
    locked = await nodes.start(admin_token="a-token-that-the-client-lacks")
    async with losing_responses(node.url) as dying:
        for line in ("kv incr n", SET):
            await run(line, dying, locked, code=5, says="--idempotency-key")


async def test_applied_write_succeeds_without_its_response(node):
    async def propose(command):
        if isinstance(command, Idempotent):
            raise NoLeader("the node has died")
        return await node.propose(command)

    await run(SET, node)
    node.instead = propose
    async with losing_responses(node.url) as dying:
        result = await run("zone undo a.test --yes --json", dying, node)
    assert '{"already_applied": true}' in result.stdout.splitlines()  # The node logs there too.


async def test_write_goes_ahead_without_its_key_and_is_not_repeated(node, monkeypatch):
    monkeypatch.setattr("aspen.base.limits.format.KV_REQUESTS", 0)
    async with losing_responses(node.url) as dying, losing_responses(node.url) as spare:
        for line in (SET, "kv incr n"):
            await run(line, node)
            assert "--idempotency-key" not in (await run(line, dying, spare, code=5)).stderr
            assert (dying.keys[-1], spare.keys) == (None, [])
            await run(f"{line} --idempotency-key mine", dying, code=4)


@pytest.mark.parametrize("limit", ["format.KV_REQUESTS", "AUTOMATIC_IDEMPOTENCY_KEYS"])
async def test_import_is_never_truncated_by_a_full_table(node, monkeypatch, limit):
    monkeypatch.setattr(f"aspen.base.limits.{limit}", 0)
    await node.send("PUT", "/v1/views/inside", {"networks": ["10.0.0.0/8"]})
    text = b"first 60 A 10.0.0.1\n" + (b";" * 200 + b"\n") * 2_000 + b"last 60 A 10.0.0.2\n"
    await run("zone import a.test..inside - --replace", node, stdin=text)

    async def readable_once():
        yield b"other 60 A 10.0.0.3\n"

    async with NodeClient(node.url) as client:
        zones = NodeZones(client)
        assert len(await zones.differences("a.test..inside")) == 2
        with idempotent_writes(), pytest.raises(ClientUnavailable, match="can't be read again"):
            await zones.import_zone("a.test..inside", readable_once())
        assert len(await zones.differences("a.test..inside")) == 2


async def test_later_write_of_a_command_moves_to_the_next_node(node):
    async with losing_responses(node.url, answers=1) as dying:
        result = await run("zone create 198.51.100.0/22 --ns ns.a.test", dying, node)
    assert all(f"created {number}.51.198" in result.stdout for number in range(100, 104))


async def test_confirmed_undo_says_how_to_repeat_it(node, monkeypatch):
    monkeypatch.setattr("aspen.cli.common.Output.confirm", lambda *_: None)
    await run(SET, node)
    async with losing_responses(node.url) as dying:
        failure = await run("zone undo a.test", dying, code=5, says="add --number 2")
    assert "five minutes of its first attempt" in failure.stderr
    repeat = f"zone undo a.test --idempotency-key {failure.stderr.split()[-1]}"
    await run(repeat, node, code=1, says="its first attempt has run")
    assert "undid serial 2" in (await run(f"{repeat} --number 2", node)).stdout


async def test_transaction_with_a_large_result_is_known_to_have_run(node):
    await node.send("PUT", "/v1/kv/large", bytes(5_000))
    txn = {"success": [{"op": "get", "key": "large"}, {"op": "put", "key": "k", "value": "v"}]}
    async with losing_responses(node.url) as dying:
        result = await run("kv txn", dying, node, stdin=json.dumps(txn).encode(), code=1, says="carried out")
    assert "--idempotency-key" not in result.stderr


async def test_automatic_key_leaves_the_first_attempt_all_its_time():
    node = Mock(request=AsyncMock(return_value=HttpResponse(b"", 1)))
    headers = {"Idempotency-Key": "key", "Aspen-Automatic-Key": "true"}
    await ClusterCalls([node, node], timeout_ms=1_000_000).call("PUT", "/v1/kv/k", headers=headers)
    assert node.request.call_args.kwargs["timeout_ms"] > 500_000


async def test_locks_use_no_keys(node):
    async with Client([node.url]) as client:
        for _ in range(2):
            with idempotent_writes("key"):
                async with Session(client, 60_000) as session, Lock(session, "lock"):
                    assert (await client.kv_increment("n")).value == 1


async def test_retry_by_the_caller_keeps_its_key(node):
    async with NodeClient(node.url) as client:
        with idempotent_writes("key"):
            node.instead = AsyncMock(side_effect=NoLeader("there is an election"))
            with pytest.raises(ClientUnavailable):
                await client.kv_increment("n")
            node.instead = None
            await client.kv_increment("n")
        with idempotent_writes("key"):
            assert (await client.kv_increment("n")).value == 1


async def test_write_is_not_repeated_once_its_key_may_be_forgotten(node, nodes):
    nodes.limit(CLIENT_REPEAT_MS=0)
    async with losing_responses(node.url) as dying:
        for line in ("kv incr n", SET):
            assert "--idempotency-key" not in (await run(line, dying, node, code=5)).stderr


async def test_python_client_repeats_on_request(node):
    async with losing_responses(node.url) as dying:
        addrs = [dying.url, node.url]
        async with Client(addrs) as client:
            with pytest.raises(ClientOutcomeUnknown):
                await client.kv_increment("n")
        key = None
        for _ in range(2):  # The second run of the block has no effect.
            async with Client(addrs) as client:
                with idempotent_writes(key) as key:
                    assert (await NodeZones(client).change("a.test", [CHANGE]))["changed"] == 1
                    assert [(await client.kv_increment("n")).value for _ in range(2)] == [2, 3]
                assert b"192.0.2.10" in await NodeZones(client).export("a.test")
                lease = (await client.lease_grant(60_000)).lease
        async with Client(addrs) as client:
            with idempotent_writes():
                await client.lease_keep_alive(lease)
        assert dying.keys == [None, key, key, None]


async def test_option_makes_every_write_safe_to_repeat(node):
    async with losing_responses(node.url) as dying:
        for write, result in (
            (lambda client: client.kv_increment("n"), lambda answer: answer.value),
            (lambda client: client.kv_delete("n"), lambda answer: answer.changed),
            (lambda client: NodeZones(client).change("a.test", [CHANGE]), lambda answer: answer["changed"]),
        ):
            async with Client(f"{dying.url}, {node.url}", idempotent_writes=True) as client:
                assert result(await write(client)) == 1
        assert len(set(dying.keys) - {None}) == 3


async def test_option_leaves_sessions_and_chosen_keys_alone(node):
    async with (
        losing_responses(node.url, answers=100) as proxy,
        Client([proxy.url], idempotent_writes=True) as client,
        Session(client, 60_000) as session,
    ):
        await client.lease_keep_alive(session.lease)
        await client.kv_increment("n", idempotency_key="mine")
        with idempotent_writes("block"):
            await client.kv_increment("n")
    assert proxy.keys == [None, None, "mine", "block", None]


async def test_blocking_client_repeats_on_request(node):
    def write(addrs):
        with idempotent_writes(), SyncClient(addrs) as first:
            assert first.increment("n") == 1
        with SyncClient(addrs) as second, idempotent_writes():
            assert second.run(NodeZones(second.calls).change("a.test", [CHANGE]))["changed"] == 1

    async with losing_responses(node.url) as dying:
        await asyncio.to_thread(write, [dying.url, node.url])
        assert dying.replayed == [False, False]


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["hangs", "dies"])
async def test_writes_are_applied_once_if_the_first_node_fails(cluster, fault):
    """The leader hangs with both writes in its sockets, or dies before their responses reach the commands."""
    first = cluster.leader()
    others = cluster.followers()
    zone = f"/v1/zones/{fault}.test"
    first.request("POST", f"{zone}/import", ZONE_FILE)
    both_writes = asyncio.Barrier(2)

    def edit_later():
        later = {"changes": [{**CHANGE, "data": ["192.0.2.11"]}]}
        assert others[0].request("POST", f"{zone}/records", later).status == 200

    async def hang():
        await both_writes.wait()
        first.process.send_signal(signal.SIGSTOP)

    async def die():
        await both_writes.wait()
        if first.alive:
            edit_later()
            first.kill()

    async def command(line, url):
        addrs = ",".join([url, *(node.addr for node in others)])
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "aspen.cli.main", *line.split(), "--json", "--addr", addrs),
            env=environment_without_aspen(),
            stdout=asyncio.subprocess.PIPE,
        )
        output, _ = await process.communicate()
        assert process.returncode == 0
        return json.loads(output)

    hooks = {"before": hang} if fault == "hangs" else {"after": die}
    async with losing_responses(first.addr, **hooks) as proxy:
        try:
            counted, edited = await asyncio.gather(
                command(f"kv incr {fault}", proxy.url),
                command(f"record set www.{fault}.test A 192.0.2.10", proxy.url),
            )
            if fault == "hangs":
                edit_later()
        finally:
            first.process.send_signal(signal.SIGCONT)
        await eventually(lambda: len(proxy.replayed) == 2, "the first attempts have ended")
    assert proxy.replayed == [fault == "hangs"] * 2
    assert (counted["value"], edited["serial"], edited["changed"]) == (1, 2, 1)
    assert others[1].read(fault) == (200, b"1")
    listed = others[1].request("GET", f"{zone}/records?name=www").json
    assert (listed["serial"], listed["records"][0]["data"]) == (3, ["192.0.2.11"])
