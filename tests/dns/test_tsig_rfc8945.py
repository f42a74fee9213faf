"""TSIG (RFC 8945), checked against dnspython in both directions."""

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
from aspen.dns.wire.tsig import (
    ALGORITHMS,
    TSIG_ALGORITHM_CHARS,
    AnswerVerifier,
    TsigError,
    TsigKey,
    TsigSigner,
    read_tsig,
)
from aspen.errors import DnsWireError
from tests.support.dns.scripted_primary import KEY

NOW_S = 1_700_000_000


@pytest.fixture(autouse=True, scope="module")
def _freeze_dnspython_clock():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(dns.message, "time", SimpleNamespace(time=lambda: NOW_S))
        yield


def dnspython_key(key: TsigKey = KEY) -> dns.tsig.Key:
    name, algorithm = (dns.name.from_wire(wire, 0)[0] for wire in (key.name, key.algorithm.wire))
    return dns.tsig.Key(name, key.secret, algorithm)


def signed_query(key: TsigKey = KEY, **options: Any) -> bytes:
    query = dns.message.make_query("zone.example.", "SOA", id=1, **options)
    query.use_tsig(dnspython_key(key))
    return query.to_wire()


def verdict(query: bytes, now_s: int = NOW_S, key: TsigKey = KEY) -> Any:
    tsig = read_tsig(query)
    return tsig and ours.verify_request(query, tsig, {key.name: key}, now_s)


def reply_to(query: bytes, rcode: int = 0) -> bytes:
    """Build an unsigned reply with the question, as the pipeline would."""
    message = dns.message.make_response(dns.message.from_wire(ours.strip_tsig(query, read_tsig(query))))
    message.set_rcode(rcode)
    return message.to_wire()


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_5_3_1_signed_responses_interoperate_with_dnspython(algorithm):
    key = KEY._replace(algorithm=ALGORITHMS[algorithm])
    query = signed_query(key, use_edns=0)
    signer = verdict(query, NOW_S + 300, key)
    mac = read_tsig(query).mac
    context = None
    answers = [signer.sign(reply_to(query), NOW_S + i) for i in range(5)]
    verifier = AnswerVerifier(key, mac)
    for answer in answers:
        message = dns.message.from_wire(answer, dnspython_key(key), mac, tsig_ctx=context, multi=True)
        context = message.tsig_ctx
        assert (message.had_tsig, message.keyname.to_text()) == (True, "transfer.example.")
        assert len(answer) - len(reply_to(query)) <= signer.overhead_bytes
        assert verifier.verify(answer, NOW_S) is TsigError.NONE
    assert AnswerVerifier(key, mac).verify(answers[1], NOW_S) is TsigError.BADSIG


def test_signed_requests_interoperate_with_dnspython():
    signer = TsigSigner(KEY)
    signed = signer.sign(dns.message.make_query("zone.example.", "SOA").to_wire(), NOW_S)
    wire = dns.message.make_response(dns.message.from_wire(signed, keyring=dnspython_key())).to_wire()
    assert AnswerVerifier(KEY, signer.mac).verify(wire, NOW_S) is TsigError.NONE
    assert AnswerVerifier(KEY, signer.mac).verify(wire, NOW_S + 1_000) is TsigError.BADTIME
    assert AnswerVerifier(KEY, bytes(32)).verify(wire, NOW_S) is TsigError.BADSIG
    assert AnswerVerifier(KEY, signer.mac).verify(reply_to(signed), NOW_S) is TsigError.BADSIG, "unsigned"


def test_4_2_mac_covers_every_bit_except_id_and_name_case():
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
def test_5_2_key_and_mac_errors_precede_time_and_are_unsigned(other, error, key_algorithm, now_s):
    query = signed_query(key := KEY._replace(**other))
    refusal = verdict(query, now_s)
    assert (refusal.error, refusal.rcode, refusal.key_algorithm) == (error, Rcode.NOTAUTH, key_algorithm)
    assert ours.algorithm_name(refusal.tsig.algorithm) == key.algorithm.text
    answer = dns.message.from_wire(refusal.reply(reply_to(query, 9), NOW_S), keyring=False)
    assert (answer.rcode(), answer.tsig[0].mac) == (dns.rcode.NOTAUTH, b"")
    assert answer.tsig[0].error == dns.rcode.from_text(error.name)


@pytest.mark.parametrize("off_by_s", [301, -301, 10**6])
def test_5_2_3_badtime_is_signed_and_carries_the_server_time(off_by_s):
    query = signed_query()
    refusal = verdict(query, NOW_S + off_by_s)
    mac = read_tsig(query).mac
    assert refusal.error is TsigError.BADTIME
    answer = refusal.reply(reply_to(query, 9), NOW_S + off_by_s)
    assert (read_tsig(answer).time_s, int.from_bytes(read_tsig(answer).other)) == (NOW_S, NOW_S + off_by_s)
    assert AnswerVerifier(KEY, mac).verify(answer, NOW_S) is TsigError.NONE, "the MAC is good"
    with pytest.raises(dns.tsig.PeerBadTime):
        dns.message.from_wire(answer, keyring=dnspython_key(), request_mac=mac)


def test_5_2_2_1_mac_may_be_truncated_to_half():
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


def test_5_1_tsig_must_be_single_and_last():
    query = signed_query()
    root_a = b"\0\0\1\0\1" + bytes(4) + b"\0\4" + bytes(4)
    in_authority = query[:8] + b"\0\1\0\0" + query[12:]
    two = query[:10] + b"\0\2" + query[12:]
    for wrong in (two + query[read_tsig(query).start :], two + root_a, in_authority):
        with pytest.raises(DnsWireError):
            read_tsig(wrong)


def test_algorithm_names():
    assert ours.algorithm_name(name_from_text("hmac-md5.sig-alg.reg.int")) == "hmac-md5"
    assert ours.algorithm_name(name_from_text("hmac-sha256-128")) == "hmac-sha256-128"
    assert len(ours.algorithm_name(b"\x3f" + bytes(63) + b"\x00")) == TSIG_ALGORITHM_CHARS


def test_a_key_never_shows_its_secret():
    for secret in (KEY.secret.hex(), repr(KEY.secret)):
        assert secret not in repr(KEY) + str(KEY)


@given(st.binary(max_size=300))
def test_garbage_raises_one_exception_type(garbage):
    query = signed_query()
    for end in (0, 12, read_tsig(query).start):
        with suppress(DnsWireError):
            verdict(query[:end] + garbage)
