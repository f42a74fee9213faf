"""Tests addresses, names and links that appear after a node has started, and hosts without IPv6."""

import socket
from contextlib import closing
from functools import partial

import pytest

from tests.support.e2e.forked import ForkedAspen, with_limits
from tests.support.lab.relayed import QUIET
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

LATE = "10.9.0.7"
MDNS_GROUP = "224.0.0.251"
WAITING = "waiting_for_address"


@pytest.fixture
def host(lab):
    return lab.host("host").plug(lab.network("lan"), "10.9.0.1/24")


@pytest.fixture
def unstarted_node(host):
    return host.node(1, init=True, **QUIET, ASPEN_DNS_SERVER_WORKERS="0")


@pytest.fixture
def notified(unstarted_node, tmp_path):
    """Act as the node's service manager. Yield a function that waits for a notification containing a text."""

    def wait_notified(text: str) -> None:
        wait_until(lambda: text in manager.recv(65_536).decode(), f"the node reports {text}")

    with closing(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)) as manager:
        manager.bind(str(tmp_path / "notify"))
        manager.settimeout(60)
        unstarted_node.settings["NOTIFY_SOCKET"] = manager.getsockname()
        yield wait_notified


def start_waiting(node) -> None:
    node.start()
    wait_until(lambda: WAITING in node.log(), "the node waits for its address")


def wait_started(node) -> None:
    wait_until(lambda: "node_started" in node.log(), "the node starts")


@pytest.mark.parametrize(
    "settings",
    [
        {"ASPEN_HOST": LATE, "ASPEN_DNS_SERVER_WORKERS": "1"},
        {"ASPEN_QUIC_HOST": LATE},
        {"ASPEN_DNS_SERVER_HOST": LATE},
        {"ASPEN_HTTP_ADDR": f"{LATE}:8080"},
        {"ASPEN_ADMIN_ADDR": f"{LATE}:8081", "ASPEN_ADMIN_TOKEN": "only-for-this-test"},
        {"ASPEN_DNS_SERVER_HTTPS_CONFIG_HOST": LATE},
    ],
    ids=lambda settings: next(iter(settings)),
)
def test_node_waits_for_a_late_address(host, unstarted_node, settings):
    unstarted_node.settings |= settings
    start_waiting(unstarted_node)
    host.ip(f"addr add {LATE}/24 dev lan")
    wait_started(unstarted_node)


def test_node_waits_for_the_last_of_its_addresses(host, unstarted_node):
    unstarted_node.bind = f"{host.address},{LATE}"
    start_waiting(unstarted_node)
    host.ip(f"addr add {LATE}/24 dev lan")
    wait_started(unstarted_node)


def test_node_waits_for_a_tentative_address(host, unstarted_node):
    """RFC 4862 §5.4: duplicate address detection doesn't begin before the link has a carrier."""
    host.ip("link add near type veth peer name far", "link set near up", "addr add fd00::7/64 dev near")
    unstarted_node.bind = "fd00::7"
    start_waiting(unstarted_node)
    host.ip("link set far up")
    wait_started(unstarted_node)


def test_node_waits_for_its_name_to_resolve(host, unstarted_node):
    unstarted_node.bind = "late.example"
    start_waiting(unstarted_node)
    host.set_hosts({"late.example": host.address})
    wait_started(unstarted_node)


def test_http_waits_for_every_address_of_its_name(host, unstarted_node):
    (host.folder / "hosts").write_text(f"{host.address} both.example\n{LATE} both.example\n")
    unstarted_node.settings["ASPEN_HTTP_ADDR"] = "both.example:8080"
    start_waiting(unstarted_node)
    host.ip(f"addr add {LATE}/24 dev lan")
    wait_started(unstarted_node)


def test_node_waits_for_the_interface_of_a_link_local_address(host, unstarted_node):
    unstarted_node.settings["ASPEN_DNS_SERVER_HOST"] = "fe80::7%near"
    start_waiting(unstarted_node)
    host.ip("link add near type veth peer name far", "addr add fe80::7/64 dev near nodad", "link set near up")
    wait_started(unstarted_node)


def test_wait_names_the_setting(host, unstarted_node, notified):
    unstarted_node.bind = LATE
    start_waiting(unstarted_node)
    notified(f"STATUS=waiting for an address: {LATE} (host) is not an address of this machine")
    assert host.address in unstarted_node.log()


