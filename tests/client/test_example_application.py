"""Runs examples/greeter under asyncio and under real gunicorn, while its cluster and its leader fail."""

import os
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

from aspen.client.sync import Services, SyncClient
from aspen.errors import ClientError
from tests.support.cli.documented import ROOT, blocks_for
from tests.support.e2e.clients import HOST, http_request
from tests.support.e2e.cluster import environment_without_aspen, running
from tests.support.e2e.ports import free_port
from tests.support.e2e.processes import children
from tests.support.programs import needs
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

EXAMPLE = ROOT / "examples" / "greeter"
TESTS = Path(__file__).parent
WAIT_S = 90
GUNICORN = "python -m gunicorn --workers 2"
COMMANDS = {
    "asyncio": "python asyncio_app.py",
    "threads": f"{GUNICORN} --threads 4",
    "preload": f"{GUNICORN} --preload",
    "gevent": f"{GUNICORN} --worker-class gevent",
    "preload-gevent": f"{GUNICORN} --preload --worker-class gevent",
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with running(tmp_path_factory.mktemp("greeter"), 3, workers=0) as cluster:
        yield cluster


@pytest.fixture
def client(cluster):
    cluster.restore()
    with SyncClient([node.addr for node in cluster], timeout_ms=60_000, idempotent_writes=True) as client:
        yield client


@pytest.fixture
def environment(cluster, tmp_path):
    return environment_without_aspen() | {
        "ASPEN_ADDR": ",".join(node.addr for node in cluster),
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "PYTHONDONTWRITEBYTECODE": "1",
        # gunicorn puts a control socket in one of these.
        "HOME": str(tmp_path),
        "XDG_RUNTIME_DIR": str(tmp_path),
    }


@contextmanager
def serving(command, environment, log, directory=EXAMPLE):
    with log.open("a") as output:
        options = {"cwd": directory, "env": environment, "stdout": output, "stderr": output}
        process = subprocess.Popen(["sh", "-c", f"exec {command}"], start_new_session=True, **options)
    try:
        yield process
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
        print(log.read_text())


def get(port, path="/"):
    with suppress(OSError):
        return http_request(port, "GET", path).body.decode().strip()
    return None


class Application:
    """Two processes of the example, under a name of their own."""

    def __init__(self, name, client, environment, stack, log):
        self.name = name
        self.client = client
        self.log = log
        self.servers = {}
        self._environment = environment | {"APP_NAME": name}
        self._stack = stack
        for _ in range(2 if name == "asyncio" else 1):
            self._serve(free_port())

    def _serve(self, port):
        environment = self._environment | {"APP_PORT": str(port)}
        self.servers[port] = self._stack.enter_context(serving(COMMANDS[self.name], environment, self.log))

    def processes(self):
        pids = {server.pid for server in self.servers.values()}
        return pids if self.name == "asyncio" else children(*pids)

    def last_lines(self, *starts):
        """Return each running process's last log message that has one of these beginnings."""
        lines = [line.partition(" ") for line in self.log.read_text().splitlines()]
        last = {int(pid): text for pid, _, text in lines if pid.isdigit() and text.startswith(starts)}
        return {pid: last[pid] for pid in self.processes() & set(last)}

    def leaders(self):
        states = self.last_lines("leading", "no longer leading")
        return [pid for pid, state in states.items() if state == "leading"]

    def kill_leader(self):
        [leader] = self.leaders()
        os.kill(leader, signal.SIGKILL)
        for port, server in self.servers.items():
            if server.pid == leader:  # gunicorn would replace its worker by itself.
                server.wait()
                self._serve(port)
        wait_until(lambda: leader not in self.processes(), "the leader has died")

    def state(self, greeting):
        leaders = self.leaders()
        assert len(leaders) <= 1, f"{self.name} has two leaders"
        candidates = self.client.scan(f"{self.name}/leader/").entries
        by_age = sorted(candidates, key=lambda entry: entry.create_revision)
        queue = [int(entry.value.rpartition(b":")[2]) for entry in by_age]
        reports = [entry.value for entry in self.client.scan(f"{self.name}/report").entries]
        instances = Services(self.client).instances(self.name, passing=True).instances
        return {
            "settings": sum(greeting in line for line in self.last_lines("settings").values()) == 2,
            "responses": all(get(port) == greeting for port in self.servers),
            "candidates": sorted(queue) == sorted(self.processes()),
            "leader": len(leaders) == 1 and queue[:1] == leaders,
            "work": any(f":{pid} ".encode() in report for pid in leaders for report in reports),
            "registration": {instance.port for instance in instances} == set(self.servers),
        }

    def wait_for(self, greeting):
        def is_right():
            assert all(server.poll() is None for server in self.servers.values())
            with suppress(ClientError):
                return all(self.state(greeting).values())
            return False

        try:
            wait_until(is_right, f"{self.name} is right", WAIT_S, poll_s=0.2)
        except BaseException:
            print(self.name, self.state(greeting))
            raise

    def stop(self):
        for server in self.servers.values():
            server.terminate()
        assert [server.wait(WAIT_S) for server in self.servers.values()] == [0] * len(self.servers)
        assert not Services(self.client).instances(self.name).instances
        assert "Traceback" not in self.log.read_text()
        assert "never awaited" not in self.log.read_text()


@contextmanager
def applications(names, client, environment, tmp_path):
    """Yield the applications, and a function that changes their setting and waits until all is right."""
    with ExitStack() as stack:
        apps = [Application(name, client, environment, stack, tmp_path / f"{name}.log") for name in names]

        def greet(greeting):
            started_s = time.monotonic()
            client.kv_batch({f"{name}/settings/greeting": greeting for name in names})
            for app in apps:
                app.wait_for(greeting)
            print(f"{greeting}: right after {time.monotonic() - started_s:.1f} s")

        greet("at the start")
        yield apps, greet
        for app in apps:
            app.stop()
            client.kv_delete_prefix(f"{app.name}/")


def test_application_survives_the_death_of_the_clusters_leader(cluster, client, environment, tmp_path):
    with applications(["preload-gevent"], client, environment, tmp_path) as (_, greet):
        cluster.leader().kill()
        greet("without a node")


@pytest.mark.nightly
@pytest.mark.timeout(900)
def test_every_host_survives_restarts_deaths_and_an_outage(cluster, client, environment, tmp_path):
    with applications(COMMANDS, client, environment, tmp_path) as (apps, greet):
        for node in cluster:
            assert node.stop() == 0
            cluster.restore()
        greet("after a rolling restart")

        cluster.leader().kill()
        greet("without the cluster's leader")
        cluster.restore()

        for app in apps:
            app.kill_leader()
        greet("with a new leader")

        for node in cluster:
            node.kill()
        outage_ends_s = time.monotonic() + 30
        wait_until(lambda: not any(app.leaders() for app in apps), "all leaders have stepped down", WAIT_S)
        while time.monotonic() < outage_ends_s:
            assert {get(port) for app in apps for port in app.servers} == {"with a new leader"}
            time.sleep(1)
        cluster.restore()
        greet("after an outage")


@needs("curl")
def test_guide(request, cluster, environment, tmp_path):
    [[start, check]] = blocks_for(request).values()
    put, serve = start.strip().splitlines()
    port = free_port()
    environment["APP_PORT"] = str(port)

    def run(script):
        command = ["sh", "-ec", script.replace(":8000", f":{port}")]
        return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=WAIT_S).stdout

    run(put)
    with serving(f"python -m {serve}", environment, tmp_path / "log"):
        wait_until(lambda: get(port) == "Good morning", "the application answers", WAIT_S)
        expected = ("Good evening", "passing", " at ")
        wait_until(lambda: all(map(run(check).__contains__, expected)), "the check passes", WAIT_S)


def test_django_uses_its_database_beside_clients_under_gevent(environment, tmp_path):
    port = free_port()
    command = f"python -m gunicorn -k gevent -b {HOST}:{port} --pythonpath {TESTS} django_site"
    with serving(command, environment, tmp_path / "log", tmp_path):
        wait_until(lambda: get(port, "/query"), "Django answers", WAIT_S)
        answers = [get(port, path) for path in ("/client", "/query", "/client", "/query")]
    assert answers == ["1", "1", "2", "1"]
