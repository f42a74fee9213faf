"""DNS cookies: the rules of RFC 7873 and the test vectors of RFC 9018."""

from ipaddress import ip_address

import dns.message
import pytest
from dns.edns import GenericOption
from dns.flags import DO, TC
from dns.rcode import BADCOOKIE, BADVERS, FORMERR, NOERROR, REFUSED
from hypothesis import given
from hypothesis import strategies as st
from nacl.bindings import crypto_shorthash_siphash24

from aspen.dns.wire.cookie_secrets import CookieSecrets
from aspen.dns.wire.cookies import (
    DNS_COOKIE_CACHE_ENTRIES,
    CookieMaker,
    CookieStatus,
    add_cookie,
    extract_cookie,
)
from aspen.errors import DnsWireError
from tests.support.dns.dns_servers import IROH, KEY_NAME, Served, Worker, largest_table_size, query_for

SECRET = bytes.fromhex("e5e973e5a6b2a43f48e7dc849e37bfcf")
OLD = bytes.fromhex("dd3bdf9344b678b185a6f5cb60fca715")
NEW = bytes.fromhex("445536bcd2513298075a5d379663c962")
CLIENT = bytes.fromhex("2464c4abcf10c957")
ADDRESS = ip_address("198.51.100.100").packed
NOW = 1_559_731_985
SERVER = bytes.fromhex("010000005cf79f111f8130c3eee29480")
"""The server cookie that RFC 9018 A.1 derives from these values."""
GOOD = CookieStatus.GOOD
BAD = CookieStatus.BAD


def maker(current=SECRET, previous=b""):
    return CookieMaker(CookieSecrets(current, bytes(16), previous))


def test_rfc9018_a_1_and_2_cookie_is_learned_and_renewed():
    assert maker().make(CLIENT, ADDRESS, NOW) == SERVER
    standing, server = maker().validate(CLIENT, SERVER, ADDRESS, 1_559_734_385)
    assert (standing, server.hex()) == (GOOD, "010000005cf7a871d4a564a1442aca77")


def test_rfc9018_a_3_reserved_octets_are_authenticated_but_not_echoed():
    client = bytes.fromhex("fc93fc62807ddb86")
    learned = bytes.fromhex("01abcdef5cf78f71a314227b6679ebf5")
    address = ip_address("203.0.113.203").packed
    standing, server = maker().validate(client, learned, address, 1_559_727_985)
    assert (standing, server[:4]) == (GOOD, b"\x01\x00\x00\x00")
    # The RFC's example runs almost two hours later, when the cookie has expired (§4.3).
    standing, server = maker().validate(client, learned, address, 1_559_734_700)
    assert (standing, server.hex()) == (BAD, "010000005cf7a9acf73a7810aca2381e")


def test_rfc9018_a_4_cookie_of_previous_secret_is_accepted_and_replaced():
    client = bytes.fromhex("22681ab97d52c298")
    learned = bytes.fromhex("010000005cf7c57926556bd0934c72f8")
    address = ip_address("2001:db8:220:1:59de:d0f4:8769:82b8").packed
    standing, server = maker(NEW, OLD).validate(client, learned, address, 1_559_741_961)
    assert (standing, server.hex()) == (GOOD, "010000005cf7c609a6bb79d16625507a")


@given(st.binary(max_size=48), st.binary(min_size=16, max_size=16))
def test_mac_matches_pynacl_siphash_2_4(address, secret):
    """Aspen calls libsodium below PyNaCl's public binding. This test fails if that interface changes."""
    server = maker(secret).make(CLIENT, address, NOW)
    assert server[8:] == crypto_shorthash_siphash24(CLIENT + server[:8] + address, secret)


def test_cookie_is_valid_for_an_hour_and_renewed_after_half():
    caching_maker = maker()
    for age, standing, same in (
        *((-301, BAD, False), (-300, GOOD, True), (0, GOOD, True), (1_799, GOOD, True)),
        *((1_800, GOOD, False), (3_600, GOOD, False), (3_601, BAD, False)),
    ):
        for each in (maker(), caching_maker, caching_maker):
            verdict, renewed = each.validate(CLIENT, SERVER, ADDRESS, NOW + age)
            assert (verdict, renewed == SERVER) == (standing, same), age
    assert maker().validate(CLIENT, maker().make(CLIENT, ADDRESS, 2**32 - 10), ADDRESS, 2**32 + 10)[0] is GOOD


