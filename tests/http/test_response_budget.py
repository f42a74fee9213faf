"""Large responses share a budget of bytes: requests wait their turn, and no client can starve the others."""

import asyncio
import base64
import itertools
import re
import socket

import pytest

from aspen.base import limits
from aspen.errors import NoLeader
from aspen.zones.routes.history import RESPONSE_ZONE_CHANGE_BYTES
from tests.support.http.http2_client import OPERATOR, TOKEN, connect_tls, http2
from tests.support.http.http_fakes import Connection, get
from tests.support.http.node_helpers import set_keys
from tests.support.waiting import eventually

pytestmark = [pytest.mark.thorough, pytest.mark.both_loops]

MIB = 1_048_576
LARGE = "/v1/kv/large"
GET_LARGE = get(LARGE)
SCAN = "/v1/kv?prefix="
ZONE = "/v1/zones/example.org"


@pytest.fixture
def start_node(nodes):
    """Return a function that starts a node. By default, a single large response exhausts its budget."""

    async def start_node(budget_bytes=1, start=nodes.start, **settings):
        node = await start(
            HTTP_RESPONSE_BUDGET_BYTES=budget_bytes, **{"RESPONSE_READ_CHECK_MS": 600_000} | settings
        )
        await set_keys(node, large=bytes(MIB), small=b"value")
        return node

    return start_node


def budget_of(node):
    return node.node.http.response_budget


async def send_unread(node, data=GET_LARGE, source="127.0.0.1"):
    """Send a request on a connection that buffers little, so that a large response stalls until it's read."""
    client_socket = socket.socket()
    client_socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65_536)
    client_socket.bind((source, 0))
    client_socket.connect(node.address)
    conn = await Connection.open(sock=client_socket)
    await conn.send(data)
    return conn


async def hold(node, data=GET_LARGE):
    conn = await send_unread(node, data)
    await eventually(lambda: budget_of(node).reserved_bytes, "the response holds the budget")
    return conn


async def enqueue(node, data=GET_LARGE, source="127.0.0.1"):
    delayed = budget_of(node).delayed
    conn = await send_unread(node, data, source)
    await eventually(lambda: budget_of(node).delayed > delayed, f"{data!r} waits")
    return conn


async def wait_until_unused(node):
    await eventually(lambda: budget_of(node).reserved_bytes == budget_of(node).waiting == 0)


async def metric(node, name):
    text = (await node.get("/metrics")).body.decode()
    return float(re.search(rf"^aspen_http_{name} (\S+)", text, re.MULTILINE)[1])


@pytest.mark.parametrize(("available_mib", "budget_mib"), [(50, 32), (300, 60), (10_000, 96)])
async def test_budget_follows_the_available_memory(nodes, monkeypatch, available_mib, budget_mib):
    monkeypatch.setattr("aspen.node.http.available_bytes", lambda: available_mib * MIB)
    assert await metric(await nodes.start(), "response_budget_bytes") == budget_mib * MIB


async def test_every_read_that_declares_a_size_waits_for_it(start_node):
    node = await start_node()
    await node.post("/v1/zones", {"name": "example.org", "nameservers": ["ns.example.net"]})
    queries = {"search": "?q=a", "search-data": "?q=a", "preview": "?prefix=s", "folders/export": "?prefix=s"}
    targets = [
        operation.path.format(zone="example.org.")
        + "".join(query for end, query in queries.items() if operation.path.endswith(end))
        for operation in node.node.http.router.handlers
        if operation.response_bytes > 0 and operation.method == "GET" and "{view}" not in operation.path
    ]
    assert {"/v1/audit", "/v1/zones/example.org./history", "/api/v1/servers/localhost/zones"} < {*targets}
    holder = await hold(node)
    waiters = {target: await enqueue(node, get(target)) for target in targets}
    assert await metric(node, "responses_waiting") == len(targets)
    await holder.response()
    for target, conn in waiters.items():
        assert (await conn.response()).status == 200, target
    await wait_until_unused(node)


