"""Signed packets: verification, error codes, and ordering by recency."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from aspen.errors import PacketError
from aspen.pkarr.core.krpc import target
from aspen.pkarr.core.packet import SignedPacket, order, parse_key, signable
from aspen.pkarr.core.records import build_message
from tests.support.state.signed_packets import (
    ALICE,
    BAD_PAYLOADS,
    KEY,
    MESSAGE,
    NOW_US,
    PACKET,
    PAYLOAD,
    edited,
    packet,
    refused,
)


def test_signed_packet_verifies():
    parsed = SignedPacket.parse(KEY, PAYLOAD)
    assert ({parsed}, parsed.message, parsed.timestamp_us) == ({PACKET}, MESSAGE, NOW_US)
    assert parsed.payload == parsed.signature + NOW_US.to_bytes(8, "big") + MESSAGE
    assert (parsed.z32, parse_key(parsed.z32)) == (ALICE.z32, KEY)


def test_bep44_mutable_item_vector():
    assert signable(7, b"Hello World!") == b"3:seqi7e1:v12:Hello World!"
    key = bytes.fromhex("77ff84905a91936367c01360803104f92432fcd904a43511876df5cdf3e7e548")
    signature = bytes.fromhex(
        "305ac8aeb6c9c151fa120f120ea2cfb923564e11552d06a5d856091e5e853cff"
        "1260d3f39e4999684aa92eb73ffd136e6f4f3ecbfda0ce53a1608ecd7ae21f01"
    )
    assert target(key).hex() == "4a533d47ec9c7d95b1ad75f576cffc641853b750"
    with refused(PacketError, "dns"):  # the signature is valid, but "Hello World!" is not a DNS message
        SignedPacket.parse(key, signature + (1).to_bytes(8, "big") + b"Hello World!")


@pytest.mark.parametrize(("code", "payload"), BAD_PAYLOADS.values(), ids=BAD_PAYLOADS)
def test_each_bad_payload_names_the_check_that_failed(code, payload):
    with refused(PacketError, code):
        SignedPacket.parse(KEY, payload)


def test_invalid_or_non_canonical_key_has_its_own_error():
    for public_key in (b"", bytes(31), bytes(33), bytes(32), b"\xff" * 32, b"\x01" + bytes(31)):
        with refused(PacketError, "key"):
            SignedPacket.parse(public_key, PAYLOAD)
    for text in ("", "y" * 51, "y" * 53, ALICE.z32.upper(), ALICE.z32[:-1] + "b", "l" * 52, "é" * 52):
        with refused(PacketError, "key"):
            parse_key(text)


def test_signing_rejects_unpublishable_packets_and_fits_1000_bytes():
    for message, at_us, code in ((bytes(1001), 1, "size"), (b"x", 1, "dns"), (MESSAGE, 0, "timestamp")):
        with refused(PacketError, code):
            SignedPacket.sign(ALICE, message, at_us)
    filler = 1_000 - len(build_message(KEY, ["@ TYPE65280 \\# 0"]))
    message = build_message(KEY, [f"@ TYPE65280 \\# {filler} {'00' * filler}"])
    assert len(SignedPacket.sign(ALICE, message, 1).payload) == 1_072


def test_more_recent_is_the_later_timestamp_then_the_larger_message():
    rising = [packet(f"@ A 1.2.3.{last}", later_us=at_us) for at_us in (255, 256) for last in (4, 5)]
    for at, one in enumerate(rising):
        assert [other for other in rising if one.more_recent_than(other)] == rising[:at]


@given(*[st.tuples(st.integers(1, 2**63 - 1), st.binary(max_size=4))] * 2)
def test_order_compares_timestamp_then_message(one, two):
    first, second = (order(bytes(64) + at_us.to_bytes(8, "big") + message) for at_us, message in (one, two))
    assert (first > second) == (one > two)


def test_no_mutation_verifies():
    for at, octet in enumerate(PAYLOAD):
        for bit in range(8):
            with pytest.raises(PacketError):
                SignedPacket.parse(KEY, edited(at, bytes([octet ^ 1 << bit])))


@given(st.binary(max_size=1_100), st.binary(max_size=40))
def test_garbage_raises_only_packet_errors(payload, public_key):
    with pytest.raises(PacketError):
        SignedPacket.parse(public_key, payload)
