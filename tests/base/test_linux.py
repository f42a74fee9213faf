"""Which of the kernel's answers count as a synchronized clock."""

import struct
from types import SimpleNamespace

import pytest

from aspen.base import linux

TIME_OK = 0
TIME_ERROR = 5


@pytest.mark.parametrize(
    ("state", "offset", "estimated_error_us", "expected"),
    [
        pytest.param(TIME_ERROR, 0, 16_000_000, False, id="no time service"),
        pytest.param(-1, 0, 0, False, id="forbidden by a sandbox"),
        pytest.param(TIME_OK, 0, 16, False, id="ntpsec before any server has answered"),
        pytest.param(TIME_OK, -1_200, 16, True, id="a measured offset"),
        pytest.param(TIME_OK, 0, 350, True, id="a measured error"),
        pytest.param(TIME_OK, 0, 0, True, id="no estimate"),
    ],
)
def test_the_clock_is_synchronized_only_after_a_measurement(
    monkeypatch, state, offset, estimated_error_us, expected
):
    def adjtimex(timex):
        struct.pack_into("@Illll", timex, 0, 0, offset, 77, 1_516, estimated_error_us)
        return state

    monkeypatch.setattr(linux, "ctypes", SimpleNamespace(**vars(linux.ctypes)))
    linux.ctypes.CDLL = lambda _: SimpleNamespace(adjtimex=adjtimex)
    assert linux.is_clock_synchronized() is expected
