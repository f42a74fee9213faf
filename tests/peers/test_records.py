"""Frames and encrypted records survive any fragmentation and reject tampering."""

from itertools import cycle

import pytest
from hypothesis import given
from hypothesis import strategies as st

from aspen.errors import HandshakeError
from aspen.peers.records import (
    EMPTY_RECORD_BYTES,
    NET_TCP_RECORD_BYTES,
    OPENING_BYTES,
    TOKEN_BYTES,
    Offer,
    RecordDecryptor,
    RecordEncryptor,
)
from aspen.peers.streams import FrameReader, encode_frames

KEY = b"k" * 32


def test_sealed_records_survive_fragmentation():
    encryptor = RecordEncryptor(KEY)
    sent = [b"one", b"", b"x" * (2 * NET_TCP_RECORD_BYTES + 5), b"last"]
    wire = b"".join(map(encryptor.encrypt, sent))
    for step in (1_000, 65_536, len(wire)):
        decryptor = RecordDecryptor(KEY)
        chunks = [decryptor.decrypt(wire[offset : offset + step]) for offset in range(0, len(wire), step)]
        assert b"".join(chunks) == b"".join(sent)
    assert encryptor.encrypt(b"vote") != encryptor.encrypt(b"vote")


@given(st.lists(st.binary(max_size=40)), st.lists(st.integers(1, 30), min_size=1))
def test_frames_survive_fragmentation(frames, sizes):
    data = encode_frames(frames)
    reader = FrameReader(40)
    received = []
    offset = 0
    chunk_sizes = cycle(sizes)
    while offset < len(data):
        end = offset + next(chunk_sizes)
        received += reader.feed(data[offset:end])
        offset = end
    assert received == frames


def test_oversized_frame_is_rejected_by_its_length_prefix():
    reader = FrameReader(10)
    assert reader.feed(encode_frames([b"0123456789"])) == [b"0123456789"]
    with pytest.raises(HandshakeError) as caught:
        reader.feed((11).to_bytes(4, "big"))
    assert caught.value.code == "malformed"


@pytest.mark.parametrize(
    "tamper",
    [
        lambda one, two: two,  # The first record is missing.
        lambda one, two: two + one,
        lambda one, two: one + one,
        lambda one, two: one[:-1] + bytes([one[-1] ^ 1]),
        lambda one, two: (15).to_bytes(4, "big") + one[4:19],  # Shorter than the authentication tag.
        lambda one, two: RecordEncryptor(b"another key of 32 bytes, or so..").encrypt(b"one"),
        lambda one, two: (NET_TCP_RECORD_BYTES + 17).to_bytes(4, "big"),
    ],
)
def test_tampered_records_are_rejected(tamper):
    encryptor = RecordEncryptor(KEY)
    one = encryptor.encrypt(b"one")
    two = encryptor.encrypt(b"two")
    with pytest.raises(HandshakeError) as refused:
        RecordDecryptor(KEY).decrypt(tamper(one, two))
    assert refused.value.code == "malformed"


def test_partial_record_does_not_authenticate():
    record = RecordEncryptor(KEY).encrypt(b"")
    assert len(record) == EMPTY_RECORD_BYTES
    RecordDecryptor(KEY).check_empty(record)
    for claimed in (RecordEncryptor(KEY).encrypt(b"more")[:EMPTY_RECORD_BYTES], record[:-1]):
        with pytest.raises(HandshakeError):
            RecordDecryptor(KEY).check_empty(claimed)


def test_offers_round_trip_and_are_unique():
    offer = Offer.new(7300)
    other = Offer.new(7300)
    assert Offer.decode(offer.encode()) == offer
    assert offer.port == 7300
    assert len({*offer[1:], *other[1:]}) == 6
    assert len(offer.token) == TOKEN_BYTES == OPENING_BYTES - EMPTY_RECORD_BYTES
    for malformed in (b"", offer.encode()[:-1], offer.encode() + b"x"):
        with pytest.raises(HandshakeError):
            Offer.decode(malformed)
