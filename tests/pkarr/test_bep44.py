"""Packets as items of the DHT (BEP 44), and the messages that carry them (BEP 3, BEP 5, BEP 43)."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from aspen.errors import InputError, PacketError
from aspen.identity import Identity
from aspen.pkarr.core.krpc import (
    DEPTH,
    DhtAnswer,
    DhtContact,
    DhtError,
    decode,
    encode,
    get_query,
    item_fields,
    parse,
    put_query,
    read_item,
    target,
)
from aspen.pkarr.core.packet import SignedPacket
from aspen.pkarr.core.records import build_message

ALICE = Identity.from_seed(bytes(range(32)))
BOB = Identity.from_seed(bytes(range(1, 33)))
PACKET = SignedPacket.sign(ALICE, build_message(ALICE.endpoint_id, ["@ A 192.0.2.1"]), 1_700_000_000_000_000)
OWN_ID, NODE_ID = b"a" * 20, b"n" * 20

values = st.recursive(
    st.integers(-(2**63), 2**63 - 1) | st.binary(max_size=30),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.binary(max_size=8), inner, max_size=4),
    max_leaves=12,
)


# --- bencoding (BEP 3) ------------------------------------------------------------------------


@given(values)
def test_what_was_encoded_decodes(value):
    assert decode(encode(value)) == value  # type: ignore[arg-type]


def test_keys_are_sorted_as_raw_strings():
    assert encode({b"b": 1, b"a": [b"x", -2]}) == b"d1:al1:xi-2ee1:bi1ee"


@given(st.binary(max_size=200))
def test_garbage_is_an_input_error_and_nothing_else(garbage):
    try:
        decode(garbage)
    except InputError:
        pass


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        (b"", "no bencoded value begins at offset 0"),
        (b"x", "no bencoded value begins at offset 0"),
        (b"i1ei2e", "3 octets follow"),
        (b"i01e", "no number at offset 0"),
        (b"i-e", "no number at offset 0"),
        (b"i-0e", "no number at offset 0"),
        (b"i1", "has no end"),
        (b"i123456789012345678901234e", "has no end"),
        (b"5:abcd", "the string at offset 0 is cut short"),
        (b"99999999999999999999:a", "cut short"),
        (b"d1:a", "no bencoded value begins at offset 4"),
        (b"d1:ai1e", "no string begins at offset 7"),
        (b"di1ei2ee", "no string begins at offset 1"),
        (b"l" * (DEPTH + 1) + b"e" * (DEPTH + 1), "deep"),
    ],
)
def test_what_is_wrong_is_said(text, reason):
    with pytest.raises(InputError, match=reason):
        decode(text)


# --- items (BEP 44) ---------------------------------------------------------------------------


def test_the_target_is_that_of_bep_44s_test_vector():
    # BEP 44, "Test vectors", test 1 (mutable).
    key = bytes.fromhex("77ff84905a91936367c01360803104f92432fcd904a43511876df5cdf3e7e548")
    assert target(key).hex() == "4a533d47ec9c7d95b1ad75f576cffc641853b750"


def test_a_packet_is_an_item_and_comes_back_whole():
    assert read_item(ALICE.endpoint_id, item_fields(PACKET)) == PACKET


def test_an_answer_without_an_item_is_none():
    assert read_item(ALICE.endpoint_id, {b"id": NODE_ID, b"token": b"t", b"seq": 5}) is None


@pytest.mark.parametrize(
    ("changes", "code"),
    [
        ({b"k": BOB.endpoint_id}, "key"),
        ({b"v": [b"not", b"octets"]}, "dns"),
        ({b"v": b"changed"}, "signature"),
        ({b"seq": PACKET.timestamp_us + 1}, "signature"),
        ({b"seq": 0}, "timestamp"),
        ({b"seq": -1}, "timestamp"),
        ({b"seq": 2**63}, "timestamp"),
        ({b"seq": b"7"}, "timestamp"),
        ({b"sig": PACKET.signature[:63]}, "signature"),
        ({b"sig": bytes(64)}, "signature"),
        ({b"sig": 1}, "signature"),
        ({b"v": bytes(1001)}, "size"),
    ],
)
def test_an_item_that_is_not_the_keys_packet_is_refused(changes, code):
    with pytest.raises(PacketError) as refused:
        read_item(ALICE.endpoint_id, item_fields(PACKET) | changes)  # type: ignore[arg-type]
    assert refused.value.code == code


def test_an_item_signed_by_its_key_over_no_dns_message_is_refused():
    value = b"hello"
    signature = ALICE.sign(b"3:seqi1e1:v5:hello")
    with pytest.raises(PacketError) as refused:
        read_item(ALICE.endpoint_id, {b"k": ALICE.endpoint_id, b"sig": signature, b"seq": 1, b"v": value})
    assert refused.value.code == "dns"


# --- messages (BEP 5, BEP 43) -----------------------------------------------------------------


def test_queries_say_that_we_only_ask():
    get = decode(get_query(OWN_ID, target(ALICE.endpoint_id), b"tttt"))
    arguments = {b"id": OWN_ID, b"target": target(ALICE.endpoint_id)}
    assert get == {b"t": b"tttt", b"y": b"q", b"q": b"get", b"ro": 1, b"a": arguments}
    put = decode(put_query(OWN_ID, b"token", item_fields(PACKET), b"tttt"))
    assert isinstance(put, dict)
    assert put[b"a"] == {b"id": OWN_ID, b"token": b"token", **item_fields(PACKET)}
    assert item_fields(PACKET)[b"target"] == target(ALICE.endpoint_id)  # mainline's nodes want it


def test_an_answer_names_nodes_token_and_item():
    compact = NODE_ID + bytes((192, 0, 2, 7)) + (6881).to_bytes(2, "big")
    port_0 = NODE_ID + bytes((192, 0, 2, 8)) + bytes(2)
    fields = {b"id": NODE_ID, b"token": b"tok", b"nodes": compact + port_0 + b"rest", **item_fields(PACKET)}
    answer = parse(encode({b"t": b"tttt", b"y": b"r", b"r": fields, b"ip": bytes((192, 0, 2, 1, 0, 9))}))
    assert isinstance(answer, DhtAnswer)
    assert answer.own_host == "192.0.2.1"
    assert (answer.transaction, answer.node_id, answer.token) == (b"tttt", NODE_ID, b"tok")
    assert answer.contacts == (DhtContact(NODE_ID, ("192.0.2.7", 6881)),)
    assert read_item(ALICE.endpoint_id, answer.fields) == PACKET


def test_an_error_is_a_refusal_even_if_it_says_nothing():
    too_old = encode({b"t": b"tttt", b"y": b"e", b"e": [302, b"sequence number less than current"]})
    assert parse(too_old) == DhtError(b"tttt", 302, "sequence number less than current")
    assert parse(encode({b"t": b"tttt", b"y": b"e", b"e": b"?"})) == DhtError(b"tttt", 0, "")


@pytest.mark.parametrize(
    "message",
    [
        encode([b"a"]),
        encode({b"y": b"r", b"r": {b"id": NODE_ID}}),
        encode({b"t": 5, b"y": b"r", b"r": {b"id": NODE_ID}}),
        encode({b"t": b"t" * 33, b"y": b"r", b"r": {b"id": NODE_ID}}),
        encode({b"t": b"t", b"y": b"q", b"q": b"ping", b"a": {b"id": NODE_ID}}),
        encode({b"t": b"t", b"y": b"r"}),
        encode({b"t": b"t", b"y": b"r", b"r": {b"id": NODE_ID[:19]}}),
        encode({b"t": b"t", b"y": b"z", b"r": {b"id": NODE_ID}}),
        b"d1:t",
    ],
)
def test_what_is_no_message_is_an_input_error(message):
    with pytest.raises(InputError):
        parse(message)
