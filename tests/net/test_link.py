"""The link to one peer: its states, how long it waits after a failure, and how many frames may wait."""

import random
import socket
from typing import Any
from unittest.mock import Mock

import pytest

from aspen.errors import InvariantViolation
from aspen.limits import NET_RECONNECT_MAX_MS, NET_RECONNECT_MIN_MS, NET_UNREACHABLE_MS, RAFT_FRAME_BYTES
from aspen.net.address_book import AddressBook
from aspen.net.link import Dialler, Link, LinkState
from aspen.net.udp import relay_of

PEER = b"P" * 32


class Network:
    """A transceiver whose connections are proven and lost when the test says so."""

    family = socket.AF_INET
    is_running = has_room = True

    def __init__(self) -> None:
        self.open: list[Any] = []
        self.time = 0.0

    def now(self) -> float:
        return self.time

    def dial(self, listener_id: bytes, address: Any, alpn: str) -> Any:
        connection = Mock(is_relayed=bool(relay_of(address)), announced=False, refused_by=None, is_idle=True)
        self.open.append(connection)
        return connection

    def drop(self, connection: Any) -> None:
        self.open.remove(connection)

    def ways_to(self, endpoint_id: bytes) -> list[str]:
        return ["wss://relay.example/relay"]


def linked(addresses: int = 1) -> tuple[Network, Dialler, Link]:
    network: Any = Network()
    book = AddressBook()
    for n in range(addresses):
        book.add(PEER, (f"192.0.2.{n}", 7300), "manual")
    return network, Dialler("test", network, book, network, Mock(), Mock()), Link(PEER)


async def test_a_direct_dial_is_followed_by_the_relay_and_a_direct_connection_replaces_that():
    network, dialler, link = linked()
    assert link.state is LinkState.IDLE
    assert dialler.ensure_dialled(link)
    assert not dialler.closed(link, network.open.pop())
    assert link.state is LinkState.DIALLING_RELAY
    assert dialler.closed(link, network.open.pop())
    assert link.state is LinkState.BACKING_OFF
    link.back_off(network.now(), random.Random(1))
    assert not dialler.ensure_dialled(link)

    network.time = link.retry_at
    assert dialler.ensure_dialled(link)
    assert link.state is LinkState.DIALLING
    dialler.try_relay(link)
    assert link.state is LinkState.DIALLING_BOTH
    direct, relayed = network.open
    assert dialler.opened(link, relayed)
    assert (link.state, link.connection) == (LinkState.RELAYED_DIALLING, relayed)
    assert dialler.opened(link, direct)
    assert (link.state, link.connection) == (LinkState.DIRECT, direct)
    assert relayed in network.open, "what was sent on it may still be on its way"
    dialler.stop()


@pytest.mark.parametrize("seed", range(4))
async def test_whatever_happens_a_link_has_the_connections_of_its_state(seed):
    network, dialler, link = linked(addresses=3)
    rng = random.Random(seed)
    seen = set()
    for _ in range(1_500):
        known = [each for each in (*link.direct, link.relayed) if each is not None]
        unproven = [each for each in known if not each.announced]
        match rng.randrange(7):
            case 0:
                dialler.ensure_dialled(link)
            case 1:
                dialler.try_relay(link)
            case 2 if unproven:
                connection: Any = rng.choice(unproven)
                connection.announced = dialler.opened(link, connection)
            case 3 if known:
                lost: Any = rng.choice(known)
                network.open.remove(lost)
                if dialler.closed(link, lost):
                    link.back_off(network.now(), rng)
            case 4:
                network.time += 1
                dialler._tick()
            case 5 if rng.random() < 0.1:
                dialler.abandon(link)
            case 6 if link.next_dial is not None:
                dialler._dial_next(link)  # as if it was time
        seen.add(link.state)
        known = [each for each in (*link.direct, link.relayed) if each is not None]
        proven = [each for each in known if each.announced]
        assert proven == ([] if link.connection is None else [link.connection])
        assert bool(link.direct) == (link.state in (LinkState.DIRECT, *_DIALLING_DIRECTLY))
        assert len(link.direct) <= (1 if link.state is LinkState.DIRECT else 3)
        assert link.is_idle == (not known)
        assert set(network.open) - dialler._retiring.keys() == set(known)
    assert seen == set(LinkState)
    dialler.stop()


_DIALLING_DIRECTLY = (LinkState.DIALLING, LinkState.DIALLING_BOTH, LinkState.RELAYED_DIALLING)


def test_the_wait_grows_with_jitter_between_its_bounds():
    rng = random.Random(1)
    waits = []
    for _ in range(200):
        link = Link(PEER)
        for _ in range(12):
            link.back_off(1000.0, rng)
        waits.append(round((link.retry_at - 1000.0) * 1000, 3))
    assert NET_RECONNECT_MIN_MS <= min(waits) < max(waits) <= NET_RECONNECT_MAX_MS
    assert max(waits) - min(waits) > NET_RECONNECT_MAX_MS / 2  # peers don't come back in step


def test_the_first_wait_is_the_shortest_loses_what_waited_and_a_sign_of_life_starts_anew():
    link = Link(PEER)
    with pytest.raises(InvariantViolation):  # no peer would take it
        Link(PEER).offer([bytes(RAFT_FRAME_BYTES + 1)])
    for _ in range(2):
        assert link.offer([bytes(RAFT_FRAME_BYTES)])
        link.back_off(5.0, random.Random(1))
        assert round((link.retry_at - 5.0) * 1000, 6) == NET_RECONNECT_MIN_MS
        assert (link.waiting, link.waiting_bytes) == ([], 0)
        for _ in range(8):
            link.back_off(5.0, random.Random(1))
        link.reset_backoff()
        assert link.retry_at == 0.0


def test_unreachable_is_said_once_in_a_while_but_the_loss_of_a_connection_at_once():
    link = Link(PEER)
    assert sum(link.report_due(ms / 1000) for ms in range(1000, 2000, 10)) == 1000 / NET_UNREACHABLE_MS
    assert [link.report_due(3.0), link.report_due(3.01)] == [True, False]
    link.opened(Mock())
    assert link.report_due(3.02)
