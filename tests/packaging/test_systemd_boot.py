"""Tests Aspen under a real systemd: readiness, the watchdog, restarts and socket activation."""

import json
import shlex

import pytest

from tests.support.packaging.booted import Machine, booted, install, skip_unless_systemd_boots
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.root]

SERVICE = "aspen.service"
ENVIRONMENT = "ASPEN_COOKIE=7d1f0e6b2c9a48d5b3e0f1a2c3d4e5f6\n"
SETTINGS = 'node_id = 1\ninit = true\nprofile = "lan"\n'
TOKEN = "only-for-this-test"
TOKEN_SETTING = f'admin_token = "{TOKEN}"\n'
NOBODY = 65534
SHORT_WATCHDOG = "[Service]\nWatchdogSec=6\nTimeoutAbortSec=2\n"


@pytest.fixture(scope="module")
def installed(tmp_path_factory):
    skip_unless_systemd_boots()
    # Becomes /, so all users must be able to read it.
    installed = tmp_path_factory.mktemp("made") / "installed"
    install(installed)
    return installed


@pytest.fixture(scope="module")
def machine(tmp_path_factory, installed):
    with booted(tmp_path_factory.mktemp("boot"), installed) as machine:
        machine.write("/etc/aspen/aspen.env", ENVIRONMENT)
        machine.write("/etc/systemd/system/aspen.service.d/hurry.conf", SHORT_WATCHDOG)
        machine.systemctl("daemon-reload")
        yield machine


@pytest.fixture
def running_machine(machine):
    """Start the service, and return once systemd has been notified that it is ready."""
    machine.write("/etc/aspen/aspen.toml", SETTINGS)
    machine.run("systemctl", "reset-failed", SERVICE)
    machine.systemctl(f"start aspen-dns.socket {SERVICE}")
    return machine


def stop(node: Machine, next_settings: str) -> None:
    node.systemctl(f"stop aspen-dns.socket {SERVICE}")
    node.write("/etc/aspen/aspen.toml", next_settings)


def wait_shows(machine: Machine, unit: str, what: str, begin: str) -> None:
    wait_until(lambda: machine.show(unit, what).startswith(begin), f"{what} is {begin}", 60, 0.2)


def test_ready_means_that_dns_answers_at_port_53(running_machine):
    assert running_machine.answers_dns()
    assert running_machine.answers_dns("+tcp")
    wait_shows(running_machine, SERVICE, "StatusText", "node 1, leader, leader is node 1, term ")
    assert json.loads(running_machine.do("/usr/local/bin/aspen", "health", "--json"))["ready"] is True


def test_service_is_unprivileged_except_for_low_ports(running_machine):
    lines = running_machine.do("cat", f"/proc/{running_machine.show(SERVICE, 'MainPID')}/status").splitlines()
    status = {name: value.strip() for name, _, value in (line.partition(":") for line in lines)}
    assert status["Uid"].split() == [running_machine.do("id", "--user", "aspen")] * 4 != ["0"] * 4
    assert status["CapEff"] == status["CapBnd"] == status["CapAmb"] == f"{1 << 10:016x}"  # NET_BIND_SERVICE
    assert (status["NoNewPrivs"], status["Seccomp"]) == ("1", "2")
    modes = running_machine.do("stat", "--format", "%U %a", "/var/lib/aspen", "/etc/aspen/aspen.env")
    assert (modes, running_machine.show(SERVICE, "LimitNOFILE")) == ("aspen 700\nroot 640", "65536")
    assert (
        ENVIRONMENT.split("=")[1].strip()
        not in running_machine.systemctl(f"show {SERVICE}") + running_machine.journal()
    )


def test_killed_service_restarts_without_losing_queries(running_machine):
    """systemd holds the socket, so the next process answers queries that arrive in between."""
    before = int(running_machine.show(SERVICE, "NRestarts"))
    running_machine.systemctl(f"kill --signal KILL {SERVICE}")
    assert running_machine.answers_dns()
    wait_restarted(running_machine, before)


def wait_restarted(node: Machine, before: int) -> None:
    wait_until(lambda: int(node.show(SERVICE, "NRestarts")) > before, "the service starts again", 60, 0.2)
    wait_shows(node, SERVICE, "ActiveState", "active")


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("which", "says"), [("worker", "watchdog_keepalive_withheld"), ("node", "Watchdog timeout")]
)
def test_hung_process_triggers_a_restart(running_machine, which, says):
    before = int(running_machine.show(SERVICE, "NRestarts"))
    worker = running_machine.do("pgrep", "--full", "aspen.nameserver.worker")
    running_machine.do(
        "kill", "-STOP", worker if which == "worker" else running_machine.show(SERVICE, "MainPID")
    )
    wait_restarted(running_machine, before)
    assert says in running_machine.journal()
    assert running_machine.answers_dns()


def test_stopped_service_stays_stopped_and_keeps_its_data(running_machine):
    running_machine.block("aspen kv put kept yes")
    # Current settings with the data of an earlier installation.
    stop(running_machine, SETTINGS.replace("node_id = 1\n", ""))
    assert (running_machine.show(SERVICE, "Result"), running_machine.show(SERVICE, "ActiveState")) == (
        "success",
        "inactive",
    )
    assert "node_stopped" in running_machine.journal()
    running_machine.systemctl(f"start aspen-dns.socket {SERVICE}")
    assert running_machine.block("aspen kv get kept") == "yes"


