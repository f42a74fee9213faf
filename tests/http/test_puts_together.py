"""PUTs of packets that arrive together: each has its own answer, however they come and their clients go."""

import asyncio
import os
import random
import signal
import socket
from contextlib import asynccontextmanager
from pathlib import Path
from unittest.mock import Mock

import pytest
import uvloop
from structlog.testing import capture_logs

from aspen.errors import LevelTooLow, StorageError
from aspen.limits import PKARR_PUT_BATCH
from aspen.state.packets.commands import PacketsPut
from tests.support.http.http_fakes import Line, within
from tests.support.http.relay_node import put, relays, without_sources
from tests.support.http.served_node import get
from tests.support.state.real_node import set_limit
from tests.support.state.signed_packets import BOB, PATH, PAYLOAD, edited, later, packet, signed, somebody

NO_ORDERLY_END = (socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")


def put_of(number: int, *records: str, fields: str = "") -> bytes:
    made = packet(*records, by=somebody(number))
    return put(made.payload, f"/pkarr/{made.z32}", fields)


def verifying_process() -> int:
    children = Path(f"/proc/self/task/{os.getpid()}/children").read_text().split()
    (pid,) = (each for each in children if "verifier" in Path(f"/proc/{each}/cmdline").read_text())
    return int(pid)


async def statuses(line: Line, *requests: bytes) -> list[int]:
    """Of requests that are sent together on one connection."""
    await line.send(b"".join(requests))
    return [(await line.answer()).status for _ in requests]


async def test_each_has_its_own_answer_and_those_that_are_written_share_an_entry(start):
    client = await start(denied_keys=[BOB.z32])
    await client.put(PATH, PAYLOAD)
    other = packet(later_us=5).payload
    cases = [
        (put_of(1), 204, "stored"),
        (put(PAYLOAD), 204, "known"),
        (put(later(-1)), 409, "older"),
        (put(b"garbage"), 400, "size"),
        (put(edited(71, b"\1")), 400, "signature"),
        (put(packet(by=BOB).payload, f"/{BOB.z32}"), 403, "denied"),
        (put(other), 204, "stored"),
        (put_of(2), 204, "stored"),
    ]
    before = client.entries
    answers = await client.together(*(request for request, _, _ in cases))
    for answer, (_, status, outcome) in zip(answers, cases, strict=True):
        assert answer.status == status if status == 204 else answer.error == (status, outcome)
        expected = {"stored": 4}.get(outcome, 1)
        assert await client.metric(f'pkarr_puts_total{{outcome="{outcome}"}}') == expected
    assert (client.entries - before, (await client.get(PATH)).body) == (1, other)


async def test_the_cluster_refuses_one_packet_of_an_entry(client):
    before = client.entries
    answers = await client.together(put(later(2)), put(later(1)), put(later(3)))
    assert ([answer.status for answer in answers], client.entries - before) == ([204, 409, 204], 1)


async def test_what_an_entry_for_several_cannot_express_has_its_own(client):
    date = "If-Unmodified-Since: Tue, 14 Nov 2023 22:13:20 GMT\r\n"
    for n, (fields, entries) in enumerate((("", 1), (date, 2), ("X-Request-Id: mine\r\n", 3))):
        before = client.entries
        answers = await client.together(put_of(n, fields=fields), put_of(10 + n), put_of(20 + n))
        assert ({answer.status for answer in answers}, client.entries - before) == ({204}, entries), fields


async def test_each_has_its_own_entry_if_it_unpublishes_or_a_member_is_too_old(client):
    async def at_level_three(command):
        if isinstance(without_sources(command), PacketsPut):
            raise LevelTooLow("a member is older")
        return await write(command)

    before, write = client.entries, client.write
    answers = await client.together(put(signed(bytes(12))), put_of(1), put_of(2))
    assert client.entries - before == 2
    client.write = at_level_three
    answers += await client.together(put_of(3), put_of(4), put_of(5))
    assert ({answer.status for answer in answers}, client.entries - before) == ({204}, 5)


@pytest.mark.skipif(os.cpu_count() == 1, reason="a single processor verifies in place")
@pytest.mark.parametrize("harm", [signal.SIGKILL, signal.SIGSTOP])
async def test_under_load_a_process_verifies_and_may_fail(start, monkeypatch, harm):
    async def publish(first: int) -> None:
        answers = await client.together(put(edited(71, b"\1")), *map(put_of, range(first, first + 9)))
        assert (answers[0].error, {each.status for each in answers[1:]}) == ((400, "signature"), {204})

    def told(event: str) -> int:
        return [entry["event"] for entry in logged].count(event)

    set_limit(monkeypatch, "PKARR_VERIFIER_BACKOFF_MS", 0)
    client = await start(dns={"workers": 1})
    with capture_logs() as logged:
        await publish(1)
        await within(30, lambda: told("put_workers_ready"))
        await publish(10)
        assert (await client.get(f"/pkarr/{somebody(18).z32}")).body == packet(by=somebody(18)).payload
        set_limit(monkeypatch, "PKARR_VERIFIER_TIMEOUT_MS", 50)
        os.kill(verifying_process(), harm)
        await publish(20)
        await within(30, lambda: told("put_worker_ended"))
        await publish(30)
        await within(30, lambda: told("put_workers_ready") == 2)


@pytest.mark.skipif(os.cpu_count() == 1, reason="a single processor verifies in place")
def test_the_verifying_process_may_end_while_it_is_idle(tmp_path, monkeypatch):
    """Under uvloop, which raises for a write to a closed pipe."""

    async def publish_twice() -> list[int]:
        async with asynccontextmanager(relays)(tmp_path, monkeypatch) as start, asyncio.timeout(30):
            client = await start(dns={"workers": 1})
            with capture_logs() as logged:
                await client.together(*map(put_of, range(10)))
                await within(30, lambda: any(entry["event"] == "put_workers_ready" for entry in logged))
            os.kill(pid := verifying_process(), signal.SIGKILL)
            await within(30, lambda: not Path(f"/proc/{pid}").exists())
            answers = await client.together(*map(put_of, range(10, 20)))
            return [answer.status for answer in answers]

    assert uvloop.run(publish_twice()) == [204] * 10


@pytest.mark.skipif(os.cpu_count() == 1, reason="a single processor verifies in place")
async def test_output_of_the_verifying_process_is_no_verdict(start, monkeypatch, tmp_path):
    (tmp_path / "sitecustomize.py").write_text("print('instrumentation loaded', flush=True)")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    client = await start(dns={"workers": 1})
    with capture_logs() as logged:
        await client.together(*map(put_of, range(10)))
        await within(30, lambda: any(entry["event"] == "put_workers_ready" for entry in logged))
    forged = put(edited(71, b"\1"))
    answers = await client.together(*[forged] * 10)
    assert {answer.status for answer in answers} == {400}


async def test_more_of_the_longest_packets_than_an_entry_takes(client):
    before, text = client.entries, "@ TXT " + " ".join(["a" * 250] * 3)
    answers = await client.together(*(put_of(number, text) for number in range(2 * PKARR_PUT_BATCH)))
    assert {answer.status for answer in answers} == {204}
    assert 2 <= client.entries - before < 20


async def test_a_failure_is_answered_to_all_that_it_concerns(client, monkeypatch):
    disk = StorageError("the disk is gone"), "state.settings.LmdbSettings.any_under", 503
    bug = RuntimeError("a bug"), "pkarr.relay.verifier.check_answers", 500
    for failure, name, status in (disk, bug):
        with monkeypatch.context() as patch:
            patch.setattr(f"aspen.{name}", Mock(side_effect=failure))
            assert [answer.status for answer in await client.together(put_of(1), put_of(2))] == [status] * 2
    with monkeypatch.context() as patch:
        patch.setattr("aspen.limits.RAFT_PENDING_PROPOSALS", 0)
        assert {each.error for each in await client.together(put_of(1), put_of(2))} == {(503, "overloaded")}
    assert [answer.status for answer in await client.together(put_of(1), put_of(2))] == [204] * 2


async def test_requests_that_come_in_pieces_or_on_one_connection_are_all_answered(node):
    line, request = await node.sent(), put(later(1))
    for piece in (request[:30], request[30:-9]):
        await line.send(piece)
        await node.get("/")  # so that the piece is read by itself
    assert await statuses(line, request[-9:]) == [204]
    assert await statuses(line, *map(put_of, range(7))) == [204] * 7


async def test_a_client_that_sends_no_more_gets_its_answers(nodes):
    node = await nodes.start(HTTP_CONNECTIONS=1)
    line = await node.held_up(put_of(1))
    await line.send(put_of(2))
    line.writer.write_eof()
    node.held.set()
    assert [(await line.answer()).status for _ in range(2)] == [204, 204]
    assert await asyncio.wait_for(line.ended(), 20)  # an idle connection stays longer
    await node.admitted()


async def test_a_client_that_has_gone_before_it_is_accepted_harms_no_other(nodes):
    node = await nodes.start(HTTP_CONNECTIONS=2)
    with socket.create_connection(node.address) as gone:
        gone.sendall(put_of(1))
        gone.setsockopt(*NO_ORDERLY_END)
    assert (await node.exchange(put_of(2))).status == 204
    await node.admitted()


async def test_a_client_that_goes_before_its_answer_is_not_counted_any_more(nodes):
    nodes.clients_come_from("192.0.2.1")
    node = await nodes.start(HTTP_CONNECTIONS=1, HTTP_CONNECTIONS_PER_CLIENT=1)
    line = await node.held_up(put_of(1))
    line.writer.get_extra_info("socket").setsockopt(*NO_ORDERLY_END)
    await line.close()
    node.held.set()
    await node.admitted()


async def test_a_request_that_is_not_answered_in_time_ends_with_the_node(nodes):
    node = await nodes.start(SHUTDOWN_MS=200)
    line = await node.held_up(put_of(1))
    await node.stop()
    assert await asyncio.wait_for(line.ended(), 20)


async def use_in_any_way(node, number: int, chance: random.Random) -> None:
    """Send requests of all kinds on eight connections, and check that each is answered once and in order."""
    identity, newest = somebody(number), 0
    path = f"/pkarr/{identity.z32}"

    def request(kind: str) -> tuple[bytes, int, bytes | None]:
        """With the status and body of its answer. Errors have any body."""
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
            (_, status, body), answer = unanswered.pop(0), await line.answer()
            assert (answer.status, None if body is None else answer.body) == (status, body)

    for end in chance.choices(["leave", "half-close", "read"], k=8):
        unanswered = [request("new")]
        line = await node.sent(unanswered[0][0])
        for count in chance.choices([1, 1, 1, 2, 5], k=chance.randrange(6)):
            together = [*map(request, chance.choices(["new"] * 3 + ["older", "invalid", "get"], k=count))]
            data = b"".join(each[0] for each in together)
            cut = chance.choice([0, 0, chance.randrange(len(data))])
            for piece in (data[:cut], data[cut:]):
                await line.send(piece)
                await asyncio.sleep(0)
            unanswered += together
            if chance.random() < 0.7:
                await read()
        if end == "half-close":
            line.writer.write_eof()
        if end != "leave":
            await read()
        assert end != "half-close" or await line.ended()
        await line.close()


@pytest.mark.parametrize("seed", range(3))
async def test_each_request_is_answered_once_and_in_order(nodes, seed):
    nodes.clients_come_from("192.0.2.1")
    node, chance = await nodes.start(HTTP_CONNECTIONS_PER_CLIENT=48), random.Random(seed)
    async with asyncio.timeout(60):
        await asyncio.gather(*(use_in_any_way(node, number, chance) for number in range(6)))
    await within(30, lambda: not node.connections)
    for _ in range(48):  # none of the others counts for the client any more
        await node.admitted()
    assert node.connections == 48
