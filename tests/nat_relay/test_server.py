"""A relay on loopback: who is let in, what is forwarded, what is dropped, and what it tells of that."""

import asyncio
import json
import socket
import ssl
from dataclasses import replace

import aiohttp
import pytest
from prometheus_client.parser import text_string_to_metric_families

from aspen.errors import ConfigError
from aspen.identity import Identity
from aspen.limits import RELAY_DATAGRAM_BYTES, RELAY_UNPROVEN_PER_ADDRESS
from aspen.nat_relay.core import Datagram, Gone
from tests.support.nat_relay.peers import COOKIE, macs
from tests.support.net.peers import soon, until

ONE, TWO = Identity.from_seed(b"1" * 32), Identity.from_seed(b"2" * 32)
LOOPBACK, ALL = ("127.0.0.1", 0), ("0.0.0.0", 0)
TOKEN = "of the operators"


async def get(address: tuple[str, int], path: str = "/metrics", **headers: str) -> tuple[int, str]:
    async with aiohttp.request("GET", f"http://127.0.0.1:{address[1]}{path}", headers=headers) as answer:
        return answer.status, await answer.text()


async def test_datagrams_go_to_whom_they_are_for_and_all_is_counted(relay, line):
    there = await relay(limits={"clients": 7})
    one, two, three = [await line(there) for _ in range(3)]
    stranger = await line(there, cookie="the cookie of another cluster", fails="has no valid cluster secret")
    await stranger.client.stop()
    await one.tells(two, b"hello")
    await two.tells(one, bytes(RELAY_DATAGRAM_BYTES))
    one.client.send(stranger.id, b"lost")
    assert await soon(one.gone.get()) == stranger.id
    assert three.heard.empty()
    told = {
        f"{sample.name.removeprefix('aspen_relay_')} {sample.labels.get('reason', '')}".strip(): sample.value
        for family in text_string_to_metric_families((await get(there.address))[1])
        for sample in family.samples
        if sample.name.startswith("aspen_")
    }
    assert told.pop("refused_total not_allowed") >= 1  # it tries again
    expected = {"info": 1, "clients": 3, "max_clients": 7, "handshakes": 0, "connections_total": 3}
    expected |= {"forwarded_datagrams_total": 2, "forwarded_bytes_total": 5 + RELAY_DATAGRAM_BYTES}
    expected |= {f"dropped_datagrams_total {why}": int(why == "gone") for why in ("gone", "queue", "rate")}
    assert told == expected | {"queued_bytes": 0}


# --- who is let in ----------------------------------------------------------------------------------


async def test_a_relay_takes_either_cookie_but_no_removed_node_not_even_one_that_is_connected(relay, line):
    removed, new = set(), "the new cookie of these tests"
    there = await relay(authenticators=macs(new, COOKIE), refuses=removed.__contains__)
    one, two = await line(there, ONE), await line(there, TWO, cookie=new)
    removed.add(one.id)
    there.server.recheck()
    await one.fails("removed")
    await line(there, ONE, fails="removed")
    assert [session.endpoint_id for session in there.server.hub.sessions] == [two.id]
    assert two.client.connected


async def test_without_a_cookie_only_those_on_the_list_are_let_in_while_there_is_room(relay, line):
    there = await relay(endpoint_ids=[ONE.endpoint_id])
    await line(there, ONE, cookie=None)
    await line(there, TWO, cookie=None, fails="has no valid cluster secret")
    there = await relay(limits={"clients": 1})
    await line(there)
    await line(there, fails="limit of 1 clients")


@pytest.mark.parametrize(
    ("access", "change", "code"),
    [
        ({"open": True}, {"endpoint_id": ONE.endpoint_id}, "wrong_key"),
        ({"endpoint_ids": [ONE.endpoint_id]}, {"endpoint_id": ONE.endpoint_id}, "wrong_key"),
        ({}, {"endpoint_id": ONE.endpoint_id}, "not_allowed"),
        ({}, {"signature": bytes(64)}, "not_allowed"),
        ({}, {"mac": bytes(32)}, "not_allowed"),
    ],
)
async def test_a_changed_proof_is_refused(relay, caller, access, change, code):
    talker = await caller(await relay(**access))
    assert await talker.refused(replace(await talker.proof(TWO), **change)) == code


