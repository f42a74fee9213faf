"""Process helpers: polling, and parent, session and memory information from Linux's /proc."""

import ctypes
import os
import signal
from pathlib import Path

_libc = ctypes.CDLL(None)
_PR_SET_PDEATHSIG = 1


def end_with_parent() -> None:
    """Make this process die with its parent, so that no node outlives the test run. See prctl(2)."""
    _libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)


POLL_S = 0.01
SLOWEST_POLL_S = 0.1


def _stat_fields(pid: int) -> list[str]:
    """Return the fields of /proc/<pid>/stat after the command name: state, ppid, pgrp, session, …"""
    try:
        text = Path(f"/proc/{pid}/stat").read_text()
    except FileNotFoundError, ProcessLookupError:
        return []
    return text.rpartition(")")[2].split()


def _live_processes() -> dict[int, list[str]]:
    """Return the stat fields of every process except zombies, by PID."""
    fields = {int(name): _stat_fields(int(name)) for name in os.listdir("/proc") if name.isdigit()}
    return {pid: stat for pid, stat in fields.items() if stat and stat[0] != "Z"}


def session_members(session_id: int) -> set[int]:
    """Return the PIDs of the live processes in a session, such as a node and its children."""
    return {pid for pid, stat in _live_processes().items() if int(stat[3]) == session_id}


def children(parent: int) -> set[int]:
    return {pid for pid, stat in _live_processes().items() if int(stat[1]) == parent}


def command_line(pid: int) -> str:
    try:
        return Path(f"/proc/{pid}/cmdline").read_bytes().replace(b"\0", b" ").decode()
    except FileNotFoundError, ProcessLookupError:
        return ""


def dns_workers(node_pid: int) -> set[int]:
    """Return the PIDs of a node's UDP workers. Releases up to 0.4.0 have the second module name."""
    modules = {"aspen.nameserver.worker", "aspen.dns.server.worker"}
    return {pid for pid in children(node_pid) if modules.intersection(command_line(pid).split())}


def open_files(pid: int) -> int:
    return len(os.listdir(f"/proc/{pid}/fd"))


def resident_kib(pid: int) -> int:
    """Return the RSS without file mappings, since LMDB's map grows with the data and is not a leak."""
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return sum(int(line.split()[1]) for line in lines if line.startswith(("RssAnon:", "RssShmem:")))
