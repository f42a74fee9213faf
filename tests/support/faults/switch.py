"""A process that switches packets between the nodes, and can delay, duplicate or drop them.

Each directed link has its own conditions, so a link can be cut in one direction only. The switch works like
`tc netem`, but is seeded and needs no kernel module. As a program, it reads JSON lines from standard input,
each of which replaces all conditions, and prints its statistics on exit.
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
    """The conditions on one direction of a link."""

    cut: bool = False
    loss: float = 0.0
    """Share of packets lost."""
    duplicate: float = 0.0
    delay_ms: float = 0.0
    jitter_ms: float = 0.0
    """The maximum random extra delay per packet, which causes reordering."""


class Switch:
    """The runner's handle on the switch process. It sets the conditions between numbered links."""

    def __init__(self, tuns: Mapping[int, int], seed: int) -> None:
        """`tuns` maps the last octet of each link's address to its file descriptor."""
        command = [sys.executable, __file__, json.dumps([seed, list(tuns.items())])]
        pipe = subprocess.PIPE
        self._process = subprocess.Popen(command, stdin=pipe, stdout=pipe, pass_fds=list(tuns.values()))
        self.impaired: frozenset[tuple[int, int]] = frozenset()
        """The directed links that have conditions now."""

    def set(self, conditions: Mapping[tuple[int, int], Conditions]) -> None:
        """Apply the conditions to the given (from, to) links, and make all other links healthy."""
        self.impaired = frozenset(conditions)
        self._process.stdin.write(json.dumps(list(conditions.items())).encode() + b"\n")
        self._process.stdin.flush()

    def end(self) -> dict[str, int]:
        """Stop the switch and return its packet statistics."""
        return json.loads(self._process.communicate(timeout=10)[0] or b"{}")


class _Carrier:
    """The packet forwarding loop inside the switch process."""

    def __init__(self, seed: int, tuns: list[tuple[int, int]]) -> None:
        self._tuns = dict(tuns)
        self._rng = random.Random(seed)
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
        packet = os.read(self._tuns[source], PACKET_BYTES)
        rng = self._rng
        counts = self._counts
        if packet[0] >> 4 != 4 or packet[19] not in self._tuns:  # drop IPv6 housekeeping traffic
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
    # Ctrl-C reaches the whole process group, and the runner handles shutdown.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    asyncio.run(_Carrier(*json.loads(sys.argv[1])).run())
