"""Response rate limiting: rates, slip, and exemptions."""

import random
from collections import Counter
from ipaddress import ip_address

import pytest
from dns.edns import GenericOption
from dns.flags import TC
from dns.rcode import BADCOOKIE

from aspen.dns.answer.rrl import DNS_RRL_PREFIXES
from aspen.dns.wire.cookies import CookieMaker, CookieSecrets
from aspen.errors import ConfigError
from tests.support.dns.dns_servers import (
    IROH,
    IROH_AND_OTHERS,
    KEY_NAME,
    Served,
    Worker,
    largest_table_size,
    query_for,
)

HOST = "203.0.113.9"
CLIENT = ip_address(HOST).packed
RATE = 5


class LimitedWorker(Worker):
    def __init__(self, **settings):
        super().__init__(Served(IROH_AND_OTHERS), **settings)

    def ask(self, name=KEY_NAME, rrtype="A", host=HOST, **options):
        return super().ask(query_for(name, rrtype, **options), ip_address(host).packed)

    def flood(self, count, **options):
        """Send `count` queries and return the numbers of full, truncated and dropped replies."""
        replies = (self.ask(**options) for _ in range(count))
        kinds = Counter(None if reply is None else reply.flags & TC for reply in replies)
        return kinds[0], kinds[TC], kinds[None]


def test_flood_is_limited_and_half_of_the_excess_slips():
    worker = LimitedWorker(rate=RATE)
    answered, slipped, dropped = worker.flood(9 * RATE)
    assert RATE <= answered <= 2 * RATE
    assert abs(slipped - dropped) <= 1  # every second excess response slips
    assert (worker.counted("slipped"), worker.counted("limited")) == (slipped, dropped)
    (reply,) = (reply for reply in (worker.ask(), worker.ask()) if reply is not None)
    assert (reply.flags & TC, reply.rcode(), reply.sections[1:]) == (TC, 0, [[], [], []])


def test_bucket_refills_at_the_rate():
    worker = LimitedWorker(rate=10, slip=0)
    assert worker.flood(100) == (20, 0, 80)
    worker.now_s += 0.35
    assert [worker.ask() is not None for _ in range(5)] == [True] * 3 + [False] * 2


@pytest.mark.parametrize(("slip", "slipped"), [(0, 0), (1, 30), (2, 15), (3, 10)])
def test_slip_sets_the_share_of_truncated_replies(slip, slipped):
    worker = LimitedWorker(rate=5, slip=slip)
    worker.flood(10)
    assert worker.flood(30) == (0, slipped, 30 - slipped)


def test_response_classes_are_limited_separately():
    """Positive answers are counted per name. NODATA, NXDOMAIN and each error have one bucket for all
    names."""
    worker = LimitedWorker(rate=5, slip=0)
    for number in range(20):
        worker.ask(f"x{number}.aspen.local")
    assert worker.ask("yet-another.aspen.local") is None
    assert None not in (worker.ask(IROH, "TXT"), worker.ask(IROH, "A"), worker.ask("example.com"))
    for number in range(40):
        worker.ask(f"{number}.example.com")
    assert worker.ask("example.com") is None
    assert worker.ask(IROH, "TXT") is not None


def test_limit_applies_per_24_or_56_bit_prefix_until_the_flood_ends():
    for hosts in ("192.0.2.1 192.0.2.254 192.0.3.1", "2001:db8:0:10::1 2001:db8:0:1f::2 2001:db8:0:110::1"):
        worker = LimitedWorker(rate=5, slip=0)
        (one, same, other) = hosts.split()
        worker.flood(20, host=one)
        assert (worker.ask(host=same), bool(worker.ask(host=other))) == (None, True)
    worker = LimitedWorker(rate=5, slip=0)
    worker.flood(50)
    assert worker.ask(host="203.0.113.200") is None
    assert None not in (worker.ask(host="203.0.114.9"), worker.ask(host="2001:db8::1"))
    for watched in ({CLIENT[:3]}, set()):
        worker.now_s += 1
        worker.tick()
        assert worker.limiter.watched == watched
    assert worker.ask() is not None


def test_valid_cookie_is_never_limited():
    maker = CookieMaker(CookieSecrets(bytes(16), bytes(16)))
    worker = LimitedWorker(rate=5, slip=1, maker=maker)
    good = bytes(8) + maker.make(bytes(8), CLIENT, 10**9)
    worker.flood(50)
    assert all(worker.ask(options=[GenericOption(10, good)]).answer for _ in range(20))
    reply = worker.ask(options=[GenericOption(10, bytes(8))])
    assert (reply.rcode(), reply.options[0].to_wire()) == (BADCOOKIE, good), "BADCOOKIE replaces truncation"
    assert worker.ask(host="203.0.113.77", options=[GenericOption(10, good)]).rcode() == BADCOOKIE


def test_loopback_is_exempt_by_default_and_no_rate_disables_limiting():
    for settings, whole in (({}, 50), ({"exempt": ()}, 10), ({"exempt": ("10.0.0.0/8",)}, 10)):
        assert LimitedWorker(rate=5, slip=0, **settings).flood(50, host="127.0.0.1") == (whole, 0, 50 - whole)
    assert LimitedWorker().flood(300) == (300, 0, 0)
    with pytest.raises(ConfigError, match="not a valid IP address or network"):
        LimitedWorker(rate=1, exempt=("10.0.0.0/99",))


def test_distributed_flood_uses_bounded_memory():
    worker = LimitedWorker(rate=1)
    query = query_for()
    for number in range(10_000):
        assert worker.ask_wire(query, bytes((10, *divmod(number, 100), 1)))
    assert largest_table_size(worker.limiter) <= DNS_RRL_PREFIXES


def test_high_rates_are_sampled():
    limiter = LimitedWorker(rate=1_000, processes=2).limiter
    assert (limiter.rate, limiter.stride) == (500, 16)
    rng = random.Random(1)
    at = 0
    sampled = []
    while at < 1_000:
        count = rng.randrange(1, 40)
        sampled += [at + answer for answer in limiter.select_samples(count)]
        at += count
    assert sampled == list(range(0, at, 16)), "sampling is independent of batch sizes"
    for _ in range(500 // 16):
        assert not limiter.watched
        limiter.sample(CLIENT)
    assert limiter.watched == {CLIENT[:3]}


def test_slipped_reply_without_question_is_a_bare_header():
    worker = LimitedWorker(rate=5, slip=1)
    replies = [worker.ask_wire(bytes(12), CLIENT) for _ in range(11)]
    assert replies == [b"\0\0\x80\x01" + bytes(8)] * 10 + [b"\0\0\x82\x01" + bytes(8)]
