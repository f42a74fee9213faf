"""The link to one peer: its states, how long it waits after a failure, and how many frames may wait."""

import asyncio
import random
import socket
from unittest.mock import Mock

import pytest

from aspen.errors import InvariantViolation
from aspen.limits import NET_RECONNECT_MAX_MS, NET_RECONNECT_MIN_MS, NET_UNREACHABLE_MS, RAFT_FRAME_BYTES
from aspen.net.address_book import AddressBook
from aspen.net.link import Dialler, Link, LinkState, Probe

PEER = b"P" * 32
DIALLING_DIRECTLY = (LinkState.DIALLING, LinkState.DIALLING_BOTH, LinkState.RELAYED_DIALLING)


def linked(addresses: int = 1):
    """Connections are proven and lost when the test says so; `network.open` has them."""
    network, book = Mock(family=socket.AF_INET, now=lambda: network.time, time=0.0, open=[]), AddressBook()
    network.ways_to, network.drop = lambda _: ["wss://a/relay", "wss://b/relay"], network.open.remove

    def dial(key, address):
        network.open.append(Mock(address=address, announced=False, refused_by=None, is_idle=True))
        return network.open[-1]

    for n in range(addresses):
        book.add(PEER, (f"192.0.2.{n}", 7300), "manual")
    return network, Dialler("test", network, dial, book, network, Mock(), Mock()), Link(PEER)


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
async def test_whatever_happens_a_link_has_the_connections_of_its_state(turn_clock, seed):
    network, dialler, link = linked(addresses=3)
    rng, seen, known, replaced = random.Random(seed), set(), [], set()
    for _ in range(1_500):
        unproven = [each for each in known if not each.announced]
        match rng.randrange(7):
            case 0:
                dialler.ensure_dialled(link)
            case 1:
                dialler.try_relay(link)
            case 2 if unproven:
                connection = rng.choice(unproven)
                replaced |= {link.connection} - {None}
                connection.announced = dialler.opened(link, connection)
            case 3 if known:
                network.open.remove(lost := rng.choice(known))
                if dialler.closed(link, lost):
                    link.back_off(network.now(), rng)
            case 4 | 5:  # the next address is dialled, or a second passes and what was replaced is closed
                passed_s = rng.choice([0.25, 1])
                network.time += passed_s
                turn_clock(passed_s)
                for _ in range(2):
                    await asyncio.sleep(0)
                replaced &= set(network.open) if passed_s < 1 else set()
            case 6 if rng.random() < 0.1:
                dialler.abandon(link)
        seen.add(link.state)
        known = [each for each in (*link.direct, link.relayed) if each is not None]
        proven = [each for each in known if each.announced]
        assert proven == ([] if link.connection is None else [link.connection])
        assert bool(link.direct) == (link.state in (LinkState.DIRECT, *DIALLING_DIRECTLY))
        assert len(link.direct) <= (1 if link.state is LinkState.DIRECT else 3)
        assert link.is_idle == (not known)
        assert set(network.open) == {*known, *replaced}
    assert seen == set(LinkState)
    dialler.stop()


def test_the_wait_grows_with_jitter_between_its_bounds():
    rng, waits = random.Random(1), []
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


def test_addresses_behind_relays_are_told_apart():
    network, dialler, _ = linked(addresses=0)
    for link in (Link(b"1" * 32), Link(b"2" * 32)):
        for _ in range(3):  # by the first relay, the second, and the first again
            assert dialler.ensure_dialled(link)
            dialler.closed(link, network.open[-1])
    assert len({each.address[:2] for each in network.open}) == 4
    assert network.open[0].address == network.open[2].address


def test_probes_wait_longer_each_round_but_a_new_address_is_probed_at_once():
    probe, x, y, half = Probe(), ("x", 1), ("y", 1), Mock(random=lambda: 0.5)
    due = [probe.is_due([x, y], at, half) for at in (0.0, 0.7, 0.8, 2.2, 2.4)]
    assert due == [True, False, True, False, True]  # after 0.75 s, then 1.5 s
    probe, rounds = Probe(), (([x], 0.0), ([x], 0.0), ([y, x], 0.1), ([x], 0.1), ([], 9.0))
    assert [probe.is_due(*each, half) for each in rounds] == [True, False, True, False, False]
