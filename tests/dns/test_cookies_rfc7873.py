"""DNS cookies: RFC 7873's rules and RFC 9018's vectors."""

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
from aspen.dns.wire.cookies import CookieMaker, Standing, add_cookie, take_cookie
from aspen.errors import DnsWireError
from aspen.limits import DNS_COOKIES_PROVEN
from tests.support.dns.dns_servers import IROH, KEY_NAME, Served, Worker, query_for, remembered

SECRET = bytes.fromhex("e5e973e5a6b2a43f48e7dc849e37bfcf")
OLD = bytes.fromhex("dd3bdf9344b678b185a6f5cb60fca715")
NEW = bytes.fromhex("445536bcd2513298075a5d379663c962")
CLIENT = bytes.fromhex("2464c4abcf10c957")
ADDRESS = ip_address("198.51.100.100").packed
NOW = 1_559_731_985
SERVER = bytes.fromhex("010000005cf79f111f8130c3eee29480")
"""What RFC 9018 A.1 makes of those."""
GOOD, BAD = Standing.GOOD, Standing.BAD


def maker(current=SECRET, previous=b""):
    return CookieMaker(CookieSecrets(current, bytes(16), previous))


def test_rfc9018_a_1_and_2_a_client_learns_a_cookie_and_renews_it_after_forty_minutes():
    assert maker().make(CLIENT, ADDRESS, NOW) == SERVER
    standing, server = maker().validate(CLIENT, SERVER, ADDRESS, 1_559_734_385)
    assert (standing, server.hex()) == (GOOD, "010000005cf7a871d4a564a1442aca77")


def test_rfc9018_a_3_reserved_octets_are_under_the_mac_and_not_repeated():
    client, learned = bytes.fromhex("fc93fc62807ddb86"), bytes.fromhex("01abcdef5cf78f71a314227b6679ebf5")
    address = ip_address("203.0.113.203").packed
    standing, server = maker().validate(client, learned, address, 1_559_727_985)
    assert (standing, server[:4]) == (GOOD, b"\x01\x00\x00\x00")
    # The example's own moment is almost two hours later: the cookie has had its time (§4.3).
    standing, server = maker().validate(client, learned, address, 1_559_734_700)
    assert (standing, server.hex()) == (BAD, "010000005cf7a9acf73a7810aca2381e")


def test_rfc9018_a_4_a_cookie_of_the_previous_secret_is_good_and_replaced():
    client, learned = bytes.fromhex("22681ab97d52c298"), bytes.fromhex("010000005cf7c57926556bd0934c72f8")
    address = ip_address("2001:db8:220:1:59de:d0f4:8769:82b8").packed
    standing, server = maker(NEW, OLD).validate(client, learned, address, 1_559_741_961)
    assert (standing, server.hex()) == (GOOD, "010000005cf7c609a6bb79d16625507a")


@given(st.binary(max_size=48), st.binary(min_size=16, max_size=16))
def test_the_mac_is_siphash_2_4_as_pynacl_has_it(address, secret):
    """We call libsodium below PyNaCl's public binding: here is to be seen if that moves."""
    server = maker(secret).make(CLIENT, address, NOW)
    assert server[8:] == crypto_shorthash_siphash24(CLIENT + server[:8] + address, secret)


def test_a_cookie_is_good_for_an_hour_and_renewed_after_half_of_it():
    remembering = maker()
    for age, standing, same in (
        *((-301, BAD, False), (-300, GOOD, True), (0, GOOD, True), (1_799, GOOD, True)),
        *((1_800, GOOD, False), (3_600, GOOD, False), (3_601, BAD, False)),
    ):
        for each in (maker(), remembering, remembering):
            judged, renewed = each.validate(CLIENT, SERVER, ADDRESS, NOW + age)
            assert (judged, renewed == SERVER) == (standing, same), age
    assert maker().validate(CLIENT, maker().make(CLIENT, ADDRESS, 2**32 - 10), ADDRESS, 2**32 + 10)[0] is GOOD


def test_a_cookie_is_bound_to_each_of_its_bits_the_address_the_client_cookie_and_the_secret():
    shared = maker()
    assert shared.validate(CLIENT, SERVER, ADDRESS, NOW)[0] is GOOD
    for bit in range(128):
        changed = (int.from_bytes(SERVER, "big") ^ 1 << bit).to_bytes(16, "big")
        assert shared.validate(CLIENT, changed, ADDRESS, NOW)[0] is BAD
    assert shared.validate(CLIENT, SERVER, bytes(4), NOW)[0] is BAD
    assert shared.validate(bytes(8), SERVER, ADDRESS, NOW)[0] is BAD
    assert maker(OLD).validate(CLIENT, SERVER, ADDRESS, NOW)[0] is BAD


def test_a_flood_of_good_cookies_takes_bounded_memory():
    remembering = maker()
    for number in range(DNS_COOKIES_PROVEN + 10):
        client = number.to_bytes(8, "big")
        server = remembering.make(client, ADDRESS, NOW)
        assert remembering.validate(client, server, ADDRESS, NOW) == (GOOD, server)
    assert 0 < remembered(remembering) <= DNS_COOKIES_PROVEN


def test_members_a_whole_roll_apart_agree():
    before = CookieSecrets(OLD, NEW)
    one, other = CookieMaker(before), CookieMaker(before.rotate(SECRET, 1))
    for making, judging in ((one, other), (other, one)):
        assert judging.validate(CLIENT, making.make(CLIENT, ADDRESS, NOW), ADDRESS, NOW)[0] is GOOD


def query_with(cookie, *more, name=IROH, version=0, **options):
    """A query whose cookie comes last, as dig writes it."""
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
    return {each: count for each in Standing if (count := worker.counted(f"cookies_{each.name}"))}


