"""Tests the commands that `aspen kv lock` and `aspen kv watch` run, with real processes and nodes."""

import json
import os
import select
import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

from aspen.client.sync import Lock, Session, SyncClient
from tests.support.cli.runner import Exit
from tests.support.e2e.cluster import environment_without_aspen
from tests.support.e2e.forked import ForkedAspen
from tests.support.e2e.processes import command_line
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

STUBBORN = "trap 'echo term' TERM; (trap '' TERM; exec sleep 600) & echo $$ $!; while :; do wait; done"
"""A script that survives SIGTERM, as does its child. It prints both process IDs."""


class Running(ForkedAspen):
    """An `aspen kv` process whose output goes to files."""

    def __init__(self, base: Path, arguments, addrs, stdin=os.devnull):
        self.stdout = base.with_suffix(".out")
        self.stderr = base.with_suffix(".err")
        self.stdout.touch()
        environment = environment_without_aspen() | {"ASPEN_ADDR": ",".join(addrs)}
        streams = {"stdin": stdin, "stdout": self.stdout, "stderr": self.stderr}
        super().__init__(["kv", *map(str, arguments)], environment, start_new_session=True, **streams)

    def lines(self, at_least=0) -> list[str]:
        wait_until(lambda: self.stdout.read_text().count("\n") >= at_least, f"{at_least} lines of output")
        return self.stdout.read_text().splitlines()

    def pids(self) -> list[int]:
        return [int(word) for word in self.lines(1)[0].split()]

    def ends_with(self, code: int, says: str = "") -> None:
        assert self.wait(60) == code, self.stderr.read_text()
        assert says in self.stderr.read_text()


@pytest.fixture
def start(tmp_path):
    """Yield a function that starts `aspen kv` against the given nodes."""
    started = []

    def start(nodes, *arguments, **options) -> Running:
        base = tmp_path / f"kv-{len(started)}"
        started.append(Running(base, arguments, [node.addr for node in nodes], **options))
        return started[-1]

    yield start
    for process in started:
        process.kill()
        process.wait(60)


@pytest.fixture
def kv(start, single_node):
    return lambda *arguments, **options: start([single_node], *arguments, **options)


@pytest.fixture
def client(single_node):
    with SyncClient([single_node.addr]) as client:
        yield client


@pytest.fixture
def name(request):
    """Return a key or lock name that no other test uses."""
    return request.node.name


def alive(pids) -> list[int]:
    return [pid for pid in pids if command_line(pid)]


def queue_length(client, name) -> int:
    return len(client.kv_scan(f"{name}/").entries)


# --- lock -----------------------------------------------------------------------------------------


@pytest.mark.parametrize(("script", "code"), [("exit 0", 0), ("exit 42", 42), ("kill -9 $$", 137)])
def test_lock_is_released_with_the_exit_code(kv, client, name, script, code):
    kv("lock", name, "--ttl", "1h", "--", "sh", "-c", script).ends_with(code)
    assert queue_length(client, name) == 0


def test_lock_passes_on_arguments_and_input(kv, name, tmp_path):
    (tmp_path / "input").write_text("from stdin\n")
    holder = kv("lock", name, "sh", "-c", 'cat; echo "$@"', "sh", "--ttl", "$HOME", stdin=tmp_path / "input")
    holder.ends_with(0)
    assert holder.lines() == ["from stdin", "--ttl $HOME"]


def test_lock_is_the_python_lock(kv, client, name):
    with Session(client, 60_000) as session:
        with Lock(session, name) as first_token:
            waiter = kv("lock", name, "--", "sh", "-c", "echo $ASPEN_LOCK_TOKEN; exec sleep 600")
            wait_until(lambda: queue_length(client, name) == 2, "the command waits")
            assert waiter.lines() == []
        assert int(waiter.lines(1)[0]) == Lock(session, name).holder().create_revision > first_token
        with pytest.raises(TimeoutError):
            Lock(session, name).acquire(timeout_ms=0)


@pytest.mark.parametrize("option", ["--no-wait", "--timeout=1s"])
def test_lock_gives_up(kv, client, name, option):
    with Session(client, 60_000) as session, Lock(session, name):
        waiter = kv("lock", name, option, "--", "echo", "ran")
        waiter.ends_with(Exit.COMPARE_FAILED, "could not acquire the lock")
        assert (waiter.lines(), queue_length(client, name)) == ([], 1)


