"""The NAT relay's frame encoding and its sans-IO forwarding core."""

from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from aspen.base.limits import RELAY_FRAME_BYTES
from aspen.errors import ConfigError, RelayError
from aspen.peers.nat_relay import core
from aspen.peers.nat_relay.core import (
    RELAY_DATAGRAM_BYTES,
    Datagram,
    Gone,
    Hub,
    Refused,
    RelayLimits,
    decode_frame,
    encode_frame,
)
from tests.support.nat_relay.peers import limited

_KEY = st.binary(min_size=32, max_size=32)
_NAME = st.text("abcdefghijklmnopqrstuvwxyz0123456789.-:[]", max_size=261)
FRAMES = st.one_of(
    st.builds(core.RelayChallenge, _KEY, st.booleans()),
    st.builds(core.Proof, _KEY, st.binary(min_size=64, max_size=64), _KEY, _NAME),
    st.builds(core.Welcome, st.integers(0, 65_535), st.binary(min_size=16, max_size=16)),
    st.builds(core.Observed, st.ip_addresses().map(str), st.integers(0, 65_535)),
    st.builds(Datagram, _KEY, st.binary(min_size=1, max_size=RELAY_DATAGRAM_BYTES)),
    st.builds(Gone, _KEY),
    st.builds(Refused, st.text("abcdefghij_", max_size=32), st.text(max_size=200)),
)


@given(FRAMES, st.data())
def test_frames_round_trip_and_truncation_keeps_the_type(frame, data):
    encoded = encode_frame(frame)
    assert len(encoded) <= RELAY_FRAME_BYTES
    assert decode_frame(encoded) == frame
    with suppress(RelayError):
        assert type(decode_frame(encoded[: data.draw(st.integers(0, len(encoded) - 1))])) is type(frame)


@given(st.binary(max_size=RELAY_FRAME_BYTES + 10))
def test_arbitrary_bytes_decode_or_raise_relay_error(data):
    try:
        frame = decode_frame(data)
    except RelayError:
        return
    assert decode_frame(encode_frame(frame)) == frame


INVALID = {
    # The last is an empty datagram.
    "malformed": [b"", b"\x00", b"\x09abc", b"\x06\x09short", b"\x04" + bytes(32)],
    "too_large": [b"\x04" + bytes(32 + RELAY_DATAGRAM_BYTES + 1), bytes(RELAY_FRAME_BYTES + 1)],
    "version": [b"\x01\x02" + bytes(33), b"\x03\x00"],
}


@pytest.mark.parametrize(("data", "code"), [(data, code) for code in INVALID for data in INVALID[code]])
def test_invalid_frames_have_specific_error_codes(data, code):
    with pytest.raises(RelayError) as caught:
        decode_frame(data)
    assert caught.value.code == code


@pytest.mark.parametrize(
    ("text", "websocket", "name"),
    [
        ("https://relay.example.com", "wss://relay.example.com/relay", "relay.example.com"),
        ("https://Relay.Example.com:443/", "wss://relay.example.com/relay", "relay.example.com"),
        ("http://192.0.2.1:8080", "ws://192.0.2.1:8080/relay", "192.0.2.1:8080"),
        ("wss://relay.example.com/eu/relay", "wss://relay.example.com/eu/relay", "relay.example.com"),
        ("http://[2001:db8::1]:80", "ws://[2001:db8::1]/relay", "[2001:db8::1]"),
    ],
)
def test_relay_url_parsing(text, websocket, name):
    url = core.parse_relay_url("iroh.relay_url", text)
    assert (url.websocket, url.name) == (websocket, name)


@pytest.mark.parametrize(
    "text", ["", "relay.example.com", "ftp://a", "https://", "https://u:p@a", "https://a?b", "https://a:x"]
)
def test_invalid_relay_urls_are_rejected(text):
    with pytest.raises(ConfigError, match=r"iroh\.relay_url"):
        core.parse_relay_url("iroh.relay_url", text)


@given(st.lists(st.integers(1, 60), max_size=40), st.integers(60, 200))
def test_full_queue_drops_the_oldest_frames(sizes, max_bytes):
    queue = core.DroppingQueue(max_bytes)
    frames = [bytes((number,)) * size for number, size in enumerate(sizes)]
    dropped = sum(map(queue.push, frames))
    kept = list(iter(queue.pop, None))
    assert sum(map(len, kept)) <= max_bytes
    assert kept == frames[len(frames) - len(kept) :]
    assert dropped == len(sizes) - len(kept)


def test_clients_are_rate_limited():
    hub = Hub(limited(datagrams=(10, 5), bytes_=(1_000, 2_000)))
    one = hub.enter(b"1" * 32, lambda: None)
    two = hub.enter(b"2" * 32, lambda: None)
    for _ in range(8):
        hub.forward(one, Datagram(two.endpoint_id, b"x"), now_s=0.0)
    assert (len(two.queue), hub.dropped["rate"]) == (5, 3)
    hub.forward(one, Datagram(two.endpoint_id, b"x"), now_s=0.1)  # One token has been refilled.
    assert len(two.queue) == 6
    hub.forward(two, Datagram(one.endpoint_id, b"x"), now_s=0.1)  # Each client has its own bucket.
    assert len(one.queue) == 1
    for _ in range(3):
        hub.forward(one, Datagram(two.endpoint_id, bytes(1_000)), now_s=9.0)  # Bytes are limited too.
    assert len(two.queue) == 8


def test_new_connection_replaces_one_with_the_same_key():
    hub = Hub(RelayLimits(clients=1))
    older = hub.enter(b"1" * 32, lambda: None)
    newer = hub.enter(b"1" * 32, lambda: None)
    assert older.ended.code == "replaced"
    hub.leave(older)
    assert hub.sessions == [newer]
    with pytest.raises(RelayError) as caught:
        hub.enter(b"2" * 32, lambda: None)
    assert caught.value.code == "full"


def test_refusal_with_invalid_unicode_can_be_encoded():
    refused = decode_frame(encode_frame(Refused("wrong_name", "this is caf\udce9")))
    assert refused == Refused("wrong_name", "this is caf?")


@pytest.mark.parametrize(
    ("names", "matching", "not_matching"),
    [
        (["R.example"], ["r.example", "r.example:8443", "r.example."], [""]),
        (["r.example:8443"], ["r.example:8443", "r.example.:8443"], ["r.example"]),
        (["r.example:443"], ["r.example"], ["r.example:3340"]),
        (["192.0.2.1"], ["192.0.2.1:3340"], []),
        (["::ffff:192.0.2.1"], ["192.0.2.1:3340"], []),
        (["2001:db8::1"], ["[2001:db8:0:0::1]:3340"], ["[2001:db8::2]"]),
        (["[2001:db8::1]"], ["[2001:db8::1]:3340"], []),
        (["[2001:db8:0:0::1]:3340"], ["[2001:db8::1]:3340"], ["[2001:db8::1]", "[2001:db8::1]:3341"]),
        (["*.example.com", "[", ":1"], [], ["m.example.com", "]:1"]),
        ([], [], ["r.example"]),
    ],
)
def test_relay_name_matching(names, matching, not_matching):
    assert [name for name in matching + not_matching if core.matches_relay_name(name, names)] == matching
