"""The switch between the nodes' wires: a process that carries each packet, late, twice, or not at all.

Each directed pair of wires has its own conditions, so a link can be cut one way only. It does what
`tc netem` does, on kernels without that module too, and from a seed. Run as a program it reads lines of
JSON from its standard input, each replacing all conditions, and says at the end what it did.
"""

import asyncio
import json
import os
import random
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Mapping
from typing import NamedTuple

PACKET_BYTES = 2_048


class Conditions(NamedTuple):
    """Of one direction of one link."""

    cut: bool = False
    loss: float = 0.0
    """Share of packets lost."""
    duplicate: float = 0.0
    delay_ms: float = 0.0
    jitter_ms: float = 0.0
    """Up to so much more delay, each packet for itself: they overtake each other."""


class Switch:
    """The side of the runner: starts the process, and sets conditions between wires by number."""

    def __init__(self, tuns: Mapping[int, int], seed: int) -> None:
        """`tuns`: the last number of each wire's address → file descriptor."""
        command, pipe = [sys.executable, __file__, json.dumps([seed, list(tuns.items())])], subprocess.PIPE
        self._process = subprocess.Popen(command, stdin=pipe, stdout=pipe, pass_fds=list(tuns.values()))
        self.impaired: frozenset[tuple[int, int]] = frozenset()
        """The directed links that have conditions now."""

    def set(self, conditions: Mapping[tuple[int, int], Conditions]) -> None:
        """These directed links (from, to) have these conditions; all others are good."""
        self.impaired = frozenset(conditions)
        self._process.stdin.write(json.dumps(list(conditions.items())).encode() + b"\n")
        self._process.stdin.flush()

    def end(self) -> dict[str, int]:
        """Stop carrying; what became of the packets."""
        return json.loads(self._process.communicate(timeout=10)[0] or b"{}")


class _Carrier:
    """The process's own side."""

    def __init__(self, seed: int, tuns: list[tuple[int, int]]) -> None:
        self._tuns, self._rng = dict(tuns), random.Random(seed)
        self._rules: dict[tuple[int, int], Conditions] = {}
        self._counts: Counter[str] = Counter()

    async def run(self) -> None:
        self._loop = asyncio.get_running_loop()
        for source, tun in self._tuns.items():
            self._loop.add_reader(tun, self._carry, source)
        while line := await asyncio.to_thread(sys.stdin.readline):
            self._rules = {tuple(link): Conditions(*conditions) for link, conditions in json.loads(line)}
        print(json.dumps(self._counts))

    def _carry(self, source: int) -> None:
        packet, rng, counts = os.read(self._tuns[source], PACKET_BYTES), self._rng, self._counts
        if packet[0] >> 4 != 4 or packet[19] not in self._tuns:  # what IPv6 says to itself goes nowhere
            return
        rule = self._rules.get((source, packet[19]), Conditions())
        if rule.cut or rng.random() < rule.loss:
            counts["cut" if rule.cut else "lost"] += 1
            return
        twice = rng.random() < rule.duplicate
        counts["duplicated"] += twice
        for _ in range(1 + twice):
            delay_ms = rule.delay_ms + rng.random() * rule.jitter_ms
            counts["delayed"] += delay_ms > 0
            self._loop.call_later(delay_ms / 1_000, self._deliver, packet)

    def _deliver(self, packet: bytes) -> None:
        try:
            os.write(self._tuns[packet[19]], packet)
            self._counts["carried"] += 1
        except OSError:
            self._counts["refused"] += 1


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C goes to all of us; the runner ends in order
    asyncio.run(_Carrier(*json.loads(sys.argv[1])).run())
