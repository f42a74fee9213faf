"""TSIG (RFC 8945), judged by dnspython's own: what it signs we believe, what we sign it believes."""

import itertools
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

import dns.message
import dns.name
import dns.rcode
import dns.tsig
import pytest
from hypothesis import given
from hypothesis import strategies as st

from aspen.dns.wire import tsig as ours
from aspen.dns.wire.message import Rcode
from aspen.dns.wire.name import name_from_text
from aspen.dns.wire.tsig import ALGORITHMS, AnswerVerifier, TsigError, TsigKey, TsigSigner, read_tsig
from aspen.errors import DnsWireError
from aspen.limits import TSIG_ALGORITHM_CHARS
from tests.support.dns.scripted_primary import KEY

NOW_S = 1_700_000_000


@pytest.fixture(autouse=True, scope="module")
def _the_clock_of_dnspython_stands_still():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(dns.message, "time", SimpleNamespace(time=lambda: NOW_S))
        yield


def theirs(key: TsigKey = KEY) -> dns.tsig.Key:
    name, algorithm = (dns.name.from_wire(wire, 0)[0] for wire in (key.name, key.algorithm.wire))
    return dns.tsig.Key(name, key.secret, algorithm)


def signed_query(key: TsigKey = KEY, **options: Any) -> bytes:
    query = dns.message.make_query("zone.example.", "SOA", id=1, **options)
    query.use_tsig(theirs(key))
    return query.to_wire()


def verdict(query: bytes, now_s: int = NOW_S, key: TsigKey = KEY) -> Any:
    tsig = read_tsig(query)
    return tsig and ours.verify_request(query, tsig, {key.name: key}, now_s)


def reply_to(query: bytes, rcode: int = 0) -> bytes:
    """An unsigned reply with the question, as the pipeline would make it."""
    message = dns.message.make_response(dns.message.from_wire(ours.unsigned_form(query, read_tsig(query))))
    message.set_rcode(rcode)
    return message.to_wire()


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_we_believe_dnspython_and_it_believes_the_chain_of_our_answers_section_5_3_1(algorithm):
    key = KEY._replace(algorithm=ALGORITHMS[algorithm])
    query = signed_query(key, use_edns=0)
    signer, mac, context = verdict(query, NOW_S + 300, key), read_tsig(query).mac, None
    answers, verifier = [signer.sign(reply_to(query), NOW_S + i) for i in range(5)], AnswerVerifier(key, mac)
    for answer in answers:
        message = dns.message.from_wire(answer, theirs(key), mac, tsig_ctx=context, multi=True)
        context = message.tsig_ctx
        assert (message.had_tsig, message.keyname.to_text()) == (True, "transfer.example.")
        assert len(answer) - len(reply_to(query)) <= signer.room
        assert verifier.verify(answer, NOW_S) is TsigError.NONE
    assert AnswerVerifier(key, mac).verify(answers[1], NOW_S) is TsigError.BADSIG


def test_a_request_of_ours_is_believed_by_dnspython_and_its_answer_by_us():
    signer = TsigSigner(KEY)
    signed = signer.sign(dns.message.make_query("zone.example.", "SOA").to_wire(), NOW_S)
    wire = dns.message.make_response(dns.message.from_wire(signed, keyring=theirs())).to_wire()
    assert AnswerVerifier(KEY, signer.mac).verify(wire, NOW_S) is TsigError.NONE
    assert AnswerVerifier(KEY, signer.mac).verify(wire, NOW_S + 1_000) is TsigError.BADTIME
    assert AnswerVerifier(KEY, bytes(32)).verify(wire, NOW_S) is TsigError.BADSIG
    assert AnswerVerifier(KEY, signer.mac).verify(reply_to(signed), NOW_S) is TsigError.BADSIG, "unsigned"


def test_the_id_and_the_case_of_names_do_not_matter_and_any_other_bit_does_section_4_2():
    query = signed_query()
    assert isinstance(verdict(b"\x12\x34" + query[2:]), TsigSigner)
    assert isinstance(verdict(signed_query(KEY._replace(name=KEY.name.upper()))), TsigSigner)
    for at, bit in itertools.product(range(2, len(query)), range(8)):
        changed = query[:at] + bytes((query[at] ^ 1 << bit,)) + query[at + 1 :]
        with suppress(DnsWireError):
            if isinstance(verdict(changed), TsigSigner):
                assert read_tsig(query).start <= at < query.index(read_tsig(query).mac)
                assert changed.lower() == query.lower()


