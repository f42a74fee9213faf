"""Tests the commands that `aspen kv lock` and `aspen kv watch` run, with real processes and nodes."""

import json
import os
import signal
from pathlib import Path

import pytest

from aspen.client.sync import Lock, Semaphore, Session, SyncClient
from tests.support.cli.runner import Exit, aspen
from tests.support.e2e.cluster import NodeProcess, environment_without_aspen, wait_settled
from tests.support.e2e.forked import ForkedAspen
from tests.support.e2e.processes import command_line
from tests.support.e2e.shell import interactive_shell
from tests.support.waiting import OUTLASTS_STALL_MS, wait_until

pytestmark = pytest.mark.slow

STUBBORN = """
    trap 'echo term' TERM
    daemon=$(setsid --fork env --ignore-signal=TERM sh -c 'echo $$; exec sleep 600 >&-')
    timeout 600 env --ignore-signal=TERM sleep 600 & in_other_group=$!
    (trap '' TERM; exec sleep 600) & echo $$ $! $in_other_group $daemon
    while :; do wait; done
"""
"""A script that survives SIGTERM, as do its descendants, of which two leave its group. It prints all PIDs."""


class Running(ForkedAspen):
    """An `aspen kv` process whose output goes to files."""

    def __init__(self, base: Path, arguments, addrs, stdin=os.devnull):
        self.stdout = base.with_suffix(".out")
        self.stderr = base.with_suffix(".err")
        self.stdout.touch()
        self.stderr.touch()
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


def test_deleted_lock_stops_all_descendants(kv, client, name):
    holder = kv("lock", name, "--ttl", "5", "--", "sh", "-c", STUBBORN)
    pids = holder.pids()
    client.kv_delete_prefix(f"{name}/")
    holder.ends_with(Exit.OUTCOME_UNKNOWN, "its key or lease was deleted")
    assert holder.lines()[1:] == ["term"]
    wait_until(lambda: not alive(pids), "the process group ends")


def test_holder_whose_token_is_revoked_reports_a_lost_lock(kv, single_node, name):
    token = single_node.cli_json("token", "create", "holder", "--write", f"keys:{name}/")["token"]
    holder = kv("lock", "-n", "2", name, "--token", token, "--", "sh", "-c", "echo $$; exec sleep 600")
    pids = holder.pids()
    single_node.cli_json("token", "revoke", "holder")
    holder.ends_with(Exit.OUTCOME_UNKNOWN, "stopped the command: the token is revoked")
    assert alive(pids) == []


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


def test_terminated_holder_stops_a_command_under_timeout(kv, name):
    holder = kv("lock", name, "--", "sh", "-c", "timeout 600 sh -c 'echo $$; exec sleep 600'; echo next")
    pids = holder.pids()
    holder.terminate()
    holder.ends_with(143)
    assert (alive(pids), holder.lines()[1:]) == ([], [])


def test_command_does_not_outlive_its_watchdog(kv, name):
    holder = kv("lock", name, "--", "sh", "-c", "setsid sleep 600 & echo $PPID $$ $!; wait")
    watchdog, *pids = holder.pids()
    os.kill(watchdog, signal.SIGKILL)
    holder.ends_with(137)
    wait_until(lambda: not alive(pids), "the job ends")


def test_command_that_exits_by_itself_may_leave_a_daemon(kv, name):
    holder = kv("lock", name, "--", "sh", "-c", "setsid sleep 600 & echo $!")
    (daemon,) = holder.pids()
    wait_until(lambda: holder.poll() == 0, "the holder exits")
    assert alive([daemon])
    os.kill(daemon, signal.SIGKILL)


def test_command_that_fails_to_execute_is_reported(kv, name, tmp_path):
    (tmp_path / "empty").touch(0o755)
    kv("lock", name, "--", tmp_path / "empty").ends_with(126, "Exec format error")


