"""HPACK (RFC 7541): the decoder's limits, and its agreement with the `hpack` library."""

import random

import hpack
import pytest

from aspen.http.server.http2_hpack import (
    FIELD_OVERHEAD_BYTES,
    TABLE_BYTES,
    Field,
    HeaderDecoder,
    HeaderListTooLarge,
    InvalidHeaderBlock,
    encode_headers,
)
from tests.support.tiers import seeds

LIST_BYTES = 65_536
NEWEST_ENTRY = b"\xbe"
INVALID_BLOCKS = {
    "index 0": b"\x80",
    "index beyond the table": NEWEST_ENTRY,
    "name index beyond the table": b"\x7e\x00",
    "truncated integer": b"\xff\x80",
    "overlong integer": b"\x3f\x80\x80\x80\x80\x80\x00",
    "missing value": b"\x04",
    "truncated value": b"\x04\x02/",
    "padding of zeros": b"\x04\x81\x00",
    "eight bits of padding": b"\x04\x81\xff",
    "EOS": b"\x04\x84\xff\xff\xff\xff",
    "table of 4,097 bytes": b"\x3f\xe2\x1f",
    "size update after a field": b"\x82\x20",
}


def field_of_size(size_bytes: int) -> Field:
    return b"x", b"y" * (size_bytes - FIELD_OVERHEAD_BYTES - 1)


@pytest.mark.parametrize("case", INVALID_BLOCKS)
def test_invalid_block_is_rejected(case):
    with pytest.raises(InvalidHeaderBlock):
        HeaderDecoder(LIST_BYTES).decode(INVALID_BLOCKS[case])


def test_every_huffman_code_is_decoded_at_every_alignment():
    fields = [(b"x", b"a" * count + bytes(range(256))) for count in range(8)]  # The code of `a` has 5 bits.
    assert HeaderDecoder(LIST_BYTES).decode(hpack.Encoder().encode(fields)) == fields


@pytest.mark.parametrize(
    "block",
    [hpack.Encoder().encode([field_of_size(TABLE_BYTES + 1)]), b"\x20"],
    ids=["large field", "resize"],
)
def test_table_is_emptied(block):
    decoder = HeaderDecoder(LIST_BYTES)
    decoder.decode(hpack.Encoder().encode([field_of_size(TABLE_BYTES)]))
    assert decoder.decode(NEWEST_ENTRY) == [field_of_size(TABLE_BYTES)]
    decoder.decode(block)
    with pytest.raises(InvalidHeaderBlock):
        decoder.decode(NEWEST_ENTRY)


def test_indexed_fields_count_toward_the_list_limit():
    decoder = HeaderDecoder(1_000)
    decoder.decode(hpack.Encoder().encode([field_of_size(100)]))
    assert len(decoder.decode(NEWEST_ENTRY * 10)) == 10
    with pytest.raises(HeaderListTooLarge):
        decoder.decode(NEWEST_ENTRY * 11)


def random_block(rng: random.Random, encoder: hpack.Encoder) -> bytes:
    """Return a connection's next header block. One in ten is damaged."""
    if rng.random() < 0.1:
        encoder.header_table_size = rng.choice([0, 100, 1_000, TABLE_BYTES])
    fields = []
    for _ in range(rng.randint(1, 6)):
        name = rng.choice([b":path", b"www-authenticate", b"x", rng.randbytes(3)])
        value = rng.choice([b"", b"/", b"abc", rng.randbytes(rng.choice([1, 5, 127, 300]))])
        is_sensitive = rng.random() < 0.2
        fields.append((name, value, is_sensitive))
    block = bytearray(encoder.encode(fields, huffman=rng.random() < 0.5))
    if rng.random() < 0.1:
        start = rng.randrange(len(block))
        block[start : start + rng.randrange(3)] = rng.randbytes(rng.randrange(3))
    return bytes(block)


def test_decoder_agrees_with_the_library():
    for seed in seeds(100, nightly=3_000):
        rng = random.Random(seed)
        encoder = hpack.Encoder()
        reference = hpack.Decoder(LIST_BYTES)
        decoder = HeaderDecoder(LIST_BYTES)
        for _ in range(50):
            block = random_block(rng, encoder)
            try:
                expected = reference.decode(block, raw=True)
            except hpack.HPACKError:
                with pytest.raises(InvalidHeaderBlock):
                    decoder.decode(block)
                break
            assert decoder.decode(block) == expected, seed


@pytest.mark.parametrize("status", [200, 503])
def test_library_decodes_response_headers(status):
    fields = [(b"x", b"y" * length) for length in (0, 126, 127, 128, 254, 255, 20_000)]
    decoded = hpack.Decoder().decode(encode_headers(status, fields), raw=True)
    assert decoded == [(b":status", b"%d" % status), *fields]
