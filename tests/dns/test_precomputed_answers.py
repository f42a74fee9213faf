"""Precomputed answers for pkarr packets (RFC 1034 §4.3.2, RFC 2181 §5, RFC 3597 §4)."""

import dns.message
from hypothesis import given, settings
from hypothesis import strategies as st

from aspen.base.limits import DNS_PRECOMPUTED_BYTES
from aspen.dns.answer import packet_answers
from aspen.dns.answer.packet_answers import NO_SUCH_NAME, Outcome, SplitRRset, find_answer, find_any
from aspen.dns.answer.packet_zone import ZONE_BLOCK_VERSION, build_answer_block
from tests.support.dns.packets import Z32, make_packet
from tests.support.tiers import scaled

TXT = 16
APEX = b"\x34" + Z32.encode() + b"\x00"


def of_message(message):
    return build_answer_block(message, Z32.encode())


def ready(records):
    return of_message(make_packet(records))


def test_an_rrset_is_found_whole():
    answers = ready('a 30 TXT "x"\na 30 TXT "y"\na 30 A 192.0.2.1')
    result = find_answer(answers, b"\x01a", TXT)
    assert (result.outcome, result.record_count) == (Outcome.SUCCESS, 2)
    head = b"\xc0\x0c\x00\x10\x00\x01\x00\x00\x00\x1e\x00\x02"
    assert result.records == head + b"\x01x" + head + b"\x01y"
    assert find_answer(answers, b"\x01a", 28).outcome is Outcome.NODATA
    assert find_answer(answers, b"", TXT).outcome is Outcome.NODATA  # an empty non-terminal above "a"
    assert find_answer(answers, b"\x01b", TXT) == NO_SUCH_NAME
    assert find_answer(answers, b"\x01a\x01a", TXT) == NO_SUCH_NAME


def test_only_class_in_answer_records_under_the_key_count():
    answers = of_message(bytes(12))
    assert find_answer(answers, b"", TXT) == NO_SUCH_NAME
    assert find_any(answers, b"") == NO_SUCH_NAME
    records = f'other. 30 TXT "x"\nx4{Z32}. 30 TXT "longer label"\n@ 30 TXT "mine"'
    message = make_packet(records, authority='b 30 TXT "y"')
    answers = of_message(message)
    assert find_answer(answers, b"", TXT).record_count == 1
    assert find_answer(answers, b"\x01b", TXT) == NO_SUCH_NAME
    chaos = message.replace(b"\x00\x10\x00\x01", b"\x00\x10\x00\x03")
    assert find_answer(of_message(chaos), b"", TXT) == NO_SUCH_NAME


def test_rfc2181_5_2_owners_are_lower_cased_and_rrset_gets_lowest_ttl():
    assert find_answer(ready(f'_IROH.{Z32.upper()}. 30 TXT "x"'), b"\x05_iroh", TXT).record_count == 1
    records = find_answer(ready('@ 90 TXT "x"\n@ 30 TXT "y"\n@ 60 TXT "z"'), b"", TXT).records
    assert records.count(b"\x00\x00\x00\x1e") == 3


def test_rfc2181_5_and_8_duplicates_are_dropped_and_top_bit_ttl_is_zero():
    record = APEX + b"\x00\x10\x00\x01\x80\x00\x00\x05\x00\x02\x01x"
    answers = of_message(bytes(6) + b"\x00\x02" + bytes(4) + record * 2)
    result = find_answer(answers, b"", TXT)
    assert result.record_count == 1
    assert result.records[6:10] == bytes(4)


def test_rfc6895_3_1_meta_types_are_not_data():
    for rrtype in (0, 41, 250, 252, 255):
        record = APEX + rrtype.to_bytes(2, "big") + b"\x00\x01" + bytes(6)
        answers = of_message(bytes(7) + b"\x01" + bytes(4) + record)
        assert find_answer(answers, b"", rrtype) == NO_SUCH_NAME


def test_rfc3597_4_names_under_the_key_point_into_the_question():
    answers = ready("@ 30 MX 5 mail.KEY.\nab 30 NS KEY.\n@ 30 SRV 1 2 3 mail.example.")
    assert find_answer(answers, b"", 15).records.endswith(b"\x00\x05\x04mail\xc0\x0c")
    assert find_answer(answers, b"\x02ab", 2).records.endswith(b"\x00\x02\xc0\x0f")
    assert find_answer(answers, b"", 33).records.endswith(b"\x04mail\x07example\x00")
    # SRV targets must not be compressed, so a target under the key cannot be precomputed.
    assert ready("@ 30 SRV 1 2 3 mail.KEY.")[0] == ZONE_BLOCK_VERSION
    long = ".".join(["a" * 60] * 2)
    answers = ready(f"@ 30 NS {long}.KEY.")
    assert find_answer(answers, b"", 2).records.endswith(APEX)


