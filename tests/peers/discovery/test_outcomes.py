"""Each common mistake is named in the log, by `aspen peers` and `aspen doctor`, and by a failed join."""

import asyncio
import json
import socket
import threading
from dataclasses import replace

import pytest
from structlog.testing import capture_logs

from aspen.client import NodeClient
from aspen.config import IrohConfig
from aspen.errors import ClientUnavailable, JoinError
from aspen.identity import Identity, format_address
from aspen.peers.discovery.core.gossip import Peer
from aspen.peers.discovery.core.join import parse_ticket
from tests.support.cli.runner import aspen, on_terminal
from tests.support.e2e.ports import free_port
from tests.support.real_node import COOKIE, HOST, set_limit, url_of
from tests.support.waiting import eventually

pytestmark = pytest.mark.thorough

OTHER_SECRET = COOKIE[::-1]
TOKEN = "t" * 20


@pytest.fixture(autouse=True)
def prompt_reports(monkeypatch):
    set_limit(monkeypatch, "ADDRESS_FAILURE_CHECK_MS", 50)


@pytest.fixture
def bad_hosts(no_such_host, nowhere):
    """Return addresses at which there is no node, each with its message and a part of the remedy."""
    return {
        format_address(nowhere): ("no answer", "firewalls"),
        f"{no_such_host}:7300": ("the name doesn't resolve", "correct the name"),
        f"[::1]:{nowhere[1]}": ("IPv6, but this node listens only on IPv4", 'quic_host = "::"'),
    }


@pytest.fixture
def wait_for_cluster(nodes, stack):
    """Return a function that starts a node named `waiting`, and returns the address of its HTTP listener."""

    def start(**settings) -> str:
        addr = f"{HOST}:{free_port()}"
        task = asyncio.create_task(
            nodes.start("waiting", cookie=COOKIE, auto_cluster=3, http_addr=addr, **settings)
        )
        stack.push_async_callback(asyncio.wait, {task})
        stack.callback(task.cancel)
        return addr

    return start


def bootstrap_hosts(*hosts):
    return IrohConfig(enable_mdns=False, bootstrap_nodes=list(hosts))


async def start_stranger(nodes, secret, **settings) -> str:
    node = await nodes.start(secret, node_id=1, cookie=secret, init=True, **settings)
    return format_address(node.quic_address)


def message(address, reason):
    return f"{address} (bootstrap): {reason}"


async def assert_commands_name(mistakes, addr, *, peers_exit_code):
    peers = await asyncio.to_thread(aspen, "peers", "--addr", addr, code=peers_exit_code)
    doctor = await asyncio.to_thread(aspen, "doctor", "--json", "--addr", addr, code=None)
    findings = json.loads(doctor.stdout)["findings"]
    for address, (reason, remedy) in mistakes.items():
        assert message(address, reason) in peers.stderr
        (finding,) = (each for each in findings if message(address, reason) in each["message"])
        assert remedy in finding["hint"]


async def test_waiting_node_names_each_mistake(nodes, bad_hosts, wait_for_cluster):
    stranger = await start_stranger(nodes, OTHER_SECRET)
    mistakes = bad_hosts | {stranger: ("has another cluster secret", "set the same secret")}
    own_port = free_port()
    addr = wait_for_cluster(quic_port=own_port, iroh=bootstrap_hosts(*mistakes, f"{HOST}:{own_port}"))
    for address, (reason, _) in mistakes.items():
        await nodes.wait_for_progress("waiting", message(address, reason))
    await assert_commands_name(mistakes, addr, peers_exit_code=4)
    assert len(nodes.progress["waiting"]) == 1 + len(mistakes)  # It repeats none, and doesn't report itself.


async def test_running_node_names_each_mistake(nodes, bad_hosts, monkeypatch):
    monkeypatch.setattr("aspen.node.bootstrap.INIT_SEARCH_MS", 0)  # The other cluster would prevent `init`.
    mistakes = bad_hosts | {
        await start_stranger(nodes, OTHER_SECRET): ("has another cluster secret", "set the same secret"),
        await start_stranger(nodes, COOKIE): ("belongs to another cluster", "different secret"),
    }
    expected = {(address, reason) for address, (reason, _) in mistakes.items()}
    with capture_logs() as logs:
        node = await nodes.bootstrap("node", iroh=bootstrap_hosts(*mistakes))
        await eventually(lambda: expected <= {(line.get("address"), line.get("reason")) for line in logs})
    await assert_commands_name(mistakes, url_of(node), peers_exit_code=0)
    async with NodeClient(url_of(node)) as client:
        status = await client.peers()
    assert {host["outcome"] for host in status["failed_hosts"]} == {"no_answer", "unresolved", "needs_ipv6"}
    assert {peer["addresses"][0]["outcome"] for peer in status["peers"]} == {"other_secret", "other_cluster"}


