"""Packets that repeat the records stored wait for each other."""

from aspen.limits import PKARR_TOGETHER_MS
from aspen.pkarr.relay.routes import RepeatDelay

BEGIN_MS = 10_000 * PKARR_TOGETHER_MS


def test_who_comes_alone_does_not_wait_and_those_that_follow_end_at_one_moment():
    delay = RepeatDelay()
    arrivals = [BEGIN_MS + 7, BEGIN_MS + 8, BEGIN_MS + 400, BEGIN_MS + 501]
    waits = [delay.next_ms(at_ms) for at_ms in arrivals]
    ends = [at_ms + wait_ms for at_ms, wait_ms in zip(arrivals, waits, strict=True)]
    end = BEGIN_MS + PKARR_TOGETHER_MS
    assert ends == [BEGIN_MS + 7, end, end, end + PKARR_TOGETHER_MS]
    assert delay.next_ms(arrivals[-1] + PKARR_TOGETHER_MS) == 0


def test_a_clock_that_was_set_back_keeps_nobody_for_longer():
    delay = RepeatDelay()
    delay.next_ms(BEGIN_MS)
    assert delay.next_ms(BEGIN_MS - 3_600_001) == 1
