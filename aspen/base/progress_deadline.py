"""The rule that tells a slow peer from one that has stopped.

A fixed deadline fails on a slow link, and one that restarts with every byte lets a peer trickle forever.
Here, each byte buys a little time, and no more than one pause can be saved up. A peer therefore stays within
its deadline as long as it averages `SLOWEST_BYTES_PER_S` and never pauses for too long.
"""

from aspen.base import limits


class ProgressDeadline:
    def __init__(self, pause_s: float, now_s: float) -> None:
        self._pause_s = pause_s
        self.at_s = now_s + pause_s

    def extend(self, moved_bytes: int, now_s: float) -> None:
        self.at_s = min(self.at_s + moved_bytes / limits.SLOWEST_BYTES_PER_S, now_s + self._pause_s)
