"""Frames and encrypted records: they carry a stream of bytes however it is cut, and accept nothing else."""

from itertools import cycle

import pytest
from hypothesis import given
from hypothesis import strategies as st

from aspen.errors import HandshakeError
from aspen.limits import NET_TCP_RECORD_BYTES
from aspen.net.records import EMPTY_BYTES, OPENING_BYTES, TOKEN_BYTES, Offer, Opener, Sealer
from aspen.net.streams import FrameReader, encode_frames

KEY = b"k" * 32


def test_what_was_sealed_is_opened_however_it_is_cut():
    sealer = Sealer(KEY)
    sent = [b"one", b"", b"x" * (2 * NET_TCP_RECORD_BYTES + 5), b"last"]
    wire = b"".join(map(sealer.seal, sent))
    for step in (1_000, 65_536, len(wire)):
        opener = Opener(KEY)
        pieces = [opener.open(wire[at : at + step]) for at in range(0, len(wire), step)]
        assert b"".join(pieces) == b"".join(sent)
    assert sealer.seal(b"vote") != sealer.seal(b"vote")


@given(st.lists(st.binary(max_size=40)), st.lists(st.integers(1, 30), min_size=1))
def test_frames_survive_any_cuts(frames, sizes):
    data = encode_frames(frames)
    reader = FrameReader(40)
    got, at, pieces = [], 0, cycle(sizes)
    while at < len(data):
        got += reader.feed(data[at : (at := at + next(pieces))])
    assert got == frames


def test_a_frame_over_the_limit_is_refused_on_sight_of_its_length():
    reader = FrameReader(10)
    assert reader.feed(encode_frames([b"0123456789"])) == [b"0123456789"]
    with pytest.raises(HandshakeError) as caught:
        reader.feed((11).to_bytes(4, "big"))
    assert caught.value.code == "malformed"


@pytest.mark.parametrize(
    "changed",
    [
        lambda one, two: two,  # left out
        lambda one, two: two + one,
        lambda one, two: one + one,
        lambda one, two: one[:-1] + bytes([one[-1] ^ 1]),
        lambda one, two: (15).to_bytes(4, "big") + one[4:19],  # shorter than its tag
        lambda one, two: Sealer(b"another key of 32 bytes, or so..").seal(b"one"),
        lambda one, two: (NET_TCP_RECORD_BYTES + 17).to_bytes(4, "big"),
    ],
)
def test_other_records_are_refused(changed):
    sealer = Sealer(KEY)
    one, two = sealer.seal(b"one"), sealer.seal(b"two")
    with pytest.raises(HandshakeError) as refused:
        Opener(KEY).open(changed(one, two))
    assert refused.value.code == "malformed"


def test_a_part_of_a_record_proves_nothing():
    record = Sealer(KEY).seal(b"")
    assert len(record) == EMPTY_BYTES
    Opener(KEY).check_empty(record)
    for claimed in (Sealer(KEY).seal(b"more")[:EMPTY_BYTES], record[:-1]):
        with pytest.raises(HandshakeError):
            Opener(KEY).check_empty(claimed)


def test_an_offer_is_read_as_it_was_written_and_no_two_are_alike():
    offer, other = Offer.new(7300), Offer.new(7300)
    assert Offer.decode(offer.encode()) == offer
    assert offer.port == 7300
    assert len({*offer[1:], *other[1:]}) == 6
    assert len(offer.token) == TOKEN_BYTES == OPENING_BYTES - EMPTY_BYTES
    for malformed in (b"", offer.encode()[:-1], offer.encode() + b"x"):
        with pytest.raises(HandshakeError):
            Offer.decode(malformed)
