"""Names: RFC 1035 §2.3.4, §3.1, §4.1.4, §5.1; case RFC 4343."""

import dns.name
import pytest
from hypothesis import given
from hypothesis import strategies as st

from aspen.dns.wire.name import label_offsets, name_from_text, name_to_text, parents, read_name, relative_to
from aspen.errors import DnsWireError

HEADER = bytes(12)
labels = st.lists(st.binary(min_size=1, max_size=63), max_size=6)


def wire(*parts: bytes) -> bytes:
    return b"".join(bytes((len(part),)) + part for part in parts) + b"\x00"


@given(labels)
def test_rfc1035_3_1_and_5_1_wire_and_text_match_dnspython(parts):
    name = wire(*parts)
    if len(name) > 255:
        with pytest.raises(DnsWireError):
            read_name(HEADER + name + b"rest", 12)
    else:
        assert read_name(HEADER + name + b"rest", 12) == (name, 12 + len(name))
        assert name_from_text(name_to_text(name)) == dns.name.from_text(name_to_text(name)).to_wire() == name


def test_rfc1035_4_1_4_pointers_must_point_backwards():
    message = HEADER + wire(b"aspen", b"local") + b"\x03www\xc0\x0c" + b"\xc0\x19"
    assert read_name(message, 25) == (wire(b"www", b"aspen", b"local"), 31)
    assert read_name(message, 31) == (wire(b"www", b"aspen", b"local"), 33)
    loops = (b"\xc0\x0c", b"\x01a\xc0\x0c")
    forwards_or_into_the_header = (b"\xc0\x0e\x00", b"\xc0\x00", b"\xc0\x04")
    cut_off = (b"\xc0", b"\x05abc", b"\x01a", b"")
    reserved = (b"\x40\x00", b"\x80\x00")
    for tail in (*loops, *forwards_or_into_the_header, *cut_off, *reserved):
        with pytest.raises(DnsWireError):
            read_name(HEADER + tail, 12)
    with pytest.raises(DnsWireError):
        read_name(HEADER + b"\x01a\xc0\x10\x01b\xc0\x0c", 16)  # two pointers that point to each other


def test_rfc1035_2_3_4_name_length_and_pointer_chains_are_limited():
    message = HEADER + wire(b"a" * 63, b"b" * 63, b"c" * 63)
    start = len(message)
    assert len(read_name(message + b"\x3d" + b"d" * 61 + b"\xc0\x0c", start)[0]) == 255
    with pytest.raises(DnsWireError):
        read_name(message + b"\x3e" + b"d" * 62 + b"\xc0\x0c", start)
    steps = ((0xC000 | 12 + max(0, 2 * i - 1)).to_bytes(2, "big") for i in range(400))
    message = HEADER + b"\x00" + b"".join(steps)
    assert read_name(message, 13 + 2 * 100)[0] == b"\x00"
    with pytest.raises(DnsWireError):
        read_name(message, 13 + 2 * 399)


@given(st.binary(max_size=80), st.integers(0, 80))
def test_any_octets_read_or_raise(data, offset):
    try:
        name, after = read_name(data, offset)
    except DnsWireError:
        return
    assert len(name) <= 255
    assert offset < after <= len(data)
    assert name[label_offsets(name)[-1] :] == b"\x00"


def test_relative_names_and_their_parents_respect_label_boundaries():
    origin = wire(b"aspen", b"local")
    assert relative_to(wire(b"a", b"b", b"aspen", b"local"), origin) == b"\x01a\x01b"
    assert relative_to(origin, origin) == b""
    assert relative_to(wire(b"notaspen", b"local"), origin) is None
    # A label whose last octets equal the origin, including its length octet.
    assert relative_to(wire(b"x\x05aspen", b"local"), origin) is None
    assert relative_to(wire(b"local"), origin) is None
    assert relative_to(wire(b"com"), b"\x00") == b"\x03com"
    assert parents(b"\x01a\x02bc\x01d") == [b"\x02bc\x01d", b"\x01d", b""]
    assert parents(b"") == []


def test_rfc1035_5_1_escapes_are_parsed_and_validated():
    for text in ("a..b", ".a", "a" * 64, "a\\25", "a\\256", "x." * 128, "a\\"):
        with pytest.raises(DnsWireError):
            name_from_text(text)
    assert name_from_text("a\\.b.c") == wire(b"a.b", b"c")
    assert name_from_text("a\\046b.c.") == wire(b"a.b", b"c")
    assert name_from_text(".") == name_from_text("") == b"\x00"
