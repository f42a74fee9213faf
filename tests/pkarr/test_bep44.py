"""Packets as items of the DHT (BEP 44), and the messages that carry them (BEP 3, BEP 5, BEP 43)."""

from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from aspen.errors import InputError, PacketError
from aspen.pkarr.core import krpc
from aspen.pkarr.core.krpc import decode, encode, item_fields, parse, read_item, target
from tests.support.state.signed_packets import ALICE, BOB, KEY, NOW_US, PACKET, refused

OWN_ID = b"a" * 20
NODE_ID = b"n" * 20
ITEM = item_fields(PACKET)
values = st.recursive(
    st.integers(-(2**63), 2**63 - 1) | st.binary(max_size=30),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.binary(max_size=8), inner, max_size=4),
    max_leaves=12,
)


@given(values, st.binary(max_size=200))
def test_bencoding_round_trips_and_rejects_garbage(value, garbage):
    assert decode(encode(value)) == value
    with suppress(InputError):
        decode(garbage)


def test_bencoding_sorts_keys_and_reports_errors():
    assert encode({b"b": 1, b"a": [b"x", -2]}) == b"d1:al1:xi-2ee1:bi1ee"
    for reason, *texts in (
        ("expected a bencoded value at offset 0", b"", b"x"),
        ("3 trailing bytes", b"i1ei2e"),
        ("invalid integer at offset 0", b"i01e", b"i-e", b"i-0e"),
        ("unterminated integer", b"i1", b"i123456789012345678901234e"),
        ("the string at offset 0 is truncated", b"5:abcd", b"99999999999999999999:a"),
        ("expected a bencoded value at offset 4", b"d1:a"),
        ("expected a string at offset 7", b"d1:ai1e"),
        ("expected a string at offset 1", b"di1ei2ee"),
        ("deep", b"l" * (krpc.DEPTH + 1) + b"e" * (krpc.DEPTH + 1)),
    ):
        for text in texts:
            with pytest.raises(InputError, match=reason):
                decode(text)


def test_invalid_item_is_rejected():
    for code, name, *wrong in (
        ("key", b"k", BOB.endpoint_id),
        ("dns", b"v", [b"not", b"octets"]),
        ("size", b"v", bytes(1001)),
        ("signature", b"v", b"changed"),
        ("signature", b"seq", NOW_US + 1),
        ("signature", b"sig", PACKET.signature[:63], bytes(64), 1),
        ("timestamp", b"seq", 0, -1, 2**63, b"7"),
    ):
        for value in wrong:
            with refused(PacketError, code):
                read_item(KEY, ITEM | {name: value})
    with refused(PacketError, "dns"):
        read_item(KEY, ITEM | {b"sig": ALICE.sign(b"3:seqi1e1:v5:hello"), b"seq": 1, b"v": b"hello"})


def test_queries_are_marked_read_only():
    get = krpc.get_query(OWN_ID, target(KEY), b"tttt")
    arguments = {b"id": OWN_ID, b"target": target(KEY)}
    assert decode(get) == {b"t": b"tttt", b"y": b"q", b"q": b"get", b"ro": 1, b"a": arguments}
    put = krpc.put_query(OWN_ID, b"token", ITEM, b"tttt")
    assert decode(put)[b"a"] == ITEM | arguments | {b"token": b"token"}  # mainline nodes require the target


def test_responses_and_errors_are_parsed():
    compact = NODE_ID + bytes((192, 0, 2, 7)) + (6881).to_bytes(2, "big")
    port_0 = NODE_ID + bytes((192, 0, 2, 8)) + bytes(2)
    fields = {b"id": NODE_ID, b"token": b"tok", b"nodes": compact + port_0 + b"rest", **item_fields(PACKET)}
    answer = parse(encode({b"t": b"tttt", b"y": b"r", b"r": fields, b"ip": bytes((192, 0, 2, 1, 0, 9))}))
    assert (answer.transaction, answer.node_id, answer.token) == (b"tttt", NODE_ID, b"tok")
    assert (answer.own_host, answer.contacts) == ("192.0.2.1", ((NODE_ID, ("192.0.2.7", 6881)),))
    assert read_item(KEY, answer.fields) == PACKET
    assert read_item(KEY, {b"id": NODE_ID, b"token": b"t", b"seq": 5}) is None
    for payload, code, text in (([302, b"too old"], 302, "too old"), (b"?", 0, "")):
        assert parse(encode({b"t": b"tttt", b"y": b"e", b"e": payload})) == krpc.DhtError(b"tttt", code, text)


def test_invalid_message_is_an_input_error():
    good = {b"t": b"t", b"y": b"r", b"r": {b"id": NODE_ID}}
    changes = [{b"t": 5}, {b"t": b"t" * 33}, {b"y": b"z"}, {b"r": {b"id": NODE_ID[:19]}}]
    query = {b"t": b"t", b"y": b"q", b"q": b"ping", b"a": {b"id": NODE_ID}}
    short = [{name: good[name] for name in good if name != left_out} for left_out in (b"t", b"r")]
    for message in (b"d1:t", *map(encode, [[b"a"], query, *short, *(good | each for each in changes)])):
        with pytest.raises(InputError):
            parse(message)