def test_waiter_outlasts_an_outage_within_its_timeout(kv, client, single_node, name):
    with Session(client, 600_000) as session, Lock(session, name):
        patient = kv("lock", name, "--ttl", "3", "--", "echo", "ran")
        wait_until(lambda: queue_length(client, name) == 2, "the first waits")
        impatient = kv("lock", name, "--ttl", "2", "--timeout", "6s", "--", "echo", "ran")
        wait_until(lambda: queue_length(client, name) >= 3, "both wait")
        with single_node.paused():
            impatient.ends_with(Exit.UNAVAILABLE, "within 6 s")
            wait_until(lambda: "queueing again" in patient.stderr.read_text(), "the session is lost")
    patient.ends_with(0)
    assert (patient.lines(), impatient.lines()) == (["ran"], [])


def test_suspended_waiter_queues_again(kv, client, name):
    with Session(client, 60_000) as session, Lock(session, name):
        waiter = kv("lock", name, "--ttl", "3", "--", "true")
        wait_until(lambda: queue_length(client, name) == 2, "the command waits")
        waiter.send_signal(signal.SIGSTOP)
        wait_until(lambda: queue_length(client, name) == 1, "its lease expires")
    waiter.send_signal(signal.SIGCONT)
    waiter.ends_with(0, "queueing again")


def test_semaphore_is_the_python_semaphore(kv, client, name):
    with Session(client, 60_000) as session, Semaphore(session, name, 2):
        kv("lock", "-n", 2, name, "true").ends_with(0)
        kv("lock", name, "true").ends_with(Exit.FAILED, "is held with a limit of 2")
        with Semaphore(session, name, 2):
            kv("lock", "-n", 2, "--no-wait", name, "true").ends_with(Exit.COMPARE_FAILED)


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
    options = ("--from", first, "--count", 2, "--timeout", f"{OUTLASTS_STALL_MS}ms", "--keep-going")
    watcher = kv("watch", name, *options, "--", "sh", "-c", "sleep $(cat) && echo done")
    watcher.ends_with(0, f"timed out for '{name}' at revision {first}")
    assert watcher.lines() == ["done"]


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_command_ends_with_the_watch(kv, client, name, number):
    client.kv_put(name, "")
    watcher = kv(
        "watch",
        name,
        "--initial",
        "--keep-going",
        "--",
        "sh",
        "-c",
        "sleep 600 & child=$!; setsid sleep 600 & echo $$ $child $!; wait",
    )
    pids = watcher.pids()
    watcher.send_signal(number)
    watcher.wait(60)
    wait_until(lambda: not alive(pids), "the process group ends")


def test_watch_merges_a_burst(kv, client):
    first = client.kv_batch((f"burst/{number}", "early") for number in range(99)).revision
    client.kv_put("burst/last", "late")
    options = ("--prefix", "burst/", "--from", first, "--count", 100, "--debounce", "1h")
    watcher = kv("watch", *options, "--", "sh", "-c", "echo $ASPEN_WATCH_CHANGES $(cat); exit 9")
    watcher.ends_with(9, f"--from {first}.")
    assert watcher.lines() == ["100 late"]


def test_debounced_watch_runs_after_a_pause_and_without_one(kv, client, name):
    client.kv_put(name, "first\n")
    watcher = kv("watch", name, "--initial", "--debounce", "100ms", "--", "cat")
    assert watcher.lines(1) == ["first"]

    def runs_during_writes() -> bool:
        client.kv_put(name, "busy\n")
        return "busy" in watcher.lines()

    wait_until(runs_during_writes, poll_s=0.01)
    client.kv_put(name, "last\n")
    wait_until(lambda: watcher.lines()[-1] == "last")
    watcher.terminate()
    watcher.ends_with(143)


def register(client, service: str, instance_id: str) -> None:
    client.kv_put(f"aspen/services/{service}/{instance_id}", '{"addresses": ["192.0.2.7"]}', ttl_ms=600_000)


def test_watch_of_several_sources_needs_only_their_permissions(kv, client, single_node):
    client.kv_put("left/old", "")
    rights = ("--read", "keys:left/", "--read", "keys:right/", "--read", "keys:aspen/services/front/")
    token = json.loads(
        aspen("token", "create", "renderer", *rights, "--json", "--addr", single_node.addr).stdout
    )
    sources = ("--prefix", "left/", "--prefix", "right/", "--service", "front", "--token", token["token"])
    script = 'echo "$ASPEN_WATCH_EVENT|$ASPEN_WATCH_KEY$ASPEN_WATCH_SERVICE|$(cat)"'
    watcher = kv("watch", *sources, "--", "sh", "-c", script)

    def last_run(at_least: int) -> list[str]:
        return watcher.lines(at_least)[-1].split("|")

    assert last_run(1)[:2] == ["service", "front"]
    client.kv_put("right/new", "1")
    assert last_run(2) == ["put", "right/new", "1"]
    client.kv_delete("left/old")
    assert last_run(3) == ["delete", "left/old", ""]
    register(client, "front", "one")
    assert [instance["id"] for instance in json.loads(last_run(4)[2])["instances"]] == ["one"]