def test_changing_any_input_invalidates_the_cookie():
    shared = maker()
    assert shared.validate(CLIENT, SERVER, ADDRESS, NOW)[0] is GOOD
    for bit in range(128):
        changed = (int.from_bytes(SERVER, "big") ^ 1 << bit).to_bytes(16, "big")
        assert shared.validate(CLIENT, changed, ADDRESS, NOW)[0] is BAD
    assert shared.validate(CLIENT, SERVER, bytes(4), NOW)[0] is BAD
    assert shared.validate(bytes(8), SERVER, ADDRESS, NOW)[0] is BAD
    assert maker(OLD).validate(CLIENT, SERVER, ADDRESS, NOW)[0] is BAD


def test_cookie_cache_is_bounded():
    caching_maker = maker()
    for number in range(DNS_COOKIE_CACHE_ENTRIES + 10):
        client = number.to_bytes(8, "big")
        server = caching_maker.make(client, ADDRESS, NOW)
        assert caching_maker.validate(client, server, ADDRESS, NOW) == (GOOD, server)
    assert 0 < largest_table_size(caching_maker) <= DNS_COOKIE_CACHE_ENTRIES


def test_members_one_secret_rotation_apart_agree():
    before = CookieSecrets(OLD, NEW)
    one = CookieMaker(before)
    other = CookieMaker(before.rotate(SECRET, 1))
    for issuer, validator in ((one, other), (other, one)):
        assert validator.validate(CLIENT, issuer.make(CLIENT, ADDRESS, NOW), ADDRESS, NOW)[0] is GOOD


def query_with(cookie, *more, name=IROH, version=0, **options):
    """Build a query whose last option is the cookie, as dig does."""
    edns = [*more] if cookie is None else [*more, GenericOption(10, cookie)]
    return query_for(name, "TXT", id=0, use_edns=version, options=edns, **options)


def without_question(query):
    return query[:4] + bytes(2) + query[6:12] + query[query.rindex(b"\x00\x00\x29") :]


def cookie_of(reply):
    return b"".join(option.to_wire() for option in reply.options if option.otype == 10)


def worker_of(served, policy="on"):
    return Worker(served, cookies=policy, maker=maker(), now_s=NOW)


def ask(worker, query):
    return worker.ask(query, ADDRESS)


def standings_of(worker):
    return {each: count for each in CookieStatus if (count := worker.counted(f"cookies_{each.name}"))}


@pytest.mark.parametrize("policy", ["on", "required"])
def test_5_2_server_cookie_is_issued_and_policy_enforced(served, policy):
    recent = maker().make(CLIENT, ADDRESS, NOW - 60)
    for sent, standing in ((b"", CookieStatus.NEW), (bytes(16), BAD), (bytes(24), BAD), (recent, GOOD)):
        worker = worker_of(served, policy)
        reply = ask(worker, query_with(CLIENT + sent, want_dnssec=True))
        refused = policy == "required" and standing is not GOOD
        assert (reply.rcode(), reply.answer) == ((BADCOOKIE, []) if refused else (0, served.ask(IROH).answer))
        assert cookie_of(reply) == CLIENT + (recent if standing is GOOD else SERVER)
        assert reply.ednsflags & DO
        assert standings_of(worker) == {standing: 1}
    assert ask(worker, query_with(None)).rcode() == NOERROR, (
        "§5.2.1: a client without cookies is still answered"
    )


def test_5_2_2_malformed_cookie_is_formerr(served):
    for length in (0, 1, 7, 9, 15, 41, 60):
        assert ask(worker_of(served), query_with(bytes(length))).rcode() == FORMERR, length
    worker = worker_of(served)
    query = query_with(CLIENT)
    assert [ask(worker, each).rcode() for each in (query[:-8], query) * 2] == [FORMERR, NOERROR] * 2


def test_5_4_query_without_question_requires_a_cookie(served):
    worker = worker_of(served)
    assert ask(worker, without_question(query_with(None))).rcode() == FORMERR
    assert not standings_of(worker)
    for server, rcode in ((b"", NOERROR), (bytes(16), BADCOOKIE), (SERVER, NOERROR)):
        reply = ask(worker, without_question(query_with(CLIENT + server)))
        assert (reply.rcode(), reply.question, cookie_of(reply)) == (rcode, [], CLIENT + SERVER)


