"""A UDP worker pauses only at high rates, and never while datagrams may be queued."""

import pytest

from aspen.base.limits import DNS_UDP_BATCH
from aspen.nameserver.pacing import DNS_UDP_PAUSE_US, DNS_UPSTREAM_PAUSE_US, Pacer


def pauses_us(pacer, batches, per_s, *, forwards=False):
    """Repeat the batch sizes for a second, and return the pauses of its second half."""
    total = 0
    pauses = set()
    while total < per_s:
        for size in batches:
            total += size
            pause_s = pacer.pause_s(size, total if forwards else 0, total / per_s)
            if total > per_s / 2:
                pauses.add(round(pause_s * 1e6))
    return pauses


@pytest.mark.parametrize(
    ("size", "per_s", "forwards", "expected"),
    [
        (1, 20_000, False, 0),
        (4, 100_000, False, DNS_UDP_PAUSE_US),
        (DNS_UDP_BATCH, 100_000, False, 0),
        (1, 1_000, True, 0),
        (1, 5_000, True, DNS_UPSTREAM_PAUSE_US),
    ],
)
def test_pause_depends_on_the_rate(size, per_s, forwards, expected):
    assert pauses_us(Pacer(1), [size], per_s, forwards=forwards) == {expected}


def test_quiet_socket_does_not_delay_a_flooded_one():
    assert pauses_us(Pacer(2), [1, DNS_UDP_BATCH], 100_000) == {0}


def test_pauses_end_with_the_load():
    pacer = Pacer(1)
    assert pauses_us(pacer, [4], 100_000) == {DNS_UDP_PAUSE_US}
    assert pacer.pause_s(1, 0, now_s=2) == 0