def test_interrupted_waiter_leaves_the_queue(kv, client, name):
    with Session(client, 60_000) as session, Lock(session, name):
        waiter = kv("lock", name, "--ttl", "1h", "--", "true")
        wait_until(lambda: queue_length(client, name) == 2, "the command waits")
        waiter.terminate()
        waiter.ends_with(143)
        assert queue_length(client, name) == 1


def test_lock_without_command_is_held_until_interrupted(kv, client, name):
    holder = kv("lock", name, "--ttl", "1h", "--json")
    held = json.loads(holder.lines(1)[0])
    assert client.kv_get(held["key"]).create_revision == held["token"]
    holder.terminate()
    holder.ends_with(0)
    assert queue_length(client, name) == 0


def test_lock_passes_on_signals(kv, name):
    script = "trap 'echo usr1' USR1; trap 'exit 7' TERM; sleep 600 & echo $!; while :; do wait; done"
    holder = kv("lock", name, "--", "sh", "-c", script)
    children = holder.pids()
    holder.send_signal(signal.SIGUSR1)
    assert (holder.lines(2)[1], alive(children)) == ("usr1", children)
    holder.terminate()
    holder.ends_with(7)
    assert alive(children) == []


def test_deleted_lock_stops_the_process_group(kv, client, name):
    holder = kv("lock", name, "--ttl", "5", "--", "sh", "-c", STUBBORN)
    pids = holder.pids()
    client.kv_delete_prefix(f"{name}/")
    holder.ends_with(Exit.OUTCOME_UNKNOWN, "its key or lease was deleted")
    assert holder.lines()[1:] == ["term"]
    wait_until(lambda: not alive(pids), "the process group ends")


@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP])
def test_command_ends_before_the_next_holder_starts(kv, client, name, fault):
    holder = kv("lock", name, "--ttl", "3", "--", "sh", "-c", STUBBORN)
    pids = holder.pids()
    holder.send_signal(fault)
    with Session(client, 60_000) as session, Lock(session, name, timeout_ms=60_000):
        assert (alive(pids), holder.lines()[1:]) == ([], ["term"])


def test_unreachable_cluster_stops_the_command(kv, single_node, name):
    holder = kv("lock", name, "--ttl", "2", "--", "sh", "-c", STUBBORN)
    pids = holder.pids()
    with single_node.paused():
        holder.ends_with(Exit.OUTCOME_UNKNOWN, "could not be renewed")
    assert alive(pids) == []


def test_lock_excludes_across_a_failover(start, cluster, tmp_path):
    log = tmp_path / "log"
    gate = tmp_path / "gate"
    script = f"""echo start $ASPEN_LOCK_TOKEN >> {log}; until [ -e {gate} ]; do sleep 0.05; done
        sleep 0.05; echo end $ASPEN_LOCK_TOKEN >> {log}"""
    leader = cluster.leader()
    nodes = [leader, *cluster.followers()]
    contenders = [start(nodes, "lock", "failover", "--", "sh", "-c", script) for _ in range(4)]
    with SyncClient([leader.addr]) as client:
        wait_until(lambda: queue_length(client, "failover") == 4 and log.exists(), "all have queued")
    leader.kill()
    gate.touch()
    for contender in contenders:
        contender.ends_with(0)
    lines = log.read_text().splitlines()
    tokens = sorted({int(line.split()[1]) for line in lines})
    assert len(tokens) == len(contenders)
    assert lines == [f"{what} {token}" for token in tokens for what in ("start", "end")]


class Shell:
    """An interactive shell on a pseudo-terminal."""

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self._screen = ""

    def type(self, keys: str, expect: str) -> None:
        os.write(self._fd, keys.encode())
        while expect not in self._screen:
            assert select.select([self._fd], [], [], 60)[0], f"no {expect!r} in {self._screen!r}"
            self._screen += os.read(self._fd, 4_096).decode()
        self._screen = self._screen.partition(expect)[2]