def test_5_2_answer_is_truncated_to_fit_the_cookie():
    for size in (400, 483, 484, 485, 486, 512, 513, 600):  # without the 28 octets of the cookie
        served = Served(f"_iroh 30 TXT {'x' * 250} {'y' * (size - len(query_with(None)) - 264)}")
        assert len(served.ask_wire(query_with(None, payload=1232))) == size
        reply = ask(worker_of(served), query_with(CLIENT, payload=512))
        assert (bool(reply.flags & TC), bool(reply.answer)) == (size > 484, size <= 484)
        assert cookie_of(reply) == CLIENT + SERVER


def test_cookie_is_read_unless_the_message_is_signed():
    other = GenericOption(65_001, b"abc")
    query = query_with(CLIENT, other)
    asked = extract_cookie(query, ADDRESS, NOW, maker())
    assert (asked.value, asked.reply) == (CLIENT + SERVER, None)
    signed = query[:10] + b"\x00\x02" + query[12:] + b"\x01k\x00\x00\xfa\x00\xff" + bytes(6)
    assert extract_cookie(signed, ADDRESS, NOW, maker()) is None, "RFC 8945 §5.3.1: the MAC covers it"


@given(st.binary(max_size=120), st.integers(0, 80))
def test_take_cookie_handles_arbitrary_input(garbage, keep):
    for query in (garbage, query_with(CLIENT, name="x.aspen.local")[:keep] + garbage):
        try:
            asked = extract_cookie(query, ADDRESS, NOW, maker())
        except DnsWireError:
            continue
        if asked is not None and asked.reply is None:
            options = [bytes((0, 10, 0, size)) + asked.value[:8] for size in (8, *range(16, 41))]
            assert any(option in query for option in options)


def test_no_cookie_without_edns_or_when_disabled(served):
    assert add_cookie(bytes(12), bytes(24), 512) == bytes(12)
    assert cookie_of(ask(worker_of(served, "off"), query_with(CLIENT))) == b""


def test_queries_with_new_cookies_hit_the_reply_cache(served):
    worker = worker_of(served)
    for number in range(3):
        client = bytes((number,)) * 8
        for name in (IROH, f"nope.{KEY_NAME}", "aspen.local", "example.com"):
            for cookie in (client, client + bytes(16), CLIENT + SERVER, client + bytes(20)):
                query = query_with(cookie, name=name)
                assert worker.ask_wire(query, ADDRESS) == worker_of(served).ask_wire(query, ADDRESS)
    assert (worker.counted("misses"), worker.counted("hits")) == (4, 44)
    assert standings_of(worker) == {CookieStatus.NEW: 12, GOOD: 12, BAD: 24}
    before = ask(worker, query_with(CLIENT))
    served.put('_iroh 30 TXT "new"')
    assert ask(worker, query_with(CLIENT)).answer == before.answer
    worker.invalidate(bytes(range(32)))
    assert ask(worker, query_with(CLIENT)).answer != before.answer


def test_extended_rcodes_are_counted(served):
    worker = worker_of(served, "required")
    new_version = query_with(None, version=1)
    for query, rcode in (
        *((new_version, BADVERS), (new_version, BADVERS), (b"\0\0\x11" + new_version[3:], BADVERS)),
        *((query_with(CLIENT), BADCOOKIE), (without_question(query_with(CLIENT + bytes(16))), BADCOOKIE)),
        *((query_with(None), NOERROR), (query_with(None, name="example.com"), REFUSED)),
    ):
        assert ask(worker, query).rcode() == rcode
    assert worker.rcodes() == {NOERROR: 1, REFUSED: 1, BADVERS: 3, BADCOOKIE: 2}
    assert len(worker.cached) == 2
    worker = worker_of(served)
    for _ in range(2):
        reply = ask(worker, query_with(CLIENT, version=1))
        assert (reply.rcode(), cookie_of(reply)) == (BADVERS, CLIENT + SERVER)
    assert (worker.rcodes(), standings_of(worker)) == ({BADVERS: 2}, {CookieStatus.NEW: 2})


def test_cookies_work_over_tcp(served):
    assert cookie_of(dns.message.from_wire(served.ask_connected(query_with(CLIENT)))) == b""
    for served.client in (ADDRESS, bytes(10) + b"\xff\xff" + ADDRESS):
        cookie = cookie_of(dns.message.from_wire(served.ask_connected(query_with(CLIENT), maker=maker())))
        assert cookie == CLIENT + maker().make(CLIENT, ADDRESS, int.from_bytes(cookie[12:16], "big"))