async def test_who_does_not_begin_with_a_proof_of_its_own_is_refused(relay, caller):
    there = await relay()
    for said, code in (
        ((await (await caller(there)).enters(ONE)).shown, "not_allowed"),  # overheard
        (Datagram(ONE.endpoint_id, b"before any proof"), "malformed"),
        (b"\x02\x02" + bytes(128), "version"),
        (b"", "malformed"),
        (bytes(range(200)), "malformed"),
    ):
        talker = await caller(there)
        await talker.hears()
        assert await talker.refused(said) == code


async def test_a_relay_goes_by_its_address_names_in_its_certificate_or_those_given(relay, caller, tmp_path):
    there = await relay()
    for name in ("relay.example.com", ""):  # or it poses as a relay, and passes the challenge on to a client
        poser = await caller(there, host="" if name else "evil.example.com")
        assert await poser.refused(await poser.proof(ONE, name)) == "wrong_name"
    assert not there.server.hub.sessions
    there = await relay(certificate=(tmp_path, ["relay.example.com", "*.example.org"]))
    for name in ("", f"localhost:{there.address[1]}", "relay.example.com", "relay.example.com:8443"):
        await (await caller(there)).enters(ONE, name)
    talker = await caller(there)
    assert await talker.refused(await talker.proof(ONE, "other.example.org")) == "wrong_name"

    talker = await caller(await relay(open=True, names=["relay.example.com"]))  # behind a proxy
    await talker.enters(ONE, "relay.example.com")
    assert talker.shown.mac == bytes(32)  # an open relay is shown no proof of the cookie


async def test_a_relay_by_tls_is_used_if_its_certificate_is_trusted(relay, line, tmp_path, monkeypatch):
    there = await relay(certificate=(tmp_path, ["127.0.0.1"]))
    await line(there, fails="CERTIFICATE_VERIFY_FAILED")
    trusting = ssl.create_default_context(cafile=tmp_path / "self-signed.pem")
    monkeypatch.setattr("aiohttp.connector._SSL_CONTEXT_VERIFIED", trusting)  # made when aiohttp is imported
    await line(there)


async def test_invalid_host_header_gets_400(relay):
    there = await relay(open=True)
    reader, writer = await asyncio.open_connection(*there.address)
    writer.write(
        b"GET /relay HTTP/1.1\r\nHost: caf\xe9\xff\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
        b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
    )
    status_line = await reader.readline()
    writer.close()
    assert b" 400 " in status_line


# --- clients that misbehave ---------------------------------------------------------------------------


async def test_a_second_connection_with_the_same_key_or_too_much_at_once_ends_a_connection(relay, caller):
    there = await relay()
    first, second = [await (await caller(there)).enters(ONE) for _ in range(2)]
    assert await first.refused() == "replaced"
    await second.says(Datagram(TWO.endpoint_id, b"x"))
    assert await second.hears() == Gone(TWO.endpoint_id)
    assert await second.refused(b"\x04" + TWO.endpoint_id + bytes(RELAY_DATAGRAM_BYTES + 1)) == "too_large"
    third = await (await caller(there)).enters(ONE)
    await third.says(bytes(100_000))
    assert (await soon(third.socket.receive())).type is aiohttp.WSMsgType.CLOSE
    assert third.socket.close_code == aiohttp.WSCloseCode.MESSAGE_TOO_BIG


async def test_what_is_over_the_rate_is_dropped_and_the_client_stays(relay, line):
    there = await relay(limits={"datagrams": (0.001, 10)})
    one, two = await line(there), await line(there)
    for number in range(50):
        one.client.send(two.id, bytes((number,)))
    await until(lambda: there.server.hub.dropped["rate"] == 40)
    assert [await soon(two.heard.get()) for _ in range(10)] == [(one.id, bytes((n,))) for n in range(10)]
    await two.tells(one)


