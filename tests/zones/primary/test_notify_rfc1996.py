"""NOTIFY (RFC 1996) from the leader to fake secondaries."""

import asyncio
from typing import Any
from unittest.mock import patch

import dns.flags
import dns.message
import dns.opcode
import dns.rcode
import pytest

from aspen.dns.wire.notification import NotifyTarget, parse_target
from aspen.errors import ConfigError
from aspen.operations.zone_data import ZoneSettings
from aspen.state.zones.commands import ZoneConfigure
from tests.support.dns.scripted_primary import KEY
from tests.support.dns.zone_parts import NotifyingLeader
from tests.support.state.zone_helpers import KEYRING
from tests.support.state.zone_world import WWW, ZONE, add, n, txt
from tests.support.waiting import eventually

pytestmark = pytest.mark.both_loops


class Secondary(asyncio.DatagramProtocol):
    """Receives NOTIFY messages and answers all but the first `silent` of them."""

    silent = 0
    rcode = dns.rcode.NOERROR

    def connection_made(self, transport: Any) -> None:
        self.transport = transport
        self.received = []
        self.address = "{}:{}".format(*transport.get_extra_info("sockname"))

    def datagram_received(self, data: bytes, addr: Any) -> None:
        self.received.append(dns.message.from_wire(data, keyring=KEYRING))
        if len(self.received) > self.silent:
            reply = dns.message.make_response(self.received[-1])
            reply.set_rcode(self.rcode)
            self.transport.sendto(reply.to_wire(), addr)

    def serials(self) -> list[int]:
        return [message.answer[0][0].serial for message in self.received]


class Leader(NotifyingLeader):
    def has_secondaries(self, *targets: str, **times: int) -> None:
        self.create(ZONE, settings=ZoneSettings(notify=targets))
        self.begin(KEY, **times)

    def change(self) -> None:
        self.update(ZONE, add(txt(WWW, str(self.index))))
        self.wake()


@pytest.fixture
async def parties():
    """A leader and two secondaries."""
    listen = asyncio.get_running_loop().create_datagram_endpoint
    leader = Leader()
    secondaries = [(await listen(Secondary, local_addr=("127.0.0.1", 0)))[1] for _ in range(2)]
    yield leader, *secondaries
    await leader.close()
    patch.stopall()
    for secondary in secondaries:
        secondary.transport.close()


async def test_3_7_change_is_notified_once_with_the_new_soa(parties):
    leader, secondary, added = parties
    leader.has_secondaries(secondary.address)
    await leader.tell()
    (first,) = secondary.received
    assert (first.opcode(), first.had_tsig) == (dns.opcode.NOTIFY, False)
    assert first.flags & dns.flags.AA
    assert first.question[0].to_text() == f"{ZONE} IN SOA"
    for _ in range(50):
        leader.change()
    await leader.tell()
    await leader.tell()
    assert (secondary.serials(), leader.sent_and_answered()) == ([1, 51], (2, 2))
    leader.do(ZoneConfigure(n(ZONE), ZoneSettings(notify=(secondary.address, added.address))))
    await leader.tell()
    assert (secondary.serials(), added.serials()) == ([1, 51], [51])


async def test_rapid_changes_are_coalesced(parties):
    leader, secondary, _ = parties
    leader.has_secondaries(secondary.address, delay_ms=60_000)
    for _ in range(50):
        leader.change()
        await asyncio.sleep(0)
    assert not leader.looked.is_set()


async def test_3_6_unanswered_notify_is_retried(parties):
    leader, secondary, _ = parties
    secondary.silent = 2
    leader.has_secondaries(secondary.address, retry_min_ms=20)
    await leader.tell()
    assert secondary.serials()[:3] == [1, 1, 1]
    assert leader.sent_and_answered() == (len(secondary.received), 1)


async def test_change_during_retries_restarts_with_the_newest_serial(parties):
    leader, secondary, _ = parties
    secondary.silent = 1
    leader.has_secondaries(secondary.address)
    leader.wake()
    await eventually(secondary.serials)
    leader.change()
    await leader.tell()
    assert secondary.serials() == [1, 2]


async def test_refusal_ends_retries_and_keyed_target_gets_tsig(parties):
    leader, refusing, signing = parties
    refusing.rcode = dns.rcode.REFUSED
    leader.has_secondaries(refusing.address, signing.address + "#Transfer.Example")
    await leader.tell()
    assert (leader.sent_and_answered(), signing.received[0].had_tsig) == ((2, 2), True)


async def test_only_the_leader_notifies_and_a_new_leader_notifies_all_zones(parties):
    leader, secondary, _ = parties
    leader.has_secondaries(secondary.address)
    for term, serials in ((None, []), (5, [1]), (None, [1]), (7, [1, 2]), (8, [1, 2, 2])):
        leader.term = term
        if serials and term is None:
            leader.change()
        await leader.tell()
        assert secondary.serials() == serials


def test_target_syntax():
    v4 = "192.0.2.1"
    v6 = "2001:db8::1"
    targets = {v4: (v4, 53, None), f"{v4}:5353": (v4, 5353, None), f" {v4}#k ": (v4, 53, "k")}
    targets |= {v6: (v6, 53, None), f"[{v6}]": (v6, 53, None)}
    for text, target in (targets | {"[2001:DB8::1]:5353#k.example": (v6, 5353, "k.example")}).items():
        assert parse_target(text) == NotifyTarget(*target)
    ends = (":", ":0", ":65536", ":-1", "#")
    for wrong in ("", "ns.example", "[::1]x", "[::1]:a", *("192.0.2.1" + end for end in ends)):
        with pytest.raises(ConfigError):
            parse_target(wrong)


async def test_silent_secondary_holds_up_no_other(parties):
    leader, silent, other = parties
    patch.multiple("aspen.zones.primary.notify", NOTIFY_IN_FLIGHT=2, NOTIFY_IN_FLIGHT_PER_TARGET=1).start()
    silent.silent = 100
    targets = (silent.address, f"{silent.address}#missing-key", other.address)
    leader.has_secondaries(*targets, retry_min_ms=600_000)
    leader.wake()
    await eventually(lambda: other.received)