@pytest.mark.nightly
def test_invalid_setting_fails_without_a_restart_loop(running_machine):
    stop(running_machine, SETTINGS + "no_such_setting = 1\n")
    assert running_machine.run("systemctl", "start", SERVICE).returncode != 0
    wait_shows(running_machine, SERVICE, "ActiveState", "failed")
    assert (running_machine.show(SERVICE, "ExecMainStatus"), running_machine.show(SERVICE, "NRestarts")) == (
        "2",
        "0",
    )
    assert "no_such_setting" in running_machine.journal()


@pytest.mark.nightly
def test_template_instances_run_several_nodes(running_machine):
    running_machine.write("/etc/aspen/two.env", ENVIRONMENT)
    ports = 'quic_port = 7302\nhttp_addr = "127.0.0.1:8082"\ndns_port = 5302\n'
    running_machine.write(
        "/etc/aspen/two.toml", f"node_id = 2\ninit = true\n{ports}[iroh]\nenable_mdns = false\n"
    )
    running_machine.systemctl("start aspen@two.service")
    assert running_machine.answers_dns("-p", "5302")
    assert running_machine.do("stat", "--format", "%U %a", "/var/lib/aspen/two") == "aspen 700"
    wait_shows(running_machine, "aspen@two.service", "StatusText", "node 2, leader")
    assert running_machine.answers_dns()
    running_machine.systemctl("stop aspen@two.service")


@pytest.mark.nightly
def test_encrypted_listeners_are_socket_activated(running_machine, request):
    units = f"aspen-dns.socket aspen-https.socket aspen-dot.socket aspen-doq.socket {SERVICE}"
    stop(running_machine, SETTINGS + '[dns_server.https_config]\ndomains = ["localhost"]\n')
    request.addfinalizer(lambda: running_machine.systemctl(f"stop {units}"))
    running_machine.systemctl(f"start {units}")
    assert running_machine.answers_dns()
    running_machine.block("curl --silent --insecure --fail https://127.0.0.1/healthz")
    assert "8443" not in running_machine.block("ss --listening --numeric --tcp --udp")
    running_machine.block("openssl s_client -connect 127.0.0.1:853 -alpn dot </dev/null")
    # The node reads from the DoQ socket, so its receive queue is empty.
    running_machine.run("dig", "@127.0.0.1", "-p", "853", "+tries=1", "+time=1", "example.org")
    sockets = map(str.split, running_machine.block("ss --numeric --udp --all --no-header").splitlines())
    assert [fields[1] for fields in sockets if fields[3].endswith(":853")] == ["0"]


@pytest.mark.nightly
def test_port_in_use_fails_the_service_without_a_restart_loop(running_machine, request):
    stop(running_machine, SETTINGS)
    request.addfinalizer(lambda: stop(running_machine, SETTINGS))
    running_machine.block("systemd-run --unit squatter python3 -m http.server --bind 127.0.0.1 8080")
    wait_until(
        lambda: ":8080" in running_machine.block("ss --listening --numeric --tcp"), "the port is taken", 60
    )
    assert running_machine.run("systemctl", "start", SERVICE).returncode != 0
    wait_shows(running_machine, SERVICE, "ActiveState", "failed")
    assert running_machine.show(SERVICE, "ExecMainStatus") == "2"
    running_machine.systemctl("stop squatter.service")
    running_machine.systemctl(f"start {SERVICE}")


@pytest.fixture
def node_with_token(machine):
    stop(machine, SETTINGS + TOKEN_SETTING)
    machine.systemctl(f"start {SERVICE}")
    yield machine
    stop(machine, SETTINGS)


def test_admin_token_is_sent_only_to_the_running_node(node_with_token):
    node = node_with_token
    node.block("aspen kv put found yes")
    report = node.block("aspen doctor /etc/aspen/aspen.toml || true")
    assert "cannot read its status" not in report
    assert "no node is running" not in report
    assert TOKEN not in request_to(node, 8081, "aspen kv get found --addr 127.0.0.1:8081")
    # The node doesn't listen on its new port until it restarts.
    node.write("/etc/aspen/aspen.toml", f'{SETTINGS}{TOKEN_SETTING}http_addr = "127.0.0.1:8082"\n')
    assert TOKEN not in request_to(node, 8082, "aspen kv get found --addr 127.0.0.1:8082", uid=NOBODY)


def test_admin_token_is_not_sent_to_the_port_of_a_stopped_node(machine):
    stop(machine, SETTINGS + TOKEN_SETTING)
    assert TOKEN not in request_to(machine, 8080, "aspen kv get found")
    assert TOKEN not in request_to(machine, 8080, "aspen doctor /etc/aspen/aspen.toml")


def request_to(node: Machine, port: int, command: str, uid: int = 0) -> str:
    """Run a command as root, and return the request that it sends to a listener of this user."""
    script = f"""
import os, socket, subprocess
os.seteuid({uid})
server = socket.create_server(("127.0.0.1", {port}))
os.seteuid(0)
client = subprocess.Popen({command.split()})
print(server.accept()[0].recv(4096))
client.kill()
"""
    sent = node.block(f"python3 -c {shlex.quote(script)}")
    assert "GET /" in sent
    return sent
