"""A sampling profiler: records the stacks of a node's threads for a few seconds.

A sample has the stacks of all threads that work. Threads that wait for events, tasks or a lock don't count,
but those in a system call such as a sync do. The interpreter's lock delays samples, so their shares are
reliable and their number isn't. Nothing is measured unless a profile is requested.
"""

from __future__ import annotations

import sys
import threading
import time
from collections import Counter
from pathlib import Path
from types import CodeType, FrameType
from typing import Annotated, Final

import msgspec

from aspen.base.aliases import DEPRECATED
from aspen.limits import PROFILE_FRAMES, PROFILE_INTERVAL_MS, PROFILE_STACKS

# The first match in a frame's file name decides to which part the sample belongs.
PARTS: Final = (
    ("verify", ("/aspen/pkarr/core/packet.py", "/nacl/", "/aspen/dns/wire/message.py")),
    ("dns", ("/aspen/dns/",)),
    ("lmdb", ("/aspen/state/", "/aspen/raft/node/storage.py", "/aspen/raft/node/writer.py", "/lmdb/")),
    ("raft", ("/aspen/raft/", "/aspen/services/proposer.py")),
    ("quic", ("/aspen/net/", "/aioquic/")),
    ("http", ("/aspen/http/", "/aspen/pkarr/", "/aiohttp/", "/multidict/", "/yarl/")),
    ("loop", ("/asyncio/", "/uvloop/")),
)
OTHER: Final = "other"
_WAITING: Final = frozenset({"wait", "select", "get", "poll", "_recv", "acquire", "accept", "_worker"})
_ROOT: Final = str(Path(__file__).parents[2])


class FunctionShare(msgspec.Struct, frozen=True):
    name: str
    """Module and function."""
    place: str
    """File and line where it begins."""
    own: int
    """Samples in which the function itself was running."""
    total: int
    """… or a function that it had called."""


class Profile(msgspec.Struct, frozen=True):
    seconds: float
    looks: Annotated[int, DEPRECATED]
    samples: int
    """Stacks counted. At each look several threads may work, or none."""
    parts: dict[str, int]
    """Samples by part of the program."""
    functions: list[FunctionShare]
    """Those with the most samples of their own first."""
    stacks: dict[str, int]
    """Samples by stack: its functions, the outermost first, with semicolons between them."""
    cpu: dict[str, float]
    """Processor seconds of each process meanwhile."""
    # Nodes also send this struct to each other, in a format that has only `looks`. UNSET is not encoded.
    sampling_rounds: int | msgspec.UnsetType = msgspec.UNSET
    """How many times the threads were sampled."""


def is_waiting(frame: FrameType) -> bool:
    """Whether a thread waits for work."""
    name, file = frame.f_code.co_name, frame.f_code.co_filename
    if name in _WAITING and "/lib/python" in file:
        return True
    return name == "_take_over" and file.endswith("/aspen/raft/node/writer.py")  # its queue is empty


def part_of(frame: FrameType | None) -> str:
    """The part of the program that a stack belongs to, one of `PARTS` or `OTHER`."""
    while frame is not None:
        file = frame.f_code.co_filename
        for part, marks in PARTS:
            if any(mark in file for mark in marks):
                return part
        frame = frame.f_back
    return OTHER


def _at_work(resting: int | None) -> list[FrameType]:
    """The innermost frames of the other threads that work. The thread `resting` is known not to."""
    left_out, frames = (threading.get_ident(), resting), sys._current_frames()
    return [frame for thread, frame in frames.items() if thread not in left_out and not is_waiting(frame)]


def profile(seconds: float, stop: threading.Event, pids: dict[str, int]) -> Profile:
    """Take samples for this time, or until `stop` is set. `pids` are the processes whose processor time is
    reported."""
    interval_s = PROFILE_INTERVAL_MS / 1000
    # While the main thread runs C code, its stack ends with the Python caller. So its processor time tells
    # whether the event loop works or waits.
    main = threading.main_thread().ident or 0
    clock = time.pthread_getcpuclockid(main)
    used_s, count = time.clock_gettime(clock), 0
    parts: Counter[str] = Counter()
    stacks: Counter[tuple[CodeType, ...]] = Counter()
    cpu = {name: _cpu_s(pid) for name, pid in pids.items()}
    began = time.monotonic()
    while time.monotonic() - began < seconds and not stop.wait(interval_s):
        count += 1
        before_s, used_s = used_s, time.clock_gettime(clock)
        for frame in _at_work(resting=None if used_s - before_s > interval_s / 10 else main):
            parts[part_of(frame)] += 1
            stack = _stack(frame)
            if stack not in stacks and len(stacks) >= PROFILE_STACKS:
                stack = stack[-1:]
            stacks[stack] += 1
    collapsed: Counter[str] = Counter()
    for stack, samples in stacks.items():
        collapsed[";".join(map(_name, stack))] += samples
    return Profile(
        seconds=round(time.monotonic() - began, 3),
        looks=count,
        samples=stacks.total(),
        parts=dict(parts.most_common()),
        functions=_functions(stacks),
        stacks=dict(collapsed.most_common()),
        cpu={name: round(_cpu_s(pid) - cpu[name], 2) for name, pid in pids.items()},
    )


def _stack(frame: FrameType | None) -> tuple[CodeType, ...]:
    """The functions of a stack, the outermost first."""
    codes: list[CodeType] = []
    while frame is not None and len(codes) < PROFILE_FRAMES:
        codes.append(frame.f_code)
        frame = frame.f_back
    return tuple(reversed(codes))


def _functions(stacks: Counter[tuple[CodeType, ...]]) -> list[FunctionShare]:
    own: Counter[CodeType] = Counter()
    total: Counter[CodeType] = Counter()
    for stack, count in stacks.items():
        own[stack[-1]] += count
        for code in set(stack):
            total[code] += count
    return [
        FunctionShare(_name(code), f"{_file(code)}:{code.co_firstlineno}", own[code], count)
        for code, count in sorted(total.items(), key=lambda item: (-own[item[0]], -item[1], _name(item[0])))
    ]


def _name(code: CodeType) -> str:
    module = _file(code).removesuffix(".py").removesuffix("/__init__").replace("/", ".")
    return f"{module}:{code.co_qualname}".replace(";", ",")


def _file(code: CodeType) -> str:
    """The file's path below the folder that its package is in."""
    path = code.co_filename
    for mark in ("/site-packages/", f"{_ROOT}/"):
        if mark in path:
            return path.partition(mark)[2]
    library = path.partition("/lib/python")[2]
    return library.partition("/")[2] or path


def _cpu_s(pid: int) -> float:
    """Processor seconds of a process so far; 0 if the system doesn't report them."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return 0.0
    return (int(fields[11]) + int(fields[12])) / 100
