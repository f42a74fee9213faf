"""A sampling profiler that records the stacks of a node's threads for a few seconds.

Each sampling round records the stack of every busy thread. Threads that are waiting for events, tasks or a
lock are skipped, but threads in a system call such as fsync are included. The sampler has to wait for the
GIL, so it takes fewer samples than the interval suggests. Rely on the proportions of the samples, not on
their number. The profiler has no overhead unless a profile is requested.
"""

from __future__ import annotations

import sys
import threading
import time
from collections import Counter
from pathlib import Path
from types import CodeType, FrameType
from typing import Final

import msgspec

# Stacks are sampled at this interval.
_PROFILE_INTERVAL_MS: Final = 5
# Maximum number of frames per stack, counted from the innermost.
_PROFILE_FRAMES: Final = 64
# Maximum number of distinct stacks in a profile. For further stacks, only the innermost frame is kept.
_PROFILE_STACKS: Final = 20_000

_ZONE_LOGIC: Final = tuple(f"/aspen/zones/{name}/" for name in ("edit", "dnssec", "primary", "secondary"))
_ROUTES: Final = (
    "/aspen/pkarr/",
    "/aspen/kv/",
    "/aspen/services/routes.py",
    "/aspen/zones/routes/",
    "/aspen/zones/powerdns/",
)
# The components of a node, each with the path fragments that identify its source files. A stack is searched
# from its innermost frame outwards, and the sample is attributed to the first component that matches.
PARTS: Final = (
    ("verify", ("/aspen/pkarr/core/packet.py", "/nacl/", "/aspen/dns/wire/message.py")),
    ("dns", ("/aspen/dns/", *_ZONE_LOGIC)),
    ("lmdb", ("/aspen/state/", "/aspen/raft/shell/storage.py", "/aspen/raft/shell/writer.py", "/lmdb/")),
    ("raft", ("/aspen/raft/", "/aspen/cluster/proposer.py")),
    ("quic", ("/aspen/peers/", "/aspen/transport/quic/", "/aioquic/")),
    ("http", ("/aspen/http/", *_ROUTES, "/aiohttp/", "/multidict/", "/yarl/")),
    ("loop", ("/asyncio/", "/uvloop/")),
)
OTHER: Final = "other"
# A thread is idle if it is in a standard library function with one of these names.
_WAITING_FUNCTIONS: Final = frozenset(
    {"wait", "select", "get", "poll", "_recv", "acquire", "accept", "_worker"}
)
_ROOT: Final = str(Path(__file__).parents[3])
_CLOCK_TICKS_PER_S: Final = 100  # USER_HZ, the unit of CPU times in /proc


class FunctionShare(msgspec.Struct, frozen=True):
    name: str
    """The function's module and qualified name."""
    place: str
    """The file and line where the function is defined."""
    own: int
    """The number of samples in which the function itself was running."""
    total: int
    """The number of samples in which the function or one of its callees was running."""


class Profile(msgspec.Struct, frozen=True):
    seconds: float
    sampling_rounds: int
    """How many times the threads were sampled."""
    samples: int
    """The number of stacks recorded. Each round records one for every busy thread."""
    parts: dict[str, int]
    """The number of samples for each component."""
    functions: list[FunctionShare]
    """The sampled functions, in descending order of `own`."""
    stacks: dict[str, int]
    """The number of samples for each stack, written outermost function first and separated by semicolons."""
    cpu: dict[str, float]
    """The CPU seconds that each process used during the profile."""


def is_waiting(frame: FrameType) -> bool:
    """Return True if a thread is waiting for work, judging by its innermost frame."""
    name = frame.f_code.co_name
    file = frame.f_code.co_filename
    if name in _WAITING_FUNCTIONS and "/lib/python" in file:
        return True
    # The Raft writer thread blocks in this function while its queue is empty.
    return name == "_dequeue_jobs" and file.endswith("/aspen/raft/shell/writer.py")


def classify_stack(frame: FrameType | None) -> str:
    """Return the component that a stack belongs to, which is a name from `PARTS` or `OTHER`."""
    while frame is not None:
        file = frame.f_code.co_filename
        for part, patterns in PARTS:
            if any(pattern in file for pattern in patterns):
                return part
        frame = frame.f_back
    return OTHER


