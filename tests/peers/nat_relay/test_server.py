"""A NAT relay on loopback: admission, forwarding, drops and metrics."""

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
from aspen.peers.nat_relay.core import RELAY_DATAGRAM_BYTES, Datagram, Gone
from aspen.peers.nat_relay.server import RELAY_HANDSHAKES_PER_ADDRESS
from tests.support.nat_relay.peers import COOKIE, macs
from tests.support.net.peers import soon
from tests.support.waiting import eventually

ONE = Identity.from_seed(b"1" * 32)
TWO = Identity.from_seed(b"2" * 32)
LOOPBACK = ("127.0.0.1", 0)
ALL = ("0.0.0.0", 0)
TOKEN = "of the operators"


async def get(address: tuple[str, int], path: str = "/metrics", **headers: str) -> tuple[int, str]:
    async with aiohttp.request("GET", f"http://127.0.0.1:{address[1]}{path}", headers=headers) as response:
        return response.status, await response.text()


async def test_datagrams_are_forwarded_and_counted(relay, relay_peer):
    nat_relay = await relay(limits={"clients": 7})
    one, two, three = [await relay_peer(nat_relay) for _ in range(3)]
    stranger = await relay_peer(
        nat_relay, cookie="the cookie of another cluster", fails="has no valid cluster secret"
    )
    await stranger.client.stop()
    await one.deliver_to(two, b"hello")
    await two.deliver_to(one, bytes(RELAY_DATAGRAM_BYTES))
    one.client.send(stranger.id, b"lost")
    assert await soon(one.gone.get()) == stranger.id
    assert three.inbox.empty()
    metrics = {
        f"{sample.name.removeprefix('aspen_relay_')} {sample.labels.get('reason', '')}".strip(): sample.value
        for family in text_string_to_metric_families((await get(nat_relay.address))[1])
        for sample in family.samples
        if sample.name.startswith("aspen_")
    }
    assert metrics.pop("refused_total not_allowed") >= 1  # The client retries.
    expected = {"info": 1, "clients": 3, "max_clients": 7, "handshakes": 0, "connections_total": 3}
    expected |= {"forwarded_datagrams_total": 2, "forwarded_bytes_total": 5 + RELAY_DATAGRAM_BYTES}
    expected |= {
        f"dropped_datagrams_total {reason}": int(reason == "gone") for reason in ("gone", "queue", "rate")
    }
    assert metrics == expected | {"queued_bytes": 0, "refused_total full": 0}


# --- Admission --------------------------------------------------------------------------------------


async def test_relay_accepts_both_secrets_and_evicts_removed_nodes(relay, relay_peer):
    removed = set()
    new = "the new cookie of these tests"
    nat_relay = await relay(authenticators=macs(new, COOKIE), refuses=removed.__contains__)
    one = await relay_peer(nat_relay, ONE)
    two = await relay_peer(nat_relay, TWO, cookie=new)
    removed.add(one.id)
    nat_relay.server.recheck()
    await one.fails("removed")
    await relay_peer(nat_relay, ONE, fails="removed")
    assert [session.endpoint_id for session in nat_relay.server.hub.sessions] == [two.id]
    assert two.client.connected


async def test_allowlist_and_client_limit_are_enforced(relay, relay_peer):
    nat_relay = await relay(endpoint_ids=[ONE.endpoint_id])
    await relay_peer(nat_relay, ONE, cookie=None)
    await relay_peer(nat_relay, TWO, cookie=None, fails="has no valid cluster secret")
    nat_relay = await relay(limits={"clients": 1})
    await relay_peer(nat_relay)
    await relay_peer(nat_relay, fails="limit of 1 clients")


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
async def test_tampered_proof_is_rejected(relay, raw_client, access, change, code):
    client = await raw_client(await relay(**access))
    assert await client.expect_refusal(replace(await client.proof(TWO), **change)) == code