def test_rfc8482_any_is_one_rrset():
    answers = ready('@ 30 TXT "x"\n@ 30 A 192.0.2.1\n@ 30 A 192.0.2.2\na.b 30 CNAME KEY.')
    assert find_any(answers, b"").record_count == 2
    assert find_any(answers, b"\x01a\x01b").records.endswith(b"\xc0\x10")
    assert find_any(answers, b"\x01a\x01b").record_count == 1
    assert find_any(answers, b"\x01b").outcome is Outcome.NODATA
    assert find_any(answers, b"\x01c") == NO_SUCH_NAME


def test_marker_appears_only_at_entry_starts():
    mark = packet_answers.DEFAULT_MARKER
    place = slice(packet_answers.MARKER_OFFSET, packet_answers.INDEX_OFFSET)
    plain = packet_answers.pack_answers({b"\x01a": {TXT: SplitRRset(1, [(b"\x01x",)])}})
    assert plain[place] == mark
    tricky = {b"\x02" + mark: {TXT: SplitRRset(1, [(b"\x04\xff\xfd\xff\xfc",)])}}
    answers = packet_answers.pack_answers(tricky)
    assert answers[place] not in (b"\xff\xfe", b"\xff\xfd", b"\xff\xfc")
    assert find_answer(answers, b"\x02" + mark, TXT).record_count == 1
    # A name whose octets imitate another name's entry must not match.
    entry = plain[place.stop + 2 : place.stop + 12]
    assert find_answer(plain, bytes((len(entry),)) + entry, TXT) == NO_SUCH_NAME


def test_block_size_is_bounded():
    big = {bytes((1, octet)): {TXT: SplitRRset(1, [(bytes(1000),)])} for octet in range(100)}
    answers = packet_answers.pack_answers(big)
    assert DNS_PRECOMPUTED_BYTES - 2_000 < len(answers) <= DNS_PRECOMPUTED_BYTES
    assert find_answer(answers, b"\x01\x00", TXT).record_count == 1


labels = st.binary(min_size=1, max_size=3).map(lambda label: bytes((len(label),)) + label.lower())
owners = st.lists(labels, max_size=3).map(b"".join)
types = st.sampled_from([1, 2, 15, 16, 28, 255, 65_535, 0xFFFE])
rdatas = st.lists(st.tuples(st.binary(max_size=8)), min_size=1, max_size=3, unique=True)


def ancestors(name):
    return [name, *ancestors(name[1 + name[0] :])] if name else [b""]


@settings(max_examples=scaled(100, large=300))
@given(st.dictionaries(owners, st.dictionaries(types, rdatas, max_size=3), max_size=6), owners, types)
def test_lookup_is_correct_for_arbitrary_octets(data, other, rrtype):
    names = {owner: {kind: SplitRRset(60, list(of[kind])) for kind in of} for owner, of in data.items()}
    answers = packet_answers.pack_answers(names)
    for owner in (*names, other):
        result = find_answer(answers, owner, rrtype)
        if rrtype in names.get(owner, {}):
            assert result.outcome is Outcome.SUCCESS
            assert result.record_count == len(names[owner][rrtype].rdatas)
        else:
            exists = any(owner in ancestors(name) for name in names)
            assert result.outcome is (Outcome.NODATA if exists else Outcome.NXDOMAIN)
            assert result.record_count == 0


def test_full_packet_matches_dnspython():
    lines = [f"h{index}.x 30 MX {index} h{index}.x.KEY." for index in range(30)]
    message = make_packet("\n".join(lines))
    assert len(message) <= 1_000
    answers = of_message(message)
    for index in range(30):
        name = f"h{index}.x.{Z32}.test."
        query = dns.message.make_query(name, "MX").to_wire()
        result = find_answer(answers, query[12 : query.index(APEX[:-1])], 15)
        reply = dns.message.from_wire(b"\0\0\x84\0\0\1\0\1" + query[8:] + result.records)
        assert [rrset.to_text() for rrset in reply.answer] == [f"{name} 30 IN MX {index} {name}"]