def test_sigterm_ends_the_wait(unstarted_node):
    unstarted_node.bind = LATE
    start_waiting(unstarted_node)
    assert unstarted_node.stop() == 0


def test_malformed_address_fails_immediately(unstarted_node):
    unstarted_node.bind = "10.9.0.777"
    unstarted_node.start()
    assert unstarted_node.process.wait(60) == 2


@pytest.mark.parametrize(
    ("kind", "port"),
    [
        pytest.param(socket.SOCK_DGRAM, 7300, id="QUIC"),
        pytest.param(socket.SOCK_STREAM, 5300, id="DNS"),
        pytest.param(socket.SOCK_STREAM, 8080, id="HTTP"),
        pytest.param(socket.SOCK_STREAM, 8443, id="HTTPS"),
        pytest.param(socket.SOCK_STREAM, 8853, id="DoT"),
        pytest.param(socket.SOCK_DGRAM, 8854, id="DoQ"),
    ],
)
def test_port_in_use_is_a_configuration_error(host, unstarted_node, kind, port):
    unstarted_node.settings["ASPEN_DNS_SERVER_HTTPS_CONFIG_DOQ_PORT"] = "8854"
    with host.open_socket(kind) as squatter:
        squatter.bind(("127.0.0.1", port))
        unstarted_node.start()
        assert unstarted_node.process.wait(60) == 2
    assert "Address already in use" in unstarted_node.log()


def test_relay_waits_for_a_late_address(host, tmp_path, request):
    log = tmp_path / "relay.log"
    log.touch()
    arguments = ["relay", "--open", "--listen", f"{LATE}:3340"]
    relay = ForkedAspen(arguments, {}, stdout=log, stderr=log, enter=host.fork_entry)
    request.addfinalizer(relay.kill)
    wait_until(lambda: WAITING in log.read_text(), "the relay waits for its address")
    host.ip(f"addr add {LATE}/24 dev lan")
    wait_until(lambda: "relay_started" in log.read_text(), "the relay starts")


def test_dual_stack_node_is_ready_without_ipv6(host, unstarted_node, notified):
    host.run("sh", "-c", "echo 1 > /proc/sys/net/ipv6/conf/all/disable_ipv6")
    unstarted_node.settings["ASPEN_DNS_SERVER_HOST"] = "::"
    unstarted_node.start()
    notified("READY=1")


def test_lost_address_is_not_a_stall(host, unstarted_node, notified):
    unstarted_node.bind = host.address
    unstarted_node.settings["WATCHDOG_USEC"] = "300000"
    unstarted_node.start()
    notified("READY=1")
    host.ip("addr flush dev lan")
    for _ in range(5):
        notified("WATCHDOG=1")


def enter_with(*steps) -> None:
    for step in steps:
        step()


@pytest.fixture
def seeker(host):
    """Yield a function that starts a node searching for peers on a link without a carrier.

    That function returns another one, which waits for a number of mDNS queries or announcements.
    """

    def start(**limits: int):
        node = host.node(1, ASPEN_DNS_SERVER_WORKERS="0")
        node.bind = "10.8.0.1"
        node.arguments = ["--auto-cluster", "3"]
        node.enter = partial(enter_with, node.enter, with_limits(**limits))
        node.start()
        return wait_for_messages

    def wait_for_messages(count: int, *, responses: bool) -> None:
        while count:
            message = listener.recv(9_000)
            is_response = bool(message[2] & 0x80)
            count -= is_response == responses

    host.ip("link add near type veth peer name far", "addr add 10.8.0.1/24 dev near", "link set near up")
    with host.open_socket(socket.SOCK_DGRAM) as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind((MDNS_GROUP, 5353))
        membership = socket.inet_aton(MDNS_GROUP) + socket.inet_aton("10.8.0.1")
        listener.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, membership)
        listener.settimeout(60)
        yield start


def test_rfc6762_5_2_mdns_keeps_querying(seeker):
    wait_for_messages = seeker(MDNS_STARTUP_MS=0, LOOKUP_MIN_MS=100, LOOKUP_MAX_MS=100)
    wait_for_messages(5, responses=False)  # zeroconf by itself stops after four


def test_rfc6762_8_mdns_announces_when_the_link_comes_up(host, seeker):
    wait_for_messages = seeker(MDNS_STARTUP_MS=3_600_000, MDNS_REFRESH_MS=100)
    wait_for_messages(3, responses=True)
    host.ip("link set far up")
    wait_for_messages(3, responses=True)