async def test_first_frame_must_be_a_fresh_proof(relay, raw_client):
    nat_relay = await relay()
    for frame, code in (
        (
            (await (await raw_client(nat_relay)).authenticate(ONE)).sent_proof,
            "not_allowed",
        ),  # A replayed proof.
        (Datagram(ONE.endpoint_id, b"before any proof"), "malformed"),
        (b"\x02\x02" + bytes(128), "version"),
        (b"", "malformed"),
        (bytes(range(200)), "malformed"),
    ):
        client = await raw_client(nat_relay)
        await client.receive()
        assert await client.expect_refusal(frame) == code


async def test_proof_must_name_this_relay(relay, raw_client, tmp_path):
    nat_relay = await relay()
    # Otherwise a fake relay could forward the challenge to a real client.
    for name in ("relay.example.com", ""):
        impostor = await raw_client(nat_relay, host="" if name else "evil.example.com")
        assert await impostor.expect_refusal(await impostor.proof(ONE, name)) == "wrong_name"
    assert not nat_relay.server.hub.sessions
    nat_relay = await relay(certificate=(tmp_path, ["relay.example.com", "*.example.org"]))
    for name in ("", f"localhost:{nat_relay.address[1]}", "relay.example.com", "relay.example.com:8443"):
        await (await raw_client(nat_relay)).authenticate(ONE, name)
    client = await raw_client(nat_relay)
    assert await client.expect_refusal(await client.proof(ONE, "other.example.org")) == "wrong_name"

    client = await raw_client(await relay(open=True, names=["relay.example.com"]))  # As behind a proxy.
    await client.authenticate(ONE, "relay.example.com")
    assert client.sent_proof.mac == bytes(32)  # An open relay gets no proof of the cluster secret.


async def test_tls_relay_requires_a_trusted_certificate(relay, relay_peer, tmp_path, monkeypatch):
    nat_relay = await relay(certificate=(tmp_path, ["127.0.0.1"]))
    await relay_peer(nat_relay, fails="CERTIFICATE_VERIFY_FAILED")
    trusting = ssl.create_default_context(cafile=tmp_path / "self-signed.pem")
    # aiohttp creates this context at import time.
    monkeypatch.setattr("aiohttp.connector._SSL_CONTEXT_VERIFIED", trusting)
    await relay_peer(nat_relay)


async def test_invalid_host_header_gets_400(relay):
    nat_relay = await relay(open=True)
    reader, writer = await asyncio.open_connection(*nat_relay.address)
    writer.write(
        b"GET /relay HTTP/1.1\r\nHost: caf\xe9\xff\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
        b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
    )
    status_line = await reader.readline()
    writer.close()
    assert b" 400 " in status_line


# --- Misbehaving clients ----------------------------------------------------------------------------


async def test_duplicate_key_or_oversized_frame_closes_the_connection(relay, raw_client):
    nat_relay = await relay()
    first, second = [await (await raw_client(nat_relay)).authenticate(ONE) for _ in range(2)]
    assert await first.expect_refusal() == "replaced"
    await second.send(Datagram(TWO.endpoint_id, b"x"))
    assert await second.receive() == Gone(TWO.endpoint_id)
    assert (
        await second.expect_refusal(b"\x04" + TWO.endpoint_id + bytes(RELAY_DATAGRAM_BYTES + 1))
        == "too_large"
    )
    third = await (await raw_client(nat_relay)).authenticate(ONE)
    await third.send(bytes(100_000))
    assert (await soon(third.socket.receive())).type is aiohttp.WSMsgType.CLOSE
    assert third.socket.close_code == aiohttp.WSCloseCode.MESSAGE_TOO_BIG


async def test_excess_datagrams_are_dropped_without_disconnecting(relay, relay_peer):
    nat_relay = await relay(limits={"datagrams": (0.001, 10)})
    one = await relay_peer(nat_relay)
    two = await relay_peer(nat_relay)
    for number in range(50):
        one.client.send(two.id, bytes((number,)))
    await eventually(lambda: nat_relay.server.hub.dropped["rate"] == 40)
    assert [await soon(two.inbox.get()) for _ in range(10)] == [(one.id, bytes((n,))) for n in range(10)]
    await two.deliver_to(one)