async def test_failed_join_names_each_address(nodes, nowhere, no_such_host, host_name, monkeypatch):
    member = await nodes.bootstrap("member")
    ticket = parse_ticket(member.discovery.ticket())
    unlisted = await start_stranger(nodes, OTHER_SECRET)
    reasons = {
        nowhere: "no answer",
        (no_such_host, 7300): "the name doesn't resolve",
        ("::1", nowhere[1]): "IPv6, but this node listens only on IPv4",
        (host_name, member.quic_address[1]): "answers with another identity key",
    }
    absent = Peer(Identity.generate().endpoint_id, tuple(reasons))
    ticket = replace(ticket, cluster_id=b"x" * 16, nodes=(*ticket.nodes, absent))
    reasons[member.quic_address] = "belongs to another cluster"
    set_limit(monkeypatch, "JOIN_TIMEOUT_MS", 3_000)
    with pytest.raises(JoinError) as raised:
        await nodes.start("new", cookie=COOKIE, ticket=ticket.encode(), iroh=bootstrap_hosts(unlisted))
    for address, reason in reasons.items():
        assert f"{format_address(address)} (ticket): {reason}" in str(raised.value)
    assert message(unlisted, "answers, but is not a node that the ticket lists") in str(raised.value)


async def test_another_secret_on_the_link_is_named(nodes, wait_for_cluster):
    stranger = await start_stranger(nodes, OTHER_SECRET, iroh=IrohConfig())
    wait_for_cluster(iroh=IrohConfig())
    await nodes.wait_for_progress("waiting", f"{stranger} (mdns): has another cluster secret")


async def test_silent_resolver_is_named(nodes, wait_for_cluster, stack, monkeypatch):
    released = threading.Event()
    resolve = socket.getaddrinfo

    def hang(host, *arguments, **options):
        if host != "slow.invalid":
            return resolve(host, *arguments, **options)
        if not options["flags"] & socket.AI_NUMERICHOST:
            released.wait()
        raise socket.gaierror

    stack.callback(released.set)
    monkeypatch.setattr(socket, "getaddrinfo", hang)
    set_limit(monkeypatch, "LOOKUP_OVERDUE_MS", 0)
    wait_for_cluster(iroh=bootstrap_hosts("slow.invalid"))
    await nodes.wait_for_progress("waiting", message("slow.invalid:7300", "the name doesn't resolve"))


async def test_waiting_node_shows_addresses_only_to_its_administrator(nodes, nowhere, wait_for_cluster):
    host = format_address(nowhere)
    admin = f"{HOST}:{free_port()}"
    public = wait_for_cluster(
        quic_host="::1", iroh=bootstrap_hosts(host), admin_addr=admin, admin_token=TOKEN
    )
    await nodes.wait_for_progress("waiting", message(host, "IPv4, but this node listens only on IPv6"))
    for addr, token in ((admin, TOKEN), (admin, None), (admin, "x" * 20), (public, TOKEN)):
        async with NodeClient(addr, token=token) as client:
            with pytest.raises(ClientUnavailable, match="waiting to join") as raised:
                await client.peers()
            assert (host in str(raised.value)) == ((addr, token) == (admin, TOKEN))
            assert host not in str(await client.health())


async def test_probe_leaves_from_the_configured_address(wait_for_cluster):
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as target:
        target.bind((HOST, 0))
        target.settimeout(30)
        port = free_port()
        hosts = bootstrap_hosts(format_address(target.getsockname()))
        wait_for_cluster(quic_host="127.0.0.53", quic_port=port, iroh=hosts)
        _, sender = await asyncio.to_thread(target.recvfrom, 65_536)
    assert sender == ("127.0.0.53", port)


async def test_stopped_peer_loses_its_marks(nodes):
    member = await nodes.bootstrap("member")
    new = await nodes.start("new", cookie=COOKIE, learner=True, ticket=member.discovery.ticket())

    def address():
        (peer,) = member.discovery.peers().peers
        return peer.addresses[0]

    await eventually(lambda: address().sources[:2] == ("connected", "inbound"))
    assert address().outcome == "connected"
    await new.shutdown()
    await eventually(lambda: address().outcome == "no_answer")
    assert address().source == "membership"
    doctor = await asyncio.to_thread(aspen, "doctor", "--addr", url_of(member), code=1)
    assert f"is unreachable at {address().address}: no answer" in doctor.stdout


async def test_ticket_command_shows_its_addresses_only_to_people(nodes, capsys):
    member = await nodes.bootstrap("member")
    command = ("cluster", "ticket", "--addr", url_of(member))
    assert (await asyncio.to_thread(aspen, *command)).output == member.discovery.ticket() + "\n"
    await asyncio.to_thread(on_terminal, *command)
    assert f"The ticket lists {format_address(member.quic_address)}." in capsys.readouterr().err