async def test_one_who_takes_nothing_loses_the_oldest_and_holds_up_nobody(relay, caller, line):
    there = await relay(limits={"queue_bytes": 20_000})
    transport = (await (await caller(there)).enters(ONE)).transport
    transport.pause_reading()
    one, two = await line(there), await line(there)
    async with asyncio.timeout(60):
        while not there.server.hub.dropped["queue"]:
            for _ in range(200):
                one.client.send(ONE.endpoint_id, bytes(1_200))
            await one.tells(two)
    session = next(s for s in there.server.hub.sessions if s.endpoint_id == ONE.endpoint_id)
    assert sum(map(len, iter(session.queue.pop, None))) <= 20_000
    transport.resume_reading()


async def test_one_address_can_not_keep_newcomers_out(relay, caller):
    there = await relay()
    silent = [await caller(there) for _ in range(RELAY_UNPROVEN_PER_ADDRESS)]
    with pytest.raises(aiohttp.WSServerHandshakeError, match="503"):
        await caller(there)
    await (await caller(there, source="127.0.0.2")).hears()  # it is asked for its proof
    await silent[0].enters(ONE)  # and is unproven no more
    await (await caller(there)).enters(TWO)


# --- the relay's own life ------------------------------------------------------------------------------


async def test_clients_find_a_relay_that_restarts(relay, line):
    there = await relay()
    one, two = await line(there), await line(there)
    await there.close()
    await asyncio.gather(one.fails("stopping"), two.fails("stopping"))
    assert not one.client.connected
    await relay(there.address)
    await until(lambda: one.client.connected and two.client.connected)
    await one.tells(two)


async def test_a_relay_tells_where_a_clients_datagrams_come_from(relay, line):
    one = await line(await relay())
    address, datagram = one.client.probe
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
        udp.bind(("127.0.0.1", 0))
        udp.setblocking(False)
        udp.sendto(datagram[:-1] + b"?", address)  # another's token, or nobody's
        udp.sendto(datagram, address)
        await until(lambda: one.client.observed)
        assert one.client.observed == udp.getsockname()
        with pytest.raises(BlockingIOError):
            udp.recv(1)  # nothing comes back by UDP, to whoever is named as the sender


async def test_what_is_not_for_a_relay_is_told_apart_and_metrics_need_a_place_that_is_safe_and_free(relay):
    there = await relay()
    status, text = await get(there.address, "/relay")
    assert (status, json.loads(text)["error"]) == (426, "upgrade_required")
    assert json.loads((await get(there.address, "/healthz"))[1])["status"] == "healthy"
    for admin, says in ((ALL, "is not a loopback address; set a token"), (there.address, "can't listen")):
        with pytest.raises(ConfigError, match=says):
            await relay(LOOPBACK, admin)


@pytest.mark.parametrize(
    ("listen", "admin", "tokens", "here", "there"),
    [
        (LOOPBACK, None, (), 200, None),
        (ALL, None, (), 404, None),
        (ALL, None, (TOKEN,), 401, None),
        (LOOPBACK, LOOPBACK, (), 404, 200),
        (ALL, LOOPBACK, (), 404, 200),
        (ALL, ALL, (TOKEN,), 404, 401),
    ],
)
async def test_metrics_are_for_this_machine_or_who_holds_a_token(relay, listen, admin, tokens, here, there):
    started = await relay(listen, admin, tokens=tokens)
    assert (await get(started.address))[0] == here
    served = started.metrics_address
    assert (served is None) == (here == 404 and there is None)
    if served is not None:
        assert (await get(served))[0] == (there or here)
        assert (await get(served, Authorization=f"Bearer {TOKEN}"))[0] == 200
        assert (await get(served, Authorization="Bearer another"))[0] == (401 if tokens else 200)
        assert (await get(served, Origin="https://example.com"))[0] == 403
        assert (await get(served, Host="relay.example.com"))[0] == (401 if tokens else 403)
