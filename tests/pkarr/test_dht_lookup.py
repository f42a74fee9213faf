"""The iterative lookup of the nodes closest to a target (Kademlia §2.3), on simulated networks."""

import gc
import random
from collections.abc import Callable, Iterable

import pytest

from aspen.base.limits import DHT_CLOSEST
from aspen.identity import Address
from aspen.pkarr.core.dht_lookup import (
    DHT_CONTACTS_PER_ANSWER,
    DHT_LOOKUP_CANDIDATES,
    DHT_LOOKUP_QUERIES,
    Candidate,
    Lookup,
)
from aspen.pkarr.core.krpc import DhtContact, is_valid, make_id
from tests.support.tiers import seeds

TARGET = bytes(20)
"""With this target, contacts sort by their distance from it."""


def contacts(count: int, seed: int = 1) -> list[DhtContact]:
    chance = random.Random(seed)
    return [DhtContact(chance.randbytes(20), (f"198.51.{i >> 8}.{i & 255}", 6881)) for i in range(count)]


def walk(lookup: Lookup, living: dict[Address, bytes], known_to: Callable) -> list[Address]:
    """Answer the lookup's queries until it is done, and return the closest nodes."""
    asked = 0
    while not lookup.done:
        for address in lookup.next_to_query(8):
            asked += 1
            if address in living:
                lookup.on_response(address, living[address], known_to(living[address]), b"token")
            else:
                lookup.on_failure(address)
    assert asked <= DHT_LOOKUP_QUERIES
    return [each.address for each in lookup.closest]


def ids(nodes: Iterable[DhtContact]) -> dict[Address, bytes]:
    return {each.address: each.node_id for each in nodes}


@pytest.mark.parametrize("seed", seeds(6))
def test_lookup_finds_the_closest_nodes_despite_dead_ones(seed):
    nodes = contacts(300, seed)
    chance = random.Random(seed)

    def known_to(node_id: bytes) -> list[DhtContact]:
        """Return the contacts closest to the target among a node's neighbours and a few distant nodes."""
        near = sorted(nodes, key=lambda other: int.from_bytes(other.node_id) ^ int.from_bytes(node_id))
        return sorted(near[1:30] + chance.sample(nodes, 20))[:DHT_CONTACTS_PER_ANSWER]

    result = walk(Lookup(TARGET, [], [nodes[0].address]), ids(nodes), known_to)
    assert result == [*ids(sorted(nodes))][:DHT_CLOSEST]
    living = [each for each in nodes if chance.random() > 0.3]
    result = walk(Lookup(TARGET, living[:3], []), ids(living), known_to)
    closest = [*ids(sorted(living))]
    assert result[0] == closest[0]
    # simulated nodes never evict dead contacts
    assert len(set(result) & set(closest[:DHT_CLOSEST])) >= DHT_CLOSEST - 4


def test_concurrency_is_limited_and_no_node_is_queried_twice():
    lookup = Lookup(TARGET, contacts(60), [])
    first = lookup.next_to_query(3)
    assert (len(first), lookup.next_to_query(3)) == (3, [])
    lookup.on_failure(first[0])
    (second,) = lookup.next_to_query(3)
    assert second not in first


def test_unsolicited_response_is_ignored():
    nodes = contacts(30)
    lookup = Lookup(TARGET, nodes[:2], [])
    for unasked in (nodes[9], nodes[0]):
        lookup.on_response(unasked.address, unasked.node_id, nodes, b"t")
    assert (lookup.response_count, len(lookup.next_to_query(99))) == (0, 2)


def test_lookup_without_nodes_or_with_a_wrong_node_id_ends():
    first_contact, *others = contacts(30)
    for known in ([], [first_contact]):
        assert walk(Lookup(TARGET, known, []), {first_contact.address: TARGET}, lambda _: others) == []


