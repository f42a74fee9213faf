"""Counting open file descriptors works even when the process has run out of them."""

import subprocess
import sys

COUNT = """
import os, resource
from aspen.base.telemetry.descriptors import DESCRIPTORS
DESCRIPTORS.keep_reserve()
resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))
before = DESCRIPTORS.used()
taken = []
try:
    while True:
        taken.append(os.dup(0))
except OSError:
    pass
after = DESCRIPTORS.used()
with DESCRIPTORS.borrow_reserve():
    open("/dev/null").close()
print(before[0] + len(taken) == after[0], after, DESCRIPTORS.used() == after)
"""


def test_descriptors_are_counted_when_exhausted():
    result = subprocess.run([sys.executable, "-c", COUNT], capture_output=True, text=True, check=True)
    assert result.stdout == "True (63, 64) True\n"