async def test_dry_run_and_undo_wait_for_the_budget(start_node):
    node = await start_node()
    await node.post("/v1/zones", {"name": "example.org", "nameservers": ["ns.example.net"]})
    for path in ("/v1/dry-run/zones/example.org/undo", f"{ZONE}/undo"):
        holder = await hold(node)
        waiter = asyncio.create_task(node.post(path, {}))
        await eventually(lambda: budget_of(node).waiting, f"{path} waits")
        await holder.response()
        assert (await waiter).status == 200
        await wait_until_unused(node)


async def test_large_values_wait_and_small_ones_do_not(start_node):
    node = await start_node(HTTP_IN_FLIGHT=2)

    def send_all(key):
        txn = {"success": [{"op": "get", "key": base64.b64encode(key.encode()).decode()}]}
        yield node.send("GET", f"/v1/kv/{key}")
        yield node.send("GET", f"/v1/kv?prefix={key}")
        yield node.send("POST", "/v1/txn", txn)
        yield node.send("PUT", f"/v1/kv/{key}?if_mod_revision=0", b"new")

    holder = await hold(node)
    large = []
    for request in send_all("large"):
        large.append(asyncio.create_task(request))
        await eventually(lambda: budget_of(node).waiting == len(large))
    assert [(await request).status for request in send_all("small")] == [200, 200, 200, 409]
    await holder.close()
    answers = await asyncio.gather(*large)
    assert [answer.status for answer in answers] == [200, 200, 200, 409]
    assert all(base64.b64encode(bytes(MIB)) in answer.body for answer in answers)
    await wait_until_unused(node)


@pytest.mark.parametrize("fields", ["", "Connection: close\r\n"])
async def test_unsent_page_holds_its_real_size(start_node, fields):
    node = await start_node()
    holder = await hold(node, get(SCAN, fields))
    await eventually(lambda: budget_of(node).reserved_bytes < limits.RESPONSE_PAGE_BYTES)
    assert await metric(node, "response_reserved_bytes") == len((await holder.response()).body)
    await wait_until_unused(node)


async def test_streamed_chunk_that_exceeds_its_reservation_is_counted(start_node):
    node = await start_node()
    await hold(node, get("/v1/folders/export?prefix="))  # JSON needs six bytes for each zero byte.
    await eventually(lambda: budget_of(node).reserved_bytes > 5 * MIB > limits.RESPONSE_LISTING_BYTES)


async def test_pipelined_requests_wait_for_each_other(start_node):
    node = await start_node()
    conn = await enqueue(node, get(SCAN) * 3)
    assert [len((await conn.response()).json["entries"]) for _ in range(3)] == [2, 2, 2]
    await wait_until_unused(node)


async def test_one_client_gets_only_its_share(start_node):
    node = await start_node(2 * MIB)
    await hold(node)
    await enqueue(node)
    other = await send_unread(node, source="127.0.0.2")
    assert (await other.response()).status == 200
    assert await metric(node, "responses_delayed_total") == budget_of(node).waiting == 1


async def test_clients_take_turns(start_node):
    node = await start_node()
    holder = await hold(node)
    first, second, third = [await enqueue(node) for _ in range(3)]
    other = await enqueue(node, source="127.0.0.2")
    for conn in (holder, first, other, second, third):  # In any other order, an unread response would block.
        assert (await conn.response()).status == 200


@pytest.mark.parametrize("target", [LARGE, "/v1/folders/export?prefix="])
async def test_stalled_reader_is_disconnected_only_if_others_wait(start_node, turn_clock, target):
    node = await start_node(RESPONSE_READ_CHECK_MS=20)
    holder = await hold(node, get(target))
    turn_clock(1)
    assert await metric(node, "responses_aborted_total") == 0
    assert (await node.get("/v1/zones")).status == 200
    assert await metric(node, "responses_aborted_total") == 1
    assert len(await holder.reader.read()) < MIB
    await wait_until_unused(node)