def test_lookup_terminates_despite_ever_closer_nodes():
    """An attacker who controls any number of nodes cannot keep a lookup running."""
    first = DhtContact(b"\xff" * 20, ("198.51.100.1", 1))
    lookup = Lookup(TARGET, [first], [])
    living = ids([first])

    def closer(_: bytes) -> list[DhtContact]:
        numbers = range(len(living), len(living) + 100)
        fake_contacts = [
            DhtContact((2**152 - n).to_bytes(20), (f"203.0.{n >> 8}.{n & 255}", 1)) for n in numbers
        ]
        living.update(ids(fake_contacts))
        return fake_contacts

    walk(lookup, living, closer)
    candidate_count = sum(type(each) is Candidate and each.address in living for each in gc.get_objects())
    assert 0 < candidate_count <= min(DHT_LOOKUP_CANDIDATES, len(living) // 100 * DHT_CONTACTS_PER_ANSWER)


def led_to(referrer: str, named: str) -> bool:
    lookup = Lookup(TARGET, [DhtContact(b"\xff" * 20, (referrer, 6881))], [])
    (asked,) = lookup.next_to_query(1)
    lookup.on_response(asked, b"\xff" * 20, [DhtContact(b"\x01" * 20, (named, 80))], None)
    return bool(lookup.next_to_query(1))


def test_public_node_cannot_refer_to_private_addresses():
    assert led_to("8.8.8.8", "9.9.9.9")
    for private in ("127.0.0.1", "10.0.0.1", "192.168.1.1", "169.254.169.254", "0.0.0.0"):
        assert not led_to("8.8.8.8", private)
    assert led_to("127.0.0.1", "127.0.0.1")  # a private DHT
    assert led_to("10.0.0.1", "9.9.9.9")
    assert not led_to("10.0.0.1", "224.0.0.1")


BEP_42 = {
    "124.31.75.21": "5fbfbff10c5d6a4ec8a88e4c6ab4c28b95eee401",
    "21.75.31.124": "5a3ce9c14e7a08645677bbd1cfe7d8f956d53256",
    "65.23.51.170": "a5d43220bc8f112a3d426c84764f8c2a1150e616",
    "84.124.73.14": "1b0321dd1bb1fe518101ceef99462b947a01ff41",
    "43.213.53.83": "e56f6cbf5b7c4be0237986d5243b87aa6d51305a",
}


@pytest.mark.parametrize(("host", "node_id"), BEP_42.items())
def test_address_determines_the_id_prefix(host, node_id):
    octets = bytes.fromhex(node_id)
    assert is_valid(octets, host)
    assert make_id(host, octets) == octets
    assert make_id(host, bytes(19) + octets[-1:])[:2] == octets[:2]
    assert not is_valid(octets, "8.8.8.8")
    assert not is_valid(bytes((octets[0] ^ 1,)) + octets[1:], host)
    assert is_valid(octets, "192.168.1.1")


def test_chosen_ids_near_the_target_lose_to_honest_nodes():
    honest = [DhtContact(make_id(f"9.{i}.9.9", bytes((i,)) * 20), (f"9.{i}.9.9", 1)) for i in range(30)]
    liars = [DhtContact(bytes(19) + bytes((i,)), (f"8.{i}.8.8", 1)) for i in range(30)]
    lookup = Lookup(TARGET, [*liars, *honest], [])
    assert walk(lookup, ids([*liars, *honest]), lambda _: []) == [*ids(sorted(honest))][:DHT_CLOSEST]
    assert lookup.response_count == DHT_CLOSEST


@pytest.mark.parametrize(("host", "asked"), [("9.9.9.9", 1), ("10.9.9.9", 4)])
def test_one_node_per_public_address(host, asked):
    nodes = [DhtContact(make_id(host, bytes([min(port, 3)]) * 20), (host, port)) for port in (1, 2, 3, 99)]
    assert len(Lookup(TARGET, nodes, []).next_to_query(8)) == asked
