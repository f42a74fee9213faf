"""Two nodes on loopback: frames get there, in order and once, and a peer that died is found again."""

import asyncio
import time

import pytest

from aspen.limits import NET_CONNECTIONS, NET_DIAL_BACKLOG_BYTES
from tests.support.net.peers import is_cut, soon, until


async def test_frames_arrive_whole_in_order_and_once(station, b):
    a = await station(1, datagram_bytes=1200)
    frames = [str(n).encode() * (1 + n % 50) for n in range(2000)]
    for start in range(0, 2000, 100):
        assert a.knows(b).send(b, *frames[start : start + 100])
        await asyncio.sleep(0)
    assert [await b.hears() for _ in frames] == frames
    await a.tells(b, b"1" * 3_000_000, b"2" * 300_000)
    assert b.heard.empty()


async def test_the_receiver_learns_who_sent_and_where_to_answer(a, b):
    a.knows(b).send(b, b"ping")
    peer, frame = await soon(b.heard.get())
    assert (peer.endpoint_id, peer.node_id, frame) == (a.id, 1, b"ping")
    assert (peer.cluster_id, peer.incarnation) == (a.hello.cluster_id, a.hello.incarnation)
    await b.tells(a)
    assert b.book.known(a.id)[0].address == a.address


async def test_both_sides_may_dial_at_the_same_time(a, b):
    frames = [b"%d" % n for n in range(20)]
    await asyncio.gather(a.knows(b).tells(b, *frames), b.knows(a).tells(a, *frames))
    assert sorted(each.dialled for each in a.endpoint.connections()) == [False, True]


@pytest.mark.parametrize("wrong", ["name", "address"])
async def test_after_a_dial_in_vain_frames_are_refused(a, b, no_such_host, nowhere, wrong, monkeypatch):
    for bound in ("MIN", "MAX"):
        monkeypatch.setattr(f"aspen.limits.NET_RECONNECT_{bound}_MS", 60_000)
    if wrong == "address":
        monkeypatch.setattr("aspen.limits.NET_DIAL_MS", 50)
    a.book.add(b.id, nowhere if wrong == "address" else (no_such_host, 7300), "manual")
    assert a.send(b, b"lost")
    await a.loses(b)
    assert not a.send(b, b"too soon")
    assert not a.holds().connections


async def test_rfc8305_5_a_silent_address_costs_a_quarter_of_a_second_and_not_its_whole_dial(a, b, nowhere):
    a.book.add(b.id, b.address, "gossip")
    a.book.add(b.id, nowhere, "manual")  # more trusted, and wrong
    began = time.monotonic()
    await a.tells(b)
    assert time.monotonic() - began >= 0.24  # the loop's clock counts whole milliseconds


@pytest.mark.parametrize(("host", "name"), [("127.0.0.1", "host_name"), ("::", "two_addresses")])
async def test_a_host_is_reached_at_whichever_of_its_addresses_works(request, station, b, host, name):
    a = await station(1, host=host)
    a.book.add(b.id, (request.getfixturevalue(name), b.address[1]), "manual")
    await a.tells(b)


@pytest.mark.parametrize(("host", "near"), [("::1", "::1"), ("::", "127.0.0.1")])
async def test_ipv6_and_ipv4_on_one_socket(station, host, near):
    a, b = await station(1, host="::"), await station(2, host=host)
    a.book.add(b.id, (near, b.address[1]), "manual")
    await a.tells(b)
    await b.tells(a)
    assert b.book.addresses(a.id) == [(near, a.address[1])]


async def test_a_killed_peer_is_found_again_as_soon_as_it_dials(station, a, b):
    await a.knows(b).tells(b)
    near, _ = await a.opens(b)
    b.kill()
    assert a.send(b, b"into the void")  # nobody can know yet
    reborn = await station(2, identity=b.identity)  # elsewhere: no stateless reset can be first
    reborn.knows(a).channel.dial(a.id)
    await a.loses(b)  # its new incarnation says that the old connection is dead
    await is_cut(near.receive())
    await a.gets_through(reborn)
    again, far = await a.opens(reborn)
    await again.send(b"go on")
    assert await far.receive() == b"go on"


async def test_a_restarted_peer_that_says_nothing_resets_our_connection(turn_clock, station, a, b):
    await a.knows(b).tells(b)
    turn_clock(1)  # an old connection
    b.kill()
    reborn = await station(2, identity=b.identity, port=b.address[1])
    assert a.send(b, b"to a process that is gone")
    await a.loses(b)
    await a.gets_through(reborn)


async def test_an_idle_connection_lives_on_and_a_dead_peer_is_noticed_by_the_idle_time(turn_clock, a, b):
    near, _ = await a.knows(b).opens(b)
    for _ in range(9):  # the idle time is 120 s
        turn_clock(20)
        await until(lambda: a.endpoint.connections()[0].silent_s < 20, "a ping is answered")
    assert a.unreachable.empty()
    b.kill()
    await until(lambda: turn_clock(120) or not a.unreachable.empty())
    assert a.endpoint.connections() == []
    await is_cut(near.receive())


async def test_a_backlog_over_its_bound_is_refused_at_once(a, b, monkeypatch):
    monkeypatch.setattr("aspen.limits.NET_SEND_BACKLOG_BYTES", 1_000_000)
    await a.knows(b).tells(b)
    b.kill()
    accepted = [a.send(b, bytes(100_000)) for _ in range(11)]
    assert accepted.index(False) in (9, 10)  # the hello may still wait for its acknowledgement
    await a.loses(b)


async def test_no_frames_wait_for_a_peer_without_an_address_and_few_for_a_dial(a, b):
    assert not b.send(a, b"lost")
    await b.loses(a)
    assert a.knows(b).send(b, bytes(NET_DIAL_BACKLOG_BYTES))
    assert not a.send(b, b"one more")


async def test_keys_are_changed_before_they_wear_out(a, b, monkeypatch):
    monkeypatch.setattr("aspen.limits.NET_KEY_PACKETS", 20)
    secrets = set()
    for _ in range(100):
        await a.knows(b).tells(b)
        secrets.add(a.sending_key())
    assert len(secrets) > 2


async def test_links_to_peers_long_gone_make_room_for_others(a, b):
    assert not any(a.channel.send(b"%32d" % n, [b"nobody"]) for n in range(NET_CONNECTIONS + 2))
    await a.knows(b).tells(b)
    assert a.holds().links == NET_CONNECTIONS


async def test_closing_tells_the_peers_sends_nothing_more_and_frees_the_port(station, a, b):
    await a.knows(b).tells(b)
    await b.endpoint.close()
    await a.loses(b)
    assert not a.endpoint.connections()
    assert not b.knows(a).send(a, b"late")
    assert (await station(2, port=b.address[1])).address == b.address


async def test_a_receiver_that_fails_disturbs_nobody_else(station, a):
    def hear(peer, frame):
        assert frame != b"too much"
        b.heard.put_nowait((peer, frame))

    b, problems = await station(2, on_frame=hear), []
    asyncio.get_running_loop().set_exception_handler(lambda loop, context: problems.append(context))
    await a.knows(b).tells(b)
    a.send(b, b"too much")
    await until(lambda: problems)
    await a.tells(b)
    await b.tells(a)
