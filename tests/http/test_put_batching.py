"""Batched packet PUTs: each gets its own response, however it arrives and however its client leaves."""

import asyncio
import random
import socket
from unittest.mock import Mock

import pytest

from aspen.base.limits import PKARR_PUT_BATCH
from aspen.errors import StorageError
from tests.support.http.http_fakes import Connection, get
from tests.support.http.pkarr_helpers import metric_value, put, send_together
from tests.support.state.signed_packets import BOB, PATH, PAYLOAD, edited, later, packet, signed, somebody
from tests.support.tiers import seeds
from tests.support.waiting import eventually

pytestmark = [pytest.mark.thorough, pytest.mark.both_loops]

RESET_ON_CLOSE = (socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")


def put_request(number: int, *records: str, fields: str = "") -> bytes:
    signed_packet = packet(*records, by=somebody(number))
    return put(signed_packet.payload, f"/pkarr/{signed_packet.z32}", fields)


async def statuses(conn: Connection, *requests: bytes) -> list[int]:
    """Pipeline the requests on one connection and return their statuses."""
    await conn.send(b"".join(requests))
    return [(await conn.response()).status for _ in requests]


async def test_batched_puts_share_an_entry_and_get_separate_responses(start):
    client = await start(denied_keys=[BOB.z32])
    await client.put(PATH, PAYLOAD)
    other = packet(later_us=5).payload
    cases = [
        (put_request(1), 204, "stored"),
        (put(PAYLOAD), 204, "known"),
        (put(later(-1)), 409, "older"),
        (put(b"garbage"), 400, "size"),
        (put(edited(71, b"\1")), 400, "signature"),
        (put(packet(by=BOB).payload, f"/{BOB.z32}"), 403, "denied"),
        (put(other), 204, "stored"),
        (put_request(2), 204, "stored"),
    ]
    before = client.applied_index
    responses = await send_together(client, *(request for request, _, _ in cases))
    for response, (_, status, outcome) in zip(responses, cases, strict=True):
        assert response.status == status if status == 204 else response.error == (status, outcome)
        expected = {"stored": 4}.get(outcome, 1)
        assert await metric_value(client, f'pkarr_puts_total{{outcome="{outcome}"}}') == expected
    assert (client.applied_index - before, (await client.get(PATH)).body) == (1, other)


async def test_one_packet_of_a_batch_can_be_rejected(client):
    before = client.applied_index
    responses = await send_together(client, put(later(2)), put(later(1)), put(later(3)))
    assert ([response.status for response in responses], client.applied_index - before) == (
        [204, 409, 204],
        1,
    )


async def test_conditional_and_traced_puts_are_not_batched(client):
    date = "If-Unmodified-Since: Tue, 14 Nov 2023 22:13:20 GMT\r\n"
    for n, (fields, entries) in enumerate((("", 1), (date, 2), ("X-Request-Id: mine\r\n", 3))):
        before = client.applied_index
        responses = await send_together(
            client, put_request(n, fields=fields), put_request(10 + n), put_request(20 + n)
        )
        assert ({response.status for response in responses}, client.applied_index - before) == (
            {204},
            entries,
        ), fields


async def test_tombstones_are_not_batched(client):
    before = client.applied_index
    responses = await send_together(client, put(signed(bytes(12))), put_request(1), put_request(2))
    assert ({response.status for response in responses}, client.applied_index - before) == ({204}, 2)


async def test_large_batches_are_split_into_several_entries(client):
    before = client.applied_index
    text = "@ TXT " + " ".join(["a" * 250] * 3)
    responses = await send_together(
        client, *(put_request(number, text) for number in range(2 * PKARR_PUT_BATCH))
    )
    assert {response.status for response in responses} == {204}
    assert 2 <= client.applied_index - before < 20


async def test_failure_is_reported_to_every_put_in_the_batch(client, monkeypatch):
    disk = StorageError("the disk is gone"), "state.settings.LmdbSettings.any_under", 503
    bug = RuntimeError("a bug"), "pkarr.core.records.check_answers", 500
    for failure, name, status in (disk, bug):
        with monkeypatch.context() as patch:
            patch.setattr(f"aspen.{name}", Mock(side_effect=failure))
            assert [
                response.status for response in await send_together(client, put_request(1), put_request(2))
            ] == [status] * 2
    with monkeypatch.context() as patch:
        patch.setattr("aspen.base.limits.RAFT_PENDING_PROPOSALS", 0)
        assert {item.error for item in await send_together(client, put_request(1), put_request(2))} == {
            (503, "overloaded")
        }
    assert [response.status for response in await send_together(client, put_request(1), put_request(2))] == [
        204
    ] * 2


async def test_fragmented_and_pipelined_puts_are_answered(empty_node):
    conn = await empty_node.connect()
    request = put(later(1))
    for fragment in (request[:30], request[30:-9]):
        await conn.send(fragment)
        await empty_node.get("/")  # Make the server read this fragment separately.
    assert await statuses(conn, request[-9:]) == [204]
    assert await statuses(conn, *map(put_request, range(7))) == [204] * 7


async def test_half_closed_client_gets_its_responses(nodes):
    node = await nodes.start(HTTP_CONNECTIONS=1)
    conn = await node.send_and_hold(put_request(1))
    await conn.send(put_request(2))
    conn.writer.write_eof()
    node.held.set()
    assert [(await conn.response()).status for _ in range(2)] == [204, 204]
    assert await asyncio.wait_for(conn.wait_closed(), 20)  # An idle connection would stay open longer.
    await node.wait_for_admission()


async def test_reset_before_accept_does_not_affect_other_clients(nodes):
    node = await nodes.start(HTTP_CONNECTIONS=2)
    with socket.create_connection(node.address) as gone:
        gone.sendall(put_request(1))
        gone.setsockopt(*RESET_ON_CLOSE)
    assert (await node.exchange(put_request(2))).status == 204
    await node.wait_for_admission()


async def test_disconnected_client_frees_its_connection_slot(nodes):
    nodes.clients_come_from("192.0.2.1")
    node = await nodes.start(HTTP_CONNECTIONS=1, HTTP_CONNECTIONS_PER_CLIENT=1)
    conn = await node.send_and_hold(put_request(1))
    conn.writer.get_extra_info("socket").setsockopt(*RESET_ON_CLOSE)
    await conn.close()
    node.held.set()
    await node.wait_for_admission()


async def test_shutdown_closes_a_connection_with_a_stuck_put(nodes):
    node = await nodes.start(SHUTDOWN_MS=200)
    conn = await node.send_and_hold(put_request(1))
    await node.stop()
    assert await asyncio.wait_for(conn.wait_closed(), 20)


async def run_random_client(node, number: int, rng: random.Random) -> None:
    """Send requests of all kinds on eight connections, and check that each is answered once and in order."""
    identity = somebody(number)
    newest = 0
    path = f"/pkarr/{identity.z32}"

    def request(kind: str) -> tuple[bytes, int, bytes | None]:
        """Return a request with its expected status and body. The body of an error isn't checked."""
        nonlocal newest
        newest += kind == "new"
        payload = packet(f"@ TXT {newest}", later_us=0 if kind == "older" else newest, by=identity).payload
        return {
            "new": (put(payload, path), 204, b""),
            "older": (put(payload, path), 409, None),
            "invalid": (put(payload[:-1], path), 400, None),
            "get": (get(path), 200, payload),
        }[kind]

    async def read() -> None:
        while unanswered:
            (_, status, body) = unanswered.pop(0)
            response = await conn.response()
            assert (response.status, None if body is None else response.body) == (status, body)

    for end in rng.choices(["leave", "half-close", "read"], k=8):
        unanswered = [request("new")]
        conn = await node.connect(unanswered[0][0])
        for count in rng.choices([1, 1, 1, 2, 5], k=rng.randrange(6)):
            together = [*map(request, rng.choices(["new"] * 3 + ["older", "invalid", "get"], k=count))]
            data = b"".join(item[0] for item in together)
            cut = rng.choice([0, 0, rng.randrange(len(data))])
            for fragment in (data[:cut], data[cut:]):
                await conn.send(fragment)
                await asyncio.sleep(0)
            unanswered += together
            if rng.random() < 0.7:
                await read()
        if end == "half-close":
            conn.writer.write_eof()
        if end != "leave":
            await read()
        assert end != "half-close" or await conn.wait_closed()
        await conn.close()


@pytest.mark.parametrize("seed", seeds(3))
async def test_each_request_is_answered_once_and_in_order(nodes, seed):
    nodes.clients_come_from("192.0.2.1")
    node = await nodes.start(HTTP_CONNECTIONS_PER_CLIENT=48)
    rng = random.Random(seed)
    async with asyncio.timeout(60):
        await asyncio.gather(*(run_random_client(node, number, rng) for number in range(6)))
    await eventually(lambda: not node.connections)
    for _ in range(48):  # The earlier connections no longer count against the client.
        await node.wait_for_admission()
    assert node.connections == 48
