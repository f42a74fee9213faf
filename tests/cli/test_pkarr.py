"""Tests for `aspen pkarr`: deletion, external pkarr relays, DNS lookups and packet inspection."""

import json
import os
import random
import re
import threading
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from socketserver import TCPServer, UDPServer
from types import SimpleNamespace

import dns.message
import dns.rrset
import pytest

from aspen.pkarr.core.explain import explain
from aspen.pkarr.core.packet import SignedPacket
from aspen.pkarr.core.records import build_message, format_message
from tests.support.cli.runner import aspen
from tests.support.state.signed_packets import ALICE, BOB, KEY, NOW_US, PAYLOAD, edited, packet, signed

RECORD = '_iroh TXT "addr=192.0.2.1:7300"'
Z32 = ALICE.z32


def pkarr(command: str, *arguments: str, **expected):
    """Run a subcommand, signing with Alice's key where one is needed."""
    key = ("--key", "alice") if command in ("publish", "delete") else ()
    if not os.path.exists("alice"):
        ALICE.save(Path("alice"))
    return aspen("pkarr", command, *key, *arguments, **expected)


def stored(node) -> SignedPacket:
    return SignedPacket.parse(KEY, node.packets[Z32])


def test_publish_normalizes_names_and_delete_publishes_no_records(fake_node):
    records = ("bücher A 192.0.2.1", "www 1h IN CNAME shop.example.org", "a.b CNAME bücher")
    result = pkarr("publish", *records, "--ttl", "5m", "--addr", fake_node.url)
    assert f" xn--bcher-kva.{Z32}.example.test A" in result.stdout
    assert "shop.example.org is read as shop.example.org." in result.stderr
    before = stored(fake_node)
    assert format_message(before.message) == [
        f"xn--bcher-kva.{Z32}.\t300\tIN\tA\t192.0.2.1",
        f"www.{Z32}.\t3600\tIN\tCNAME\tshop.example.org.",
        f"a.b.{Z32}.\t300\tIN\tCNAME\txn--bcher-kva.{Z32}.",
    ]
    pkarr("resolve", KEY.hex(), "--addr", fake_node.url)  # hexadecimal keys are accepted too
    pkarr("resolve", "f" * 63, "--addr", fake_node.url, code=2)
    assert pkarr("delete", "--addr", fake_node.url).stdout == f"deleted all records of {Z32}\n"
    assert (stored(fake_node).message, stored(fake_node).more_recent_than(before)) == (
        build_message(KEY, []),
        True,
    )
    assert json.loads(pkarr("delete", "--addr", fake_node.url, "--json").stdout)["deleted"] is True


def test_key_file_is_private_and_delete_creates_none(fake_node, tmp_path):
    before = os.umask(0)
    try:
        aspen("pkarr", "keygen", str(tmp_path / "a.key"))
        aspen("pkarr", "publish", "--key", str(tmp_path / "b.key"), RECORD, "--out", str(tmp_path / "packet"))
    finally:
        os.umask(before)
    aspen("pkarr", "delete", "--key", tmp_path / "c.key", "--addr", fake_node.url, code=2)
    modes = {file.name: file.stat().st_mode & 0o7777 for file in tmp_path.glob("*.key")}
    assert modes == {"a.key": 0o600, "b.key": 0o600}