@contextmanager
def interactive_shell(addr: str):
    controller, terminal = os.openpty()
    environment = environment_without_aspen() | {"ASPEN_ADDR": addr, "TERM": "dumb", "HISTFILE": ""}
    environment["PS1"] = "prompt>"
    environment["PATH"] = f"{Path(sys.executable).parent}:{environment['PATH']}"
    # The test run may have inherited ignored signals, and the shell would pass those on.
    command = ["env", "--default-signal", "setsid", "--ctty", "bash", "--norc", "-o", "pipefail", "-i"]
    with subprocess.Popen(command, env=environment, stdin=terminal, stdout=terminal, stderr=terminal):
        os.close(terminal)
        try:
            yield Shell(controller)
        finally:
            os.close(controller)


@pytest.mark.parametrize("redirection", ["", "| cat"])
def test_lock_supports_job_control(single_node, redirection):
    with interactive_shell(single_node.addr) as shell:
        shell.type(f"aspen kv lock tty --ttl 1h -- sed -u s/^/got:/ {redirection}\n", "sed")
        shell.type("one\n", "got:one")
        shell.type("\x1a", "Stopped")  # Ctrl-Z
        shell.type("fg\n", "sed")
        shell.type("two\n", "got:two")
        shell.type("\x03", "prompt>")  # Ctrl-C
        shell.type("echo status=$?\n", "status=130")


# --- watch ----------------------------------------------------------------------------------------

PRINT_CHANGE = ("sh", "-c", 'echo "$ASPEN_WATCH_REVISION $ASPEN_WATCH_EVENT $ASPEN_WATCH_KEY [$(cat)]"')


def test_watch_runs_the_command_for_each_change(kv, client):
    first = client.kv_put("each/$(id)", "`id`").revision
    client.kv_put("each/\0", "nul")
    client.kv_delete("each/$(id)")
    watcher = kv("watch", "--prefix", "each/", "--from", first, "--count", 3, "--", *PRINT_CHANGE)
    watcher.ends_with(0)
    assert watcher.lines() == [
        f"{first} put each/$(id) [`id`]",
        f"{first + 1} put each/\\x00 [nul]",
        f"{first + 2} delete each/$(id) []",
    ]


def test_watch_starts_with_the_current_value(kv, client, name):
    client.kv_put(name, "old")
    client.kv_put(f"{name}/other", "other")
    current = client.kv_put(name, "current").revision
    watcher = kv("watch", name, "--initial", "--count", 2, "--", *PRINT_CHANGE)
    watcher.lines(1)
    client.kv_put(name, "new")
    watcher.ends_with(0)
    assert watcher.lines() == [f"{current} put {name} [current]", f"{current + 1} put {name} [new]"]


def test_watch_command_need_not_read_a_large_value(kv, client, name):
    client.kv_put(name, bytes(1_000_000))
    kv("watch", name, "--initial", "--count", 1, "--", "true").ends_with(0)


def test_failed_command_ends_the_watch(kv, client, name):
    first = client.kv_put(name, "9").revision
    kv("watch", name, "--from", first, "--", "sh", "-c", "exit $(cat)").ends_with(9, f"--from {first}")


def test_watch_keeps_going_after_a_timeout(kv, client, name):
    first = client.kv_put(name, "600").revision
    client.kv_put(name, "0")
    options = ("--from", first, "--count", 2, "--timeout", "1s", "--keep-going")
    watcher = kv("watch", name, *options, "--", "sh", "-c", "sleep $(cat) && echo done")
    watcher.ends_with(0, f"timed out for '{name}' at revision {first}")
    assert watcher.lines() == ["done"]


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_command_ends_with_the_watch(kv, client, name, number):
    client.kv_put(name, "")
    watcher = kv("watch", name, "--initial", "--keep-going", "--", "sh", "-c", "sleep 600 & echo $$ $!; wait")
    pids = watcher.pids()
    watcher.send_signal(number)
    watcher.wait(60)
    wait_until(lambda: not alive(pids), "the process group ends")


def test_watch_misses_nothing_across_a_failover(start, cluster):
    leader = cluster.leader()
    nodes = [leader, *cluster.followers()]
    with SyncClient([node.addr for node in nodes], timeout_ms=60_000) as client:
        client.kv_put("sequence", "0\n")
        watcher = start(nodes, "watch", "sequence", "--initial", "--count", 20, "--", "cat")
        watcher.lines(1)
        for number in range(1, 20):
            if number == 10:
                leader.kill()
            client.kv_put("sequence", f"{number}\n", idempotency_key=f"sequence-{number}")
    watcher.ends_with(0)
    assert watcher.lines() == [str(number) for number in range(20)]