def _busy_frames(idle_thread: int | None) -> list[FrameType]:
    """Return the innermost frame of every other busy thread. `idle_thread` is already known to be idle."""
    excluded = (threading.get_ident(), idle_thread)
    frames = sys._current_frames()
    return [frame for thread, frame in frames.items() if thread not in excluded and not is_waiting(frame)]


def profile(seconds: float, stop: threading.Event, pids: dict[str, int]) -> Profile:
    """Sample for `seconds` or until `stop` is set, and report the CPU time of the processes in `pids`."""
    interval_s = _PROFILE_INTERVAL_MS / 1000
    # uvloop is written in C, so the main thread's Python stack looks the same whether the event loop is
    # working or waiting. The thread's CPU time tells the two cases apart.
    main_thread_id = threading.main_thread().ident or 0
    clock = time.pthread_getcpuclockid(main_thread_id)
    main_cpu_s = time.clock_gettime(clock)
    rounds = 0
    parts: Counter[str] = Counter()
    stacks: Counter[tuple[CodeType, ...]] = Counter()
    initial_cpu_s = {name: _cpu_s(pid) for name, pid in pids.items()}
    started_at = time.monotonic()
    while time.monotonic() - started_at < seconds and not stop.wait(interval_s):
        rounds += 1
        previous_cpu_s = main_cpu_s
        main_cpu_s = time.clock_gettime(clock)
        is_main_busy = main_cpu_s - previous_cpu_s > interval_s / 10  # It used over 10% of the interval.
        for frame in _busy_frames(idle_thread=None if is_main_busy else main_thread_id):
            parts[classify_stack(frame)] += 1
            stack = _stack(frame)
            if stack not in stacks and len(stacks) >= _PROFILE_STACKS:
                stack = stack[-1:]  # There are too many distinct stacks, so keep only the innermost frame.
            stacks[stack] += 1
    collapsed: Counter[str] = Counter()
    for stack, samples in stacks.items():
        collapsed[";".join(map(_qualified_name, stack))] += samples
    return Profile(
        seconds=round(time.monotonic() - started_at, 3),
        sampling_rounds=rounds,
        samples=stacks.total(),
        parts=dict(parts.most_common()),
        functions=_summarize_functions(stacks),
        stacks=dict(collapsed.most_common()),
        cpu={name: round(_cpu_s(pid) - initial_cpu_s[name], 2) for name, pid in pids.items()},
    )


def _stack(frame: FrameType | None) -> tuple[CodeType, ...]:
    """Return the code objects of a stack, outermost first."""
    codes: list[CodeType] = []
    while frame is not None and len(codes) < _PROFILE_FRAMES:
        codes.append(frame.f_code)
        frame = frame.f_back
    return tuple(reversed(codes))


def _summarize_functions(stacks: Counter[tuple[CodeType, ...]]) -> list[FunctionShare]:
    own: Counter[CodeType] = Counter()
    total: Counter[CodeType] = Counter()
    for stack, count in stacks.items():
        own[stack[-1]] += count
        for code in set(stack):
            total[code] += count
    codes = sorted(total, key=lambda code: (-own[code], -total[code], _qualified_name(code)))
    return [
        FunctionShare(
            _qualified_name(code), f"{_relative_path(code)}:{code.co_firstlineno}", own[code], total[code]
        )
        for code in codes
    ]


def _qualified_name(code: CodeType) -> str:
    module = _relative_path(code).removesuffix(".py").removesuffix("/__init__").replace("/", ".")
    return f"{module}:{code.co_qualname}".replace(";", ",")


def _relative_path(code: CodeType) -> str:
    """Return the source file's path relative to the directory that contains its top-level package."""
    path = code.co_filename
    for pattern in ("/site-packages/", f"{_ROOT}/"):
        if pattern in path:
            return path.partition(pattern)[2]
    # For the standard library, strip everything up to and including "lib/python3.x/".
    library = path.partition("/lib/python")[2]
    return library.partition("/")[2] or path


def _cpu_s(pid: int) -> float:
    """Return the CPU seconds that a process has used, or 0 if that is unavailable."""
    try:
        # Start after the command name, which is in parentheses and may contain spaces.
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return 0.0
    user_ticks, system_ticks = fields[11:13]  # utime and stime; see proc(5)
    return (int(user_ticks) + int(system_ticks)) / _CLOCK_TICKS_PER_S