OTHER_KEYS = [
    ({"name": b"\6nobody\0"}, TsigError.BADKEY, None),
    ({"algorithm": ALGORITHMS["hmac-sha512"]}, TsigError.BADKEY, KEY.algorithm),
    ({"secret": b"another secret entirely"}, TsigError.BADSIG, None),
]


@pytest.mark.parametrize(("other", "error", "key_algorithm"), OTHER_KEYS)
@pytest.mark.parametrize("now_s", [NOW_S, NOW_S + 10_000])
def test_5_2_key_and_mac_come_before_the_time_and_are_refused_unsigned(other, error, key_algorithm, now_s):
    query = signed_query(key := KEY._replace(**other))
    refusal = verdict(query, now_s)
    assert (refusal.error, refusal.rcode, refusal.key_algorithm) == (error, Rcode.NOTAUTH, key_algorithm)
    assert ours.algorithm_name(refusal.tsig.algorithm) == key.algorithm.text
    answer = dns.message.from_wire(refusal.reply(reply_to(query, 9), NOW_S), keyring=False)
    assert (answer.rcode(), answer.tsig[0].mac) == (dns.rcode.NOTAUTH, b"")
    assert answer.tsig[0].error == dns.rcode.from_text(error.name)


@pytest.mark.parametrize("off_by_s", [301, -301, 10**6])
def test_a_wrong_time_is_badtime_signed_and_tells_ours_section_5_2_3(off_by_s):
    query = signed_query()
    refusal, mac = verdict(query, NOW_S + off_by_s), read_tsig(query).mac
    assert refusal.error is TsigError.BADTIME
    answer = refusal.reply(reply_to(query, 9), NOW_S + off_by_s)
    assert (read_tsig(answer).time_s, int.from_bytes(read_tsig(answer).other)) == (NOW_S, NOW_S + off_by_s)
    assert AnswerVerifier(KEY, mac).verify(answer, NOW_S) is TsigError.NONE, "the MAC is good"
    with pytest.raises(dns.tsig.PeerBadTime):
        dns.message.from_wire(answer, keyring=theirs(), request_mac=mac)


def test_a_mac_may_be_truncated_to_half_section_5_2_2_1():
    def with_mac(size: int) -> Any:
        message = dns.message.from_wire(signed_query(), keyring=False)
        (tsig,) = message.tsig
        message.tsig = dns.rrset.from_rdata(message.tsig.name, 0, tsig.replace(mac=(tsig.mac * 2)[:size]))
        return verdict(message.to_wire())

    assert all(isinstance(with_mac(size), TsigSigner) for size in (16, 20, 32))
    assert with_mac(0).error is TsigError.BADSIG
    for size in (1, 9, 15, 33, 64):
        with pytest.raises(DnsWireError) as caught:
            with_mac(size)
        assert caught.value.rcode == Rcode.FORMERR


def test_tsig_is_one_and_last_section_5_1():
    query, root_a = signed_query(), b"\0\0\1\0\1" + bytes(4) + b"\0\4" + bytes(4)
    in_authority, two = query[:8] + b"\0\1\0\0" + query[12:], query[:10] + b"\0\2" + query[12:]
    for wrong in (two + query[read_tsig(query).start :], two + root_a, in_authority):
        with pytest.raises(DnsWireError):
            read_tsig(wrong)


def test_an_algorithm_has_the_name_that_people_write_and_no_long_one():
    assert ours.algorithm_name(name_from_text("hmac-md5.sig-alg.reg.int")) == "hmac-md5"
    assert ours.algorithm_name(name_from_text("hmac-sha256-128")) == "hmac-sha256-128"
    assert len(ours.algorithm_name(b"\x3f" + bytes(63) + b"\x00")) == TSIG_ALGORITHM_CHARS


def test_a_key_never_shows_its_secret():
    for secret in (KEY.secret.hex(), repr(KEY.secret)):
        assert secret not in repr(KEY) + str(KEY)


@given(st.binary(max_size=300))
def test_garbage_is_refused_by_one_exception(garbage):
    query = signed_query()
    for end in (0, 12, read_tsig(query).start):
        with suppress(DnsWireError):
            verdict(query[:end] + garbage)
