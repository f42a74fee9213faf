"""The simulator's discrete-event kernel, which owns time, event order and randomness.

Events are kept in a heap ordered by (time, sequence number), so simultaneous events run in the order in which
they were scheduled. Time is measured in units, with `TICK` units per tick of an accurate Raft clock. Each
source of randomness is a named substream of the seed. Changing how the network draws its delays therefore
doesn't change the clients' requests.

Nothing in this package depends on the wall clock, the `hash()` of a string or the order of a set. The seed
and the code determine the run, which `trace_hash` verifies.
"""

import random
from collections.abc import Callable
from heapq import heappop, heappush
from typing import Any, Final

TICK: Final = 1_000
"""The number of time units per tick."""
TICK_S: Final = 0.125
"""The length of a tick on a node's own clock. It is exactly representable as a float."""

_HASH_MASK: Final = 2**64 - 1
_HASH_PRIME: Final = 1_099_511_628_211

Handler = Callable[[Any, Any], None]


class Violation(Exception):
    """An invariant was violated. `invariant` is its name."""

    def __init__(self, invariant: str, detail: str) -> None:
        super().__init__(f"{invariant}: {detail}")
        self.invariant = invariant
        self.detail = detail


class Kernel:
    """The event heap of one world."""

    def __init__(self, seed: int) -> None:
        self.now = 0
        self.events = 0
        """How many events have happened."""
        self.trace_hash = 0xCBF29CE484222325
        self._seed = seed
        self._sequence = 0
        self._heap: list[tuple[int, int, Handler, Any, Any]] = []

    def stream(self, name: str) -> random.Random:
        """Return the random substream with this name."""
        return random.Random(f"{self._seed}/{name}")

    def schedule(self, delay: int, handler: Handler, first: Any = None, second: Any = None) -> None:
        """Call `handler(first, second)` after `delay` time units."""
        self._sequence = sequence = self._sequence + 1
        heappush(self._heap, (self.now + delay, sequence, handler, first, second))

    def cancel(self, unwanted: Callable[[Any], bool]) -> None:
        """Drop the events whose first argument is unwanted."""
        self._heap[:] = sorted(event for event in self._heap if not unwanted(event[3]))

    def run(self, until_event: int, until_time: int, finished: Callable[[], bool] | None = None) -> None:
        """Run events until a limit is reached or `finished` returns true.

        If an event raises an exception, the kernel remains usable and `run` may be called again.
        """
        heap = self._heap
        while heap and self.events < until_event and heap[0][0] <= until_time:
            time, sequence, handler, first, second = heappop(heap)
            self.now = time
            self.events += 1
            self.trace_hash = (self.trace_hash * _HASH_PRIME ^ time ^ sequence) & _HASH_MASK
            handler(first, second)
            if finished is not None and finished():
                return

    def note(self, value: int) -> None:
        """Add a decision to the trace."""
        self.trace_hash = (self.trace_hash * _HASH_PRIME ^ value) & _HASH_MASK