@pytest.mark.parametrize("policy", ["on", "required"])
def test_5_2_who_sends_a_cookie_gets_a_good_one_and_the_answer_unless_a_good_one_is_required(served, policy):
    recent = maker().make(CLIENT, ADDRESS, NOW - 60)
    for sent, standing in ((b"", Standing.NEW), (bytes(16), BAD), (bytes(24), BAD), (recent, GOOD)):
        worker = worker_of(served, policy)
        reply = ask(worker, query_with(CLIENT + sent, want_dnssec=True))
        refused = policy == "required" and standing is not GOOD
        assert (reply.rcode(), reply.answer) == ((BADCOOKIE, []) if refused else (0, served.ask(IROH).answer))
        assert cookie_of(reply) == CLIENT + (recent if standing is GOOD else SERVER)
        assert reply.ednsflags & DO
        assert standings_of(worker) == {standing: 1}
    assert ask(worker, query_with(None)).rcode() == NOERROR, "§5.2.1: nobody knows that we want one"


def test_5_2_2_a_malformed_cookie_is_a_format_error_and_a_cut_off_query_answers_for_no_other(served):
    for length in (0, 1, 7, 9, 15, 41, 60):
        assert ask(worker_of(served), query_with(bytes(length))).rcode() == FORMERR, length
    worker, query = worker_of(served), query_with(CLIENT)
    assert [ask(worker, each).rcode() for each in (query[:-8], query) * 2] == [FORMERR, NOERROR] * 2


def test_5_4_a_query_without_question_asks_for_the_cookie_and_is_malformed_without(served):
    worker = worker_of(served)
    assert ask(worker, without_question(query_with(None))).rcode() == FORMERR
    assert not standings_of(worker)
    for server, rcode in ((b"", NOERROR), (bytes(16), BADCOOKIE), (SERVER, NOERROR)):
        reply = ask(worker, without_question(query_with(CLIENT + server)))
        assert (reply.rcode(), reply.question, cookie_of(reply)) == (rcode, [], CLIENT + SERVER)


def test_5_2_the_answer_gives_way_where_the_cookie_has_no_room():
    for size in (400, 483, 484, 485, 486, 512, 513, 600):  # without the 28 octets of the cookie
        served = Served(f"_iroh 30 TXT {'x' * 250} {'y' * (size - len(query_with(None)) - 264)}")
        assert len(served.ask_wire(query_with(None, payload=1232))) == size
        reply = ask(worker_of(served), query_with(CLIENT, payload=512))
        assert (bool(reply.flags & TC), bool(reply.answer)) == (size > 484, size <= 484)
        assert cookie_of(reply) == CLIENT + SERVER


def test_a_cookie_is_taken_from_among_other_options_but_not_from_a_signed_message():
    other = GenericOption(65_001, b"abc")
    query = query_with(CLIENT, other)
    asked = take_cookie(query, ADDRESS, NOW, maker())
    assert (asked.value, asked.stripped_query) == (CLIENT + SERVER, query_with(None, other))
    signed = query[:10] + b"\x00\x02" + query[12:] + b"\x01k\x00\x00\xfa\x00\xff" + bytes(6)
    assert take_cookie(signed, ADDRESS, NOW, maker()) is None, "RFC 8945 §5.3.1: the MAC covers it"


@given(st.binary(max_size=120), st.integers(0, 80))
def test_splitting_is_total(garbage, keep):
    for query in (garbage, query_with(CLIENT, name="x.aspen.local")[:keep] + garbage):
        try:
            asked = take_cookie(query, ADDRESS, NOW, maker())
        except DnsWireError:
            continue
        if asked is not None and asked.reply is None:
            assert len(query) - len(asked.stripped_query) in (12, *range(20, 45))


def test_a_reply_without_edns_gets_no_cookie_and_none_does_while_they_are_off(served):
    assert add_cookie(bytes(12), bytes(24), 512) == bytes(12)
    assert cookie_of(ask(worker_of(served, "off"), query_with(CLIENT))) == b""


def test_fresh_cookies_are_answered_from_ready_replies(served):
    worker = worker_of(served)
    for number in range(3):
        client = bytes((number,)) * 8
        for name in (IROH, f"nope.{KEY_NAME}", "aspen.local", "example.com"):
            for cookie in (client, client + bytes(16), CLIENT + SERVER, client + bytes(20)):
                query = query_with(cookie, name=name)
                assert worker.ask_wire(query, ADDRESS) == worker_of(served).ask_wire(query, ADDRESS)
    assert (worker.counted("misses"), worker.counted("hits")) == (4, 44)
    assert standings_of(worker) == {Standing.NEW: 12, GOOD: 12, BAD: 24}
    before = ask(worker, query_with(CLIENT))
    served.put('_iroh 30 TXT "new"')
    assert ask(worker, query_with(CLIENT)).answer == before.answer
    worker.hear_of(bytes(range(32)))
    assert ask(worker, query_with(CLIENT)).answer != before.answer


def test_response_codes_beyond_the_header_are_counted_by_their_names(served):
    worker, new_version = worker_of(served, "required"), query_with(None, version=1)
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
    assert (worker.rcodes(), standings_of(worker)) == ({BADVERS: 2}, {Standing.NEW: 2})


def test_over_tcp_cookies_are_answered_too(served):
    assert cookie_of(dns.message.from_wire(served.ask_connected(query_with(CLIENT)))) == b""
    for served.client in (ADDRESS, bytes(10) + b"\xff\xff" + ADDRESS):
        cookie = cookie_of(dns.message.from_wire(served.ask_connected(query_with(CLIENT), maker=maker())))
        assert cookie == CLIENT + maker().make(CLIENT, ADDRESS, int.from_bytes(cookie[12:16], "big"))