@pytest.mark.parametrize(("at_relay", "drops_older"), [(False, False), (True, False), (True, True)])
@pytest.mark.parametrize("command", [("publish", "@ A 192.0.2.9"), ("delete",)])
def test_packet_with_a_future_timestamp_is_superseded(fake_node, command, at_relay, drops_older):
    ahead = packet(later_us=time.time_ns() // 1_000 + 240_000_000 - NOW_US)
    fake_node.drops_older = drops_older
    fake_node.packets[Z32] = ahead.payload
    where = ("--relay", f"{fake_node.url}/pkarr") if at_relay else ("--addr", fake_node.url)
    output = json.loads(pkarr(*command, *where, "--json").stdout)
    assert stored(fake_node).message == build_message(KEY, command[1:])
    assert output["timestamp_us"] == stored(fake_node).timestamp_us == ahead.timestamp_us + 1


def test_far_future_timestamp_reports_the_wait(fake_node):
    now_us = time.time_ns() // 1_000
    fake_node.packets[Z32] = packet(later_us=now_us + 3_600_000_000 - NOW_US).payload
    fake_node.latest_us = now_us + 300_000_000
    output = pkarr("publish", RECORD, "--addr", fake_node.url, code=1).stderr
    assert (
        3_000
        < int(re.search(r"dated (\d+) seconds in the future: try again after that time", output)[1])
        <= 3_601
    )


def test_unreachable_or_dishonest_pkarr_relay(fake_node, closed):
    url = f"{fake_node.url}/pkarr"
    pkarr("resolve", Z32, "--relay", url, code=3)
    assert pkarr("publish", RECORD, "--relay", url).stdout == f"{Z32}\n{url}: published\n"
    source, *records = pkarr("resolve", f"https://www.{Z32.upper()}/", "--relay", url).stdout.splitlines()
    assert (f"from {url}" in source, records) == (True, [f'_iroh.{Z32}. 30 IN TXT "addr=192.0.2.1:7300"'])
    unreachable = ("--relay", f"http://{closed}/pkarr")
    places = json.loads(pkarr("publish", RECORD, "--relay", url, *unreachable, "--json", code=1).stdout)[
        "places"
    ]
    assert [each["published"] for each in places] == [True, False]
    assert "didn't respond" in places[1]["reason"]
    pkarr("resolve", Z32, "--relay", url, *unreachable, says="didn't respond")
    pkarr("resolve", Z32, *unreachable, code=4)
    fake_node.packets[Z32] = packet(by=BOB).payload
    assert "signature" in pkarr("resolve", Z32, "--relay", url, code=4).stderr


def test_invalid_relay_url_or_dns_server_is_rejected():
    for url in ("ftp://example.com", "nonsense", "https://example.com/?a=b", ""):
        assert "invalid pkarr relay URL" in pkarr("publish", RECORD, "--relay", url, code=2).stderr
    for server in ("", ":53", "host:0", "host:70000", "host:x", "host:" + "9" * 5_000):
        assert "not a valid DNS server address" in pkarr("resolve", Z32, "--dns", server, code=2).stderr


@pytest.fixture
def names():
    """Run a name server that serves `texts` for Alice. With `truncate` set, it answers only over TCP."""

    def answer(query_bytes: bytes, truncate: bool) -> bytes:
        response = dns.message.make_response(dns.message.from_wire(query_bytes))
        name = response.question[0].name
        if truncate:
            response.flags |= dns.flags.TC
        elif name.to_text() == f"_iroh.{Z32}.keys.test." and server_state.texts:
            response.answer.append(dns.rrset.from_text(name, 30, "IN", "TXT", *server_state.texts))
        return response.to_wire()

    def by_udp(request, client, _server) -> None:
        query, end = request
        end.sendto(b"xx" + query[2:], client)  # a decoy with the wrong ID
        end.sendto(answer(query, server_state.truncate), client)

    def by_tcp(connection, _client, _server) -> None:
        reply = answer(connection.recv(int.from_bytes(connection.recv(2))), False)
        connection.sendall(len(reply).to_bytes(2) + reply)

    with ExitStack() as stack:
        tcp = None
        while tcp is None:  # a free UDP port may be in use for TCP
            udp = stack.enter_context(UDPServer(("127.0.0.1", 0), by_udp))
            with suppress(OSError):
                tcp = stack.enter_context(TCPServer(udp.server_address, by_tcp))
        server_state = SimpleNamespace(texts=[], truncate=False, address="{}:{}".format(*udp.server_address))
        for server in (udp, tcp):
            threading.Thread(target=server.serve_forever, args=(0.01,)).start()
            stack.callback(server.shutdown)
        yield server_state


def test_dns_result_is_unverified_and_a_signed_packet_takes_precedence(fake_node, names):
    resolve = ("resolve", Z32, "--dns", names.address, "--origin")
    pkarr(*resolve, "keys.test", code=3)
    names.texts = ["addr=192.0.2.1:7300", "relay=https://relay.example./", "unknown=1", "addr=nonsense"]
    for names.truncate in (False, True):
        source, *records = pkarr(*resolve, "keys.test.").stdout.splitlines()
        assert ("not verified" in source, records) == (True, [f'_iroh TXT "{names.texts[1]}"', RECORD])
    output = json.loads(pkarr(*resolve, "keys.test", "--json").stdout)
    assert (output["verified"], output["source"]) == (False, "dns:keys.test")
    fake_node.packets[Z32] = packet('_iroh TXT "addr=192.0.2.99:1"').payload
    output = json.loads(pkarr(*resolve, "keys.test", "--relay", f"{fake_node.url}/pkarr", "--json").stdout)
    assert (output["verified"], "192.0.2.99" in output["records"][0]) == (True, True)


# --- show -------------------------------------------------------------------------------------


def fields_of(payload: bytes, *options: str, valid: bool) -> list[dict]:
    output = json.loads(pkarr("show", "-", "--json", *options, stdin=payload, code=0 if valid else 1).stdout)
    assert output["valid"] is valid
    return output["fields"]


def test_show_explains_a_packet_field_by_field(tmp_path):
    payload = packet(RECORD, "@ 60 A 192.0.2.7").payload
    *head, first, second = fields_of(payload, valid=True)
    offsets = {"signature": 0, "timestamp": 64, "message": 72, "header": 72, "answer 1 of 2": 84}
    assert [(each["name"], each["offset"]) for each in (*head, first)] == [*offsets.items()]
    assert first["value"] == f'_iroh.{Z32}. 30 IN TXT "addr=192.0.2.1:7300"'
    assert (second["value"], second["offset"] + second["size"]) == (f"{Z32}. 60 IN A 192.0.2.7", len(payload))
    (tmp_path / "packet").write_bytes(payload)
    words = pkarr("show", str(tmp_path / "packet")).stdout
    timestamp = "1700000000000000 microseconds since 1970 (2023-11-14 22:13:20 UTC)"
    assert f"   64     8  timestamp: {timestamp}" in words
    assert pkarr("show", "-", stdin=payload).stdout == words


def test_show_locates_errors():
    for payload, name, offset, problem in (
        (b"x" * 65, "payload", 0, "truncated at octet 65, inside the timestamp"),
        (b"x" * 71, "payload", 0, "truncated at octet 71, inside the timestamp"),
        (edited(0, b"\0\0"), "signature", 0, "and the key in the record names"),
        (edited(71, b"\1"), "signature", 0, "not valid for this timestamp"),
        (edited(64, bytes(8)), "timestamp", 64, "between 1 and 2^63 - 1"),
        (edited(64, b"\xff" * 8), "timestamp", 64, "between 1 and 2^63 - 1"),
        (PAYLOAD + bytes(1_000), "message", 72, "more than the 1000 allowed"),
        (PAYLOAD + b"tail", "rest", len(PAYLOAD), "octets after the end"),
        (PAYLOAD[:80], "header", 72, "truncated at octet 8, inside the 12-octet header"),
        (PAYLOAD[:-3], "answer 1 of 1", 84, "past the end"),
        (edited(79, b"\2"), "answer 2 of 2", len(PAYLOAD), "the message ends here"),
        (edited(84, b"\xc0\x0c"), "answer 1 of 1", 84, "pointer"),
        (edited(77, b"\1"), "question 1 of 1", 84, ""),
    ):
        field = next(each for each in fields_of(payload, valid=False) if each["name"] == name)
        assert (field["offset"], problem in field.get("problem", "")) == (offset, True), field


def test_show_verifies_with_the_given_key():
    empty = signed(build_message(KEY, []))
    assert "no key was given" in fields_of(empty, valid=False)[0]["problem"]
    problem = fields_of(PAYLOAD, "--key", BOB.z32, valid=False)[0]["problem"]
    assert problem == "the signature is not valid for this timestamp, this message and the given key"
    for payload in (PAYLOAD, empty):
        fields_of(payload, "--key", Z32, valid=True)


def test_explain_handles_corrupted_packets():
    rng = random.Random(7)
    for _ in range(300):
        payload = bytearray(PAYLOAD)
        for _ in range(rng.randrange(1, 6)):
            payload[rng.randrange(len(payload))] = rng.randrange(256)
        fields = explain(bytes(payload[: rng.randrange(len(payload) + 1)]))
        assert fields
        assert any(field.problem for field in fields) or bytes(payload) == PAYLOAD
        assert all(0 <= field.offset <= len(payload) for field in fields)