async def test_reader_that_makes_progress_is_kept(start_node, turn_clock):
    node = await start_node(RESPONSE_READ_CHECK_MS=20_000)
    holder = await hold(node)
    await enqueue(node)
    await holder.reader.readexactly(MIB * 3 // 5)
    turn_clock(21)
    assert await metric(node, "responses_waiting") == 1
    assert await metric(node, "responses_aborted_total") == 0


async def test_queue_and_wait_are_bounded(start_node, turn_clock):
    node = await start_node(RESPONSE_WAITERS=2, RESPONSE_WAITERS_PER_CLIENT=1, HTTP_SEND_MS=600_000)
    await hold(node)
    waiters = [await enqueue(node)]
    assert (await node.get(LARGE)).error == (503, "overloaded")
    waiters.append(await enqueue(node, source="127.0.0.2"))
    assert (await (await send_unread(node, source="127.0.0.3")).response()).error == (503, "overloaded")
    turn_clock(limits.RESPONSE_WAIT_MS / 1_000 + 1)
    assert [(await conn.response()).error for conn in waiters] == [(503, "overloaded")] * 2
    assert await metric(node, "responses_rejected_total") == 4


async def test_waiters_may_disconnect_or_half_close(start_node):
    node = await start_node()
    holder = await hold(node)
    await (await enqueue(node)).close()
    half_closed = await enqueue(node)
    half_closed.writer.write_eof()
    await holder.response()
    assert (await half_closed.reader.read()).startswith(b"HTTP/1.1 200 OK\r\n")
    await wait_until_unused(node)


async def test_read_barrier_comes_before_the_wait(start_node):
    node = await start_node()
    await hold(node)
    node.failure = NoLeader("there is no leader")
    assert (await node.get("/v1/zones")).error == (503, "no_leader")


async def test_http2_streams_share_the_budget(start_node, nodes):
    node = await start_node(start=nodes.start_https, admin_token=TOKEN)
    client = await http2(node)
    first, cancelled, last = [client.start_request(LARGE, **OPERATOR) for _ in range(3)]
    client.flush()
    await eventually(lambda: budget_of(node).waiting == 2)
    client.h2.reset_stream(cancelled.id)
    client.flush()
    await eventually(lambda: budget_of(node).waiting == 1)
    assert [len((await client.response(stream)).body) for stream in (first, last)] == [MIB, MIB]
    await wait_until_unused(node)


async def test_stalled_http2_stream_is_reset_for_a_waiter(start_node, nodes):
    node = await start_node(start=nodes.start_https, admin_token=TOKEN, RESPONSE_READ_CHECK_MS=20)
    stalled, other = await http2(node), await http2(node)
    stalled.start_request(LARGE, **OPERATOR)
    stalled.flush()
    await eventually(lambda: budget_of(node).reserved_bytes)
    listing = other.start_request("/v1/zones", **OPERATOR)
    other.flush()
    assert (await other.response(listing)).status == 200
    assert budget_of(node).aborted == 1
    await wait_until_unused(node)


@pytest.mark.parametrize(
    ("method", "target", "status"),
    [("HEAD", LARGE, 200), ("HEAD", "/v1/zones", 200), ("GET", "/v1/zones/missing.example/export", 404)],
)
async def test_head_requests_and_errors_release_their_memory(start_node, method, target, status):
    node = await start_node()
    conn = await send_unread(node, get(target).replace(b"GET", method.encode(), 1))
    assert (await conn.reader.readline()).startswith(b"HTTP/1.1 %d " % status)
    await wait_until_unused(node)


async def test_stalled_tls_reader_is_disconnected_for_a_waiter(start_node, nodes):
    node = await start_node(start=nodes.start_https, admin_token=TOKEN, RESPONSE_READ_CHECK_MS=20)
    authorization = f"Authorization: Bearer {TOKEN}\r\n"
    stalled = await connect_tls(node, get(SCAN, authorization))
    # Left to itself, the kernel may enlarge the buffer until the whole response fits.
    stalled.writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65_536)
    stalled.writer.transport.pause_reading()
    await eventually(lambda: budget_of(node).reserved_bytes)
    other = await connect_tls(node, get("/v1/zones", authorization))
    assert (await other.response()).status == 200
    assert budget_of(node).aborted == 1
    await wait_until_unused(node)
    stalled.writer.transport.abort()