def test_busy_prefix_does_not_hold_back_another(kv, client, tmp_path):
    first = client.kv_batch((f"busy/{number}", "") for number in range(99)).revision
    client.kv_put("quiet/key", "")
    script = f'mkdir {tmp_path}/running && echo "$ASPEN_WATCH_KEY" && rmdir {tmp_path}/running'
    watcher = kv(
        "watch", "--prefix", "busy/", "--prefix", "quiet/", "--from", first, "--", "sh", "-c", script
    )
    wait_until(lambda: "quiet/key" in watcher.lines())
    assert watcher.lines().index("quiet/key") < 99
    assert watcher.stderr.read_text() == ""


def test_failed_command_for_a_service_is_repeated(kv, tmp_path):
    script = f"test -e {tmp_path}/failed && echo repeated || {{ touch {tmp_path}/failed; exit 9; }}"
    watcher = kv("watch", "--service", "absent", "--", "sh", "-c", script)
    assert watcher.lines(1) == ["repeated"]
    watcher.terminate()
    watcher.ends_with(143, "failed with exit code 9 for 'absent'")


@pytest.mark.nightly
def test_watch_with_a_command_waits_for_the_cluster_to_start(start, tmp_path):
    node = NodeProcess(1, tmp_path / "node", workers=0)
    node.init = True
    with node, SyncClient([node.addr]) as client:
        wait_settled(node)
        client.kv_put("b/key", "set")
        node.stop()
        watch = ("watch", "--prefix", "a/", "--prefix", "b/", "--count", 1)
        watcher = start([node], *watch, "--initial", "--", "cat")
        with_service = start([node], *watch, "--service", "web", "--", "printenv", "ASPEN_WATCH_EVENT")
        wait_until(lambda: all("will resume" in each.stderr.read_text() for each in (watcher, with_service)))
        node.start()
        watcher.ends_with(0)
        with_service.ends_with(0)
    assert (watcher.lines(), with_service.lines()) == (["set"], ["service"])


def test_watch_with_initial_catches_up_after_a_restore(start, tmp_path):
    node = NodeProcess(1, tmp_path / "node", workers=0)
    node.init = True
    backup = tmp_path / "backup"
    with node, SyncClient([node.addr]) as client:
        wait_settled(node)
        client.kv_batch([("app/changed", "old"), ("app/same", "old")])
        aspen("cluster", "backup", backup, "--addr", node.addr)
        lost = client.kv_batch([("app/changed", "new"), ("app/added", "new")]).revision
        watcher = start([node], "watch", "--prefix", "app/", "--initial", "--count", 6, "--", *PRINT_CHANGE)
        without_initial = start([node], "watch", "app/added", "--from", lost, "--", *PRINT_CHANGE)
        several = start([node], "watch", "--prefix", "app/a", "--service", "web", "--", *PRINT_CHANGE)
        wait_until(lambda: any(" service " in line for line in several.lines()))
        watcher.lines(3)
        without_initial.lines(1)
        node.stop()
        node.data_dir = tmp_path / "restored"
        address = f"{node.host}:{node.quic_port}"
        aspen("cluster", "restore", backup, "--data-dir", node.data_dir, "--node-id", 1, "--address", address)
        node.start()
        wait_settled(node)
        watcher.lines(5)
        wait_until(lambda: several.lines()[-1].endswith("delete app/added []"))
        client.kv_put("app/later", "new")
        watcher.ends_with(0, "resumes with the current values")
        without_initial.ends_with(Exit.FAILED, "With --initial")
    changes = [line.partition(" ")[2] for line in watcher.lines()[3:]]
    assert changes == ["put app/changed [old]", "delete app/added []", "put app/later [new]"]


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