async def test_slow_reader_loses_old_datagrams_and_blocks_no_other_client(relay, raw_client, relay_peer):
    nat_relay = await relay(limits={"queue_bytes": 20_000})
    transport = (await (await raw_client(nat_relay)).authenticate(ONE)).transport
    transport.pause_reading()
    one = await relay_peer(nat_relay)
    two = await relay_peer(nat_relay)
    async with asyncio.timeout(60):
        while not nat_relay.server.hub.dropped["queue"]:
            for _ in range(200):
                one.client.send(ONE.endpoint_id, bytes(1_200))
            await one.deliver_to(two)
    session = next(s for s in nat_relay.server.hub.sessions if s.endpoint_id == ONE.endpoint_id)
    assert sum(map(len, iter(session.queue.pop, None))) <= 20_000
    transport.resume_reading()


async def test_one_address_cannot_use_all_handshake_slots(relay, raw_client):
    nat_relay = await relay()
    silent = [await raw_client(nat_relay) for _ in range(RELAY_HANDSHAKES_PER_ADDRESS)]
    with pytest.raises(aiohttp.WSServerHandshakeError, match="503"):
        await raw_client(nat_relay)
    await (
        await raw_client(nat_relay, source="127.0.0.2")
    ).receive()  # Another address still gets a challenge.
    await silent[0].authenticate(ONE)  # Authenticating frees a slot.
    await (await raw_client(nat_relay)).authenticate(TWO)


# --- Lifecycle and HTTP endpoints -------------------------------------------------------------------


async def test_clients_reconnect_after_a_relay_restart(relay, relay_peer):
    nat_relay = await relay()
    one = await relay_peer(nat_relay)
    two = await relay_peer(nat_relay)
    await nat_relay.close()
    await asyncio.gather(one.fails("stopping"), two.fails("stopping"))
    assert not one.client.connected
    await relay(nat_relay.address)
    await eventually(lambda: one.client.connected and two.client.connected)
    await one.deliver_to(two)


async def test_relay_reports_the_observed_udp_address(relay, relay_peer):
    one = await relay_peer(await relay())
    address, datagram = one.client.probe
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
        udp.bind(("127.0.0.1", 0))
        udp.setblocking(False)
        udp.sendto(datagram[:-1] + b"?", address)  # An invalid token.
        udp.sendto(datagram, address)
        await eventually(lambda: one.client.observed)
        assert one.client.observed == udp.getsockname()
        with pytest.raises(BlockingIOError):
            udp.recv(1)  # No UDP reply is sent, since the source address could be spoofed.


async def test_http_endpoints_and_admin_address_validation(relay):
    nat_relay = await relay()
    status, text = await get(nat_relay.address, "/relay")
    assert (status, json.loads(text)["error"]) == (426, "upgrade_required")
    assert json.loads((await get(nat_relay.address, "/healthz"))[1])["status"] == "healthy"
    for admin, message in (
        (ALL, "is not a loopback address; set a token"),
        (nat_relay.address, "can't listen"),
    ):
        with pytest.raises(ConfigError, match=message):
            await relay(LOOPBACK, admin)


@pytest.mark.parametrize(
    ("listen", "admin", "tokens", "main_status", "admin_status"),
    [
        (LOOPBACK, None, (), 200, None),
        (ALL, None, (), 404, None),
        (ALL, None, (TOKEN,), 401, None),
        (LOOPBACK, LOOPBACK, (), 404, 200),
        (ALL, LOOPBACK, (), 404, 200),
        (ALL, ALL, (TOKEN,), 404, 401),
    ],
)
async def test_metrics_require_loopback_or_a_token(relay, listen, admin, tokens, main_status, admin_status):
    started = await relay(listen, admin, tokens=tokens)
    assert (await get(started.address))[0] == main_status
    served = started.metrics_address
    assert (served is None) == (main_status == 404 and admin_status is None)
    if served is not None:
        assert (await get(served))[0] == (admin_status or main_status)
        assert (await get(served, Authorization=f"Bearer {TOKEN}"))[0] == 200
        assert (await get(served, Authorization="Bearer another"))[0] == (401 if tokens else 200)
        assert (await get(served, Origin="https://example.com"))[0] == 403
        assert (await get(served, Host="relay.example.com"))[0] == (401 if tokens else 403)