async def test_history_reserves_more_for_the_records_of_one_change(start_node):
    node = await start_node()
    await hold(node)
    await enqueue(node, get("/v1/zones/example.org/history?serial=1"))
    assert [waiter.size_bytes for waiter in budget_of(node)._waiters] == [RESPONSE_ZONE_CHANGE_BYTES]


async def import_texts(node, octet=1):
    """Import ten records, each of which has 200 bytes of data and about 1,100 bytes of JSON."""
    text = f"\\{octet:03}" * 200
    records = "".join(f'n{number} TXT "{text}"\n' for number in range(10))
    answer = await node.post(ZONE + "/import", f"@ 60 SOA n. h. {octet} 2 3 4 5\n@ NS n.\n{records}".encode())
    assert answer.status == 200


async def test_page_of_records_is_limited_by_the_size_of_its_json(nodes):
    node = await nodes.start(ZONE_PAGE_BYTES=6_000)
    await import_texts(node)
    pages = [(await node.get(f"{ZONE}/records?type=TXT{after}")).json for after in ("", "&after=n5")]
    assert [(len(page["records"]), page["more"]) for page in pages] == [(6, True), (4, False)]


async def test_history_is_limited_by_the_size_of_its_json(nodes):
    node = await nodes.start(ZONE_PAGE_BYTES=3_000, HISTORY_SHOWN_BYTES=3_000)
    await import_texts(node)
    await import_texts(node, 2)
    for query, more in (("", True), ("?serial=2", False)):
        page = (await node.get(f"{ZONE}/history{query}")).json
        (change,) = page["changes"]
        assert (len(change["removed"]), len(change["added"]), change["complete"]) == (3, 3, False)
        assert page["more"] == more
    assert not (await node.get(ZONE + "/history?before=2")).json["more"]


async def test_history_also_reserves_memory_for_its_stored_entries(start_node):
    node = await start_node()
    await import_texts(node)
    await import_texts(node, 2)
    await hold(node)
    await enqueue(node, get(ZONE + "/history"))
    (waiter,) = budget_of(node)._waiters
    assert waiter.size_bytes > limits.RESPONSE_PAGE_BYTES + 20 * 200


async def test_export_sends_long_lines_in_short_batches(nodes):
    node = await nodes.start(ZONE_EXPORT_CHARS=1_500)
    await import_texts(node)
    pauses = nodes.record_pauses()
    assert (await node.get(ZONE + "/export")).body.count(b"TXT") == 10
    assert len(pauses) == 5


async def test_powerdns_search_says_how_many_results_fit(nodes):
    node = await nodes.start(ZONE_SEARCH_BYTES=4_000, ZONE_SEARCH_MEMORY_SHARE=0)
    await import_texts(node)
    search = "/api/v1/servers/localhost/search-data?q=*001*"
    answer = await node.get(search)
    assert answer.status == 422
    assert answer.json["error"].endswith("set max to 3")
    assert len((await node.get(search + "&max=3")).json) == 3


async def test_search_stops_when_its_hits_fill_the_reservation(empty_node):
    text = " ".join(["x" * 250] * 200)
    records = "".join(f"n{number} TXT {text}\n" for number in range(25))
    await empty_node.post(ZONE + "/import", f"@ 60 SOA n. h. 1 2 3 4 5\n@ NS n.\n{records}".encode())
    found = (await empty_node.get("/v1/search?q=xxx")).json
    assert (len(found["hits"]), found["stop_reasons"]) == (10, {"zones": "hits"})


async def test_abandoned_zone_check_releases_its_memory(start_node, monkeypatch):
    node = await start_node()
    await import_texts(node)
    monkeypatch.setattr("aspen.zones.review.zone_check.check_zone", lambda *_: itertools.repeat(None))
    endless_check = await hold(node, get(ZONE + "/check"))
    await endless_check.close()
    await wait_until_unused(node)


async def test_zone_check_answers_a_client_that_has_half_closed(start_node):
    node = await start_node()
    await import_texts(node)
    holder = await hold(node)
    half_closed = await enqueue(node, get(ZONE + "/check"))
    half_closed.writer.write_eof()
    await holder.response()
    assert (await half_closed.reader.read()).startswith(b"HTTP/1.1 200 OK\r\n")
